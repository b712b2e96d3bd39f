"""The rules of tool calls (H11), as tools and people observe them.

Every tool has a side effect. A worker reports each to `CallReference.start`, which checks it at
once. `CallReference.check` compares that with the results that the chat has after a round.
"""

import json
from collections import Counter
from dataclasses import dataclass

from support.random_chats.rounds import Round, Writer
from support.random_chats.rules import require
from support.random_chats.snapshots import (
    CANCELLED,
    Message,
    Snapshot,
    of_kind,
    words_in,
    words_in_window,
)


@dataclass(eq=False)
class Call:
    """A call of the model, and all that has happened to it outside the node."""

    word: str
    id: str
    """The model's id for it, until the node has given it another."""
    arguments: str
    writer: Writer
    """Whose model has made it."""
    is_whole: bool = True
    """Whether its response has ended well, and its arguments can be read."""
    needs_approval: bool = False
    is_guarded: bool = False
    """Whether the chat knows of that need, so that the worker does not judge the call itself."""
    may_be_handed_out: bool = True
    """False while every worker that has known of it asks before it starts a call, and has not."""
    was_paused: bool = False
    is_approved: bool = False
    """Whether a person has sent an approval."""
    accepted: bool | None = None
    """The decision that the node has acknowledged."""
    runner: Writer | None = None
    """Who has started it."""
    may_lose_result: bool = False
    """Whether the chat was deleted while it ran, which seals the place of its result."""
    result: str = ""
    """The word that its tool has returned."""
    request: tuple[str, int] | None = None
    """The question that it carries out, and the round in which its model has read that."""


