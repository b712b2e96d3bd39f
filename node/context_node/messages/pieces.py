"""Parts of every dialect, read into one neutral shape that all formats are written from.

`to_pieces` is the first of the three steps from stored messages to a provider's request.
"""

import re
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from context_node.messages.media import Media, is_media, parse_media
from context_node.messages.outputs import may_hold_media, split_media
from context_node.messages.shapes import Message, Part, compact, object_or_empty, string_or_empty

TEXT, REASONING, CALL, RESULT, MEDIA, OTHER = range(6)
"""The kinds of piece. An `OTHER` is for one provider only: its own tools and controls."""

MARKER_TEXT = "[no result was received for this call]"
"""The text that the store puts in place of a missing result."""

SHORTENED_TEXT = "[old tool input of message seq "
"""The beginning of the text in place of a long argument."""

_PLACEHOLDER = re.compile(r"\[old tool result of message seq \d+ cleared\]")

CUT_TEXT = " omitted ...]"
"""The end of the marker in a part that the window has shortened."""

DENIED_TEXT = "Tool call execution denied."
"""The AI SDK's own text for a call that a person refused."""

MEDIA_TEXT = "[media of the tool results above]"
"""Stands with media that results cannot hold, and in a result that was nothing else."""

NO_OUTPUT_TEXT = "(no output)"
"""What a blank result reads: providers refuse blank text."""


class Signature(NamedTuple):
    """What a provider needs to recognise its model's reasoning."""

    provider: str
    """anthropic, openai or google."""
    value: str
    """Empty if OpenAI keeps the reasoning and only gave its id."""
    id: str = ""
    """OpenAI's id of the reasoning item."""
    is_redacted: bool = False
    """Anthropic's `redacted_thinking`: the value is the reasoning itself, encrypted."""


class Piece(msgspec.Struct, gc=False):
    """A part, or one half of a part that holds a call and its result."""

    kind: int
    part: Part
    message: Message
    """The one that has the part."""
    position: int
    """Position of the part in its message."""
    text: str = ""
    """Of text and reasoning."""
    call_id: str = ""
    name: str = ""
    """Of a call."""
    value: Any = None
    """A call's input, a result's output (see `contents`)."""
    media: Media | None = None
    signature: Signature | None = None
    is_error: bool = False
    results: tuple["Piece", ...] = ()
    """Of a call; filled by the arrangement."""
    after_step: bool = False
    """Whether a `step-start` of the AI SDK stands before it."""
    is_refused: bool = False
    """Whether the model would refuse its signature, or its provider a tool that another one ran."""
    approvals: tuple[Part, ...] = ()
    """Of a call: the AI SDK's request for a person's approval, and the response."""
    original: dict[str, Any] | None = None
    """Its message as it came, if that was in the format of the request: see `originals`."""
    by_other_model: bool = False
    """Whether its message names another model as its writer than the one that gets it."""


def to_pieces(message: Message, blanks: Callable[[Piece], bool] | None = None) -> list[Piece]:
    """The pieces of a message for a model, in order. What is only for the screen (`data-*`,
    `source-*`, `step-start`) is left out. So is blank text, unless `blanks` is true for it."""
    pieces: list[Piece] = []
    after_step = False
    for position, part in enumerate(message["parts"]):
        kind = part["type"]
        if kind == "text":
            made = [Piece(TEXT, part, message, position, part["text"])]
            if len(part) > 2:
                made[0].signature = _signature(part)
        elif kind == "step-start":
            after_step = True
            continue
        elif kind.startswith(_MARKS):
            continue
        elif (kind.startswith("tool-") and "state" in part) or kind == "dynamic-tool":
            made = _ui_tool(
                part, message, position
            )  # also of a tool with the name "call" or "result"
        else:
            made = _READERS.get(kind, _media_or_other)(part, message, position)
        if _is_blank(made[0]) and not (blanks and blanks(made[0])):
            continue
        if after_step:
            made[0].after_step, after_step = True, False
        pieces += made
    return pieces


def is_known_type(part_type: str) -> bool:
    """Whether parts of this type are calls, results, reasoning or media in some format."""
    return part_type in _READERS or is_media(part_type)


def is_placeholder(output: Any) -> bool:
    """Whether a result's output is the text that the store puts in place of a cleared one."""
    return isinstance(output, str) and _PLACEHOLDER.fullmatch(output) is not None


def _is_blank(piece: Piece) -> bool:
    if piece.kind not in (TEXT, REASONING) or (piece.text and not piece.text.isspace()):
        return False
    return piece.kind == TEXT or not (
        piece.signature or "id" in piece.part or "reasoning_details" in piece.part
    )


_MARKS = ("data-", "source-")


def _media_or_other(part: Part, message: Message, position: int) -> list[Piece]:
    transcript = part.get("transcript")
    if part["type"] == "audio" and isinstance(transcript, str):
        # What a model said; its provider forgets the sound after an hour.
        return [Piece(TEXT, part, message, position, transcript)]
    media = parse_media(part)
    return [Piece(OTHER if media is None else MEDIA, part, message, position, media=media)]


