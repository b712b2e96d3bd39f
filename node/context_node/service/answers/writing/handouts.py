"""Decides which open calls a writer gets, and which wait for a person. This module is pure.

Invariant: no call of a turn's `guarded` tools is handed out without an approval (H11).
"""

from collections.abc import Collection, Sequence
from itertools import takewhile

from msgspec.structs import replace

from context_node.service.answers.content import tool_parts
from context_node.service.answers.content.tool_parts import ToolPart
from context_node.service.tool_rules import ToolRules, is_among
from context_node.state.api.errors import Unprocessable
from context_node.state.api.turns import ToolCall
from context_node.state.shard.approvals import Approvals
from context_node.state.shard.turns import Turn
from context_windows.formats.rules.request_rules import tool_name
from context_windows.preparation.new_messages import NewMessage, Part

TOGETHER_MAX = 16
"""How many calls of tools that only read may start at once."""


def lacks_approval(call: ToolCall, turn: Turn) -> bool:
    """A call that had started before its tool got the need is past any decision."""
    has_started = call.id in (turn.started or ())
    return not (call.approved or has_started) and is_among(call.name, turn.guarded)


def remembered_needs(old: Approvals, new: Approvals, *, has_members: bool) -> Approvals:
    """Return the needs that a context keeps after a request that has the needs `new`."""
    if not has_members:
        return new
    # One person's definitions lift no need for another.
    return ToolRules(new).adding(old.always, old.conditional).approvals


def new_needs(turn: Turn, rules: ToolRules) -> list[str]:
    """Return the tools that have come to need an approval since the writer got the turn."""
    return [name for name in rules.guard(turn.judged).guarded if name not in turn.guarded]


def guarding(turn: Turn, names: Sequence[str], open_calls: Sequence[ToolCall]) -> Turn:
    """Return a record that guards these tools too. A writer that does not ask may be running any of
    the `open_calls`, so their tools follow with its write of their results."""
    running = {tool_name(call.name) for call in open_calls} if turn.started is None else ()
    return replace(turn, guarded=(*turn.guarded, *[at for at in names if at not in running]))


def ready(calls: Sequence[ToolCall], turn: Turn, read_only: Collection[str]) -> list[ToolCall]:
    """Return the calls before the first that lacks its approval. A later one may rely on that."""
    first = takewhile(lambda call: not lacks_approval(call, turn), calls)
    return [replace(at, read_only=True) if is_among(at.name, read_only) else at for at in first]


def next_ids(calls: Sequence[ToolCall], turn: Turn, read_only: Collection[str]) -> list[str]:
    """Return the calls to start now: the first, or the leading ones that only read. There are none
    while another is running, or if the writer judges the first itself."""
    if turn.started is None or any(call.id in turn.started for call in calls):
        return []
    handed = ready(calls[:TOGETHER_MAX], turn, read_only)
    free = [*takewhile(lambda call: not is_among(call.name, turn.judged), handed)]
    reading = [*takewhile(lambda call: call.read_only is True, free)]
    return [call.id for call in reading or free[:1]]


def must_pause(calls: Sequence[ToolCall], turn: Turn) -> bool:
    """Whether nothing is left to do before a person has decided."""
    is_running = any(id in turn.calls for id in turn.started or ())
    return bool(calls) and lacks_approval(calls[0], turn) and not is_running


def undecided_ids(calls: Sequence[ToolCall], parts: Sequence[Part], turn: Turn) -> list[str]:
    """Return those of the open calls, and of the tool parts of a draft, that lack an approval."""
    tools = [at for at in tool_parts.among(parts) if at.is_waiting and not at.is_approved]
    in_draft = [at.id for at in tools if is_among(at.name, turn.guarded) and not at.is_hosted]
    return [*[call.id for call in calls if lacks_approval(call, turn)], *in_draft]


def check_may_start(start: Sequence[str], undecided: Collection[str]) -> None:
    if refused := [id for id in start if id in undecided]:
        raise Unprocessable(
            f"The call {refused[0]!r} needs a person's approval, so nothing was stored. Pause the"
            " turn at it.",
            field="start",
            undecided=refused,
        )


def asking_about(message: NewMessage, ids: Collection[str]) -> NewMessage:
    """Return a UI message whose tool parts with these ids ask for an approval. Only then does a
    decision reach them."""
    parts = []
    for part in message.parts:
        tool = ToolPart.of(part)
        if tool is not None and tool.id in ids and tool.state == "input-available":
            part = {**part, "state": "approval-requested", "approval": {"id": tool.id}}
        parts.append(part)
    return message if parts == [*message.parts] else replace(message, parts=parts)
