"""Gets a window without storing anything, for `store: false` and for counting tokens."""

from context_gateway.chains.places import Place
from context_gateway.chains.tenants import Tenant
from context_gateway.protocol.errors import Json, Overflow
from contextstore import Window

ITEMS_MAX, DROPPED_ITEMS = 1000, 250
"""The store tries that many messages. Of more, the oldest leave in steps, for prompt caches."""
MODELS_MAX = 100


async def preview_window(tenant: Tenant, place: Place, settings: Json, *, may_drop: bool) -> Window:
    """`settings` are members of `POST /policies/preview`. Raises `Overflow` unless `may_drop`."""
    items, head = place.items, place.parent_seq
    if place.chain is not None:
        earlier = await place.chain.items(
            0, head, head, ITEMS_MAX + 1, is_descending=True, is_visible=True
        )
        items = [item for _, item in reversed(earlier.items)] + items
    if (excess := len(items) - ITEMS_MAX) > 0:
        if not may_drop:
            raise Overflow(
                f'Without a stored response, more than {ITEMS_MAX} items need truncation "auto".',
                None,
            )
        prompt = [item for item in items[:1] if item.get("role") in ("system", "developer")]
        items = prompt + items[(excess // DROPPED_ITEMS + 1) * DROPPED_ITEMS :]
    # An id would have to be unique.
    messages = [{name: item[name] for name in item if name != "id"} for item in items]
    body = {**settings, "messages": messages, "format": "openai", "include_window": True}
    preview = await tenant.store.request("POST", "/v1/policies/preview", body)
    return Window(preview["after"]["window"])


async def takes_tools(tenant: Tenant, model: str) -> bool:
    """Whether the store gives tools to a model. If not, they need no room in its windows."""
    if model not in tenant.tool_models:
        if len(tenant.tool_models) >= MODELS_MAX:
            tenant.tool_models.clear()
        place = Place(None, 0, [{"role": "user", "content": "?"}], "")
        tools = [{"type": "function", "function": {"name": "any", "parameters": {}}}]
        settings = {"model": model, "tools": tools, "policy": {"strategy": "last_n"}}
        window = await preview_window(
            tenant, place, settings | {"token_budget": 8192}, may_drop=True
        )
        tenant.tool_models[model] = "tools" in window
    return tenant.tool_models[model]
