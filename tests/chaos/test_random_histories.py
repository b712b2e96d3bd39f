"""The checkers of client histories agree with each other, and with a search through every order, on
random histories."""

import heapq
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import combinations, permutations
from random import Random
from typing import Any

import pytest
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st

from support.fault_runs.histories import (
    Append,
    LogInput,
    LogOperation,
    Mark,
    Operation,
    Read,
    Seen,
    Tail,
    check_log,
)
from support.fault_runs.history_checks import (
    History,
    assert_smallest,
    numbered,
    op,
    rules,
    with_final_read,
)
from support.fault_runs.linearizability import (
    Get,
    KvModel,
    LogModel,
    Model,
    Outcome,
    Put,
    Swap,
    check_linearizable,
)
from support.machine.effort import examples, seeds

pytestmark = [pytest.mark.generated, pytest.mark.slow]

# --- a log that is linearizable by construction -----------------------------------------------


@dataclass(slots=True)
class SimulatedLog:
    """A log with concurrent clients, each with one operation at a time. Every operation takes
    effect at one moment between its call and its return."""

    rng: Random
    clients: int
    timed_out: float
    message_ids: list[str] = field(default_factory=list)
    seq_of: dict[str, int] = field(default_factory=dict)
    operations: list[LogOperation] = field(default_factory=list)
    retries: list[str] = field(default_factory=list)

    def run(self, count: int) -> History:
        """Run `count` operations, which are in `operations` afterwards. Returns the final log."""
        turns = [(self.rng.randrange(9), client) for client in range(self.clients)]
        heapq.heapify(turns)
        effects: list[tuple[int, int, int, int, int | None, LogInput]] = []
        for number in range(count):
            called_at, client = heapq.heappop(turns)
            point = called_at + self.rng.randrange(12)
            request = self._request(number)
            returned_at: int | None = None
            if self.rng.random() < self.timed_out:
                heapq.heappush(turns, (called_at + self.rng.randrange(1, 20), client))
                point = called_at + self.rng.randrange(100)
                if isinstance(request, Append) and self.rng.random() < 0.5:
                    self.retries.append(request.message_id)
                if self.rng.random() < 0.4:
                    self.operations.append(Operation(client, called_at, None, request))
                    continue
            else:
                returned_at = point + self.rng.randrange(12)
                heapq.heappush(turns, (returned_at + self.rng.randrange(1, 9), client))
            effects.append((point, number, client, called_at, returned_at, request))
        for _, number, client, called_at, returned_at, request in sorted(
            effects, key=lambda effect: effect[:2]
        ):
            response = self._perform(request)
            if returned_at is not None and self.rng.random() < 0.05:
                self.operations.append(
                    Operation(
                        "refused", called_at, returned_at, Append(f"refused-{number}"), Mark.REFUSED
                    )
                )
            self.operations.append(
                Operation(
                    client,
                    called_at,
                    returned_at,
                    request,
                    Mark.UNKNOWN if returned_at is None else response,
                )
            )
        self.rng.shuffle(self.operations)
        return numbered(self.message_ids)

    def _request(self, number: int) -> LogInput:
        if self.retries and self.rng.random() < 0.5:
            return Append(self.retries.pop())
        return self.rng.choice(
            (Append(f"m{number}"), Append(f"m{number}"), Read(), Tail(self.rng.randrange(1, 5)))
        )

    def _perform(self, request: LogInput) -> int | Seen:
        match request:
            case Append(message_id):
                if message_id not in self.seq_of:
                    self.message_ids.append(message_id)
                    self.seq_of[message_id] = len(self.message_ids)
                return self.seq_of[message_id]
            case Read():
                return len(self.message_ids)
            case Tail(limit):
                return Seen(tuple(self.message_ids[-limit:]), len(self.message_ids))


def simulated(
    seed: int, count: int, clients: int = 4, timed_out: float = 0.1
) -> tuple[list[LogOperation], History]:
    log = SimulatedLog(Random(seed), clients, timed_out)
    history = log.run(count)
    return log.operations, history


SEEDS = st.integers(0, 2**32 - 1)

STEPS_MAX = 50_000
"""Maximum length of a search. About one random history in a thousand needs exponentially many
steps, and is skipped."""


