"""Operations of clients on append-only logs, and the rules that their results must keep.

`check_log` checks the operations of one context against the history that was read at the end. It
takes O(n log n) and names each broken rule. On such logs it agrees with `check_linearizable` in
`linearizability`, which works for any model.

An operation without a result may have taken effect at any time after its call, or never. Two
operations are in real-time order only if one returned strictly before the other was called. So a
coarse clock can hide a violation, but never causes one.
"""

import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Literal


class Mark(Enum):
    """Outputs of operations without a result."""

    UNKNOWN = "no response"
    """The outcome is unknown, for example after a timeout or a broken connection. The operation may
    have taken effect."""
    REFUSED = "refused"
    """The operation was refused: it had no effect and never will."""


Unknown = Literal[Mark.UNKNOWN]
Refused = Literal[Mark.REFUSED]


@dataclass(frozen=True, slots=True)
class Operation[Input, Output]:
    """One call of a client. Times are monotonic nanoseconds of one clock. `returned_at` is None if
    and only if the output is unknown."""

    client: int | str
    called_at: int
    returned_at: int | None
    input: Input
    output: Output | Unknown = Mark.UNKNOWN

    def __post_init__(self) -> None:
        if (self.returned_at is None) != (self.output is Mark.UNKNOWN):
            raise ValueError(
                f"an operation needs an output and a return time, or neither of them: {self}"
            )
        if self.returned_at is not None and self.returned_at < self.called_at:
            raise ValueError(f"an operation cannot return before it is called: {self}")

    def __str__(self) -> str:
        output = self.output.value if isinstance(self.output, Mark) else repr(self.output)
        until = "..." if self.returned_at is None else self.returned_at
        return f"client {self.client}: {self.input!r} -> {output} [{self.called_at}, {until}]"


# --- The log of a context ---------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Append:
    """Appends a message and returns its seq. If the log already has the id, returns the existing
    seq."""

    message_id: str
    context: str = ""


@dataclass(frozen=True, slots=True)
class Read:
    """Returns the last seq, 0 if the log is empty."""

    context: str = ""


@dataclass(frozen=True, slots=True)
class Tail:
    """Returns the last `limit` messages as a `Seen`."""

    limit: int
    context: str = ""


@dataclass(frozen=True, slots=True)
class Seen:
    """The ids of consecutive messages. The last one has the seq `last_seq`."""

    message_ids: tuple[str, ...]
    last_seq: int


LogInput = Append | Read | Tail
LogOutput = int | Seen | Refused
LogOperation = Operation[LogInput, LogOutput]


def by_context(operations: Iterable[LogOperation]) -> dict[str, list[LogOperation]]:
    """The operations of each context, in the order given."""
    parts: dict[str, list[LogOperation]] = {}
    for operation in operations:
        parts.setdefault(operation.input.context, []).append(operation)
    return parts


class Rule(Enum):
    """The rules of `check_log`, and two that its callers check themselves (REPLICAS, FAULT)."""

    HOLE = "the seqs of the final history are 1, 2, 3, ..."
    DOUBLED = "the final history has no id twice"
    PHANTOM = "every message in the final history was appended by an operation"
    REFUSED = "the final history has no refused message"
    LOST = "the final history has every acknowledged message"
    MOVED = "an acknowledged message is at the seq of its response"
    ORDER = "an append that returned before another was called has the smaller seq"
    STALE = "a read returns every message that was acknowledged before the read was called"
    FUTURE = "a read returns no message that was first sent after the read returned"
    BACKWARDS = "a read returns no less than a read that returned before it was called"
    CONTENT = "a read returns the final history up to its last seq"
    REPLICAS = "all replicas of a shard have the same bytes at the same log entry"
    FAULT = "no request gets the status 500"


@dataclass(frozen=True, slots=True)
class Violation:
    """A broken rule, with a description and the operations that show it."""

    rule: Rule
    sentence: str
    operations: tuple[LogOperation, ...] = ()

    def __str__(self) -> str:
        return "\n".join(
            [
                f"{self.rule.name}: {self.sentence}",
                *(f"  {operation}" for operation in self.operations),
            ]
        )


