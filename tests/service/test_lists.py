"""Lists of contexts: filters, the order by last message, previews and forks."""

import asyncio
import itertools
import random
from collections import Counter
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from context_node.service import positions
from context_node.service.search import searches
from context_node.service.service import Service
from context_node.state.api.errors import ApiError, TooLarge
from context_node.state.api.requests import (
    Append,
    ChooseBranch,
    Compact,
    Fork,
    ListContexts,
    PatchMetadata,
    PutContext,
)
from context_node.state.api.searches import SearchContexts
from context_node.state.api.views import ContextView
from context_node.state.shard.index_terms import FIELDS_MAX
from context_windows.preparation.new_messages import NewMessage
from support.api.service_calls import append, list_ids, message
from support.nodes.in_process import BY_HAND, life, run

WIDE = {f"field{number}": number for number in range(FIELDS_MAX)}
PREFIXES = ["", "a", "a:", "a:b", "a:b:", "a-", "a-1.", "550e8400-", "550e8400-e29b:"]


async def fork(service: Service, source_id: str, **request: Any) -> str:
    fork_id = service.writes.new_id(source_id[:2], "owner", None)
    return (await service.forks.fork_context(source_id, Fork(**request), fork_id)).id


def sidebar(service: Service, **request: Any) -> Any:
    return list_ids(service, order="-last_message_at", **request)


async def change(service: Service, rng: random.Random, ids: list[str]) -> None:
    """One random write."""
    context_id, kind = rng.choice(ids), rng.random()
    patch = {"user": rng.choice([1, "1", 2, None]), "kind": rng.choice(["x", "y"])}
    with suppress(ApiError):
        if kind < 0.4:
            await append(service, context_id)
        elif kind < 0.7:
            await service.writes.patch_metadata(context_id, PatchMetadata(patch))
        elif kind < 0.78:
            await service.writes.put_context(context_id, PutContext(metadata=WIDE | patch))
        elif kind < 0.86:
            ids.append(await fork(service, context_id))
        elif kind < 0.93:
            await service.writes.delete_context(context_id)
        else:
            await service.writes.purge_context(context_id)


def _seconds(time: str) -> float:
    return datetime.fromisoformat(time).timestamp()


def model_list(views: list[ContextView], asked: dict[str, Any]) -> list[str]:
    times = {
        "id": lambda _view: 0,
        "-updated_at": lambda view: -_seconds(view.updated_at),
        "-last_message_at": lambda view: -_seconds(view.last_message_at or view.created_at),
    }
    return [
        view.id
        for view in sorted(views, key=lambda view: (times[asked["order"]](view), view.id))
        if view.id.startswith(asked["prefix"])
        and asked["status"] in ("any", view.status)
        and all(str(view.metadata.get(name)) == text for name, text in asked["metadata"].items())
    ]


@pytest.mark.slow
def test_h5_lists_equal_a_model_among_writes_flushes_and_kills(tmp_path: Path) -> None:
    async def check() -> None:
        rng = random.Random(0)
        node = await life(tmp_path, shards=2, maintenance=BY_HAND).start()
        ids = [f"{prefix}{number}" for prefix in PREFIXES for number in range(3)]
        listed = 0
        for step in range(40):
            for _ in range(6):
                await change(node.service, rng, ids)
            if step % 15 == 14:
                await node.restart(hard=True)
            elif rng.random() < 0.4:
                await node.flush_all()
                node.forget_all()
            views = []
            for context_id in ids:
                with suppress(ApiError):
                    views.append(await node.service.reads.get_context(context_id))
            sources = [*filter(None, (view.metadata.get("forked_from") for view in views))]
            stored = [replica.flusher.stored_index for replica in node.replicas]
            for _ in range(12):
                asked: dict[str, Any] = {
                    "order": rng.choice(["id", "-updated_at", *["-last_message_at"] * 2]),
                    "prefix": rng.choice(["", rng.choice(PREFIXES)]),
                    "status": rng.choice(["active", "any", "any", "tombstoned"]),
                    "metadata": dict(rng.sample([("user", "1"), ("kind", "x")], rng.randint(0, 2))),
                }
                if sources and rng.random() < 0.2:
                    asked["metadata"]["forked_from"] = rng.choice(sources)
                found = await list_ids(node.service, rng.choice([1, 3, 50]), **asked)
                assert found == model_list(views, asked), asked
                listed += len(found)
            assert [replica.flusher.stored_index for replica in node.replicas] == stored
        assert listed > 500
        await node.stop()

    run(check())


