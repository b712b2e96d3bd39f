"""Works out what a write stores, and what the turn's record is afterwards. This module is pure.

Invariant: when a turn ends, each of its calls has exactly one result.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from context_node.service.answers.content import calls, marks, tool_parts
from context_node.service.answers.content.messages import has_content, stays_open
from context_node.state.api.answers import Ending
from context_node.state.api.errors import Unprocessable
from context_node.state.api.marks import (
    CAUSE,
    ENDING,
    ERROR,
    LEASE,
    LEFT_OUT,
    OUTCOMES,
    REFUSED,
    Marks,
    Outcome,
)
from context_node.state.shard.turns import Action, Trial, Turn
from context_windows.messages.parts import STEP_START
from context_windows.preparation.new_messages import NewMessage

ACTIONS: dict[Ending, Action] = {
    "completed": "complete",
    "length": "cut",
    "step_limit": "limit",
    "failed": "fail",
    "stopped": "stop",
    "abandoned": "abandon",
}

RESTORED = "This chat was restored from a backup. The answer may have gone on after that was made."


@dataclass(frozen=True, slots=True)
class Change:
    """What a write does besides storing its messages."""

    ending: Ending | None = None
    is_rejected: bool = False
    """With `ending`: whether the calls of these messages never had the right to run."""
    error: str | None = None
    cause: str | None = None
    """With `ending`: why the answer has failed, for its user and for whoever runs the app."""
    refused: str | None = None
    """With `ending`: the mark of that name."""
    next_trial: Trial | None = None
    """With the ending `failed`: the trial with which the next turn begins."""
    pause: Sequence[str] | None = None
    """If the turn is to wait for a person: the calls that need a decision. Empty if the writer has
    named none."""
    start: Sequence[str] = ()
    """The calls that the writer is about to run."""
    joining: int = 0
    """How many of the waiting questions the model reads after this write. The turn answers those
    too."""
    steers: bool = True
    """Whether the writer's windows may have had questions that came after the turn began."""
    is_in_loop: bool = False
    """Whether the writer goes on without asking for a window, as a framework does."""


@dataclass(frozen=True, slots=True)
class Step:
    """The content of one log entry. The caller gives the record its seqs."""

    turn: Turn
    messages: list[NewMessage]
    keeps_draft: bool = False
    """Whether the last of the messages is the turn's draft."""
    new_draft: NewMessage | None = None
    """An empty message to append last, which keeps the place for the model's next output."""


def next_step(old: Turn, output: Sequence[NewMessage], change: Change) -> Step:
    """Return the step that stores a writer's `output`. Raises `TurnEnded` if the turn's state
    forbids the change, and `Unprocessable` if the change names a call that is not open."""
    turn = _with_calls(old.after(_action(change)), output, change)
    messages = [marks.with_marks(each, marks.marks_of(turn)) for each in output]
    if change.ending is not None:
        return _last_step(old, turn, messages, change)
    if change.pause is not None:
        return Step(turn, messages)

    next_draft = marks.BLANK
    if len(messages) > 1 and not turn.calls and _only_keeps_place(messages[-1]):
        next_draft = replace(messages.pop(), window_version=None)
    elif messages and stays_open(messages[-1]):
        messages[-1] = marks.as_draft(messages[-1], turn)
        return Step(turn, messages, keeps_draft=True)
    if turn.calls:
        return Step(turn, messages)
    if count := change.joining:
        turn = replace(turn, last=turn.waiting[count - 1].bare, waiting=turn.waiting[count:])
    return Step(turn, messages, new_draft=marks.as_draft(next_draft, turn))


def with_started(turn: Turn, start: Sequence[str], in_draft: Sequence[str]) -> Turn:
    """Return a record that has handed out the calls `start`. `in_draft` are the ids of the
    draft's waiting tool parts. Raises `Unprocessable` for a call that is not open."""
    open_ids = [*turn.calls, *in_draft]
    _check_open(start, open_ids, "start")
    if turn.started is None:
        return turn
    started = [id for id in open_ids if id in turn.started or id in start]
    return replace(turn, started=tuple(started))


def closed(
    message: NewMessage, outcome_of: Callable[[str], Outcome], is_copy: bool = False
) -> NewMessage:
    """Return a message of an answer that has ended, in which no part waits for anything."""
    parts, outcomes = tool_parts.closed_parts(message.parts, outcome_of, is_copy)
    message = replace(message, parts=parts)
    if not outcomes:
        return message
    return marks.with_fields(
        message, {OUTCOMES: {**Marks.of(message.metadata).outcomes, **outcomes}}
    )


def finished_part_of(draft: NewMessage, turn: Turn) -> NewMessage:
    """Return what another writer has to keep of a draft: the tool parts that may have had an
    effect, and all before them."""
    draft = closed(draft, lambda id: "unknown" if turn.may_have_started(id) else "cancelled")
    parts = tool_parts.finished_parts(draft.parts, Marks.of(draft.metadata))
    is_ui = draft.parts[0]["type"] == STEP_START
    empty = [{"type": STEP_START}] if is_ui else marks.BLANK.parts
    if parts:
        return replace(draft, parts=parts, source=None)
    return NewMessage("assistant", empty, id=draft.id)


