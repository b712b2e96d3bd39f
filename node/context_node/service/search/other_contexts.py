"""Searches a user's other chats for messages that recall can add to the current chat's window. The
group of chats that may quote each other is called a *scope*. It is usually one user's chats, but
any metadata key can define it.

All shards are searched, but slow or unreachable ones are skipped so that the client is not held up.

A chat is marked as shared before any text is copied from it. If one of its messages is erased
later, the mark shows that there may be copies to erase too.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from context_node.admission.scheduler import gather_all, in_thread_if, next_slice
from context_node.base.timers import coalesced
from context_node.cluster.replication.replica import Replica
from context_node.control.placement.shard_ids import shard_for
from context_node.service.history import HistoryReader
from context_node.service.lookups import Tenants, pause
from context_node.service.routing import On, Operations, read, write
from context_node.service.search.profile_entries import read_entries
from context_node.service.search.quotes import INLINE_BYTES_MAX, Said, read_said
from context_node.service.search.scopes import Peers
from context_node.service.search.searches import (
    Searches,
    ShardMatches,
    candidate_scores,
    joined_matches,
)
from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import ApiError, ArchiveUnavailable
from context_node.state.api.searches import Hits, ProfileEntry
from context_node.state.search import ranking
from context_node.state.search.words import query_terms, term_share
from context_node.state.shard.branches import Branch
from context_node.state.shard.commands import ShareContext
from context_node.state.shard.context import Context
from context_node.state.shard.erasures import erased_seqs
from context_node.state.shard.sharing import RecallScope
from context_windows.window.ranges import merged

PROBE_S = 1.0

SHARD_RESULTS, MATCHES_MAX = 16, 200
"""Limits on searching a user's other chats: how many results each shard is asked for, and how many
of the best matches are kept overall."""

READ_BYTES_MAX = 4 << 20
"""The most bytes of messages that one shard reads per question, when fetching relevant passages
from the user's other chats."""

LATE_SCOPES_MAX = 1_000
"""When a user's search times out on a shard, their next searches skip that shard. Once this has
happened to more than this many users, all users skip the shard until it recovers."""

MATCH_SHARE_MIN, MATCH_TERMS_MAX = 0.3, 16
"""How well a message from another chat must match a question to be recalled.

Each word of the question has a weight, which is higher for rare words. A message must score at
least `MATCH_SHARE_MIN` times the sum of the `MATCH_TERMS_MAX` highest weights.
"""

# Length stands in for frequency here: a user's few chats are too little text to show which words
# are common.
WORD_BYTES = 5
"""In a search across a user's chats, query words shorter than this many bytes get less weight.
Short words are mostly filler, such as "the" or "of"."""

_GRAMMAR = frozenset(
    query_terms(
        "what which where when who how why that this these those there their them they have does"
        " with from about into would could should will your mine some more most very also just"
        " please were been being than then"
    )
)
"""Common English words that say nothing about a question's topic. They get little weight when
deciding whether a message is relevant to the question."""


class Located(NamedTuple):
    """Identifies a message that was found by a search across a user's chats."""

    context_id: str
    incarnation: int
    seq: int


@dataclass(slots=True)
class Asking:
    """A search in progress across a user's chats. Holds the filter that selects the chats, and
    whether the results are incomplete."""

    peers: Peers
    is_partial: bool = False
    """Whether this search through a user's chats may have missed results, because a shard was
    unreachable or too slow."""