@settings(max_examples=examples(300), suppress_health_check=list(HealthCheck))
@given(
    seed=SEEDS,
    count=st.integers(1, 60),
    clients=st.integers(1, 6),
    timed_out=st.sampled_from((0.0, 0.05, 0.2)),
)
def test_both_checkers_accept_the_responses_of_a_linearizable_log(
    seed: int, count: int, clients: int, timed_out: float
) -> None:
    operations, history = simulated(seed, count, clients, timed_out)
    assert check_log(operations, history) == []
    for each in (operations, with_final_read(operations, history)):
        verdict = check_linearizable(each, LogModel(), STEPS_MAX)
        assume(verdict.outcome is not Outcome.UNDECIDED)
        assert verdict.ok


def acknowledged(operations: Sequence[LogOperation]) -> dict[str, LogOperation]:
    return {
        o.input.message_id: o
        for o in operations
        if isinstance(o.input, Append) and isinstance(o.output, int)
    }


def drop(
    rng: Random, operations: list[LogOperation], history: History
) -> tuple[History, set[str]] | None:
    """Remove an acknowledged message; later ones move up."""
    known = sorted(acknowledged(operations))
    if not known:
        return None
    gone = rng.choice(known)
    return numbered([message_id for _, message_id in history if message_id != gone]), {"LOST"}


def swap(
    rng: Random, operations: list[LogOperation], history: History
) -> tuple[History, set[str]] | None:
    """Swap an acknowledged message and another one."""
    known = acknowledged(operations)
    indexes = [index for index, (_, message_id) in enumerate(history) if message_id in known]
    if not indexes or len(history) < 2:
        return None
    one = rng.choice(indexes)
    other = rng.choice([index for index in range(len(history)) if index != one])
    message_ids = [message_id for _, message_id in history]
    message_ids[one], message_ids[other] = message_ids[other], message_ids[one]
    return numbered(message_ids), {"MOVED"}


def double(
    rng: Random, operations: list[LogOperation], history: History
) -> tuple[History, set[str]] | None:
    """Append a copy of a message."""
    if not history:
        return None
    return [*history, (len(history) + 1, rng.choice(history)[1])], {"DOUBLED"}


def go_stale(
    rng: Random, operations: list[LogOperation], history: History
) -> tuple[History, set[str]] | None:
    """Make a read miss the last message that was acknowledged before it."""
    known = acknowledged(operations).values()
    for index in rng.sample(range(len(operations)), len(operations)):
        read = operations[index]
        if isinstance(read.input, Append) or read.returned_at is None:
            continue
        before = [
            o.output
            for o in known
            if o.returned_at is not None
            and o.returned_at < read.called_at
            and isinstance(o.output, int)
        ]
        if before:
            last_seq = rng.randrange(max(before))
            message_ids = [message_id for _, message_id in history[:last_seq]]
            shown = (
                Seen(tuple(message_ids[-read.input.limit :]), last_seq)
                if isinstance(read.input, Tail)
                else last_seq
            )
            operations[index] = replace(read, output=shown)
            return history, {"STALE"}
    return None


MUTATIONS = (drop, swap, double, go_stale)


@settings(max_examples=examples(400), suppress_health_check=list(HealthCheck))
@given(seed=SEEDS, count=st.integers(4, 40), mutation=st.sampled_from(MUTATIONS))
def test_both_checkers_refuse_a_log_with_one_planted_fault(
    seed: int, count: int, mutation: Any
) -> None:
    operations, history = simulated(seed, count, timed_out=0.05)
    mutated = mutation(Random(seed), operations, history)
    if mutated is None:
        return
    wrong, broken = mutated
    assert broken <= rules(operations, wrong)
    verdict = check_linearizable(with_final_read(operations, wrong), LogModel(), STEPS_MAX)
    assume(verdict.outcome is not Outcome.UNDECIDED)
    assert verdict.outcome is Outcome.NOT_OK


@pytest.mark.full
def test_200_000_operations_are_checked_in_linear_time() -> None:
    """A quadratic checker would need hours, so the test would reach its time limit."""
    operations, history = simulated(1, 200_000, clients=64)
    assert check_log(operations, history) == []
    wrong, broken = drop(Random(1), operations, history) or ([], set())
    assert broken <= rules(operations, wrong)


# --- comparison with a search through every order ---------------------------------------------


def some_order_explains(
    operations: Sequence[Operation[Any, Any]], model: Model[Any, Any, Any]
) -> bool:
    """Whether the operations are linearizable, by definition: tries every order of every choice of
    timed-out operations that took effect."""
    returned = [operation for operation in operations if operation.returned_at is not None]
    timed_out = [operation for operation in operations if operation.returned_at is None]
    return any(
        respects_real_time(order) and is_allowed(order, model)
        for count in range(len(timed_out) + 1)
        for chosen in combinations(timed_out, count)
        for order in permutations([*returned, *chosen])
    )


