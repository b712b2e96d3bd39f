"""Records the token usage of model calls, and sums it over all shards for usage reports.

Usage is stored as running totals for each day, API key and model, so a report does not get slower
as the number of contexts grows.
"""

from dataclasses import dataclass
from operator import add
from typing import Literal, get_args

from context_node.admission.scheduler import take_turn
from context_node.control.placement.shard_ids import shard_for
from context_node.service.routing import On, Operations, read, write
from context_node.state.api.errors import accepted
from context_node.state.shard.ledger import DAY_MS, Charge, NoteUsage
from context_node.storage.databases.ledger import sums_by

Column = Literal["day", "model", "key_id", "purpose"]
Sums = dict[int | str, list[int]]
"""Token usage totals, keyed by a value such as the day or the model.

Each list is `[number of model calls, *TokenUsage.counts, tokens saved by compaction]`.
"""


@dataclass(kw_only=True, eq=False)
class Ledger(Operations):
    """The operations that record and sum the token usage of model calls."""

    async def charge(self, charge: Charge, key: str | None) -> None:
        """Record the usage of one model call. A retry with the same idempotency `key` adds
        nothing."""
        key = key and f"{charge.payer.key_id} {key}"
        # The key chooses the shard, so that a retry reaches the shard that remembers it.
        await self.note_usage(shard_for(key or charge.payer.key_id, self.shards.count), charge, key)

    @write(On.SHARD_LEADER)
    async def note_usage(self, shard: int, charge: Charge, key: str | None) -> None:
        """Record the token usage of one model call in the given shard. A retry with the same
        idempotency `key` adds nothing."""
        accepted(await self.shards.replica(shard).propose(NoteUsage(self.now_ms(), charge, key)))

    async def usage(self, days: int, prefix: str) -> tuple[range, dict[Column, Sums]]:
        """Sum the tokens that model calls have used in the last `days` days, including all
        acknowledged writes. Pass a `prefix` such as `acme:` to count only that tenant.

        Returns the range of days (numbered from 1970, in UTC) and the totals. The totals are given
        by day, by model, by API key and by purpose.
        """
        today = self.now_ms() // DAY_MS
        wanted = range(today + 1 - days, today + 1)
        found: dict[Column, Sums] = {column: {} for column in get_args(Column)}
        for shard in range(self.shards.count):
            for column, rows in (await self.shard_usage(shard, wanted.start, prefix)).items():
                for value, counts in rows:
                    known = found[column].get(value)
                    found[column][value] = (
                        [*map(add, known, counts, strict=False)] if known else counts
                    )
        return wanted, found

    @read(On.SHARD_REPLICA)
    async def shard_usage(
        self, shard: int, first_day: int, prefix: str
    ) -> dict[Column, list[tuple[int | str, list[int]]]]:
        """Return one shard's token usage, broken down by day, by model, by API key and by purpose.
        Each breakdown is a list of pairs, such as `(model name, totals)`.

        Args:
            first_day: The first day to include, in days since 1970.
            prefix: The id prefix of the tenants to include, such as "acme:", or "" for all.
        """
        replica = await self.shards.current(shard)
        if replica.machine.changes.charges:
            await replica.flusher.stored()
        found = {}
        for column in get_args(Column):
            await take_turn()
            rows = replica.store.query(*sums_by(column, first_day, prefix))
            found[column] = [(value, [*map(int, counts)]) for value, *counts in rows]
        return found
