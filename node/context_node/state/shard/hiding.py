"""Tracks the messages that a user has hidden from the model, one by one or by clearing the chat.

    hiding = Hiding().with_hidden([(3, 4)], version=10, newest_seq=8)  # hide messages 3 to 4
    hiding = hiding.with_shown([(4, 4)], version=12)                   # now only 3 is hidden

A hidden message stays in the chat's history. But no new window, on any branch, may contain,
summarize or quote it. See docs/design/windows.md for the reasons.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from context_node.state.api.errors import Unprocessable
from context_node.state.shard.branches import Branch
from context_windows.window.extents import Edited, Extent, Listed, Recalled, Summary, held_ranges
from context_windows.window.ranges import Range, merged, without

# Replicas must agree on this value, which is part of revision 1 of the state machine.
RANGES_MAX = 1_000
"""The maximum number of separate ranges of messages that a context may hide from the model. Each
takes about 12 bytes to store."""

UNDONE_MAX = 64
"""Maximum number of past periods of hiding that a context remembers.

A period lasts from hiding messages from the model until unhiding them. Windows saved in that time
lack those messages.
"""


class Hidden(NamedTuple):
    """An inclusive range of messages that are hidden from the model."""

    first: int
    last: int
    version: int
    """The context's version when these messages were hidden from the model. Only summaries from
    before this version can contain their text."""
    newest_seq: int = 0
    """The chat's newest seq when this range of messages was hidden from the model.

    Some providers embed a summary of the chat in their answers. Up to this seq, such a summary
    could reveal the hidden text, so those answers are hidden too.
    """


class Hiding(msgspec.Struct, frozen=True, array_like=True):
    """The messages of a context that are hidden from the model."""

    hidden: tuple[Hidden, ...] = ()
    cleared: tuple[Hidden, ...] = ()
    """The ranges of messages that are hidden from the model because the user cleared the chat. They
    start at seq 1 and have no gaps. Clearing never hides the system prompt."""
    undone: tuple[Range, ...] = ()
    """Ranges of context versions whose saved windows may be incomplete. They lack messages that
    were hidden from the model at the time, and have been unhidden since."""

    @property
    def cleared_seq(self) -> int:
        """The seq up to which messages are hidden from the model because the user cleared the chat.
        It is 0 if the chat has not been cleared."""
        return self.cleared[-1].last if self.cleared else 0

    def with_hidden(self, ranges: Sequence[Range], version: int, newest_seq: int = 0) -> "Hiding":
        new = [Hidden(*each, version, newest_seq) for each in without(ranges, spans(self.hidden))]
        hidden = [*self.hidden, *new]
        # Adjacent messages that one request hides share a range, since ranges are limited.
        if new and self.hidden and self.hidden[-1][1:3] == (new[0].first - 1, version):
            hidden[len(self.hidden) - 1 :] = [
                new[0]._replace(first=self.hidden[-1].first),
                *new[1:],
            ]
        return replace(self, hidden=tuple(hidden))

    def check_room(self) -> None:
        """Raise `Unprocessable` if the context has reached its limit on ranges of hidden
        messages."""
        if len(self.hidden) >= RANGES_MAX:
            raise Unprocessable(
                f"This context hides {RANGES_MAX} ranges of messages, which is the maximum. Show"
                " some again, or clear the context instead.",
                ranges_max=RANGES_MAX,
            )

    def hidden_with(self, seq: int, ranges: Sequence[Range]) -> list[Range]:
        """Narrow the seq `ranges` to the messages that were hidden from the model together with
        message `seq`. This lets a tool call and its results be unhidden together."""
        versions = [each.version for each in self.hidden if each.first <= seq <= each.last]
        together = spans(each for each in self.hidden if each.version in versions)
        return without(ranges, without(ranges, together))

    def with_shown(self, ranges: Sequence[Range], version: int) -> "Hiding":
        hidden, undone = self._without(self.hidden, ranges, version)
        return replace(self, hidden=hidden, undone=undone)

    def with_cleared(self, seq: int, version: int, newest_seq: int) -> "Hiding":
        """Return a copy which records that the user has cleared the chat up to `seq`, hiding those
        messages from the model. This replaces any earlier cut-off, even a higher one.

        `version` and `newest_seq` are the context's current version and last seq.
        """
        cleared, undone = self._without(self.cleared, [(seq + 1, self.cleared_seq)], version)
        if seq > self.cleared_seq:
            cleared += (Hidden(self.cleared_seq + 1, seq, version, newest_seq),)
        if len(cleared) > UNDONE_MAX:
            cleared = cleared[1]._replace(first=1), *cleared[2:]
        return replace(self, cleared=cleared, undone=undone)

    def _without(
        self, entries: Sequence[Hidden], ranges: Sequence[Range], version: int
    ) -> tuple[tuple[Hidden, ...], tuple[Range, ...]]:
        """Unhide the messages in `ranges`, as of context version `version`.

        Returns the `entries` that stay hidden, and a new value for `self.undone`, which records
        during which versions messages used to be hidden.
        """
        kept, undone, ranges = list[Hidden](), list(self.undone), merged(ranges)
        for each in entries:
            rest = without([each[:2]], ranges)
            kept += [each._replace(first=first, last=last) for first, last in rest]
            if rest != [each[:2]]:
                undone.append((each.version, version - 1))
        return tuple(kept), tuple(merged(undone)[-UNDONE_MAX:])

    def up_to(self, last_seq: int, version: int) -> "Hiding":
        """Copy this record of hidden messages for a fork or other partial copy of the chat.
        Anything after message `last_seq` is left out. `version` is the context version at which the
        copy starts."""

        def cut(entries: Iterable[Hidden]) -> tuple[Hidden, ...]:
            return tuple(
                Hidden(first, min(last, last_seq), min(since, version), min(newest, last_seq))
                for first, last, since, newest in entries
                if first <= last_seq
            )

        undone = Branch(list(self.undone)).between(1, version - 1)
        return Hiding(cut(self.hidden), cut(self.cleared), tuple(undone))

    def on_branch(self, prompt_seq: int, provider_summaries: Sequence[int]) -> list[Hidden]:
        """Return the ranges of messages that the model must not see, because they were hidden or
        the chat was cleared.

        Args:
            prompt_seq: The last seq of the system prompt, which stays visible after clearing.
            provider_summaries: The seqs of chat summaries written by the model's provider. A
                summary that could reveal a hidden message is hidden too.
        """
        entries = [*self.hidden]
        for each in self.cleared:
            if each.last > prompt_seq:
                entries.append(each._replace(first=max(each.first, prompt_seq + 1)))
        return entries + [
            Hidden(seq, seq, each.version)
            for each in entries
            for seq in provider_summaries
            if each.last < seq <= each.newest_seq
        ]


def spans(hidden: Iterable[Hidden]) -> list[Range]:
    """Return the seqs of messages that a user has hidden from the model, merged into sorted (first,
    last) ranges."""
    return merged([each[:2] for each in hidden])


def may_reveal(summary: Summary, hidden: Iterable[Hidden]) -> bool:
    """Return whether a summary covers a message that has since been hidden from the model."""
    return any(
        each.first <= summary.last
        and summary.first <= each.last
        and summary.origin[0] < each.version
        for each in hidden
    )


def without_derived(
    extents: Sequence[Extent], hidden: Sequence[Hidden], provider_summaries: Sequence[int] = ()
) -> tuple[list[Extent], list[Range]]:
    """Remove the summaries, quotes and notes that could reveal a `hidden` message to the model. The
    caller must remove the hidden messages themselves.

    `extents` are the entries of a stored window. Returns the remaining entries, and the seq ranges
    that have lost their summary.
    """
    gone, held = Branch(spans(hidden)), Branch(held_ranges(extents))
    # Messages before a provider's summary count as zero tokens. Without it, they count again.
    lost = [(1, seq) for seq in provider_summaries if seq in gone and seq in held]
    is_discounted, kept = bool(lost), list[Extent]()
    for extent in extents:
        match extent:
            case Summary() if may_reveal(extent, hidden) or (is_discounted and not extent.tokens):
                lost.append((extent.first, extent.last))
            case Edited(counts=(0, *_)) if is_discounted:
                kept.append(replace(extent, counts=None, cut_tokens=()))
            case Recalled() if any(gone.between(*each) for each in extent.made_from):
                pass
            case Listed():
                kept += extent.with_entries(lambda entry: entry.seq not in gone)
            case _:
                kept.append(extent)
    return kept, merged(lost)
