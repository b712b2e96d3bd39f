"""Decides what a model's response means: whether it ends its turn, and which of its calls may run.

A call runs only if the response has ended well and the call's arguments are whole. Clients pass the
provider's finish reasons on unread, so this is the only place that knows them. This module is pure.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from context_node.service.answers.content import calls, marks, tool_parts
from context_node.service.answers.content.messages import stays_open
from context_node.service.answers.content.tool_parts import ToolPart
from context_node.state.api.answers import Ending
from context_node.state.api.marks import CAUSE
from context_windows.formats.reading.abandoned_blocks import INCOMPLETE, declined_ids
from context_windows.messages import parts as kinds
from context_windows.preparation.new_messages import NewMessage, Part

Meaning = Literal["failed", "length", "more", "done", "calls"]
"""What a finish reason says. With `more`, the provider wants to be called again. With `calls`, the
model is done, and its response must have a tool call."""

FINISH_REASONS: Final[dict[Meaning, dict[str, str]]] = {
    "failed": {
        "OpenAI": "content_filter",
        "OpenAI's Responses": "failed cancelled in_progress queued steered"
        " reasoning_deadline_exceeded",
        "Anthropic": "refusal schema_enforcement_failed server_timeout",
        "Gemini": "safety recitation language blocklist prohibited_content spii model_armor"
        " malformed_function_call unexpected_tool_call too_many_tool_calls malformed_response"
        " missing_thought_signature image_safety image_prohibited_content image_recitation"
        " image_other no_image jailbreak escalation pup_limited_disabled other"
        " finish_reason_unspecified blocked_reason_unspecified",
        "Bedrock": "content_filtered guardrail_intervened malformed_model_output"
        " malformed_tool_use",
        "Mistral, OpenRouter and the AI SDK": "error",
        "The AI SDK": "interrupted",
        "DeepSeek": "insufficient_system_resource",
        "Z.ai": "sensitive network_error",
        "Cohere": "error_toxic timeout",
        "vLLM": "abort",
    },
    "length": {
        "OpenAI": "length",
        "OpenAI's Responses": "max_output_tokens max_messages incomplete",
        "Gemini": "continuation",
        "Anthropic, Gemini and Bedrock": "max_tokens model_context_window_exceeded",
        "Mistral": "model_length",
        "Cohere": "error_limit",
    },
    "more": {"Anthropic": "pause_turn compaction"},
    "done": {
        "OpenAI": "stop",
        "OpenAI's Responses": "completed",
        "Anthropic and Bedrock": "end_turn stop_sequence",
        "Cohere": "complete",
        "Together and Hugging Face": "eos eos_token",
    },
    "calls": {
        "OpenAI": "tool_calls function_call",
        "Anthropic and Bedrock": "tool_use",
        "Cohere": "tool_call",
    },
}
"""The providers' words, in lower case and with underscores, the worst meaning first.

Sources: `finish_reason` of OpenAI's chat completion object, and `status` and `incomplete_details`
of its response object; Anthropic's page "Handling stop reasons"; `FinishReason` and `BlockReason`
of the Gemini API; `stopReason` of Bedrock's Converse; and the references of the others' chat APIs.
"""

_WORDS: Final = {
    meaning: frozenset(" ".join(by_provider.values()).split())
    for meaning, by_provider in FINISH_REASONS.items()
}

_VAGUE: Final = "other", "FINISH_REASON_UNSPECIFIED", "BLOCKED_REASON_UNSPECIFIED"
"""These count only if they come alone. The AI SDK has `other` for each word that it does not know,
such as `compaction`, and gives that word too. Gemini's own `OTHER` is a failure."""

FINISH_REASON: Final = "finish_reason"
"""The metadata field that keeps the provider's word, if it says more than the ending."""

_CALL_KINDS: Final = kinds.CALL, kinds.CALL_AND_RESULT, kinds.HOSTED

_NO_JSON: Final = "This call was not run, because its arguments are no JSON object."


@dataclass(frozen=True, slots=True)
class Verdict:
    """What the node stores for a response, and what becomes of the turn."""

    messages: list[NewMessage]
    ending: Ending | None = None
    """None if the turn goes on, with the response's calls or with another call of the model."""
    is_rejected: bool = False
    """Whether none of the response's calls may run."""


