"""The replicated record of a context's newest turn, and the table of its transitions.

The leader decides what a request does to the turn, and proposes the next record together with the
messages (`TurnChange`). The state machine applies both only if the record is still the one that the
leader has seen. So a write with an old token can never get through, whichever node prepared it.
"""

from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from context_node.state.api.errors import TurnEnded
from context_node.state.api.views import TurnState, TurnView
from context_windows.preparation.prepared_messages import PreparedMessage

Action = Literal["write", "pause", "resume", "complete", "cut", "fail", "stop", "abandon"]

TRANSITIONS: Final[dict[tuple[TurnState, Action], TurnState]] = {
    ("waiting", "resume"): "running",
    ("waiting", "stop"): "stopped",
    ("waiting", "abandon"): "abandoned",
    ("running", "write"): "running",
    ("running", "pause"): "paused",
    ("running", "complete"): "completed",
    ("running", "cut"): "length",
    ("running", "fail"): "failed",
    ("running", "stop"): "stopped",
    ("running", "abandon"): "abandoned",
    ("paused", "resume"): "running",
    ("paused", "stop"): "stopped",
    ("failed", "resume"): "running",
    ("abandoned", "resume"): "running",
}
"""Every change of a turn's state. A turn begins as `waiting`. Nothing leads away from `completed`,
`length` and `stopped`: only a new turn can answer their question again."""

WAITING_MAX: Final = 64
"""The maximum number of questions that wait for a running turn."""

LOST_TOKENS_MAX: Final = 4


class Question(msgspec.Struct, frozen=True, gc=False, array_like=True):
    seq: int
    id: str


class Turn(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The newest turn of a context, and the questions that wait for the next."""

    first: Question
    """The oldest question that the turn answers. Its id names the turn."""
    last: Question
    """The newest question that the turn answers."""
    state: TurnState = "waiting"
    token: str = ""
    last_seq: int = 0
    """The turn's newest message. Its next ones follow it, whichever branch is active."""
    draft_seq: int = 0
    """The open message that the model's next output replaces, or 0 while tools run. It outlives a
    stop, until the writer has handed in its text."""
    calls: tuple[str, ...] = ()
    """The ids of the tool calls that have no result yet."""
    regenerate: str = ""
    waiting: tuple[Question, ...] = ()
    lost_tokens: tuple[str, ...] = ()
    """The tokens of recent turns that were abandoned. Any other old token is told `stopped`."""

    def after(self, action: Action) -> "Turn":
        """Return the turn in its next state. Raises `TurnEnded` if the table forbids the action."""
        if (state := TRANSITIONS.get((self.state, action))) is None:
            raise turn_ended(self.state)
        lost = self.lost_tokens
        if state == "abandoned" and self.token:
            lost = (*lost, self.token)[-LOST_TOKENS_MAX:]
        return replace(self, state=state, lost_tokens=lost)

    def state_for(self, token: str) -> TurnState:
        """Return the state of the turn that was begun with this token."""
        if token == self.token:
            return self.state
        return "abandoned" if token in self.lost_tokens else "stopped"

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
        return TurnView(self.first.id, self.state, self.last_seq, len(self.waiting))


class TurnChange(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What an append does to its context's turn."""

    version: int
    """The version of the context on which the leader has decided."""
    old: Turn | None
    new: Turn
    fills: int = 0
    """The open message that the append's first message replaces, or 0."""
    precedes: int = 0
    """The first question that the model has not seen, or 0. The answer belongs before it."""
    draft: PreparedMessage | None = None
    """An empty answer to append last. It keeps the place for the model's next output."""


def turn_ended(state: TurnState) -> TurnEnded:
    advice = "Begin it again to get its answer." if state == "abandoned" else "Stop writing."
    return TurnEnded(f"This token's turn is {state}, so nothing was stored. {advice}", state=state)
