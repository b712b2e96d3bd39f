"""Classifies parts: calls, results, reasoning, text, summaries of providers, and opaque parts.

A `Mark` contains everything that the window rules need from a part, so applying a command normally
parses no message bodies. A mark depends on its part alone.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from context_node.messages.shapes import FormatError, object_or_empty

encode_json = msgspec.json.Encoder().encode
"""Encodes compact JSON, the form in which message bodies, metadata and configurations are
stored."""

TEXT, REASONING, CALL, RESULT, CALL_AND_RESULT, OTHER, PROVIDER_SUMMARY = range(7)
"""The kinds of part. `CALL_AND_RESULT` is a UI part such as `tool-search {toolCallId, state}`,
which contains the call and, once it has ended, the result. `PROVIDER_SUMMARY` is what a provider's
own compaction has made of all before it."""

REASONING_TYPES = frozenset({"reasoning", "thinking", "redacted_thinking"})
SUMMARY_TYPES = frozenset({"compaction", "custom"})
"""The types, other than text, that may be a provider's summary."""
UNSEEN_TYPES = ("step-start", "source-", "data-")
"""Prefixes of the types that no SDK sends to a model."""

_REASONING_TEXT_FIELDS = frozenset({"type", "text", "thinking", "state"})
"""Fields of reasoning without anything that a provider needs back, such as a signature."""

NO_OUTPUT = "(no output)"

PLACEHOLDER_TEXT = "[old tool result of message seq {} cleared]"
SHORTENED_TEXT = "[old tool input of message seq {} cleared]"
"""Both name their message, so that a model with a tool for it can read it."""

COSTLY_SEQ = 7_390_581_746
"""Stands for the seq while an edit is counted. No real one has more tokens."""

ARGUMENT_CHARS_MAX = 200
"""Longer strings in the arguments of a call are replaced if its arguments are shortened."""

ENDED_STATES = frozenset({"output-available", "output-error", "output-denied"})
ERROR_STATES = frozenset({"output-error", "output-denied"})
ERROR_OUTPUTS = frozenset({"error-text", "error-json"})

_CALL_FIELDS = {
    "tool_call": ("tool_call_id", "name"),
    "tool-call": ("toolCallId", "toolName"),
    "tool_use": ("id", "name"),
    # In model messages of the AI SDK, the question whether a call may run is a call of its own. The
    # person's response is its result.
    "tool-approval-request": ("approvalId", "toolCallId"),
}
_APPROVAL_RESPONSE = "tool-approval-response"
_RESULT_FIELDS = {
    "tool_result": ("tool_call_id", "tool_use_id"),
    "tool-result": ("toolCallId",),
    _APPROVAL_RESPONSE: ("approvalId",),
}


