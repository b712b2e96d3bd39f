"""Finds and reads messages in the other contexts of a scope, for the question of an append.

    found = await others.matches(asking, question)       # each shard names its best messages
    said = await others.messages(asking, wanted, question, chars_max)

Invariants: a context is marked before its text is read, so its erasures find the quotes. A shard
that has no reachable leader is not asked, and one that was late is not asked again until it has
answered a probe. So it delays no further append.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from context_node.admission.scheduler import gather_all, in_thread_if, next_slice
from context_node.cluster.replication.replica import Replica
from context_node.control.placement.shard_ids import shard_for
from context_node.service.history import HistoryReader
from context_node.service.lookups import Tenants, pause
from context_node.service.routing import On, Operations, read, write
from context_node.service.search.quotes import INLINE_BYTES_MAX, Said, read_said
from context_node.service.search.scopes import Peers
from context_node.service.search.searches import (
    Searches,
    ShardMatches,
    candidate_scores,
    choose_contexts,
    joined_matches,
)
from context_node.state.api.errors import ArchiveUnavailable
from context_node.state.api.searches import Note, Notes
from context_node.state.search import ranking
from context_node.state.search.words import query_terms
from context_node.state.shard.branches import Branch
from context_node.state.shard.commands import ShareContext
from context_node.state.shard.context import Context
from context_node.state.shard.erasures import erased_seqs
from context_node.state.shard.sharing import RecallScope, title_of
from context_windows.errors import ApiError
from context_windows.window.extents import Listed
from context_windows.window.notes import find_sentences, note_weight, words_in
from context_windows.window.ranges import merged

PROBE_S = 1.0

SHARD_RESULTS, MATCHES_MAX = 16, 200
"""The `limit` of each shard's search, and the number of all matches whose neighbours count."""

READ_BYTES_MAX = 4 << 20
"""Size of messages at which a shard reads no more for one question."""

NOTED_CONTEXTS, NOTED_MESSAGES, NOTED_CHARS = 16, 512, 16_384
"""Notes come from the newest contexts of each shard, from so many of their first and last messages
together, and from sentences with so many characters."""

Result = TypeVar("Result")


class Source(NamedTuple):
    """A message of another context."""

    context_id: str
    incarnation: int
    seq: int


class Sentence(NamedTuple):
    """What a user has said. `at_ms` is the time of the context's last message."""

    at_ms: int
    source: Source
    text: str


@dataclass(slots=True)
class Asking:
    """The calls for one question."""

    peers: Peers
    is_partial: bool = False
    """Whether a shard was left out."""


