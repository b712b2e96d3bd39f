"""Searches in one context, and in many contexts over all shards.

A search in many contexts takes two steps. Each shard counts the words in its part of them, and
names its best messages. Their scores follow from the sum of these counts, so that they can be
compared. Then only the results are read for their snippets.
"""

import asyncio
from bisect import insort
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from context_node.admission.scheduler import in_thread_if, next_slice, reserve_memory
from context_node.contexts.api.errors import ArchiveUnavailable, Unprocessable
from context_node.contexts.api.requests import ListContexts, Shown
from context_node.contexts.api.searches import (
    Coverage,
    Hit,
    Hits,
    SearchContexts,
    bare_hit,
    least_coverage,
)
from context_node.contexts.shard.context import Context, ContextMeta, MessageRow, read_meta
from context_node.contexts.shard.erasures import erased_seqs
from context_node.contexts.shard.list_filter import ListFilter, Position
from context_node.messages.texts import message_text
from context_node.replication.replica import Replica
from context_node.search import ranking
from context_node.search.snippets import CHUNK_CHARS, has_term, snippet
from context_node.search.words import query_terms
from context_node.service.history import HistoryReader
from context_node.service.lookups import find_context, require_context, same_context
from context_node.service.reads.lists import Lists, find_positions
from context_node.service.reads.reads import shown_branch
from context_node.service.routing import On, Operations, read
from context_node.service.search.searcher import (
    ROWS_PER_WORD_MAX,
    Searched,
    Searcher,
    WordCounts,
    best_sums,
    match_words,
    pause,
    word_weights,
)

if TYPE_CHECKING:
    from context_node.embeddings.embeddings import Embeddings

CONTEXTS_MAX, SHARD_CONTEXTS_MAX = 10_000, 2_500
"""Each shard searches its share of this many contexts, up to its own maximum: those with the newest
messages."""

MANY_CONTEXTS, MANY_CONTEXTS_BYTES = 1_000, 2 << 20
"""A search in more contexts than this waits as a large request of this size does. Many at once
would fill the memory, and none would end in time."""

COMPARED_CONTEXTS_MAX, COMPARED_MESSAGES_MAX = 1_000, 200_000
"""Each shard compares the vectors of its share of these, in the newest contexts."""

SPARE_CANDIDATES: Final = 7
"""A shard names this many messages of a context more than are wanted, because it knows only its own
counts."""

CANDIDATES_MAX: Final = 4_096
"""Each shard names at most its share of this many messages, but enough to fill the results."""

ARCHIVE_WAIT_S: Final = 2.0
"""Maximum time that one search waits for the snippets of trimmed messages."""

_CONTEXTS_PER_SLICE: Final = 100
_RANGES_PER_CONTEXT: Final = 10
_SCORE_DIGITS: Final = 4

SEARCH_IS_OFF = "Search is turned off on this node; start it without --no-search-index."


class Candidate(NamedTuple):
    """A message with words of the query, or with a close meaning."""

    context_id: str
    incarnation: int
    last_message_at_ms: int
    seq: int
    words: bytes
    """The positions of its words in `query_terms`."""
    size: int
    closeness: float = 0


class ShardMatches(msgspec.Struct, frozen=True, array_like=True):
    """The first step of one shard."""

    counts: WordCounts
    candidates: list[Candidate]
    is_complete: bool
    embeddings: Coverage = "off"


class _Chosen(NamedTuple):
    """A context of a search, without its record: that may be large."""

    id: str
    incarnation: int
    last_message_at_ms: int
    searched: Searched


_Ranked = list[tuple[_Chosen, list[tuple[int, float]]]]
"""Contexts with the seqs and the sums of weights of their best messages; in both the best first."""


