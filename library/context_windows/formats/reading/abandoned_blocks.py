"""Takes out of Claude's response what the model has given up, so that no such call runs.

- A *fallback* block says that a model has declined, and another has gone on. Of what precedes the
  last one, only text and the finished calls of Anthropic's own tools may be sent back.
- An *incomplete* block is one in which the response has stopped.

Sources: Anthropic's page "Refusals and fallback", and `BetaMessage` of anthropic 2.25.0.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from context_windows.formats.turns import message_fields
from context_windows.messages.shapes import Part, object_or_empty

INCOMPLETE = "incomplete"
"""The metadata field of a response that has lost its end, whatever its finish reason says."""

_DECLINED_TYPES = "thinking", "redacted_thinking", "connector_text", "tool_use"
_HOSTED_TYPES = "server_tool_use", "mcp_tool_use"

_WRAPPER, _WRAPPER_PREFIX = "data-inner", "declined-"
_NOT_RUN = "This call was not run, because its model has declined, and another has taken over."


def drop_abandoned(message: dict[str, Any]) -> None:
    """Change a message of Anthropic's SDK, or of LangChain, into the form that is stored."""
    fields = message_fields(message)
    if not isinstance(content := fields.get("content"), list):
        return
    if incomplete := fields.get("incomplete_content"):
        del fields["incomplete_content"]
        fields["content"] = content = [*content, *_texts_of(incomplete)]
        mark_incomplete(fields)
    types = [object_or_empty(block).get("type") for block in content]
    if "fallback" not in types:
        return
    boundary = len(types) - types[::-1].index("fallback")
    answered = [object_or_empty(block).get("tool_use_id") for block in content]
    declined = [block for block in content[:boundary] if _is_declined(block, answered)]
    kept = [block for block in content[:boundary] if not _is_declined(block, answered)]
    fields["content"] = [*kept, *content[boundary:]]
    # LangChain lists the calls a second time.
    ids = [block.get("id") for block in declined if block["type"] == "tool_use"]
    for name in "tool_calls", "invalid_tool_calls", "tool_call_chunks":
        if isinstance(calls := fields.get(name), list):
            fields[name] = [call for call in calls if object_or_empty(call).get("id") not in ids]


def mark_incomplete(fields: dict[str, Any]) -> None:
    fields["metadata"] = {**object_or_empty(fields.get("metadata")), INCOMPLETE: True}


def with_declined_wrapped(parts: list[Part], source: Mapping[str, Any] | None) -> list[Part]:
    """Return the parts of a UI message, of which only pages get those that a model has declined.
    Each keeps its position, by which a writer names the text that it streams."""
    if source is not None and source.get("format") == "ai-sdk-model":  # Its calls have run.
        return parts
    wrapped, is_declined = parts, False
    for position in reversed(range(len(parts))):
        part = parts[position]
        if part.get("type") == "step-start":
            is_declined = False
        elif part.get("kind") == "anthropic.fallback":
            is_declined = True
        elif is_declined and (shown := _shown_as_declined(part)) is not None:
            wrapped = [*parts] if wrapped is parts else wrapped
            id = f"{_WRAPPER_PREFIX}{position}"
            wrapped[position] = {"type": _WRAPPER, "id": id, "data": shown}
    return wrapped


def declined_ids(parts: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the ids of the calls that `with_declined_wrapped` has wrapped, unless a later call has
    the same id."""
    ids: dict[str, None] = {}
    for part in parts:
        is_wrapper = part["type"] == _WRAPPER and str(part.get("id")).startswith(_WRAPPER_PREFIX)
        if is_wrapper and isinstance(
            id := object_or_empty(part.get("data")).get("toolCallId"), str
        ):
            ids[id] = None
        elif isinstance(id := part.get("toolCallId"), str):
            ids.pop(id, None)
    return [*ids]


def _texts_of(incomplete: object) -> list[Part]:
    """The user has seen the beginning of a text, so it stays."""
    blocks = map(object_or_empty, incomplete if isinstance(incomplete, list) else ())
    texts = [block.get("text") for block in blocks if block.get("type") == "incomplete_text"]
    return [{"type": "text", "text": text} for text in texts if text and isinstance(text, str)]


def _is_declined(block: object, answered: list[object]) -> bool:
    kind, id = object_or_empty(block).get("type"), object_or_empty(block).get("id")
    return kind in _DECLINED_TYPES or (kind in _HOSTED_TYPES and id not in answered)


def _shown_as_declined(part: Part) -> Part | None:
    """Return None for a part that the model must read. That includes a call which a framework has
    run all the same, because the model would otherwise make it again."""
    if part.get("type") == "reasoning":
        return part
    has_hosted_error = part.get("providerExecuted") and part.get("state") == "output-error"
    if "toolCallId" not in part or part.get("state") == "output-available" or has_hosted_error:
        return None
    call = {name: value for name, value in part.items() if name != "approval"}
    ended = {"state": "output-error", "errorText": _NOT_RUN}
    return call | ended | {"toolMetadata": {"outcome": "cancelled"}}