def _call(part: Part, message: Message, position: int) -> list[Piece]:
    if "tool_call_id" in part:
        call_id, name = part["tool_call_id"], part["name"]
    elif "toolCallId" in part:
        call_id, name = part["toolCallId"], part["toolName"]
    else:  # Anthropic's `tool_use`
        call_id, name = part["id"], part["name"]
    signature = _signature(part) if len(part) > 4 else None
    return [Piece(CALL, part, message, position, call_id=call_id, name=name,
                  value=part.get("input"), signature=signature)]  # fmt: skip


def _result(part: Part, message: Message, position: int) -> list[Piece]:
    call_id = part.get("tool_call_id") or part.get("tool_use_id") or part.get("toolCallId") or ""
    name = string_or_empty(part.get("name") or part.get("toolName"))
    value = part["output"] if "output" in part else part.get("content", part.get("result"))
    is_error = part.get("is_error") is True or part.get("status") in ("failed", "error")
    if part["type"] == "tool-result" and isinstance(value, dict):
        value, is_error = _typed_output(value)
    return [Piece(RESULT, part, message, position, call_id=call_id, name=name, value=value,
                  is_error=is_error)]  # fmt: skip


def _typed_output(output: dict[str, Any]) -> tuple[Any, bool]:
    """The output of an AI SDK `tool-result`, and whether it is an error."""
    kind = output.get("type")
    if kind == "execution-denied":
        return output.get("reason") or DENIED_TEXT, True
    if isinstance(kind, str) and "value" in output:
        return output["value"], kind.startswith("error-")
    return output, False


def _ui_tool(part: Part, message: Message, position: int) -> list[Piece]:
    """A UI part of the AI SDK: a call, and its result once it has ended."""
    call_id = part["toolCallId"]
    name = part["toolName"] if part["type"] == "dynamic-tool" else part["type"][len("tool-") :]
    value = part["input"] if part.get("input") is not None else part.get("rawInput")
    call = Piece(CALL, part, message, position, call_id=call_id, name=name, value=value,
                 signature=_signature(part))  # fmt: skip
    ended = _final_output(part)
    if ended is None:
        return [call]
    output, is_error = ended
    return [call, Piece(RESULT, part, message, position, call_id=call_id, value=output,
                        is_error=is_error)]  # fmt: skip


def _final_output(part: Part) -> tuple[Any, bool] | None:
    """The output of a UI tool part and whether it is an error; None while it waits."""
    state = part.get("state")
    approval = part.get("approval") or {}
    if state == "output-available" and part.get("preliminary") is not True:
        return part.get("output"), False
    if state == "output-error":
        return part.get("errorText"), True
    if state == "output-denied" or (
        state == "approval-responded" and approval.get("approved") is False
    ):
        return approval.get("reason") or DENIED_TEXT, True
    return None


def _reasoning(part: Part, message: Message, position: int) -> list[Piece]:
    text = part.get("text") or part.get("thinking") or part.get("reasoning")
    if not isinstance(text, str):
        lines = text or part.get("summary") or part.get("content")  # Mistral's thinking is a list.
        found = (
            (object_or_empty(line).get("text") for line in lines) if isinstance(lines, list) else ()
        )
        text = "\n\n".join(line for line in found if isinstance(line, str))
    signature = _signature(part) or _reference(part)
    return [Piece(REASONING, part, message, position, text, signature=signature)]


def _reference(part: Part) -> Signature | None:
    """What the AI SDK has of reasoning that OpenAI keeps, as it does unless told otherwise."""
    by_provider = object_or_empty(part.get("providerMetadata") or part.get("providerOptions"))
    found = object_or_empty(by_provider.get("openai") or by_provider.get("azure"))
    item_id = string_or_empty(found.get("itemId"))
    return Signature("openai", "", item_id) if item_id else None


def _signature(part: Part) -> Signature | None:
    if isinstance(signature := part.get("signature"), str) and signature:
        return Signature("anthropic", signature)
    if part["type"] == "redacted_thinking":
        return Signature("anthropic", string_or_empty(part.get("data")), is_redacted=True)
    if isinstance(encrypted := part.get("encrypted_content"), str) and encrypted:
        return Signature("openai", encrypted, string_or_empty(part.get("id")))
    if isinstance(signature := part.get("thoughtSignature"), str) and signature:
        return Signature("google", signature)
    of_google = object_or_empty(object_or_empty(part.get("extra_content")).get("google"))
    if signature := string_or_empty(of_google.get("thought_signature")):
        return Signature("google", signature)
    by_provider = (
        part.get("providerMetadata")
        or part.get("callProviderMetadata")
        or part.get("providerOptions")
        or part.get("extras")
    )
    return _signature_in(by_provider) if isinstance(by_provider, dict) else None


