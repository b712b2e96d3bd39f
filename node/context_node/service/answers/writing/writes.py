"""Works out what a write of the running turn means, by its kind. This module is pure."""

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from context_node.service.answers.content import calls
from context_node.service.answers.content.messages import stays_open
from context_node.service.answers.content.responses import Verdict, judge, stored_ids
from context_node.service.answers.entries.steps import Change
from context_node.service.answers.shared.intents import End, Pause, Store
from context_node.service.answers.writing import handouts
from context_node.state.api.turns import ToolCall
from context_node.state.shard.turns import Turn
from context_windows.preparation.new_messages import NewMessage


def meaning_of(
    writing: Store | Pause | End,
    turn: Turn,
    draft: NewMessage | None,
    open_calls: Sequence[ToolCall],
    joining: int = 0,
    read_only: Collection[str] = (),
) -> tuple[Sequence[NewMessage], Change]:
    """Return the messages to store, and what else the write does. Raises `Unprocessable` if it
    would start a call that lacks its approval.

    Args:
        draft: The text so far, which stays if the write has no messages.
        open_calls: The turn's, if it has guarded tools or starts the next.
        joining: As in `Change`.
        read_only: The tools whose calls may start together.
    """
    if type(writing) is Pause:
        writing = _asking(writing, turn)
    sent, start, running = writing.output.messages, writing.output.start, writing.output.running
    given = writing.ending if type(writing) is End else None
    undecided = writing.undecided if type(writing) is Pause else None
    if sent:
        verdict = _verdict(writing, turn)
        start, running = stored_ids(start, sent, verdict), stored_ids(running, sent, verdict)
        undecided = undecided and stored_ids(undecided, sent, verdict)
    elif draft is not None:
        # Only a step can wait for a person. To pause in mid-answer gives the answer up.
        verdict = Verdict([draft], given or "abandoned")
    else:
        verdict = Verdict([], given)
    ending = verdict.ending
    if type(writing) is Store and writing.starts_next and not (ending or start or writing.has_more):
        calls_after = _calls_after(open_calls, verdict.messages)
        is_final = not (verdict.messages and stays_open(verdict.messages[-1]))
        start = handouts.next_ids(calls_after, turn, read_only) if is_final else ()
    if turn.guarded and ending is None:
        calls_after = _calls_after(open_calls, verdict.messages)
        last_parts = verdict.messages[-1].parts if verdict.messages else ()
        handouts.check_may_start(start, handouts.undecided_ids(calls_after, last_parts, turn))
        if undecided:  # One decision must not let the turn go on with a call that lacks its own.
            others = handouts.undecided_ids(calls_after, (), turn)
            undecided = [*dict.fromkeys([*undecided, *others])]
    if ending is None and undecided is not None and turn.waiting:
        ending = "stopped"  # The question that would stop the pause has come already.
    change = Change(
        ending,
        is_rejected=verdict.is_rejected,
        error=writing.error if type(writing) is End else None,
        cause=writing.cause if type(writing) is End else None,
        pause=None if verdict.ending else undecided,
        start=[*start, *running],
        joining=joining,
    )
    return verdict.messages, change


def _asking(pause: Pause, turn: Turn) -> Pause:
    """Return a pause whose UI message asks about each call that is named, or that lacks the
    approval of a guarded tool and cannot have started."""
    if not (messages := pause.output.messages):
        return pause
    started = pause.output.started
    guarded = handouts.undecided_ids((), messages[-1].parts, turn)
    unstarted = [id for id in guarded if not (turn.may_have_started(id) or id in started)]
    undecided = [*dict.fromkeys([*pause.undecided, *unstarted])]
    messages = [*messages[:-1], handouts.asking_about(messages[-1], undecided)]
    return replace(pause, output=replace(pause.output, messages=messages), undecided=undecided)


def _calls_after(earlier: Sequence[ToolCall], messages: Sequence[NewMessage]) -> list[ToolCall]:
    """Return the calls that are open once these messages are stored."""
    parts = [part for message in messages for part in message.parts]
    by_id = {call.id: call for call in (*earlier, *calls.tool_calls(parts))}
    return [by_id[id] for id in calls.open_calls([call.id for call in earlier], parts)]


def _verdict(writing: Store | Pause | End, turn: Turn) -> Verdict:
    """Return what a write's messages mean. An ending that the writer gives has priority, unless the
    response says that it was worse."""
    reasons = [*writing.output.reasons]
    if type(writing) is End and writing.ending == "length":
        reasons.append("length")
    verdict = judge(writing.output.messages, reasons, turn.calls, turn.asked)
    match writing:
        case Store(has_more=True):
            return _before_more(verdict, turn.calls)
        case End(ending=ending) if not (ending == "completed" and verdict.is_rejected):
            return Verdict(verdict.messages, ending, verdict.is_rejected)
        case _:
            return verdict


def _before_more(verdict: Verdict, open_calls: Sequence[str]) -> Verdict:
    """Take the ending from messages after which more may come. Only calls that must not run still
    end the turn."""
    parts = [part for message in verdict.messages for part in message.parts]
    if verdict.ending is None or calls.open_calls((), parts):
        return verdict
    if calls.open_calls(open_calls, parts):
        return Verdict(verdict.messages)
    # Only the writer's next write shows whether the last message is the one that gets the ending.
    *earlier, last = verdict.messages
    return Verdict([*earlier, replace(last, open=True)])