@dataclass(kw_only=True, eq=False)
class OtherContexts(Operations):
    """The operations of a recall with a scope."""

    searches: Searches
    histories: HistoryReader
    tenants: Tenants
    wait_s: float
    """How long one round of calls may take."""
    _late: dict[int, set[str]] = field(default_factory=dict)
    """By shard, the tenants for which it was late. A large scope of one is no reason for others."""

    async def matches(self, asking: Asking, question: str) -> ShardMatches:
        """Those of the shards that answer in time."""
        ask = partial(
            self.match_peers, peers=asking.peers, question=question, terms=[*query_terms(question)]
        )
        return joined_matches(await self._ask(asking, range(self.shards.count), ask))

    async def best_notes(self, asking: Asking, tokens_max: int) -> dict[Source, tuple[str, int]]:
        """By message, the user's best sentences, of about `tokens_max` together, and the weight of
        the very best. The oldest come first."""
        ask = partial(self.find_sentences, peers=asking.peers)
        found = await self._ask(asking, range(self.shards.count), ask)
        return await _best_sentences(sorted(chain(*found), key=lambda each: each[:2]), tokens_max)

    async def notes(self, asking: Asking, tokens_max: int) -> list[tuple[Said, int]]:
        """The `best_notes` for a window."""
        best = await self.best_notes(asking, tokens_max)
        by_place = {(source.context_id, source.seq): each for source, each in best.items()}
        return [
            (replace(said, text=text, is_excerpt=True), weight)
            for said in await self.messages(asking, best, "", 1)
            for text, weight in [by_place[said.source, said.seq]]
        ]

    async def list_notes(self, prefix: str, key: str, value: str, tokens_max: int) -> Notes:
        """The `best_notes` for a new context whose id has the prefix."""
        asking = Asking(Peers(RecallScope(self.tenants.of(prefix), key, value)))
        best = await self.best_notes(asking, tokens_max)
        notes = [Note(at.context_id, at.seq, text) for at, (text, _) in best.items()]
        return Notes(notes, complete=not asking.is_partial)

    async def messages(
        self, asking: Asking, wanted: Iterable[Source], question: str, chars_max: int
    ) -> list[Said]:
        """Those of the messages that the asking context may still get, as by `read_said`."""
        by_shard: defaultdict[int, list[Source]] = defaultdict(list)
        for source in wanted:
            by_shard[shard_for(source.context_id, self.shards.count)].append(source)

        def ask(shard: int) -> Awaitable[list[Said]]:
            return self.share_messages(shard, asking.peers, by_shard[shard], question, chars_max)

        return [*chain(*await self._ask(asking, by_shard, ask))]

    async def keep_probing(self) -> None:
        """Find out when late shards answer in time again. Runs until cancelled."""
        while True:
            await asyncio.sleep(PROBE_S)
            await asyncio.gather(*map(self._probe, list(self._late)))

    async def _probe(self, shard: int) -> None:
        with suppress(ApiError, TimeoutError):
            async with asyncio.timeout(self.wait_s):
                await self.confirm_leader(shard)
            del self._late[shard]

    @read(On.SHARD_LEADER)
    async def confirm_leader(self, shard: int) -> None:
        await self.shards.current(shard)

    async def _ask(
        self, asking: Asking, shards: Iterable[int], ask: Callable[[int], Awaitable[Result]]
    ) -> list[Result]:
        """The results of the shards that answer in time."""
        tenant = asking.peers.scope.tenant
        until_s = asyncio.get_running_loop().time() + self.wait_s

        async def ask_one(shard: int) -> list[Result]:
            is_reached = self.router is None or self.router.reaches_leader(shard)
            if is_reached and tenant not in self._late.get(shard, ()):
                try:
                    async with asyncio.timeout_at(until_s):
                        await next_slice()  # The calls of many requests may begin at once.
                        return [await ask(shard)]
                except (ApiError, TimeoutError):
                    self._late.setdefault(shard, set()).add(tenant)
            asking.is_partial = True
            return []

        return [*chain(*await gather_all(map(ask_one, shards)))]

    @read(On.SHARD_LEADER)
    async def match_peers(
        self, shard: int, peers: Peers, question: str, terms: list[str]
    ) -> ShardMatches:
        """The best messages of a shard. It needs no read barrier: `share_messages` has one."""
        replica, request = self.shards.replica(shard), peers.search(question, SHARD_RESULTS)
        replica.machine.check_serves()
        return await self.searches.matches_in(replica, request, terms, peers)

    @read(On.SHARD_LEADER)
    async def find_sentences(self, shard: int, peers: Peers) -> list[Sentence]:
        """What users have said in a shard, and the notes of that in its windows."""
        replica = await self.shards.current(shard)
        replica.machine.check_serves()
        request, is_peer = peers.search("", 1), partial(peers.has, tenants=self.tenants)
        chosen, _ = await choose_contexts(replica, request, 1, is_peer, NOTED_CONTEXTS)
        found: list[Sentence] = []
        for each in chosen:
            await pause(replica)
            context = replica.context(each.id)
            if context is not None:
                found += await self._sentences(replica, context, len(chosen))
        return found

    async def _sentences(self, replica: Replica, context: Context, shares: int) -> list[Sentence]:
        """A context's share of them."""
        meta, count = context.meta, NOTED_MESSAGES // (2 * shares)
        branch = Branch(meta.visible().between(context.cold_seq + 1, meta.sealed_seq))
        lists = [extent for extent in context.window_extents() if type(extent) is Listed]
        notes = [each for extent in lists for each in extent.entries if each.is_note]
        said = [(each.seq, each.value) for each in notes if each.key == "user"]
        ranges = merged([*branch.after(0, count), *branch.before(meta.last_seq + 1, count)])
        rows = await self.histories.read(
            replica, context, ranges, bytes_max=READ_BYTES_MAX // (4 * shares)
        )
        left = NOTED_CHARS // shares
        for seq, body in rows:
            if left > 0 and b'"role":"user"' in body:
                message = msgspec.json.decode(body)
                for part in message["parts"][:1] if message["role"] == "user" else ():
                    new = find_sentences(part, "user")
                    said += [(seq, text) for text in new]
                    left -= sum(map(len, new))
                await next_slice()
        return [
            Sentence(meta.last_message_at_ms, Source(context.id, meta.incarnation, seq), text)
            for seq, text in said
        ]

    @write(On.SHARD_LEADER)
    async def share_messages(
        self, shard: int, peers: Peers, wanted: list[Source], question: str, chars_max: int
    ) -> list[Said]:
        """Mark the contexts of the messages, and read those that a model may still get."""
        replica, scope = await self.shards.current(shard), peers.scope
        seqs: defaultdict[tuple[str, int], list[int]] = defaultdict(list)
        for source in wanted:
            seqs[source[:2]].append(source.seq)
        marks = []
        for context_id, _ in seqs:
            await pause(replica)
            context = replica.context(context_id)
            if context is not None and scope not in context.meta.sharing.shared_in:
                marks.append(ShareContext(context_id, self.now_ms(), self.rules, scope))
        await gather_all(self._mark(replica, command) for command in marks)
        found: list[Said] = []
        for (context_id, incarnation), own in seqs.items():
            await pause(replica)
            context = replica.context(context_id)
            if context is None or context.meta.incarnation != incarnation:
                continue
            ranges = merged((seq, seq) for seq in self._shared_seqs(replica, context, peers, own))
            title, rows = title_of(context.meta.metadata), []
            with suppress(ArchiveUnavailable):
                bytes_max = READ_BYTES_MAX // len(seqs)
                rows = await self.histories.read(replica, context, ranges, bytes_max=bytes_max)
            is_large = sum([len(body) for _, body in rows]) > INLINE_BYTES_MAX
            said = await in_thread_if(is_large, partial(read_said, rows, question, chars_max))
            found += [replace(each, source=context_id, title=title) for each in said]
        return found

    async def _mark(self, replica: Replica, command: ShareContext) -> None:
        await replica.propose(command)  # If the context is gone, so are its messages.

    def _shared_seqs(
        self, replica: Replica, context: Context, peers: Peers, seqs: Iterable[int]
    ) -> list[int]:
        """Those that a model may get. Whatever changes that from now on withdraws them."""
        meta = context.meta
        if peers.scope not in meta.sharing.shared_in or not peers.has(
            context.id, meta, self.tenants
        ):
            return []
        visible = meta.visible()
        left_out = {*erased_seqs(meta.history.erasures), *[each.seq for each in meta.opened]}
        return [seq for seq in seqs if seq in visible and seq not in left_out]


