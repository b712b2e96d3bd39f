"""Decides which turns a stop ends. This module is pure.

Invariant: nobody's stop drops another person's questions, and only the owner's ends another's
running turn.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from context_node.service.answers.content import senders
from context_node.service.answers.content.messages import Stored
from context_node.state.shard.branches import Branch
from context_node.state.shard.turns import Turn


@dataclass(frozen=True, slots=True)
class Named:
    """Where the message stands that a stop names."""

    is_in_turn: bool = False
    """Whether it is a question or a message of the newest turn."""
    waiting: Stored | None = None
    """The message, if it is a question that waits."""


@dataclass(frozen=True, slots=True)
class Stop:
    """A request to stop, with the messages that it may mean."""

    user: str | None
    """As `Sender.user` has them, so "" is the owner. None for the app, which may stop anything."""
    named: Named | None
    """None if it means all that its user may stop."""
    waiting: Sequence[Stored] = ()
    """The first question of each turn that waits."""


@dataclass(frozen=True, slots=True)
class Effect:
    """What a stop does."""

    ends_newest: bool
    """Whether it ends the newest turn, which is running or paused."""
    dropped: Sequence[int]
    """One question of each waiting turn that it ends."""
    forgets_writer: bool
    """Whether it keeps the newest turn, which is abandoned, from being resumed or taken over."""

    @property
    def count(self) -> int:
        return self.ends_newest + len(self.dropped)


def is_in_turn(turn: Turn, branch: Branch, seqs: Collection[int]) -> bool:
    """Whether one of the messages `seqs` belongs to a turn, which is on `branch`."""
    # The questions of later turns may stand before this turn's messages.
    later = {each.seq for each in turn.waiting}
    return any(turn.first.seq <= seq and seq in branch and seq not in later for seq in seqs)


def needs_question(turn: Turn, stop: Stop) -> bool:
    """Whether a stop depends on who has asked the turn's question, which may be in the archive."""
    return stop.user is not None or _joining_question(turn, stop) is not None


def decide(turn: Turn, stop: Stop, question: Stored | None) -> Effect:
    """Return what a stop does. `question` is the turn's last, if the stop `needs_question`."""
    waiting = [each for each in _named_waiting(stop) if senders.is_sender(stop.user, each)]
    means_newest = stop.named is None or stop.named.is_in_turn
    if question is not None:
        if (joining := _joining_question(turn, stop)) is not None:
            means_newest |= not senders.is_foreign(joining, question)
        # The owner's first stop is for their own question, if one waits.
        is_owner_free = stop.user == "" and not waiting
        means_newest &= senders.is_sender(stop.user, question) or is_owner_free

    could_go_on = turn.state == "abandoned" and bool(turn.token or turn.caller)
    return Effect(
        ends_newest=means_newest and turn.state in ("running", "paused"),
        dropped=[each.seq for each in waiting],
        forgets_writer=could_go_on and (means_newest or bool(turn.dropped)),
    )


def _named_waiting(stop: Stop) -> Sequence[Stored]:
    """A stop that names a waiting question means all the waiting turns of its sender."""
    if stop.named is None:
        return stop.waiting
    if (named := stop.named.waiting) is None:
        return ()
    return [each for each in stop.waiting if not senders.is_foreign(each, named)]


def _joining_question(turn: Turn, stop: Stop) -> Stored | None:
    """Return the named question if it came during a tool. The running turn's model reads it at its
    next step, unless it is somebody else's."""
    named = None if stop.named is None else stop.named.waiting
    if named is None or turn.state != "running" or 0 < turn.draft_seq < named.seq:
        return None
    return named
