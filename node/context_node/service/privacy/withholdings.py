"""Keeps the messages that may have a forgotten or replaced fact from the user's other chats (H8).

    await withholdings.withhold(scope, [Source("chat-1", 12)])

From then on, other chats get nothing of `chat-1` up to the end of the turn of message 12, and they
lose the quotes that they have. The same holds for copies of these messages in forks. The chat's own
window and history stay as they are.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain

import msgspec

from context_node.admission.scheduler import gather_all
from context_node.cluster.replication.local_history import ROWS_PER_QUERY
from context_node.cluster.replication.replica import Replica
from context_node.control.placement.shard_ids import shard_for
from context_node.service.files.files import Files
from context_node.service.history import HistoryReader
from context_node.service.lookups import Tenants, pause, stored_replica
from context_node.service.routing import On, Operations, read, write
from context_node.service.search.scopes import chats_in_scope
from context_node.service.windows.withdrawals import Withdrawals
from context_node.state.api.errors import (
    ArchiveUnavailable,
    ContextNotFound,
    Unprocessable,
    accepted,
)
from context_node.state.api.requests import FORKED_AT_SEQ, FORKED_FROM
from context_node.state.api.searches import Source
from context_node.state.shard.commands import SINCE, WithholdMessages
from context_node.state.shard.context import Context
from context_node.state.shard.derived import latest_sources, named_sources
from context_node.state.shard.sharing import RecallScope, continues_withheld_turn, profile_scope
from context_node.state.window.stored_items import info_decoder

Origins = dict[str, Source | None]
"""By the id of a context, the message at which it was forked; None if it is no fork."""


@dataclass(kw_only=True, eq=False)
class Withholdings(Operations):
    """The operations that set `Sharing.withheld_seq`. They are safe to repeat, and also work during
    a restore."""

    withdrawals: Withdrawals
    files: Files
    histories: HistoryReader
    tenants: Tenants

    async def withhold(self, scope: RecallScope, sources: Iterable[Source]) -> None:
        """Withhold these messages, all before them and the rest of their turns, also in the related
        forks within the scope. It fails while any shard is unavailable."""
        own = [at for at in sources if self.tenants.of(at.context_id) == scope.tenant]
        due = {at.context_id: at.seq for at in latest_sources(own)}
        done: dict[str, int] = {}
        shards = range(self.shards.count)
        while due:
            await self.withhold_turns(due)
            # Later forks inherit what is withheld, and earlier ones are in the lists.
            await gather_all(self.files.cancel_forks(shard, [*due]) for shard in shards)
            listed = await gather_all(self.origins_in_shard(shard, scope) for shard in shards)
            done |= due
            due = _copies(done, dict(chain(*map(dict.items, listed))))

    async def withhold_turns(self, seqs: Mapping[str, int]) -> None:
        """Withhold the turns up to these seqs, by the id of their context, but not in forks."""
        by_shard: defaultdict[int, dict[str, int]] = defaultdict(dict)
        for context_id, seq in seqs.items():
            by_shard[shard_for(context_id, self.shards.count)][context_id] = seq
        await gather_all(self.withhold_in_shard(*each) for each in by_shard.items())

    async def withhold_restored(self, replica: Replica, context_id: str, seq: int) -> None:
        """Call it before a restore erases a message again. If that is an entry of a profile, it may
        have been forgotten after the backup, so its sources are withheld."""
        context = replica.context(context_id)
        if context and (scope := profile_scope(context_id, context.meta.metadata)):
            for _, body in await self.histories.read(replica, context, [(seq, seq)], bytes_max=1):
                await self.withhold(scope, named_sources(body, context_id))

    @write(On.SHARD_LEADER)
    async def withhold_in_shard(self, shard: int, seqs: dict[str, int]) -> None:
        """`withhold_turns` for one shard."""
        replica = await stored_replica(self.shards, shard)  # Only a flush shows restored contexts.
        if replica.level() < SINCE[WithholdMessages]:
            raise Unprocessable(
                "A fact cannot be forgotten or replaced until the upgrade of the cluster is"
                " finalized. Run `contextstore cluster finalize`, and try again."
            )
        async with self.withdrawals.awaited(replica, seqs):
            for context_id, seq in seqs.items():
                await pause(replica)
                context = replica.context(context_id)
                if context is not None and context.meta.sharing.withheld_seq < seq:
                    with suppress(ContextNotFound):
                        command = await self._command(replica, context, seq)
                        accepted(await replica.propose(command))

    async def _command(self, replica: Replica, context: Context, seq: int) -> WithholdMessages:
        """Find the end of a message's turn. A regenerated answer may be anywhere after it."""
        last_seq, tree = context.meta.last_seq, context.meta.tree
        through_seq = min(seq, last_seq + 1)
        try:
            for first in range(seq + 1, last_seq + 1, ROWS_PER_QUERY):
                ranges = [(first, min(last_seq, first + ROWS_PER_QUERY - 1))]
                for row in await self.histories.stored_messages(replica, context, ranges):
                    info = info_decoder.decode(row.info)
                    if continues_withheld_turn(through_seq, tree, row.seq, info):
                        through_seq = row.seq
                await pause(replica)
        except ArchiveUnavailable:
            through_seq = last_seq  # Forgetting does not wait for the archive.
        return WithholdMessages(context.id, self.now_ms(), self.rules, through_seq, last_seq)

    @read(On.SHARD_REPLICA)
    async def origins_in_shard(self, shard: int, scope: RecallScope) -> Origins:
        """The origins of the scope's chats."""
        chats = chats_in_scope(await stored_replica(self.shards, shard), scope, self.tenants)
        return {context_id: _origin(meta.metadata) async for context_id, meta in chats}


def _origin(metadata: bytes) -> Source | None:
    fields = msgspec.json.decode(metadata)
    source_id, seq = fields.get(FORKED_FROM), fields.get(FORKED_AT_SEQ)
    return (
        Source(source_id, seq) if type(source_id) is str and type(seq) is int and seq > 0 else None
    )


def _copies(withheld: Mapping[str, int], origins: Origins) -> dict[str, int]:
    """The further contexts of `origins` that have copies of withheld messages, each with the last
    copy. A fork and its source have the same messages up to the fork's origin."""
    related: defaultdict[str, list[Source]] = defaultdict(list)
    for fork_id, origin in origins.items():
        if origin is not None:
            related[fork_id].append(origin)
            related[origin.context_id].append(Source(fork_id, origin.seq))
    seqs, pending = dict(withheld), [*withheld]
    while pending:
        context_id = pending.pop()
        for other in related[context_id]:
            if (seq := min(seqs[context_id], other.seq)) > seqs.get(other.context_id, 0):
                seqs[other.context_id] = seq
                pending.append(other.context_id)
    return {
        name: seq for name, seq in seqs.items() if name in origins and seq != withheld.get(name)
    }
