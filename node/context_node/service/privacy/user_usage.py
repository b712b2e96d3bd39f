"""Says whose usage in accounts goes with an erasure or an export of contexts."""

import msgspec

from context_node.service.lookups import Tenants
from context_node.service.privacy.selectors import Selector
from context_node.service.reads.lists import Lists
from context_node.state.api.requests import ListContexts
from context_node.state.shard.accounts import Erased
from context_node.state.shard.members import OWNER


async def selected_usage(selector: Selector, lists: Lists, tenants: Tenants) -> Erased | None:
    """Return the users whose usage a selector takes, if any.

    The sums name no chat. So a selector that takes only some of a user's chats leaves them, and a
    prefix alone takes them only from whole tenants.
    """
    if not selector.user:
        return None if selector.metadata else Erased(selector.prefix)
    tenant = tenants.of(selector.prefix)
    if selector.other_fields or tenant != selector.prefix:
        async for view in lists.all_contexts(ListContexts(tenant, "any", {OWNER: selector.user})):
            if not selector.matches(view.id, msgspec.json.encode(view.metadata)):
                return None
    return Erased(tenant, user=selector.user)
