"""Reads single messages of a history that a request carries.

A history is the messages of Chat Completions, or the items of the Responses API.
"""

from context_gateway.protocol.errors import Json


def is_system(message: Json) -> bool:
    return message.get("role") in ("system", "developer")


def text_of(message: Json) -> str:
    content = message.get("content")
    if not isinstance(content, list) or message.get("type") == "reasoning":
        return content if isinstance(content, str) else ""
    return "".join([str(part.get("text") or "") for part in content if isinstance(part, dict)])
