"""A backup from the data directories that have survived."""

import json
from base64 import b64decode
from contextlib import closing
from pathlib import Path

import pytest

from context_node.cli.backup.creation import FileSource
from context_node.cluster.replication.replica import Replica
from context_node.control.placement.shard_ids import shard_for
from context_node.jobs.backup.creation import Creation
from context_node.jobs.backup.errors import BackupRefused
from context_node.jobs.backup.offline.repair import LOST_FILE_TEXT, LOST_TEXT, Repair
from context_node.jobs.backup.offline.survivors import open_survivors
from context_node.jobs.backup.pages import Origin
from context_node.raft import ConfState
from context_node.state.api.requests import Append, Fork, PatchMetadata, PutContext, PutPolicy
from context_node.state.shard.accounts import Counts, UsageRow
from context_node.state.shard.commands import (
    NEWEST_RULES,
    Archived,
    NoteArchived,
    PatchMetadataCommand,
    StoredMessage,
)
from context_node.state.shard.context import rowid
from context_node.storage.databases.snapshots import remove_database
from context_node.storage.databases.state_store import StateStore
from context_node.storage.disk import REAL_DISK
from context_node.storage.sqlite import PAGE_BYTES, connect
from support.api.service_calls import append, history, list_ids, message, message_texts
from support.backups.restored_nodes import folder, random_step, restore, visible
from support.disks.backed_up_tables import COPIED_COLUMNS
from support.disks.damage import change_text
from support.disks.stored_text import packed_rows
from support.files.stored_files import attach, content, digest
from support.machine.effort import EFFORT
from support.machine.waiting import until
from support.media import png
from support.nodes.clusters import TestCluster
from support.nodes.in_process import BY_HAND, EAGER, NodeLife, http_api, life, run, served


async def rescued(path: Path, *directories: Path) -> tuple[NodeLife, list[str]]:
    """A new node in `path` with the data of these directories, and the backup's warnings."""

    def files() -> dict[Path, bytes]:
        found = [file for one in directories for file in one.rglob("*") if file.is_file()]
        return {file: file.read_bytes() for file in found}

    before = files()
    (path / "scratch").mkdir(parents=True)
    destination = folder(path / "backups")
    with open_survivors(directories, path / "scratch") as survivors:
        source = FileSource({shard: await survivors.recover(shard) for shard in survivors.groups})
        origin = Origin(survivors.cluster_id, survivors.shards, 0)
        manifest = await Creation(destination, source, origin, warnings=survivors.warnings()).run()
    assert files() == before
    node = await life(path / "data", shards=3).start()
    await restore(node.service, destination, manifest)
    return node, manifest.warnings


@pytest.mark.slow
@pytest.mark.parametrize("maintenance", [BY_HAND, EAGER], ids=["only the log", "log and state"])
def test_the_directory_of_a_killed_node_has_all_its_writes(tmp_path: Path, maintenance) -> None:
    async def check() -> None:
        old = await life(tmp_path / "old", shards=2, maintenance=maintenance).start()
        for step in range(60):
            await random_step(old.service, step)
        for number in range(5):  # A list would flush these.
            await append(old.service, "last", f"text {number}")
        with pytest.raises(BackupRefused, match="Stop it first"):
            await rescued(tmp_path / "early", tmp_path / "old")
        await old.kill()

        new, warnings = await rescued(tmp_path / "new", tmp_path / "old")

        await old.start()
        assert (await visible(new.service), warnings) == (await visible(old.service), [])
        await old.stop()
        await new.stop()

    run(check())


def has_stored_three_voters(replica: Replica) -> bool:
    """A change of members that is only in the log makes any survivors too few."""
    members = ConfState.decode(replica.store.applied().conf_state)
    return len(members.voters) == 3 and not members.joint


