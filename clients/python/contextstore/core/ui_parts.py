"""Builds a UI message from the AI SDK's chunks, as `useChat` does in a browser.

The SDK's own reader decides what is right: tests/clients/ui_chunk_cases.json runs through both.

Source: https://ai-sdk.dev/docs/ai-sdk-ui/stream-protocol
"""

from contextlib import suppress
from typing import Any

from contextstore.core.errors import TOOL_FAILED, was_marked
from contextstore.core.exchange import logger
from contextstore.core.messages import JsonObject

STEP_START = {"type": "step-start"}

_STATES = {
    "tool-input-start": "input-streaming",
    "tool-input-available": "input-available",
    "tool-input-error": "output-error",
    "tool-approval-request": "approval-requested",
    "tool-approval-response": "approval-responded",
    "tool-output-available": "output-available",
    "tool-output-error": "output-error",
    "tool-output-denied": "output-denied",
}
_OF_CALLS = "providerExecuted", "title", "toolMetadata", "inputEncoding"
_OF_ONE_STATE = "output", "errorText", "preliminary", "rawInput", "inputEncoding"
"""The fields of a tool part that its next input or output removes."""


class UiParts:
    """Applies chunks to the parts of one or more steps. The methods raise `ValueError` for a chunk
    about a text or a call that has not begun."""

    def __init__(self, parts: list[JsonObject]) -> None:
        self.parts = parts
        self._metadata: JsonObject = {}
        self._open: dict[tuple[str, Any], JsonObject] = {}
        """The texts that take more deltas, by their kind and id."""

    @property
    def has_open_text(self) -> bool:
        return bool(self._open)

    def merged_metadata(self, news: Any) -> JsonObject:
        """Merge a chunk's metadata into that of all earlier steps. Returns the changed fields."""
        if not isinstance(news, dict):
            return {}
        self._metadata = _merged(self._metadata, news)
        return {name: self._metadata[name] for name in news}

    def text_part(self, chunk: JsonObject) -> JsonObject:
        """Return the part that a chunk about a text or reasoning is for, with its other news."""
        kind, _, event = chunk["type"].partition("-")
        name = kind, chunk.get("id")
        if event == "start":
            named = _fields(chunk, "id") if kind == "reasoning" else {}
            self._open[name] = {"type": kind, **named, "text": "", "state": "streaming"}
            self.parts.append(self._open[name])
        elif name not in self._open:
            raise ValueError(f"A chunk {chunk['type']} needs a {kind}-start with its id before it.")
        part = self._open[name]
        part |= _fields(chunk, "providerMetadata", "citations")
        if event == "end":
            self._open.pop(name)["state"] = "done"
        return part

    def add_tool_chunk(self, chunk: JsonObject) -> None:
        kind, part = chunk["type"], self._tool_part(chunk)
        if kind == "tool-input-delta":
            part["rawInput"] = part.get("rawInput", "") + chunk["inputTextDelta"]
            return
        part["state"] = _STATES[kind]
        if kind == "tool-approval-request":
            part["approval"] = _requested_approval(chunk)
        elif kind == "tool-approval-response":
            part["approval"] = part["approval"] | _fields(chunk, "approved", "reason")
        elif kind != "tool-output-denied":
            _update_call(part, chunk)
        part |= _fields(chunk, *_OF_CALLS)
        if chunk.get("providerMetadata") is not None:
            side = "result" if part["state"].startswith("output-") else "call"
            part[f"{side}ProviderMetadata"] = chunk["providerMetadata"]

    def _tool_part(self, chunk: JsonObject) -> JsonObject:
        id = chunk.get("toolCallId")
        for part in reversed(self.parts):
            if _is_about(chunk, part):
                return part
        if "toolName" not in chunk:
            raise ValueError(f"A chunk {chunk['type']} names the call {id!r}, which has not begun.")
        part = {"type": f"tool-{chunk['toolName']}", "toolCallId": id}
        if chunk.get("dynamic"):
            part |= {"type": "dynamic-tool", "toolName": chunk["toolName"]}
        self.parts.append(part)
        return part

    def end_texts(self) -> None:
        while self._open:
            self._open.popitem()[1]["state"] = "done"

    def reset_step(self) -> None:
        """Remove what the newest step has, because it is tried again."""
        self._open.clear()
        while self.parts and self.parts[-1] != STEP_START:
            self.parts.pop()


