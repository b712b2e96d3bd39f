"""Decides when another worker of an app may take a turn over. This module is pure.

An *orphan* is a turn that needs a worker and has none: its writer has died or has handed it over,
or the worker of a waiting question has gone. Its request must have named its app.

Invariant: a turn that was stopped, is paused or has failed is never an orphan.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from msgspec.structs import replace

from context_node.service.answers.content import calls, tool_parts
from context_node.service.answers.content.messages import Stored
from context_node.state.api.answers import LEASE_S
from context_node.state.shard.turns import Caller, Turn
from context_windows.messages import parts as kinds

TAKEOVERS_MAX: Final = 2
"""How often a turn is taken over after its writer has died. It may be what kills them."""

WAITING_S: Final = 2
"""How long a waiting question's own worker has, to begin its turn once that is possible."""

CRASH_GRACE_S, HANDOVER_GRACE_S = 6, 30
"""How long an orphan stays `running`, so that its pages see no error if a worker comes in time. It
can still be taken over when it is `abandoned`. A deploy may leave an app without workers for a
moment."""

AGE_MAX_S: Final = 3_600
"""No claim can ask for turns that were left longer ago."""


class Orphan(NamedTuple):
    caller: Caller
    question_seq: int
    is_waiting: bool
    """Whether it is the turn that the waiting questions are to get."""


def orphan_of(turn: Turn | None, silent_s: int) -> Orphan | None:
    """Return what could be taken over, after the turn's worker has been silent for so long."""
    if turn is None:
        return None
    if turn.state == "running":
        is_left = not turn.token or silent_s > LEASE_S
    elif turn.waiting and not (turn.state == "abandoned" and turn.caller):
        caller = turn.caller_of(turn.batches[0])
        return Orphan(caller, caller.seq, True) if caller and silent_s >= WAITING_S else None
    else:
        is_left = turn.state == "abandoned"
    return Orphan(turn.caller, turn.last.seq, False) if turn.caller and is_left else None


def patience_s(turn: Turn, is_offered: bool) -> int:
    """Return for how long a turn's worker may be silent before the node gives the turn up."""
    if turn.state != "running":
        return LEASE_S
    if turn.token:
        return LEASE_S + CRASH_GRACE_S if is_offered else LEASE_S
    if not is_offered:
        return 0
    return CRASH_GRACE_S if turn.waiting else HANDOVER_GRACE_S


def has_crashed(turn: Turn) -> bool:
    """Whether an orphan's writer has gone without handing it over."""
    return bool(turn.token)


def is_hopeless(turn: Turn) -> bool:
    """Whether a running orphan has lost too many writers to get another."""
    return turn.state == "running" and has_crashed(turn) and turn.takeovers >= TAKEOVERS_MAX


def uncertain_tools(messages: Iterable[Stored], turn: Turn) -> set[str]:
    """Return the tools that have a call of unknown outcome among these messages. A model that reads
    that may well make the call again."""
    names: dict[str, str] = {}
    found: set[str] = set()
    open_ids = [*turn.calls] if turn.state == "running" else []
    for message in messages:
        for part in message.parts:
            if kinds.part_kind(part) in (kinds.CALL, kinds.CALL_AND_RESULT):
                names[calls.call_id(part)] = kinds.describe_part(part, 0).name
        found |= {names.get(id, "") for id in message.marks.calls_with("unknown")}
        if turn.state == "running" and message.seq == turn.draft_seq:
            open_ids += [at.id for at in tool_parts.among(message.parts) if at.may_be_running]
    return found | {names.get(id, "") for id in open_ids if turn.may_have_started(id)}


def without_caller(turn: Turn, orphan: Orphan) -> Turn:
    """Return a record whose orphan is left to its user."""
    if orphan.is_waiting:
        return turn.with_callers(each for each in turn.waiting_callers if each != orphan.caller)
    return replace(turn, caller=None)


def with_needed_callers(turn: Turn) -> Turn:
    """Return a record without the callers that no takeover can need any more."""
    caller = turn.caller if turn.state in ("running", "abandoned") else None
    dropped = turn.dropped if caller else ()
    return replace(turn, caller=caller, dropped=dropped).with_callers(turn.waiting_callers)