@pytest.mark.slow
def test_the_newest_replica_counts_also_with_entries_that_are_not_committed(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(3)
        replicas = [replica for node in cluster.alive for replica in node.replicas]
        await until(lambda: all(map(has_stored_three_voters, replicas)), "the voters to be stored")
        await cluster.append("chat", "on three")
        leader = await cluster.leader(0)
        behind, other = (node for node in cluster.alive if node is not leader)
        await until(lambda: behind.engine.replicas[0].context("chat"), "the message to arrive")
        await behind.kill()
        await append(leader.service, "chat", "on two")
        await other.kill()
        replica = leader.engine.replicas[0]
        pending = replica.propose(PatchMetadataCommand("chat", 0, NEWEST_RULES, b'{"on":"one"}'))
        await leader.engine.settled()
        await leader.kill()
        assert pending.exception() is not None
        old, newest = (node.options.data_dir for node in (behind, leader))

        new, warnings = await rescued(tmp_path / "one", old)
        assert message_texts(await history(new.service, "chat")) == ["on three"]
        assert "replicas of shard 0 survived: their newest acknowledged" in warnings[0]
        await new.stop()

        new, warnings = await rescued(tmp_path / "two", old, newest)
        assert message_texts(await history(new.service, "chat")) == ["on three", "on two"]
        assert ((await new.service.reads.get_context("chat")).metadata, warnings) == (
            {"on": "one"},
            [],
        )
        await new.stop()

    run(check())


@pytest.mark.slow
def test_a_shard_without_a_replica_is_named_and_the_others_are_restored(tmp_path: Path) -> None:
    async def check() -> None:
        old = await life(tmp_path / "old", shards=4).start()
        names = [f"chat-{number}" for number in range(10)]
        for name in names:
            await append(old.service, name)
        await old.stop()
        next((tmp_path / "old").glob("state/00003-*.db")).unlink()

        new, (warning,) = await rescued(tmp_path / "new", tmp_path / "old")

        assert await list_ids(new.service) == [one for one in names if shard_for(one, 4) != 3]
        assert "No usable replica of shard 3" in warning
        await new.stop()

    run(check())


async def test_the_repair_of_an_intact_state_keeps_all_that_a_backup_has(tmp_path: Path) -> None:
    """A new table fails here until the test fills it and the repair copies it."""
    node = await life(tmp_path / "old", shards=1).start()
    await node.service.policies.put_policy("short", PutPolicy("last_n"))
    await node.service.writes.put_context("chat", PutContext(instructions=b'"Be brief."'))
    await node.service.appends.append("chat", Append([message(id="m")], key="k"))
    await attach(node, "chat", content(0.5))
    await node.service.writes.patch_message_metadata("chat", 1, PatchMetadata({"rating": "up"}))
    await node.service.forks.fork_context("chat", Fork(), "fork")
    used = UsageRow(1, 1, "", "", "acme", 7, "model", Counts(answers=1))
    await node.service.account_sums.restore_usage(0, [used], clears=False)
    path = node.engine.replicas[0].store.path
    await node.stop()

    def rows(store: StateStore) -> dict[str, list[object]]:
        with closing(connect(store.path, REAL_DISK)) as database:
            return {name: [*database.execute(f"SELECT * FROM {name}")] for name in COPIED_COLUMNS}

    with closing(StateStore(path, 0)) as old:
        repair = Repair(old, None)
        with closing(await repair.write(str(tmp_path / "new.db"))) as new:
            assert [name for name, found in rows(old).items() if not found] == []
            assert (rows(new), repair.losses) == (rows(old), [])


async def test_h8_an_archive_that_is_behind_brings_back_no_erased_message(tmp_path: Path) -> None:
    node = await life(tmp_path / "old", shards=1).start()
    await append(node.service, "chat", "a secret", "another one", "kept")
    await node.flush_all()
    old = node.engine.replicas[0].store
    archived = [StoredMessage(*row) for row in old.messages(1, [(1, 1), (3, 3)])]
    for seq in (1, 2):
        await node.service.erasures.erase_message("chat", seq)
    await node.stop()
    with closing(connect(old.path, REAL_DISK)) as database:
        database.execute("DELETE FROM messages")

    async def archive(*_: object) -> list[StoredMessage]:
        return archived

    with (
        closing(StateStore(old.path, 0)) as old,
        closing(await Repair(old, archive).write(str(tmp_path / "new.db"))) as new,
    ):
        row = new.context_by_id("chat")
        assert row is not None
        bodies = [json.loads(body) for _, body, _ in new.messages(row.ordinal, [(1, 3)])]
    assert [body.get("erased", False) for body in bodies] == [True, True, False]
    assert [len(body["parts"]) for body in bodies] == [0, 0, 1]


@pytest.mark.slow
def test_h7_a_damaged_message_gets_a_placeholder_and_forks_are_whole(
    tmp_path: Path,
) -> None:
    async def check() -> None:
        data, long = tmp_path / "old", " ".join(str(number**3) for number in range(5_000))
        old = await life(data, shards=1, maintenance=BY_HAND).start()
        await append(old.service, "chat", "before", long, "after")
        await old.service.writes.patch_message_metadata("chat", 3, PatchMetadata({"rating": "up"}))
        await old.service.forks.fork_context("chat", Fork(seq=1), "early")
        await old.restart()
        await append(old.service, "chat", "only in the log")
        await old.kill()
        with closing(StateStore(str(next(data.glob("state/00000-*.db"))), 0)) as store:
            end = max(packed_rows(store), key=len)[-8:]
        change_text(data, "state/*.db", end, bytes([end[0] ^ 1]) + end[1:])

        new, warnings = await rescued(tmp_path / "new", data)

        texts = {
            name: message_texts(await history(new.service, name)) for name in ("early", "chat")
        }
        assert texts["early"] == ["before"]
        assert texts["chat"] == ["before", LOST_TEXT, "after", "only in the log"]
        assert (await history(new.service, "chat"))[2]["metadata"] == {"rating": "up"}
        assert [warning.split()[0] for warning in warnings] == ["chat"]
        await new.stop()

    run(check())


@pytest.mark.sampled
@pytest.mark.parametrize("is_damaged", [False, True])
async def test_h1_writes_that_read_old_messages_survive_a_replay_without_trims(
    tmp_path: Path, is_damaged: bool
) -> None:
    """The replay has another state than the leader saw, which must not make the writes stale."""
    data = tmp_path / "old"
    old = await life(data, shards=1, maintenance=BY_HAND).start()
    await append(old.service, "chat", "one", "two", "three")
    replica = old.engine.replicas[0]
    replica.machine.has_trimmed = True
    await old.flush_all()
    behind = str(tmp_path / "behind.db")
    replica.store.backup(behind)
    context = replica.context("chat")
    assert context is not None
    mark = Archived("chat", context.meta.incarnation, 3, trimmed_seq=1)
    await replica.propose(NoteArchived(0, (mark,)))
    assert context.meta.archive.trimmed_seq == 1
    await append(old.service, "chat", "four", parent=3)
    await old.service.erasures.erase_message("chat", 3)
    await old.kill()
    if is_damaged:
        with closing(connect(behind, REAL_DISK)) as database:
            database.execute("DELETE FROM messages WHERE row_id=?", (rowid(1, 2),))
    remove_database(replica.store.path, REAL_DISK)
    REAL_DISK.rename(behind, replica.store.path)

    new, _ = await rescued(tmp_path / "new", data)

    erased, last = (await history(new.service, "chat"))[2:]
    assert (erased["parts"], last["parts"][0]["text"]) == ([], "four")
    await new.stop()


async def test_h8_the_log_completes_a_fork_of_a_repaired_state_and_erases_its_message(
    tmp_path: Path,
) -> None:
    data, behind = tmp_path / "old", str(tmp_path / "behind.db")
    old = await life(data, shards=1, maintenance=BY_HAND).start()
    await append(old.service, "chat", "a secret", "trimmed")
    replica = old.engine.replicas[0]
    replica.machine.has_trimmed = True

    def keep_state() -> None:
        replica.flusher.flush()
        replica.store.backup(behind)

    await old.service.forks.fork_context("chat", Fork(), "fork", on_progress=keep_state)
    for name in ("chat", "fork"):
        await old.service.erasures.erase_message(name, 1)
    await old.kill()
    with closing(connect(behind, REAL_DISK)) as database:
        database.execute("DELETE FROM messages WHERE row_id=?", (rowid(1, 2),))
    remove_database(replica.store.path, REAL_DISK)
    REAL_DISK.rename(behind, replica.store.path)

    new, _ = await rescued(tmp_path / "new", data)

    for name, text in (("chat", LOST_TEXT), ("fork", "trimmed")):
        erased, second = await history(new.service, name)
        assert (erased["parts"], second["parts"][0]["text"]) == ([], text)
    await new.stop()


@pytest.mark.slow
async def test_a_lost_file_becomes_a_note_and_its_contexts_stay_readable(tmp_path: Path) -> None:
    lost, kept = (png(8, 8, padding=100_000 + number) for number in range(2))
    lost_part, kept_part = (
        {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{one}"}}
        for one in (lost, kept)
    )
    text = {"type": "text", "text": "Compare them."}
    async with served(tmp_path / "old", shards=1) as old:
        await old.chat("chat", "before")
        asked = {"role": "user", "content": [text, lost_part, kept_part]}
        await old.ask("POST", "/contexts/chat/messages", {"message": asked})
        await old.node.service.forks.fork_context("chat", Fork(), "fork")
        path = old.node.engine.replicas[0].store.path
    gone = digest(b64decode(lost))
    with closing(connect(path, REAL_DISK)) as database:
        database.execute("DELETE FROM file_chunks WHERE digest=?", (gone,))

    new, warnings = await rescued(tmp_path / "new", tmp_path / "old")

    left = [text, {"type": "text", "text": LOST_FILE_TEXT}, kept_part]
    async with http_api(new.service) as api:
        for path in ("chat/context", "chat/messages", "fork/context"):
            response = await api.call("GET", f"/v1/contexts/{path}?format=openai")
            assert response.status == 200, response.body
            assert [one["content"] for one in response.json["messages"]] == ["before", left]
    assert {f"{name} has lost the file {gone.hex()}." for name in ("chat", "fork")} < {*warnings}
    await new.stop()


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.generated
def test_h7_damage_to_any_page_is_harmless_or_reported(tmp_path: Path) -> None:
    async def check() -> None:
        data = tmp_path / "old"
        old = await life(data, shards=1, maintenance=BY_HAND).start()
        for step in range(260):
            await random_step(old.service, step)
            if step == 230:
                await old.restart()
        expected = await visible(old.service)
        await old.kill()
        files = [*data.glob("state/00000-*.db*"), *data.glob("log.db*")]
        places = [(file, at) for file in files for at in range(0, file.stat().st_size, PAGE_BYTES)]
        for number, (file, at) in enumerate(places[:: max(1, round(3 / EFFORT) - 2)]):
            whole = file.read_bytes()
            at = min(at + 200, len(whole) - 1)
            file.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
            new, warnings = await rescued(tmp_path / str(number), data)
            assert await visible(new.service) == expected or warnings, (file.name, at)
            await new.stop()
            file.write_bytes(whole)

    run(check(), 1_000)
