"""Guesses which messages of a context belong together, where no record says so.

Only the messages that a release before 0.7 has stored or exported need this.
"""

from collections.abc import Mapping
from itertools import product
from typing import Any, Final

from context_node.cluster.replication.command_needs import id_rows
from context_node.cluster.replication.replica import Replica
from context_node.service.lookups import seq_named_by
from context_node.state.api.marks import KEPT, STEP_OF, Marks
from context_node.state.shard.context import Context
from context_node.state.shard.origins import COPY
from context_windows.messages.parts import CALL_AND_RESULT, STEP_START, describe_part, part_kind
from context_windows.preparation.new_messages import Part

COPY_GAP_MAX: Final = 16
"""How many copies in a row a fork may lack. It has only those on one branch of its source."""

LATE: Final = "~late"
"""Ends the id of the draft that a writer got back after its turn had been given up."""

Message = Mapping[str, Any]
"""A stored message, decoded."""


def copies_by_id(replica: Replica, context: Context, name: str) -> list[int]:
    """Return the seqs of a message and of all its copies, by trying the ids that copies get:
    `ID~copy~1`, `ID~copy~2` and so on. A message without an id is `seq-SEQ` here."""
    original = name.partition(COPY)[0]
    seqs = []
    if (row := id_rows(context, [original], replica.store).get(original)) is not None:
        seqs.append(row.seq)
    elif 0 < (seq := seq_named_by(original)) <= context.meta.last_seq:
        seqs.append(seq)
    gap_max = COPY_GAP_MAX if context.meta.history.copied_seq else 0
    number = found = 0
    while number <= found + gap_max:
        number += 1
        copy = f"{original}{COPY}{number}"
        if (row := id_rows(context, [copy], replica.store).get(copy)) is not None:
            seqs.append(row.seq)
            found = number
    return seqs


def is_copy(message: Message) -> bool:
    """Whether the node has made a message from another."""
    return COPY in message.get("id", "") or message["metadata"].get(KEPT) is True


def origin_in_id(copy: Message) -> int:
    """Return the seq of a copy's origin if that had no id, and otherwise 0."""
    return seq_named_by(copy.get("id", "").partition(COPY)[0])


def may_be_of_any_answer(message: Message) -> bool:
    """Whether a message is a tombstone that names no answer. It may have been a step of somebody
    else's, so a later turn that names the question counts first."""
    return bool(message.get("erased")) and message["role"] != "user" and STEP_OF not in message


def goes_on_from(later: Message, broken: Message) -> bool:
    """Whether an attempt at an answer has content of a `broken` variant of it. A retry copies the
    finished tool parts of an answer, and a writer that gets its turn back keeps its whole draft."""
    own, other = Marks.of_message(later), Marks.of_message(broken)
    is_same_turn = own.turn is not None and own.turn == other.turn
    is_same_answer = is_same_turn and own.regenerate == other.regenerate
    if STEP_OF in later or not (other.is_broken and is_same_answer):
        return False
    # A retry writes its text anew, even if it begins with the same words.
    is_resumed = other.ending == "abandoned" and _may_be_resumed(later, broken)
    pairs = product(later["parts"], broken["parts"])
    return any(_is_later_form(part, earlier, is_resumed=is_resumed) for part, earlier in pairs)


def _may_be_resumed(later: Message, given_up: Message) -> bool:
    return "id" not in given_up or later.get("id") == given_up["id"] + LATE


def _is_later_form(part: Part, earlier: Part, *, is_resumed: bool) -> bool:
    if part["type"] != earlier["type"]:
        return False
    if part_kind(part) == CALL_AND_RESULT:
        return describe_part(part, 0).call_id == describe_part(earlier, 0).call_id
    if not is_resumed:
        return False
    if isinstance(text := earlier.get("text"), str):
        return bool(text.strip()) and str(part.get("text")).startswith(text)
    return part == earlier and part["type"] != STEP_START