MATCHES = [
    ("text", "text", True),
    ("text", "Text", False),
    ("", "", True),
    (1, "1", True),
    (1, "1.0", True),
    (1.0, "1", True),
    (1.5, "1.5", True),
    (1.5, "15e-1", True),
    (1, "2", False),
    ("1", "1", True),
    ("1", "1.0", False),
    ("1.0", "1", False),
    ("1.0", "1.0", True),
    ("12e999", "12e999", True),
    (True, "true", True),
    (True, "1", False),
    (False, "false", True),
    (False, "0", False),
    (None, "null", True),
    ("null", "null", True),
    ({"a": 1}, '{"a":1}', False),
    ([1], "[1]", False),
    (1 << 60, str(1 << 60), True),
    (1 << 60, str((1 << 60) + 1), False),
    (1, "9" * 5000, False),
    (1, "[" * 300, False),
    ("ünï ' \" \\", "ünï ' \" \\", True),
]


def test_metadata_is_compared_by_the_text_of_a_scalar(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path, shards=1, maintenance=BY_HAND).start()
        names = [f'k"e.y\\${number}' for number in range(len(MATCHES))]
        metadata = {name: value for name, (value, _, _) in zip(names, MATCHES, strict=True)}
        await node.service.writes.put_context("wide", PutContext(metadata=WIDE | metadata))
        await node.service.writes.put_context("narrow", PutContext(metadata=metadata))
        for _ in ("pending", "stored"):
            for name, (value, asked, matches) in zip(names, MATCHES, strict=True):
                found = await sidebar(node.service, metadata={name: asked})
                assert found == (["narrow", "wide"] if matches else []), (value, asked)
                assert await sidebar(node.service, metadata={name: asked, "missing": "null"}) == []
            await node.flush_all()
        await node.stop()

    run(check())


