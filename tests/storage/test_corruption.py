"""Damage to the files of a store is found, and never read as data (P14)."""

import random
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from context_node.raft import HardState
from context_node.state.shard.changes import Changes
from context_node.state.shard.context import rowid
from context_node.storage.databases.state_store import StateOptions, StateStore
from context_node.storage.errors import StorageCorrupt, StorageError
from context_node.storage.log.log_store import LogStore
from context_node.storage.sqlite import PAGE_BYTES, WAL_FRAME_BYTES, abandon
from support.disks.damage import change_text
from support.disks.log_model import CODEC, IDENTITY, record
from support.disks.power_cut_vfs import PowerCutDisk
from support.disks.state_changes import SHARD, changes, open_state, random_body

BODIES = [
    (seq, b"Pay %d00 euros. %b" % (seq, random_body(random.Random(seq), 13_500)))
    for seq in (1, 2, 3)
]
"""Each takes several pages."""


def open_log(folder: Path) -> LogStore:
    return LogStore(str(folder / "raft.db"), IDENTITY, CODEC)


def fill(store: StateStore) -> StateStore:
    for seq, body in BODIES:
        store.flush(replace(changes(seq), changes=Changes([(rowid(1, seq), body, b"")])))
    return store


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["bit", "zeros", "another page", "cut"])
def test_damage_to_any_page_is_never_read_and_a_scrub_finds_it(kind: str, tmp_path: Path) -> None:
    fill(open_state(tmp_path)).close()
    path = tmp_path / "state.db"
    whole = path.read_bytes()
    for at in range(0, len(whole), PAGE_BYTES):
        page, rest = whole[at : at + PAGE_BYTES], whole[at + PAGE_BYTES :]
        new = {
            "bit": page[:20] + bytes([page[20] ^ 4]) + page[21:] + rest,
            "zeros": bytes(PAGE_BYTES) + rest,
            "another page": (rest or whole)[:PAGE_BYTES] + rest,
            "cut": page[:1_000],
        }
        path.write_bytes(whole[:at] + new[kind])
        with pytest.raises(StorageCorrupt), closing(open_state(tmp_path)) as store:
            with suppress(StorageCorrupt):
                assert store.page(1, 1, 3, 3) == BODIES
            store.scrub(0, 1_000)
        assert path.read_bytes() == whole[:at] + new[kind]


@pytest.mark.parametrize("job", ["read", "checkpoint", "backup"])
def test_damage_to_an_open_wal_is_not_read_or_copied(job: str, tmp_path: Path) -> None:
    with closing(fill(open_state(tmp_path))) as store:
        change_text(tmp_path, "state.db-wal", b"Pay 100", b"Pay 900")
        store._database.release_memory()
        with pytest.raises(StorageCorrupt):
            {
                "read": lambda: store.page(1, 1, 1, 1),
                "checkpoint": store.checkpoint,
                "backup": lambda: store.backup(str(tmp_path / "copy.db")),
            }[job]()
        assert store.corruption is not None
    assert not any(b"Pay 900" in path.read_bytes() for path in tmp_path.glob("*.db"))


def test_a_wal_that_loses_any_synced_commit_is_corrupt_but_a_torn_one_is_not(
    tmp_path: Path,
) -> None:
    log, wal = open_log(tmp_path), tmp_path / "raft.db-wal"
    log.recover()
    log.install(1, 101, "first", HardState(1, 0, 0), 0, 0)
    for index in (1, 2):
        log.append([(1, record(index, [index]))])
        log.commit()
    synced_bytes = wal.stat().st_size
    log.append([(1, record(3, [3]))])
    log.seal()
    abandon(log._file.database)
    log._file.unlock()
    files = {path: path.read_bytes() for path in tmp_path.iterdir()}
    assert len(files[wal]) > synced_bytes
    for at in (20, *range(100, len(files[wal]), WAL_FRAME_BYTES)):
        flipped = files[wal][:at] + bytes([files[wal][at] ^ 1]) + files[wal][at + 1 :]
        for broken in (flipped, files[wal][:at]):
            for path, content in (files | {wal: broken}).items():
                path.write_bytes(content)
            if at < synced_bytes:
                with pytest.raises(StorageCorrupt, match="commits are lost"):
                    open_log(tmp_path)
                assert wal.read_bytes() == broken
            else:
                with closing(open_log(tmp_path)) as again:
                    assert len(again.recover()[1].records) == 2


@pytest.mark.slow
def test_an_interrupted_checkpoint_without_its_wal_gives_no_mixed_state() -> None:
    """Pages that are overwritten in place have valid checksums before and after."""
    newer = [(seq, body.upper()) for seq, body in BODIES]
    outcomes = set()
    for operations in range(1, 40):
        disk = PowerCutDisk()
        store = fill(StateStore("state.db", SHARD, StateOptions(exclusive=True, disk=disk)))
        store.checkpoint()
        store.flush(
            replace(
                changes(4), changes=Changes([(rowid(1, seq), body, b"") for seq, body in newer])
            )
        )
        disk.cut_at = disk.operations + operations
        with suppress(StorageError):
            store.checkpoint()
        abandon(store._database)
        after = disk.after_process_kill()
        after.rot("state.db-wal", None)
        try:
            options = StateOptions(exclusive=True, disk=after)
            with closing(StateStore("state.db", SHARD, options)) as again:
                outcomes.add(index := again.applied().index)
                assert again.page(1, 1, 3, 3) == {3: BODIES, 4: newer}[index]
        except StorageCorrupt:
            outcomes.add("corrupt")
    assert outcomes == {3, 4, "corrupt"}


def test_a_damaged_mark_costs_nothing(tmp_path: Path) -> None:
    fill(open_state(tmp_path)).close()
    for content in (b"", bytes(13), random.Random(1).randbytes(13)):
        (tmp_path / "state.db-mark").write_bytes(content)
        with closing(open_state(tmp_path)) as store:
            assert store.page(1, 1, 3, 3) == BODIES
