"""Makes sure that a fact stays forgotten once a user has asked the assistant to forget it.

Recall could find the fact again in the chat where it was first mentioned. To prevent that, we hide
that part of the chat from the user's other chats:

    await withholdings.withhold(scope, [Source("chat-1", 12)])

This covers the first 12 messages of `chat-1` and the answer to message 12, also in any copies of
that chat. Text already recalled from them is removed from other windows. `chat-1` itself still sees
all its messages.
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
from context_node.service.feature_level import FeatureLevel
from context_node.service.files.files import Files
from context_node.service.history import HistoryReader
from context_node.service.lookups import Tenants, pause, stored_replica
from context_node.service.older_data import forks as older_forks
from context_node.service.routing import On, Operations, read, write
from context_node.service.search.scopes import chats_in_scope
from context_node.service.sources import sources_of
from context_node.service.windows.quote_cleanups import QuoteCleanups
from context_node.state.api.ancestry import ANCESTRY_LEVEL
from context_node.state.api.errors import (
    ArchiveUnavailable,
    ContextNotFound,
    accepted,
)
from context_node.state.api.searches import Source
from context_node.state.shard.commands import WithholdMessages
from context_node.state.shard.context import Context, ContextMeta
from context_node.state.shard.derived import latest_sources
from context_node.state.shard.sharing import RecallScope, continues_withheld_turn, profile_scope
from context_node.state.window.stored_items import info_decoder

Origins = dict[str, list[Source]]
"""Maps a chat's id to its ancestors, each with the last seq that the chat has inherited from it.
The list is empty for a chat that is not a fork."""


@dataclass(kw_only=True, eq=False)
class Withholdings(Operations):
    """Keeps the model from relearning a fact that a user has asked it to forget.

    It hides the fact's source messages, so that the user's other chats cannot find them by
    searching. All operations are idempotent, and also work while a backup is being restored.
    """

    quote_cleanups: QuoteCleanups
    files: Files
    histories: HistoryReader
    tenants: Tenants
    feature_level: FeatureLevel

    async def withhold(self, scope: RecallScope, sources: Iterable[Source]) -> None:
        """Keep recall from finding a fact again after a user has asked to forget it.

        `scope` identifies the user, and `sources` are the messages that mention the fact. Each
        source chat is hidden from the user's other chats, from its start through the answer to that
        message. So are any copies of the source chat.

        Fails while any shard is unavailable.
        """
        own = [at for at in sources if self.tenants.of(at.context_id) == scope.tenant]
        due = {at.context_id: at.seq for at in latest_sources(own)}
        done: dict[str, int] = {}
        shards = range(self.shards.count)
        while due:
            await self.withhold_turns(due)
            # Forks made from now on inherit the restriction, and finished ones are listed below.
            # Those in progress must start over.
            await gather_all(self.files.cancel_forks(shard, [*due]) for shard in shards)
            listed = await gather_all(self._origins(shard, scope) for shard in shards)
            done |= due
            due = _copies(done, dict(chain(*map(dict.items, listed))))

    async def withhold_turns(self, seqs: Mapping[str, int]) -> None:
        """Hide the beginning of each given chat from searches made in the user's other chats.

        For example, `{"chat-1": 7}` hides messages 1 to 7 of `chat-1`, and the answer to message 7.
        Copies (forks) of `chat-1` are not affected.
        """
        by_shard: defaultdict[int, dict[str, int]] = defaultdict(dict)
        for context_id, seq in seqs.items():
            by_shard[shard_for(context_id, self.shards.count)][context_id] = seq
        await gather_all(self.withhold_in_shard(*each) for each in by_shard.items())

    async def withhold_restored(self, replica: Replica, context_id: str, seq: int) -> None:
        """Stop recall from quoting, in other chats, the messages from which a fact about a user was
        learned.

        Restoring a backup can bring back a fact that was erased, such as "lives in Oslo". Call this
        before erasing it again.

        `context_id` and `seq` identify the message that stores the fact. For any other kind of
        message, this does nothing.
        """
        context = replica.context(context_id)
        if context and (scope := profile_scope(context_id, context.meta.metadata)):
            ranges = [(seq, min(seq, context.meta.last_seq))]
            for row in await self.histories.stored_messages(replica, context, ranges):
                await self.withhold(scope, await sources_of(context, row))

    @write(On.SHARD_LEADER)
    async def withhold_in_shard(self, shard: int, seqs: dict[str, int]) -> None:
        """Stop a user's other chats from finding certain messages through search or recall. Used
        when the user asks to forget a fact.

        `seqs` maps chats in this shard to the last seq to hide. For example, `{"chat-1": 12}` hides
        messages 1 to 12, and the answer to message 12.
        """
        replica = await stored_replica(self.shards, shard)  # Only a flush shows restored contexts.
        async with self.quote_cleanups.awaited(replica, seqs):
            for context_id, seq in seqs.items():
                await pause(replica)
                context = replica.context(context_id)
                if context is not None and context.meta.sharing.withheld_seq < seq:
                    with suppress(ContextNotFound):
                        command = await self._command(replica, context, seq)
                        accepted(await replica.propose(command))

    async def _command(self, replica: Replica, context: Context, seq: int) -> WithholdMessages:
        """Build the Raft command that stops recall from sharing the start of this chat with other
        chats. It covers the messages up to `seq`, and any answers to that message."""
        last_seq, tree = context.meta.last_seq, context.meta.tree
        through_seq = min(seq, last_seq + 1)
        try:
            # Scan all later messages, because a regenerated answer can be anywhere among them.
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

    async def _origins(self, shard: int, scope: RecallScope) -> Origins:
        if await self.feature_level.has(ANCESTRY_LEVEL):
            return await self.ancestors_in_shard(shard, scope)
        sources = await self.origins_in_shard(shard, scope)
        return {id: [] if source is None else [source] for id, source in sources.items()}

    @read(On.SHARD_REPLICA)
    async def ancestors_in_shard(self, shard: int, scope: RecallScope) -> Origins:
        """Return the ancestors of each chat of the group `scope` in this shard. A group is usually
        one user's chats."""
        chats = chats_in_scope(await stored_replica(self.shards, shard), scope, self.tenants)
        return {context_id: _ancestors(meta) async for context_id, meta in chats}

    @read(On.SHARD_REPLICA)
    async def origins_in_shard(self, shard: int, scope: RecallScope) -> dict[str, Source | None]:
        """As `ancestors_in_shard`, with only the source of each fork. Nodes of 0.6 know only this
        call."""
        found = await self.ancestors_in_shard(shard, scope)
        return {id: ancestors[-1] if ancestors else None for id, ancestors in found.items()}


def _ancestors(meta: ContextMeta) -> list[Source]:
    if ancestors := meta.ancestry.ancestors:
        return [Source(each.id, each.seq) for each in ancestors if each.seq]
    metadata = msgspec.json.decode(meta.metadata)
    source_id, seq = older_forks.source_id(metadata), older_forks.copied_seq(metadata) or 0
    return [Source(source_id, seq)] if source_id and seq > 0 else []


def _copies(withheld: Mapping[str, int], origins: Origins) -> dict[str, int]:
    """Given messages to hide from search, find their copies in other chats, which must be hidden
    too.

    Both `withheld` and the result have the form `{context id: last seq to hide}`. `origins` maps
    each copied (forked) chat to its ancestors.
    """
    related: defaultdict[str, list[Source]] = defaultdict(list)
    for fork_id, ancestors in origins.items():
        for origin in ancestors:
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
