"""A backup is restored into an empty node with any number of shards, and equals its origin."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from context_node.jobs.backup.catalog import list_entries, manifest_path, newest_of_clusters
from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.format import Manifest
from context_node.jobs.backup.resharding import plan_restore, restore_id
from context_node.service.answers.live import drafts
from context_node.service.transfer import backups
from context_node.state.api.errors import Unavailable, Unprocessable
from context_node.state.api.requests import (
    Append,
    PolicyChoice,
    PutContext,
    PutPolicy,
    ReadWindow,
)
from context_node.state.shard.audit import Actor
from context_node.state.shard.loads import EndRestore, LoadPart
from support.api.service_calls import append, list_ids, message
from support.backups.backed_up_nodes import back_up
from support.backups.restored_nodes import (
    SetClock,
    comparable,
    folder,
    random_step,
    restore,
    visible,
)
from support.machine.effort import EFFORT
from support.machine.waiting import until
from support.nodes.in_process import BY_HAND, EAGER, NodeLife, life, run


@dataclass
class Pair:
    """A node with its backups, and an empty one. Both have the same clock."""

    old: NodeLife
    new: NodeLife
    destination: Destination
    clock: SetClock

    async def back_up(self) -> Manifest:
        return await back_up(self.old.service, self.destination)

    async def move(self, part_bytes: int = 2_000) -> Manifest:
        manifest = await self.back_up()
        await restore(self.new.service, self.destination, manifest, part_bytes)
        return manifest


@asynccontextmanager
async def pair(path: Path, old: int = 1, new: int = 2, **options: object) -> AsyncIterator[Pair]:
    clock = SetClock()
    nodes = life(path / "old", shards=old), life(path / "new", shards=new, **options)
    for node in nodes:
        node.clock = clock
        await node.start()
    yield Pair(*nodes, folder(path / "backups"), clock)
    for node in nodes:
        await node.stop()


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.generated
@pytest.mark.parametrize("seed", range(max(1, round(10 * EFFORT))))
def test_b3_a_restored_node_equals_its_origin_and_goes_on_alike(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drafts, "TICK_S", 1e6)  # Each node would end silent turns in its own time.
    old, new = ((1, 3), (3, 2), (2, 2), (4, 1), (2, 5))[seed % 5]

    async def check() -> None:
        async with pair(tmp_path, old, new, maintenance=(EAGER, BY_HAND)[seed % 2]) as both:
            for step in range(200):
                both.clock.now_ms += 10
                await random_step(both.old.service, 1_000 * seed + step)
                if step == 120:
                    await both.back_up()  # the last one has two layers
            await both.move()
            await both.new.restart(hard=True)
            assert await visible(both.new.service) == await visible(both.old.service)

            for step in range(200, 280):
                both.clock.now_ms += 10
                results = [
                    comparable(await random_step(node.service, 1_000 * seed + step))
                    for node in (both.old, both.new)
                ]
                assert results[0] == results[1], step
            assert await visible(both.new.service) == await visible(both.old.service)

    run(check())


@pytest.mark.slow
def test_b3_no_client_is_served_until_the_restore_is_complete(tmp_path: Path) -> None:
    async def check() -> None:
        async with pair(tmp_path, new=1) as both:
            for name in ("first", "second"):
                await append(both.old.service, name, *(f"text {at}" for at in range(50)))
            manifest = await both.back_up()
            plan = await plan_restore(both.destination, manifest, 1)
            await both.new.service.backups.begin_restore(restore_id(manifest), plan.policies)
            *parts, last = [part async for _, part in plan.parts(1)]
            for part in parts:
                await both.new.service.backups.restore_part(0, part)
                await both.new.restart(hard=True)
                new = both.new.service
                calls = (
                    new.reads.get_context("first"),
                    new.windows.window("second", ReadWindow()),
                    append(new, "second", create=False),
                    append(new, "third"),
                    new.writes.purge_context("first"),
                    list_ids(new),
                    back_up(new, both.destination),
                )
                for result in await asyncio.gather(*calls, return_exceptions=True):
                    assert isinstance(result, Unavailable), result
            await both.new.service.backups.restore_part(0, last)
            assert await visible(both.new.service) == await visible(both.old.service)

    run(check())


@pytest.mark.slow
def test_b3_a_cancelled_restore_leaves_nothing_and_erases_nothing_of_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backups, "REMOVED_AT_ONCE", 2)

    async def check() -> None:
        async with pair(tmp_path) as both:
            for number in range(12):
                await append(both.old.service, f"chat-{number}", "Hello")
            manifest, restores = await both.back_up(), both.new.service.backups
            plan = await plan_restore(both.destination, manifest, 2)
            await restores.begin_restore(restore_id(manifest), plan.policies)
            *parts, last = [each async for each in plan.parts()]
            for shard, part in parts:  # One of the shards is complete afterwards.
                await restores.restore_part(shard, part)

            found = await restores.cancel_restore(Actor(cause="restore"))
            with pytest.raises(Unprocessable):
                await restores.restore_part(*last)
            await both.new.restart(hard=True)
            new = both.new.service
            while any(shard.is_running for shard in found.shards):
                found = await new.backups.cancel_restore(Actor(cause="restore"))

            assert await list_ids(new) == []
            assert not any(one.store.query("SELECT * FROM audit") for one in both.new.replicas)
            await restore(new, both.destination, manifest)
            await new.backups.cancel_restore(Actor(cause="restore"))
            assert await visible(new) == await visible(both.old.service)

    run(check())


def test_a_restored_cluster_continues_its_origin_until_that_makes_another_backup(
    tmp_path: Path,
) -> None:
    async def check() -> None:
        async with pair(tmp_path) as both:

            async def newest() -> list[Manifest]:
                both.clock.now_ms += 2_000
                return newest_of_clusters(await list_entries(both.destination))

            await append(both.old.service, "chat", "Hello")
            first = await both.move()
            assert await newest() == [first]
            second = await back_up(both.new.service, both.destination)
            assert await newest() == [second]
            third = await both.back_up()
            assert await newest() == [second, third]

    run(check())


def test_a_cluster_continues_its_origin_after_the_restored_backup_is_removed(
    tmp_path: Path,
) -> None:
    async def check() -> None:
        async with pair(tmp_path) as both:
            await append(both.old.service, "chat", "Hello")
            await both.back_up()
            both.clock.now_ms += 2_000
            restored = await both.move()
            both.clock.now_ms += 2_000
            own = await back_up(both.new.service, both.destination)

            await both.destination.delete(manifest_path(restored.id))

            assert newest_of_clusters(await list_entries(both.destination)) == [own]

    run(check())


def test_a_replica_stores_the_restored_rows_before_it_applies_a_write(tmp_path: Path) -> None:
    async def check() -> None:
        async with pair(tmp_path, new=1, maintenance=BY_HAND) as both:
            await append(both.old.service, "chat", "a")
            manifest, new = await both.back_up(), both.new.service
            plan = await plan_restore(both.destination, manifest, 1)
            await new.backups.begin_restore(restore_id(manifest), [])
            rows, _ = [part async for _, part in plan.parts()]
            await new.backups.restore_part(0, rows)

            # As a follower whose checkpoint runs when the last entry arrives.
            replica = both.new.engine.replicas[0]
            async with replica.flusher.lock:
                ending = replica.propose(EndRestore(0, rows.name, 1))
                await until(lambda: bool(replica.deferred), "the entry to be committed")
                assert not ending.done()
            await ending
            assert (await append(new, "chat", "b")).first_seq == 2

    run(check())


def test_b3_a_repeat_changes_nothing_and_other_data_is_refused(tmp_path: Path) -> None:
    async def check() -> None:
        async with pair(tmp_path) as both:
            old, new = both.old.service, both.new.service
            await old.policies.put_policy("p", PutPolicy("last_n"))
            for name in ("kept", "purged"):
                await append(old, name, "a")
            await append(new, "other")
            with pytest.raises(Unprocessable, match="has other contexts"):
                await both.move()
            assert (await list_ids(new), await new.policies.list_policies()) == (["other"], [])

            await new.writes.purge_context("other")
            manifest = await both.move()
            await append(new, "kept", "b")
            await new.writes.purge_context("purged")
            await new.policies.delete_policy("p")
            before = await visible(new)
            await restore(new, both.destination, manifest)
            with pytest.raises(Unprocessable, match="has other contexts"):
                await both.move()
            assert await visible(new) == before

    run(check())


def test_policies_of_the_empty_cluster_stay_and_contexts_follow_them(tmp_path: Path) -> None:
    def policy(text: bytes) -> PutPolicy:
        return PutPolicy("last_n", instructions=b'"%b"' % text)

    async def check() -> None:
        async with pair(tmp_path) as both:
            old, new = both.old.service, both.new.service
            for name in ("same", "differs", "deleted"):
                for text in (b"First.", b"Second."):
                    await old.policies.put_policy(name, policy(text))
                await old.writes.put_context(name, PutContext(policy=PolicyChoice(ref=name)))
                await append(old, name, "a")
            for name, text in (("same", b"Second."), ("differs", b"Own."), ("deleted", b"Own.")):
                await new.policies.put_policy(name, policy(text))
            await new.policies.delete_policy("deleted")

            await both.move()

            assert await new.policies.get_policy("same") == await old.policies.get_policy("same")
            for name, text in (("same", b"Second."), ("differs", b"Own."), ("deleted", b"Second.")):
                await append(new, name, "b")
                window = await new.windows.window(name, ReadWindow(format="openai"))
                assert text in b"".join(window.pieces), name

    run(check())


def test_times_and_incarnations_never_go_back(tmp_path: Path) -> None:
    async def check() -> None:
        async with pair(tmp_path, new=1) as both:
            old, new = both.old.service, both.new.service
            await append(old, "chat", "a")
            before = await old.reads.get_context("chat")
            manifest = await both.back_up()
            both.clock.now_ms -= 3_600_000

            await restore(new, both.destination, manifest)

            await append(new, "chat", "b")
            restored = await new.reads.get_context("chat")
            assert restored.updated_at >= before.updated_at
            await new.writes.purge_context("chat")
            await append(new, "chat", "c")
            views = before, restored, await new.reads.get_context("chat")
            incarnations = [int(view.incarnation) for view in views]
            assert incarnations == sorted(set(incarnations))

    run(check())


@pytest.mark.slow
def test_s2_a_part_is_limited_by_the_size_of_its_unpacked_messages(tmp_path: Path) -> None:
    async def check() -> None:
        async with pair(tmp_path, new=1) as both:
            for _ in range(5):  # They take a few hundred bytes when packed.
                large = message("word " * 180_000, token_count=1)
                await both.old.service.appends.append("c", Append([large], create=True))
            manifest, backups = await both.back_up(), both.new.service.backups
            plan = await plan_restore(both.destination, manifest, 1)
            first, second, _ = [part async for _, part in plan.parts()]
            await backups.begin_restore(restore_id(manifest), plan.policies)

            whole = LoadPart(first.name, 1, first.batches + second.batches)
            with pytest.raises(Unprocessable) as error:
                await backups.restore_part(0, whole)
            assert error.value.details["why"] == "the part is too large"

            await restore(both.new.service, both.destination, manifest)
            assert await visible(both.new.service) == await visible(both.old.service)

    run(check())


def test_s2_the_shards_of_a_node_share_one_copy_of_a_policy(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path, shards=3).start()
        await node.service.policies.put_policy("p", PutPolicy("last_n", instructions=b'"Hello."'))
        await node.restart()
        records = [
            one.machine.policies["p"].record for one in node.service.policies.shards.replicas()
        ]
        assert len(records) >= 3 and len({id(record) for record in records}) == 1
        await node.stop()

    run(check())