@dataclass(kw_only=True, eq=False)
class OtherContexts(Operations):
    """The operations that find relevant messages in related chats, usually the same user's, so that
    they can be quoted in this chat's window."""

    searches: Searches
    histories: HistoryReader
    tenants: Tenants
    wait_s: float
    """The timeout, in seconds, for each request to a shard while searching a user's other chats.
    The search continues without the shards that exceed it."""
    _late: dict[int, set[RecallScope | None]] = field(default_factory=dict)
    """Maps a shard's number to the users whose searches recently failed or timed out on that shard.
    Their next searches skip the shard. None stands for all users."""

    async def matches(self, asking: Asking, question: str) -> ShardMatches:
        """Search a user's other chats for messages relevant to `question`. Returns the combined
        matches of all shards that respond in time."""
        ask = partial(
            self.match_peers, peers=asking.peers, question=question, terms=[*query_terms(question)]
        )
        return joined_matches(
            await self._ask(asking, range(self.shards.count), ask, asking.peers.scope)
        )

    async def profile(self, asking: Asking) -> list[ProfileEntry] | None:
        """Fetch the facts remembered about a chat's user. Returns None if the shard that stores
        them does not respond in time."""
        scope = asking.peers.scope
        shard = shard_for(scope.profile_id, self.shards.count)
        found = await self._ask(asking, [shard], partial(self.share_profile, scope=scope), None)
        return found[0] if found else None

    async def search_scope(self, context_id: str, text: str, limit: int) -> Hits:
        """Run a search that a model has requested through its search tool. It covers the given chat
        and, if memory across chats is enabled, the same user's other chats. Raises
        `ContextNotFound`."""
        if (peers := await self.searches.peers(context_id)) is None:
            hits = await self.searches.search(context_id, text, limit + 1, "visible")
        else:
            request = peers.search(text, limit + 1)
            hits = await self.searches.search_contexts(request, replace(peers, own_id=context_id))
        results = hits.results
        # Rank the user's current question last: the query repeats its words, and the model sees it
        # anyway.
        if any(hit.context_id == context_id and hit.role == "user" for hit in results[:-1]):
            question = context_id, await self.searches.newest_question(context_id)
            results = sorted(results, key=lambda hit: (hit.context_id, hit.seq) == question)
        results = results[:limit]
        if peers is not None:
            await self.mark(peers.scope, {hit.context_id for hit in results} - {context_id})
        return replace(hits, results=results)

    async def mark(self, scope: RecallScope, context_ids: Iterable[str]) -> None:
        """Mark these chats as shared with the same user's other chats. `scope` identifies the user.

        Call this before copying text from one chat into another's window. When a message is erased,
        the mark tells us to look for such copies.
        """
        await gather_all(self.mark_context(each, scope) for each in {*context_ids})

    async def messages(
        self, asking: Asking, wanted: Iterable[Located], question: str, chars_max: int
    ) -> list[Said]:
        """Fetch excerpts of the `wanted` messages from a user's other chats. Each excerpt is the
        passage that best matches `question`, and has about `chars_max` characters.

        Messages that are erased or hidden from the model are skipped.
        """
        by_shard: defaultdict[int, list[Located]] = defaultdict(list)
        for source in wanted:
            by_shard[shard_for(source.context_id, self.shards.count)].append(source)

        def ask(shard: int) -> Awaitable[list[Said]]:
            return self.share_messages(shard, asking.peers, by_shard[shard], question, chars_max)

        return [*chain(*await self._ask(asking, by_shard, ask, asking.peers.scope))]

    async def keep_probing(self) -> None:
        """Searches across chats skip a shard after it has timed out. This task keeps checking such
        shards, and lets searches use them again once they respond. Runs until cancelled."""
        while True:
            await asyncio.sleep(coalesced(PROBE_S))
            await asyncio.gather(*map(self._probe, list(self._late)))

    async def _probe(self, shard: int) -> None:
        try:
            async with asyncio.timeout(self.wait_s):
                await self.confirm_leader(shard)
            del self._late[shard]
        except ApiError, TimeoutError:
            self._late[shard] = {None}

    @read(On.SHARD_LEADER)
    async def confirm_leader(self, shard: int) -> None:
        await self.shards.current(shard)

    async def _ask[Result](
        self,
        asking: Asking,
        shards: Iterable[int],
        ask: Callable[[int], Awaitable[Result]],
        scope: RecallScope | None,
    ) -> list[Result]:
        """Call `ask(shard)` for all `shards` concurrently, and return the results that arrive in
        time. Sets `asking.is_partial` if any are missing.

        `scope` identifies the user whose chats are being searched. Shards that recently failed to
        answer a search for this user are skipped.
        """
        until_s = asyncio.get_running_loop().time() + self.wait_s

        async def ask_one(shard: int) -> list[Result]:
            is_reached = self.router is None or self.router.reaches_leader(shard)
            if is_reached and {None, scope}.isdisjoint(self._late.get(shard, ())):
                try:
                    async with asyncio.timeout_at(until_s):
                        await next_slice()  # The calls of many requests may begin at once.
                        return [await ask(shard)]
                except ApiError, TimeoutError:
                    late = self._late.setdefault(shard, set())
                    late.add(asking.peers.scope if len(late) < LATE_SCOPES_MAX else None)
            asking.is_partial = True
            return []

        return [*chain(*await gather_all(map(ask_one, shards)))]

    @read(On.SHARD_LEADER)
    async def match_peers(
        self, shard: int, peers: Peers, question: str, terms: list[str]
    ) -> ShardMatches:
        """Search a user's other chats in one shard, and return the messages that best match
        `question`. `peers` says which chats may be searched, and `terms` holds the question's
        words."""
        # An outdated result is harmless, because `share_messages` reads the text after a read
        # barrier.
        replica, request = self.shards.replica(shard), peers.search(question, SHARD_RESULTS)
        replica.machine.check_serves()
        return await self.searches.matches_in(replica, request, terms, peers)

    @write(On.SHARD_LEADER)
    async def share_profile(self, shard: int, scope: RecallScope) -> list[ProfileEntry]:
        """Return the facts remembered about a user, to be copied into a chat's window.

        Also records that such copies exist, so that erasing a fact later removes its copies too.
        """
        replica = await self.shards.current(shard)
        replica.machine.check_serves()
        await self._mark(replica, scope.profile_id, scope)
        context = replica.context(scope.profile_id)
        if context is None or not scope.has(context.meta.shown_metadata):
            return []
        return await read_entries(self.histories, replica, context.id)

    @write(On.SHARD_LEADER)
    async def mark_context(self, context_id: str, scope: RecallScope) -> None:
        """Mark a chat as shared with the group of chats in `scope`, usually those of the same user.

        Recall may copy its messages into that group's windows. If a message is erased later, the
        mark says where to look for copies.
        """
        await self._mark(self.shards.replica_for(context_id), context_id, scope)

    @write(On.SHARD_LEADER)
    async def share_messages(
        self, shard: int, peers: Peers, wanted: list[Located], question: str, chars_max: int
    ) -> list[Said]:
        """Read excerpts of the `wanted` messages, to show in another chat's window. Each excerpt is
        the passage that best matches `question`. Erased and hidden messages are skipped.

        The source chats are first marked as shared, so that a later erasure knows to look for the
        excerpts.
        """
        replica, scope = await self.shards.current(shard), peers.scope
        seqs: defaultdict[tuple[str, int], list[int]] = defaultdict(list)
        for source in wanted:
            seqs[source[:2]].append(source.seq)
        await gather_all(self._mark(replica, context_id, scope) for context_id, _ in seqs)
        found: list[Said] = []
        for (context_id, incarnation), own in seqs.items():
            await pause(replica)
            context = replica.find(ContextKey(context_id, incarnation))
            if context is None:
                continue
            ranges = merged((seq, seq) for seq in self._shared_seqs(replica, context, peers, own))
            rows = []
            with suppress(ArchiveUnavailable):
                bytes_max = READ_BYTES_MAX // len(seqs)
                rows = await self.histories.read(replica, context, ranges, bytes_max=bytes_max)
            is_large = sum([len(body) for _, body in rows]) > INLINE_BYTES_MAX
            quote = partial(read_said, rows, question, chars_max, context_id)
            found += await in_thread_if(is_large, quote)
        return found

    async def _mark(self, replica: Replica, context_id: str, scope: RecallScope) -> None:
        await pause(replica)
        context = replica.context(context_id)
        if context is not None and scope not in context.meta.sharing.shared_in:
            # If the context is gone, so are its messages.
            await replica.propose(ShareContext(context_id, self.now_ms(), self.rules, scope))

    def _shared_seqs(
        self, replica: Replica, context: Context, peers: Peers, seqs: Iterable[int]
    ) -> list[int]:
        """Filter `seqs` to the messages that recall may show in the user's other chats. Hidden,
        erased and still streaming messages are left out."""
        meta = context.meta
        shown = peers.shown(context.id, meta, self.tenants)
        # Without the flag in `shared_in`, a later erasure would not remove the quotes.
        if shown is None or peers.scope not in meta.sharing.shared_in:
            return []
        left_out = {*erased_seqs(meta.history.erasures), *[each.seq for each in meta.opened]}
        return [seq for seq in seqs if seq in shown and seq not in left_out]


