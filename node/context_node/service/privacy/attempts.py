"""Tells whether one attempt at an answer has content of another. This module is pure."""

from collections.abc import Mapping
from itertools import product
from typing import Any

from context_node.state.api.marks import Marks
from context_windows.messages.parts import CALL_AND_RESULT, STEP_START, describe_part, part_kind
from context_windows.preparation.new_messages import Part


def goes_on_from(later: Mapping[str, Any], broken: Mapping[str, Any]) -> bool:
    """Whether a stored message has content of a `broken` variant of it. A retry copies the finished
    tool parts of an answer, and a writer that gets its turn back keeps its whole draft."""
    own, other = Marks.of(later["metadata"]), Marks.of(broken["metadata"])
    is_same_turn = own.turn is not None and own.turn == other.turn
    is_same_answer = is_same_turn and own.regenerate == other.regenerate
    pairs = product(later["parts"], broken["parts"])
    return other.is_broken and is_same_answer and any(_is_later_form(*pair) for pair in pairs)


def _is_later_form(part: Part, earlier: Part) -> bool:
    if part["type"] != earlier["type"]:
        return False
    if part_kind(part) == CALL_AND_RESULT:
        return describe_part(part, 0).call_id == describe_part(earlier, 0).call_id
    if isinstance(text := earlier.get("text"), str):
        return bool(text.strip()) and str(part.get("text")).startswith(text)
    return part == earlier and part["type"] != STEP_START
