"""Adds up the sums that the shards have for accounts and users, and erases them."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from operator import add
from typing import Final, NamedTuple

from context_node.admission.scheduler import gather_all, take_turn
from context_node.cluster.replication.replica import Replica
from context_node.service.accounts.limits import PriceList, quarter_of, status_of
from context_node.service.feature_level import FeatureLevel
from context_node.service.routing import On, Operations, read, write
from context_node.state.api.accounts import (
    ACCOUNTS_LEVEL,
    Bill,
    Grouping,
    Limit,
    LimitStatus,
    Prices,
    Scope,
)
from context_node.state.api.errors import ApiError, accepted
from context_node.state.shard.accounts import (
    Booking,
    Counts,
    Erased,
    EraseUsage,
    RestoreUsage,
    UsageRow,
)
from context_node.state.shard.audit import Actor
from context_node.storage import account_usage
from context_node.storage.disk import Worker

REACH_S: Final = 1.0
"""How long a shard has to respond, once a question is decided by the sums that can be reached."""

ModelRow = tuple[str, int, int, int, int, int, int, int, int]
"""A model and its `Counts`."""
NamedRow = tuple[str, str, str, int, int, int, int, int, int, int, int]
"""A tenant, a name, a model and their `Counts`."""


class Sum(NamedTuple):
    tenant: str
    name: str
    counts: Counts
    cost: float


@dataclass(kw_only=True, eq=False)
class AccountSums(Operations):
    """Each read includes all acknowledged writes, and fails while any shard is unavailable."""

    feature_level: FeatureLevel
    worker: Worker

    async def statuses(
        self, bill: Bill, limits: Sequence[Limit], prices: Prices, *, only_reachable: bool = False
    ) -> list[LimitStatus]:
        """Return how much of each limit is used."""
        wanted = [(limit.shared, quarter_of(limit.since)) for limit in limits]
        distinct = [*dict.fromkeys(wanted)]
        ask = self._if_reachable if only_reachable else self.shard_used
        if self.router is None:  # Nothing has to wait, and tasks would cost more than the reads.
            shards = [await ask(shard, bill, distinct) for shard in range(self.shards.count)]
        else:
            shards = await gather_all(
                ask(shard, bill, distinct) for shard in range(self.shards.count)
            )
        used = {
            key: _by_model(row for found in shards for row in found[position])
            for position, key in enumerate(distinct)
        }
        return [
            status_of(limit, used[key], prices) for limit, key in zip(limits, wanted, strict=True)
        ]

    async def report(self, scope: Scope, by: Grouping | None, prices: Prices) -> list[Sum]:
        """Return the sums of a scope in no order: one for each name, or at most one without
        `by`."""
        found: dict[tuple[str, ...], list[Sequence[int]]] = {}
        for shard in range(self.shards.count):
            for row in await self.shard_sums(shard, scope, by, bool(prices)):
                found.setdefault(row[:3], []).append(row[3:])
            await take_turn()
        listed, sums = PriceList(prices), dict[tuple[str, str], Sum]()
        for (tenant, name, model), rows in found.items():
            await take_turn()
            # A correction can outlive the erasure of what it corrects.
            counts = Counts(*[max(0, sum(column)) for column in zip(*rows, strict=True)])
            cost = listed.cost(model, counts) if prices else 0
            if (known := sums.get((tenant, name))) is not None:
                counts = Counts(*map(add, known.counts, counts, strict=True))
                cost += known.cost
            sums[tenant, name] = Sum(tenant, name, counts, cost)
        return [found for found in sums.values() if any(found.counts)]

    async def of_user(self, prefix: str, user: str) -> AsyncIterator[UsageRow]:
        """Yield all of a user's rows for quarters of an hour. Several may have the same key."""
        if await self.feature_level.has(ACCOUNTS_LEVEL):
            for shard in range(self.shards.count):
                for row in await self.shard_user_rows(shard, prefix, user):
                    yield row

    async def erase(self, erased: Erased, actor: Actor) -> bool:
        """Erase sums, and return whether there were any. It is safe to repeat."""
        if not await self.feature_level.has(ACCOUNTS_LEVEL):
            return False
        erase = partial(self.erase_shard_usage, erased=erased, actor=actor)
        return any(await gather_all(map(erase, range(self.shards.count))))

    @read(On.SHARD_REPLICA)
    async def shard_used(
        self, shard: int, bill: Bill, wanted: list[tuple[bool, int]]
    ) -> list[list[ModelRow]]:
        """For each pair of a limit's `shared` and first quarter, return one shard's usage."""
        replica = await self.shards.current(shard)
        if not all(isinstance(change, Booking) for change in replica.machine.changes.usage):
            await replica.flusher.stored()
        # To write the newest bookings first would cost a transaction for each question.
        pending = [
            change
            for change in replica.machine.changes.usage
            if isinstance(change, Booking)
            and (change.bill.account, change.bill.tenant) == (bill.account, bill.tenant)
        ]
        found = []
        for is_shared, first in wanted:
            user = None if is_shared else bill.user
            rows = account_usage.since(replica.store.query, bill.tenant, bill.account, user, first)
            for booking in pending:
                if booking.quarter >= first and user in (None, booking.bill.user):
                    rows.append((booking.model, *booking.counts))
            found.append(rows)
        return found

    @read(On.SHARD_REPLICA)
    async def shard_sums(
        self, shard: int, scope: Scope, by: Grouping | None, by_model: bool
    ) -> list[NamedRow]:
        """Return one shard's part of a report."""
        store = (await self._stored(shard)).store
        if scope.user is not None or (scope.account is not None and by != "user"):
            return account_usage.sums(store.query, scope, by, by_model)

        def read_many() -> list[NamedRow]:
            with store.reader() as reader:
                return account_usage.sums(reader.query, scope, by, by_model)

        if account_usage.is_empty(store.query):
            return []
        rows: list[NamedRow] = await self.worker.run(read_many)
        return rows

    @read(On.SHARD_REPLICA)
    async def shard_user_rows(self, shard: int, prefix: str, user: str) -> list[UsageRow]:
        replica = await self._stored(shard)
        return account_usage.quarters_of_user(replica.store.query, prefix, user)

    async def shard_payers(self, shard: int) -> list[tuple[str, str, str]]:
        """Return each (tenant, user, account) that has sums in a shard of this node."""
        store = (await self._stored(shard)).store
        if account_usage.is_empty(store.query):
            return []

        def read_all() -> list[tuple[str, str, str]]:
            with store.reader() as reader:
                return account_usage.payers(reader.query)

        found: list[tuple[str, str, str]] = await self.worker.run(read_all)
        return found

    @write(On.SHARD_LEADER)
    async def erase_shard_usage(self, shard: int, erased: Erased, actor: Actor) -> bool:
        await self.feature_level.require(ACCOUNTS_LEVEL, "Accounts")
        replica = await self._stored(shard)
        if not account_usage.has_rows(replica.store.query, erased):
            return False
        accepted(await replica.propose(EraseUsage(self.now_ms(), erased, actor)))
        await replica.flusher.stored()
        return True

    @write(On.SHARD_LEADER)
    async def restore_usage(self, shard: int, rows: list[UsageRow], clears: bool) -> None:
        """Store sums from a backup or the archive. It is safe to repeat."""
        await self.feature_level.require(ACCOUNTS_LEVEL, "Accounts")
        command = RestoreUsage(self.now_ms(), rows, clears)
        accepted(await self.shards.replica(shard).propose(command))

    async def _stored(self, shard: int) -> Replica:
        replica = await self.shards.current(shard)
        replica.machine.check_serves()
        if replica.machine.changes.usage:
            await replica.flusher.stored()
        return replica

    async def _if_reachable(
        self, shard: int, bill: Bill, wanted: list[tuple[bool, int]]
    ) -> list[list[ModelRow]]:
        with suppress(ApiError, TimeoutError):
            async with asyncio.timeout(REACH_S):
                return await self.shard_used(shard, bill, wanted)
        return [[] for _ in wanted]


def _by_model(rows: Iterable[ModelRow]) -> dict[str, Counts]:
    found: dict[str, list[Sequence[int]]] = {}
    for row in rows:
        found.setdefault(row[0], []).append(row[1:])
    return {model: Counts(*map(sum, zip(*rows, strict=True))) for model, rows in found.items()}
