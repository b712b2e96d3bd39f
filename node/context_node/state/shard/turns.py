"""The replicated record of a context's newest turn, and the table of its transitions.

The leader decides what a request does to the turn, and proposes the next record together with the
messages (`TurnChange`). The state machine applies both only if the record is still the one that the
leader has seen. So a write with an old token can never get through, whichever node prepared it.
"""

from collections.abc import Iterable
from itertools import groupby
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from context_node.state.api.accounts import Bill
from context_node.state.api.errors import TurnEnded
from context_node.state.api.views import TurnState, TurnView
from context_node.state.shard.approvals import Approvals
from context_node.state.shard.prompts import PromptChange
from context_node.state.shard.screening import Check, Pending
from context_windows.formats.reading.usage import TokenUsage
from context_windows.preparation.prepared_messages import PreparedMessage

Action = Literal["write", "pause", "resume", "complete", "cut", "limit", "fail", "stop", "abandon"]

TRANSITIONS: Final[dict[tuple[TurnState, Action], TurnState]] = {
    ("waiting", "resume"): "running",
    ("waiting", "stop"): "stopped",
    ("waiting", "abandon"): "abandoned",
    ("running", "write"): "running",
    ("running", "pause"): "paused",
    ("running", "complete"): "completed",
    ("running", "cut"): "length",
    ("running", "limit"): "step_limit",
    ("running", "fail"): "failed",
    ("running", "stop"): "stopped",
    ("running", "abandon"): "abandoned",
    ("paused", "resume"): "running",
    ("paused", "stop"): "stopped",
    ("paused", "abandon"): "abandoned",
    ("step_limit", "resume"): "running",
    ("failed", "resume"): "running",
    ("abandoned", "resume"): "running",
}
"""Every change of a turn's state. A turn begins as `waiting`. Nothing leads away from `completed`,
`length` and `stopped`: only a new turn can answer their question again."""

WAITING_MAX: Final = 64
"""The maximum number of questions that wait for a running turn."""

LOST_TOKENS_MAX: Final = 4

ASKED_MAX: Final = 32
"""For how many calls a context remembers that a person was asked about them."""


class Question(msgspec.Struct, frozen=True, gc=False, array_like=True):
    seq: int
    id: str
    key: bytes = b""
    """While it waits: a digest of its sender, model and tools. One turn answers the neighbours that
    have the same. Empty below feature level 6."""
    bill: Bill | None = None
    """While it waits: who pays for its turn."""

    @property
    def bare(self) -> Question:
        return Question(self.seq, self.id)


Batch = tuple[Question, ...]
"""Waiting questions that one turn will answer."""


def batches_of(waiting: Iterable[Question]) -> list[Batch]:
    return [tuple(batch) for _, batch in groupby(waiting, key=lambda each: each.key)]


