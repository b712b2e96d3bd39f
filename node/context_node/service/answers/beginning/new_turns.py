"""Builds the record of a turn that a writer gets, and the result that tells it so."""

from collections.abc import Sequence

from msgspec.structs import replace

from context_node.service.answers.content.answer_search import Answer
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.intents import Writer
from context_node.state.api.turns import TurnResult
from context_node.state.shard.turns import Caller, Question, Trial, Turn
from context_windows.messages.parts import encode_json


def new_turn(
    ref: ContextRef, first: Question, last: Question, writer: Writer, parent_seq: int | None = None
) -> Turn:
    """`parent_seq` is the message that `first` will follow, if that is not stored yet."""
    return Turn(
        first.bare,
        last.bare,
        token=writer.token,
        regenerate=writer.regenerate or "",
        started=none_started(writer),
        caller=caller_of(ref, writer),
        guarded=writer.guard.guarded,
        judged=writer.guard.judged,
        checks=writer.checks,
        trial=_inherited_trial(ref, first, parent_seq),
        bill=last.bill or ref.bill,
    )


def _inherited_trial(ref: ContextRef, first: Question, parent_seq: int | None) -> Trial | None:
    """Return the trial that a failed turn has left, if its suspects still lead to this question."""
    if ref.state != "failed" or (trial := ref.trial) is None:
        return None
    tree = ref.meta.tree
    branch = tree.branch(tree.parent(first.seq) if parent_seq is None else parent_seq)
    return trial if all(seq in branch and not ref.is_hidden(seq) for seq in trial.seqs) else None


def next_turn(ref: ContextRef, answer: Answer, writer: Writer) -> Turn:
    """Return a turn that goes on from `answer`. Its messages get the same marks as the earlier
    ones, so that a page shows them as one."""
    turn = new_turn(ref, answer.first, answer.last, writer)
    if turn.bill is None and ref.newest is not None and ref.turn.last == turn.last:
        turn = replace(turn, bill=ref.turn.bill)
    name = answer.newest.marks.regenerate if answer.messages else None
    return turn if name is None else replace(turn, regenerate=name)


def caller_of(ref: ContextRef, writer: Writer) -> Caller | None:
    """Return what a takeover needs of a request, whose settings are in force."""
    if (recovery := writer.recovery) is None:
        return None
    given = {"user": recovery.user, "data": recovery.data, "settings": recovery.settings}
    return Caller(
        recovery.app,
        encode_json(given),
        tuple(dict.fromkeys([*recovery.safe_tools, *sorted(ref.tool_rules().read_only)])),
        writer.at_ms,
        digest=ref.meta.window.preamble.digest if ref.exists else b"",
    )


def waiting_callers(ref: ContextRef, writer: Writer, seq: int) -> list[Caller]:
    """Return the same for a request whose question `seq` has to wait, if it has named an app."""
    caller = caller_of(ref, writer)
    return [] if caller is None else [replace(caller, seq=seq)]


def none_started(writer: Writer) -> tuple[()] | None:
    """Return `Turn.started` for a writer that has just got the turn."""
    return () if writer.holds_calls else None


def begun(ref: ContextRef, question_seq: int, steps: Sequence[bytes] = ()) -> TurnResult:
    """Describe the turn that was just begun. `steps` are those that it goes on from."""
    turn = ref.turn  # A clear may have stopped it already.
    return TurnResult(turn.state, question_seq, turn.state == "running", turn.draft_seq, [*steps])
