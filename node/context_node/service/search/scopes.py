"""Which other contexts a context may recall from.

Invariant: a scope has the contexts of one tenant (S6), whatever their metadata says, and whichever
key asks.
"""

from collections.abc import AsyncGenerator

import msgspec

from context_node.cluster.replication.replica import Replica
from context_node.service.lookups import Tenants, pause
from context_node.service.positions import find_positions
from context_node.state.api.requests import FORKED_FROM, ListContexts
from context_node.state.api.searches import SearchContexts
from context_node.state.shard.branches import Branch
from context_node.state.shard.context import ACTIVE, Context, ContextMeta, read_meta
from context_node.state.shard.list_filter import ListFilter
from context_node.state.shard.policies import Policy, recall_for
from context_node.state.shard.sharing import RecallScope, is_profile, named_scopes, scope_value

CHATS_PER_SLICE = 50


class Peers(msgspec.Struct, frozen=True, array_like=True):
    """The active contexts of a scope, except the asking context, its source, and the forks of both.
    Those have the asking context's own messages, also the ones that it has hidden or erased."""

    scope: RecallScope
    origins: frozenset[str] = frozenset()
    """The ids of the asking context and of its source."""
    own_id: str = ""
    """A context that counts all the same."""

    def has(self, context_id: str, meta: ContextMeta, tenants: Tenants) -> bool:
        return (
            meta.status == ACTIVE
            and (context_id == self.own_id or self.origins.isdisjoint(_origins(context_id, meta)))
            and self.scope.has(meta.metadata)
            and tenants.of(context_id) == self.scope.tenant
        )

    def shown(self, context_id: str, meta: ContextMeta, tenants: Tenants) -> Branch | None:
        """The messages of a context that the asking model may get; None if it is no peer."""
        if not self.has(context_id, meta, tenants):
            return None
        return meta.visible() if context_id == self.own_id else meta.shared()

    def search(self, text: str, limit: int) -> SearchContexts:
        """A search that covers at least these contexts."""
        scope = self.scope
        return SearchContexts(text, scope.tenant, {scope.key: scope.value}, limit, limit)


def peers_of(context: Context, policies: dict[str, Policy], tenants: Tenants) -> Peers | None:
    """None if the context's recall has no scope, or the context is not in one."""
    meta, settings = context.meta, recall_for(context.meta.config.policy, policies)
    key = None if settings is None else settings.scope
    if key is None or (value := scope_value(meta.metadata, key)) is None:
        return None
    return Peers(RecallScope(tenants.of(context.id), key, value), _origins(context.id, meta))


async def chats_in_scope(
    replica: Replica, scope: RecallScope, tenants: Tenants
) -> AsyncGenerator[tuple[str, ContextMeta], None]:
    """The stored chats of a shard whose metadata names the scope, in the order of their ids. That
    includes deleted chats, and those with `"memory": false`."""
    wanted = ListFilter(ListContexts(scope.tenant, "any", {scope.key: scope.value}, "id"))
    after = None
    while True:
        await pause(replica)
        if not (found := await find_positions(replica, wanted, after, CHATS_PER_SLICE)):
            return
        ids, after = [name for _, name in found if not is_profile(name)], found[-1]
        for context_id, _, record in sorted(replica.store.records(ids)):
            meta = read_meta(record)
            if scope in named_scopes(tenants.of(context_id), meta.metadata):
                yield context_id, meta


def _origins(context_id: str, meta: ContextMeta) -> frozenset[str]:
    source_id = msgspec.json.decode(meta.metadata).get(FORKED_FROM)
    return frozenset([context_id, source_id] if isinstance(source_id, str) else [context_id])