class Caller(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The request that a turn answers, as far as another worker needs it to take the turn over."""

    app: str
    json: bytes
    """The `user`, `data` and small `settings` that the app has given."""
    safe_tools: tuple[str, ...] = ()
    at_ms: int = 0
    """When its worker was last known to be alive, in Unix milliseconds."""
    seq: int = 0
    """While it waits: its question."""
    digest: bytes = b""
    """Names its instructions and tools among the context's `prompts`."""
    preamble: tuple[bytes, bytes] | None = None
    """A copy of those. Only release 0.5 has written it."""


class Trial(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Earlier messages that a turn leaves out, to see whether they are why it was refused."""

    seqs: tuple[int, ...]
    note: str
    """Tells the model what is missing."""
    hides: tuple[int, ...] = ()
    """Those of them that are hidden if the model answers. The others are back in the next turn."""
    refused_tokens: int = 0
    """The size of the first window that was refused with them."""


class Passages(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An app's passages for one answer, as the window's block has them."""

    question_seq: int
    body: bytes
    """Empty if none of them fits."""
    tokens: int


class Turn(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The newest turn of a context, and the questions that wait for the next."""

    first: Question
    """The oldest question that the turn answers. Its id names the turn."""
    last: Question
    """The newest question that the turn answers."""
    state: TurnState = "waiting"
    token: str = ""
    """Empty while a running turn is handed over."""
    last_seq: int = 0
    """The turn's newest message. Its next ones follow it, whichever branch is active."""
    draft_seq: int = 0
    """The open message that the model's next output replaces, or 0 while `calls` are open. The tool
    parts of a UI message run inside the draft instead. It outlives a stop, until the writer has
    handed in its text."""
    calls: tuple[str, ...] = ()
    """The ids of the tool calls that have no result yet."""
    regenerate: str = ""
    waiting: tuple[Question, ...] = ()
    lost_tokens: tuple[str, ...] = ()
    """The tokens of recent turns that were abandoned. Any other old token is told `stopped`."""
    started: tuple[str, ...] | None = None
    """The open calls that were handed out. None if the writer gets each call as soon as it is
    stored, so that all of them count. This and the next fields are set from feature level 5 on."""
    undecided: tuple[str, ...] = ()
    """While the turn is paused: the calls that need a person's decision, if its writer has named
    them. A tool part is listed by the id of its approval."""
    approved: tuple[str, ...] = ()
    """The open calls that a person has approved."""
    caller: Caller | None = None
    next_caller: Caller | None = None
    """The requests of this turn and of the next, if they have named an app."""
    takeovers: int = 0
    """How often the turn was taken over from a writer that had died."""
    asked: tuple[str, ...] = ()
    """The ids of the newest calls that have waited for a decision, in this turn or an earlier one.
    No new call gets one of them, so that a late or repeated decision cannot approve it."""
    guarded: tuple[str, ...] = ()
    """The tools of which its writer gets no call undecided. The list only grows while that writer
    has the turn. This and the next fields are set from feature level 6 on."""
    dropped: tuple[Question, ...] = ()
    """The questions that were abandoned while they waited for this abandoned turn. They wait again
    if it is taken over."""
    is_copy: bool = False
    """Whether it comes from a backup. Its original may have run any of its calls since."""
    later_callers: tuple[Caller, ...] = ()
    """The requests of the turns after the next."""
    judged: tuple[str, ...] = ()
    """The context's conditional tools whose calls its writer judges itself."""
    refusals: int = 0
    """How often its model was asked again after a refusal."""
    trial: Trial | None = None
    """After the ending `failed`, this is the trial with which the next turn begins."""
    checks: tuple[Check, ...] = ()
    """Those that its writer has. This and the next fields are set from feature level 7 on."""
    joins_seq: int = 0
    """The questions that wait up to here came before the turn began, and only lack their guard."""
    passages_version: int = 0
    """The version of the first window that had its passages, or 0 if it has none."""
    bill: Bill | None = None
    """Who pays, if a request has named an account or limits. Set from feature level 7 on."""

    def after(self, action: Action) -> Turn:
        """Return the turn in its next state. Raises `TurnEnded` if the table forbids the action."""
        if (state := TRANSITIONS.get((self.state, action))) is None:
            raise turn_ended(self.state)
        lost = self.lost_tokens
        if state == "abandoned" and self.token:
            lost = (*lost, self.token)[-LOST_TOKENS_MAX:]
        return replace(self, state=state, lost_tokens=lost)

    def with_writer(self, token: str) -> Turn:
        """Return a running turn that its present writer has lost."""
        return replace(self.after("abandon").after("resume"), token=token)

    def as_copy(self) -> Turn:
        """Return the record for a restored context. No worker goes on with it unasked."""
        if self.state in ("completed", "length", "stopped"):
            return self.with_callers(())
        unattended = replace(self.with_callers(()), token="", caller=None, dropped=())
        return replace(unattended, started=None, approved=(), is_copy=True)

    @property
    def batches(self) -> list[Batch]:
        """The waiting questions, by the turns that will answer them."""
        return batches_of(self.waiting)

    @property
    def waiting_callers(self) -> tuple[Caller, ...]:
        """For each batch, the request of its last question, if that has named an app."""
        return () if self.next_caller is None else (self.next_caller, *self.later_callers)

    def caller_of(self, batch: Batch) -> Caller | None:
        return next((each for each in self.waiting_callers if each.seq == batch[-1].seq), None)

    def with_callers(self, callers: Iterable[Caller]) -> Turn:
        """Return the record with those of these `waiting_callers` that end a batch."""
        by_seq = {each.seq: each for each in callers}
        ends = [batch[-1].seq for batch in (*batches_of(self.dropped), *self.batches)]
        kept = tuple(by_seq[seq] for seq in ends if seq in by_seq)
        return replace(self, next_caller=kept[0] if kept else None, later_callers=kept[1:])

    def followed_by(self, waiting: Iterable[Question], old: Turn) -> Turn:
        """Return the record with questions that go on waiting after the turn `old`."""
        return replace(self, waiting=tuple(waiting)).with_callers(old.waiting_callers)

    def remembering(self, old: Turn | None) -> Turn:
        """Return this record with the `asked` calls of the one that it replaces, and its own."""
        earlier = () if old is None else old.asked
        asked = dict.fromkeys([*earlier, *self.asked, *self.undecided])
        return replace(self, asked=tuple(asked)[-ASKED_MAX:])

    def state_for(self, token: str) -> TurnState:
        """Return the state of the turn that was begun with this token. Only the newest turn has a
        record, so an older one is reported as `stopped`, even if it was completed."""
        if token == self.token:
            return self.state
        return "abandoned" if token in self.lost_tokens else "stopped"

    def may_have_started(self, call_id: str) -> bool:
        """Whether an open call may have had an effect."""
        return self.started is None or call_id in self.started

    @property
    def awaited_calls(self) -> tuple[str, ...]:
        """The calls that wait for a person's decision."""
        return (self.undecided or self.calls) if self.state == "paused" else ()

    def is_valid(self, last_seq: int) -> bool:
        """Whether a record from a backup names only messages of a history of this length."""
        seqs = [each.seq for each in (self.first, self.last, *self.waiting)]
        is_inside = all(1 <= seq <= last_seq for seq in (*seqs, self.last_seq))
        return is_inside and self.draft_seq in (0, self.last_seq) and len(seqs) <= WAITING_MAX + 2

    @property
    def tip_seq(self) -> int:
        """The newest of the turn's messages and the waiting questions. Its branch has them all."""
        return max([self.last_seq, *[each.seq for each in self.waiting]])

    @property
    def needs_worker(self) -> bool:
        """Whether the node has to step in if the app does not go on."""
        return self.state == "running" or bool(self.waiting or self.draft_seq)

    @property
    def view(self) -> TurnView:
        if self.waiting and self.state != "running":
            return TurnView(self.waiting[0].id, "waiting", self.waiting[-1].seq, len(self.waiting))
        return TurnView(
            self.first.id,
            self.state,
            self.last_seq,
            len(self.waiting),
            self.awaited_calls or msgspec.UNSET,
            (self.state == "paused" and self.approved) or msgspec.UNSET,
        )


class TurnChange(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What an append does to its context's turn. Two fields are stored under their old names."""

    version: int
    """The version of the context on which the leader has decided."""
    old: Turn | None
    new: Turn
    replaces_seq: int = msgspec.field(default=0, name="fills")
    """The open message that the append's first message replaces, or 0."""
    before_seq: int = msgspec.field(default=0, name="precedes")
    """The first question that the model has not seen, or 0. The answer belongs before it."""
    draft: PreparedMessage | None = None
    """An empty answer to append last. It keeps the place for the model's next output."""
    approvals: Approvals | None = None
    """The context's, if the request has changed them."""
    sent: bytes = b""
    """The encoded `Sent` of the message `replaces_seq`, if its model has got a window."""
    prompt: PromptChange | None = None
    passages: Passages | None = None
    passed: Pending | None = None
    """What no longer lacks a check."""
    counted: Bill | None = None
    """Who has asked for one more answer with this entry."""
    booked_ms: int = 0
    """If not 0, the append only copies a draft whose usage was booked at this time. This and the
    next field are set from feature level 7 on."""
    dropped_usage: TokenUsage | None = None
    """An estimate for the calls whose output a takeover drops, so that no message has them."""

    @property
    def returning_seq(self) -> int | None:
        """If this ends a turn during a trial: the first message that its model did not get."""
        old, going = self.old, ("running", "paused")
        if old is None or old.trial is None or old.state not in going or self.new.state in going:
            return None
        return old.trial.seqs[0]


def turn_ended(state: TurnState) -> TurnEnded:
    advice = "Begin it again to get its answer." if state == "abandoned" else "Stop writing."
    return TurnEnded(f"This token's turn is {state}, so nothing was stored. {advice}", state=state)