def _signature_in(by_provider: dict[str, Any]) -> Signature | None:
    """The signature in the AI SDK's provider metadata or in LangChain's `extras`."""
    if isinstance(signature := by_provider.get("signature"), str):
        return Signature("anthropic", signature)
    for provider, found in by_provider.items():
        if not isinstance(found, dict):
            continue
        if isinstance(value := found.get("signature"), str):
            # Pydantic AI has the signatures of all providers in this place.
            if string_or_empty(found.get("provider_name")).startswith(("openai", "azure")):
                return Signature("openai", value, string_or_empty(found.get("id")))
            return Signature("anthropic", value)
        if isinstance(value := found.get("redactedData"), str):
            return Signature("anthropic", value, is_redacted=True)
        if isinstance(value := found.get("thoughtSignature"), str):
            return Signature("google", value)
        value = found.get("reasoningEncryptedContent")
        if provider in ("openai", "azure") and isinstance(value, str):
            return Signature("openai", value, string_or_empty(found.get("itemId")))
    return None


def _mcp_call(part: Part, message: Message, position: int) -> list[Piece]:
    """A call that OpenAI made itself: call and result in one item."""
    call_id, name = string_or_empty(part.get("id")), string_or_empty(part.get("name"))
    error = part.get("error")
    value = part.get("output") if error is None else error
    return [
        Piece(CALL, part, message, position, call_id=call_id, name=name,
              value=part.get("arguments")),
        Piece(RESULT, part, message, position, call_id=call_id, value=value,
              is_error=error is not None),
    ]  # fmt: skip


_READERS: dict[str, Callable[[Part, Message, int], list[Piece]]] = {
    "mcp_call": _mcp_call,
    "reasoning": _reasoning,
    "redacted_thinking": _reasoning,
    "thinking": _reasoning,
    "tool-call": _call,
    "tool-result": _result,
    "tool_call": _call,
    "tool_result": _result,
    "tool_use": _call,
}


def contents(result: Piece) -> str | list[Piece]:
    """A result's output as text, or as text and media if media is in it. Never blank. The counter
    counts what this returns."""
    value = result.value
    if isinstance(value, str) and not may_hold_media(value):
        return value if value and not value.isspace() else NO_OUTPUT_TEXT
    if value is None or value in ([], {}):
        return NO_OUTPUT_TEXT
    if _is_content(value):
        value = [value]  # as OpenAI has the screenshot of a computer
    if isinstance(value, list) and all(map(_is_content, value)):
        pieces = [made for part in value for made in _content(part, result)]
    else:
        pieces = _output_pieces(value, result)
    if not any(piece.kind == MEDIA for piece in pieces):
        return "\n".join(piece.text for piece in pieces) or NO_OUTPUT_TEXT
    return pieces


def text_and_media(result: Piece) -> tuple[str, list[Piece]]:
    """A result's output for providers whose results hold text only."""
    found = contents(result)
    if isinstance(found, str):
        return found, []
    text = "\n".join(piece.text for piece in found if piece.kind == TEXT)
    return text or MEDIA_TEXT, [piece for piece in found if piece.kind != TEXT]


def _is_content(part: Any) -> bool:
    """Whether a value is a text or a file in the shape of an SDK. Ordinary JSON has such types too,
    as in a list of files."""
    if not isinstance(part, dict) or not isinstance(part.get("type"), str):
        return False
    if isinstance(part.get("text"), str):
        return True
    media = parse_media(_typed(part))
    return media is not None and not (part["type"] == "file" and media.url and not media.mime)


def _content(part: Part, result: Piece) -> list[Piece]:
    text = part.get("text")
    if not isinstance(text, str):
        return _media_or_other(_typed(part), result.message, result.position)
    pieces = _output_pieces(text, result)
    if len(pieces) == 1 and part["type"] == "text" and pieces[0].text == text:
        pieces[0].part = part
    return pieces


def _output_pieces(output: Any, result: Piece) -> list[Piece]:
    """An output of any shape as its text, and the media that was inside it."""
    rest, files = split_media(output)
    text = rest if isinstance(rest, str) else compact(rest)
    message, position = result.message, result.position
    piece = Piece(TEXT, {"type": "text", "text": text}, message, position, text)
    pieces = [piece] if text and not text.isspace() else []
    for file in files:
        pieces += _media_or_other(file, message, position)
    return pieces


def _typed(part: Part) -> Part:
    """Media of a tool's output under the names that media of a message has."""
    typed = {**part, "type": _content_type(part["type"])}
    return {**typed, "mediaType": part["mimeType"]} if "mimeType" in part else typed


def _content_type(part_type: str) -> str:
    """Media in an AI SDK output has names of its own: `image-data`, `file-url` …"""
    return part_type.partition("-")[0] if part_type.endswith(_OUTPUT_MEDIA) else part_type


_OUTPUT_MEDIA = ("-data", "-url", "-id", "-reference")
