"""P10 on a full disk: a small tmpfs with the VFS of the operating system."""

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from context_node.raft import HardState
from context_node.state.shard.changes import Changes
from context_node.state.shard.context import rowid
from context_node.storage.databases.rows import Applied, StateChanges
from context_node.storage.databases.state_store import StateStore
from context_node.storage.errors import DiskFull, StorageFailed
from context_node.storage.log.log_store import LogStore
from support.disks.log_model import CODEC, IDENTITY, record, recovered_view
from support.disks.small_disk import mounted
from support.disks.state_changes import random_body

pytestmark = pytest.mark.needs_root


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 4 MiB. The file `ballast` takes half of it."""
    with mounted(tmp_path, "size=4m"):
        (tmp_path / "ballast").write_bytes(bytes(2 << 20))
        yield tmp_path


def test_a_log_on_a_full_disk_keeps_every_acknowledged_batch(small_disk: Path) -> None:
    store = LogStore(str(small_disk / "log.db"), IDENTITY, CODEC)
    store.recover()
    store.install(1, 7, "g", HardState(1, 0, 0), 0, 0)
    store.commit()
    index = 0
    with pytest.raises(DiskFull):
        while True:
            store.append([(1, record(index + 1, [index + 1], padding=50_000))])
            store.commit()
            index += 1
    with pytest.raises(StorageFailed):
        store.commit()
    store.close()
    assert index > 10
    (small_disk / "ballast").unlink()
    again = LogStore(str(small_disk / "log.db"), IDENTITY, CODEC)
    assert recovered_view(again.recover())[1].entries == tuple(
        (at, at) for at in range(1, index + 1)
    )
    again.append([(1, record(index + 1, [0]))])
    again.commit()
    again.close()


def test_a_flush_refused_by_a_full_disk_succeeds_later(small_disk: Path) -> None:
    store = StateStore(str(small_disk / "state.db"), 1)

    def changes(index: int) -> StateChanges:
        body = random_body(random.Random(index), 1000)
        rows = [(rowid(1, index * 100 + n), body, b"") for n in range(100)]
        return StateChanges(Applied(index, 1, b"", 0), Changes(messages=rows))

    index = 0
    with pytest.raises(DiskFull):
        while True:
            store.flush(changes(index + 1))
            index += 1
    assert index > 3
    assert store.applied().index == index
    (small_disk / "ballast").unlink()
    store.flush(changes(index + 1))
    assert store.checkpoint()
    assert len(store.messages(1, [(0, 1 << 31)])) == 100 * (index + 1)
    store.close()
