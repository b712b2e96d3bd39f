"""Helpers for a refill, which rebuilds a window from the history after its settings change.

The window goes back to its last stored state under the new settings, and the later messages are
appended as if those settings had always applied. So a model gets its own window back after another
model was used in between. `PastWindows.at_message` drives this. See "A window follows its settings"
in docs/design/windows.md.
"""

from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

from context_node.admission.scheduler import next_slice
from context_node.state.apply.erasures import RETURNING_BYTES_MAX
from context_node.state.shard.branches import Branch
from context_node.state.shard.commands import StoredMessage
from context_node.state.shard.past_windows import RewriteRecord
from context_node.state.window.limits import Limits
from context_node.state.window.stored_items import stored_tokens
from context_windows.compaction.plan import Plan
from context_windows.window.extents import Extent, Listed, Summary, held_ranges
from context_windows.window.ranges import Range, without

REACH_BUDGETS, REACH_TOKENS_MIN = 2, 100_000
"""How far back in the history to look for a reusable window after the settings change: this many
times the token budget, and at least this many tokens."""

MESSAGES_PER_READ = 16


class Wanted(NamedTuple):
    """The compaction settings that a rebuilt window must satisfy."""

    plan: Plan
    limits: Limits
    is_change: bool = False
    """Whether the context is just switching to these settings. If so, the window that they last
    produced is preferred to an uncompacted one, because the provider may still have it cached."""

    @property
    def reach_tokens(self) -> int:
        return max(REACH_BUDGETS * self.plan.budget, REACH_TOKENS_MIN)


class Rewritten(NamedTuple):
    """The stored record of a change to a window, such as a compaction, and the resulting
    version."""

    version: int
    record: RewriteRecord


class Replacement(NamedTuple):
    """The summaries of one seq range, and the messages that they replace."""

    summaries: Sequence[Summary]
    covered: Sequence[Range]


class NewestMessages:
    """Reads a branch's `messages` lazily, backwards from `head`, and sums the tokens of the
    `visible` ones. Reads at most about `count_max` messages or `RETURNING_BYTES_MAX` bytes."""

    def __init__(
        self,
        read: Callable[[list[Range]], Awaitable[list[StoredMessage]]],
        messages: Branch,
        head: int,
        visible: Branch,
        count_max: int,
    ) -> None:
        self.rows: list[StoredMessage] = []
        """The messages read so far, newest first."""
        self._read = read
        self._messages = messages
        self._head = head
        self._visible = visible
        self._count_max = count_max
        self._sums: list[int] = []
        """The running total of tokens for each entry of `rows`."""
        self._size_bytes = 0

    async def start(self, tokens: int, down_to: int = 0) -> int:
        """Count tokens backwards from the newest message, and return the seq at which the total
        exceeds `tokens`, or else the oldest seq read. Reading stops early at `down_to`."""
        first = self.rows[-1].seq if self.rows else self._head + 1
        total = self._sums[-1] if self._sums else 0
        while (
            total <= tokens
            and first > down_to
            and len(self.rows) < self._count_max
            and self._size_bytes < RETURNING_BYTES_MAX
            and (ranges := self._messages.before(first, MESSAGES_PER_READ))
        ):
            for row in reversed(await self._read(ranges)):
                total += stored_tokens(row.info) if row.seq in self._visible else 0
                self._size_bytes += len(row.body)
                self._sums.append(total)
                self.rows.append(row)
            first = ranges[0][0]
            await next_slice()
        return self.rows[bisect_right(self._sums, tokens)].seq if total > tokens else first


def replacements_in(summaries: Iterable[Summary], window: Iterable[Extent]) -> list[Replacement]:
    """Group a window's summaries by their seq range, and pair each group with the messages it
    replaces."""
    held = held_ranges(window)
    return [
        Replacement([*group], without([covers], held) if covers[1] else [])
        for covers, group in groupby(summaries, lambda each: (each.first, each.last))
    ]


def replacements_since(
    base: Sequence[Extent],
    later: Iterable[Rewritten],
    stays: Callable[[Summary], bool],
    present: Iterable[Replacement],
) -> list[Replacement]:
    """Collect the summaries that were made after the window `base`, and that `stays` accepts.

    They come from the `later` records, oldest first, and from the `present` window. That window
    alone is not enough: a compaction may have removed some, or it may belong to another branch.
    """
    own, found = [each for each in base if type(each) is Summary], list[Replacement]()
    for new, is_copy in [*_made_in(later), *[(each, True) for each in present]]:
        summary = new.summaries[0]
        others = [old for old in found if not _overlap(old.summaries[0], summary)]
        known = [*own, *[old.summaries[0] for old in found]]
        # A copy may have lost some of its summaries to a compaction.
        is_known = any(old.first <= summary.first and summary.last <= old.last for old in known)
        if stays(summary) and not (is_copy and is_known):
            found = [*others, new]
    return sorted(found, key=lambda each: each.summaries[0].first)


def without_replaced_entries(
    extents: Iterable[Extent], replacements: Iterable[Replacement], by_hand: Sequence[Range]
) -> list[Extent]:
    """Remove from a window's lists of identifiers and notes the entries for messages that a client
    discarded by replacing the whole window."""
    ranges = [(at.first, at.last) for each in replacements for at in each.summaries]
    whole = [last for first, last in ranges if first == 1 and not without([(1, last)], by_hand)]
    gone, kept = max(whole, default=0), list[Extent]()
    for extent in extents:
        if isinstance(extent, Listed):
            kept += extent.with_entries(lambda entry: entry.seq > gone)
        else:
            kept.append(extent)
    return kept


def _made_in(rewrites: Iterable[Rewritten]) -> Iterator[tuple[Replacement, bool]]:
    """Yield the summaries whose text is stored in these records, each with a flag that is true if
    it was only copied there, for example by a branch switch."""
    for version, record in rewrites:
        made = [at for at in record.extents if type(at) is Summary and at.origin[0] == version]
        for replacement in replacements_in(made, record.extents):
            yield replacement, record.why.command != "compact"


def _overlap(one: Summary, other: Summary) -> bool:
    return one.first <= other.last and other.first <= one.last
