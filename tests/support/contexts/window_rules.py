"""Checks the promises W1 and W2 and the segments on the JSON of a window, independently of the code
under test."""

from collections.abc import Collection
from typing import Any

from support.contexts.recalls import check_blocks

CALLS = {"tool_call": "tool_call_id"}
ENDED = ("output-available", "output-error", "output-denied")


def check_window(window: dict[str, Any]) -> None:
    """Raise AssertionError if the window breaks a promise that can be checked on the window
    alone."""
    messages = window["messages"]
    used = sum(message["token_count"] for message in messages)
    assert used == window["used_tokens"] == window["token_count"]
    assert (used > window["token_budget"]) == window["over_budget"], (
        "W1: over_budget does not match the number of tokens"
    )
    assert ("over_budget_reason" in window) == window["over_budget"]
    assert all(any(map(has_content, message["parts"])) for message in messages)
    check_pairs(messages)
    check_blocks(messages)
    check_segments(window)


def check_pairs(messages: list[dict[str, Any]]) -> None:
    """W2: every result follows its call."""
    waiting: list[tuple[int, str]] = []
    known: set[str] = set()
    for position, message in enumerate(messages):
        for part in message["parts"]:
            kind, name = _link(part)
            mine = [each for each in waiting if each[1] == name]
            if kind != "result":
                known.add(name)
            elif name not in known:
                raise AssertionError(
                    f"W2: message {position} has a result of {name!r}, but its call is missing"
                )
            if mine and kind in ("result", "ended", "unfinished"):
                waiting.remove(mine[-1])
            if kind in ("call", "unfinished"):
                waiting.append((position, name))


def unanswered(messages: list[dict[str, Any]], linked: Collection[int] = ()) -> list[int]:
    """The positions of calls without a result that precede a message which ends the wait for
    results. `linked` are the seqs of messages with calls or results, of which the window may lack
    these parts."""
    open_calls: list[tuple[int, str]] = []
    for position, message in enumerate(messages):
        for part in message["parts"]:
            kind, name = _link(part)
            mine = [each for each in open_calls if each[1] == name]
            if mine and kind in ("result", "ended", "unfinished"):
                open_calls.remove(mine[-1])
            if kind in ("call", "unfinished"):
                open_calls.append((position, name))
    last = max(
        (
            position
            for position, message in enumerate(messages)
            if _ends_waiting(message) and message["seq"] not in linked
        ),
        default=-1,
    )
    return [position for position, _ in open_calls if position < last]


def _link(part: dict[str, Any]) -> tuple[str, str]:
    if part["type"] == "tool_call":
        return "call", part["tool_call_id"]
    if part["type"] == "tool_result":
        return "result", part["tool_call_id"]
    if part["type"].startswith("tool-"):
        return ("ended" if part["state"] in ENDED else "unfinished"), part["toolCallId"]
    return "", ""


def _ends_waiting(message: dict[str, Any]) -> bool:
    if message["role"] in ("system", "developer") or message["seq"] is None:
        return False
    kinds = {_link(part)[0] or part["type"] for part in message["parts"] if has_content(part)}
    return kinds != {"reasoning"} and not kinds & {"call", "result", "ended", "unfinished"}


def has_content(part: dict[str, Any]) -> bool:
    """Whether a model gets anything of a part."""
    if part["type"] == "text":
        return bool(part["text"].strip())
    return not part["type"].startswith(("step-start", "source-", "data-"))


def check_segments(window: dict[str, Any]) -> None:
    """The segments cover all seqs from 1 to the newest without gaps, and the live segments are
    exactly the messages of the window."""
    reached = 0
    live: set[int] = set()
    for segment in window["segments"]:
        assert segment["from_seq"] == reached + 1 <= segment["to_seq"], window["segments"]
        reached = segment["to_seq"]
        if segment["type"] == "live":
            live.update(range(segment["from_seq"], segment["to_seq"] + 1))
    assert reached == window["last_seq"]
    assert live == {message["seq"] for message in window["messages"] if message["seq"] is not None}
