"""Decides whether and where the calls of a withdrawn answer are copied. This module is pure.

Invariant: a copy has none of the answer's words, and nothing that was cleared is copied.
"""

from collections.abc import Callable, Sequence
from typing import Final, Literal

from msgspec.structs import replace

from context_node.service.answers.content import calls
from context_node.service.answers.content.messages import Stored
from context_node.state.api.marks import KEPT
from context_node.state.shard.branches import Branch
from context_node.state.shard.hiding import Hiding
from context_node.state.shard.turns import Turn
from context_windows.formats.writing.grouping import without_item_id
from context_windows.messages.audience import AUDIENCE
from context_windows.messages.parts import CALL, CALL_AND_RESULT, RESULT, describe_part, part_kind
from context_windows.preparation.new_messages import NewMessage, Part

NOTE: Final = "The app has withdrawn an earlier answer, so it is left out of this chat."

Place = Literal["before_turn", "before_waiting", "end"]
"""Where the window shows the copies. They precede any question that is still to be answered."""


def tool_parts_of(message: Stored) -> list[Part]:
    return [part for part in message.parts if part_kind(part) in (CALL, RESULT, CALL_AND_RESULT)]


def needs_note(answer: Sequence[Stored], branch: Branch, *, has_question: bool) -> bool:
    """Whether the model must hear of an answer that was just withdrawn. If its question stays on
    the active `branch`, it must even without calls, so that the question does not look open."""
    if not answer:
        return False
    return any(map(tool_parts_of, answer)) or (has_question and answer[-1].seq in branch)


def uncleared(answer: Sequence[Stored], hiding: Hiding) -> list[Stored]:
    return [message for message in answer if message.seq > hiding.cleared_seq]


def has_branched(
    turn: Turn, earlier: Turn | None, branch: Branch, last_seq: int, *, is_fork: bool
) -> bool:
    """Whether the `branch` of a new turn does more than continue that of the turn `earlier`. Only
    then can it lack copies, which spares most turns a read of the history."""
    if earlier is None and is_fork:  # A fork may end before the copies.
        return True
    since = max(1, min(turn.first.seq, earlier.first.seq if earlier else 1) - 1)
    return branch.between(since, last_seq) != [(since, last_seq)]


def place_in(branch: Branch, turn: Turn | None) -> Place:
    """Return the place for copies on a branch. `turn` is the context's newest."""
    if turn is None:
        return "end"
    if turn.state in ("running", "paused") and turn.last.seq in branch:
        return "before_turn"
    return "before_waiting" if turn.waiting and turn.waiting[0].seq in branch else "end"


def note_id(answer: Sequence[Stored]) -> str:
    return f"withdrawn-{answer[0].seq}"


def note(id: str, origin_seq: int) -> NewMessage:
    """Return the note. `origin_seq` is the first that the answer has got, or 0."""
    parts = [{"type": "text", "text": NOTE}]
    return NewMessage("system", parts, {KEPT: True}, id=id, copy_of=origin_seq)


def without_words(
    answer: Sequence[Stored], present: Sequence[Stored], copy: Callable[[Stored], NewMessage]
) -> list[NewMessage]:
    """Return an answer's calls and results for the model, but for those that the copies `present`
    on its branch have already, as from another attempt at the answer."""
    known = {_call_id(part) for message in present for part in tool_parts_of(message)}
    metadata, copies = {AUDIENCE: "model", KEPT: True}, []
    for message in answer:
        if parts := [part for part in tool_parts_of(message) if _call_id(part) not in known]:
            parts = [without_item_id(dict(part)) for part in parts]  # Their reasoning is gone.
            bare = replace(copy(message), parts=parts, metadata=metadata, source=None, hidden=False)
            # A fork may lack its origin, so it says itself whose answer it comes from.
            copies.append(replace(bare, step_of=bare.step_of and replace(bare.step_of, kept=True)))
    # A call whose result is erased must not look as if it had still to run.
    unanswered = calls.open_calls((), [part for each in copies for part in each.parts])
    results = [calls.result_for(id, "unknown") for id in unanswered]
    return [*copies, *[replace(each, metadata=metadata, open=False) for each in results]]


def _call_id(part: Part) -> str | None:
    return describe_part(part, 0).call_id