def ending_alone(turn: Turn, ending: Ending) -> NewMessage:
    """Return the empty message that shows how a turn without an answer has ended."""
    return marks.with_marks(marks.BLANK, marks.marks_of(turn) | {ENDING: ending})


def _only_keeps_place(message: NewMessage) -> bool:
    """Whether it is the empty draft that the writer of UI messages sends after a finished step."""
    return message.open and message.usage is None and not has_content(message.parts)


def _action(change: Change) -> Action:
    if change.ending is not None:
        return ACTIONS[change.ending]
    return "write" if change.pause is None else "pause"


def _with_calls(turn: Turn, output: Sequence[NewMessage], change: Change) -> Turn:
    """Return a record that knows the calls and results of `output`."""
    # The calls of a draft count once it is final, because each save of it has them again.
    is_save = bool(output) and stays_open(output[-1]) and _action(change) == "write"
    final = output[:-1] if is_save else output
    parts = [part for message in final for part in message.parts]
    # An id may come again in a later step. It then names a new call, which has no approval yet.
    answered = {*calls.result_ids(parts)}
    turn = replace(
        turn,
        calls=calls.open_calls(turn.calls, parts),
        started=turn.started and tuple(id for id in turn.started if id not in answered),
        approved=tuple(id for id in turn.approved if id not in answered),
    )
    last_parts = output[-1].parts if output else []
    in_draft = tool_parts.waiting_ids(last_parts)
    turn = with_started(turn, () if change.is_rejected else change.start, in_draft)
    if _action(change) == "pause":
        _check_none_running(turn)
    if change.pause:
        _check_open(change.pause, [*turn.calls, *in_draft], "pause")
        # A writer that names its calls says that it has not run them. A page may run the others.
        in_page = [id for id in in_draft if turn.may_have_started(id) and id not in change.pause]
        approval_ids = {tool.id: tool.approval_id for tool in tool_parts.asking(last_parts)}
        undecided = tuple(approval_ids.get(id, id) for id in change.pause)
        return replace(turn, undecided=undecided, started=tuple(in_page))
    return turn if change.pause is not None else replace(turn, undecided=())


def _check_open(named: Sequence[str], open_ids: Sequence[str], field: str) -> None:
    for id in named:
        if id not in open_ids:
            raise Unprocessable(
                f"The turn has no call {id!r} without a result, so nothing was stored. Name only"
                " the `calls` of the last response.",
                field=field,
            )


def _check_none_running(turn: Turn) -> None:
    """A paused turn takes no result, and its next writer gets every call that lacks one."""
    for id in turn.started or ():
        if id in turn.calls:
            raise Unprocessable(
                f"The call {id!r} has started, so nothing was stored. Write its result before you"
                " pause the turn.",
                field="pause",
            )


def _last_step(old: Turn, turn: Turn, messages: list[NewMessage], change: Change) -> Step:
    """Close all calls, and put the ending on a final message of the model."""

    def outcome_of(id: str) -> Outcome:
        is_earlier = id in old.calls or id in (old.started or ())
        if change.is_rejected and not is_earlier:
            return "rejected"
        return "unknown" if turn.may_have_started(id) else "cancelled"

    own = marks.marks_of(turn)
    messages = [closed(message, outcome_of, turn.is_copy) for message in messages]
    # The cancelled calls come last, so that a retry can leave them behind with the ending.
    for id in sorted(turn.calls, key=lambda id: outcome_of(id) == "cancelled"):
        result = calls.result_for(id, outcome_of(id))
        token = {LEASE: turn.token} if result.open else {}
        messages = [replace(each, open=False) if _has_calls(each) else each for each in messages]
        messages.append(marks.with_marks(result, own | token))

    last = messages.pop() if messages and messages[-1].role == "assistant" else marks.BLANK
    # After a stop, only the writer has all the text that its user has seen.
    awaits_text = change.ending == "stopped" and last.open
    awaits_result = bool(Marks.of(last.metadata).calls_with("unknown"))
    token = {LEASE: turn.token} if awaits_text or awaits_result else {}
    last = marks.with_marks(last, own | token | {ENDING: change.ending})
    error = RESTORED if turn.is_copy and change.ending == "abandoned" else change.error
    trial = turn.trial
    left_out = trial and {"seqs": [*trial.seqs], "refused_tokens": trial.refused_tokens}
    named = (ERROR, error), (CAUSE, change.cause), (REFUSED, change.refused), (LEFT_OUT, left_out)
    if reasons := {name: at for name, at in named if at}:
        last = marks.with_fields(last, reasons)
    last = replace(last, open=last.open or awaits_result)
    # The text that only the writer has may still show that the trial has helped.
    turn = replace(turn, calls=(), trial=trial if awaits_text else change.next_trial)
    return Step(turn, [*messages, last], keeps_draft=awaits_text)


def _has_calls(message: NewMessage) -> bool:
    return any(calls.is_call(part) for part in message.parts)
