"""The one classifier of parts, and the two readings that build on it.

    part = {"type": "tool_use", "id": "a", "name": "search", "input": {}}
    part_kind(part)                 # CALL
    describe_part(part, tokens=9)   # what the window rules need of it
    to_pieces({"parts": [part]})    # what the writers of all formats need of it

A `PartInfo` contains everything that the window rules need from a part, so applying a command
normally parses no message bodies. It depends on its part alone.

A `Piece` has the content of a part in one neutral shape that all formats are written from.
`to_pieces` is the first of the three steps from stored messages to a provider's request.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from context_windows.messages import envelopes
from context_windows.messages.media import MEDIA_TYPES, SPEECH_TYPES, Media, parse_media
from context_windows.messages.shapes import (
    FormatError,
    Message,
    Part,
    object_or_empty,
    provider_options,
    string_or_empty,
)

encode_json = msgspec.json.Encoder().encode
"""Encodes compact JSON, the form in which message bodies, metadata and configurations are
stored."""

TEXT, REASONING, CALL, RESULT, CALL_AND_RESULT, OTHER = range(6)
"""The kinds of part. `CALL_AND_RESULT` is a UI part such as `tool-search {toolCallId, state}`,
which contains the call and, once it has ended, the result. `OTHER` is opaque."""
PROVIDER_SUMMARY, MEDIA, HOSTED, UNSEEN = range(6, 10)
"""Further kinds. `PROVIDER_SUMMARY` is what a provider's own compaction has made of all before it.
`HOSTED` is a call or a result of a tool that the provider ran, in the provider's own shape.
`UNSEEN` is only for the screen: no SDK sends it to a model."""

STEP_START = "step-start"
APPROVAL_REQUEST, APPROVAL_RESPONSE = "tool-approval-request", "tool-approval-response"
"""In model messages of the AI SDK, the question whether a call may run is a call of its own. The
person's response is its result."""

PROGRAM, PROGRAM_OUTPUT = "program", "program_output"
"""Items of OpenAI's responses: code of the model that OpenAI runs, and its result. They are stored
as a call and a result. The calls that the code makes of the app's tools stand between them."""

CLAUDE_TOOL_CHANGES = ("tool_addition", "tool_removal")
TOOL_CHANGES = frozenset({*CLAUDE_TOOL_CHANGES, "additional_tools"})
"""The types of parts that add or remove tools for the rest of a conversation: Claude's blocks, and
OpenAI's item."""


class PartType(NamedTuple):
    """What the parts with one `type` are."""

    kind: int
    id_fields: tuple[str, ...] = ()
    """The first of these members that a part has is the id of its call."""
    name_field: str = ""
    """The member with the name of a call's tool."""


PART_TYPES = {
    "text": PartType(TEXT),
    **dict.fromkeys(("reasoning", "thinking", "redacted_thinking"), PartType(REASONING)),
    "tool_call": PartType(CALL, ("tool_call_id",), "name"),
    "tool-call": PartType(CALL, ("toolCallId",), "toolName"),
    "tool_use": PartType(CALL, ("id",), "name"),
    APPROVAL_REQUEST: PartType(CALL, ("approvalId",), "toolCallId"),
    "tool_result": PartType(RESULT, ("tool_call_id", "tool_use_id")),
    "tool-result": PartType(RESULT, ("toolCallId",)),
    APPROVAL_RESPONSE: PartType(RESULT, ("approvalId",)),
    "dynamic-tool": PartType(CALL_AND_RESULT, ("toolCallId",), "toolName"),
    "mcp_call": PartType(HOSTED, ("id",), "name"),
    **dict.fromkeys(("compaction", "custom"), PartType(PROVIDER_SUMMARY)),
    **dict.fromkeys(MEDIA_TYPES, PartType(MEDIA)),
    STEP_START: PartType(UNSEEN),
}
"""The types with a fixed name. `_type_of` knows the others by their beginning or their end."""

