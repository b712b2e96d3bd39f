"""Decides which other chats a chat may search and quote.

These chats are called its *scope*. They have the same value in a metadata field that the policy
names, such as a user id. A scope never includes another tenant's chats, whatever their metadata
says (promise S6 in docs/promises.md).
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
    """Selects the other chats that recall may search, usually those of the same user.

    Deleted chats are excluded. So are chats copied from the current one, and the chat that it was
    copied from. They may still contain messages that the current chat has hidden or erased.
    """

    scope: RecallScope
    origins: frozenset[str] = frozenset()
    """The ids of the chats to skip, along with their copies, when searching a user's other chats.
    They are the current chat and the chat that it was copied from, if any."""
    own_id: str = ""
    """A search of a user's other chats normally leaves out the current chat. To include the current
    chat, set this to its id."""

    def has(self, context_id: str, meta: ContextMeta, tenants: Tenants) -> bool:
        return (
            meta.status == ACTIVE
            and (context_id == self.own_id or self.origins.isdisjoint(_origins(context_id, meta)))
            and self.scope.has(meta.metadata)
            and tenants.of(context_id) == self.scope.tenant
        )

    def shown(self, context_id: str, meta: ContextMeta, tenants: Tenants) -> Branch | None:
        """Return the seqs in `context_id` that a search across one user's chats may read. Returns
        None if the whole context is off limits, for example because it is another user's."""
        if not self.has(context_id, meta, tenants):
            return None
        return meta.visible() if context_id == self.own_id else meta.shared()

    def search(self, text: str, limit: int) -> SearchContexts:
        """Build a request to search all of a user's chats for `text`.

        Before showing a result in another chat, check with `self.shown` that the message may be
        shared.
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
    if key is None or (value := scope_value(meta.metadata, key)) is None:
        return None
    return Peers(RecallScope(tenants.of(context.id), key, value), _origins(context.id, meta))


async def chats_in_scope(
    replica: Replica, scope: RecallScope, tenants: Tenants
) -> AsyncGenerator[tuple[str, ContextMeta], None]:
    """Yield `(id, state)` for each of a user's chats in one shard, in id order. `scope` identifies
    the user, or another group of chats, by a metadata value.

    Soft-deleted chats are included, as are those that have opted out of sharing their messages.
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
    source_id = msgspec.json.decode(meta.metadata).get(FORKED_FROM)
    return frozenset([context_id, source_id] if isinstance(source_id, str) else [context_id])
