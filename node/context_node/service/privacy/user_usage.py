"""Says whose usage in accounts goes with an erasure or an export of contexts."""

from collections.abc import Sequence

import msgspec

from context_node.service.lookups import Tenants
from context_node.service.privacy.selectors import Selector
from context_node.service.reads.lists import Lists
from context_node.state.api.requests import ListContexts
from context_node.state.shard.accounts import Erased
from context_node.state.shard.members import MEMBER, OWNER
from context_node.state.shard.sharing import is_profile


async def selected_usage(
    selectors: Sequence[Selector], lists: Lists, tenants: Tenants
) -> list[Erased]:
    """Return whose usage goes with a selector and those for its user's former ids."""
    first, *former = [await _usage_of(selector, lists, tenants) for selector in selectors]
    # The chats in which a former id was billed are now the user's, so they decide for it too.
    return [] if first is None else [first, *filter(None, former)]


async def _usage_of(selector: Selector, lists: Lists, tenants: Tenants) -> Erased | None:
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
