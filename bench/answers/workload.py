"""The turns of `make bench NAME=answers`, which are the same for every side.

Turns begin at a steady rate from the start of a run to its end. A warm-up comes first, and then a
phase for each mode. Only the end of a phase is measured, when all turns in progress have its mode.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import count, cycle, islice
from random import Random
from typing import Any

Json = dict[str, Any]

MODEL, BUDGET_TOKENS = "gpt-5.2", 32_000
QUESTION_WORDS, ANSWER_WORDS, PIECE_WORDS = 25, 250, 5
PIECE_S = 0.1
HISTORY_TURNS_MEAN, HISTORY_TURNS_MAX = 10, 50


class Mode(StrEnum):
    """How an answer gets from the model to the user."""

    WHOLE = "saved whole"
    STREAMED = "streamed"
    FOLLOWED = "followed"
    """It is streamed, and a tab shows it from its first word."""
    JOINED = "joined"
    """It is streamed, and a tab opens in its middle. The warm-up has this mode."""


@dataclass(frozen=True, slots=True)
class Turn:
    """A question and its answer, in a chat that has no other new turn."""

    chat_id: str
    user: str
    last_seq: int
    """The seq of the chat's newest message before the turn."""
    begins_s: float
    """Since the start of the run."""
    mode: Mode
    question: str
    pieces: list[str]

    @property
    def answer(self) -> str:
        return "".join(self.pieces)


@dataclass(frozen=True, slots=True)
class Phase:
    """The measured time of one mode: `[begins_s, ends_s)` since the start of the run."""

    mode: Mode
    begins_s: float
    ends_s: float


@dataclass(frozen=True, slots=True)
class Workload:
    turns_per_s: float
    turns: list[Turn]
    phases: list[Phase]
    histories: dict[str, list[Json]]
    """The earlier messages of each chat, by its id."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The input of the app."""

    is_peer: bool
    urls: list[str]
    """The nodes, or Postgres and then Redis."""
    turns: list[Turn]


@dataclass(frozen=True, slots=True)
class Waits:
    """The output of the app for one turn: the times that its user waits, but not for the model."""

    window_s: float
    """From the question until the model is called."""
    save_s: float
    """From the model's last word until the answer is stored."""
    lags_s: list[float]
    """For each piece, from the model to the tab. Empty without a tab."""


def build_workload(
    conversations: Sequence[Json],
    modes: Sequence[Mode],
    *,
    turns_per_s: float,
    pieces: int,
    warm_up_s: float,
    measured_s: float,
) -> Workload:
    """Make chats and turns from the words of real conversations."""
    text = _Text(conversations)
    workload = Workload(turns_per_s, [], [], {})
    numbers = count()

    def add_turns(mode: Mode, seconds: float) -> None:
        # The same seed gives each mode chats of the same lengths.
        random = Random(1)
        for number in islice(numbers, round(seconds * turns_per_s)):
            length = 1 + int(random.expovariate(1 / (HISTORY_TURNS_MEAN - 0.5)))
            history = text.history(min(length, HISTORY_TURNS_MAX))
            turn = Turn(
                chat_id=f"chat-{number}",
                user=f"user-{number}",
                last_seq=len(history),
                # At even intervals, the pieces of all answers would fall into the same batches.
                begins_s=(number + random.random()) / turns_per_s,
                mode=mode,
                question=text.take(QUESTION_WORDS),
                pieces=[text.take(PIECE_WORDS) for _ in range(pieces)],
            )
            workload.turns.append(turn)
            workload.histories[turn.chat_id] = history

    add_turns(Mode.JOINED, warm_up_s)
    transition_s = pieces * PIECE_S + 1
    ends_s = warm_up_s
    for mode in modes:
        add_turns(mode, transition_s + measured_s)
        ends_s += transition_s + measured_s
        workload.phases.append(Phase(mode, ends_s - measured_s, ends_s))
    return workload


class _Text:
    """Hands out the words of conversations in their order, and begins again at their end."""

    def __init__(self, conversations: Sequence[Json]) -> None:
        words: list[str] = []
        for conversation in conversations:
            for message in conversation["messages"]:
                if message["role"] in ("user", "assistant"):
                    words += (message.get("content") or "").split()
        self._words = cycle(words)

    def take(self, words: int) -> str:
        return " ".join(islice(self._words, words)) + " "

    def history(self, turns: int) -> list[Json]:
        messages = []
        for _ in range(turns):
            messages.append({"role": "user", "content": self.take(QUESTION_WORDS)})
            messages.append({"role": "assistant", "content": self.take(ANSWER_WORDS)})
        return messages
