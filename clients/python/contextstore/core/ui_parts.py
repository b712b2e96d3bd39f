"""Builds the parts of a UI message from the AI SDK's chunks, as `useChat` does in a browser.

Source: https://ai-sdk.dev/docs/ai-sdk-ui/stream-protocol
"""

from typing import Any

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
_OF_CALLS = "input", "providerExecuted", "title", "toolMetadata"
_OF_RESULTS = "output", "errorText", "preliminary"
_OF_APPROVALS = "approved", "isAutomatic", "signature", "inputSchemaInput"


class UiParts:
    """Applies chunks to the parts of one or more steps."""

    def __init__(self, parts: list[JsonObject]) -> None:
        self.parts = parts
        self._open: dict[tuple[str, Any], JsonObject] = {}
        """The texts that take more deltas, by their kind and id."""

    def text_part(self, chunk: JsonObject) -> JsonObject:
        """Return the part that a chunk about a text or reasoning is for, with its other news."""
        kind, _, event = chunk["type"].partition("-")
        name = kind, chunk.get("id")
        if event == "start" or name not in self._open:
            self._open[name] = {"type": kind, "text": "", "state": "streaming"}
            self.parts.append(self._open[name])
        part = self._open[name]
        part |= _fields(chunk, "providerMetadata")
        if event == "end":
            self._open.pop(name)["state"] = "done"
        return part

    def add_tool_chunk(self, chunk: JsonObject) -> None:
        """Raises `ValueError` if the chunk is about an unknown call."""
        kind = chunk["type"]
        if kind not in _STATES:  # Half of the arguments is of no use to anybody.
            return
        part = self._tool_part(chunk)
        for name in _OF_RESULTS:
            part.pop(name, None)
        part |= _fields(chunk, *_OF_CALLS, *_OF_RESULTS) | {"state": _STATES[kind]}
        if "providerMetadata" in chunk:
            side = "result" if kind.startswith("tool-output") else "call"
            part[f"{side}ProviderMetadata"] = chunk["providerMetadata"]
        if "approvalId" in chunk:
            approval = {"id": chunk["approvalId"], **_fields(chunk, *_OF_APPROVALS)}
            if "reason" in chunk:
                approval["reason" if "approved" in chunk else "requestReason"] = chunk["reason"]
            part["approval"] = part.get("approval", {}) | approval
        if kind == "tool-output-available":
            part.setdefault("output", None)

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


def is_waiting(part: JsonObject) -> bool:
    """Whether a part is a tool call without its final result."""
    has_result = str(part.get("state")).startswith("output-") and not part.get("preliminary")
    return "toolCallId" in part and not has_result


def awaits_approval(part: JsonObject) -> bool:
    return part.get("state") == "approval-requested"


def _is_about(chunk: JsonObject, part: JsonObject) -> bool:
    if "toolCallId" not in chunk:
        return bool(part.get("approval", {}).get("id") == chunk.get("approvalId", ""))
    # Some providers give every call the same id, so a call that has ended takes no new input.
    is_new_call = chunk["type"] in ("tool-input-start", "tool-input-available")
    return part.get("toolCallId") == chunk["toolCallId"] and (is_waiting(part) or not is_new_call)


def _fields(chunk: JsonObject, *names: str) -> JsonObject:
    return {name: chunk[name] for name in names if name in chunk}
