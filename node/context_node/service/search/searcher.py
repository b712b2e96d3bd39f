"""Ranks a chat's messages by how well they match a query.

    found = await searcher.scores(replica, context, "Where did we meet?", branch)
    found.scores    # By seq: {41: 7.2, 42: 5.8}

A search uses the shard's index, and also scans the messages that are not indexed yet. Unrelated
chats in that index do not affect the scores. A search never waits for a disk write or the archive,
and is safe to cancel.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from context_node._native import WordMatches
from context_node.admission.scheduler import in_thread_if, next_slice
from context_node.cluster.replication.replica import Replica
from context_node.service.lookups import pause, same_context
from context_node.state.api.searches import Coverage
from context_node.state.search import ranking
from context_node.state.search.words import query_terms, term_share
from context_node.state.shard.branches import Branch, count_in
from context_node.state.shard.context import (
    SEQ_MASK,
    Context,
    ContextMeta,
    MessageRow,
    rowid,
)
from context_node.state.shard.erasures import erased_seqs
from context_node.storage.databases.prepared_rows import Words, words_of
from context_node.storage.databases.search_index import ROWS_PER_STEP
from context_windows.window.ranges import Range

ROWS_PER_WORD_MAX: Final = 10_000
"""If a query word occurs in more than this many of the messages searched in a shard, only the
newest of them are considered. This bounds the cost of searching for common words."""

ROWS_PER_READ: Final = 1_000

INLINE_BYTES_MAX: Final = 32 << 10
"""The message size above which a search splits the text into words in a thread, rather than on the
event loop. This applies only to messages that are not indexed yet."""


RECALL_CANDIDATES: Final = 1_000

RESULT_CANDIDATES: Final = 100
"""A search first ranks its matches by a cheap estimate of relevance. This many of the best are then
scored exactly."""

INLINE_MATCHES_MAX: Final = 30_000
"""If a search finds more word matches than this, they are ranked in a thread, so as not to block
the event loop."""


class Searched:
    """The messages of one context that a search covers. Messages appended after the search began
    are not included."""

    def __init__(
        self,
        ordinal: int,
        meta: ContextMeta,
        branch: Branch,
        tail: Sequence[MessageRow],
        tail_words: dict[bytes, Words] | None = None,
    ) -> None:
        """Prepare a search of one chat.

        Args:
            ordinal: The chat's numeric id in the database.
            branch: The seqs of the messages to search.
            tail: The chat's newest messages, which are not in the database yet.
            tail_words: A cache of their words, which this search adds to.
        """
        self.ordinal = ordinal
        self.branch = branch
        self.messages = count_in(branch.ranges)
        tail_from = meta.last_seq - len(tail) + 1
        self.pending = [(seq, row[1]) for seq, row in enumerate(tail, tail_from) if seq in branch]
        self._pending_sizes: dict[int, int] = {}
        self._words = {} if tail_words is None else tail_words
        self.stored: list[Range] = [
            (rowid(ordinal, first), rowid(ordinal, last))
            for first, last in branch.between(1, tail_from - 1)
        ]
        """Where the messages to be searched are in the shard's search index, as `(first, last)`
        ranges of row ids."""

    async def search_pending(self, found: WordMatches) -> None:
        for seq, body in reversed(self.pending):
            if body not in self._words:
                is_large = len(body) > INLINE_BYTES_MAX
                self._words[body] = await in_thread_if(is_large, partial(words_of, body))
                await next_slice()
            size, hashes = self._words[body]
            self._pending_sizes[seq] = size
            found.add([(rowid(self.ordinal, seq), size, hashes)])

    async def sizes(self, replica: Replica, seqs: Iterable[int]) -> dict[int, int]:
        """Return the word count of each of the given messages, keyed by seq. Erased messages have
        no words."""
        pending, wanted = self._pending_sizes, sorted(seqs)
        found = {seq: pending[seq] for seq in wanted if seq in pending}
        stored = [rowid(self.ordinal, seq) for seq in wanted if seq not in pending]
        for start in range(0, len(stored), ROWS_PER_READ):
            await pause(replica)
            sizes = replica.store.search.sizes(stored[start : start + ROWS_PER_READ])
            found.update([(at & SEQ_MASK, size) for at, size in sizes.items()])
        return found


@dataclass(slots=True)
class WordCounts:
    """The word statistics for ranking search results. `messages` is the number of messages
    searched, and `matching` maps each query word to the number of messages that contain it."""

    messages: int = 0
    matching: dict[str, int] = field(default_factory=dict)

    def add(self, other: WordCounts) -> None:
        self.messages += other.messages
        for term, count in other.matching.items():
            self.matching[term] = self.matching.get(term, 0) + count


if TYPE_CHECKING:
    from context_node.jobs.embeddings.embeddings import Embeddings


class Matches(NamedTuple):
    """The result of searching one chat. `scores` maps each matching message's seq to its relevance.
    `weights` says how much each query word counts towards a score."""

    scores: dict[int, float]
    weights: dict[str, float]
    embeddings: Coverage = "off"


@dataclass(frozen=True, kw_only=True)
class Searcher:
    """Ranks the messages of a single context against a search query. Its methods raise
    `Unavailable` if the replica stops during a search."""

    is_on: bool
    """Whether this node keeps a search index. If not, searches find nothing."""
    embeddings: Embeddings | None
    """Provides semantic search; None if no embedding model is configured."""

    async def scores(
        self,
        replica: Replica,
        context: Context,
        text: str,
        branch: Branch,
        wait_s: float = inf,
        others: WordCounts | None = None,
    ) -> Matches:
        """Score a chat's messages by their relevance to `text`, for recall. The messages next to a
        match also get a score.

        Args:
            branch: The seqs of the messages to search.
            wait_s: How long to wait for the embedding model.
            others: Word frequencies from the other chats in the same search, so that
                scores are comparable across chats.
        """
        searched = _searched(context, branch)
        terms = query_terms(text)
        own, weights, coverage = await self._own_scores(
            replica, context, searched, text, terms, RECALL_CANDIDATES, wait_s=wait_s, others=others
        )
        await next_slice()
        near = ranking.neighbour_scores(own, searched.branch)
        sizes = await searched.sizes(replica, own.keys() | near.keys())
        scores = _without_erased(replica, context, ranking.for_window(own, near, sizes))
        return Matches(scores, weights, coverage)

    async def matches(
        self, replica: Replica, context: Context, text: str, branch: Branch
    ) -> Matches:
        """Search one chat for `text`, and return relevance scores for the matching messages. Only
        the messages in `branch` are searched."""
        searched = _searched(context, branch)
        terms = query_terms(text, is_typed=True)
        own, weights, coverage = await self._own_scores(
            replica, context, searched, text, terms, RESULT_CANDIDATES, ranking.LISTED_CLOSENESS
        )
        scores = ranking.for_results(own, searched.branch)
        return Matches(_without_erased(replica, context, scores), weights, coverage)

    async def by_words(
        self, replica: Replica, context: Context, text: str, branch: Branch, count: int
    ) -> list[int]:
        """Return the `count` seqs of `branch` whose messages best match the words of `text`."""
        searched = [_searched(context, branch)]
        found, counts = await match_words(replica, searched, query_terms(text))
        best = await best_matches(found, counts, searched, count, count)
        return [row & SEQ_MASK for row, _, _, _ in best]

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
        others: WordCounts | None = None,
    ) -> Matches:
        """Score one chat's messages against a search query, by keywords (BM25) and, if embeddings
        are enabled, by meaning.

        Args:
            text: The query.
            terms: The query's keywords.
            count: How many keyword matches to keep.
            closeness_min: The similarity required of a message that matches no keyword.
            wait_s: How long to wait for the embedding model.
            others: Word frequencies from other chats, to make scores comparable across chats.
        """
        if not self.is_on:
            return Matches({}, {})
        found, counts = await match_words(replica, [searched], terms)
        counts.add(others or WordCounts())
        weights = word_weights(counts)
        best = await best_matches(found, counts, [searched], count, count)
        sums = {at & SEQ_MASK: total for at, _, _, total in best}
        scores = ranking.bm25(sums, {at & SEQ_MASK: size for at, size, _, _ in best})
        if self.embeddings is None:
            return Matches(scores, weights)
        close, coverage = await self.embeddings.related(
            context.id, context.meta, searched.branch, text, wait_s
        )
        scores = ranking.with_meanings(scores, close, counts.messages, closeness_min)
        return Matches(scores, weights, coverage)


async def match_words(
    replica: Replica,
    histories: Sequence[Searched],
    terms: Sequence[str],
    titles: Sequence[tuple[int, int, bytes]] = (),
) -> tuple[WordMatches, WordCounts]:
    """Search the chats in `histories`, and any chat `titles`, for the words in `terms`. Returns the
    matches, and how often each word occurs.

    List the newest chat first, because the number of matches per word is capped. Raises
    `Unavailable` if the replica stops.
    """
    found = WordMatches(terms, ROWS_PER_WORD_MAX)
    found.add(titles)
    for history in histories:
        if history.pending:
            await history.search_pending(found)
    for spans in _steps(span for each in histories for span in reversed(each.stored)):
        await pause(replica)
        for _ in replica.store.search.search(found, spans):
            await pause(replica)
    messages = sum([each.messages for each in histories])
    return found, WordCounts(messages, dict(zip(terms, found.counts(), strict=True)))


async def best_matches(
    found: WordMatches,
    counts: WordCounts,
    histories: Sequence[Searched],
    per_context: int,
    count: int,
) -> list[tuple[int, int, bytes, float]]:
    """Rank the messages that a keyword search has `found`, and return the best `count`. At most
    `per_context` come from any one chat.

    Matches of rare words score higher. Each result is `(row id in the search index, length in
    words, matched words, score)`.
    """
    known = word_weights(counts)
    weights = [known.get(term, 0) for term in counts.matching]
    rank = partial(found.best, weights, [each.ordinal for each in histories], per_context, count)
    return await in_thread_if(sum(found.counts()) > INLINE_MATCHES_MAX, rank)


def word_weights(counts: WordCounts) -> dict[str, float]:
    """Return a weight for each query term that has a match. Rarer terms weigh more."""
    return {
        term: term_share(term) * ranking.word_weight(counts.messages, matching)
        for term, matching in counts.matching.items()
        if matching
    }


def _searched(context: Context, branch: Branch) -> Searched:
    return Searched(context.ordinal, context.meta, branch, context.tail, context.tail_words)


def _without_erased(
    replica: Replica, context: Context, scores: dict[int, float]
) -> dict[int, float]:
    """Remove from a search's `scores` the messages that have been erased since it began. Returns an
    empty dict if the whole context has been erased."""
    if (present := same_context(replica, context)) is None:
        return {}
    for seq in erased_seqs(present.meta.history.erasures):
        scores.pop(seq, None)
    return scores


def _steps(spans: Iterable[Range]) -> Iterator[list[Range]]:
    """Split ranges of row ids in the search index into batches of at most `ROWS_PER_STEP` rows, so
    that a search can pause between them. Within each range, the newest rows come first."""
    step: list[Range] = []
    room = ROWS_PER_STEP
    for first, last in spans:
        while first <= last:
            start = max(first, last - room + 1)
            step.append((start, last))
            room, last = room - (last - start + 1), start - 1
            if not room:
                yield step
                step, room = [], ROWS_PER_STEP
    if step:
        yield step
