"""Helpers that read one message of a request's history.

They accept both Chat Completions messages and Responses API items.
"""

from context_gateway.protocol.errors import Json


def is_system(message: Json) -> bool:
    return message.get("role") in ("system", "developer")


def text_of(message: Json) -> str:
    content = message.get("content")
    if not isinstance(content, list) or message.get("type") == "reasoning":
        return content if isinstance(content, str) else ""
    return "".join([str(part.get("text") or "") for part in content if isinstance(part, dict)])
