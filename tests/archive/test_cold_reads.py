"""Trimmed messages are read from Postgres by pages, tails, exports, streams, pins and rebuilt
windows, exactly as if they were on the node (H6)."""

import asyncio
import json
import urllib.error
import urllib.request
from pathlib import Path
from random import Random
from typing import Any

import pytest

from context_node.service import history as node_history
from context_node.service.streams import subscriptions
from context_node.state.api.errors import ApiError, ArchiveUnavailable, ContextNotFound, Unavailable
from context_node.state.api.requests import (
    Append,
    ChooseBranch,
    Compact,
    PatchMetadata,
    PolicyChoice,
    PutContext,
    ReadWindow,
)
from support.api.cluster_calls import call
from support.api.service_calls import append, message
from support.archive import archive_rows
from support.archive.archive_calls import archived, history, metric
from support.archive.archived_nodes import ArchivedNode, archived_node, shown
from support.archive.postgres import PostgresServer
from support.backups.restored_nodes import comparable
from support.machine.waiting import wait_until
from support.nodes.in_process import NodeLife, life, run
from support.nodes.processes import running_node

TALKS = ("talk-a", "talk-b", "talk-c")


class SharedClock:
    """A clock for two nodes that changes only when the test moves it."""

    def __init__(self) -> None:
        self.now_ms = 1_700_000_000_000

    def __call__(self) -> int:
        return self.now_ms


async def read_everything(service: Any, rng: Random, context_id: str) -> list[Any]:
    """Random reads of a context, the same for equal states of `rng`."""
    try:
        seen: list[Any] = [await shown(service, context_id)]
    except ContextNotFound:
        return []
    for _ in range(12):
        start = rng.choice((None, rng.randint(1, 90), -rng.randint(1, 90)))
        limit, offset, is_descending = (
            rng.choice((1, 3, 17, 100, 1000)),
            rng.randint(0, 70),
            rng.random() < 0.5,
        )
        seen.append(await service.reads.page(context_id, start, limit, is_descending))
        seen.append(await service.reads.tail(context_id, offset, limit))
    seen.append((await service.windows.window(context_id, ReadWindow())).body)
    seen.append(b"".join([chunk async for chunk in service.reads.export(context_id)]))
    seen.append(await replay(service, context_id, rng.randint(0, 90)))
    return seen


async def replay(service: Any, context_id: str, cursor: int) -> Any:
    """The messages of a stream from a cursor to the present, or the code of its error."""
    try:
        subscription = await service.streams.subscribe(context_id, cursor)
    except ApiError as error:
        return error.code
    frames = []
    while (frame := await subscription.next(20.0)) is not None and frame.event == "message":
        frames.append((frame.seq, frame.data))
    subscription.close()
    return frames


async def change(rng: Random, services: list[Any]) -> None:
    """Make one random change on all services, and check that their responses are equal."""
    context_id, kind, seed = rng.choice(TALKS), rng.random(), rng.getrandbits(32)
    responses = []
    for service in services:
        same = Random(seed)
        try:
            responses.append(comparable(await _changed(same, service, context_id, kind)))
        except ApiError as error:
            responses.append(error.code)
    assert all(response == responses[0] for response in responses), (context_id, kind, responses)


