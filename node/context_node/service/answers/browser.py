"""Limits what a browser may store: its user's text and files, approvals, and results of its tools.

Anyone can send a request, so nothing is copied from it that is not named here. A message could
otherwise be an instruction, pin itself, give its own size, or forge a tool's result. This module is
pure.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

from context_node.service.answers import calls, marks
from context_node.state.api.answers import ENDING, ERROR, LEASE, STORED, UNFINISHED
from context_node.state.api.errors import InvalidRequest
from context_node.state.api.turns import Decision, PageRequest
from context_windows.messages import parts as kinds
from context_windows.preparation.new_messages import Part

FIELD: Final = "request.message"

_RESERVED: Final = frozenset(
    {*marks.OF_TURN, calls.OUTCOMES, ENDING, ERROR, LEASE, STORED, UNFINISHED, "marker"}
)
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
    question = {"id": message["id"], "role": "user", "parts": parts}
    metadata = message.get("metadata")
    if isinstance(metadata, dict):
        metadata = {name: each for name, each in metadata.items() if name not in _RESERVED} or None
    return question if metadata is None else {**question, "metadata": metadata}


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
    for part in sent:
        if part["toolCallId"] in awaited and (decision := _decision(part)) is not None:
            decisions[decision.call_id] = decision
    return list(decisions.values())


def _decision(part: Part) -> Decision | None:
    approval = part.get("approval") or {}
    if not isinstance(approved := approval.get("approved"), bool):
        return None
    reason = approval.get("reason")
    return Decision(
        part["toolCallId"], approved, reason[:2_000] if isinstance(reason, str) else None
    )


def continued(stored: Sequence[Part], sent: Sequence[Part], request: PageRequest) -> list[Part]:
    """Return the parts of a stored UI message with the approvals and results that a page has added
    to its copy."""
    by_id = {part.get("toolCallId"): part for part in sent}
    parts = []
    for part in stored:
        given = by_id.get(part["toolCallId"]) if calls.is_waiting_tool_part(part) else None
        parts.append(part if given is None else _continued_part(part, given, request))
    return parts


def _continued_part(part: Part, given: Part, request: PageRequest) -> Part:
    asked, answered = part.get("approval") or {}, given.get("approval") or {}
    if asked.get("id") == answered.get("id") and (decision := _decision(given)) is not None:
        part = calls.with_decision(part, decision)
    may_run = part["state"] == "input-available" or calls.is_approved(part)
    if not (may_run and runs_in_page(part, request)):
        return part
    if given.get("state") == "output-available":
        return {**part, "state": "output-available", "output": given.get("output")}
    if given.get("state") == "output-error":
        return {**part, "state": "output-error", "errorText": str(given.get("errorText"))}
    return part


def runs_in_page(part: Part, request: PageRequest) -> bool:
    """An approved tool runs on the server, unless the app has said that it cannot."""
    name = kinds.describe_part(part, 0).name
    if part.get("providerExecuted") or name in request.server_tools:
        return False
    return name in request.page_tools or "approval" not in part


def asks_next_step(stored: Sequence[Part], sent: Sequence[Part]) -> bool:
    """Whether all calls of an answer's last step are settled, in the store and on the page."""
    shown = {part.get("toolCallId"): part.get("state") for part in last_calls(sent)}
    last = last_calls(stored)
    is_shown = all(shown.get(part["toolCallId"]) == part["state"] for part in last)
    return bool(last) and is_shown and all(map(calls.is_settled, last))


def last_calls(parts: Sequence[Part]) -> list[Part]:
    """Return the tool parts of the last step that has any content."""
    step: list[Part] = []
    is_over = False
    for part in parts:
        if part["type"] == kinds.STEP_START:
            is_over = True
            continue
        if is_over:
            step, is_over = [], False
        is_done_by_provider = part.get("providerExecuted") and "output" in part
        if part.get("toolCallId") and part.get("state") and not is_done_by_provider:
            step.append(part)
    return step


def _refusal(text: str) -> InvalidRequest:
    return InvalidRequest(text, field=FIELD)
