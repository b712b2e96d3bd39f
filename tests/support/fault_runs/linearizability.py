"""Checks whether a history of operations is linearizable, for any model.

`check_linearizable` searches for an order of the operations that respects real time and that the
model explains (Wing and Gong 1993, with the memory of Lowe 2017, as in Porcupine). The worst case
is exponential, so the search has a limit and can end as `UNDECIDED`. For append-only logs,
`check_log` in `histories` is faster and names the broken rule.
"""

from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Protocol

from support.fault_runs.histories import (
    Append,
    LogInput,
    LogOperation,
    LogOutput,
    Mark,
    Operation,
    Read,
    Seen,
    Tail,
    Unknown,
    by_context,
)

STEPS_MAX = 2_000_000
EXPLAINED_OPERATIONS_MAX = 12


class Model[State: Hashable, Input, Output](Protocol):
    """The behaviour of one object when its operations run one after another. States are hashable
    and never None."""

    @property
    def initial(self) -> State: ...

    def step(self, state: State, input: Input, output: Output | Unknown) -> State | None:
        """The state after the operation, or None if it cannot return `output` in `state`. An
        unknown output matches any result."""

    def partition(
        self, operations: Sequence[Operation[Input, Output]]
    ) -> Iterable[Sequence[Operation[Input, Output]]]:
        """The operations of each object. Linearizability is local: a history is linearizable if the
        operations of each object are."""


class Outcome(Enum):
    OK = "ok"
    NOT_OK = "not ok"
    UNDECIDED = "undecided"


@dataclass(frozen=True, slots=True)
class Verdict[Input, Output]:
    """Result of `check_linearizable`, after `steps` steps of the model.

    If the outcome is `NOT_OK`, `prefix` has the operations up to the first result that no order
    explains. Operations that had not returned by then are in it without a result. `prefix` without
    this last result is linearizable.
    """

    outcome: Outcome
    steps: int
    prefix: tuple[Operation[Input, Output], ...] = ()
    explanation: str = ""

    @property
    def ok(self) -> bool:
        return self.outcome is Outcome.OK


def check_linearizable[State: Hashable, Input, Output](
    operations: Sequence[Operation[Input, Output]],
    model: Model[State, Input, Output],
    steps_max: int = STEPS_MAX,
) -> Verdict[Input, Output]:
    """Check whether an order of the operations exists that respects real time and that `model`
    allows. `steps_max` limits each search.

    A search over n operations of one object, c of them concurrent, takes about n * c steps in good
    cases. The worst case is exponential in c and in the number of operations without a result. Each
    configuration in its memory takes n bits and a state.
    """
    steps, undecided = 0, False
    for part in model.partition(operations):
        found = _Search(part, model, steps_max).run()
        steps += found.steps
        if found.outcome is Outcome.NOT_OK:
            prefix, last = _smallest_prefix(part, found, model, steps_max)
            return Verdict(Outcome.NOT_OK, steps, tuple(prefix), _explain(last))
        undecided = undecided or found.outcome is Outcome.UNDECIDED
    if undecided:
        return Verdict(
            Outcome.UNDECIDED,
            steps,
            explanation=f"no verdict within {steps_max} steps of the model",
        )
    return Verdict(Outcome.OK, steps)


