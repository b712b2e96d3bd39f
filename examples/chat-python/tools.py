"""What the model can do."""

from contextstore import ToolCall

ORDER = {"type": "object", "properties": {"order": {"type": "string"}}, "required": ["order"]}
TOOLS = [{"name": "track", "description": "Say where an order is.", "parameters": ORDER}]


async def run_tool(call: ToolCall) -> str:
    """Return the result for the model. An exception would make the whole answer fail."""
    match call.name, call.arguments:
        case "track", {"order": order}:
            return f"{order} arrives tomorrow."
    return "There is no such tool, or an argument is missing."
