"""Scores the messages of one branch for a text, for search and for recall.

    found = await searcher.scores(replica, context, "Where did we meet?")
    found.scores    # {41: 7.2, 42: 5.8}

It sees every applied message, needs neither a flush nor the archive, and may be cancelled.

The messages that have the words of a query are found in slices. Stored messages are in the shard's
index. Pending ones are split into words for each search, so a search flushes nothing. Only messages
of the given histories are counted: no result depends on other data.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from context_node.admission.scheduler import in_thread, next_slice
from context_node.contexts.api.errors import Unavailable
from context_node.contexts.api.searches import Coverage
from context_node.contexts.shard.branches import Branch, count_in
from context_node.contexts.shard.context import (
    SEQ_BITS,
    SEQ_MASK,
    Context,
    ContextMeta,
    MessageRow,
    rowid,
)
from context_node.contexts.shard.erasures import erased_seqs
from context_node.contexts.window.ranges import Range
from context_node.replication.replica import Replica
from context_node.search import ranking
from context_node.search.words import query_terms, term_share
from context_node.service.lookups import same_context
from context_node.storage.state.prepared_rows import words_of
from context_node.storage.state.search_index import ROWS_PER_STEP, Wanted

ROWS_PER_WORD_MAX: Final = 10_000
"""Of the stored messages with one word in one shard, only this many of the newest are read."""

ROWS_PER_READ: Final = 1_000

INLINE_BYTES_MAX: Final = 32 << 10
"""A larger pending message is split into words in a thread."""


RECALL_CANDIDATES: Final = 1_000

RESULT_CANDIDATES: Final = 100
"""Only the messages with the highest sums of weights get a score of their own."""


_SUMS_PER_SLICE: Final = 2_000


class Searched:
    """One branch of a context as it was when the search began, and what was found in it."""

    def __init__(
        self, ordinal: int, meta: ContextMeta, branch: Branch, tail: Sequence[MessageRow] = ()
    ) -> None:
        """`tail` are the context's pending messages."""
        self.branch = branch
        self.messages = count_in(branch.ranges)
        self.seqs: defaultdict[str, array[int]] = defaultdict(partial(array, "I"))
        """By term, the messages that have it. A list would take ten times the memory."""
        self._ordinal = ordinal
        tail_from = meta.last_seq - len(tail) + 1
        self._pending = [(seq, row[1]) for seq, row in enumerate(tail, tail_from) if seq in branch]
        self._pending_sizes: dict[int, int] = {}
        self.stored: list[Range] = [
            (rowid(ordinal, first), rowid(ordinal, last))
            for first, last in branch.between(1, tail_from - 1)
        ]
        """The row ids of the other messages."""

    async def match_pending(self, wanted: Wanted) -> None:
        for seq, body in self._pending:
            self._pending_sizes[seq], hashes = (
                await in_thread(words_of, body) if len(body) > INLINE_BYTES_MAX else words_of(body)
            )
            for term, _, _ in wanted.among(hashes):
                self.seqs[term].append(seq)
            await next_slice()

    def match_stored(self, term: str, row_ids: Sequence[int]) -> None:
        """Take its own of these ascending row ids."""
        for first, last in self.stored:
            if own := row_ids[bisect_left(row_ids, first) : bisect_right(row_ids, last)]:
                self.seqs[term].fromlist([at & SEQ_MASK for at in own])

    async def summed(self, weights: Mapping[str, float]) -> dict[int, float]:
        """By seq, the sum of the weights of a message's words."""
        sums: dict[int, float] = {}
        for term, weight in weights.items():
            seqs = self.seqs.get(term, ())
            for start in range(0, len(seqs), ROWS_PER_READ):
                for seq in seqs[start : start + ROWS_PER_READ]:
                    sums[seq] = sums.get(seq, 0.0) + weight
                await next_slice()
        return sums

    async def sizes(self, replica: Replica, seqs: Iterable[int]) -> dict[int, int]:
        """The number of words of these messages. An erased one has none."""
        pending, wanted = self._pending_sizes, sorted(seqs)
        found = {seq: pending[seq] for seq in wanted if seq in pending}
        stored = [rowid(self._ordinal, seq) for seq in wanted if seq not in pending]
        for start in range(0, len(stored), ROWS_PER_READ):
            await pause(replica)
            sizes = replica.store.search.sizes(stored[start : start + ROWS_PER_READ])
            found.update([(at & SEQ_MASK, size) for at, size in sizes.items()])
        return found


