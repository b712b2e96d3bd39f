"""Works out what may help against a provider's refusal of a request. This module is pure."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from context_node.service.answers import calls, tool_parts
from context_node.service.answers.messages import Stored
from context_node.state.api.marks import REFUSED
from context_node.state.api.turns import Refusal
from context_node.state.shard.turns import Trial
from context_windows.messages.media import parse_media
from context_windows.messages.parts import CALL, CALL_AND_RESULT, RESULT, part_kind
from context_windows.refusals import is_about_media, may_be_about_content, too_long

ANSWER_SHARE, ANSWER_TOKENS_MAX = 0.25, 16_384
"""How much of a limit that an error states is kept free for the answer."""
BLIND_SHARE = 0.6
"""The new budget as a share of the refused window, if the error's numbers do not explain it."""
ROOM_TOKENS_MIN = 500
"""No refusal leaves less than this for messages. So small a window is not what was too large."""

NOTE = "An earlier message is left out of this chat, because the model's provider has refused it."
NOTE_OF_CALLS = " Before that, these tools were called, and must not be called again for it: {}."


def lower_budget(refusal: Refusal, used_tokens: int, fixed_tokens: int) -> int | None:
    """Return the budget after a refusal of a window with `used_tokens`, or None if less input would
    not help. `fixed_tokens` are those of the instructions and tools."""
    if (stated := too_long(refusal.status, _body(refusal))) is None:
        return None
    budget = int(used_tokens * BLIND_SHARE)
    if limit := stated.limit:
        if (stated.prompt_tokens or limit) < limit / 2:
            return None  # The app's ceiling for the answer is too high.
        ratio = max(1.0, (stated.prompt_tokens or 0) / max(1, used_tokens))
        explained = int((limit - min(limit * ANSWER_SHARE, ANSWER_TOKENS_MAX)) / ratio)
        budget = explained if explained < used_tokens else budget
    budget = max(budget, fixed_tokens + ROOM_TOKENS_MIN)
    return budget if budget < used_tokens else None


def is_about_content(refusal: Refusal) -> bool:
    """Whether one of the request's messages may be why it was refused."""
    status, body = refusal.status, _body(refusal)
    return too_long(status, body) is None and may_be_about_content(status, body)


def next_trial(
    refusal: Refusal, earlier: Sequence[Stored], own: Sequence[Stored], tried: Collection[int]
) -> Trial | None:
    """Return the fewest messages whose absence may help, unless those were `tried` already.

    Args:
        earlier: The window's messages before the turn's first question.
        own: Those from that question on.
    """
    linked = [each for each in earlier if _links(each)]
    named = [each for each in linked if any(link in refusal.body for link in _links(each))]
    unanswered = _since_last_answer(earlier)
    if not any(REFUSED in each.metadata for each in unanswered):
        unanswered = []
    # A link that has worked may be dead now. But the turn's own is more likely the cause.
    may_be_dead = is_about_media(_body(refusal)) and not any(map(_links, own))
    spoken = [each for each in unanswered if not _has_tools(each)]
    for suspects in named, spoken, [*unanswered, *(linked if may_be_dead else ())]:
        seqs = {each.seq for each in suspects if each.has_content}
        if seqs - {*tried}:
            seqs |= {*tried}
            return Trial(tuple(sorted(seqs)), _note([at for at in earlier if at.seq in seqs]))
    return None


def _body(refusal: Refusal) -> Any:
    with suppress(msgspec.DecodeError, RecursionError):
        return msgspec.json.decode(refusal.body)
    return refusal.body


def _since_last_answer(messages: Sequence[Stored]) -> list[Stored]:
    """Return the users' and the turns' messages that no model is known to have accepted."""
    found = list[Stored]()
    for message in reversed(messages):
        ending = message.marks.ending
        is_accepted = message.role == "assistant" and message.has_content and ending is not None
        if is_accepted and ending != "failed":
            break
        if message.is_question or message.marks.turn is not None:
            found.append(message)
        elif message.role == "assistant" and not message.is_hidden:  # It has no turn.
            break
    return found[::-1]


def _links(message: Stored) -> list[str]:
    found = [parse_media(dict(part)) for part in message.parts if part["type"] != "text"]
    names = [media.url or media.file_id for media in found if media is not None]
    return [*filter(None, names)] if message.is_question else []


def _has_tools(message: Stored) -> bool:
    return any(part_kind(part) in (CALL, RESULT, CALL_AND_RESULT) for part in message.parts)


def _note(left_out: Sequence[Stored]) -> str:
    """The refused text may be a call's arguments or its result, so the note has only its name."""
    parts = [part for message in left_out for part in message.parts]
    names = [call.name for call in calls.tool_calls(parts)]
    names += [tool.name for tool in tool_parts.among(parts)]
    return NOTE + (NOTE_OF_CALLS.format(", ".join(dict.fromkeys(names))) if names else "")
