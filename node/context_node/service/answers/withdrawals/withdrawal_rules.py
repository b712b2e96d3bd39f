"""Decides which messages a withdrawal takes, and what becomes of their turn. This module is pure.

Invariant: the rejection of a question takes no question of another person.
"""

from collections.abc import Sequence
from typing import Literal

from context_node.service.answers.content import senders
from context_node.service.answers.content.messages import Stored
from context_node.state.api.turns import Withdrawing
from context_node.state.shard.turns import Turn
from context_windows.messages.audience import is_for_page
from context_windows.window.items import SYSTEM_ROLES

Action = Literal["nothing", "interrupt", "forget_writer", "close_draft"]
"""What a withdrawal does to the newest turn.

- `nothing`: the answer is an older one.
- `interrupt`: stop the turn, and close its draft.
- `forget_writer`: keep the abandoned turn from going on, and close its draft.
- `close_draft`: the turn has ended, but a stop may have left its draft open.
"""


def is_withdrawable(message: Stored) -> bool:
    """Whether a message is a question or a part of an answer, and no instruction or note."""
    is_instruction = message.role in SYSTEM_ROLES and message.marks.turn is None
    return not (is_instruction or message.is_kept)


def takes_question(how: Withdrawing, named: Stored) -> bool:
    """Unless the request says otherwise, a question is rejected only if it is named itself."""
    is_named = named.is_question and named.marks.turn is None
    return is_named if how.with_question is None else how.with_question


def needs_mark(message: Stored, reason: str) -> bool:
    return not message.is_erased and message.withdrawal != reason


def action_for(turn: Turn, answer: Sequence[Stored]) -> Action:
    """Return what the withdrawal of `answer` does to the newest turn."""
    if all(message.seq != turn.last_seq for message in answer):
        return "nothing"
    if turn.state in ("running", "paused"):
        return "interrupt"
    return "forget_writer" if turn.state == "abandoned" else "close_draft"


def unanswered(messages: Sequence[Stored], first_seq: int, name: str | None) -> list[Stored]:
    """Return the messages before a turn's first question that no model has answered.

    Args:
        messages: Some before the question `first_seq`, and all from there to the turn's answer.
        name: The turn's. Its own messages answer nothing, because they are being withdrawn.
    """
    others = [each for each in messages if each.seq < first_seq or each.marks.turn != name]
    ends = [position + 1 for position, message in enumerate(others) if _is_said(message)]
    return [each for each in others[max(ends, default=0) :] if each.seq < first_seq]


def rejected_with(question: Stored, earlier: Sequence[Stored]) -> list[Stored]:
    """Return a rejected question, after those of the `earlier` messages that go with it."""
    asked = [message for message in earlier if _is_asked(message)]
    return [*[each for each in asked if not senders.is_foreign(each, question)], question]


def _is_said(message: Stored) -> bool:
    is_read = not (message.is_hidden or message.is_kept)
    return message.role == "assistant" and message.has_content and is_read


def _is_asked(message: Stored) -> bool:
    """Whether it is a person's question that the model reads, and no addition of the app."""
    is_read = not (message.is_hidden or message.is_erased)
    return message.is_question and is_read and is_for_page(message.fields)