def judge(
    messages: Sequence[NewMessage],
    reasons: Sequence[str],
    taken: Collection[str],
    asked: Collection[str] = (),
) -> Verdict:
    """Return the verdict on a writer's messages.

    Args:
        messages: The model's output, tool results, or both.
        reasons: The provider's finish reasons. A gateway gives its own and the original one.
        taken: The ids of the turn's earlier calls that have no result yet.
        asked: The ids of earlier calls that a person may still send a decision about.
    """
    repair = _Repair({*taken}, asked)
    messages = [repair.message(message) for message in messages]
    if messages[-1].role != "assistant":
        return Verdict([*messages, *repair.results])

    meaning, word = _meaning(reasons)
    if meaning == "done":
        messages = _with_reasoning_first(messages)
    last = messages[-1]
    parts = [part for message in messages for part in message.parts]
    if meaning == "calls":
        # A writer that passes on only the streamed text has lost the calls.
        has_any_call = any(kinds.part_kind(part) in _CALL_KINDS for part in parts)
        meaning = "done" if has_any_call or declined_ids(parts) else "failed"
    has_calls = bool(calls.open_calls((), parts) or tool_parts.waiting_ids(last.parts))
    is_incomplete = meaning != "more" and last.metadata.get(INCOMPLETE) is True
    ending: Ending | None = None
    if meaning in ("failed", "length"):
        ending = meaning
    elif repair.is_cut or is_incomplete or (reasons and _has_cut_tool_part(last)):
        ending = "length"
    elif meaning is None and word:
        # Providers add words for new ways to fail. The text stays, and its user can retry.
        ending = "failed"
    if word and meaning != "done" and word not in (ending, "error"):
        messages[-1] = marks.with_fields(last, {FINISH_REASON: word})
    elif word and ending == "failed":  # The word tells a user nothing, but it tells who has failed.
        cause = f"The model's provider has ended the answer with the finish reason {word}."
        messages[-1] = marks.with_fields(last, {CAUSE: cause})
    if ending is not None:
        return Verdict(messages, ending, is_rejected=True)

    if has_calls or meaning == "more" or stays_open(last):
        return Verdict([*messages, *repair.results])
    if not word and last.parts and kinds.is_interim(last.parts[-1]):
        return Verdict(messages)
    return Verdict(messages, "completed")


def stored_ids(named: Sequence[str], sent: Sequence[NewMessage], verdict: Verdict) -> list[str]:
    """Return the ids that the calls `named` have in a verdict on the messages `sent`. A writer that
    names calls together with their message knows only the model's ids."""
    renamed: dict[str, str] = {}
    for old, new in zip(_call_ids(sent), _call_ids(verdict.messages), strict=True):
        renamed.setdefault(old, new)
    return [renamed.get(id, id) for id in named]


def _call_ids(messages: Sequence[NewMessage]) -> list[str]:
    return [calls.call_id(part) for each in messages for part in each.parts if calls.is_call(part)]


def _meaning(reasons: Sequence[str]) -> tuple[Meaning | None, str]:
    """Return the worst meaning among the reasons, and the word that has it. The meaning is None if
    all words are unknown, and the word is "" if there is none."""
    reasons = [reason for reason in reasons if reason not in _VAGUE] or reasons
    for meaning, words in _WORDS.items():
        for reason in reasons:
            if reason.lower().replace("-", "_") in words:
                return meaning, reason
    return None, reasons[0] if reasons else ""


def _with_reasoning_first(messages: list[NewMessage]) -> list[NewMessage]:
    """Move the only reasoning of a finished response from its end to its start.

    OpenRouter's Responses API lists it last. There it would seem to have led to nothing, and no
    window would have its signature.
    """
    *said, last = messages
    is_reasoning = [
        all(kinds.part_kind(part) == kinds.REASONING for part in each.parts) for each in messages
    ]
    is_one_response = all(each.role == "assistant" for each in said)
    is_late = is_one_response and is_reasoning[-1] and not any(is_reasoning[:-1])
    return [last, *said] if is_late else messages


