"""Scores the messages of one branch for a text, for search and for recall.

    found = await searcher.scores(replica, context, "Where did we meet?")
    found.scores    # {41: 7.2, 42: 5.8}

It sees every applied message, needs neither a flush nor the archive, and may be cancelled.
"""

from collections.abc import Mapping
from itertools import islice
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from context_node.admission.scheduler import next_slice
from context_node.contexts.api.searches import Coverage
from context_node.contexts.shard.branches import Branch
from context_node.contexts.shard.context import Context
from context_node.contexts.shard.erasures import erased_seqs
from context_node.replication.replica import Replica
from context_node.search import ranking
from context_node.search.words import query_words
from context_node.service.search.word_matches import Searched, WordCounts, match_words

if TYPE_CHECKING:
    from context_node.embeddings.embeddings import Embeddings

RECALL_CANDIDATES: Final = 1_000
RESULT_CANDIDATES: Final = 100
"""Only the messages with the highest sums of weights get a score of their own."""

_SUMS_PER_SLICE: Final = 2_000


class Matches(NamedTuple):
    """Scores by seq, and the weights of the query's words by stem."""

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
            replica, context, searched, text, RECALL_CANDIDATES, wait_s=wait_s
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
        searched = _searched(context, branch)
        own, weights, coverage = await self._own_scores(
            replica, context, searched, text, RESULT_CANDIDATES, ranking.LISTED_CLOSENESS
        )
        scores = ranking.for_results(own, searched.branch)
        return Matches(_without_erased(replica, context, scores), weights, coverage)

    async def _own_scores(
        self,
        replica: Replica,
        context: Context,
        searched: Searched,
        text: str,
        count: int,
        closeness_min: float = 0,
        wait_s: float = inf,
    ) -> Matches:
        """The scores of the best `count` messages, without regard to their neighbours."""
        if not self.is_on:
            return Matches({}, {})
        found = await self._keyword_scores(replica, searched, text, count)
        if self._embeddings is None:
            return found
        close, coverage = await self._embeddings.related(
            context.id, context.meta, searched.branch, text, wait_s
        )
        scores = ranking.with_meanings(found.scores, close, searched.messages, closeness_min)
        return Matches(scores, found.weights, coverage)

    async def _keyword_scores(
        self, replica: Replica, searched: Searched, text: str, count: int
    ) -> Matches:
        weights = word_weights(await match_words(replica, [searched], query_words(text)))
        sums = await best_sums(searched, weights, count)
        return Matches(ranking.bm25(sums, await searched.sizes(replica, sums)), weights)


def word_weights(counts: WordCounts) -> dict[str, float]:
    """By stem, the weights of the words that some message has."""
    return {
        stem: ranking.word_weight(counts.messages, matching)
        for stem, matching in counts.matching.items()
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
    present = replica.context(context.id)
    if present is None or present.ordinal != context.ordinal:
        return {}
    for seq in erased_seqs(present.meta.history.erasures):
        scores.pop(seq, None)
    return scores