def source_scores(
    found: ShardMatches, question: str, weights: Mapping[str, float]
) -> dict[Source, float]:
    """How much the matches and their neighbours are worth in a window, if they are short."""
    scores = candidate_scores(found, query_terms(question), weights)
    by_context: defaultdict[tuple[str, int], dict[int, float]] = defaultdict(dict)
    for position, score in ranking.best(scores, MATCHES_MAX):
        each = found.candidates[position]
        by_context[each.context_id, each.incarnation][each.seq] = score
    return {
        Source(*context, seq): own.get(seq, 0) + near.get(seq, 0)
        for context, own in by_context.items()
        for near in [ranking.neighbour_scores(own, Branch(found.branches[context[0]]))]
        for seq in own | near
    }


async def _best_sentences(
    sentences: Sequence[Sentence], tokens_max: int
) -> dict[Source, tuple[str, int]]:
    """By message, the best of the sentences, which are in the order of time, and the weight of the
    very best. They weigh as notes do."""
    earlier: Counter[bytes] = Counter()
    weights: dict[str, tuple[int, int]] = {}
    for position, each in enumerate(sentences):
        if each.text not in weights:
            cost = len(each.text.encode()) // 4
            weights[each.text] = note_weight(each.text, "user", cost, earlier), position
            earlier.update(words_in([each.text]))
            await next_slice()
    chosen = []
    for text, (weight, position) in sorted(weights.items(), key=lambda at: at[1], reverse=True):
        chosen.append((position, weight))
        if (tokens_max := tokens_max - len(text.encode()) // 4) <= 0:
            break
    best: dict[Source, tuple[str, int]] = {}
    for position, weight in sorted(chosen):
        _, source, text = sentences[position]
        before, most = best.get(source, ("", 0))
        best[source] = f"{before} {text}".lstrip(), max(most, weight)
    return best