@dataclass(slots=True)
class WordCounts:
    """How many `messages` were searched, and how many of them have each term."""

    messages: int = 0
    matching: dict[str, float] = field(default_factory=dict)
    """An estimate above `ROWS_PER_WORD_MAX`."""

    def add(self, other: "WordCounts") -> None:
        self.messages += other.messages
        for term, count in other.matching.items():
            self.matching[term] = self.matching.get(term, 0) + count


if TYPE_CHECKING:
    from context_node.embeddings.embeddings import Embeddings


class Matches(NamedTuple):
    """Scores by seq, and the weights of the query's words by term."""

    scores: dict[int, float]
    weights: dict[str, float]
    embeddings: Coverage = "off"


class Searcher:
    """The searches of one node in single contexts. Methods raise `Unavailable`."""

    def __init__(self, *, is_on: bool, embeddings: "Embeddings | None" = None) -> None:
        self._embeddings = embeddings
        self.is_on = is_on
        """Whether this node keeps the index. If not, nothing has a score."""

    async def scores(
        self,
        replica: Replica,
        context: Context,
        text: str,
        branch: Branch | None = None,
        wait_s: float = inf,
    ) -> Matches:
        """By seq, how much a message of the branch is worth in a window that ends with `text`;
        above 0. The default is the active branch. The wait for the embedding model ends after
        `wait_s`, or at its own time limit."""
        searched = _searched(context, branch)
        own, weights, coverage = await self._own_scores(
            replica, context, searched, text, query_terms(text), RECALL_CANDIDATES, wait_s=wait_s
        )
        await next_slice()
        near = ranking.neighbour_scores(own, searched.branch)
        sizes = await searched.sizes(replica, own.keys() | near.keys())
        scores = _without_erased(replica, context, ranking.for_window(own, near, sizes))
        return Matches(scores, weights, coverage)

    async def matches(
        self, replica: Replica, context: Context, text: str, branch: Branch | None = None
    ) -> Matches:
        """As `scores`, for a list of results: only messages that match themselves."""
        searched, terms = _searched(context, branch), query_terms(text, is_typed=True)
        own, weights, coverage = await self._own_scores(
            replica, context, searched, text, terms, RESULT_CANDIDATES, ranking.LISTED_CLOSENESS
        )
        scores = ranking.for_results(own, searched.branch)
        return Matches(_without_erased(replica, context, scores), weights, coverage)

    async def _own_scores(
        self,
        replica: Replica,
        context: Context,
        searched: Searched,
        text: str,
        terms: Sequence[str],
        count: int,
        closeness_min: float = 0,
        wait_s: float = inf,
    ) -> Matches:
        """The scores of the best `count` messages, without regard to their neighbours."""
        if not self.is_on:
            return Matches({}, {})
        weights = word_weights(await match_words(replica, [searched], terms))
        sums = await best_sums(searched, weights, count)
        scores = ranking.bm25(sums, await searched.sizes(replica, sums))
        if self._embeddings is None:
            return Matches(scores, weights)
        close, coverage = await self._embeddings.related(
            context.id, context.meta, searched.branch, text, wait_s
        )
        scores = ranking.with_meanings(scores, close, searched.messages, closeness_min)
        return Matches(scores, weights, coverage)