def test_only_a_message_moves_a_chat(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        service = node.service
        await append(service, "old", "one", "two", "three")
        await append(service, "new")
        await service.writes.put_context("empty", PutContext())
        before = (await service.reads.get_context("old")).last_message_at

        await service.writes.patch_metadata("old", PatchMetadata({"title": "Renamed"}))
        await service.writes.put_context("old", PutContext(token_budget=500))
        await service.writes.pin("old", 3, True)
        await service.compactions.compact("old", Compact([message("Summary")], covers=(1, 2)))
        await service.writes.patch_message_metadata("old", 3, PatchMetadata({"thumb": "up"}))
        await service.writes.switch_branch("old", ChooseBranch("before", 3))

        assert await sidebar(service) == ["empty", "new", "old"]
        assert (await service.reads.get_context("old")).last_message_at == before
        await append(service, "old")
        assert await sidebar(service) == ["old", "empty", "new"]
        await node.stop()

    run(check())


def test_default_metadata_fills_only_missing_fields(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        service = node.service
        opened = PutContext(default_metadata={"user": "42", "title": "New chat"})
        assert (await service.writes.put_context("chat", opened)).view.metadata[
            "title"
        ] == "New chat"

        later = PutContext(default_metadata={"title": "New chat", "app": "shop"})
        await asyncio.gather(
            service.writes.patch_metadata("chat", PatchMetadata({"title": "Lisbon"})),
            service.writes.put_context("chat", later),
        )

        view = await service.reads.get_context("chat")
        assert view.metadata == {"user": "42", "title": "Lisbon", "app": "shop"}
        assert (await service.writes.put_context("chat", opened)).view == view
        with pytest.raises(TooLarge):
            await service.writes.put_context(
                "chat", PutContext(default_metadata={"a": "x" * 16_370})
            )
        await node.stop()

    run(check())


def test_the_preview_is_the_start_of_the_first_question_with_text(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        service = node.service

        async def preview_after(new: NewMessage) -> str | None:
            await service.appends.append("chat", Append([new], create=True))
            return (await service.reads.get_context("chat")).preview

        assert await preview_after(message("Be brief.", "system")) is None
        assert await preview_after(NewMessage("user", [{"type": "data", "text": 7}])) is None
        assert await preview_after(message(" Where\n\tis\0", id="q", open=True)) == "Where is"
        grown = await preview_after(message("Where is " + "my order " * 900, id="q"))
        assert grown == ("Where is " + "my order " * 10).strip() + "…"
        assert await preview_after(message("And the bill?")) == grown
        forks = [
            await service.reads.get_context(await fork(service, "chat", seq=n)) for n in (2, 3)
        ]
        assert [view.preview for view in forks] == [None, grown]

        await service.appends.append("chat", Append([message("Where is my parcel?")], replaces=3))
        assert (await service.reads.get_context("chat")).preview == "Where is my parcel?"
        assert (
            await service.reads.get_context(await fork(service, "chat", seq=4))
        ).preview == grown
        await node.stop()

    run(check())


@pytest.mark.slow
def test_s2_a_page_with_much_metadata_ends_early_and_the_next_continues(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path, shards=2).start()
        ids = [f"c{number:03}" for number in range(250)]
        large = PutContext(metadata={"notes": "x" * 12_000})
        await asyncio.gather(*(node.service.writes.put_context(each, large) for each in ids))

        views, cursor = await node.service.lists.list_contexts(ListContexts(limit=1000))

        assert len(views) == 200
        assert cursor is not None
        assert await list_ids(node.service, 1000) == ids
        await node.stop()

    run(check())


ALIKE = "x" * 64
"""The index of wide contexts cannot tell texts apart that begin with this, so a list reads each."""


def test_s1_a_list_reads_few_contexts_with_many_fields_in_one_turn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    turn, reads, stored_meta = 0, Counter[int](), positions.stored_meta

    def counted(*arguments: Any) -> Any:
        reads[turn] += 1
        return stored_meta(*arguments)

    async def check() -> None:
        nonlocal turn
        node = await life(tmp_path, shards=1).start()
        for number in range(100):
            metadata = WIDE | {"user": f"{ALIKE}{number % 33}"}
            await node.service.writes.put_context(f"{number:02}", PutContext(metadata=metadata))
        await node.flush_all()
        monkeypatch.setattr(positions, "stored_meta", counted)
        listing = asyncio.create_task(
            list_ids(node.service, order="id", metadata={"user": f"{ALIKE}32"})
        )
        while not listing.done():
            await asyncio.sleep(0)
            turn += 1
        await node.stop()
        assert listing.result() == ["32", "65", "98"]

    run(check())
    assert reads.total() == 100 and max(reads.values()) == positions.READS_PER_SLICE


@pytest.mark.sampled
@pytest.mark.parametrize("is_flushed", [False, True])
@pytest.mark.parametrize("order", ["id", "-updated_at", "-last_message_at", "search"])
def test_h5_writes_between_two_slices_neither_hide_a_match_nor_add_another_users(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, order: Any, is_flushed: bool
) -> None:
    async def check() -> None:
        node = await life(tmp_path, shards=1, maintenance=BY_HAND).start()
        service, mine = node.service, {"user": f"{ALIKE}ana"}
        others = [(f"other-{number}", WIDE | {"user": f"{ALIKE}bob"}) for number in range(40)]
        for name, metadata in [("written", WIDE | mine), *others, ("given-away", mine)]:
            await service.writes.put_context(name, PutContext(metadata=metadata))
            await append(service, name, "A zebra.")
            await asyncio.sleep(0.002)  # Each has a time of its own.
        await node.flush_all()

        async def write(_: object) -> None:
            await append(service, "written")
            await service.writes.patch_metadata("given-away", PatchMetadata({"user": "bob"}))
            if is_flushed:
                await node.flush_all()

        monkeypatch.setattr(positions, "pause", write)
        if order == "search":
            hits = await service.searches.search_contexts(SearchContexts("zebra", "", mine))
            found = [hit.context_id for hit in hits.results]
        else:
            found = await list_ids(service, order=order, metadata=mine, limit=2)
        await node.stop()
        assert found == ["written"]

    run(check())


def test_h5_a_search_finds_a_context_that_gets_a_message_between_two_slices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check() -> None:
        node = await life(tmp_path, shards=1, maintenance=BY_HAND).start()
        service, pauses = node.service, itertools.count(1)
        await append(service, "oldest", "A zebra.")
        await asyncio.sleep(0.002)  # The others are newer.
        await asyncio.gather(*(append(service, f"other-{number}") for number in range(120)))

        async def write(_: object) -> None:
            if next(pauses) == 2:
                await append(service, "oldest")

        monkeypatch.setattr(searches, "pause", write)
        hits = await service.searches.search_contexts(SearchContexts("zebra", "", {}))
        await node.stop()
        assert [hit.context_id for hit in hits.results] == ["oldest"]

    run(check())
