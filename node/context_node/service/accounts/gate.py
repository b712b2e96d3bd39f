"""Lets only as many concurrent questions pass as a limit on answers has left.

A question is in the sums once its entry is applied. Until then it holds a *permit* of its account's
*gate*, which lives in the memory of one shard's leader. So nothing is stored, and nothing can
drift. A new leader knows no permit, so the questions that were under way may pass in addition.
"""

import asyncio
import contextvars
import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakValueDictionary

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
        if permit_id in self._permits or self.router is None:
            self._end(permit_id)
        elif _needs_gate(terms.limits):
            returning = self._return(self._shard(bill), permit_id)
            task = asyncio.create_task(returning, context=contextvars.Context())
            self._returns.add(task)
            task.add_done_callback(self._returns.discard)

    @read(On.SHARD_LEADER)
    async def take_permit(
        self, shard: int, bill: Bill, limits: list[Limit], prices: dict[str, Price], permit_id: str
    ) -> list[LimitStatus]:
        """Return how much of each limit is used, and grant the permit unless one is reached."""
        gate = self._gates.setdefault((bill.tenant, bill.account), _Gate())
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
        self._end(permit_id)
        expiry = asyncio.get_running_loop().call_later(PERMIT_S, self._end, permit_id)
        self._permits[permit_id] = _Permit(gate, bill.user, expiry)
        gate.add(self._permits[permit_id])
        return statuses

    @read(On.SHARD_LEADER)
    async def return_permit(self, shard: int, permit_id: str) -> None:
        self._end(permit_id)

    async def _ask(self, bill: Bill, terms: Terms, permit_id: str | None) -> list[LimitStatus]:
        limits, prices = list(terms.limits), dict(terms.prices)
        while True:
            with suppress(ApiError):
                if permit_id is None or not _needs_gate(limits):
                    return await self.sums.statuses(bill, limits, prices)
                return await self.take_permit(self._shard(bill), bill, limits, prices, permit_id)
            await asyncio.sleep(RETRY_S)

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
