"""Chooses what a window is made from when its settings change.

The window goes back to its last rewrite under the new settings, and the later messages join it as
if those settings had never changed. So a model gets its own window back after another model has had
its turn. `PastWindows.at_message` walks the rewrites, and this file has the parts of its choice.
docs/design/windows.md ("A window follows its settings") has the reasons.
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
"""A refill looks for an earlier window among the newest messages that cost this many budgets, and
at least this many tokens."""

MESSAGES_PER_READ = 16


class Wanted(NamedTuple):
    """The settings for which an earlier window is read."""

    plan: Plan
    limits: Limits
    is_change: bool = False
    """Whether the present window does not serve them. A window that has lost nothing is then only
    the second choice: the one that these settings had may be in the provider's cache."""

    @property
    def reach_tokens(self) -> int:
        return max(REACH_BUDGETS * self.plan.budget, REACH_TOKENS_MIN)


class Rewritten(NamedTuple):
    """A stored rewrite, with the version that it led to."""

    version: int
    record: RewriteRecord


class Replacement(NamedTuple):
    """The summaries of one range, and the messages whose place they take."""

    summaries: Sequence[Summary]
    covered: Sequence[Range]


class NewestMessages:
    """Reads the `messages` of a branch from its `head` back, as far as it is asked about them. Only
    the `visible` ones cost tokens. It ends at `count_max` messages or `RETURNING_BYTES_MAX`."""

    def __init__(
        self,
        read: Callable[[list[Range]], Awaitable[list[StoredMessage]]],
        messages: Branch,
        head: int,
        visible: Branch,
        count_max: int,
    ) -> None:
        self.rows: list[StoredMessage] = []
        """Those that were read, the newest first."""
        self._read = read
        self._messages = messages
        self._head = head
        self._visible = visible
        self._count_max = count_max
        self._sums: list[int] = []
        """For each row, its tokens and those of all newer ones."""
        self._size_bytes = 0

    async def start(self, tokens: int, down_to: int = 0) -> int:
        """The seq of the message with which the newest ones first exceed `tokens`, or of the oldest
        one. Reading ends early at message `down_to`."""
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
    """These summaries of a window, by their ranges."""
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
    """What the `later` rewrites, the oldest first, have replaced in the window `base`, as far as
    the summaries may stay. Only some of these are in the `present` window: a compaction may have
    removed them, or the window may be that of another branch."""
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
    """The extents without the identifiers and notes of messages that a client has replaced with the
    whole window."""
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
    """The replacements whose text is in these rewrites, each with whether it is only a copy, as
    after a switch of the branch."""
    for version, record in rewrites:
        made = [at for at in record.extents if type(at) is Summary and at.origin[0] == version]
        for replacement in replacements_in(made, record.extents):
            yield replacement, record.why.command != "compact"


def _overlap(one: Summary, other: Summary) -> bool:
    return one.first <= other.last and other.first <= one.last
