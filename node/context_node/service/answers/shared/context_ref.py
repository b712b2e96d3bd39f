"""Names the context that an operation on a turn is about."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from context_node.cluster.replication.replica import Replica
from context_node.service.answers.content.messages import Stored
from context_node.service.answers.shared.billing import Billing
from context_node.service.lookups import require_context
from context_node.service.tool_rules import ToolRules, rules_of
from context_node.state.api.accounts import Bill
from context_node.state.api.errors import Stale
from context_node.state.apply.checks import check_active, check_version, conflict
from context_node.state.apply.switches import all_pins
from context_node.state.shard.approvals import Approvals
from context_node.state.shard.context import ACTIVE, Context, ContextMeta
from context_node.state.shard.members import names_members
from context_node.state.shard.turns import Trial, Turn
from context_node.state.window.stored_items import info_decoder


@dataclass(slots=True)
class ContextRef:
    """A reference to a context. The context is looked up at each use, because the replica may
    replace the object during any wait. The properties raise `ContextNotFound`."""

    replica: Replica
    id: str
    if_version: int | None = None
    """The caller's precondition, until the first write of its request has met it."""
    approvals: Approvals | None = None
    """What the context is to remember, with the next write of this request."""
    billing: Billing | None = None

    @contextmanager
    def next_write(self) -> Iterator[int]:
        """Yield the version that the write in the block must name. Raises `VersionConflict` if the
        caller has asked for another."""
        if self.if_version is not None:
            check_version(self.context, self.if_version)
        yield self.meta.version if self.exists else 0
        self.if_version = None

    @contextmanager
    def unchanged(self) -> Iterator[None]:
        """Raise `Stale` if another write comes during the reads in the block."""
        version = self.meta.version
        yield
        if self.meta.version != version:
            raise Stale("Another write came during the read.")

    @property
    def bill(self) -> Bill | None:
        """Who pays, if this request says so."""
        return None if self.billing is None else self.billing.bill

    @property
    def exists(self) -> bool:
        return self.replica.context(self.id) is not None

    @property
    def context(self) -> Context:
        return require_context(self.replica, self.id)

    @property
    def meta(self) -> ContextMeta:
        return self.context.meta

    @property
    def newest(self) -> Turn | None:
        """The newest turn, or None if there is none or no such context."""
        return self.meta.turn if self.exists else None

    @property
    def turn(self) -> Turn:
        """The newest turn, where one is known to have existed."""
        if (turn := self.meta.turn) is None:
            raise Stale("The context was replaced.")
        return turn

    @property
    def state(self) -> str | None:
        """The state of the newest turn, or None if there is none."""
        turn = self.newest
        return None if turn is None else turn.state

    @property
    def is_left_unclosed(self) -> bool:
        """Whether a clear, a hide or an erasure has stopped the newest turn, which still lacks its
        ending. The state machine changes only the record."""
        if self.state != "stopped" or self.meta.status != ACTIVE:
            return False
        if self.turn.calls:
            return True
        last = self.open_message(self.turn.last_seq)
        return last is not None and last.role == "assistant" and last.marks.ending is None

    def tool_rules(self) -> ToolRules:
        return rules_of(self.context, self.replica.machine.policies) if self.exists else ToolRules()

    @property
    def has_members(self) -> bool:
        """Whether it has or has had any."""
        return self.exists and (bool(self.meta.members) or names_members(self.meta.metadata))

    def is_run_by(self, token: str) -> bool:
        """Whether a turn is running, and was begun with this token."""
        return self.state == "running" and self.turn.token == token

    def is_hidden(self, seq: int) -> bool:
        """Whether a message is hidden from the model, or cleared."""
        return any(each.first <= seq <= each.last for each in self.meta.hidden())

    def is_pinned(self, seq: int) -> bool:
        """Whether a message is pinned, even if it is hidden or on another branch."""
        return seq in all_pins(self.context)

    @property
    def trial(self) -> Trial | None:
        """The newest turn's trial. It is void once one of its messages has been pinned (W3)."""
        trial = self.turn.trial
        return trial if trial and all_pins(self.context).isdisjoint(trial.seqs) else None

    def check_answerable(self, question: Stored) -> None:
        """Raise unless a model may read this question."""
        check_active(self.context)
        if question.is_erased:
            text = "This question was erased. Send another one, with a new id."
            raise conflict(self.context, text)
        if self.is_hidden(question.seq):
            raise conflict(
                self.context,
                "This question is hidden from the model, or cleared. Call unhide or unclear first,"
                " or send it with a new id.",
            )

    def open_message(self, seq: int) -> Stored | None:
        """Return a stored message if it is open. Such messages are always in memory."""
        if self.meta.open_message(seq) is None:
            return None
        return Stored.decode(self.context.recent_row(seq)[1])

    def draft_with_content(self) -> bytes | None:
        """Return the newest turn's draft as JSON, if a model could see any of it."""
        draft = self.open_message(self.turn.draft_seq)
        return draft.body if draft is not None and draft.has_content else None

    def left_open_for(self, token: str) -> list[Stored]:
        """Return the messages that the end of a turn has left open for this token's writer."""
        opened = [self.open_message(each.seq) for each in self.meta.opened]
        return [each for each in opened if each is not None and each.marks.is_left_open_for(token)]

    def reserved_version(self, seq: int) -> int:
        """Return the version of the context at which the open draft `seq` got its place."""
        return info_decoder.decode(self.context.recent_row(seq)[2]).first_version