def is_tool_part(part: JsonObject) -> bool:
    return "toolCallId" in part


def is_waiting(part: JsonObject) -> bool:
    """Whether a part is a tool call without its final result."""
    has_result = str(part.get("state")).startswith("output-") and not part.get("preliminary")
    return is_tool_part(part) and not has_result


def awaits_approval(part: JsonObject) -> bool:
    return part.get("state") == "approval-requested"


def is_approved(part: JsonObject) -> bool:
    """Whether a person has approved a call that the app has to run, and that has no result yet."""
    is_decided = part.get("state") == "approval-responded" and not part.get("providerExecuted")
    return is_decided and part.get("approval", {}).get("approved") is True


def with_denial(part: JsonObject) -> JsonObject:
    """Return a part in its last state, if a person has denied its call."""
    is_denied = is_tool_part(part) and part.get("approval", {}).get("approved") is False
    return {**part, "state": "output-denied"} if is_denied else part


def with_partial_input(part: JsonObject) -> JsonObject:
    """Return a part with what can be read of arguments that have broken off. Reading them at each
    delta would take their size squared."""
    if "rawInput" not in part or "input" in part:
        return part
    if part.get("inputEncoding") == "text":
        return {**part, "input": part["rawInput"]}
    import jiter  # Few answers need it, so it does not slow the client's import.

    with suppress(ValueError):
        text = part["rawInput"].encode()
        return {**part, "input": jiter.from_json(text, partial_mode="trailing-strings")}
    return part


def _update_call(part: JsonObject, chunk: JsonObject) -> None:
    """Give a tool part the input or the output of a chunk."""
    kind = chunk["type"]
    if kind.startswith("tool-output"):
        part |= with_partial_input(part)
    elif "input" in chunk:
        part["input"] = chunk["input"]
    else:
        part.pop("input", None)
    for name in _OF_ONE_STATE:
        if (name, kind) != ("rawInput", "tool-output-error"):
            part.pop(name, None)
    part |= _fields(chunk, "errorText", "preliminary")
    # A provider needs the results of its own tools back as they were.
    is_exception = kind == "tool-output-error" and not chunk.get("providerExecuted")
    if is_exception and not was_marked(chunk.get("errorText")):
        logger.error("A tool has failed inside a framework: %s", chunk.get("errorText"))
        part["errorText"] = TOOL_FAILED
    if kind == "tool-output-available":
        part["output"] = chunk.get("output")


def _requested_approval(chunk: JsonObject) -> JsonObject:
    approval = {
        "id": chunk["approvalId"],
        "descriptor": chunk.get("approvalDescriptor"),
        "requestReason": chunk.get("reason"),
        "isAutomatic": chunk.get("isAutomatic") or None,
    }
    return _fields(approval, *approval) | _fields(chunk, "signature", "inputSchemaInput")


def _is_about(chunk: JsonObject, part: JsonObject) -> bool:
    if "toolCallId" not in chunk:
        return bool(part.get("approval", {}).get("id") == chunk.get("approvalId", ""))
    # Some providers give every call the same id, so a call that has ended takes no new input.
    is_new_call = chunk["type"].startswith("tool-input") and "toolName" in chunk
    return part.get("toolCallId") == chunk["toolCallId"] and (is_waiting(part) or not is_new_call)


def _merged(old: JsonObject, new: JsonObject) -> JsonObject:
    merged = old | new
    for name, value in new.items():
        if isinstance(value, dict) and isinstance(old.get(name), dict):
            merged[name] = _merged(old[name], value)
    return merged


def _fields(chunk: JsonObject, *names: str) -> JsonObject:
    return {name: chunk[name] for name in names if chunk.get(name) is not None}
