"""Measures an agent's step in systems that take turns: one app appends a message of a recorded
conversation, and reads the window in the format of its SDK.

Our window is half full after a compaction, and the other stores' is always full. So the budgets
differ, and all windows have the same size on average. Each of our turns has a compaction for each
chat, or as many as its steps bring about if there are many chats.
"""

import contextlib
import itertools
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from apps import App, OverHttp, Seen, over_http, with_client
from dialogue import Dialogue, Message, Said
from measuring import WrongResponse
from processes import peak_bytes, threads_cpu_s
from results import StepComparison, StepTurn
from stacks import CLUSTER, OURS, REDIS, STACKS, TABLE, Stack, asleep

BATCH = 500
SETTLE_S = 6.0
"""A node stores the changes of a filled chat within this time."""


@dataclass(frozen=True, slots=True)
class Size:
    """Chats that are stepped in turn."""

    name: str
    tokens: int
    """Of the average window."""
    chats: int = 1
    target_ratio: float = 0.5
    steps_max: int = 1000
    """Of one turn."""
    memory_limit: str | None = None
    """Our node's setting of this name. With it, the chats are filled only once."""

    @property
    def budget(self) -> int:
        return round(2 * self.tokens / (1 + self.target_ratio))

    def steps(self, dialogue: Dialogue) -> int:
        """The steps from one compaction of all chats to the next."""
        freed = self.budget * (1 - self.target_ratio)
        return min(self.steps_max, round(self.chats * freed / dialogue.message_tokens))


SIZES = (
    Size("7k tokens", 7_000, chats=8),
    Size("100k tokens", 100_000),
    # With the default ratio a turn would need 6,000 steps. This one compacts 13 times as often.
    Size("800k tokens", 800_000, target_ratio=0.95),
    Size("1,000 chats of 100k tokens", 100_000, chats=1000, steps_max=500, memory_limit="512MiB"),
)


@dataclass(frozen=True, slots=True)
class Way:
    """A system, and how an app calls it."""

    name: str
    stack: str
    has_client: bool = False

    @property
    def is_ours(self) -> bool:
        return self.stack in (OURS, CLUSTER)


WHOLE, CLIENT = Way("whole window", OURS), Way("our client", OURS, has_client=True)
WAYS = (
    CLIENT,
    WHOLE,
    Way("three nodes, our client", CLUSTER, has_client=True),
    Way("three nodes, whole window", CLUSTER),
    Way(TABLE, TABLE),
    Way(REDIS, REDIS),
)


@dataclass(slots=True)
class Chat:
    id: str
    next_messages: Iterator[Said]
    seen: tuple[int, int] = (0, 0)
    """The number of messages in the last window, and its `rewritten_version`."""