def check_log(
    operations: Sequence[LogOperation], final_history: Sequence[tuple[int, str]]
) -> list[Violation]:
    """Check the operations of one context against its final history, and return all violations.

    `operations` must have every append that was ever called; other messages count as phantoms.
    `final_history` has (seq, message id) and was read after the last operation.

    The final history gives the order of the messages. A message took effect between its first call
    and its first acknowledgement, a read between its call and its return. A valid order of all
    operations exists if and only if no two of these intervals contradict the order of the messages
    (ORDER, STALE, FUTURE, BACKWARDS).

    Takes O((n + m) log (n + m)) for n operations and m messages, and is linear in the ids that
    tails returned.
    """
    if len(contexts := {operation.input.context for operation in operations}) > 1:
        raise ValueError(
            f"the operations are of {len(contexts)} contexts; split them with by_context"
        )
    validator = _HistoryValidator(operations, final_history)
    validator.validate_history()
    validator.validate_appends()
    validator.validate_order()
    validator.validate_reads()
    validator.validate_reads_in_time()
    return validator.violations


@dataclass(slots=True)
class _Attempts:
    """The appends of one message id. Refused ones had no effect and do not count for
    `first_call`."""

    acknowledged: list[LogOperation] = field(default_factory=list)
    refused: list[LogOperation] = field(default_factory=list)
    first_call: LogOperation | None = None
    first_response: LogOperation | None = None

    def add(self, operation: LogOperation) -> None:
        if operation.output is Mark.REFUSED:
            self.refused.append(operation)
            return
        if self.first_call is None or operation.called_at < self.first_call.called_at:
            self.first_call = operation
        if operation.returned_at is not None:
            self.acknowledged.append(operation)
            if self.first_response is None or operation.returned_at < _returned_at(
                self.first_response
            ):
                self.first_response = operation


@dataclass(frozen=True, slots=True)
class _Look:
    """A read or a tail that returned."""

    operation: LogOperation
    returned_at: int
    last_seq: int


def _called_at(operation: LogOperation | None) -> float:
    return -math.inf if operation is None else operation.called_at


def _returned_at(operation: LogOperation | None) -> float:
    return math.inf if operation is None or operation.returned_at is None else operation.returned_at