@dataclass(kw_only=True, eq=False)
class Searches(Operations):
    """The operations that search. Each raises `Unprocessable` on a node without the index."""

    lists: Lists
    histories: HistoryReader
    searcher: Searcher
    embeddings: "Embeddings | None"

    @read(On.SHARD_REPLICA)
    async def search(
        self, context_id: str, text: str, limit: int, branch: Shown = "active"
    ) -> Hits:
        """The best `limit` messages of a branch, with all acknowledged writes (H5). Raises
        `ContextNotFound`."""
        self._check_search_is_on()
        replica, context = await find_context(self.shards, context_id)
        await _reserve_matches(text, context.meta.last_seq)
        context = require_context(replica, context_id)
        shown = shown_branch(context.meta, branch)
        scores, weights, coverage = await self.searcher.matches(replica, context, text, shown)
        best = [(context, seq, score) for seq, score in ranking.best(scores, limit)]
        hits = await self._hits(replica, best, weights, ARCHIVE_WAIT_S)
        return Hits(hits, not replica.store.is_index_due, coverage)

    async def search_contexts(self, request: SearchContexts) -> Hits:
        """The best messages of many contexts, with all acknowledged writes (H5)."""
        indexes = await self.lists.read_indexes()
        counts, is_complete = WordCounts(), True
        candidates: list[tuple[int, Candidate]] = []
        coverages: set[Coverage] = set()
        for shard, index in enumerate(indexes):
            found = await self.search_shard(shard, index, request)
            counts.add(found.counts)
            candidates += [(shard, each) for each in found.candidates]
            is_complete &= found.is_complete
            coverages.add(found.embeddings)
            await next_slice()
        weights = word_weights(counts)
        best = await _best_candidates(
            [each for _, each in candidates], weights, counts.messages, request
        )
        by_shard: dict[int, list[tuple[Candidate, float]]] = {}
        for number, score in best:
            shard, candidate = candidates[number]
            by_shard.setdefault(shard, []).append((candidate, score))
        hits: dict[tuple[str, int], Hit] = {}
        loop = asyncio.get_running_loop()
        until = loop.time() + ARCHIVE_WAIT_S
        for shard, own in by_shard.items():
            wait_s = max(0.0, until - loop.time())
            for hit in await self.read_hits(shard, indexes[shard], own, weights, wait_s):
                hits[hit.context_id, hit.seq] = hit
        order = [(candidates[at][1].context_id, candidates[at][1].seq) for at, _ in best]
        return Hits(
            [hits[key] for key in order if key in hits], is_complete, least_coverage(coverages)
        )

    @read(On.SHARD_REPLICA)
    async def search_shard(self, shard: int, index: int, request: SearchContexts) -> ShardMatches:
        """The counts and the best messages of one shard at `index` or later."""
        self._check_search_is_on()
        replica = await self.lists.replica_at(shard, index)
        chosen, has_all = await _choose_contexts(replica, request, self.shards.count)
        histories = [each.searched for each in chosen]
        await _reserve_matches(request.text, sum(each.messages for each in histories))
        counts = await match_words(replica, histories, query_terms(request.text, is_typed=True))
        close, coverage = await self._close_messages(replica, chosen, request.text)
        share = max(CANDIDATES_MAX // self.shards.count, request.limit + SPARE_CANDIDATES)
        kept = _cut(await _best_contexts(chosen, counts, close, request), request, share)
        candidates = await _candidates(replica, kept, close, request)
        return ShardMatches(
            counts, candidates, has_all and not replica.store.is_index_due, coverage
        )

    async def _close_messages(
        self, replica: Replica, chosen: Sequence[_Chosen], text: str
    ) -> tuple[dict[str, dict[int, float]], Coverage]:
        """By context and seq, the closeness of the messages whose meaning is near the text."""
        if (embeddings := self.embeddings) is None:
            return {}, "off"
        close: dict[str, dict[int, float]] = {}
        coverage: Coverage = "complete"
        left = COMPARED_MESSAGES_MAX // self.shards.count
        for each in chosen:
            left -= each.searched.messages
            if close and (left < 0 or len(close) * self.shards.count >= COMPARED_CONTEXTS_MAX):
                return close, "partial"
            await pause(replica)
            found = _find(replica, each.id)
            if found is None or found[1].incarnation != each.incarnation:
                continue
            close[each.id], own = await embeddings.related(
                each.id, found[1], each.searched.branch, text
            )
            coverage = least_coverage((coverage, own))
            if own == "unavailable":
                break
        return close, coverage

    @read(On.SHARD_REPLICA)
    async def read_hits(
        self,
        shard: int,
        index: int,
        scored: list[tuple[Candidate, float]],
        weights: dict[str, float],
        archive_wait_s: float,
    ) -> list[Hit]:
        """Those of the messages that still exist, with their snippets."""
        replica = await self.lists.replica_at(shard, index)
        wanted = []
        for candidate, score in scored:
            await pause(replica)
            context = replica.context(candidate.context_id)
            if context is not None and context.meta.incarnation == candidate.incarnation:
                wanted.append((context, candidate.seq, score))
        return await self._hits(replica, wanted, weights, archive_wait_s)

    def _check_search_is_on(self) -> None:
        if not self.searcher.is_on:
            raise Unprocessable(SEARCH_IS_OFF)

    async def _hits(
        self,
        replica: Replica,
        scored: Sequence[tuple[Context, int, float]],
        weights: Mapping[str, float],
        archive_wait_s: float,
    ) -> list[Hit]:
        """Read each (context, seq, score), except those that are erased or purged by now."""
        until = asyncio.get_running_loop().time() + archive_wait_s
        hits = []
        for context, seq, score in scored:
            await pause(replica)
            bare = bare_hit(context.id, seq, round(score, _SCORE_DIGITS))
            hit: Hit | None = bare
            if (present := _holder(replica, context, seq)) is None:
                continue
            with suppress(ArchiveUnavailable, TimeoutError):
                async with asyncio.timeout_at(until if seq <= present.cold_seq else None):
                    rows = await self.histories.read(replica, present, [(seq, seq)], bytes_max=1)
                for _, body in rows:
                    read_hit = partial(self._with_snippet, bare, body, weights)
                    hit = await in_thread_if(len(body) > CHUNK_CHARS, read_hit)
            if hit is not None:
                hits.append((context, hit))
        await pause(replica)
        return [hit for context, hit in hits if _holder(replica, context, hit.seq) is not None]

    def _with_snippet(self, hit: Hit, body: bytes, weights: Mapping[str, float]) -> Hit | None:
        """None if only the hash of one of its words has matched."""
        message, whole = msgspec.json.decode(body), message_text(body)
        text, highlights = snippet(whole, weights)
        if not (highlights or self.embeddings or has_term(whole, weights)):
            return None
        role, inserted_at = message["role"], message["inserted_at"]
        return replace(hit, role=role, snippet=text, highlights=highlights, inserted_at=inserted_at)


async def _reserve_matches(text: str, messages: int) -> None:
    """Wait for the memory of the row ids that a search of so many messages may find."""
    terms = query_terms(text, is_typed=True)
    await reserve_memory(8 * len(terms) * min(messages, ROWS_PER_WORD_MAX))


async def _choose_contexts(
    replica: Replica, request: SearchContexts, shards: int
) -> tuple[list[_Chosen], bool]:
    """The shard's share of the contexts of a search, and whether those are all that it has."""
    wanted = ListFilter(
        ListContexts(request.prefix, "active", request.metadata, "-last_message_at")
    )
    chosen: dict[str, _Chosen] = {}
    left = min(-(-CONTEXTS_MAX // shards), SHARD_CONTEXTS_MAX)
    after: Position | None = None
    while True:
        await pause(replica)
        positions = find_positions(replica, wanted, after, _CONTEXTS_PER_SLICE)
        for _, context_id in positions:
            if left <= 0:
                return list(chosen.values()), False
            found = _find(replica, context_id)
            assert found is not None, "a list has just found it"
            ordinal, meta, tail = found
            searched = Searched(ordinal, meta, meta.branch, tail)
            chosen[context_id] = _Chosen(
                context_id, meta.incarnation, meta.last_message_at_ms, searched
            )
            left -= 1 + len(searched.stored) // _RANGES_PER_CONTEXT  # Those take memory too.
        if len(chosen) * shards > MANY_CONTEXTS:
            await reserve_memory(MANY_CONTEXTS_BYTES)
        if len(positions) < _CONTEXTS_PER_SLICE:
            return list(chosen.values()), True
        after = positions[-1]


def _find(replica: Replica, context_id: str) -> tuple[int, ContextMeta, list[MessageRow]] | None:
    """The ordinal, the record and the pending messages of a context, without loading it."""
    if (context := replica.machine.contexts.get(context_id)) is not None:
        return context.ordinal, context.meta, context.tail
    row = replica.store.context_by_id(context_id)
    return None if row is None else (row.ordinal, read_meta(row.record), [])


async def _best_contexts(
    chosen: Iterable[_Chosen],
    counts: WordCounts,
    close: Mapping[str, Mapping[int, float]],
    request: SearchContexts,
) -> _Ranked:
    """The shard's best contexts, by its own `counts`. Of equal ones the newer come first."""
    ranked: _Ranked = []
    weights, count = word_weights(counts), min(request.per_context, request.limit)
    for context in chosen:
        sums = await best_sums(context.searched, weights, count + SPARE_CANDIDATES)
        if near := close.get(context.id):
            sums = ranking.with_meanings(sums, near, counts.messages, ranking.LISTED_CLOSENESS)
        if best := ranking.best(sums, count + SPARE_CANDIDATES):
            insort(ranked, (context, best), key=lambda each: -each[1][0][1])
            del ranked[request.limit + SPARE_CANDIDATES :]
    return ranked


def _cut(ranked: _Ranked, request: SearchContexts, count: int) -> list[tuple[_Chosen, set[int]]]:
    """The seqs of the `count` best messages, by context. Spare ones come after all others."""
    ordered = sorted(
        (place >= request.per_context, -total, number, -seq)
        for number, (_, best) in enumerate(ranked)
        for place, (seq, total) in enumerate(best)
    )
    kept = [(context, set[int]()) for context, _ in ranked]
    for _, _, number, negative in ordered[:count]:
        kept[number][1].add(-negative)
    return kept


async def _candidates(
    replica: Replica,
    kept: Iterable[tuple[_Chosen, set[int]]],
    close: Mapping[str, Mapping[int, float]],
    request: SearchContexts,
) -> list[Candidate]:
    found, words = [], query_terms(request.text, is_typed=True)
    for context, seqs in kept:
        searched = context.searched
        origin = context.id, context.incarnation, context.last_message_at_ms
        having = [seqs.intersection(searched.seqs.get(term, ())) for term in words if seqs]
        for seq, size in sorted((await searched.sizes(replica, seqs)).items()):
            own = bytes([position for position, each in enumerate(having) if seq in each])
            closeness = close.get(context.id, {}).get(seq, 0)
            found.append(Candidate(*origin, seq, own, size=size, closeness=closeness))
    return found


async def _best_candidates(
    candidates: Sequence[Candidate],
    weights: Mapping[str, float],
    messages: int,
    request: SearchContexts,
) -> list[tuple[int, float]]:
    """(position, score) of the results, the best first. Of equal ones the newer is better."""
    sums, words = {}, query_terms(request.text, is_typed=True)
    for number, each in enumerate(candidates):
        sums[number] = sum([weights[words[position]] for position in each.words])
        await next_slice()
    scores = ranking.bm25(sums, {number: each.size for number, each in enumerate(candidates)})
    close = {number: each.closeness for number, each in enumerate(candidates) if each.closeness}
    scores = ranking.with_meanings(scores, close, messages)
    await next_slice()
    ordered = sorted(
        (
            -score,
            -(each := candidates[number]).last_message_at_ms,
            each.context_id,
            -each.seq,
            number,
        )
        for number, score in scores.items()
    )
    taken = Counter[str]()
    best = []
    for negative, _, context_id, _, number in ordered:
        taken[context_id] += 1
        if taken[context_id] <= request.per_context:
            best.append((number, -negative))
            if len(best) == request.limit:
                break
    return best


def _holder(replica: Replica, context: Context, seq: int) -> Context | None:
    """The context as it is now; None if it was purged, or the message erased."""
    if (present := same_context(replica, context)) is None:
        return None
    is_erased = seq in erased_seqs(present.meta.history.erasures)
    return None if is_erased or replica.machine.is_hidden(present.id, present.meta) else present
