"""Helpers that rebuild ("refill") a window from the chat's history after a change of settings.

For example, after a switch to a model with a larger token limit, messages that were dropped may fit
again.

The main logic is in `PastWindows.at_message`. See "A window follows its settings" in
docs/design/windows.md.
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
"""How much history is read to rebuild a window after its settings change: `REACH_BUDGETS` times the
token budget, but at least `REACH_TOKENS_MIN` tokens."""

MESSAGES_PER_READ = 16


class Wanted(NamedTuple):
    """The token budget and trimming rules to use when a window is rebuilt from the chat's
    history."""

    plan: Plan
    limits: Limits
    is_change: bool = False
    """Whether the window is being rebuilt because the context's settings, such as its token budget,
    are changing.

    The rebuild then prefers to start from a past window that had the new settings, because it may
    still be in the provider's prompt cache.
    """

    @property
    def reach_tokens(self) -> int:
        return max(REACH_BUDGETS * self.plan.budget, REACH_TOKENS_MIN)


class Rewritten(NamedTuple):
    """A past window of a context, saved after a change such as a compaction. `record` describes the
    window, and `version` is the context's version number at that time."""

    version: int
    record: RewriteRecord


class Replacement(NamedTuple):
    """Summaries in a window, with the seq ranges of the messages that they replace (`covered`)."""

    summaries: Sequence[Summary]
    covered: Sequence[Range]


class NewestMessages:
    """Finds how many of a chat's newest messages fit a token budget, for rebuilding its window.

    It reads the history backwards, up to about `count_max` messages or `RETURNING_BYTES_MAX` bytes.
    """

    def __init__(
        self,
        read: Callable[[list[Range]], Awaitable[list[StoredMessage]]],
        messages: Branch,
        head: int,
        visible: Branch,
        count_max: int,
    ) -> None:
        self.rows: list[StoredMessage] = []
        """The chat's messages that have been read from the history so far, newest first."""
        self._read = read
        self._messages = messages
        self._head = head
        self._visible = visible
        self._count_max = count_max
        self._sums: list[int] = []
        """Cumulative token counts, going backwards through the chat: element `i` is the total for
        the newest `i + 1` messages. Hidden messages count as 0."""
        self._size_bytes = 0

    async def start(self, tokens: int, down_to: int = 0) -> int:
        """Read the chat backwards until its messages add up to more than `tokens`. Return the seq
        of the message that crossed this limit.

        Reading also stops near the seq `down_to`, or after too much data. The result is then the
        oldest seq read.
        """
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
    """Work out which messages each of a window's summaries stands in for.

    For example, if a summary covers messages 1 to 10, but message 10 is still in the window, the
    summary stands in for 1 to 9. Summaries of the same range share one `Replacement`.
    """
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
    """Return the summaries to carry over when a window is rebuilt from an older saved copy, which
    lacks them.

    Args:
        base: The contents of that copy.
        later: The copies saved after it, oldest first.
        stays: Returns whether to keep a summary.
        present: The current window's summaries.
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
    """Return a window's contents without the notes that a client's own summary has superseded.

    Notes are details, such as ids, that the window keeps from dropped messages. If a client has
    summarized messages 1 to 20, the notes from those messages are removed. Only a summary that
    starts at message 1 has this effect.

    Args:
        extents: The window's contents.
        replacements: The window's summaries.
        by_hand: The seq ranges that clients have summarized themselves.
    """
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
    """Yield `(summary, is_copy)` for each summary that was added in these past versions of a
    window. `is_copy` is True if the summary was reused rather than newly written."""
    for version, record in rewrites:
        made = [at for at in record.extents if type(at) is Summary and at.origin[0] == version]
        for replacement in replacements_in(made, record.extents):
            yield replacement, record.why.command != "compact"


def _overlap(one: Summary, other: Summary) -> bool:
    return one.first <= other.last and other.first <= one.last
