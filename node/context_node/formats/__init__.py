"""Messages of every SDK in, requests for every provider out.

    incoming = read({"role": "user", "content": "Hello"})[0]        # the shape tells the format
    window = write_window(messages, "openai", model="gpt-5.2")
    client.chat.completions.create(model="gpt-5.2", messages=window.body["messages"])

`read` gives what the store keeps, `write_history` gives back what came in, and `write_window` what
a provider accepts, in four steps: `intake` replaces what the model does not take, `messages.parts`
reads the parts of all dialects into one shape, `arrangement` puts them into turns by the rules of
`acceptance`, and `dialects` writes them. `begin` gives the same writer for a window that grows.

Everything here is a function of its arguments: no I/O, clock or randomness.
"""

from typing import Any

from context_node.formats.dialects import langchain, openai
from context_node.formats.history import trace_history, with_metadata, write_history
from context_node.formats.originals import counted_members, message_members
from context_node.formats.recognition import recognise
from context_node.formats.registry import (
    DIALECTS,
    FORMATS,
    PARTS,
    WITH_CONTENT,
    find_dialect,
)
from context_node.formats.source import build_source, rebuild_original
from context_node.formats.writer import Step, Writer, Written, begin, write_window
from context_node.messages.shapes import (
    NO_ID,
    FormatError,
    Incoming,
    Message,
    Part,
    ProviderWindow,
    object_or_empty,
    parse_message,
    string_or_empty,
)

__all__ = [
    "FORMATS",
    "PARTS",
    "FormatError",
    "Incoming",
    "ProviderWindow",
    "Step",
    "Writer",
    "Written",
    "as_it_came",
    "begin",
    "has_source",
    "read",
    "recognise",
    "sent_beside",
    "trace_history",
    "with_metadata",
    "write_history",
    "write_window",
]


def read(message: Any, format: str | None = None) -> list[Incoming]:
    """What the store keeps of a client's message; several for a list of them. Without a format the
    shape tells it. Raises `FormatError`."""
    return [_read(each, format) for each in (message if isinstance(message, list) else [message])]


def _read(message: Any, format: str | None) -> Incoming:
    if _is_plain(message) and format in (None, *WITH_CONTENT):
        text = {"type": "text", "text": message["content"]}
        return Incoming(message["role"], [text], {}, None, {"format": format or "openai"})
    if format is None:
        format = recognise(message)
    if not isinstance(message, dict):
        raise FormatError("A message must be an object.")
    given = message_members(message)
    message_id = string_or_empty(given.get("id")) or None
    if format == PARTS:
        return Incoming(*parse_message(message), _metadata(given), message_id, None)
    dialect = find_dialect(format)
    role, parts = dialect.parse_message(message)
    parts = [_with_call_id(part) for part in parts] or [{"type": "text", "text": ""}]
    style = dialect.detect_style(message)
    made = dialect.build_message({"role": role, "parts": parts}, style)
    source = build_source(format, style, message, made)
    return Incoming(role, parts, _metadata(given), message_id, source)


def _with_call_id(part: Part) -> Part:
    """The part with a stand-in for a call's id that is empty."""
    for name in ("id" if part["type"] == "tool_use" else "tool_use_id", "toolCallId"):
        if part.get(name) == "":
            return {**part, name: NO_ID}
    return part


def _is_plain(message: Any) -> bool:
    """Whether a message is a role and a text: most are, and need none of the steps below."""
    return (
        isinstance(message, dict)
        and len(message) == 2
        and isinstance(message.get("content"), str)
        and message.get("role") in ("user", "assistant", "system")
    )


def _metadata(given: dict[str, Any]) -> dict[str, Any]:
    """The message's own metadata, with the model that wrote it if its answer names it."""
    metadata = given.get("metadata")
    metadata = dict(metadata) if isinstance(metadata, dict) else {}
    facts = object_or_empty(given.get("response_metadata"))
    model = given.get("model") or facts.get("model_name")
    return {"model": model, **metadata} if isinstance(model, str) else metadata


def as_it_came(message: Message) -> dict[str, Any]:
    """A message with a `source` as its client wrote it, in the format that the source names."""
    return rebuild_original(message, DIALECTS[message["source"]["format"]].build_message)


def sent_beside(message: Message) -> list[tuple[int, Any, str]]:
    """What a model gets of a message beyond its parts, to be counted with them: the position of a
    part, what is sent, and what of the part that stands for. These are the members that the store
    does not know, and arguments that are not spelled as compact JSON."""
    source = message.get("source")
    if source is None or source["format"] == "ai-sdk":  # Its SDK sends only what it knows.
        return []
    found: list[tuple[int, Any, str]] = [(*each, "") for each in counted_members(message)]
    if source["format"] in ("openai", "openai-responses") and len(source) > 1:
        original = rebuild_original(message, DIALECTS[source["format"]].build_message)
        calls = [each for each in enumerate(message["parts"]) if each[1]["type"] == "tool_call"]
        for (position, part), call in zip(
            calls, original.get("tool_calls") or [original], strict=False
        ):
            text = object_or_empty(call.get("function", call)).get("arguments")
            if isinstance(text, str) and text != (usual := openai.arguments_text(part["input"])):
                found.append((position, text, usual))
    return found


def has_source(message: Message) -> bool:
    """Whether the message's `source` gives the message that has these parts. One that does not
    would make `write_history` fail."""
    source = message["source"]
    format = source.get("format")
    try:
        (again,) = read(rebuild_original(message, DIALECTS[format].build_message), format)
    except Exception:  # A client may have sent anything.
        return False
    return bool(again.parts == message["parts"] and again.source == source)