@dataclass(slots=True)
class _Repair:
    """Gives each call of a response its own id, and arguments that every provider accepts back."""

    open_ids: set[str]
    asked_ids: Collection[str]
    results: list[NewMessage] = field(default_factory=list)
    """For the calls whose arguments are no JSON. The model reads them, and can try again."""
    is_cut: bool = False

    def message(self, message: NewMessage) -> NewMessage:
        parts: list[Part] = []
        broken: dict[str, str] = {}
        for part in message.parts:
            for id in calls.result_ids([part]):
                part = self._for_open_call(part, id)
            if calls.is_call(part):
                part = self._with_own_id(part)
                part = self._with_object(part, broken)
            if (tool := ToolPart.of(part)) is not None and tool.awaits_approval:
                part = self._with_own_approval(tool)
            parts.append(part)
        if parts == list(message.parts):
            return message
        repaired = replace(message, parts=parts)
        return marks.with_fields(repaired, {"broken_arguments": broken}) if broken else repaired

    def _for_open_call(self, result: Part, id: str) -> Part:
        """A framework that runs its own tools does not know that a call has got another id."""
        parted = [(each, *each.rpartition("-")) for each in self.open_ids]
        renamed = [each for each, first, _, number in parted if first == id and number.isdecimal()]
        own = id if id in self.open_ids else min(renamed, key=lambda at: (len(at), at), default=id)
        self.open_ids.discard(own)
        return result if own == id else kinds.with_call_id(result, own)

    def _with_own_id(self, part: Part) -> Part:
        id = calls.call_id(part)
        taken = {*self.open_ids, *self.asked_ids}
        if id in taken:
            part = kinds.with_call_id(part, _numbered(id, taken))
        self.open_ids.add(calls.call_id(part))
        return part

    def _with_own_approval(self, tool: ToolPart) -> Part:
        """A tool part keeps its call's id, under which its writer and its pages know it already."""
        id = tool.approval_id
        if id not in self.asked_ids:
            return tool.json
        approval = {"originalId": id, **tool.approval, "id": _numbered(id, self.asked_ids)}
        return {**tool.json, "approval": approval}

    def _with_object(self, part: Part, broken: dict[str, str]) -> Part:
        """Return a call with an object as its arguments. Any other text is noted in `broken`."""
        text = "" if part.get("input") is None else part["input"]
        # The input of a custom tool is free text.
        has_json = part["type"] in ("tool_call", "tool_use") and not part.get("custom")
        if not has_json or not isinstance(text, str):
            return part
        try:
            arguments = msgspec.json.decode(text.strip() or "{}", type=dict[str, object] | None)
        except msgspec.DecodeError, RecursionError:
            arguments = None
            broken[calls.call_id(part)] = text[:1_000]
            self.is_cut |= _is_cut(text)
            self.results.append(calls.result_for(calls.call_id(part), "rejected", _NO_JSON))
        return {**part, "input": arguments or {}}


def _numbered(id: str, taken: Collection[str]) -> str:
    """Return the first of `ID-2`, `ID-3` and so on that is not taken."""
    candidates = (f"{id}-{number}" for number in count(2))
    return next(each for each in candidates if each not in taken)


def _has_cut_tool_part(message: NewMessage) -> bool:
    """Whether the last step of a UI message has a call whose arguments the AI SDK could not read,
    because they break off."""
    for part in reversed(message.parts):
        if part["type"] == kinds.STEP_START:
            break
        text = part.get("rawInput", part.get("input"))
        if part.get("state") == "output-error" and isinstance(text, str) and _is_cut(text):
            return True
    return False


def _is_cut(text: str) -> bool:
    """Whether a text is the beginning of a JSON object."""
    try:
        msgspec.json.decode(text)
    except msgspec.DecodeError as error:
        return text.lstrip().startswith("{") and "truncated" in str(error)
    except RecursionError:
        return False
    return False


def written_parts(parts: Sequence[Part]) -> list[Part]:
    """Return only what the model itself has written."""
    return [_call_alone(part) for part in parts if _is_written(part)]


def _is_written(part: Part) -> bool:
    """The AI SDK keeps a provider's events as `custom` parts, such as the start of a response."""
    is_event = part["type"] == "custom" and not kinds.summary_provider(part)
    return not is_event and kinds.part_kind(part) != kinds.RESULT


def _call_alone(part: Part) -> Part:
    """A tool part has its result too, which the model has not written."""
    if ToolPart.of(part) is None:
        return part
    kept = {
        name: part[name] for name in ("type", "toolCallId", "toolName", "input") if name in part
    }
    return kept | {"state": "output-available", "output": ""}
