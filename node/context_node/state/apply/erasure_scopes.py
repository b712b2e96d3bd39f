"""Says which messages an erasure changes, and which texts were made from them."""

from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Protocol

from context_node.state.shard.branches import Branch, Tree
from context_node.state.shard.commands import StoredMessage
from context_node.state.shard.context import Context
from context_node.state.shard.erasures import Erasure, redacted
from context_windows.window.extents import Extent, Recalled
from context_windows.window.ranges import Range


class Derived(Protocol):
    """Any text that was made from messages, and so must be erased with them, such as a summary, a
    quote or a chat's preview."""

    @property
    def made_from(self) -> Sequence[Range]:
        """The seq ranges of the messages whose content this text may repeat. For a summary, these
        are the summarized messages."""
        ...


@dataclass(frozen=True)
class ErasureScope:
    """The messages that one command erases, and those that it changes with them."""

    erased: tuple[int, ...]
    """The sorted seqs of the messages to erase."""
    provider_summaries: tuple[int, ...]
    """The sorted seqs of the answers whose embedded summaries must be erased too. Some model
    providers put a summary of the chat into an answer, and it could repeat the erased text."""
    asked_seqs: Mapping[int, int]
    """As in `EraseMessage`. It may have more messages than `erased`."""

    @classmethod
    def of(cls, context: Context, asked_seqs: Mapping[int, int]) -> ErasureScope:
        meta, erased = context.meta, tuple(sorted(asked_seqs))
        later = [
            seq
            for seq in meta.history.provider_summaries
            if has_any(meta.tree.branch(seq).ranges, erased)
        ]
        return cls(erased, tuple(later), asked_seqs)

    @cached_property
    def summaries_only(self) -> tuple[int, ...]:
        """The answers that lose their summary, and keep the rest."""
        return tuple(seq for seq in self.provider_summaries if not self.erases(seq))

    @cached_property
    def seqs(self) -> tuple[int, ...]:
        """The seqs of all messages that this erasure changes, in order."""
        return tuple(sorted(self.erased + self.summaries_only))

    def erases(self, seq: int) -> bool:
        return has_any([(seq, seq)], self.erased)

    def on(self, branch: Branch) -> ErasureScope | None:
        """Narrow the scope to one branch. Return None if no erased message is on it."""
        erased = tuple[int, ...]()
        for first, last in branch.ranges:
            erased += self.erased[bisect_left(self.erased, first) : bisect_right(self.erased, last)]
        if not erased:
            return None
        summaries = tuple(seq for seq in self.provider_summaries if seq in branch)
        return ErasureScope(erased, summaries, self.asked_seqs)

    def takes_passages(self, extent: Extent) -> bool:
        """Whether this extent has the passages of an answer that loses a step."""
        return bool(self._steps_with(extent))

    def takes_earlier_passages(self, extent: Extent, tree: Tree, head: int) -> bool:
        """The same for a window that ends at `head`, before that step."""
        return any(head in tree.branch(seq) for seq in self._steps_with(extent))

    def _steps_with(self, extent: Extent) -> list[int]:
        if type(extent) is not Recalled or not extent.is_passages:
            return []
        later = self.erased[bisect_right(self.erased, extent.seq) :]
        return [seq for seq in later if 0 < self.asked_seqs[seq] <= extent.seq]

    def reaches(self, derived: Derived) -> bool:
        """Return whether a summary, quote or similar text was made from a message that is being
        erased, and so must be erased too."""
        return has_any(derived.made_from, self.seqs)

    def redacted(self, message: StoredMessage) -> StoredMessage:
        """Return `message` with any erased content removed."""
        if not has_any([(message.seq, message.seq)], self.seqs):
            return message
        return redacted(message, [Erasure(message.seq, 0, self.erases(message.seq))])


def has_any(ranges: Sequence[Range], seqs: Sequence[int]) -> bool:
    """Whether one of the sorted `seqs` is in one of the ranges."""
    return any(bisect_left(seqs, first) < bisect_right(seqs, last) for first, last in ranges)
