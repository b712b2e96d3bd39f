"""Tracks the messages that a user has hidden from the model, one by one or by clearing the chat.

A hidden message stays in the chat's history, but no new window may contain, summarize or quote it.
See docs/design/windows.md for the reasons.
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
"""A chat keeps a list of the past periods during which some of its messages were hidden from the
model (`Hiding.undone`). Only this many of the latest periods are kept."""


class Hidden(NamedTuple):
    """An inclusive range of messages that are hidden from the model."""

    first: int
    last: int
    version: int
    """The context's version when these messages were hidden from the model. Only summaries from
    before this version can contain their text."""
    newest_seq: int = 0
    """The seq of the chat's newest message when a client hid these messages from the model. Answers
    up to this seq may have been written with the hidden text in view."""


class Hiding(msgspec.Struct, frozen=True, array_like=True):
    """The messages of a context that are hidden from the model."""

    hidden: tuple[Hidden, ...] = ()
    cleared: tuple[Hidden, ...] = ()
    """The seq ranges that are hidden from the model because the user cleared the chat. They start
    at seq 1 and have no gaps. Clearing never hides the system prompt."""
    undone: tuple[Range, ...] = ()
    """The past periods during which some messages were hidden from the model. A window saved in
    such a period may lack messages that are now visible again.

    Each period is a range of the context's `version`, a counter of its changes.
    """

    @property
    def cleared_seq(self) -> int:
        """The seq up to which messages are hidden from the model because the user cleared the chat.
        It is 0 if the chat has not been cleared."""
        return self.cleared[-1].last if self.cleared else 0

    def with_hidden(self, ranges: Sequence[Range], version: int, newest_seq: int = 0) -> Hiding:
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
        """Raise `Unprocessable` if no more messages can be hidden from the model. Hidden messages
        are recorded as seq ranges, and a context may have at most `RANGES_MAX` of those."""
        if len(self.hidden) >= RANGES_MAX:
            raise Unprocessable(
                f"This context hides {RANGES_MAX} ranges of messages, which is the maximum. Show"
                " some again, or clear the context instead.",
                ranges_max=RANGES_MAX,
            )

    def hidden_with(self, seq: int, ranges: Sequence[Range]) -> list[Range]:
        """Return the parts of `ranges` that were hidden from the model by the same request as
        message `seq`. This lets a tool call and its results be unhidden together."""
        versions = [each.version for each in self.hidden if each.first <= seq <= each.last]
        together = spans(each for each in self.hidden if each.version in versions)
        return without(ranges, without(ranges, together))

    def with_shown(self, ranges: Sequence[Range], version: int) -> Hiding:
        hidden, undone = self._without(self.hidden, ranges, version)
        return replace(self, hidden=hidden, undone=undone)

    def with_cleared(self, seq: int, version: int, newest_seq: int) -> Hiding:
        """Return a copy that hides all messages up to `seq` from the model, as when a user clears
        the chat. `seq` replaces any previous cutoff, even a higher one.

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
        """Remove the seqs in `ranges` from `entries`, the list of messages that are hidden from the
        model.

        Returns the remaining entries and the new value for `self.undone`, which records when
        messages used to be hidden. For example, a message hidden at version 5 of the context and
        shown again at `version=9` adds `(5, 8)`.
        """
        kept, undone, ranges = list[Hidden](), list(self.undone), merged(ranges)
        for each in entries:
            rest = without([each[:2]], ranges)
            kept += [each._replace(first=first, last=last) for first, last in rest]
            if rest != [each[:2]]:
                undone.append((each.version, version - 1))
        return tuple(kept), tuple(merged(undone)[-UNDONE_MAX:])

    def up_to(self, last_seq: int, version: int) -> Hiding:
        """Return the hidden messages for a copy of the chat that ends at message `last_seq`.

        No seq in the result exceeds `last_seq`, and no version number exceeds `version`.
        """

        def cut(entries: Iterable[Hidden]) -> tuple[Hidden, ...]:
            return tuple(
                Hidden(first, min(last, last_seq), min(since, version), min(newest, last_seq))
                for first, last, since, newest in entries
                if first <= last_seq
            )

        undone = Branch(list(self.undone)).between(1, version - 1)
        return Hiding(cut(self.hidden), cut(self.cleared), tuple(undone))

    def on_branch(self, prompt_seq: int, provider_summaries: Sequence[int]) -> list[Hidden]:
        """Return the ranges of messages that the model must not see, because a client hid them or
        cleared the chat.

        Args:
            prompt_seq: The seq at which the system prompt ends. Clearing does not hide it.
            provider_summaries: The seqs of messages in which the model summarized the chat.
                A summary that could repeat hidden text is hidden too.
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
    """Remove from a window any summary or excerpt that could reveal the `hidden` messages to the
    model. The caller must remove the messages themselves.

    Returns the window's remaining contents, and the seq ranges that have lost their summary.

    Args:
        extents: The window's contents.
        provider_summaries: The seqs of answers in which the model's provider included
            its own summary of the chat.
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
                kept += extent.with_entries(
                    lambda at: at.seq not in gone and at.owner_seq not in gone
                )
            case _:
                kept.append(extent)
    return kept, merged(lost)