async def _changed(rng: Random, service: Any, context_id: str, kind: float) -> Any:
    if kind < 0.6:
        ids = [
            f"id-{rng.randint(1, 500)}" if rng.random() < 0.3 else None
            for _ in range(rng.choice((1, 2, 9)))
        ]
        messages = [
            message(f"{rng.getrandbits(40)} " * rng.choice((1, 3, 60)), id=each) for each in ids
        ]
        return await service.appends.append(context_id, Append(messages, create=True, batch=True))
    if kind < 0.7:
        spec = PolicyChoice("last_n", {"limit": rng.randint(1, 12)})
        is_created, view = await service.writes.put_context(
            context_id, PutContext(policy=spec, token_budget=rng.randint(500, 3000))
        )
        return is_created, view.version, view.revision
    if kind < 0.8:
        return await service.writes.pin(context_id, rng.randint(1, 60), rng.random() < 0.7)
    if kind < 0.9:
        return await service.compactions.compact(context_id, Compact(rebuild=True))
    if kind < 0.98:
        first = rng.randint(1, 60)
        return await service.compactions.compact(
            context_id,
            Compact([message("in short", "assistant")], covers=(first, first + rng.randint(0, 9))),
        )
    return await service.writes.purge_context(context_id)


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("seed", range(8))
def test_h6_a_trimmed_history_reads_like_an_untrimmed_one(
    dsn: str, tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Random histories and random pages, on a node that keeps few messages and on one that keeps
    all."""
    rng = Random(seed)
    monkeypatch.setattr(node_history, "ROWS_PER_READ", rng.choice((3, 10, 100)))
    clock = SharedClock()

    async def check() -> None:
        whole = life(tmp_path / "whole")
        whole.clock = clock
        await whole.start()
        async with archived_node(
            tmp_path / "trimmed",
            dsn,
            tail_keep=rng.choice((0, 2, 7)),
            clock=clock,
            cache_bytes=rng.choice((0, 2_000, 1 << 20)),
        ) as trimmed:
            services = [whole.service, trimmed.service]
            for turn in range(120):
                clock.now_ms += 1
                await change(rng, services)
                if turn % 15 == 14:
                    await trimmed.archived()
                    await _forget(rng, trimmed.life)
                    for context_id in TALKS:
                        state = rng.getstate()
                        expected = await read_everything(services[0], rng, context_id)
                        rng.setstate(state)
                        for left, right in zip(
                            await read_everything(services[1], rng, context_id),
                            expected,
                            strict=True,
                        ):
                            assert left == right
            assert any(trimmed.trimmed_seq(context_id) for context_id in TALKS)
            assert trimmed.cold.reads
        await whole.stop()

    run(check())


async def _forget(rng: Random, one: NodeLife) -> None:
    await one.flush_all()
    if rng.random() < 0.5:
        one.forget_all()


async def filled(node: ArchivedNode, count: int = 30) -> None:
    """Create a context of `count` messages. All are archived; the node keeps only the newest."""
    await node.service.writes.put_context(
        "talk", PutContext(policy=PolicyChoice("last_n", {"limit": 2}))
    )
    for number in range(1, count + 1):
        await append(node.service, "talk", f"message {number}")
    await node.archived()
    await node.life.flush_all()


@pytest.mark.slow
def test_without_postgres_only_reads_of_trimmed_messages_are_refused(
    own: PostgresServer, tmp_path: Path
) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, own.dsn, tail_keep=5, cache_bytes=0) as node:
            await filled(node)
            own.stop()
            for cold in (
                node.service.reads.page("talk", 1, 10, False),
                node.service.reads.tail("talk", 0, 10),
                node.service.reads.page("talk", 26, 9, True),
            ):
                with pytest.raises(
                    ArchiveUnavailable, match="in the archive, which cannot be read now"
                ) as error:
                    await cold
                assert error.value.details["first_seq"] <= 25
                assert own.dsn not in error.value.message
            assert len((await node.service.reads.page("talk", 26, 10, False)).messages) == 5
            assert (await node.service.windows.window("talk", ReadWindow())).body
            assert (await append(node.service, "talk", "more")).first_seq == 31
            with pytest.raises(ArchiveUnavailable):
                await node.service.writes.pin("talk", 3, True)
            # The window already holds this message, so the archive is not needed.
            await node.service.writes.pin("talk", 30, True)
            subscription = await node.service.streams.subscribe("talk", 0)
            with pytest.raises(ArchiveUnavailable):
                await subscription.next(20.0)
            subscription.close()
            own.start()
            async with asyncio.timeout(30):
                while True:
                    try:
                        page = await node.service.reads.page("talk", 1, 100, False)
                        break
                    except ArchiveUnavailable:
                        await asyncio.sleep(0.1)
            assert len(page.messages) == 31
            await node.archived()

    run(check())


def test_a_stream_has_all_trimmed_messages_also_if_a_patch_has_made_one_smaller(
    dsn: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscriptions, "BYTES_PER_PULL", 4_000)

    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=5, cache_bytes=0) as node:
            large = message(metadata={"draft": "x" * 5_000})
            await node.service.appends.append("talk", Append([large], create=True))
            await filled(node, 29)
            await node.service.writes.patch_message_metadata(
                "talk", 1, PatchMetadata({"draft": None})
            )
            frames = await replay(node.service, "talk", 0)
            assert [seq for seq, _ in frames] == list(range(1, 31))

    run(check())


@pytest.mark.slow
def test_a_missing_message_is_an_error_never_a_shorter_history(dsn: str, tmp_path: Path) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=5, cache_bytes=0) as node:
            await filled(node)
            await archive_rows.query(dsn, "DELETE FROM contextstore.messages WHERE seq = 12")
            with pytest.raises(ArchiveUnavailable, match="hole"):
                await node.service.reads.page("talk", 1, 30, False)
            with pytest.raises(ArchiveUnavailable, match="hole"):
                [chunk async for chunk in node.service.reads.export("talk")]
            assert len((await node.service.reads.page("talk", 1, 11, False)).messages) == 11

    run(check())


@pytest.mark.slow
def test_a_node_without_archive_settings_names_them(dsn: str, tmp_path: Path) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=5) as node:
            await filled(node)
        bare = life(tmp_path)
        await bare.start()
        with pytest.raises(ArchiveUnavailable, match="start it with the archive's settings"):
            await bare.service.reads.page("talk", 1, 30, False)
        assert len((await bare.service.reads.page("talk", 26, 10, False)).messages) == 5
        await bare.stop()

    run(check())


@pytest.mark.slow
def test_archived_messages_are_cached_until_a_purge(dsn: str, tmp_path: Path) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=5) as node:
            await filled(node)
            first = await node.service.reads.page("talk", 1, 20, False)
            reads = node.cold.reads
            assert await node.service.reads.page("talk", 1, 20, False) == first
            assert (await node.service.reads.page("talk", 20, 20, True)).messages == first.messages[
                ::-1
            ]
            assert node.cold.reads == reads
            await node.service.writes.purge_context("talk")
            assert node.cold._cache.currsize == 0
            await filled(node)
            assert (await node.service.reads.page("talk", 1, 20, False)).messages != first.messages

    run(check())


@pytest.mark.slow
def test_a_lower_limit_trims_messages_that_were_archived_before(dsn: str, tmp_path: Path) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=None) as node:
            await filled(node)
            assert node.trimmed_seq("talk") == 0
        async with archived_node(tmp_path, dsn, tail_keep=5) as node:
            await node.archived()
            assert node.trimmed_seq("talk") == 25
            stored = node.life.node.shards.replica_for("talk")
            await stored.flusher.stored()
            context = stored.context("talk")
            assert context is not None
            assert len(stored.store.page(context.ordinal, 1, 30, 30)) == 5
            assert len((await node.service.reads.page("talk", 1, 30, False)).messages) == 30

    run(check())


@pytest.mark.slow
def test_clients_learn_which_messages_cannot_be_read(own: PostgresServer, tmp_path: Path) -> None:
    words = ("--archive-flush-s", "0.05", "--archive-tail-keep", "2")
    with running_node(tmp_path / "data", *words, CONTEXTSTORE_ARCHIVE_POSTGRES=own.dsn) as node:
        url = f"{node.url}/v1/contexts/talk"
        assert (
            call(url, "PUT", {"policy": {"strategy": "last_n", "config": {"limit": 2}}})[0] == 201
        )
        for number in range(20):
            assert (
                call(
                    f"{url}/messages",
                    "POST",
                    {"messages": [{"role": "user", "content": f"message {number}"}]},
                )[0]
                == 201
            )
        wait_until(
            lambda: metric(node, "archive_trimmed_messages_total") == 18, "everything to be trimmed"
        )
        whole = history(node, "talk")
        assert whole == archived(own.dsn, "talk")
        # A restart empties the cache. After a kill, the log would bring the messages back.
        node.stop()
        own.stop()
    with running_node(tmp_path / "data", *words, CONTEXTSTORE_ARCHIVE_POSTGRES=own.dsn) as node:
        url = f"{node.url}/v1/contexts/talk"
        for path in ("messages?from_seq=1", "tail?limit=5", "export"):
            with pytest.raises(urllib.error.HTTPError) as error:
                urllib.request.urlopen(f"{url}/{path}", timeout=30)
            with error.value:
                problem = json.loads(error.value.read())
            assert (error.value.code, problem["error"]) == (503, "archive_unavailable")
            assert int(error.value.headers["Retry-After"]) >= 1
            assert "the window and writes still work" in problem["message"]
            assert problem["details"]["last_seq"] <= 20
        assert call(f"{url}/messages?from_seq=19")[0] == 200
        assert call(f"{url}/context")[0] == 200
        assert (
            call(f"{url}/messages", "POST", {"messages": [{"role": "user", "content": "more"}]})[0]
            == 201
        )
        own.start()
        wait_until(
            lambda: call(f"{url}/messages?from_seq=1")[0] == 200, "Postgres to be read again", 30.0
        )
        assert history(node, "talk")[:20] == whole


@pytest.mark.slow
def test_a_shard_that_leaves_the_node_during_a_read_is_unavailable(
    dsn: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=5) as node:
            await filled(node)
            replica = node.life.node.shards.replica_for("talk")
            read = node.cold.read

            async def leave(*arguments: Any, **named: Any) -> Any:
                found = await read(*arguments, **named)
                replica.fail("This shard moves; try again shortly.")
                replica.store.close()
                return found

            monkeypatch.setattr(node.cold, "read", leave)
            with pytest.raises(Unavailable, match="This shard moves"):
                await node.service.reads.page("talk", 1, 30, False)
            with pytest.raises(Unavailable, match="This shard moves"):
                [chunk async for chunk in node.service.reads.export("talk")]

    run(check())


@pytest.mark.slow
def test_h6_a_branch_returns_from_the_archive(dsn: str, tmp_path: Path) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=5) as node:
            service = node.service
            await append(service, "talk", "question", "answer")
            await service.appends.append("talk", Append([message("edited")], parent=0))
            await filled(node)

            await service.writes.switch_branch("talk", ChooseBranch("through", 1))

            window = await service.windows.window("talk", ReadWindow())
            assert b"answer" in (window.body or b"") and b"edited" not in (window.body or b"")
            assert (await service.reads.page("talk", 1, 9, False)).siblings == {1: [1, 3]}

    run(check())