def source_scores(
    found: ShardMatches, question: str, weights: Mapping[str, float]
) -> dict[Located, float]:
    """Score the messages found in a user's other chats by their relevance to `question`.

    The messages next to a match get part of its score, so that recall can include the surrounding
    conversation.
    """
    scores = candidate_scores(found, query_terms(question), weights)
    by_context: defaultdict[tuple[str, int], dict[int, float]] = defaultdict(dict)
    for position, score in ranking.best(scores, MATCHES_MAX):
        each = found.candidates[position]
        by_context[each.context_id, each.incarnation][each.seq] = score
    return {
        Located(*context, seq): own.get(seq, 0) + near.get(seq, 0)
        for context, own in by_context.items()
        for near in [ranking.neighbour_scores(own, Branch(found.branches[context[0]]))]
        for seq in own | near
    }


def has_real_match(found: ShardMatches, question: str) -> bool:
    """Return whether any of the search results in `found` is really relevant to `question`: it must
    share enough of the question's words, or be close in meaning."""
    # The ranking's scores cannot decide this, because they have no absolute scale.
    counts, terms = found.counts, query_terms(question)
    weights = [
        term_share(term)
        * ranking.word_weight(counts.messages, counts.matching.get(term) or 1)
        * min(1, (1 if term in _GRAMMAR else len(term.encode())) / WORD_BYTES) ** 2
        for term in terms
    ]
    least = MATCH_SHARE_MIN * sum(sorted(weights)[-MATCH_TERMS_MAX:])
    return any(
        each.closeness >= ranking.REAL_CLOSENESS
        or sum([weights[at] for at in each.words]) * ranking.by_length(1, each.size) >= least
        for each in found.candidates
    )
