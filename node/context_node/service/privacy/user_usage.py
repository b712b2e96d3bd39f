"""Says whose usage in accounts goes with an erasure or an export of contexts."""

import msgspec

from context_node.service.lookups import Tenants
from context_node.service.privacy.selectors import Selector
from context_node.service.reads.lists import Lists
from context_node.state.api.requests import ListContexts
from context_node.state.shard.accounts import Erased
from context_node.state.shard.members import MEMBER, OWNER
from context_node.state.shard.sharing import is_profile


async def selected_usage(selector: Selector, lists: Lists, tenants: Tenants) -> Erased | None:
    """Return the users whose usage a selector takes, if any.

    The sums name no chat. So a selector that takes only some of a user's chats leaves them, and a
    prefix alone takes them only from whole tenants.
    """
    if not selector.user:
        return None if selector.metadata else Erased(selector.prefix)
    tenant = tenants.of(selector.prefix)
    is_narrowed = bool(selector.other_fields) or tenant != selector.prefix
    if is_narrowed and await _has_other_chats(selector, lists, tenant):
        return None
    return Erased(tenant, user=selector.user)


async def _has_other_chats(selector: Selector, lists: Lists, tenant: str) -> bool:
    """Whether the user owns or has joined a chat that the rest of the selector leaves out."""
    user, others = selector.user, Selector(selector.prefix, selector.other_fields)
    for role in {OWNER: user}, {MEMBER + user: "true"}, {MEMBER + user: "false"}:
        async for view in lists.all_contexts(ListContexts(tenant, "any", role)):
            is_chat = not is_profile(view.id)
            if is_chat and not others.matches(view.id, msgspec.json.encode(view.metadata)):
                return True
    return False