async def match_words(
    replica: Replica, histories: Sequence[Searched], terms: Sequence[str]
) -> WordCounts:
    """Fill in the `seqs` of the histories. `terms` is from `query_terms`. Raises `Unavailable`."""
    counts = WordCounts(sum([each.messages for each in histories]))
    wanted = Wanted(terms)
    for history in histories:
        await history.match_pending(wanted)
    spans = _spans([span for each in histories for span in each.stored])
    for term, matching in (await _rows_with(replica, terms, spans)).items():
        row_ids, read_share = _newest(matching, spans)
        found = 0
        for history in histories:
            if row_ids:
                history.match_stored(term, row_ids)
                await next_slice()
            found += len(history.seqs.get(term, ()))
        counts.matching[term] = found / read_share
    return counts


async def pause(replica: Replica) -> None:
    """Let other requests run. Raises `Unavailable` if the replica has stopped since."""
    await next_slice()
    if replica.failure is not None:
        raise Unavailable(replica.failure, retry_after_s=1)


def word_weights(counts: WordCounts) -> dict[str, float]:
    """By term, the weights of the words that some message has."""
    return {
        term: term_share(term) * ranking.word_weight(counts.messages, matching)
        for term, matching in counts.matching.items()
        if matching
    }


async def best_sums(
    searched: Searched, weights: Mapping[str, float], count: int
) -> dict[int, float]:
    """By seq, the `count` highest sums of the weights of a message's words."""
    sums = await searched.summed(weights)
    if len(sums) <= count:
        return sums
    unread, floor = iter(sums.items()), 0.0
    found: dict[int, float] = {}
    while some := list(islice(unread, _SUMS_PER_SLICE)):
        found.update([each for each in some if each[1] >= floor])
        found = dict(ranking.best(found, count))
        floor = min(found.values())
        await next_slice()
    return found


def _searched(context: Context, branch: Branch | None) -> Searched:
    meta = context.meta
    return Searched(context.ordinal, meta, meta.branch if branch is None else branch, context.tail)


def _without_erased(
    replica: Replica, context: Context, scores: dict[int, float]
) -> dict[int, float]:
    """An erasure or a purge may have been applied between two slices."""
    if (present := same_context(replica, context)) is None:
        return {}
    for seq in erased_seqs(present.meta.history.erasures):
        scores.pop(seq, None)
    return scores


def _spans(ranges: Iterable[Range]) -> list[Range]:
    """One range for each ordinal, which covers all of its ranges; ascending."""
    spans: list[Range] = []
    for first, last in sorted(ranges):
        if spans and spans[-1][0] >> SEQ_BITS == first >> SEQ_BITS:
            first, last = spans[-1][0], max(last, spans.pop()[1])
        spans.append((first, last))
    return spans


async def _rows_with(
    replica: Replica, terms: Sequence[str], spans: Sequence[Range]
) -> Mapping[str, Sequence[int]]:
    """By term, the row ids in the spans that have it: all, or at least the last
    `ROWS_PER_WORD_MAX`."""
    found, wanted = {term: array("q") for term in terms}, Wanted(terms)
    for first, last in reversed(spans):
        for start in reversed(range(first - first % ROWS_PER_STEP, last + 1, ROWS_PER_STEP)):
            open_terms = [term for term in terms if len(found[term]) < ROWS_PER_WORD_MAX]
            if not open_terms:
                return found
            if len(open_terms) < len(terms):
                terms, wanted = open_terms, Wanted(open_terms)
            await pause(replica)
            bounds = max(first, start), min(last, start + ROWS_PER_STEP - 1)
            for matches in replica.store.search.matches(wanted, *bounds):
                for term, row_ids in matches:
                    found[term].extend(row_ids)
                await pause(replica)
    return found


def _newest(row_ids: Iterable[int], spans: Sequence[Range]) -> tuple[list[int], float]:
    """The last `ROWS_PER_WORD_MAX` row ids, ascending, and the share of the spans that they
    cover."""
    found = sorted(row_ids)[-ROWS_PER_WORD_MAX:]
    if len(found) < ROWS_PER_WORD_MAX:
        return found, 1.0
    read = count_in([(max(first, found[0]), last) for first, last in spans if last >= found[0]])
    return found, read / count_in(spans)
