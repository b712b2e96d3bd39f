"""Tracks the messages that a user has hidden from the model, either one by one or by clearing the
chat.

    hiding = Hiding().with_hidden([(3, 4)], version=10, newest_seq=8)
    hiding.with_shown([(4, 4)], version=12).hidden    # message 3, since version 10

A hidden message stays in the chat's history. But no new window may contain it, or a summary or
quote of it, on any branch of the chat. See "Hiding is a switch to the same head" in
docs/design/windows.md for the reasons.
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
"""When messages are hidden from the model and later unhidden, the context remembers that period,
because windows saved during it lack those messages. This is the maximum number of periods
remembered."""


class Hidden(NamedTuple):
    """An inclusive range of messages that are hidden from the model."""

    first: int
    last: int
    version: int
    """The context's version when these messages were hidden from the model. Only summaries from
    before this version can contain their text."""
    newest_seq: int = 0
    """The chat's newest seq at the moment when these messages were hidden from the model.

    Some providers embed a summary of the chat in an answer. Such answers up to this seq could
    reveal the hidden text, so they are hidden too.
    """


class Hiding(msgspec.Struct, frozen=True, array_like=True):
    """The messages of a context that are hidden from the model."""

    hidden: tuple[Hidden, ...] = ()
    cleared: tuple[Hidden, ...] = ()
    """The messages that are hidden from the model because the user cleared the chat. The ranges run
    from seq 1 without gaps. The system prompt stays visible even though they cover it."""
    undone: tuple[Range, ...] = ()
    """The past periods during which some messages were temporarily hidden from the model, as ranges
    of context versions. A window that was saved in such a period may lack messages that are now
    visible again."""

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
        """Return the messages in `ranges` that were hidden by the same request as message `seq`."""
        versions = [each.version for each in self.hidden if each.first <= seq <= each.last]
        together = spans(each for each in self.hidden if each.version in versions)
        return without(ranges, without(ranges, together))

    def with_shown(self, ranges: Sequence[Range], version: int) -> "Hiding":
        hidden, undone = self._without(self.hidden, ranges, version)
        return replace(self, hidden=hidden, undone=undone)

    def with_cleared(self, seq: int, version: int, newest_seq: int) -> "Hiding":
        """Return a copy in which the chat is cleared up to `seq`, so that the model no longer gets
        those messages. A lower `seq` than before makes the messages after it visible again.

        `version` and `newest_seq` are the context's version and last seq at the time of the change.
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
        """Unhide the messages in `ranges`, by removing them from the hidden ranges in `entries`.

        Returns the remaining entries, and the updated list of past periods in which messages were
        hidden. The periods that this call adds end just before `version`.
        """
        kept, undone, ranges = list[Hidden](), list(self.undone), merged(ranges)
        for each in entries:
            rest = without([each[:2]], ranges)
            kept += [each._replace(first=first, last=last) for first, last in rest]
            if rest != [each[:2]]:
                undone.append((each.version, version - 1))
        return tuple(kept), tuple(merged(undone)[-UNDONE_MAX:])

    def up_to(self, last_seq: int, version: int) -> "Hiding":
        """Return which messages are hidden in a copy of the context, such as a fork, that has only
        the messages up to `last_seq` and starts at `version`."""

        def cut(entries: Iterable[Hidden]) -> tuple[Hidden, ...]:
            return tuple(
                Hidden(first, min(last, last_seq), min(since, version), min(newest, last_seq))
                for first, last, since, newest in entries
                if first <= last_seq
            )

        undone = Branch(list(self.undone)).between(1, version - 1)
        return Hiding(cut(self.hidden), cut(self.cleared), tuple(undone))

    def on_branch(self, prompt_seq: int, provider_summaries: Sequence[int]) -> list[Hidden]:
        """Return all ranges of messages that must be kept from the model, whether they were hidden
        individually or by clearing the chat.

        Args:
            prompt_seq: The seq at which the system prompt ends. Clearing does not hide the prompt.
            provider_summaries: The seqs of the answers in which the model provider summarized the
                chat. Those that could reveal a hidden message are hidden too.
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
    """Return the seqs of these hidden messages as sorted (first, last) ranges, merging any that
    overlap or touch."""
    return merged([each[:2] for each in hidden])


def may_reveal(summary: Summary, hidden: Iterable[Hidden]) -> bool:
    """Return whether a summary could reveal a message that a user hid from the model after the
    summary was written."""
    return any(
        each.first <= summary.last
        and summary.first <= each.last
        and summary.origin[0] < each.version
        for each in hidden
    )


def without_derived(
    extents: Sequence[Extent], hidden: Sequence[Hidden], provider_summaries: Sequence[int] = ()
) -> tuple[list[Extent], list[Range]]:
    """Clean a window's stored layout (`extents`) of every summary, quote and note that could reveal
    a hidden message. The hidden messages themselves are left for the caller to remove.

    Returns the new layout, and the seq ranges that are no longer covered by a summary.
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
