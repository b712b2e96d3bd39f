"""Reads the body of `POST /v1/chat/completions`, as far as the gateway needs it."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from context_gateway.protocol.errors import Json, invalid, object_or_empty
from context_gateway.protocol.requests import as_name, check_setting_size, decode

CEILINGS = ("max_tokens", "max_completion_tokens")

NAME_CHARS_MAX = 200
_USER_HEADERS = ("X-OpenWebUI-User-Id",)
_SESSION_HEADERS = ("X-OpenWebUI-Chat-Id", "X-Session-Id", "Session-Id", "Session_Id")
"""Those of Open WebUI, opencode, Codex and pi."""


_STORE_FIELDS = frozenset(
    {"pinned", "hidden", "open", "token_count", "inserted_at", "metadata", "usage"}
)
"""The library and the store obey these fields of a message. A caller must not set them."""


class ChatRequest(NamedTuple):
    fields: Json
    """All of the body."""
    model: str
    messages: list[Json]
    """Without the fields that only an app of the store may set."""
    tools: Any

    @property
    def lacks_usage(self) -> bool:
        """Whether it asks for a stream, but not for the usage at its end."""
        options = self.fields.get("stream_options") or {}
        is_stream = self.fields.get("stream") is True
        return is_stream and isinstance(options, dict) and not options.get("include_usage")

    def settings(self) -> Json:
        """The fields that the requests of one chat have in common."""
        changing = "messages", "stream", "stream_options"
        return {
            name: value
            for name, value in self.fields.items()
            if name not in changing and not (name in CEILINGS and type(value) is int)
        }


def parse_chat_request(data: bytearray) -> ChatRequest:
    """Raises `ApiError` unless it has messages. The model's server judges everything else."""
    fields = decode(data, Json)
    messages, model = fields.get("messages"), fields.get("model") or ""
    if not (isinstance(messages, list) and messages and all(type(at) is dict for at in messages)):
        raise invalid("messages must be a list of objects with role and content.", "messages")
    if not isinstance(model, str) or len(model) > NAME_CHARS_MAX:
        raise invalid("model must be the name of a model. GET /v1/models lists them.", "model")
    check_setting_size(fields.get("tools"))
    messages = [*map(_without_store_fields, messages)]
    return ChatRequest(fields, model, messages, fields.get("tools") or None)


def chat_names(fields: Mapping[str, Any], headers: Mapping[str, str]) -> Json:
    """The `user` and the `session` that a request of either API names, and `memory` if off."""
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
