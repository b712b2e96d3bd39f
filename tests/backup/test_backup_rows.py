"""A backup has exactly the rows of the cluster, and sends only those that are new."""

import asyncio
import random
import shutil
from contextlib import suppress
from pathlib import Path

import apsw
import pytest

from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.jobs.backup import creation, layers, pages
from context_node.jobs.backup.catalog import list_entries
from context_node.jobs.backup.creation import Creation
from context_node.jobs.backup.errors import BackupFailed
from context_node.jobs.backup.layers import read_policies
from context_node.jobs.backup.pages import ArchivedQuery, Query, RowsQuery
from context_node.state.api.errors import ApiError
from context_node.state.api.requests import Append, Fork, PutContext, PutPolicy
from context_node.state.shard.cluster_state import ClusterState
from context_node.storage.databases.packing import unpack
from context_node.storage.databases.rows import MachineRecord
from context_node.storage.databases.tables import SCHEMA
from support.api.service_calls import append, message
from support.archive.archived_nodes import archived_node
from support.archive.postgres import postgres_server
from support.backups.backed_up_nodes import (
    NodeSource,
    back_up,
    backup_rows,
    in_memory,
    node_rows,
    noise,
    whole_contexts,
)
from support.disks.backed_up_tables import COPIED_COLUMNS, DERIVED_TABLES
from support.fault_runs.node_lives import RANDOM_IDS, random_write
from support.machine.effort import EFFORT
from support.nodes.in_process import NodeLife, life

SEEDS = range(max(2, round(20 * EFFORT)))
IDS = (*RANDOM_IDS, "fork-0", "fork-1", "fork-2")


async def any_write(node: NodeLife, rng: random.Random) -> None:
    """`random_write`, and also forks, message ids and open messages."""
    service, one, other = node.service, rng.choice(IDS), rng.choice(IDS)
    grown = message(
        noise(200), "assistant", id=f"m{last_seq(node, one) + rng.randint(0, 1)}", open=True
    )
    named = [message(id=f"n{rng.random()}") for _ in range(rng.randint(2, 12))]
    moves = [
        *[lambda: random_write(service, rng)] * 6,
        *[lambda: service.appends.append(one, Append([grown]))] * 3,
        lambda: service.appends.append(one, Append(named, batch=True, key=f"k{rng.random()}")),
        lambda: service.forks.fork_context(one, Fork(), other),
        lambda: service.forks.fork_context(one, Fork(rng.randint(0, 5)), other),
        lambda: service.writes.purge_context(one),
    ]
    with suppress(ApiError):
        await rng.choice(moves)()


def last_seq(node: NodeLife, context_id: str) -> int:
    context = node.node.shards.replica_for(context_id).context(context_id)
    return 0 if context is None else context.meta.last_seq


def test_a_backup_knows_every_table_and_column_of_the_state() -> None:
    """If this fails, add the new data to `backup/pages.py` and to the restore."""
    database = apsw.Connection(":memory:")
    database.execute(SCHEMA)
    tables = database.execute("SELECT name FROM sqlite_schema WHERE type='table'").get
    columns = {
        table: set(database.execute("SELECT name FROM pragma_table_info(?)", (table,)).get)
        for table in tables
        if table not in DERIVED_TABLES
    }

    assert columns == {table: set(names) for table, names in COPIED_COLUMNS.items()}
    # The state outside the tables belongs to the cluster, not to its users.
    assert set(MachineRecord.__struct_fields__) == {
        *("next_ordinal", "cluster", "erasures", "erased_messages", "restore", "uploads"),
        *("archive_id", "archive_epoch", "has_trimmed", "retention", "keys_since_ms"),
        *("reached_ms", "withdrawals", "withdrawn_index", "withdrawn_indexes", "reports"),
        *("fork_tasks", "saved_erasures"),
    }
    assert ClusterState.__struct_fields__ == (
        "nodes",
        "epoch",
        "factor",
        "level",
        "last_backup",
        "lineage",
    )


