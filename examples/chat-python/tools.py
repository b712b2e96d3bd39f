"""What the model can do."""

from contextstore import ToolCall, ToolError

ORDER = {"type": "object", "properties": {"order": {"type": "string"}}, "required": ["order"]}
TOOLS = [
    {"name": "track", "description": "Say where an order is.", "parameters": ORDER},
    {"name": "refund", "description": "Pay an order back.", "parameters": ORDER},
]


async def run_tool(call: ToolCall) -> str:
    """Return the result for the model. It also reads the text of a `ToolError`."""
    match call.name, call.arguments:
        case "track", {"order": order}:
            return f"{order} arrives tomorrow."
        case "refund", {"order": order}:
            return f"{order} is refunded."
    raise ToolError("There is no such tool, or an argument is missing.")
