"""Decides which other chats a chat may search and quote.

These chats are called its *scope*. They have the same value in a metadata field that the policy
names, such as a user id. A scope never includes another tenant's chats, whatever their metadata
says (promise S6 in docs/promises.md).
"""

from collections.abc import AsyncGenerator

import msgspec

from context_node.cluster.replication.replica import Replica
from context_node.service.lookups import Tenants, pause
from context_node.service.older_data import forks as older_forks
from context_node.service.positions import find_positions
from context_node.state.api.requests import ListContexts
from context_node.state.api.searches import SearchContexts
from context_node.state.shard.branches import Branch
from context_node.state.shard.context import ACTIVE, Context, ContextMeta, read_meta
from context_node.state.shard.list_filter import ListFilter
from context_node.state.shard.policies import Policy, recall_for
from context_node.state.shard.sharing import RecallScope, is_profile, named_scopes, scope_value

CHATS_PER_SLICE = 50


class Peers(msgspec.Struct, frozen=True, array_like=True):
    """Selects the other chats that recall may search, usually the same user's undeleted chats.

    A chat and its copy (fork) never search each other. Otherwise, a message erased or hidden in one
    could come back from the other.
    """

    scope: RecallScope
    origins: frozenset[str] = frozenset()
    """The ids of the current chat and, if it is a copy, of its ancestors. A search of the user's
    other chats skips these chats and all copies of them."""
    own_id: str = ""
    """A search of a user's other chats normally leaves out the current chat. To include the current
    chat, set this to its id."""

    def has(self, context_id: str, meta: ContextMeta, tenants: Tenants) -> bool:
        return (
            meta.status == ACTIVE
            and (context_id == self.own_id or self.origins.isdisjoint(_origins(context_id, meta)))
            and self.scope.has(meta.shown_metadata)
            and tenants.of(context_id) == self.scope.tenant
        )

    def shown(self, context_id: str, meta: ContextMeta, tenants: Tenants) -> Branch | None:
        """Return the seqs in `context_id` that a search across one user's chats may read. Returns
        None if the whole context is off limits, for example because it is another user's."""
        if not self.has(context_id, meta, tenants):
            return None
        return meta.readable() if context_id == self.own_id else meta.shared()

    def search(self, text: str, limit: int) -> SearchContexts:
        """Build a request to search a whole group of chats, usually one user's, for `text`.

        The request also covers chats that this filter excludes, and messages that are hidden or
        must stay private to their own chat. Filter the results with `self.shown`.
        """
        scope = self.scope
        return SearchContexts(text, scope.tenant, {scope.key: scope.value}, limit, limit)


def peers_of(context: Context, policies: dict[str, Policy], tenants: Tenants) -> Peers | None:
    """Return a filter for the other chats that this context may search, or None if it may search
    only itself.

    The policy names a metadata field, such as `user`. The filter matches chats with the same value
    in that field.
    """
    meta, settings = context.meta, recall_for(context.meta.config.policy, policies)
    key = None if settings is None else settings.scope
    if key is None or (value := scope_value(meta.shown_metadata, key)) is None:
        return None
    return Peers(RecallScope(tenants.of(context.id), key, value), _origins(context.id, meta))


async def chats_in_scope(
    replica: Replica, scope: RecallScope, tenants: Tenants
) -> AsyncGenerator[tuple[str, ContextMeta]]:
    """Yield `(id, state)` for each chat in one shard that belongs to `scope`, in id order.
    Soft-deleted chats are included.

    A scope is a group of chats with the same metadata value, such as `user=alice`. This does not
    check whether a chat allows the others to read it.
    """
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
    if ancestors := meta.ancestry.ancestors:
        return frozenset([context_id, *[each.id for each in ancestors]])
    source_id = older_forks.source_id(msgspec.json.decode(meta.metadata))
    return frozenset([context_id, source_id or context_id])
