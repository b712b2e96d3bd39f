"""Lets only as many concurrent questions pass as a limit on answers has left.

A question is in the sums once its entry is applied. Until then it holds a *permit* of its account's
*gate*, which lives in the memory of one shard's leader. So nothing is stored, and nothing can
drift. The holders remember their permits too, and a new leader collects them before it grants one.
"""

import asyncio
import contextvars
import secrets
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakValueDictionary

from context_node.admission.scheduler import gather_all
from context_node.cluster.replication.shards import NotShardLeader
from context_node.control.placement.shard_ids import shard_for
from context_node.service.accounts.limits import refusal
from context_node.service.accounts.sums import AccountSums
from context_node.service.routing import On, Operations, read
from context_node.state.api.accounts import Bill, Limit, LimitStatus, Price, Terms
from context_node.state.api.errors import ApiError

WAIT_S: Final = 10.0
"""How long a question waits for the gate and all shards. That outlasts an election."""

PERMIT_S: Final = 30.0
"""When a permit ends whose holder has died."""

RETRY_S: Final = 0.1


@dataclass(eq=False)
class _Permit:
    gate: _Gate
    """This reference keeps the gate alive."""
    user: str | None
    expiry: asyncio.TimerHandle
    ended: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(eq=False)
class _Gate:
    permits: set[_Permit] = field(default_factory=set)
    readers: dict[object, set[_Permit]] = field(default_factory=dict)

    @contextmanager
    def reading(self) -> Iterator[set[_Permit]]:
        """Yield the permits whose entries a read of the sums in the block may miss."""
        key = object()
        self.readers[key] = set(self.permits)
        try:
            yield self.readers[key]
        finally:
            del self.readers[key]

    def add(self, permit: _Permit) -> None:
        for permits in self.permits, *self.readers.values():
            permits.add(permit)


