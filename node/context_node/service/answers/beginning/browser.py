"""Limits what a browser may store: its user's text and files, approvals, and results of its tools.

Anyone can send a request, so nothing is copied from it that is not named here. A message could
otherwise be an instruction, pin itself, give its own size, or forge a tool's result. This module is
pure.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

from context_node.service.answers.content import tool_parts
from context_node.service.answers.content.tool_parts import ToolPart
from context_node.service.answers.shared.intents import PageTools
from context_node.state.api.errors import InvalidRequest
from context_node.state.api.turns import Decision
from context_windows.messages.parts import STEP_START
from context_windows.messages.whole_results import files_of
from context_windows.preparation.new_messages import Part

FIELD: Final = "request.message"

_LINKED_FILE: Final = re.compile(r"[^#]{0,4096}[?&]file=([0-9a-f]{64})")

_FIELD_TYPES: Final = {"text": str, "toolCallId": str, "state": str, "approval": dict, "id": str}


def check_shape(message: object) -> dict[str, Any]:
    """Return a page's message, or raise `InvalidRequest` if `useChat` would never send it."""
    if not isinstance(message, dict) or not isinstance(message.get("parts"), list):
        raise _refusal("A message needs an id and parts.")
    if not (message.get("id") and isinstance(message["id"], str)):
        raise _refusal("A message needs an id and parts.")
    for part in message["parts"]:
        if not (isinstance(part, dict) and isinstance(part.get("type"), str)):
            raise _refusal("Each part of a message needs a type.")
        is_text = part["type"] in ("text", "reasoning")
        wrong = [name for name, kind in _FIELD_TYPES.items() if not _has(part, name, kind)]
        if wrong or (is_text and not isinstance(part.get("text"), str)):
            raise _refusal(f"A part of the type {part['type'][:50]!r} has a wrong field.")
    return message


def _has(part: Part, name: str, kind: type) -> bool:
    return part.get(name) is None or isinstance(part[name], kind)


def question_of(message: Mapping[str, Any], context_id: str) -> dict[str, Any]:
    """Return a user's message with only the allowed fields. Raises `InvalidRequest`."""
    if message.get("role") != "user":
        raise _refusal("A page can only send messages of the role user.")
    if not message["parts"]:
        raise _refusal("The message has no parts.")
    parts = [_user_part(part, context_id) for part in message["parts"]]
    return {"id": message["id"], "role": "user", "parts": parts}


def _user_part(part: Part, context_id: str) -> Part:
    kind, url, media_type = part["type"], part.get("url"), part.get("mediaType")
    if kind == "text":
        return {"type": kind, "text": part["text"]}
    if kind.startswith("data-"):  # No model gets it.
        return {name: part[name] for name in ("type", "id", "data") if name in part}
    if not (kind == "file" and isinstance(url, str) and isinstance(media_type, str)):
        raise _refusal("A user's message can only have text, files and data.")
    if linked := _LINKED_FILE.fullmatch(url):  # The page has got this file as a link.
        url = f"/v1/contexts/{context_id}/files/{linked[1]}"
    file = {"type": kind, "mediaType": media_type, "url": url}
    return file | {"filename": part["filename"]} if isinstance(part.get("filename"), str) else file


def decisions_in(sent: Sequence[Part], awaited: Collection[str]) -> list[Decision]:
    """Return what a page's copy of an answer says about the calls that wait for a decision."""
    decisions: dict[str, Decision] = {}
    for tool in tool_parts.among(sent):
        if tool.id in awaited and (decision := _decision(tool)) is not None:
            decisions[tool.id] = decision
    return list(decisions.values())


def check_arguments(sent: Sequence[Part], arguments: Mapping[str, Any]) -> None:
    """Raise `InvalidRequest` if a page approves a call with other than its stored `arguments`."""
    for tool in tool_parts.among(sent):
        if tool.id not in arguments or "input" not in tool.json or not tool.is_approved:
            continue
        stored, shown = map(tool_parts.shown_input, (arguments[tool.id], tool.json["input"]))
        if not _is_same_json(stored, shown):
            raise _refusal(
                "An approval cannot change the arguments of a call. Deny it, and say what to do"
                " instead."
            )


def _is_same_json(stored: Any, sent: Any) -> bool:
    """Whether a value is the same after its way through JavaScript, which has only floats."""
    if isinstance(stored, dict) and isinstance(sent, dict):
        has_same_keys = stored.keys() == sent.keys()
        return has_same_keys and all(_is_same_json(stored[name], sent[name]) for name in sent)
    if isinstance(stored, list) and isinstance(sent, list):
        return len(stored) == len(sent) and all(map(_is_same_json, stored, sent, strict=False))
    if type(stored) in (int, float) and type(sent) in (int, float):
        return float(stored) == float(sent)
    return type(stored) is type(sent) and bool(stored == sent)


def _decision(tool: ToolPart) -> Decision | None:
    if not isinstance(approved := tool.approval.get("approved"), bool):
        return None
    reason = tool.approval.get("reason")
    return Decision(tool.id, approved, reason[:2_000] if isinstance(reason, str) else None)


def continued(stored: Sequence[Part], sent: Sequence[Part], tools: PageTools) -> list[Part]:
    """Return the parts of a stored UI message with the approvals and results that a page has added
    to its copy."""
    by_id = {tool.id: tool for tool in tool_parts.among(sent)}
    parts = []
    for part in stored:
        tool = ToolPart.of(part)
        if tool is not None and tool.is_waiting and tool.id in by_id:
            part = _continued_part(tool, by_id[tool.id], tools)
        parts.append(part)
    return parts


def _continued_part(tool: ToolPart, given: ToolPart, tools: PageTools) -> Part:
    is_same_approval = tool.approval.get("id") == given.approval.get("id")
    if is_same_approval and (decision := _decision(given)) is not None:
        tool = tool.with_decision(decision)
    if not (tool.is_ready and runs_in_page(tool, tools)):
        return tool.json
    ended = {**tool.json, "state": given.state, **files_of(given.json)}
    if given.state == "output-available":
        return {**ended, "output": given.json.get("output")}
    if given.state == "output-error":
        return {**ended, "errorText": str(given.json.get("errorText"))}
    return tool.json


def runs_in_page(tool: ToolPart, tools: PageTools) -> bool:
    """An approved tool runs on the server, unless the app has said that it cannot."""
    if tool.is_hosted or tool.name in tools.of_server:
        return False
    return tool.name in tools.of_page or "approval" not in tool.json


def asks_next_step(stored: Sequence[Part], sent: Sequence[Part]) -> bool:
    """Whether all calls of an answer's last step are settled, in the store and on the page."""
    shown = {tool.id: tool.state for tool in last_calls(sent)}
    last = last_calls(stored)
    return bool(last) and all(tool.is_settled and shown.get(tool.id) == tool.state for tool in last)


def last_calls(parts: Sequence[Part]) -> list[ToolPart]:
    """Return the tool parts of the last step that has any content."""
    step: list[ToolPart] = []
    is_over = False
    for part in parts:
        if part["type"] == STEP_START:
            is_over = True
            continue
        if is_over:
            step, is_over = [], False
        if (tool := ToolPart.of(part)) is None or not (tool.id and tool.state):
            continue
        if not (tool.is_hosted and "output" in part):
            step.append(tool)
    return step


def _refusal(text: str) -> InvalidRequest:
    return InvalidRequest(text, field=FIELD)