def respects_real_time(order: Sequence[Operation[Any, Any]]) -> bool:
    return not any(
        later.returned_at is not None and later.returned_at < earlier.called_at
        for earlier, later in combinations(order, 2)
    )


def is_allowed(order: Sequence[Operation[Any, Any]], model: Model[Any, Any, Any]) -> bool:
    state: Hashable = model.initial
    for operation in order:
        state = model.step(state, operation.input, operation.output)
        if state is None:
            return False
    return True


def interval(rng: Random) -> tuple[int, int | None]:
    called_at = rng.randrange(12)
    return called_at, None if rng.random() < 0.2 else called_at + rng.randrange(8)


def any_registers(rng: Random) -> Iterator[Operation[Any, Any]]:
    """Operations with random responses from few values, so that some are correct by chance."""
    for client in range(rng.choice((1, 2, 3, 4, 4, 5, 5, 6))):
        called_at, returned_at = interval(rng)
        value = rng.choice("ab")
        request, responses = rng.choice(
            (
                (Get("x"), ("", "a", "b")),
                (Put("x", value), (True,)),
                (Swap("x", rng.choice(("", "a", "b")), value), (True, False)),
            )
        )
        yield op(
            client,
            called_at,
            returned_at,
            request,
            Mark.UNKNOWN if returned_at is None else rng.choice(responses),
        )


def any_log(rng: Random, operations_max: int) -> tuple[list[LogOperation], History]:
    """A linearizable log in which about one response was changed, and a history that may not belong
    to it."""
    log = SimulatedLog(rng, rng.choice((1, 2, 3, 5)), 0.25)
    history = log.run(rng.randrange((operations_max + 1) // 2, operations_max + 1))
    operations = log.operations[:operations_max]
    for index, operation in enumerate(operations):
        if operation.returned_at is None or rng.random() > 2 / operations_max:
            continue
        match operation.output:
            case int(seq):
                operations[index] = replace(
                    operation,
                    output=rng.choice(
                        (seq, max(seq - 1, isinstance(operation.input, Append)), seq + 1)
                    ),
                )
            case Seen(seen, last_seq):
                shown = list(seen)
                rng.shuffle(shown)
                operations[index] = replace(
                    operation,
                    output=Seen(tuple(shown), rng.choice((last_seq, last_seq, len(shown)))),
                )
        if rng.random() < 0.3:
            operations[index] = replace(operations[index], called_at=operation.returned_at)
    message_ids = [message_id for _, message_id in history]
    if rng.random() < 0.3:
        rng.shuffle(message_ids)
    if message_ids and rng.random() < 0.1:
        message_ids.pop()
    return operations, numbered(message_ids)


@pytest.mark.generated
@pytest.mark.parametrize("seed", seeds(10))
def test_check_linearizable_agrees_with_every_order_of_registers(seed: int) -> None:
    verdicts = {True: 0, False: 0}
    for number in range(2_500):
        operations = list(any_registers(Random(f"{seed}/{number}")))
        right = some_order_explains(operations, KvModel())
        verdict = check_linearizable(operations, KvModel())
        assert verdict.ok == right, (seed, number, operations)
        if not right:
            assert verdict.outcome is Outcome.NOT_OK
            assert_smallest(verdict.prefix, KvModel())
        verdicts[right] += 1
    assert min(verdicts.values()) > 500


@pytest.mark.generated
@pytest.mark.parametrize("seed", seeds(10))
def test_both_checkers_agree_with_every_order_of_a_log(seed: int) -> None:
    verdicts = {True: 0, False: 0}
    for number in range(2_500):
        operations, history = any_log(Random(f"{seed}/{number}"), 5)
        everything = with_final_read(operations, history)
        right = some_order_explains(everything, LogModel())
        verdict = check_linearizable(everything, LogModel())
        assert verdict.ok == right, (seed, number, operations, history)
        assert (check_log(operations, history) == []) == right, (seed, number, operations, history)
        if not right:
            assert_smallest(verdict.prefix, LogModel())
        verdicts[right] += 1
    assert min(verdicts.values()) > 500


@pytest.mark.full
def test_both_checkers_agree_on_logs_too_long_for_every_order() -> None:
    verdicts = {True: 0, False: 0}
    for number in range(700):
        operations, history = any_log(Random(number), 24)
        verdict = check_linearizable(with_final_read(operations, history), LogModel())
        assert verdict.outcome is not Outcome.UNDECIDED
        assert (check_log(operations, history) == []) == verdict.ok, (number, operations, history)
        verdicts[verdict.ok] += 1
    assert min(verdicts.values()) > 100
