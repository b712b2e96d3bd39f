"""What the model can do."""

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
            return f"{order} is refunded."
    raise ToolError("There is no such tool, or an argument is missing.")
