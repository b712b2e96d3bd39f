"""Searches on a node: pending and stored messages, branches, forks, erasure and restores."""

import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from context_node._native import WordMatches, hash_words
from context_node.admission.scheduler import LARGE_WORK_BYTES
from context_node.service.search import searcher, searches
from context_node.service.service import Service
from context_node.state.api.errors import Unprocessable
from context_node.state.api.requests import Append, Fork, PutContext
from context_node.state.api.searches import SearchContexts
from context_node.state.messages.texts import message_text
from context_node.state.search.words import stems
from context_node.storage.databases.prepared_rows import Words, words_of
from support.api.service_calls import append, list_ids, message
from support.backups.backed_up_nodes import back_up
from support.backups.restored_nodes import folder, outcome, random_step, restore
from support.disks.stored_text import files_with
from support.nodes.clusters import TestCluster
from support.nodes.in_process import BY_HAND, NodeLife, life

SECRET = "zebraquokka"
INDEXED = hash_words([SECRET])[1]
"""What the index has of that word."""


@asynccontextmanager
async def running(path: Path, shards: int = 1, **changes: Any) -> AsyncIterator[NodeLife]:
    node = await life(path, shards=shards, maintenance=BY_HAND, **changes).start()
    try:
        yield node
    finally:
        await node.stop()


async def seqs(service: Service, context_id: str, text: str, branch: Any = "active") -> list[int]:
    return [
        hit.seq for hit in (await service.searches.search(context_id, text, 100, branch)).results
    ]


async def places(service: Service, text: str, **request: Any) -> list[tuple[str, int]]:
    found = await service.searches.search_contexts(SearchContexts(text, **request))
    return [(hit.context_id, hit.seq) for hit in found.results]


async def fork(service: Service, source_id: str, **request: Any) -> str:
    fork_id = service.writes.new_id("", "owner", None)
    return (await service.forks.fork_context(source_id, Fork(**request), fork_id)).id


async def test_pending_and_stored_messages_get_the_same_results(tmp_path: Path) -> None:
    async with running(tmp_path) as node:
        service = node.service
        await append(service, "chat", "the cat", "The agreed fee", "東京 " + "the word " * 200, "a")
        queries = "the fee agreed", "東京", 'NEAR("the" OR *', "", "?!", "\0 col:the^"
        flushes = node.maintenance.flushes
        pending = [await service.searches.search("chat", text, 10) for text in queries]
        assert node.replicas[0].flusher.has_changes and node.maintenance.flushes == flushes

        await node.flush_all()

        assert [await service.searches.search("chat", text, 10) for text in queries] == pending
        assert [len(each.results) for each in pending] == [3, 1, 3, 0, 0, 3]
        best = pending[0].results[0]
        assert (best.seq, best.role, best.snippet) == (2, "user", "The agreed fee")


async def test_a_large_pending_message_is_not_split_into_words_on_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    on_loop, loop_thread = [], threading.current_thread()

    def watched(body: bytes) -> Words:
        on_loop.append(threading.current_thread() is loop_thread)
        return words_of(body)

    monkeypatch.setattr(searcher, "words_of", watched)
    async with running(tmp_path) as node:
        await append(node.service, "chat", "a fox", "a red fox " * 4_000)

        assert sorted(await seqs(node.service, "chat", "fox")) == [1, 2]
        assert await seqs(node.service, "chat", "red") == [2]
        assert on_loop == [False, True]  # The second search has split nothing.


