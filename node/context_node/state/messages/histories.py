"""Converts stored messages to an SDK's format, and tracks which stored message each result came
from."""

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Any, NamedTuple

from context_windows.formats.omissions import Omissions
from context_windows.formats.reading.registry import (
    DIALECTS,
    LISTS,
    PARTS,
    find_dialect,
    shown_original,
)
from context_windows.formats.rules.request_rules import HISTORY, Target
from context_windows.formats.turns import Boundary, GroupedTurns, Turn
from context_windows.formats.writing.grouping import group_turns
from context_windows.messages.parts import CALL, RESULT, Piece, to_pieces
from context_windows.messages.shapes import FormatError, Message
from context_windows.messages.whole_results import without_whole_results


class Traced(NamedTuple):
    """A message that was converted to an SDK's format, paired with the stored message that it came
    from."""

    origin: Message
    """The message as stored, before its conversion to an SDK's format. If the conversion merged
    several messages, this is the first."""
    message: Any


def write_history(messages: Sequence[Message], format: str) -> list[Any]:
    """Return stored messages in an SDK's format. Messages appended in that format come back as they
    were sent. Others are converted, which may split or merge them, and erased ones are omitted."""
    return [each.message for each in trace_history(messages, format)]


def trace_history(messages: Sequence[Message], format: str) -> list[Traced]:
    """Convert stored messages to an SDK's format, and pair each result with the message that it
    came from."""
    if format == PARTS:
        return [Traced(message, message) for message in messages]
    messages = [without_whole_results(each) for each in messages if not each.get("erased")]
    found = [Traced(message, shown_original(message, format)) for message in messages]
    if all(each.message is not None for each in found):
        return found
    target = Target(HISTORY, tool_names=_tool_names(messages), is_page=format == "ai-sdk")
    written: list[Traced] = []
    names = Boundary().names  # Ids stay unique across the groups.
    for is_foreign, run in groupby(found, lambda each: each.message is None):
        if is_foreign:
            grouped = group_turns([each.origin for each in run], target, Boundary(), Omissions())
            for turns in _by_message(grouped.turns):
                boundary = Boundary()
                boundary.names = names
                written += _derived(GroupedTurns(turns, boundary), format)
                names = boundary.names
        else:
            written += run
    return written


def _tool_names(messages: Sequence[Message]) -> dict[str, str]:
    """Map the id of each tool call in `messages` to the name of the tool."""
    pieces = (piece for message in messages for piece in to_pieces(message))
    return {piece.call_id: piece.name for piece in pieces if piece.kind == CALL}


def _by_message(turns: Sequence[Turn]) -> Iterator[list[Turn]]:
    """Group consecutive `turns` that were parsed from the same stored message.

    For example, one stored answer can hold a tool call, the tool's result and a final reply. Each
    change of speaker starts a new `Turn`.
    """
    group: list[Turn] = []
    for turn in turns:
        if group and _said(group[-1])[-1].message is not _said(turn)[0].message:
            yield group
            group = []
        group.append(turn)
    if group:
        yield group


def _said(turn: Turn) -> list[Piece]:
    return turn.pieces or turn.calls


def _derived(grouped: GroupedTurns, format: str) -> Iterator[Traced]:
    """Convert a group of stored messages to an SDK's format. Yields `(source, converted message)`
    pairs. One stored message can be the source of several converted ones."""
    speaker = _said(grouped.turns[0])[0].message
    results = [result for turn in grouped.turns for result in turn.results]
    body = find_dialect(format).build_body(grouped, HISTORY, Omissions())
    for message in body[LISTS.get(format, "messages")]:
        origin = speaker
        if format == "ai-sdk":  # A UI message has its results and its metadata inside.
            if origin["metadata"]:
                message.setdefault("metadata", origin["metadata"])
        elif results and (call_id := _answered_call(message, format)) is not None:
            result = next((each for each in results if each.call_id == call_id), results[0])
            origin = result.message
            results = [each for each in results if each is not result]
        yield Traced(origin, message)


def _answered_call(message: dict[str, Any], format: str) -> str | None:
    """Return the tool call id if the message begins with a tool result, or else None."""
    try:
        role, parts = DIALECTS[format].parse_message(message)
    except FormatError:
        return None
    pieces = to_pieces({"seq": None, "role": role, "parts": parts, "metadata": {}})
    return pieces[0].call_id if pieces and pieces[0].kind == RESULT else None