_UI_TOOL = PartType(CALL_AND_RESULT, ("toolCallId",))

OUTPUT_FIELDS = ("output", "content", "result")
"""The fields of a result that may hold its output. A placeholder replaces the first one present."""

REASONING_TEXT_FIELDS = ("text", "thinking", "reasoning", "summary", "content")
"""The fields of reasoning that may hold its text, as a string or in a list of blocks."""

_PLAIN_REASONING_FIELDS = frozenset({"type", "text", "thinking", "state"})
"""Fields of reasoning without anything that a provider needs back, such as a signature."""

NO_OUTPUT = "(no output)"
"""What a blank result reads: providers refuse blank text."""

MARKER_TEXT = "[no result was received for this call]"
"""The text that the store puts in place of a missing result."""

DENIED_TEXT = "Tool call execution denied."
"""The AI SDK's own text for a call that a person refused."""

PLACEHOLDER_TEXT = "[old tool result of message seq {} cleared]"
"""It names its message, so that a model with a tool for it can read it."""
_PLACEHOLDER = re.compile(r"\[old tool result of message seq \d+ cleared\]")

COSTLY_SEQ = 7_390_581_746
"""Stands for the seq while an edit is counted. No real one has more tokens."""


class Compressed(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The output of a result as a window has it."""

    output: bytes
    """As JSON."""
    saved_tokens: int
    """How much more the output of the history cost at its append."""


class PartInfo(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The properties of a part that the window rules use."""

    kind: int
    type: str
    tokens: int
    call_id: str = ""
    """For calls and results."""
    name: str = ""
    """The tool's name; empty for results."""
    ended: bool = False
    """Whether the part has the call's result, and the result is not `running`."""
    fixed: bool = False
    """Whether a result must not be cleared: it reports an error, or the provider ran the tool and
    accepts only its own result."""
    output_tokens: int = 0
    """The share of `tokens` that is the output of a `CALL_AND_RESULT` part."""
    blank: bool = False
    """Whether the part has no content for a model."""
    cut_tokens: tuple[int, ...] = ()
    """The cost of the part at each depth of `cuts`, from 1. Empty if it is never cut."""
    bare_tokens: int = 0
    """The cost of the part `without_media`, or of a text `without_thoughts`; 0 if it has none."""
    compressed: Compressed | None = None
    """If it is there, all costs are those of the compressed part."""
    identifier_tokens: bytes = b""
    """What its identifiers cost in a list, if the leader has counted that; see `identifiers`."""
    sentence_tokens: bytes = b""
    """The same for its sentences; see `notes`."""

    def is_unseen(self) -> bool:
        """Whether a model gets nothing of the part. A blank result reads `NO_OUTPUT` instead."""
        return self.blank and self.kind != RESULT


class Signature(NamedTuple):
    """What a provider needs to recognise its model's reasoning."""

    provider: str
    """anthropic, openai, google or `envelopes.PROVIDER`."""
    value: str
    """Empty if OpenAI keeps the reasoning and only gave its id."""
    id: str = ""
    """OpenAI's id of the reasoning item."""
    is_redacted: bool = False
    """Anthropic's `redacted_thinking`: the value is the reasoning itself, encrypted."""


class Piece(msgspec.Struct, gc=False):
    """A part, or one half of a part that holds a call and its result."""

    kind: int
    """How it is written. That is the kind of its part, but for these cases: a call and its result
    are two pieces, the transcript of sound and a summary in a text part are `TEXT`, and all that
    only one provider or SDK can read is `OTHER`."""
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
    """Its message as it came, if that was in the format of the request: see `formats.turns`."""
    by_other_model: bool = False
    """Whether its message names another model as its writer than the one that gets it."""


# --- what a part is -----------------------------------------------------------------------------


def part_kind(part: Mapping[str, Any]) -> int:
    """The kind of a part."""
    return TEXT if len(part) == 2 and part["type"] == "text" else _type_of(part).kind


def _type_of(part: Mapping[str, Any]) -> PartType:
    name: str = part["type"]
    known = PART_TYPES.get(name)
    # A UI part `tool-NAME` has a `state`, also if the tool is named `call` or `result`.
    if (known is None or "state" in part) and name.startswith("tool-"):
        return _UI_TOOL
    if known is None:
        if name.startswith(("source-", "data-")):
            return PartType(UNSEEN)
        return PartType(HOSTED if name.endswith(("_call", "_tool_use", "_tool_result")) else OTHER)
    if known.kind == PROVIDER_SUMMARY and not summary_provider(part):
        return PartType(OTHER)
    if name == "text" and len(part) > 2 and summary_provider(part):
        return PartType(PROVIDER_SUMMARY)
    return known


def summary_provider(part: Mapping[str, Any]) -> str:
    """anthropic or openai if the part is that provider's summary, else "". Claude's block has no
    content if its compaction failed."""
    match part["type"]:
        case "compaction" if "content" in part:
            return "anthropic" if part["content"] else ""
        case "compaction":
            return "openai"
        case "custom":  # This and the next are the AI SDK's.
            return "openai" if part.get("kind") == "openai.compaction" else ""
        case "text" if part.get("text"):
            options = object_or_empty(provider_options(part).get("anthropic"))
            return "anthropic" if options.get("type") == "compaction" else ""
    return ""


def check_part(part: Mapping[str, Any], field: str = "part") -> None:
    """Refuse a part that the window rules cannot interpret.

    Checks `type`, the text of a text part, and the ids and names of calls and results; all other
    content is free. Raises `FormatError` that names `field`.
    """
    part_type = part.get("type")
    if not isinstance(part_type, str) or not part_type:
        raise FormatError(f"{field}.type must be a non-empty string.", f"{field}.type")
    if part_type == "text":
        if not isinstance(part.get("text"), str):
            raise FormatError(f"{field}.text must be a string.", f"{field}.text")
        return
    spec = _type_of(part)
    if spec.kind not in (CALL, RESULT, CALL_AND_RESULT):
        return
    state = "state" if spec.kind == CALL_AND_RESULT and "state" in part else ""
    for name in (_id_field(part, spec), state, spec.name_field):
        if name and not string_or_empty(part.get(name)):
            raise FormatError(
                f"{field}.{name} must be a non-empty string in a part of type {part_type!r}.",
                f"{field}.{name}",
            )


def _id_field(part: Mapping[str, Any], spec: PartType) -> str:
    for name in spec.id_fields:
        if name in part:
            return name
    return spec.id_fields[0]


def _tool_name(part: Mapping[str, Any], spec: PartType) -> str:
    """The name of the tool that a part calls; "" for a result."""
    name = part["type"].removeprefix("tool-") if spec is _UI_TOOL else part.get(spec.name_field)
    return name if isinstance(name, str) and spec.kind != RESULT else ""


def _outcome(part: Mapping[str, Any], kind: int) -> tuple[Any, bool] | None:
    """The output of a part and whether it is an error. None if the part has no result, or waits for
    it."""
    if kind == RESULT:
        output = part.get(output_field(part))
        if isinstance(output, dict) and part["type"] == "tool-result":
            return _typed_output(output)
        is_error = part.get("is_error") is True or part.get("isError") is True
        return output, is_error or part.get("status") in ("failed", "error")
    if kind == HOSTED:
        error = part.get("error")
        return (part.get("output"), False) if error is None else (error, True)
    state = part.get("state") if kind == CALL_AND_RESULT else None
    if state == "output-available" and part.get("preliminary") is not True:
        return part.get("output"), False
    if state == "output-error":
        return part.get("errorText"), True
    if state == "output-denied" or is_refused(part):
        return object_or_empty(part.get("approval")).get("reason") or DENIED_TEXT, True
    return None


def _typed_output(output: dict[str, Any]) -> tuple[Any, bool]:
    """The output of an AI SDK `tool-result`, and whether it is an error."""
    kind = output.get("type")
    if kind == "execution-denied":
        return output.get("reason") or DENIED_TEXT, True
    if isinstance(kind, str) and "value" in output:
        return output["value"], kind.startswith("error-")
    return output, False


def is_refused(part: Mapping[str, Any]) -> bool:
    """Whether a person has refused the call of a UI part, and the model has not answered yet."""
    is_answered = part.get("state") == "approval-responded"
    return is_answered and object_or_empty(part.get("approval")).get("approved") is False


def envelope_of(piece: Piece) -> str:
    """The body of the envelope that reasoning carries, or ""."""
    signature = piece.signature
    return signature.value if signature and signature.provider == envelopes.PROVIDER else ""


def is_hosted(piece: Piece) -> bool:
    """Whether the provider ran the call itself, so that its result stands in the model's words."""
    return piece.part.get("providerExecuted") is True or piece.part["type"] == "mcp_call"


def reasoning_text(part: Mapping[str, Any]) -> str:
    """The readable text of reasoning; "" if it is all encrypted."""
    for name in REASONING_TEXT_FIELDS:
        value = part.get(name)
        if type(value) is list:
            lines = [line.get("text") for line in value if type(line) is dict]
            value = "\n\n".join([line for line in lines if type(line) is str])
        if value and type(value) is str:
            return value
    return ""


THOUGHTS_ALONE = "text-reasoning"
"""The `PartInfo.type` of a text that has nothing but reasoning in tags."""

_THOUGHTS = re.compile(r"(?as)\s*+(<(think|thinking|reasoning)>.*?</\2>|\[THINK].*?\[/THINK])\s*")


def without_thoughts(text: str) -> str:
    """A text without the reasoning in tags at its beginning, as servers without a reasoning parser
    return it. The opening tag may have been in the prompt. Itself if there is none."""
    if found := _THOUGHTS.match(text):
        return text[found.end() :]
    before, tag, rest = text.partition("\n</think>\n")
    return rest.lstrip("\n") if tag and "<think>" not in before and "```" not in before else text


# --- part infos ---------------------------------------------------------------------------------


def describe_part(part: Mapping[str, Any], tokens: int, output_tokens: int = 0) -> PartInfo:
    """The info of a part that `check_part` accepted. `tokens` is its cost, and `output_tokens` the
    cost of the output alone for a `CALL_AND_RESULT` part."""
    part_type: str = part["type"]
    if part_type == "text":
        text = part["text"]
        kind = TEXT if len(part) == 2 else part_kind(part)
        if text and not without_thoughts(text):
            part_type = THOUGHTS_ALONE
        return PartInfo(kind, part_type, tokens, blank=not text or text.isspace())
    spec = _type_of(part)
    kind = spec.kind
    if kind == REASONING:
        is_blank = part.keys() <= _PLAIN_REASONING_FIELDS and _is_blank_text(reasoning_text(part))
        return PartInfo(kind, part_type, tokens, blank=is_blank)
    if kind not in (CALL, RESULT, CALL_AND_RESULT):
        return PartInfo(kind, part_type, tokens, blank=kind == UNSEEN)
    call_id, name = part[_id_field(part, spec)], _tool_name(part, spec)
    if kind == CALL:
        return PartInfo(kind, part_type, tokens, call_id, name)
    outcome = _outcome(part, kind)
    is_error = outcome is not None and outcome[1]
    fixed = is_error or part.get("providerExecuted") is True or part_type == APPROVAL_RESPONSE
    if kind == RESULT:
        ended, is_blank = part.get("status") != "running", shown_part(part) is not part
        return PartInfo(kind, part_type, tokens, call_id, ended=ended, fixed=fixed, blank=is_blank)
    return PartInfo(
        kind,
        part_type,
        tokens,
        call_id,
        name,
        ended=outcome is not None,
        fixed=fixed,
        output_tokens=min(output_tokens, tokens),
    )


def with_compressed(message: dict[str, Any], parts: Sequence[PartInfo]) -> dict[str, Any]:
    """A decoded message, changed to have the compressed outputs of its `parts`."""
    for part, info in zip(message["parts"], parts, strict=True):
        if info.compressed is not None:
            part[output_field(part)] = msgspec.json.decode(info.compressed.output)
    return message


def saved_tokens(parts: Sequence[PartInfo]) -> int:
    """What compression has saved in a message."""
    return sum([part.compressed.saved_tokens for part in parts if part.compressed is not None])


# --- pieces -------------------------------------------------------------------------------------


def to_pieces(message: Message, blanks: Callable[[Piece], bool] | None = None) -> list[Piece]:
    """The pieces of a message for a model, in order. What is only for the screen (`data-*`,
    `source-*`, `step-start`) is left out. So is blank text, unless `blanks` is true for it."""
    pieces: list[Piece] = []
    after_step = False
    for position, part in enumerate(message["parts"]):
        part_pieces = read_part(part, message, position)
        first = part_pieces[0]
        if first.kind == UNSEEN:
            after_step = after_step or part["type"] == STEP_START
            continue
        has_no_text = first.kind in (TEXT, REASONING) and (not first.text or first.text.isspace())
        if has_no_text and not _is_needed_by_provider(first) and not (blanks and blanks(first)):
            continue
        if after_step:
            first.after_step, after_step = True, False
        pieces += part_pieces
    return pieces


def read_part(part: Part, message: Message, position: int) -> list[Piece]:
    """The piece of the part at a position of a message; two for a call with its result."""
    if part["type"] == "text":
        piece = Piece(TEXT, part, message, position, part["text"])
        if len(part) > 2:
            piece.signature = _signature(part)
        return [piece]
    spec = _type_of(part)
    if spec.id_fields and part["type"] not in (APPROVAL_REQUEST, APPROVAL_RESPONSE):
        return _tool_pieces(part, spec, message, position)
    piece = Piece(spec.kind, part, message, position)
    if spec.kind == REASONING:
        piece.text = reasoning_text(part)
        piece.signature = _signature(part) or _stored_reasoning_id(part)
    elif part["type"] in SPEECH_TYPES and isinstance(transcript := part.get("transcript"), str):
        # Every model reads it, and a provider forgets the sound after an hour.
        piece.kind, piece.text = TEXT, transcript
    elif media := parse_media(part):
        piece.media = media
    elif spec.kind != UNSEEN:
        piece.kind = OTHER
    return [piece]


def text_piece(text: str, message: Message, position: int) -> Piece:
    """A new text that stands at a position of a message."""
    return Piece(TEXT, {"type": "text", "text": text}, message, position, text)


def _tool_pieces(part: Part, spec: PartType, message: Message, position: int) -> list[Piece]:
    """The call of a part, and its result once it has ended."""
    kind, call_id = spec.kind, string_or_empty(part.get(_id_field(part, spec)))
    pieces = []
    if kind != RESULT:
        call = Piece(CALL, part, message, position, call_id=call_id, name=_tool_name(part, spec))
        call.value = part.get("arguments" if kind == HOSTED else "input")
        if call.value is None:
            call.value = part.get("rawInput")
        if len(part) > 4 or kind == CALL_AND_RESULT:
            call.signature = _signature(part)
        pieces.append(call)
    if kind != CALL and (outcome := _outcome(part, kind)):
        result = Piece(RESULT, part, message, position, call_id=call_id)
        result.value, result.is_error = outcome
        if kind == RESULT:
            result.name = string_or_empty(part.get("name") or part.get("toolName"))
        pieces.append(result)
    return pieces


def _is_needed_by_provider(piece: Piece) -> bool:
    """Whether a piece is reasoning that its provider needs back, even without a text."""
    is_named = "id" in piece.part or "reasoning_details" in piece.part
    return piece.kind == REASONING and (piece.signature is not None or is_named)


def _stored_reasoning_id(part: Part) -> Signature | None:
    """What the AI SDK has of reasoning that OpenAI keeps, as it does unless told otherwise."""
    by_provider = provider_options(part)
    found = object_or_empty(by_provider.get("openai") or by_provider.get("azure"))
    item_id = string_or_empty(found.get("itemId"))
    return Signature("openai", "", item_id) if item_id else None


def _signature(part: Part) -> Signature | None:
    if isinstance(signature := part.get("signature"), str) and signature:
        return Signature("anthropic", signature)
    if part["type"] == "redacted_thinking":
        return Signature("anthropic", string_or_empty(part.get("data")), is_redacted=True)
    if isinstance(encrypted := part.get("encrypted_content"), str) and encrypted:
        if encrypted.startswith(envelopes.PREFIX):
            model, body = envelopes.model_and_body(encrypted)
            return Signature(envelopes.PROVIDER, body, model)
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


# --- results as a window has them ---------------------------------------------------------------


def shown_part(part: Mapping[str, Any]) -> Mapping[str, Any]:
    """The part as a window has it: a result without output gets `NO_OUTPUT`, because providers
    refuse blank ones. All other parts are returned as they are."""
    if part_kind(part) != RESULT or part["type"] == APPROVAL_RESPONSE:
        return part
    name = output_field(part)
    output = part.get(name)
    if type(output) is dict and output.get("type") in ("text", "error-text"):
        is_blank = _is_blank_text(output.get("value"))
        return {**part, name: {**output, "value": NO_OUTPUT}} if is_blank else part
    if type(output) is list and (output or name == "content"):
        is_blank = all(
            type(each) is dict and each.get("type") == "text" and _is_blank_text(each.get("text"))
            for each in output
        )
    else:
        is_blank = output is None or _is_blank_text(output)
    return {**part, name: NO_OUTPUT} if is_blank else part


def _is_blank_text(text: object) -> bool:
    return text == "" or (isinstance(text, str) and text.isspace())


def output_field(part: Mapping[str, Any]) -> str:
    """The field of a result that holds its output."""
    for name in OUTPUT_FIELDS:
        if name in part:
            return name
    return "output"


def stored_output(part: Mapping[str, Any]) -> Any:
    """What a result has in its `output_field`, without the AI SDK's wrapper."""
    output: Any = part.get(output_field(part))
    return output.get("value", output) if _has_typed_output(part) else output


def without_output(part: Mapping[str, Any]) -> Part:
    """A result with an empty text in each field that may hold its output or its error."""
    emptied = (*OUTPUT_FIELDS, "errorText")
    return {name: "" if name in emptied else value for name, value in part.items()}


def marker_part(call_id: str) -> Part:
    """The result that stands for a missing one."""
    return {"type": "tool_result", "tool_call_id": call_id, "output": MARKER_TEXT}


def call_and_result(call_id: str, name: str, arguments: Any, output: str) -> tuple[Part, Part]:
    """The parts of a call that no model has made, and of its result."""
    call = {"type": "tool_call", "tool_call_id": call_id, "name": name, "input": arguments}
    return call, {"type": "tool_result", "tool_call_id": call_id, "output": output}


def with_placeholder(part: Mapping[str, Any], seq: int) -> Mapping[str, Any]:
    """A result of message `seq` with `PLACEHOLDER_TEXT` as its output."""
    text = PLACEHOLDER_TEXT.format(seq)
    output = {"type": "text", "value": text} if _has_typed_output(part) else text
    return {**part, output_field(part): output}


def is_placeholder(output: Any) -> bool:
    """Whether a result's output is the text that the store puts in place of a cleared one."""
    return isinstance(output, str) and _PLACEHOLDER.fullmatch(output) is not None


def _has_typed_output(part: Mapping[str, Any]) -> bool:
    """Whether a result wraps its output in `{type, value}`, as the AI SDK's model messages do."""
    is_result = part["type"] == "tool-result" and "state" not in part
    return is_result and type(part.get(output_field(part))) is dict
