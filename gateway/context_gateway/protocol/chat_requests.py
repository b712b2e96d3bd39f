"""Parses the fields that the gateway needs from the body of `POST /v1/chat/completions`."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from context_gateway.protocol.errors import Json, invalid, object_or_empty
from context_gateway.protocol.requests import as_name, check_setting_size, decode

CEILINGS = ("max_tokens", "max_completion_tokens")

NAME_CHARS_MAX = 200
_USER_HEADERS = ("X-OpenWebUI-User-Id",)
_SESSION_HEADERS = ("X-OpenWebUI-Chat-Id", "X-Session-Id", "Session-Id", "Session_Id")
"""The headers in which Open WebUI, opencode, Codex and pi send the id of a chat."""


_STORE_FIELDS = frozenset(
    {"pinned", "hidden", "open", "token_count", "inserted_at", "metadata", "usage"}
)
"""The message fields that have a special meaning to Context Store, such as `pinned`, which keeps a
message in every window. The gateway removes them from requests, so callers cannot set them."""


class ChatRequest(NamedTuple):
    fields: Json
    """The complete request body, unchanged."""
    model: str
    messages: list[Json]
    """The request's messages, without fields that are reserved for Context Store, such as
    `pinned`."""
    tools: Any

    @property
    def lacks_usage(self) -> bool:
        """Whether the request asks for a stream without asking for token usage at its end."""
        options = self.fields.get("stream_options") or {}
        is_stream = self.fields.get("stream") is True
        return is_stream and isinstance(options, dict) and not options.get("include_usage")

    def settings(self) -> Json:
        """Return the request fields that stay the same throughout a chat: everything except the
        messages, the streaming options and the output token limit."""
        changing = "messages", "stream", "stream_options"
        return {
            name: value
            for name, value in self.fields.items()
            if name not in changing and not (name in CEILINGS and type(value) is int)
        }


def parse_chat_request(data: bytearray) -> ChatRequest:
    """Parse a Chat Completions request. Raises `ApiError` if `messages` or `model` is malformed, or
    if the tools are too large. All other validation is left to the model server."""
    fields = decode(data, Json)
    messages, model = fields.get("messages"), fields.get("model") or ""
    if not (isinstance(messages, list) and messages and all(type(at) is dict for at in messages)):
        raise invalid("messages must be a list of objects with role and content.", "messages")
    if not isinstance(model, str) or len(model) > NAME_CHARS_MAX:
        raise invalid("model must be the name of a model. GET /v1/models lists them.", "model")
    check_setting_size(fields.get("tools"))
    messages = [*map(_without_store_fields, messages)]
    return ChatRequest(fields, model, messages, fields.get("tools") or None)


def max_tokens_of(fields: Json) -> int | None:
    """Return the ceiling that a request sets for its answer, or None."""
    ceilings = (each for each in map(fields.get, CEILINGS) if type(each) is int and each > 0)
    return max(ceilings, default=None)


def chat_names(fields: Mapping[str, Any], headers: Mapping[str, str]) -> Json:
    """Extract the metadata that identifies a chat from a request's body (`fields`) and headers.

    The result contains `user` and `session` if the request names them. It also contains
    `"memory": "false"` if the request asks to exclude the chat from searches of past chats.
    """
    metadata = object_or_empty(fields.get("metadata"))
    users = [
        fields.get("user"),
        metadata.get("user"),
        *map(headers.get, _USER_HEADERS),
        fields.get("safety_identifier"),
    ]
    sessions = [*map(headers.get, _SESSION_HEADERS), fields.get("prompt_cache_key")]
    private = {"memory": "false"} if metadata.get("memory") in (False, "false") else {}
    return private | {
        name: found
        for name, given in (("user", users), ("session", sessions))
        if (found := next(filter(None, map(as_name, given)), None))
    }


def _without_store_fields(message: Json) -> Json:
    if _STORE_FIELDS.isdisjoint(message):
        return message
    return {name: value for name, value in message.items() if name not in _STORE_FIELDS}