class _Search[State: Hashable, Input, Output]:
    """A depth-first search for an order, without recursion.

    A doubly linked list has all calls and returns in the order of their times. The search removes
    each operation from it that it adds to the order. Only calls before the first remaining return
    can be next. Operations without a result are in a second list and are tried last, as the order
    needs few of them. `seen` has all configurations: the set of placed operations, as bits of an
    int, and the state.
    """

    def __init__(
        self,
        operations: Sequence[Operation[Input, Output]],
        model: Model[State, Input, Output],
        steps_max: int,
    ) -> None:
        self.operations = sorted(operations, key=lambda operation: operation.called_at)
        self.model = model
        self.steps_max = steps_max
        self.steps = 0
        self.outcome = Outcome.UNDECIDED
        self.returns = sorted(
            (operation.returned_at, index)
            for index, operation in enumerate(self.operations)
            if operation.returned_at is not None
        )
        self.furthest = -1
        """The greatest index in `returns` that the search reached but could not pass."""
        self.furthest_order: list[int] = []
        self.furthest_state: State = model.initial
        self._link()

    def _link(self) -> None:
        """Build the lists. Node i is the call of operation i and n + i its return. Node 2n ends the
        list of operations with a result, node 2n + 1 the list of all others."""
        n = len(self.operations)
        self.after, self.before = [0] * (2 * n + 2), [0] * (2 * n + 2)
        self.rank = [0] * (2 * n)
        calls = [(operation.called_at, 0, index) for index, operation in enumerate(self.operations)]
        events = sorted(calls + [(time, 1, index) for time, index in self.returns])
        self.returned = [operation.returned_at is not None for operation in self.operations]
        last = [2 * n, 2 * n + 1]
        for rank, (_, kind, index) in enumerate(events):
            node, which = kind * n + index, 0 if self.returned[index] else 1
            self.rank[node] = rank
            self.after[last[which]], self.before[node] = node, last[which]
            last[which] = node
        for end, node in zip((2 * n, 2 * n + 1), last, strict=True):
            self.after[node], self.before[end] = end, node

    def run(self) -> _Search[State, Input, Output]:
        """Search until an order is found, none is left, or the limit is reached, and set
        `outcome`."""
        n, after, rank, returned, step = (
            len(self.operations),
            self.after,
            self.rank,
            self.returned,
            self.model.step,
        )
        state, done, left = self.model.initial, 0, len(self.returns)
        seen: set[tuple[int, State]] = set()
        trail: list[tuple[int, State, int]] = []
        positions = {n + index: position for position, (_, index) in enumerate(self.returns)}
        node, first_return = after[2 * n], 0
        while left:
            if node < n and (returned[node] or rank[node] < rank[first_return]):
                if self.steps == self.steps_max:
                    return self
                self.steps += 1
                operation = self.operations[node]
                then = step(state, operation.input, operation.output)
                # An operation without a result is useful only if it changes the state.
                if then is not None and (returned[node] or then != state):
                    configuration = (done | 1 << node, then)
                    if configuration not in seen:
                        seen.add(configuration)
                        trail.append((node, state, first_return))
                        self._lift(node)
                        state, done, left = then, configuration[0], left - returned[node]
                        node = after[2 * n]
                        continue
                node = after[node]
            elif n <= node < 2 * n:
                first_return, node = node, after[2 * n + 1]
            else:
                if positions[first_return] > self.furthest:
                    self.furthest = positions[first_return]
                    self.furthest_order, self.furthest_state = (
                        [placed for placed, _, _ in trail],
                        state,
                    )
                if not trail:
                    self.outcome = Outcome.NOT_OK
                    return self
                undone, state, first_return = trail.pop()
                self._put_back(undone)
                done, left = done ^ 1 << undone, left + returned[undone]
                node = after[undone]
        self.outcome = Outcome.OK
        return self

    def _lift(self, call: int) -> None:
        for node in (call, call + len(self.operations)) if self.returned[call] else (call,):
            self.after[self.before[node]], self.before[self.after[node]] = (
                self.after[node],
                self.before[node],
            )

    def _put_back(self, call: int) -> None:
        """Undo `_lift` in reverse order. Each removed node still knows its neighbours."""
        for node in (call + len(self.operations), call) if self.returned[call] else (call,):
            self.after[self.before[node]] = self.before[self.after[node]] = node


def _smallest_prefix[State: Hashable, Input, Output](
    operations: Sequence[Operation[Input, Output]],
    whole: _Search[State, Input, Output],
    model: Model[State, Input, Output],
    steps_max: int,
) -> tuple[list[Operation[Input, Output]], _Search[State, Input, Output]]:
    """The shortest prefix that is not linearizable, and its search. A prefix whose search reaches
    the limit counts as linearizable."""

    def prefix_until(position: int) -> list[Operation[Input, Output]]:
        until, _ = whole.returns[position]
        returned = {index for _, index in whole.returns[: position + 1]}
        return [
            (
                operation
                if index in returned
                else Operation(operation.client, operation.called_at, None, operation.input)
            )
            for index, operation in enumerate(whole.operations)
            if operation.called_at <= until
        ]

    # The search over all operations reached `furthest`. A prefix has fewer results to explain, so
    # its search reaches at least this position.
    low, high = whole.furthest, len(whole.returns) - 1
    prefix, search = list(whole.operations), whole
    middle = low
    while low <= high:
        candidate = prefix_until(middle)
        found = _Search(candidate, model, steps_max).run()
        if found.outcome is Outcome.NOT_OK:
            prefix, search, high = candidate, found, middle - 1
        else:
            low = middle + 1
        middle = (low + high) // 2
    return prefix, search


