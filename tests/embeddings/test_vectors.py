"""Searches with a model: what they find, and where the vectors go."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from context_node.base.backoff import Backoff
from context_node.jobs.embeddings import indexer
from context_node.jobs.embeddings.model import MISSES_MAX, quantised
from context_node.jobs.embeddings.store import FILE_NAME
from support.backups.backed_up_nodes import back_up, in_memory
from support.backups.restored_nodes import restore
from support.machine.embedding_models import TopicModel, topic_model
from support.machine.waiting import until as until_true
from support.nodes.clusters import TestCluster, until
from support.nodes.in_process import Served, served

DOG, TRAIN, SOUP = "Our terrier is called Bruno.", "The railway is closed.", "That broth was salty."


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(indexer, "WATCH_S", 0.02)
    monkeypatch.setattr(indexer, "LINGER_S", 0)
    monkeypatch.setattr(indexer, "BACKOFF", Backoff(0.02, 0.02))


async def search(node: Served, text: str, context_id: str = "c", state: str = "complete") -> Any:
    """The seqs that a search finds, as soon as vectors take part in it in this way."""

    async def response() -> Any:
        found = await node.ask("GET", f"/contexts/{context_id}/search?q={text}")
        return found if found["embeddings"] == state else None

    return [result["seq"] for result in (await until(response))["results"]]


def stored(folder: Path) -> bytes:
    """The file of vectors, and its WAL."""
    return b"".join(file.read_bytes() for file in folder.glob(f"{FILE_NAME}*"))


def has_vector(folder: Path, model: TopicModel, text: str) -> bool:
    return quantised(model.vector(text)) in stored(folder)


async def test_searches_find_messages_that_share_no_word_with_the_query(tmp_path: Path) -> None:
    (key := tmp_path / "key").write_text("sk-1\n")
    async with topic_model() as model:
        options = replace(model.options(), key_file=key)
        async with served(tmp_path / "data", embeddings=options) as node:
            await node.chat("c", TRAIN, DOG, SOUP)
            await node.chat("other", SOUP)
            assert await search(node, "puppy") == [2]
            assert await search(node, "zebra") == []
            await search(node, "puppy", "other")
            found = await node.ask("GET", "/search?q=puppy")
            assert [(each["context_id"], each["snippet"]) for each in found["results"]] == [
                ("c", DOG)
            ]
            assert found["embeddings"] == "complete"
            assert (await node.ask("GET", "/search?q=puppy&prefix=o"))["results"] == []
    assert {(each.path, each.headers["authorization"]) for each in model.asked} == {
        ("/v1/embeddings", "Bearer sk-1")
    }


async def test_keywords_serve_while_the_model_fails_and_vectors_follow(tmp_path: Path) -> None:
    async with topic_model() as model, served(tmp_path, embeddings=model.options()) as node:
        model.status = 503
        await node.chat("c", TRAIN, DOG)
        assert await search(node, "terrier", state="unavailable") == [2]
        model.status = 200
        assert await search(node, "locomotive") == [1]


@pytest.mark.slow
async def test_a_late_model_does_not_hold_up_a_search(tmp_path: Path) -> None:
    async with topic_model() as model, served(tmp_path, embeddings=model.options(0.05)) as node:
        await node.chat("c", DOG)
        await until_true(lambda: DOG in model.texts, "the model to be in use")
        model.held = "terrier"
        assert await search(node, "terrier", state="unavailable") == [1]
        model.release.set()


@pytest.mark.slow
async def test_a_text_that_is_too_long_for_the_model_is_shortened(tmp_path: Path) -> None:
    async with topic_model() as model, served(tmp_path, embeddings=model.options()) as node:
        model.chars_max = 300
        messages = [{"role": "user", "content": text} for text in (SOUP, DOG * 50, TRAIN)]
        await node.ask("POST", "/contexts/c/messages?create=true", {"messages": messages})
        assert [await search(node, text) for text in ("puppy", "platform")] == [[2], [3]]


@pytest.mark.slow
async def test_texts_that_the_model_refuses_do_not_pause_it_for_others(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with topic_model() as model, served(tmp_path, embeddings=model.options()) as node:
        model.refused = SOUP
        for number in range(30):
            await node.chat(f"acme:{number}", SOUP)
        await node.chat("c", TRAIN, DOG)
        assert await search(node, "puppy") == [2]
        for _ in range(MISSES_MAX):
            await node.ask("GET", f"/contexts/c/search?q={quote(SOUP)}")
        assert (await node.ask("GET", "/contexts/c/search?q=platform"))["embeddings"] == "complete"
        assert "embeddings failed" not in caplog.text


async def test_a_search_stays_on_its_branch(tmp_path: Path) -> None:
    async with topic_model() as model, served(tmp_path, embeddings=model.options()) as node:
        await node.chat("c", TRAIN, DOG)
        edit = {"message": {"role": "user", "content": SOUP}, "parent": 1}
        await node.ask("POST", "/contexts/c/messages", edit)
        assert [await search(node, text) for text in ("recipe", "puppy")] == [[3], []]


async def test_erasure_and_purge_remove_vectors_without_the_model(tmp_path: Path) -> None:
    async with topic_model() as model, served(tmp_path, embeddings=model.options()) as node:
        await node.chat("c", TRAIN, DOG)
        await node.chat("purged", SOUP)
        fork = await node.fork("c")
        for context_id in ("c", fork, "purged"):
            await search(node, "puppy", context_id)
        assert all(has_vector(tmp_path, model, text) for text in (TRAIN, DOG, SOUP))
        model.status = 503
        for context_id in ("c", fork):
            await node.ask("DELETE", f"/contexts/{context_id}/messages/2")
        await node.purge("purged")
        await until_true(
            lambda: not any(has_vector(tmp_path, model, text) for text in (DOG, SOUP)),
            "the vectors to leave",
        )
        assert has_vector(tmp_path, model, TRAIN)
        assert b"purged" not in stored(tmp_path)


async def test_a_message_that_is_erased_while_it_is_embedded_gets_no_vector(tmp_path: Path) -> None:
    async with topic_model() as model, served(tmp_path, embeddings=model.options()) as node:
        model.held = DOG
        await node.chat("c", DOG)
        await until_true(lambda: DOG in model.texts, "the call")
        await node.ask("DELETE", "/contexts/c/messages/1")
        assert await search(node, "puppy", state="partial") == []
        model.release.set()
        await node.chat("c", TRAIN)
        assert await search(node, "platform") == [2]
        assert not has_vector(tmp_path, model, DOG)


@pytest.mark.slow
async def test_vectors_last_until_the_model_changes_or_is_turned_off(tmp_path: Path) -> None:
    async with topic_model() as model:
        async with served(tmp_path, embeddings=model.options()) as node:
            await node.chat("c", TRAIN, DOG)
            await search(node, "puppy")
        for turn, calls in ((0, 1), (1, 2)):
            model.turn = turn  # The name stays. The old vector of a train is now that of a dog.
            async with served(tmp_path, embeddings=model.options()) as node:
                assert await search(node, "puppy") == [2]
            assert model.texts.count(DOG) == calls
    async with served(tmp_path) as node:
        assert await search(node, "puppy", state="off") == []
    assert not stored(tmp_path)


@pytest.mark.slow
async def test_a_damaged_file_is_filled_again_beyond_the_size_of_the_queue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(indexer, "QUEUED_MAX", 3)
    monkeypatch.setattr(indexer, "PAGE_CONTEXTS", 2)
    texts = [f"message {number}" for number in range(20)]
    async with served(tmp_path) as node:
        for number, text in enumerate(texts):
            await node.chat(f"c{number}", text)
    (tmp_path / FILE_NAME).write_bytes(b"damaged" * 1000)
    async with topic_model() as model, served(tmp_path, embeddings=model.options()):
        await until_true(lambda: set(model.texts) == set(texts), "all messages to be embedded")


@pytest.mark.slow
async def test_every_replica_gives_the_same_results(tmp_path: Path) -> None:
    async with topic_model() as model:
        cluster = await TestCluster(tmp_path, embeddings=model.options()).start(1)
        try:
            for text in (TRAIN, DOG, SOUP):
                await cluster.append("c", text)
            await cluster.add()  # It gets snapshots, which have no events.
            await cluster.fill()
            await until_true(lambda: model.texts.count(SOUP) == 2, "both nodes to embed")

            async def results() -> Any:
                found = [
                    await each.service.searches.search("c", "puppy", 5) for each in cluster.nodes
                ]
                return all(each.embeddings == "complete" for each in found) and found

            first, second = await until(results)
            assert first == second
            assert [hit.seq for hit in first.results] == [2]
        finally:
            await cluster.stop()


@pytest.mark.slow
async def test_recall_finds_by_meaning_and_says_when_the_model_is_late(tmp_path: Path) -> None:
    async def recall(node: Served, question: str) -> Any:
        message = {"message": {"role": "user", "content": question}}
        return (await node.ask("POST", "/contexts/c/messages?recall=true", message))["recall"]

    async with topic_model() as model, served(tmp_path, embeddings=model.options()) as node:
        policy = {"strategy": "last_n", "config": {"limit": 2}}
        await node.chat("c", DOG, *["Fine."] * 10, TRAIN, *["Fine."] * 6, policy=policy)
        await search(node, "puppy")
        found = await recall(node, "puppy")
        assert (1 in found["seqs"], 12 in found["seqs"]) == (True, False)
        assert found["embeddings"] == "complete"
        model.held = "railway"
        found = await recall(node, "railway")
        assert (12 in found["seqs"], found["embeddings"]) == (True, "unavailable")
        model.release.set()


@pytest.mark.slow
async def test_a_restored_backup_is_embedded_and_gives_the_same_results(tmp_path: Path) -> None:
    destination, path = in_memory(), "/contexts/c/search?q=puppy"
    async with topic_model() as model:
        async with served(tmp_path / "old", embeddings=model.options()) as node:
            await node.chat("c", TRAIN, DOG, SOUP)
            assert await search(node, "puppy") == [2]
            before, manifest = (
                await node.ask("GET", path),
                await back_up(node.node.service, destination),
            )
        async with served(tmp_path / "new", embeddings=model.options()) as node:
            indexing = node.node.node.embeddings.indexer
            await until_true(lambda: not indexing.queued, "the empty node to be examined")
            await restore(node.node.service, destination, manifest)
            await until_true(lambda: model.texts.count(DOG) == 2, "the restored messages")
            await search(node, "puppy")
            assert await node.ask("GET", path) == before