class Compressed(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The output of a result as a window has it."""

    output: bytes
    """As JSON."""
    saved_tokens: int
    """How much more the output of the history cost at its append."""


class Mark(msgspec.Struct, frozen=True, gc=False, array_like=True):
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
    argument_tokens: int = 0
    """The share of `tokens` that shortening the arguments of a call saves."""
    cut_tokens: tuple[int, ...] = ()
    """The cost of the part at each depth of `cuts`, from 1. Empty if it is never cut."""
    bare_tokens: int = 0
    """The cost of the part `without_media`; 0 if it has none."""
    compressed: Compressed | None = None
    """If it is there, all costs are those of the compressed part."""
    identifier_tokens: bytes = b""
    """What its identifiers cost in a list, if the leader has counted that; see `identifiers`."""

    def is_unseen(self) -> bool:
        """Whether a model gets nothing of the part. A blank result reads `NO_OUTPUT` instead."""
        return self.blank and self.kind != RESULT


def part_kind(part: Mapping[str, Any]) -> int:
    """The kind of a part. A UI part `tool-NAME` has a `state`, also if the tool is named `call`."""
    part_type: str = part["type"]
    if part_type == "text":
        return PROVIDER_SUMMARY if len(part) > 2 and summary_provider(part) else TEXT
    if part_type in SUMMARY_TYPES:
        return PROVIDER_SUMMARY if summary_provider(part) else OTHER
    if part_type.startswith("tool-") and "state" in part:
        return CALL_AND_RESULT
    if part_type in _CALL_FIELDS:
        return CALL
    if part_type in _RESULT_FIELDS:
        return RESULT
    if part_type in REASONING_TYPES:
        return REASONING
    if part_type == "dynamic-tool" or part_type.startswith("tool-"):
        return CALL_AND_RESULT
    return OTHER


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
        case "text" if len(part) > 2 and part["text"]:
            options = object_or_empty(part.get("providerMetadata") or part.get("providerOptions"))
            is_block = object_or_empty(options.get("anthropic")).get("type") == "compaction"
            return "anthropic" if is_block else ""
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
    kind = part_kind(part)
    if kind == CALL:
        id_field, name_field = _CALL_FIELDS[part_type]
        _need_string(part, id_field, field)
        _need_string(part, name_field, field)
    elif kind == RESULT:
        fields = _RESULT_FIELDS[part_type]
        present = next((name for name in fields if name in part), fields[0])
        _need_string(part, present, field)
    elif kind == CALL_AND_RESULT:
        _need_string(part, "toolCallId", field)
        if "state" in part:
            _need_string(part, "state", field)
        if part_type == "dynamic-tool":
            _need_string(part, "toolName", field)


def _need_string(part: Mapping[str, Any], name: str, field: str) -> None:
    value = part.get(name)
    if not isinstance(value, str) or not value:
        raise FormatError(
            f"{field}.{name} must be a non-empty string in a part of type {part['type']!r}.",
            f"{field}.{name}",
        )


def mark_part(
    part: Mapping[str, Any], tokens: int, output_tokens: int = 0, argument_tokens: int = 0
) -> Mark:
    """The mark of a part that `check_part` accepted. `tokens` is its cost, `output_tokens` the cost
    of the output alone for a `CALL_AND_RESULT` part, and `argument_tokens` what shortening the
    arguments of a call saves."""
    part_type: str = part["type"]
    if part_type == "text":
        text = part["text"]
        kind = TEXT if len(part) == 2 else part_kind(part)
        return Mark(kind, "text", tokens, blank=not text or text.isspace())
    kind = part_kind(part)
    if kind == CALL:
        id_field, name_field = _CALL_FIELDS[part_type]
        return Mark(
            CALL,
            part_type,
            tokens,
            part[id_field],
            part[name_field],
            argument_tokens=min(argument_tokens, tokens),
        )
    if kind == RESULT:
        call_id = next(part[name] for name in _RESULT_FIELDS[part_type] if name in part)
        ended = part.get("status") != "running"
        return Mark(
            RESULT,
            part_type,
            tokens,
            call_id,
            ended=ended,
            fixed=_is_fixed(part),
            blank=shown_part(part) is not part,
        )
    if kind == CALL_AND_RESULT:
        state = part.get("state")
        name = part["toolName"] if part_type == "dynamic-tool" else part_type[len("tool-") :]
        is_denied = is_refused(part)
        ended = is_denied or (state in ENDED_STATES and part.get("preliminary") is not True)
        return Mark(
            kind,
            part_type,
            tokens,
            part["toolCallId"],
            name,
            ended,
            is_denied or state in ERROR_STATES or part.get("providerExecuted") is True,
            min(output_tokens, tokens),
            argument_tokens=min(argument_tokens, tokens - min(output_tokens, tokens)),
        )
    if kind == REASONING:
        has_text_alone = part.keys() <= _REASONING_TEXT_FIELDS
        text = part.get("text", part.get("thinking", ""))
        return Mark(kind, part_type, tokens, blank=has_text_alone and _is_blank_text(text))
    return Mark(kind, part_type, tokens, blank=part_type.startswith(UNSEEN_TYPES))


def is_refused(part: Mapping[str, Any]) -> bool:
    """Whether a person has refused the call of a UI part, and the model has not answered yet."""
    if part.get("state") != "approval-responded":
        return False
    approval = part.get("approval")
    return type(approval) is dict and approval.get("approved") is False


def _is_blank_text(text: object) -> bool:
    return text == "" or (isinstance(text, str) and text.isspace())


def shown_part(part: Mapping[str, Any]) -> Mapping[str, Any]:
    """The part as a window has it: a result without output gets `NO_OUTPUT`, because providers
    refuse blank ones. All other parts are returned as they are."""
    if part_kind(part) != RESULT or part["type"] == _APPROVAL_RESPONSE:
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


def output_field(part: Mapping[str, Any]) -> str:
    """The field of a result that holds its output."""
    return next((field for field in OUTPUT_FIELDS if field in part), "output")


def has_typed_output(part: Mapping[str, Any]) -> bool:
    """Whether a result wraps its output in `{type, value}`, as the AI SDK's model messages do."""
    is_result = part["type"] == "tool-result" and "state" not in part
    return is_result and type(part.get(output_field(part))) is dict


def with_compressed(message: dict[str, Any], marks: Sequence[Mark]) -> dict[str, Any]:
    """A decoded message, changed to have the compressed outputs of its `marks`."""
    for part, mark in zip(message["parts"], marks, strict=True):
        if mark.compressed is not None:
            part[output_field(part)] = msgspec.json.decode(mark.compressed.output)
    return message


def saved_tokens(marks: Sequence[Mark]) -> int:
    """What compression has saved in a message."""
    return sum([mark.compressed.saved_tokens for mark in marks if mark.compressed is not None])


def with_short_arguments(part: Mapping[str, Any], seq: int = COSTLY_SEQ) -> Mapping[str, Any]:
    """A call of message `seq` with `SHORTENED_TEXT` in place of each long string of its arguments,
    so that they still fit the tool's schema. The part itself if there is none."""
    if part_kind(part) not in (CALL, CALL_AND_RESULT):
        return part
    value = part.get("input")
    short = _with_short_strings(value, SHORTENED_TEXT.format(seq))
    return part if short is value else {**part, "input": short}


def _with_short_strings(value: Any, text: str) -> Any:
    if type(value) is str:
        return text if len(value) > ARGUMENT_CHARS_MAX else value
    if type(value) is dict:
        members = {name: _with_short_strings(each, text) for name, each in value.items()}
        return members if any(members[name] is not value[name] for name in value) else value
    if type(value) is list:
        each = [_with_short_strings(one, text) for one in value]
        return each if any(a is not b for a, b in zip(each, value, strict=True)) else value
    return value


def _is_fixed(part: Mapping[str, Any]) -> bool:
    if part.get("is_error") is True or part.get("isError") is True:
        return True
    if part.get("providerExecuted") is True or part["type"] == _APPROVAL_RESPONSE:
        return True
    output = part.get("output")
    return isinstance(output, dict) and output.get("type") in ERROR_OUTPUTS


OUTPUT_FIELDS = ("output", "content", "result")
"""The fields of a result that may hold its output. A placeholder replaces the first one present."""