def _explain[State: Hashable, Input, Output](search: _Search[State, Input, Output]) -> str:
    """Describe the result that no order explains, the longest order, and the operations that could
    have been next."""
    stuck = search.operations[search.returns[search.furthest][1]]
    until, placed = search.returns[search.furthest][0], set(search.furthest_order)
    order = [str(search.operations[index]) for index in search.furthest_order]
    waiting = [
        str(operation)
        for index, operation in enumerate(search.operations)
        if index not in placed and operation.called_at <= until
    ]
    return "\n".join(
        [
            f"no order explains {stuck}",
            f"the longest order has {len(order)} operations and ends with:",
            *(f"  {line}" for line in order[-EXPLAINED_OPERATIONS_MAX:]),
            (
                f"its state is {search.furthest_state!r}; none of the {len(waiting)} pending"
                " operations leads from there to the result above:"
            ),
            *(f"  {line}" for line in waiting[:EXPLAINED_OPERATIONS_MAX]),
        ]
    )


# --- Registers by key -------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Get:
    """Returns the value, or "" if the key has none."""

    key: str


@dataclass(frozen=True, slots=True)
class Put:
    """Sets a value. Returns True."""

    key: str
    value: str


@dataclass(frozen=True, slots=True)
class Swap:
    """Sets `value` if the current value is `expected`. Returns whether it did."""

    key: str
    expected: str
    value: str


KvInput = Get | Put | Swap
KvOutput = str | bool


class KvModel:
    """A model of independent registers. The state of a register is its value."""

    initial = ""

    def step(self, state: str, input: KvInput, output: KvOutput | Unknown) -> str | None:
        response: KvOutput
        match input:
            case Get():
                then, response = state, state
            case Put(_, value):
                then, response = value, True
            case Swap(_, expected, value):
                then, response = (value, True) if state == expected else (state, False)
        return then if output is Mark.UNKNOWN or output == response else None

    def partition(
        self, operations: Sequence[Operation[KvInput, KvOutput]]
    ) -> Iterable[Sequence[Operation[KvInput, KvOutput]]]:
        parts: dict[str, list[Operation[KvInput, KvOutput]]] = {}
        for operation in operations:
            parts.setdefault(operation.input.key, []).append(operation)
        return parts.values()


# --- Logs -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, eq=False)
class LogState:
    """A log, stored as its last message and the log before it. A `LogModel` creates each log only
    once, so equal logs are the same object."""

    last_seq: int = 0
    message_id: str = ""
    before: LogState | None = None

    def newest_first(self) -> Iterator[LogState]:
        state = self
        while state.before is not None:
            yield state
            state = state.before

    def __repr__(self) -> str:
        newest = [
            state.message_id
            for state, _ in zip(self.newest_first(), range(EXPLAINED_OPERATIONS_MAX), strict=False)
        ]
        return f"a log of {self.last_seq} messages, newest first: {newest}"


class LogModel:
    """A model of an append-only log with idempotent appends. It keeps every state that it creates,
    so use a new model for each check.

    A step takes O(1). A retry takes O(distance back to the first attempt), a tail O(its length).
    """

    def __init__(self) -> None:
        self.initial = LogState()
        self._longer: dict[tuple[LogState, str], LogState] = {}
        self._ending_with: dict[str, list[LogState]] = {}

    def step(
        self, state: LogState, input: LogInput, output: LogOutput | Unknown
    ) -> LogState | None:
        if output is Mark.REFUSED:
            return state
        match input:
            case Append(message_id):
                known = self._find_seq(state, message_id)
                if output is not Mark.UNKNOWN and output != (known or state.last_seq + 1):
                    return None
                return state if known else self._append(state, message_id)
            case Read():
                return state if output is Mark.UNKNOWN or output == state.last_seq else None
            case Tail(limit):
                return (
                    state if output is Mark.UNKNOWN or self._is_tail(state, limit, output) else None
                )

    def partition(self, operations: Sequence[LogOperation]) -> Iterable[Sequence[LogOperation]]:
        return by_context(operations).values()

    def _append(self, state: LogState, message_id: str) -> LogState:
        longer = self._longer.get((state, message_id))
        if longer is None:
            longer = self._longer[state, message_id] = LogState(
                state.last_seq + 1, message_id, state
            )
            self._ending_with.setdefault(message_id, []).append(longer)
        return longer

    def _find_seq(self, state: LogState, message_id: str) -> int | None:
        seqs = {candidate.last_seq for candidate in self._ending_with.get(message_id, ())}
        if not seqs:
            return None
        lowest = min(seqs)
        for earlier in state.newest_first():
            if earlier.last_seq in seqs and earlier.message_id == message_id:
                return earlier.last_seq
            if earlier.last_seq < lowest:
                return None
        return None

    @staticmethod
    def _is_tail(state: LogState, limit: int, output: LogOutput) -> bool:
        if (
            not isinstance(output, Seen)
            or output.last_seq != state.last_seq
            or len(output.message_ids) != min(limit, state.last_seq)
        ):
            return False
        pairs = zip(reversed(output.message_ids), state.newest_first(), strict=False)
        return all(message_id == earlier.message_id for message_id, earlier in pairs)
