"""Requests and results of turns.

A *turn* is one or more questions of a user, and the model's answer to them with all its tool steps.
The worker that writes the answer proves its right to do so with a *token*. The message that the
model is about to write is the turn's *draft*. See docs/design/answers.md.
"""

from collections.abc import Sequence
from typing import Annotated, Any, Final, Literal

import msgspec

from context_node.state.api.accounts import Terms
from context_node.state.api.answers import Ending
from context_node.state.api.fields import Count, Seq
from context_node.state.api.requests import Append, MessageName
from context_node.state.api.views import TurnState
from context_windows.preparation.fields import JsonObject
from context_windows.preparation.new_messages import NewMessage

CUES_LEVEL: Final = 7
"""The feature level from which a leader knows cues, and regenerations that name their answer."""

AppName = Annotated[str, msgspec.Meta(min_length=1, max_length=100)]
CheckKey = Annotated[str, msgspec.Meta(pattern=r"^(guard|passages)-[1-9][0-9]{0,8}-[0-9]{1,9}$")]


class Decision(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A person's decision about a tool call at which a turn is paused."""

    call_id: str
    """One of the turn's `undecided` ids."""
    approved: bool
    reason: Annotated[str, msgspec.Meta(max_length=2_000)] | None = None
    """Why the call is denied. The model reads it."""


class CueRequest(msgspec.Struct, frozen=True):
    """What a request says about its cue, besides the message."""

    id: str
    only_first: bool = False


class Passage(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A text that your app has found for one answer. Only that answer's model reads it. With a
    `title` or a `url`, pages get it as a source, without its text."""

    text: Annotated[str, msgspec.Meta(min_length=1)]
    id: str | None = None
    """The name by which the model can cite it, cut at 200 characters. By default its number, from
    1."""
    title: str | None = None
    """The name of its source. It is cut at 1,000 characters."""
    url: str | None = None
    """Pages get it as a link only if it is relative, `http` or `https`, and has at most 4,000
    characters."""
    metadata: JsonObject | None = None
    """More for pages, which get it as `providerMetadata.app`. The model does not read it."""


class Refusal(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The error with which a provider has refused a request. It is neither stored nor logged."""

    status: Annotated[int, msgspec.Meta(ge=200, le=599)]
    """200 if the error was an event of the stream."""
    body: Annotated[str, msgspec.Meta(max_length=20_000)] = ""
    """The beginning of the response's text."""


class Withdrawing(msgspec.Struct, frozen=True):
    """The app's own guard takes an answer back."""

    reason: str
    with_question: bool | None
    """Whether its question goes too. If None, it does if the request has named it."""
    with_unanswered: bool = False
    """From a turn's writer: whether its sender's earlier questions that lack an answer go too."""
    is_inherited: bool = False
    """Whether it comes from a fork's ancestor. That reaches the fork's own forks itself."""
    spares_later: bool = False
    """Whether the answer to a later question stays, if the rejected one has none of its own."""
    seq: int = 0
    """From a turn's writer: one of its messages, in case another turn has begun since."""


class Checked(msgspec.Struct, frozen=True):
    """Names one check of one revision of a message."""

    check: Literal["guard", "passages"]
    seq: int
    revision: int

    @property
    def key(self) -> str:
        return f"{self.check}-{self.seq}-{self.revision}"

    @classmethod
    def of_key(cls, key: str) -> Checked:
        """`key` must match `CheckKey`."""
        check, seq, revision = key.split("-")
        return cls("guard" if check == "guard" else "passages", int(seq), int(revision))


class Unchecked(msgspec.Struct, frozen=True):
    """A user's message that a turn's writer has to pass or reject."""

    named: Checked
    text: str
    body: bytes


class Rejection(msgspec.Struct, frozen=True):
    """A check has objected to the message `seq`."""

    seq: int
    reason: str


class SourceLimits(msgspec.Struct, frozen=True):
    """How much of an answer's first message its sources may take."""

    count_max: int = 192
    bytes_max: int = 256 << 10


class PageRequest(msgspec.Struct, frozen=True):
    """What a request of the AI SDK's `useChat` says besides its question."""

    action: Literal["ask", "edit", "regenerate"] = "ask"
    answer: NewMessage | None = None
    """In place of a question: the last calls of the page's copy of the newest answer."""
    bytes_max: int = 0
    """With `answer`: the limit on the size of a message."""
    path: Sequence[str] | None = None
    """The ids of the page's messages before the question, if they are to decide its place."""
    server_tools: Sequence[str] = ()
    page_tools: Sequence[str] = ()
    """The tools that run on the server, and those whose results come from the page."""
    names_message: bool = False
    """With `regenerate`: whether the page wants another answer even if this one could go on. Its
    retry button does not."""
    answer_id: str | None = None
    """With `regenerate`: the message that the page has named, if it has."""
    after_id: str | None = None
    """With `regenerate`, in place of a question: the message before the answer, or "" if the
    page has none. This and the previous field are set from feature level 7 on."""


class Recovery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Lets another worker of your app take the turn over, if yours dies or shuts down."""

    app: AppName
    """Only workers that claim turns under this name get it."""
    user: Any = None
    """Who has asked."""
    data: Any = None
    """Any JSON value that the next worker needs."""
    settings: JsonObject = {}
    """The request's settings. Leave out `instructions` and `tools`, which the node adds."""
    safe_tools: Annotated[list[str], msgspec.Meta(max_length=200)] = []
    """The tools that may run twice. If a call of any other has an unknown outcome, the turn is left
    to its user."""


class Claim(msgspec.Struct, frozen=True):
    """A worker's request for turns to take over."""

    app: str
    prefix: str
    age_max_s: int
    limit: int


class Takeover(msgspec.Struct, frozen=True):
    """A turn that needs a worker, with the `recovery` of the request that has begun it."""

    context_id: str
    question_seq: Seq
    user: Any
    data: Any
    settings: JsonObject
    incarnation: str | msgspec.UnsetType = msgspec.UNSET
    """Pass it with each request for this turn, because the context's id may be reused."""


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
    retry: bool = True
    """Whether a broken answer may be tried again. False only waits."""
    holds_calls: bool = False
    """Whether the writer asks before it runs a call, with `Write.start`."""
    decisions: Sequence[Decision] = ()
    """In place of a question: decisions about the calls at which the newest turn is paused."""
    page: PageRequest | None = None
    recovery: Recovery | None = None
    is_takeover: bool = False
    """Whether to begin only if the question's turn is offered to the app of `recovery`."""
    owner: str | None = None
    """The user who asks, who has to be the context's owner or one of its members."""
    needs_approval: Sequence[str] = ()
    may_need_approval: Sequence[str] | bool = False
    name: str = ""
    """The name under which the question's sender speaks."""
    incarnation: int | None = None
    """With `owner`: the context that the app has checked before."""
    wants_query: bool = False
    """Whether the writer has passages to give."""
    checks: tuple[Literal["guard", "passages"], ...] = ()
    """The functions with which the writer checks the messages of users."""
    terms: Terms | None = None
    """This and the next field are set from feature level 7 on."""
    cue: CueRequest | None = None
    """Set if the message of `append` is a cue."""


class Write(msgspec.Struct, frozen=True):
    """A writer's messages, and how its turn goes on."""

    token: str
    append: Append
    ending: Ending | None = None
    """If None, the turn ends when the last message is a final answer."""
    finish_reason: str | None = None
    """The provider's word for why the model has stopped, such as `max_tokens`."""
    pause: bool = False
    undecided: Sequence[str] = ()
    """With `pause`: the calls that need a decision."""
    start: Sequence[str] = ()
    """The calls that the writer is about to run."""
    other_reasons: Sequence[str] = ()
    """Further finish reasons, such as the original one behind a gateway's."""
    has_more: bool = False
    """Whether the answer may go on after these messages, even if the last looks final."""
    error: str | None = None
    """With the ending `failed`: the reason, for the user."""
    hands_over: bool = False
    """Whether the writer leaves the turn to another worker of its app."""
    running: Sequence[str] = ()
    """The calls that run without having asked."""
    may_need_approval: Sequence[str] = ()
    cause: str | None = None
    """With the ending `failed`: the reason, for whoever runs the app."""
    passages: Sequence[Passage] | None = None
    refusal: Refusal | None = None
    withdrawal: Withdrawing | None = None
    starts_next: bool = False
    steers: bool = True
    """Whether its window may have questions that have come since the turn began."""
    passed: Sequence[Checked] = ()
    rejection: Rejection | None = None
    source_limits: SourceLimits = SourceLimits()
    verdict: Literal["pending", "passed"] | None = None
    """Whether the writer is going to judge its finished answer, or has found nothing in it."""

    @property
    def rejects_question(self) -> bool:
        withdraws_it = self.withdrawal is not None and bool(self.withdrawal.with_question)
        return withdraws_it or self.rejection is not None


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
    saved_bytes: int = 0
    """The size of the saves that this report has caused."""


class ToolCall(msgspec.Struct, frozen=True):
    """A call of the model that has no result yet."""

    id: str
    name: str
    arguments: Any
    approved: bool = False
    """Whether a person has approved it."""
    read_only: Literal[True] | msgspec.UnsetType = msgspec.UNSET
    """Its tool only reads, so it may run together with others that do."""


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
    draft: bytes | None = None
    """For the writer: the draft as JSON, if it has content that the writer has to send again."""
    undecided: list[ToolCall] = []
    guarded: tuple[str, ...] = ()
    """For the writer: the tools of which it gets no call undecided."""
    is_silent: bool = False
    """Whether the caller may retry once the running turn is abandoned, because its writer has not
    been heard since the caller first asked."""
    query: str | None = None
    """For a writer with passages to give, if the answer needs them: the text of its questions."""
    passages: list[int] | None = None
    """After a write with passages: the indexes of those that have fitted."""
    asks_again: bool = False
    """After a refusal: whether the window has changed, so that the model may take it now."""
    token_budget: int = 0
    """The model's new budget, if a refusal has lowered it."""
    is_budget_restored: bool = False
    """Whether a lower budget was taken back, because it has not helped."""
    hidden: tuple[int, ...] = ()
    """The earlier messages that this write has hidden, because they were why it was refused."""
    started: tuple[str, ...] = ()
    """After a write that starts the next calls: those that are handed out, without a result."""
    withdrawal: str | None = None
    """The reason, if the answer was withdrawn."""
    unchecked: list[Unchecked] | None = None
    """For a writer with checks who has asked for a window: what it must check first."""
    sender: str | None = None
    """For the writer: the user for whom the turn counts, if it has a bill."""
