"""What `ask` can yield besides text and messages, and how its items are told apart."""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from contextstore.core.endings import word_of
from contextstore.core.messages import JsonObject, json_value
from contextstore.core.refusals import FrameworkError


@dataclass(frozen=True)
class Reasoning:
    """More of the model's readable reasoning. Pages show it live, until the whole message comes."""

    text: str


@dataclass(frozen=True)
class Data:
    """Something for the page only, such as progress. It becomes the part `data-NAME`, which is
    stored with the answer. No model reads it."""

    name: str
    data: Any
    """Any JSON value."""
    id: str | None = None
    """A later part with the same name and id replaces this one on the page."""


@dataclass(frozen=True)
class Usage:
    """Tokens that a provider has billed, for a framework whose messages do not have them. Several
    are added up. `input_tokens` includes cached ones, and `output_tokens` those of reasoning."""

    input_tokens: int = 0
    output_tokens: int = 0
    model: str | None = None
    """By default, the chat's model."""
    cache_read_tokens: int = 0
    cache_write_tokens: int = 0
    reasoning_tokens: int = 0


_UI_CHUNK = re.compile(
    r"start|finish|abort|(start|finish|reset)-step|message-metadata|file|custom|reasoning-file"
    r"|steering-message"
    r"|(text|reasoning)-(start|delta|end)|(source|data)-.+|tool-(input|output|approval)-.+"
)
_SERVER_SENT = re.compile(r'data: ?(\{\s*"|\[DONE\])')

_RESPONSES_ITEM = re.compile(r"reasoning|compaction|item_reference|mcp_\w+|\w+_(call|output)")
_LANGCHAIN_TYPES = "ai", "tool", "human", "system"


def ui_chunks_in(item: Any) -> list[JsonObject] | None:
    """Return the AI SDK's UI chunks that an item is or has, or None if it is something else. They
    may be dicts, models of Pydantic, or whole server-sent events."""
    if isinstance(item, bytes):
        item = item.decode()
    if isinstance(item, str):
        return _events_in(item) if item.endswith("\n\n") and _SERVER_SENT.match(item) else None
    kind = _field(item, "type")
    is_error = kind == "error" and (_field(item, "errorText") or _field(item, "error_text"))
    if kind == "done" and not isinstance(item, dict):  # Pydantic AI's form of `[DONE]`.
        return []
    if not (is_error or (isinstance(kind, str) and _UI_CHUNK.fullmatch(kind))):
        return None
    if isinstance(item, dict):
        return [item]
    return [item.model_dump(mode="json", by_alias=True, exclude_none=True)]


def _events_in(text: str) -> list[JsonObject] | None:
    values = [line[5:].strip() for line in text.split("\n") if line.startswith("data:")]
    try:
        chunks = [json.loads(each) for each in values if each != "[DONE]"]
    except ValueError:
        return None
    if all(isinstance(each, dict) and ui_chunks_in(each) for each in chunks):
        return chunks
    raise TypeError(
        "These server-sent events are not the AI SDK's UI chunks. Yield the text of each event"
        " instead, and then the whole message."
    )


def is_message(item: Any) -> bool:
    """Whether an item is a whole message in any format, or a list of them. Raises `TypeError` for a
    piece of one that looks like a message."""
    kind = _field(item, "type")
    if isinstance(kind, str) and kind.endswith("MessageChunk"):
        raise TypeError(f"An {kind} is only a piece. Yield its text, and then the whole message.")
    if isinstance(item, list | tuple) or _field(item, "role") or kind in _LANGCHAIN_TYPES:
        return True
    has_id = _field(item, "id") or _field(item, "call_id")
    return bool(has_id and isinstance(kind, str) and _RESPONSES_ITEM.fullmatch(kind))


def is_candidate(item: Any) -> bool:
    """Whether an item has the shape of one of Gemini's candidates, as ADK's events do."""
    return hasattr(item, "content") and hasattr(item, "grounding_metadata")


def items_in(candidate: Any, running: Sequence[str] = ()) -> list[Any]:
    """Return a candidate as other items: the texts of a partial one, or else its whole message.
    Of an event inside one of the calls `running`, only the usage counts. Raises `FrameworkError` if
    it only reports an error."""
    # ADK runs an agent that is a tool on a branch such as `clerk@CALL_ID`.
    if any(f"@{id}." in f"{_field(candidate, 'branch')}." for id in running):
        return [] if _field(candidate, "partial") else _usage_in(candidate)
    parts = _field(candidate.content, "parts") or []
    if _field(candidate, "partial"):
        return [Reasoning(each.text) if each.thought else each.text for each in parts if each.text]
    if parts and candidate.content.role != "model":
        return [candidate.content]
    if parts or candidate.finish_reason:
        fields = json_value(candidate)
        return [{"candidates": [fields], "usage_metadata": fields.get("usage_metadata")}]
    if code := _field(candidate, "error_code"):
        error = {"code": word_of(code), "message": _field(candidate, "error_message")}
        raise FrameworkError(json.dumps(error))
    return []


def _usage_in(candidate: Any) -> list[Any]:
    if (used := _field(candidate, "usage_metadata")) is None:
        return []
    thought = used.thoughts_token_count or 0
    usage = Usage(
        used.prompt_token_count or 0,
        (used.candidates_token_count or 0) + thought,
        cache_read_tokens=used.cached_content_token_count or 0,
        reasoning_tokens=thought,
    )
    return [usage]


def is_response(item: Any) -> bool:
    """Whether an item has the shape of a provider's whole response."""
    if str(_field(item, "type")).startswith("response."):  # An event may have a tool's `output`.
        return False
    if choices := _field(item, "choices"):
        return _field(choices[0], "delta") is None and _field(choices[0], "message") is not None
    return any(_field(item, name) is not None for name in ("candidates", "output"))


def is_by_model(message: JsonObject) -> bool:
    return message.get("role", message.get("type")) in ("assistant", "model", "ai")


def _field(item: Any, name: str) -> Any:
    return item.get(name) if isinstance(item, dict) else getattr(item, name, None)