@dataclass(kw_only=True, eq=False)
class LimitGate(Operations):
    """Checks the limits of questions."""

    sums: AccountSums
    unchecked: int = 0
    """How many questions were decided without the gate, or without a shard's sums."""
    refused: int = 0
    _gates: WeakValueDictionary[tuple[str, str], _Gate] = field(default_factory=WeakValueDictionary)
    _permits: dict[str, _Permit] = field(default_factory=dict)
    _terms: dict[int, int] = field(default_factory=dict)
    """For each shard, the Raft term in which this node has last collected the permits."""
    _collecting: dict[int, asyncio.Lock] = field(default_factory=lambda: defaultdict(asyncio.Lock))
    _held: dict[str, Bill] = field(default_factory=dict)
    """The permits that the questions on this node hold, of any node's gates."""
    _collections: Counter[int] = field(default_factory=Counter)
    """How often each shard's leaders have asked for those."""
    _returns: set[asyncio.Task[None]] = field(default_factory=set)

    async def admit(self, bill: Bill, terms: Terms, permit_id: str | None) -> None:
        """Raise `LimitReached` unless the bill's sender may go on. For a new answer, pass a
        `permit_id`, and give it back once the entry is applied, or after any error. Without one,
        only tokens and cost are checked."""
        limits = terms.limits
        checked = [permit_id is not None or limit.unit != "answers" for limit in limits]
        if not any(checked):
            return
        try:
            async with asyncio.timeout(WAIT_S):
                statuses = await self._ask(bill, terms, permit_id)
        except TimeoutError:
            self.unchecked += 1
            statuses = await self.sums.statuses(bill, limits, terms.prices, only_reachable=True)
        for status, is_checked in zip(statuses, checked, strict=True):
            if is_checked and not status.left:
                self.refused += 1
                raise refusal(statuses, status)

    def give_back(self, bill: Bill, terms: Terms, permit_id: str) -> None:
        """End a permit. The answer does not wait for another node to hear of it."""
        self._held.pop(permit_id, None)
        self._end(permit_id)
        if _needs_gate(terms.limits) and not self._has_gates(self._shard(bill)):
            returning = self._return(self._shard(bill), permit_id)
            task = asyncio.create_task(returning, context=contextvars.Context())
            self._returns.add(task)
            task.add_done_callback(self._returns.discard)

    @read(On.SHARD_LEADER)
    async def take_permit(
        self, shard: int, bill: Bill, limits: list[Limit], prices: dict[str, Price], permit_id: str
    ) -> list[LimitStatus]:
        """Return how much of each limit is used, and grant the permit unless one is reached."""
        if not self._has_gates(shard):
            await self._collect(shard)
        gate, term = self._gate_of(bill), self._terms.get(shard)
        self._end(permit_id)  # The response to an earlier attempt was lost.
        while True:
            with gate.reading() as unseen:
                statuses = await self.sums.statuses(bill, limits, prices)
            if not all(status.left for status in statuses):
                return statuses
            if not (rivals := _rivals(statuses, unseen, bill.user)):
                break
            # Their entries may still fail, so this question is not refused yet.
            for rival in rivals:
                await rival.ended.wait()
        # The read of the sums has told this node of any later leader.
        if not self._has_gates(shard) or term != self._terms.get(shard):
            raise NotShardLeader
        self._grant(bill, permit_id)
        return statuses

    @read(On.SHARD_LEADER)
    async def held_permits(self, shard: int, gate_shard: int) -> dict[str, Bill]:
        """Return the permits of `gate_shard` that the leader of `shard` holds. Those that are
        still on their way to it become void."""
        if not (await self.shards.current(shard)).leads:
            raise NotShardLeader
        self._collections[gate_shard] += 1
        return {id: bill for id, bill in self._held.items() if self._shard(bill) == gate_shard}

    @read(On.SHARD_LEADER)
    async def return_permit(self, shard: int, permit_id: str) -> None:
        async with self._collecting[shard]:  # It may be among those that are being collected.
            self._end(permit_id)

    async def _ask(self, bill: Bill, terms: Terms, permit_id: str | None) -> list[LimitStatus]:
        limits, prices = list(terms.limits), dict(terms.prices)
        while True:
            with suppress(ApiError):
                if permit_id is None or not _needs_gate(limits):
                    return await self.sums.statuses(bill, limits, prices)
                shard = self._shard(bill)
                collections = self._collections[shard]
                statuses = await self.take_permit(shard, bill, limits, prices, permit_id)
                if collections != self._collections[shard]:
                    continue  # The permit may be from a leader whose successor has missed it.
                if all(status.left for status in statuses):
                    self._held[permit_id] = bill
                return statuses
            await asyncio.sleep(RETRY_S)

    def _has_gates(self, shard: int) -> bool:
        """Return whether this node leads a shard, and knows all its permits."""
        if self.router is None:
            return True
        replica = self.shards.held(shard)
        if replica is None or not replica.leads:
            return False
        return self._terms.get(shard) == replica.applied_term

    async def _collect(self, shard: int) -> None:
        """Take over the permits of a shard's earlier leaders. Only a leader stores questions, so
        only leaders are asked. Raises `Unavailable`."""
        async with self._collecting[shard]:
            term = (await self.shards.current(shard)).applied_term
            if self._terms.get(shard) == term:
                return
            asking = (self.held_permits(other, shard) for other in range(self.shards.count))
            for held in await gather_all(asking):
                for permit_id, bill in held.items():
                    self._grant(bill, permit_id)
            self._terms[shard] = term

    def _gate_of(self, bill: Bill) -> _Gate:
        return self._gates.setdefault((bill.tenant, bill.account), _Gate())

    def _grant(self, bill: Bill, permit_id: str) -> None:
        gate = self._gate_of(bill)
        self._end(permit_id)
        expiry = asyncio.get_running_loop().call_later(PERMIT_S, self._end, permit_id)
        self._permits[permit_id] = _Permit(gate, bill.user, expiry)
        gate.add(self._permits[permit_id])

    async def _return(self, shard: int, permit_id: str) -> None:
        with suppress(ApiError):  # It ends by itself.
            await self.return_permit(shard, permit_id)

    def _shard(self, bill: Bill) -> int:
        return shard_for(f"{bill.tenant} {bill.account}", self.shards.count)

    def _end(self, permit_id: str) -> None:
        if (permit := self._permits.pop(permit_id, None)) is not None:
            permit.gate.permits.discard(permit)
            permit.expiry.cancel()
            permit.ended.set()


def new_permit_id() -> str:
    return secrets.token_hex(12)


def _needs_gate(limits: Sequence[Limit]) -> bool:
    """Tokens are not reserved, so only answers have to be put in order."""
    return any(limit.unit == "answers" for limit in limits)


def _rivals(
    statuses: Sequence[LimitStatus], unseen: set[_Permit], user: str | None
) -> list[_Permit]:
    """Return the permits that may take the last answers of a limit, if there are that many."""
    for status in statuses:
        if status.unit == "answers":
            rivals = [permit for permit in unseen if status.shared or permit.user == user]
            if len(rivals) >= status.left:
                return rivals
    return []
