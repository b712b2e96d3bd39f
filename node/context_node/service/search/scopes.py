"""Which other contexts a context may recall from.

Invariant: a scope has the contexts of one tenant (S6), whatever their metadata says, and whichever
key asks.
"""

import msgspec

from context_node.service.lookups import Tenants
from context_node.state.api.requests import FORKED_FROM
from context_node.state.api.searches import SearchContexts
from context_node.state.shard.context import ACTIVE, Context, ContextMeta
from context_node.state.shard.policies import Policy, recall_for
from context_node.state.shard.sharing import RecallScope, scope_value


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


def _origins(context_id: str, meta: ContextMeta) -> frozenset[str]:
    source_id = msgspec.json.decode(meta.metadata).get(FORKED_FROM)
    return frozenset([context_id, source_id] if isinstance(source_id, str) else [context_id])
