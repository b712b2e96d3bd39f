"""Which other contexts a context may recall from.

Invariant: a scope has the contexts of one tenant (S6), whatever their metadata says, and whichever
key asks.
"""

import msgspec

from context_node.contexts.api.searches import SearchContexts
from context_node.contexts.shard.context import ACTIVE, Context, ContextMeta
from context_node.contexts.shard.policies import Policy, recall_for
from context_node.contexts.shard.sharing import RecallScope, scope_value
from context_node.service.lookups import Tenants


class Peers(msgspec.Struct, frozen=True, array_like=True):
    """The active contexts of a scope, except one family of forks. Those have the asking context's
    own messages, also the ones that it has hidden."""

    scope: RecallScope
    root_id: str
    own_id: str = ""
    """A member of that family that counts all the same."""

    def has(self, context_id: str, meta: ContextMeta, tenants: Tenants) -> bool:
        return (
            meta.status == ACTIVE
            and (context_id == self.own_id or _root_id(context_id, meta) != self.root_id)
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
    return Peers(RecallScope(tenants.of(context.id), key, value), _root_id(context.id, meta))


def _root_id(context_id: str, meta: ContextMeta) -> str:
    return context_id if meta.lineage is None else meta.lineage.root_id