@dataclass(slots=True)
class Player:
    """Steps the chats of one running system."""

    way: Way
    stack: Stack
    http: OverHttp
    app: App
    size: Size
    dialogue: Dialogue
    chats: list[Chat] = field(default_factory=list)
    steps: int = 0

    def fill(self, prefix: str) -> None:
        """Begin new chats. Ours are at different distances from their next compaction."""
        size = self.size
        self.chats = [Chat(f"{prefix}-{n}", self.dialogue.begin(n)) for n in range(size.chats)]
        with self.stack.awake():
            for number, chat in enumerate(self.chats):
                wanted = float(size.tokens)
                if self.way.is_ours:
                    settings = {"token_budget": size.budget, "target_ratio": size.target_ratio}
                    self.http.configure(chat.id, settings)
                    # 0.618 spreads any number of neighbours evenly.
                    share = (0.5 + 0.618 * number) % 1
                    wanted = size.budget * (size.target_ratio + share * (1 - size.target_ratio))
                messages = _take(chat.next_messages, wanted)
                while batch := list(itertools.islice(messages, BATCH)):
                    self.http.append(chat.id, batch)

    def warm_up(self, format: str) -> None:
        """Read each window, as the steps before would have. A full cache needs several passes to
        let go of the last format."""
        passes = 3 if self.size.memory_limit else 1
        with self.stack.awake():
            for chat in passes * self.chats if self.way.is_ours else self.chats[:8]:
                seen = self.app.read(chat.id, format)
                chat.seen = len(seen.messages), seen.rewritten_version

    def turn(self, format: str, seconds: float) -> StepTurn:
        """Our turn has a fixed number of steps. The others' steps are all alike, so their turn ends
        after `seconds`."""
        times_s: list[float] = []
        compactions_s: list[float] = []
        messages = 0
        steps = self.size.steps(self.dialogue)
        # What a server has put off in its last turn is counted in this one.
        before_s = self.stack.cpu_s()
        with self.stack.awake():
            end = time.monotonic() + seconds
            while (
                len(times_s) < steps and (self.way.is_ours or time.monotonic() < end)
            ) or self.stack.cpu_s() == before_s:  # CPU time comes in hundredths of a second.
                chat = self.chats[self.steps % len(self.chats)]
                message = next(chat.next_messages).message
                begun_cpu_s, begun = self._nodes_cpu_s(), time.perf_counter()
                seen = self.app.step(chat.id, message, format)
                times_s.append(time.perf_counter() - begun)
                self.steps += 1
                messages += len(seen.messages)
                if seen.rewritten_version != chat.seen[1]:
                    compactions_s.append(self._nodes_cpu_s() - begun_cpu_s)
                chat.seen = len(seen.messages), seen.rewritten_version
            cpu_s = self.stack.cpu_s() - before_s
            self._check(chat, seen, format)
        count = len(times_s)
        app_ms = 1e3 * statistics.fmean(times_s)
        compactions_ms = [1e3 * each for each in compactions_s]
        return StepTurn(1e3 * cpu_s / count, app_ms, messages / count, count, compactions_ms)

    def _nodes_cpu_s(self) -> float:
        return sum(map(threads_cpu_s, self.stack.pids)) if self.way.is_ours else 0.0

    def _check(self, chat: Chat, seen: Seen, format: str) -> None:
        """The app has the window that a whole read gives, and that ends with a new question."""
        name = f"{self.way.name}, {self.size.name}, {format}"
        if seen != self.http.read(chat.id, format):
            raise WrongResponse(f"{name}: the window of the last step is not the whole window")
        question = f"Is this step {self.steps}?"
        after = self.app.step(chat.id, {"role": "user", "content": question}, format)
        if question not in str(after.messages[-1]):
            raise WrongResponse(f"{name}: the window does not end with the newest message")
        chat.seen = len(after.messages), after.rewritten_version


def _take(messages: Iterator[Said], tokens: float) -> Iterator[Message]:
    while tokens > 0:
        said = next(messages)
        tokens -= said.tokens
        yield said.message


@contextlib.contextmanager
def player(way: Way, size: Size, dialogue: Dialogue) -> Iterator[Player]:
    """Start a system of its own for one way."""
    with contextlib.ExitStack() as started:
        folder = Path(started.enter_context(tempfile.TemporaryDirectory(prefix="bench-report-")))
        budget = round(size.tokens * dialogue.json_ratio)
        limit = ("--memory-limit", size.memory_limit) if size.memory_limit and way.is_ours else ()
        stack = started.enter_context(STACKS[way.stack](folder, budget, *limit))
        http = started.enter_context(over_http(stack.url))
        app = started.enter_context(with_client(stack.url)) if way.has_client else http
        yield Player(way, started.enter_context(asleep(stack)), http, app, size, dialogue)


def compare_steps(
    size: Size,
    dialogue: Dialogue,
    formats: Sequence[str],
    ways: Sequence[Way],
    turns: int,
    seconds: float,
) -> Iterator[StepComparison]:
    """Append `dialogue` in each of the `ways`, and compare the steps that read each of the
    `formats`. Raises `WrongResponse`."""
    with contextlib.ExitStack() as started:
        players = [started.enter_context(player(way, size, dialogue)) for way in ways]
        for one in players:
            one.fill("chat")
        with contextlib.ExitStack() as awake:
            for one in players:
                awake.enter_context(one.stack.awake())
            time.sleep(SETTLE_S)
        for format in formats:
            found = StepComparison(size.name, format, {way.name: [] for way in ways})
            for turn in range(turns):
                first = turn % len(players)
                for one in players[first:] + players[:first]:
                    # A longer history would slow the table down.
                    is_renewed = not one.way.is_ours and size.memory_limit is None
                    if is_renewed:
                        one.fill(f"{format}-{turn}")
                    if is_renewed or turn == 0:
                        one.warm_up(format)
                    found.turns[one.way.name].append(one.turn(format, seconds))
            found.peak_bytes = max(
                peak_bytes(one.stack.pids[0]) for one in players if one.way.is_ours
            )
            yield found