class CallReference:
    """Checks the calls of a chat and of its forks, whose tools act on the same world."""

    def __init__(self) -> None:
        self.calls: dict[str, Call] = {}
        """By word."""
        self.seen = Counter[str]()
        """How often the node has written each kind of result."""
        self._epoch, self._epochs = 0, list[int]()
        """The present epoch, and that at the end of each round."""
        self._effects: dict[tuple[str, int], Call] = {}
        self._started: set[str] = set()
        """The calls that have started before this round."""
        self._cancelled: set[str] = set()
        """The calls that were cancelled. A retry may have run them since, on another branch."""
        self._reported: list[Call] = []

    @property
    def has_guarded(self) -> bool:
        return any(call.is_guarded and not call.result for call in self.calls.values())

    def start(self, call: Call, writer: Writer, arguments: object) -> None:
        """A tool begins to run with these arguments. Raises `Broken`."""
        about = f"{writer.token} starts {call.word}"
        if call.runner is not None:
            require(call.runner is not writer, "DUPLICATE", f"{about} twice")
            require(False, "TWICE", f"{about}, which {call.runner.token} has started")
        require(call.is_whole, "INCOMPLETE", f"{about} of a response that is cut or has failed")
        is_same = arguments == json.loads(call.arguments or "{}")
        require(is_same, "INCOMPLETE", f"{about} with {arguments!r}")
        is_allowed = call.is_approved and call.accepted is not False
        require(is_allowed or not call.needs_approval, "UNAPPROVED", f"{about} without approval")
        if call.request is not None:
            question, round = call.request
            first = self._effects.setdefault((question, self._epochs[round]), call)
            sentence = f"{about} for {question}, which {first.word} has carried out"
            require(first is call, "EFFECTS", sentence)
        call.runner = writer

    def note_start(self, ids: list[str] | None) -> None:
        """A worker asks for these calls, or for any of its turn."""
        for call in self.calls.values():
            call.may_be_handed_out |= ids is None or call.id in ids

    def take_over(self, writer: Writer, now: Snapshot) -> None:
        """No worker goes on by itself after a call whose outcome is unknown (H12)."""
        for call in self.calls.values():
            # A user's retry has accepted the unknown outcomes before it.
            is_open = (
                call.runner and call.runner.fence is None and not now.seqs_of(call.result or "none")
            )
            if is_open and call.writer.question == writer.question and not now.has_tombstones:
                is_read = any(
                    call.word in at.words
                    for at in now.path(now.turn_seq)
                    if not at.is_hidden and not at.is_kept
                )
                require(not is_read, "UNKNOWN", f"{writer.token} takes over after {call.word}")

    def request_in(self, window: list[str]) -> tuple[str, int] | None:
        """Return what a model acts on: the last question that it reads, unless a call follows."""
        last = of_kind(window, "qc")[-1:]
        return (last[0], len(self._epochs)) if of_kind(last, "q") else None

    def begin_epoch(self) -> None:
        """A user has taken steps out of the window, and so may want an effect again."""
        self._epoch += 1

    def accept(self, call: Call, approved: bool) -> None:
        """The node has acknowledged a decision. Raises `Broken`."""
        is_new = call.accepted in (None, approved)
        require(is_new, "UNAPPROVED", f"{call.word} is both approved and denied")
        call.accepted = approved

    def report(self, call: Call) -> None:
        """A worker has done all that it can to store the result of a call."""
        self._reported.append(call)

    def check(self, old: Snapshot, new: Snapshot, sent: Round, copied: int) -> None:
        """End the round. The first `copied` messages come from a fork. Raises `Broken`."""
        if old.is_deleted or new.is_deleted:
            for call in self.calls.values():
                call.may_lose_result = True
        if not sent.purges:
            known = {(each.seq, each.tool_parts, each.ending) for each in old.messages}
            for message in new.messages[copied:]:
                if (message.seq, message.tool_parts, message.ending) not in known:
                    self._check_results(new, message, sent, copied)
            for writer in sent.polled:
                _check_first_attempt(new, writer)
            for writer, _, window in sent.windows:
                if not any(each.is_erased for each in new.messages):  # See `_check_results`.
                    self._check_window(writer, window)
            self._check_reported(new)
        removes = sent.regenerated or sent.edited or sent.erased or sent.hidden or sent.cleared
        if removes or sent.switches or sent.purges or sent.partial or sent.rewrites:
            self.begin_epoch()
        self._epochs.append(self._epoch)
        self._reported = []
        self._started = {word for word, call in self.calls.items() if call.runner is not None}

    def _check_results(self, new: Snapshot, message: Message, sent: Round, copied: int) -> None:
        """A result is the only one of its own call, and an ending leaves no call without one."""
        if message.is_kept:
            return
        path = [each for each in new.path(message.seq) if not each.is_kept]
        if any(each.is_erased for each in path):  # It may have been a call or a result.
            return
        waiting: dict[str, tuple[Call, Message]] = {}
        for each in path:
            for part in each.tool_parts:
                if part.call:
                    is_taken = part.id in waiting and waiting[part.id][1].turn == each.turn
                    require(not is_taken, "RESULT", f"two open calls have the id {part.id}")
                    waiting[part.id] = self.calls[part.call], each
                if part.result:
                    require(part.id in waiting, "RESULT", f"{each.seq} answers no open call")
                    call, made = waiting.pop(part.id)
                    # A copy of a chat has no record of the calls that have started.
                    is_known = made.seq > copied and not call.may_be_handed_out
                    sentence = f"{call.word} was never handed out, but its outcome is unknown"
                    require(not (is_known and part.result == "unknown"), "UNKNOWN", sentence)
                    if each is message:
                        self._check_result(call, part.result, sent)
        if message.ending:
            # The tool part of a fork's copy cannot change. Windows make up its result.
            own = [at for at in waiting.values() if at[1].seq > copied or not _is_ui(at[1])]
            left = [call.word for call, made in own if made.turn == message.turn]
            require(not left, "RESULT", f"{left} have no result at the ending {message.seq}")

    def _check_result(self, call: Call, result: str, sent: Round) -> None:
        if words_in(result):
            require(result == call.result, "RESULT", f"{call.word} has got the result {result}")
            return
        self.seen[f"result: {result}"] += 1
        if result == "cancelled":
            self._cancelled.add(call.word)
        # An edit copies results, even from a branch that a retry has left behind.
        if result != "unknown" and not sent.edited:
            has_started = call.word in self._started
            require(not has_started, "CANCELLED", f"{call.word} has started, but is {result}")

    def _check_window(self, writer: Writer, window: object) -> None:
        """A window makes up a result for a call that has none, which must be true too."""
        made = {*of_kind(words_in_window(window), "c")}
        may_be_cancelled = made - (self._started - self._cancelled)
        count = json.dumps(window).count(CANCELLED)
        sentence = f"{writer.token} reads that {count} of {sorted(made)} were cancelled"
        require(count <= len(may_be_cancelled), "CANCELLED", sentence)

    def _check_reported(self, new: Snapshot) -> None:
        for call in self._reported:
            # An erasure may have taken the call, or the place of its result.
            later = new.messages[min(new.seqs_of(call.word), default=0) :]
            is_erased = not new.seqs_of(call.word) or any(each.is_erased for each in later)
            is_kept = new.seqs_of(call.result) or is_erased or call.may_lose_result
            require(is_kept, "LATE", f"the result {call.result} of {call.word} is lost")


def _check_first_attempt(new: Snapshot, writer: Writer) -> None:
    """A request that only waits has got a turn. That must not go on from an earlier one."""
    own = new.messages[writer.first_seq - 1]
    if own.regeneration and any(each.is_erased for each in new.messages):
        return  # An erased answer has lost the name of its regeneration.
    marks = own.turn, own.joined, own.regeneration
    earlier = [
        each.seq
        for each in new.messages[: own.seq - 1]
        if own.turn and (each.turn, each.joined, each.regeneration) == marks
    ]
    earlier += [own.seq] * bool(own.tool_parts)
    require(not earlier, "WAITING", f"{writer.token} only waited, but goes on from {earlier}")


def _is_ui(message: Message) -> bool:
    return any("toolCallId" in part for part in message.stored["parts"])
