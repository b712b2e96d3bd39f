"""A node starts only if its data directory is complete, belongs to it and is not in use."""

from pathlib import Path

import apsw
import pytest

from context_node.storage.errors import StorageCorrupt, StorageFailed
from support.api.service_calls import append, history, list_ids, message_texts
from support.nodes.in_process import NodeLife, life, options, run


def test_a_second_node_on_the_same_directory_is_refused(tmp_path: Path) -> None:
    """The first node is not disturbed."""

    async def check() -> None:
        node = await life(tmp_path).start()
        await append(node.service, "c", "one")
        second = life(tmp_path)
        with pytest.raises(StorageFailed) as refused:
            await second.start()
        assert isinstance(refused.value.cause, apsw.BusyError | apsw.LockedError)
        await append(node.service, "c", "two")
        await node.restart(hard=True)
        assert message_texts(await history(node.service, "c")) == ["one", "two"]
        await node.stop()

    run(check())


def test_another_number_of_shards_is_refused(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path, shards=4).start()
        await append(node.service, "c", "one")
        await node.stop()
        with pytest.raises(
            StorageFailed, match="holds 4 shards, not 5; the number of shards never changes"
        ):
            await NodeLife(options(tmp_path, shards=5)).start()
        await node.start()
        assert message_texts(await history(node.service, "c")) == ["one"]
        await node.stop()

    run(check())


def test_a_start_removes_state_files_that_the_log_does_not_name(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        await append(node.service, "c")
        kept = {path.name for path in (tmp_path / "state").iterdir()}
        await node.stop()
        leftovers = [
            "00001-deadbeef.db",
            "00001-deadbeef.db-wal",
            "00002-0badcafe.db.partial",
            "chunk.part",
        ]
        for name in leftovers:
            (tmp_path / "state" / name).write_bytes(b"left over")
        await node.start()
        now = {path.name for path in (tmp_path / "state").iterdir()}
        assert not now & set(leftovers)
        assert {name for name in kept if name.endswith(".db")} <= now
        assert await list_ids(node.service) == ["c"]
        await node.stop()

    run(check())


def test_h1_a_node_does_not_start_without_one_of_its_state_databases(tmp_path: Path) -> None:
    """The log is cut at each checkpoint, so a new empty database would silently lose messages."""

    async def check() -> None:
        node = await life(tmp_path, shards=4).start()
        for number in range(8):
            await append(node.service, f"c{number}")
        await node.stop()
        victim = next(
            path
            for path in (tmp_path / "state").iterdir()
            if path.name.startswith("00002") and path.suffix == ".db"
        )
        content = victim.read_bytes()
        victim.unlink()
        for _ in range(2):
            with pytest.raises(StorageCorrupt, match="the file is missing"):
                await node.start()
        victim.write_bytes(content)
        await node.start()
        assert await list_ids(node.service) == [f"c{number}" for number in range(8)]
        await node.stop()

    run(check())


def test_h1_a_node_does_not_start_with_an_older_copy_of_a_state_database(tmp_path: Path) -> None:
    """A database from a backup lacks entries that the newer log no longer has."""

    async def check() -> None:
        node = await life(tmp_path, shards=4).start()
        await append(node.service, "c", "one")
        await node.stop()
        path = next(
            path
            for path in (tmp_path / "state").iterdir()
            if path.name.startswith("00002") and path.suffix == ".db"
        )
        old = path.read_bytes()
        await node.start()
        for number in range(9):
            await append(node.service, f"c{number}", "two")
        await node.stop()
        path.write_bytes(old)
        with pytest.raises(StorageCorrupt, match="it is an older copy"):
            await node.start()

    run(check())


def lose_the_log(data_dir: Path) -> None:
    for path in data_dir.glob("log.db*"):
        path.rename(path.with_name("elsewhere-" + path.name))


def test_h1_databases_without_their_log_are_refused_and_kept(tmp_path: Path) -> None:
    """A node with a lost log is not a new node, so the start removes no file."""

    async def check() -> None:
        node = await life(tmp_path).start()
        await append(node.service, "kept", "hello")
        await node.stop()
        lose_the_log(tmp_path)
        before = sorted(path.name for path in (tmp_path / "state").iterdir())
        with pytest.raises(StorageFailed, match=r"log.db is missing"):
            await life(tmp_path).start()
        assert [name for name in before if name.endswith(".db")] == sorted(
            path.name for path in (tmp_path / "state").glob("*.db")
        )

    run(check())