async def test_recall_scores_the_neighbours_on_the_branch_and_search_does_not(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as node:
        service = node.service
        await append(service, "chat", "Where do you live?", "In Oslo, where else")
        await node.flush_all()
        await append(service, "chat", "In Rome", parent=1)
        replica = node.node.shards.replica_for("chat")
        context = replica.context("chat")
        assert context is not None

        branch = context.meta.branch
        scores = (await service.searches.searcher.scores(replica, context, "where", branch)).scores

        assert scores == pytest.approx({1: scores[1], 3: 0.8 * scores[1]})
        assert await seqs(service, "chat", "where") == [1]
        assert await seqs(service, "chat", "oslo rome", "all") == [3, 2]
        assert await seqs(service, "chat", "oslo rome", 2) == [2]


async def test_an_open_message_is_found_by_its_newest_form(tmp_path: Path) -> None:
    async with running(tmp_path) as node:
        for text, former in (("first", "none"), ("second", "first"), ("third", "second")):
            grown = message(text, "assistant", id="answer", open=True)
            await node.service.appends.append("chat", Append([grown], create=True))
            for _ in range(2):
                assert await seqs(node.service, "chat", text) == [1]
                assert await seqs(node.service, "chat", former) == []
                await node.flush_all()


async def test_scores_depend_on_the_selected_contexts_alone(tmp_path: Path) -> None:
    async with running(tmp_path, shards=2) as node:
        service, request = node.service, SearchContexts("refund for shoes", "a:")
        await append(service, "a:1", "shoes", "a refund for shoes", "shoes", "shoes", "shoes")
        await service.writes.put_context("a:2", PutContext(metadata={"user": "ada"}))
        await append(service, "a:2", "a refund", "thanks")
        await append(service, "a:deleted", "a refund for shoes")
        await service.writes.delete_context("a:deleted")
        before = (
            await service.searches.search_contexts(request),
            await service.searches.search("a:1", "refund", 9),
        )
        for number in range(4):
            await append(service, f"b:{number}", *["refund"] * 20)
        await node.flush_all()
        node.forget_all()

        assert await service.searches.search_contexts(request) == before[0]
        assert await service.searches.search("a:1", "refund", 9) == before[1]
        expected = [("a:1", 2), ("a:2", 1), ("a:1", 5), ("a:1", 4)]
        assert await places(service, request.text, prefix="a:") == expected
        assert await places(service, request.text, prefix="a:", per_context=1) == expected[:2]
        assert await places(service, "refund", metadata={"user": "ada"}) == [("a:2", 1)]


async def test_s2_a_shard_names_only_its_share_of_candidates_and_they_fill_the_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as node:
        service = node.service
        for number in range(12):
            await append(service, f"chat-{number}", *["common word"] * 12)
        await append(service, "chat-3", "common rare")
        request = SearchContexts("common rare", limit=10, per_context=2)
        whole = await service.searches.search_contexts(request)

        monkeypatch.setattr(searches, "CANDIDATES_MAX", 20)

        assert len((await service.searches.search_shard(0, 0, request)).candidates) == 20
        assert await service.searches.search_contexts(request) == whole
        assert (whole.results[0].context_id, whole.results[0].seq) == ("chat-3", 13)
        assert len(whole.results) == 10


async def test_s2_a_search_in_many_contexts_waits_for_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reserved: list[int] = []

    async def reserve(size: int) -> None:
        reserved.append(size)

    monkeypatch.setattr(searches, "reserve_memory", reserve)
    monkeypatch.setattr(searches, "MANY_CONTEXTS", 5)
    async with running(tmp_path) as node:
        for number in range(8):
            await append(node.service, f"{number // 3}-{number}", "word")

        assert len(await places(node.service, "word", prefix="0-")) == 3
        assert max(reserved) < LARGE_WORK_BYTES
        assert len(await places(node.service, "word")) == 8
        assert max(reserved) >= LARGE_WORK_BYTES


async def test_above_the_limits_the_newest_contexts_and_messages_are_searched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(searches, "CONTEXTS_MAX", 3)
    monkeypatch.setattr(searches, "_CONTEXTS_PER_SLICE", 2)
    monkeypatch.setattr(searcher, "ROWS_PER_WORD_MAX", 5)
    monkeypatch.setattr(searcher, "ROWS_PER_STEP", 2)
    async with running(tmp_path) as node:
        for name in "abcd":
            await append(node.service, name, "rare", *["common"] * 9)
        await node.flush_all()

        found = await node.service.searches.search_contexts(SearchContexts("rare"))

        assert ([hit.context_id for hit in found.results], found.complete) == ([*"dcb"], False)
        assert sorted(await seqs(node.service, "b", "rare common")) == [1, 6, 7, 8, 9, 10]


@pytest.mark.sampled
@pytest.mark.parametrize("how", ["erasure", "purge", "erasure while the index is off"])
@pytest.mark.parametrize("later", [1, 200], ids=["recent", "in a block"])
async def test_h8_the_words_leave_the_files(tmp_path: Path, how: str, later: int) -> None:
    async with running(tmp_path) as node:
        await append(node.service, "other", "stays")
        await append(node.service, "chat", "one", SECRET, *["three"] * later)
        name = await fork(node.service, "chat")
        await node.service.writes.purge_context("chat")
        await node.vacuum()
        assert await seqs(node.service, name, SECRET) == [2]
        assert files_with(tmp_path, INDEXED)
        await node.restart(search_index="off" not in how)

        await (
            node.service.writes.purge_context(name)
            if how == "purge"
            else node.service.erasures.erase_message(name, 2)
        )
        await node.restart(hard=True, search_index=True)
        await node.vacuum()

        assert files_with(tmp_path, INDEXED) == []
        assert await places(node.service, f"{SECRET} stays") == [("other", 1)]


@pytest.mark.slow
async def test_an_index_that_was_off_gets_the_missing_messages(tmp_path: Path) -> None:
    async with running(tmp_path, search_index=False) as node:
        await append(
            node.service, "chat", SECRET.upper(), *["filler " * 50_000] * 2, SECRET.upper()
        )
        with pytest.raises(Unprocessable, match="--no-search-index"):
            await node.service.searches.search("chat", SECRET, 10)
        await node.restart(search_index=True)
        assert not files_with(tmp_path, INDEXED)

        await node.maintenance.round()
        await node.restart()
        partial = await node.service.searches.search("chat", SECRET, 10)
        await node.maintenance.round()
        whole = await node.service.searches.search("chat", SECRET, 10)

        assert (len(partial.results), partial.complete) == (1, False)
        assert (len(whole.results), whole.complete) == (2, True)


@pytest.mark.slow
async def test_after_random_writes_a_search_finds_what_a_scan_finds_also_after_a_restore(
    tmp_path: Path,
) -> None:
    async def results(service: Service) -> list[Any]:
        found = [await service.searches.search_contexts(SearchContexts(text)) for text in words]
        for name in await list_ids(service, status="any"):
            page = await service.reads.page(name, 1, 1000, False)
            texts = {msgspec.json.decode(body)["seq"]: message_text(body) for body in page.messages}
            for word in words:
                found.append(await service.searches.search(name, word, 100))
                expected = {seq for seq, text in texts.items() if word in stems(text)}
                assert {hit.seq for hit in found[-1].results} == expected, (name, word)
        return found

    words, rng = ("more", "find", "word", "number"), Random(1)
    async with running(tmp_path / "old", 2) as old, running(tmp_path / "new", 3) as new:
        for seed in range(100):
            await random_step(old.service, seed)
            if seed % 3 == 0 and (ids := await list_ids(old.service)):
                texts = [" ".join(rng.choices(words, k=3)) for _ in range(2)]
                parent = rng.choice((None, None, 1))
                await outcome(append(old.service, rng.choice(ids), *texts, parent=parent))
                if rng.random() < 0.3:
                    await outcome(
                        old.service.erasures.erase_message(rng.choice(ids), rng.randint(1, 4))
                    )
            if rng.random() < 0.1:
                await old.flush_all()
        before = await results(old.service)
        destination = folder(tmp_path / "backups")

        await restore(new.service, destination, await back_up(old.service, destination))

        assert sum(len(each.results) for each in before) > 50
        assert await results(new.service) == before


@pytest.mark.slow
async def test_all_nodes_give_the_same_results_also_after_a_failover(tmp_path: Path) -> None:
    cluster, request = TestCluster(tmp_path, shards=1), SearchContexts("red fox")
    try:
        await cluster.start(3)
        leader = await cluster.leader(0)
        await append(leader.service, "chat", "a fox", "a red fox", "red wine", "none")
        await leader.flush_all()
        await cluster.add()  # It has no replica, and asks the others.
        before = [await node.service.searches.search_contexts(request) for node in cluster.nodes]

        await leader.kill()
        await cluster.leader(0)

        others = [node for node in cluster.nodes[:3] if node is not leader]
        after = [await node.service.searches.search_contexts(request) for node in others]
        assert before + after == [before[0]] * 6 and len(before[0].results) == 3
    finally:
        await cluster.stop()


QUERIES = {
    "Häusern ": "Die Häuser am See",
    "kitaplarından ": "Bu kitaplar yeni",
    "книгами ": "Моя книга здесь",
    "بالمدرسة ": "هذه مدرستي ومدرسة أخي",
    "pea": "No peanuts, please",
    "shippin": "Free shipping",
    "SessionFile": "await loadSessionFile(path)",
    "get_user_name": "Call getUserName() first",
    "api/user.py": "See /app/src/api/user.py, line 3",
    "3f2a9c1": "commit 3f2a9c1d07be44aa",
    "1234567 is it": "https://example.com/a/b/commit/1234567abcdef",
    "organizatio": "Our organization",
    "urls": "parseURLs",
}
DISTRACTIONS = ("get the user's name", "api.py has a user", "a file", "a session", "3f2a9c2d07be")


@pytest.mark.sampled
@pytest.mark.parametrize("padding", [0, 200], ids=["rows", "block"])
async def test_forms_beginnings_and_names_in_code_are_found_first(
    tmp_path: Path, padding: int
) -> None:
    async with running(tmp_path) as node:
        await append(node.service, "chat", *QUERIES.values(), *DISTRACTIONS, *["-"] * padding)
        search = partial(node.service.searches.search, "chat", limit=5)
        pending = [await search(query) for query in QUERIES]
        await node.flush_all()

        assert [await search(query) for query in QUERIES] == pending
        best = [found.results[0] for found in pending]
        assert [hit.snippet for hit in best] == [*QUERIES.values()]
        assert all(hit.highlights for hit in best)
        assert await seqs(node.service, "chat", "pea ") == []


async def test_the_same_word_ranks_first_and_a_hash_alone_is_no_match(tmp_path: Path) -> None:
    matches = WordMatches(["transa*"], 1)
    matches.add([(1, *hash_words(["transit"]))])
    assert matches.counts() == [1]
    async with running(tmp_path) as node:
        await append(node.service, "chat", "transaction", "transatlantic", "transit")

        assert await seqs(node.service, "chat", "transactions") == [1, 2]