@pytest.mark.sampled
@pytest.mark.generated
@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("seed", SEEDS)
async def test_b1_every_backup_of_a_series_has_the_rows_of_its_time(
    node: NodeLife, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(layers, "LAYERS_MAX", 3)
    await node.restart(idempotency_keys_max=4)
    rng, destination, made = random.Random(seed), in_memory(), []

    async def fail_at_times(_query: Query) -> None:
        if rng.random() < 0.1:
            raise BackupFailed("the node is gone")

    for _ in range(12):
        for _ in range(rng.choice((0, 3, 30))):
            await any_write(node, rng)
        with suppress(BackupFailed):
            before = rng.choice((None, None, fail_at_times))
            manifest = await back_up(node.service, destination, before, object_bytes=1500)
            made.append((manifest, await node_rows(node)))

    for manifest, rows in made:
        assert await backup_rows(destination, manifest) == rows
        assert len(manifest.shards[0].layers) <= 3
        contexts = whole_contexts(rows).values()
        assert manifest.contexts == len(contexts)
        assert manifest.messages == sum(len(one.messages) for one in contexts)


@pytest.mark.generated
@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.slow
async def test_b1_under_writes_each_context_is_that_of_one_moment(
    node: NodeLife, seed: int
) -> None:
    rng, destination, moments = random.Random(seed), in_memory(), []

    async def write(_query: Query) -> None:
        await any_write(node, rng)
        moments.append(whole_contexts(await node_rows(node)))

    for _ in range(6):
        for _ in range(15):
            await any_write(node, rng)
        moments[:] = [whole_contexts(await node_rows(node))]
        manifest = await back_up(node.service, destination, write, object_bytes=1500)

        found = whole_contexts(await backup_rows(destination, manifest))
        for context_id in IDS:
            assert found.get(context_id) in [moment.get(context_id) for moment in moments]
    last = await back_up(node.service, destination)
    assert await backup_rows(destination, last) == await node_rows(node)


@pytest.mark.slow
async def test_only_new_rows_are_read_and_sent(node: NodeLife) -> None:
    destination = in_memory()
    for number in range(100):
        await append(node.service, f"c{number}", *(noise(1000) for _ in range(10)))
    first = await back_up(node.service, destination)
    for number in range(0, 100, 20):
        await append(node.service, f"c{number}", noise(1000))

    source = NodeSource(node.service)
    second = await Creation(destination, source, await node.service.backups.backup_origin()).run()

    assert first.sent_bytes > 500_000
    assert second.sent_bytes < 5 * 1000 and source.read_bytes < 10_000
    assert (await back_up(node.service, destination)).sent_bytes == 0
    assert (await back_up(node.service, destination, is_full=True)).sent_bytes > 500_000


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True])
async def test_a_backup_that_failed_or_was_killed_is_continued(
    node: NodeLife, monkeypatch: pytest.MonkeyPatch, is_killed: bool
) -> None:
    monkeypatch.setattr(pages, "PAGE_BYTES", 7000)
    monkeypatch.setattr(creation, "PROGRESS_S", 0.0)
    destination, stopped, may_fail = in_memory(), asyncio.Event(), asyncio.Event()
    for number in range(5):
        await append(node.service, f"c{number}", *(noise(1000) for _ in range(40)))

    async def stop_late(query: Query) -> None:
        want = query.wants[0] if isinstance(query, RowsQuery) else None
        if want and want.ordinal == 5 and want.remainder and want.remainder.seq > 25:
            stopped.set()
            await may_fail.wait()
            raise BackupFailed("the node is gone")

    first = asyncio.create_task(back_up(node.service, destination, stop_late, object_bytes=5000))
    await stopped.wait()
    if not is_killed:
        may_fail.set()
        await asyncio.wait([first])
    void: list[int] = []
    while void != [5]:
        void = (await list_entries(destination))[0].manifest.shards[0].void
    manifest = await back_up(node.service, destination)

    assert manifest.sent_bytes < manifest.bytes / 3
    assert await backup_rows(destination, manifest) == await node_rows(node)
    may_fail.set()
    with pytest.raises(BackupFailed, match="the node is gone"):
        await first


async def test_a_directory_from_a_volume_snapshot_is_not_taken_for_unchanged(
    node: NodeLife, tmp_path: Path
) -> None:
    destination, directory = in_memory(), node.options.data_dir
    await append(node.service, "c", "one")
    await node.stop()
    shutil.copytree(directory, tmp_path / "snapshot")
    await node.start()
    await append(node.service, "c", "lost")
    await append(node.service, "d", "lost")
    await back_up(node.service, destination)
    await node.restart(data_dir=str(tmp_path / "snapshot"))
    for context_id in ("c", "d", "c", "d"):
        await append(node.service, context_id)

    manifest = await back_up(node.service, destination)

    assert await backup_rows(destination, manifest) == await node_rows(node)


async def test_a_backup_has_the_named_policies(tmp_path: Path) -> None:
    node, destination = await life(tmp_path, shards=4).start(), in_memory()
    await node.service.policies.put_policy("short", PutPolicy("last_n", {"limit": 3}))
    await node.service.writes.put_context("c", PutContext())

    policies = await read_policies(destination, await back_up(node.service, destination))

    assert policies.system == node.engine.replicas[SYSTEM_SHARD].store.policies() != []
    assert [[row.name for row in copies] for copies in policies.shards] == [["short"]] * 4
    await node.stop()


@pytest.mark.slow
async def test_b1_trimmed_messages_come_from_the_archive_and_only_once(tmp_path: Path) -> None:
    destination, queries = in_memory(), []

    async def note(query: Query) -> None:
        queries.append(query)

    with postgres_server() as server:
        async with archived_node(tmp_path, server.dsn, tail_keep=3) as node:
            await node.service.writes.put_context("c", PutContext(token_budget=200))
            await node.service.appends.append("c", Append([message("rules", "system")]))
            await append(node.service, "c", *(f"text {number}" for number in range(250)))
            await node.archived()
            assert len((await node_rows(node.life)).popitem()[1].messages) < 100
            await back_up(node.life.service, destination)
            await append(node.service, "c")

            manifest = await back_up(node.life.service, destination, note)

            bodies = (await node.service.reads.page("c", 1, 1000, False)).messages
    (rows,) = (await backup_rows(destination, manifest)).values()
    assert [unpack(packed)[0] for packed in rows.messages.values()] == list(map(bytes, bodies))
    assert len(bodies) == 252
    assert not any(isinstance(query, ArchivedQuery) for query in queries)
