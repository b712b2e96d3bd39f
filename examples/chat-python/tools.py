"""What the model can do."""

import asyncio

from contextstore import ToolCall, ToolError

ORDER = {"type": "object", "properties": {"order": {"type": "string"}}, "required": ["order"]}
TRACK = {"name": "track", "description": "Say where an order is.", "parameters": ORDER}
REFUND = {"name": "refund", "description": "Pay an order back.", "parameters": ORDER}
TOOLS = [{**TRACK, "read_only": True}, {**REFUND, "needs_approval": True}]


async def run_tool(call: ToolCall) -> str:
    """Return the result for the model. It also reads the text of a `ToolError`."""
    match call.name, call.arguments:
        case "track", {"order": order}:
            return f"{order} arrives tomorrow."
        case "refund", {"order": order}:
            # A regenerated answer makes a new call with a new id, so the key names the order.
            is_new = await pay_back(order, idempotency_key=f"refund-{order}")
            return f"{order} is refunded." if is_new else f"{order} was refunded before."
    raise ToolError("There is no such tool, or an argument is missing.")


_used_keys: set[str] = set()


async def pay_back(order: str, idempotency_key: str) -> bool:
    """Stands in for your payment provider, which pays once for a key. Returns whether it has."""
    is_new = idempotency_key not in _used_keys
    _used_keys.add(idempotency_key)
    await asyncio.sleep(2)
    return is_new
