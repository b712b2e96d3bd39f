"""Requests and results of turns.

A *turn* is one or more questions of a user, and the model's answer to them with all its tool steps.
The worker that writes the answer proves its right to do so with a *token*. The message that the
model is about to write is the turn's *draft*. See docs/design/answers.md.
"""

from typing import Any

import msgspec

from context_node.state.api.answers import Ending
from context_node.state.api.fields import Count, Seq
from context_node.state.api.requests import Append, MessageName
from context_node.state.api.views import TurnState
from context_windows.preparation.new_messages import NewMessage


class Begin(msgspec.Struct, frozen=True):
    """A request to answer a question."""

    token: str
    append: Append
    """The question as its only message, or no message if `question` is set."""
    question: MessageName | None = None
    """A stored question, or one of the messages that answer it."""
    regenerate: str | None = None
    """The caller's name for another answer to a question that has one."""
    answer: NewMessage | None = None
    """The first form of the draft, or the next form of an open answer that is to go on."""
    stops_running: bool = False
    """Whether to stop a running turn, instead of waiting for its end."""


class Write(msgspec.Struct, frozen=True):
    """A writer's messages, and how its turn goes on."""

    token: str
    append: Append
    ending: Ending | None = None
    """If None, the turn ends when the last message is a final answer."""
    finish_reason: str | None = None
    """The provider's word for why the model has stopped, such as `max_tokens`."""
    pause: bool = False


class Progress(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """A writer's heartbeat, with the text that its model has added to the draft."""

    context_id: str
    token: str
    text: str = ""
    offset: Count | None = None
    """How many Unicode code points of the part come before `text`. With it, a repeated request adds
    nothing twice. Without it, `text` is added at the end."""
    part: Count = 0
    """The index of the text in the draft's `parts`."""
    seq: Seq | None = None
    """The draft that `text` belongs to. With it, a delayed request cannot reach a later draft."""


class TurnStatus(msgspec.Struct, frozen=True, gc=False):
    """The leader's response to a heartbeat. `LiveStatus` of the HTTP API explains the fields."""

    state: TurnState
    seq: int = 0
    length: int = 0
    followed: bool = False


class ToolCall(msgspec.Struct, frozen=True):
    """A call of the model that has no result yet."""

    id: str
    name: str
    arguments: Any


class TurnResult(msgspec.Struct, frozen=True):
    """The turn that answers a question, as one worker may know it."""

    state: TurnState
    question_seq: int = 0
    is_own: bool = False
    """Whether the turn is running under the caller's token."""
    draft_seq: int = 0
    messages: list[bytes] = []
    """Stored messages of the answer as JSON, without a draft that is still being written."""
    answer: str | None = None
    """The text after the last tool call, once the turn has ended."""
    token_estimate: int = 0
    calls: list[ToolCall] = []
