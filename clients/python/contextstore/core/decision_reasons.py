"""Finds the reasons that a user has typed for decisions, and leaves out those that lack a pass."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from contextstore.core.pages import ChatRequest
from contextstore.core.responses import Decision

REASONS_MAX = 32
"""How many different reasons of one request are checked. Further ones are left out."""


def reasons_to_check(question: Any) -> list[str]:
    """Return the new reasons in what `respond` has got as its question."""
    # A page also sends the reasons of earlier steps again, which the store has already.
    parts = [part for part in _posted_parts(question) if _reason_of(part)]
    posted = [_reason_of(part) for part in parts if part.get("state") == "approval-responded"]
    reasons = [*posted, *[decision.reason for decision in _decisions(question)]]
    texts = [reason for reason in reasons if reason and isinstance(reason, str)]
    return [*dict.fromkeys(texts)][:REASONS_MAX]


def with_only(question: Any, passed: Collection[str]) -> Any:
    """Return the same decisions, without any reason that is not among `passed`."""
    if decisions := _decisions(question):
        return [
            decision if decision.reason in passed else replace(decision, reason=None)
            for decision in decisions
        ]
    if not any(map(_reason_of, parts := _posted_parts(question))):
        return question
    checked = [_part_with_only(part, passed) for part in parts]
    message = {**question.fields()["message"], "parts": checked}
    return replace(question, body={**question.body, "message": message})


def _decisions(question: Any) -> list[Decision]:
    given = question if isinstance(question, list | tuple) else [question]
    return [*given] if all(isinstance(item, Decision) for item in given) else []


def _posted_parts(question: Any) -> list[Any]:
    """The node refuses a message of any other shape."""
    message = question.fields()["message"] if isinstance(question, ChatRequest) else None
    parts = message.get("parts") if isinstance(message, Mapping) else None
    return [*parts] if isinstance(parts, list | tuple) else []


def _reason_of(part: Any) -> Any:
    approval = part.get("approval") if isinstance(part, Mapping) else None
    return approval.get("reason") if isinstance(approval, Mapping) else None


def _part_with_only(part: Any, passed: Collection[str]) -> Any:
    if not (reason := _reason_of(part)) or reason in passed:
        return part
    approval = {name: value for name, value in part["approval"].items() if name != "reason"}
    return {**part, "approval": approval}