class _HistoryValidator:
    """The checks of `check_log`."""

    def __init__(
        self, operations: Sequence[LogOperation], final_history: Sequence[tuple[int, str]]
    ) -> None:
        self.violations: list[Violation] = []
        self.final_history = final_history
        self.last_seq = max((seq for seq, _ in final_history), default=0)
        self.id_at = dict(final_history)
        self.seqs_of: dict[str, list[int]] = {}
        for seq, message_id in final_history:
            self.seqs_of.setdefault(message_id, []).append(seq)
        self.attempts: dict[str, _Attempts] = {}
        self.looks: list[_Look] = []
        for operation in operations:
            if isinstance(operation.input, Append):
                self.attempts.setdefault(operation.input.message_id, _Attempts()).add(operation)
            elif operation.returned_at is not None and not isinstance(operation.output, Mark):
                last_seq = (
                    operation.output.last_seq
                    if isinstance(operation.output, Seen)
                    else operation.output
                )
                self.looks.append(_Look(operation, operation.returned_at, last_seq))
        # A second copy of a message is reported as DOUBLED, and does not count for the order.
        self.placed = [
            (min(seqs), self.attempts.get(message_id, _Attempts()))
            for message_id, seqs in self.seqs_of.items()
        ]
        self.placed.sort(key=lambda placed: placed[0])
        self.seqs = [seq for seq, _ in self.placed]
        self._index_times()

    def _index_times(self) -> None:
        """Fill `latest_call[i]`, the latest first call among the i lowest seqs, and
        `earliest_response[i]`, the earliest acknowledgement among all others."""
        self.latest_call: list[LogOperation | None] = [None]
        for _, attempts in self.placed:
            self.latest_call.append(max(self.latest_call[-1], attempts.first_call, key=_called_at))
        self.earliest_response: list[LogOperation | None] = [None]
        for _, attempts in reversed(self.placed):
            self.earliest_response.append(
                min(self.earliest_response[-1], attempts.first_response, key=_returned_at)
            )
        self.earliest_response.reverse()

    def validate_history(self) -> None:
        expected = 1
        for seq, message_id in self.final_history:
            if seq != expected:
                self._note(Rule.HOLE, f"{message_id!r} has seq {seq}, expected {expected}")
            expected = seq + 1
        for message_id, seqs in self.seqs_of.items():
            attempts = self.attempts.get(message_id)
            if len(seqs) > 1:
                self._note(
                    Rule.DOUBLED,
                    f"{message_id!r} is {len(seqs)} times in the history, at {seqs}",
                    *self._some(attempts),
                )
            if attempts is None:
                self._note(
                    Rule.PHANTOM, f"{message_id!r} is at seq {seqs[0]}, but was never appended"
                )
            elif attempts.first_call is None:
                self._note(
                    Rule.REFUSED,
                    f"{message_id!r} is at seq {seqs[0]}, but was refused",
                    *attempts.refused[:1],
                )

    def validate_appends(self) -> None:
        for message_id, attempts in self.attempts.items():
            seqs = self.seqs_of.get(message_id)
            for operation in attempts.acknowledged:
                if seqs is None:
                    self._note(
                        Rule.LOST,
                        f"{message_id!r} was acknowledged at seq {operation.output}, but is not in"
                        " the history",
                        operation,
                    )
                elif operation.output not in seqs:
                    self._note(
                        Rule.MOVED,
                        f"{message_id!r} was acknowledged at seq {operation.output}, but is at"
                        f" {seqs[0]}",
                        operation,
                    )

    def validate_order(self) -> None:
        for index, (seq, attempts) in enumerate(self.placed):
            later, first = self.latest_call[index], attempts.first_response
            if later is not None and first is not None and _returned_at(first) < later.called_at:
                sentence = (
                    f"the append at seq {seq} returned before an append with a smaller seq was"
                    " first called"
                )
                self._note(Rule.ORDER, sentence, first, later)

    def validate_reads(self) -> None:
        for look in self.looks:
            self._validate_content(look)
            index = bisect_right(self.seqs, look.last_seq)
            missed, foreseen = self.earliest_response[index], self.latest_call[index]
            if missed is not None and _returned_at(missed) < look.operation.called_at:
                sentence = (
                    f"a read returns {look.last_seq} as the last seq, but a later seq was"
                    " acknowledged before the read was called"
                )
                self._note(Rule.STALE, sentence, missed, look.operation)
            if foreseen is not None and foreseen.called_at > look.returned_at:
                sentence = (
                    f"a read returns {look.last_seq} as the last seq, but one of these messages was"
                    " first sent after the read returned"
                )
                self._note(Rule.FUTURE, sentence, look.operation, foreseen)

    def _validate_content(self, look: _Look) -> None:
        if look.last_seq > self.last_seq:
            self._note(
                Rule.CONTENT,
                f"a read returns seq {look.last_seq}, but the history ends at {self.last_seq}",
                look.operation,
            )
            return
        if not (isinstance(look.operation.input, Tail) and isinstance(look.operation.output, Seen)):
            return
        shown = look.operation.output.message_ids
        due = min(look.operation.input.limit, look.last_seq)
        if len(shown) != due:
            self._note(
                Rule.CONTENT,
                f"a tail returns {len(shown)} messages instead of {due}",
                look.operation,
            )
        for seq, message_id in enumerate(shown, look.last_seq - len(shown) + 1):
            if self.id_at.get(seq) != message_id:
                sentence = (
                    f"a tail returns {message_id!r} at seq {seq}, but the history has"
                    f" {self.id_at.get(seq)!r} there"
                )
                self._note(Rule.CONTENT, sentence, look.operation)
                return

    def validate_reads_in_time(self) -> None:
        by_return = sorted(self.looks, key=lambda look: look.returned_at)
        furthest, returned = None, 0
        for look in sorted(self.looks, key=lambda look: look.operation.called_at):
            while (
                returned < len(by_return)
                and by_return[returned].returned_at < look.operation.called_at
            ):
                if furthest is None or by_return[returned].last_seq > furthest.last_seq:
                    furthest = by_return[returned]
                returned += 1
            if furthest is not None and furthest.last_seq > look.last_seq:
                sentence = (
                    f"a read returns {look.last_seq} as the last seq after an earlier read returned"
                    f" {furthest.last_seq}"
                )
                self._note(Rule.BACKWARDS, sentence, furthest.operation, look.operation)

    @staticmethod
    def _some(attempts: _Attempts | None) -> list[LogOperation]:
        return [] if attempts is None else (attempts.acknowledged or attempts.refused)[:2]

    def _note(self, rule: Rule, sentence: str, *operations: LogOperation) -> None:
        self.violations.append(Violation(rule, sentence, operations))
