"""The state database of one replica: flushes, reads, checkpoints, purges and backups."""

import random
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import zstandard

from context_node.state.api.results import Done
from context_node.state.shard.context import IdRow, KeyRow, rowid
from context_node.storage.databases.packing import unpack
from context_node.storage.databases.rows import NOTHING_APPLIED, Applied, StateChanges
from context_node.storage.databases.state_store import (
    SWEEP_BYTES_PER_FLUSH,
    StateOptions,
    StateStore,
    name_hash,
)
from context_node.storage.databases.tables import SWEPT_ROW_BYTES
from context_node.storage.disk import REAL_DISK
from context_node.storage.errors import StorageCorrupt, StorageFailed
from support.disks.state_changes import (
    RESULT,
    SHARD,
    StateModel,
    changes,
    context,
    open_state,
    random_body,
    read_contents,
)
from support.disks.stored_text import files_with, fragments_in, packed_rows


@pytest.fixture
def store(tmp_path: Path) -> Iterator[StateStore]:
    store = open_state(tmp_path)
    yield store
    store.close()


def test_a_new_database_has_applied_nothing(store: StateStore) -> None:
    assert store.applied() == NOTHING_APPLIED
    assert store.context_by_id("missing") is None
    assert store.key(1, "missing") is None
    assert store.list_contexts(limit=10) == []


@pytest.mark.slow
def test_flushed_changes_are_found_before_and_after_a_restart(tmp_path: Path) -> None:
    """Compares random flushes with plain dictionaries and reopens the database now and then."""
    rng = random.Random(11)
    store, model = open_state(tmp_path), StateModel()
    for number in range(120):
        following = model.random_changes(rng)
        store.flush(following)
        model.flush(following)
        if number % 50 == 0:
            store.close()
            store = open_state(tmp_path)
        if number % 20 == 19:
            assert read_contents(store, model) == model.contents()
    store.close()


def test_another_shards_file_is_refused(tmp_path: Path) -> None:
    open_state(tmp_path).close()
    with pytest.raises(StorageFailed, match="holds shard 3, not 4"):
        StateStore(str(tmp_path / "state.db"), 4)


def test_the_applied_index_never_goes_back(store: StateStore) -> None:
    store.flush(changes(5))
    with pytest.raises(ValueError, match="below 5"):
        store.flush(changes(4))


def test_a_failed_flush_changes_nothing(store: StateStore) -> None:
    """Two contexts with one id are a defect of the caller. The whole transaction is rolled back."""
    wrong = changes(1)
    wrong.contexts = [context(1, "same"), context(2, "same")]
    with pytest.raises(Exception, match="UNIQUE"):
        store.flush(wrong)
    assert store.applied() == NOTHING_APPLIED
    assert store.list_contexts(limit=10) == []
    store.flush(changes(1))


ORDINAL_MAX = 2**31 - 1
"""The last ordinal whose messages fit into the table."""


def test_messages_are_read_by_range_and_by_page(store: StateStore) -> None:
    flush = changes(1)
    for ordinal in (1, 2, ORDINAL_MAX):
        flush.changes.messages += [
            (rowid(ordinal, seq), b"%d-%d" % (ordinal, seq), b"info") for seq in range(1, 21)
        ]
    store.flush(flush)
    assert [seq for seq, _, _ in store.messages(2, [(19, 30), (3, 4)])] == [19, 20, 3, 4]
    assert store.messages(ORDINAL_MAX, [(20, 20)]) == [(20, b"%d-20" % ORDINAL_MAX, b"info")]
    assert [seq for seq, _ in store.page(1, 5, 100, 3)] == [5, 6, 7]
    assert store.page(1, 1, 18, 2, reverse=True) == [(18, b"1-18"), (17, b"1-17")]
    assert store.page(7, 0, 1 << 40, 5) == []


def test_old_keys_are_deleted_by_number_and_by_time(store: StateStore) -> None:
    flush = changes(1)
    flush.keys = [(1, f"key-{n}", n, 1000 + n, b"digest", RESULT) for n in range(10)]
    flush.keys += [(2, "other", 1, 5, b"digest", RESULT)]
    flush.changes.keys_below = {1: (2, 0)}
    store.flush(flush)

    def left() -> list[int]:
        return [n for n in range(10) if store.key(1, f"key-{n}") is not None]

    assert left() == list(range(2, 10))
    following = changes(2)
    following.changes.keys_below = {1: (0, 1006)}
    store.flush(following)
    assert left() == [6, 7, 8, 9]
    final = changes(3)
    final.changes.keys_below = {1: (0, 10_000)}
    store.flush(final)
    assert left() == []
    assert store.key(2, "other") == KeyRow(1, 5, b"digest", Done())


def test_policies_are_kept_by_name(store: StateStore) -> None:
    flush = changes(1)
    flush.policies = [("b", 1, 0, b"one"), ("a", 1, 0, b"two")]
    store.flush(flush)
    following = changes(2)
    following.policies = [("b", 2, 1, b"three")]
    store.flush(following)
    assert [tuple(row) for row in store.policies()] == [("a", 1, 0, b"two"), ("b", 2, 1, b"three")]


def test_p7_a_checkpoint_returns_the_durable_index(store: StateStore) -> None:
    for index in range(1, 6):
        flush = changes(index)
        flush.contexts = [context(index, f"c{index}")]
        store.flush(flush)
    assert store.wal_bytes > 0
    assert store.checkpoint() and store.applied().index == 5
    assert store.wal_bytes == 0


def test_a_checkpoint_empties_only_a_large_wal(store: StateStore) -> None:
    wal = Path(store.path + "-wal")
    store.flush(changes(1))
    size = wal.stat().st_size
    assert store.checkpoint(wal_keep_bytes=size) and wal.stat().st_size == size
    assert store.checkpoint(wal_keep_bytes=size - 1) and wal.stat().st_size == 0


def test_a_checkpoint_blocked_by_a_reader_is_not_complete(
    store: StateStore, tmp_path: Path
) -> None:
    """Otherwise the log would be truncated too far."""
    from context_node.storage.sqlite import open_second_connection

    store.flush(changes(1))
    reader = open_second_connection(str(tmp_path / "state.db"), REAL_DISK)
    reader.execute("BEGIN")
    reader.execute("SELECT count(*) FROM contexts").fetchall()
    store.flush(changes(2))
    assert not store.checkpoint()
    assert not store.vacuum()
    reader.execute("COMMIT")
    assert store.checkpoint()
    reader.close()


@pytest.mark.slow
def test_reads_and_flushes_continue_during_checkpoints(tmp_path: Path) -> None:
    """Two connections commit and checkpoint at the same time. Nothing is lost, and neither
    fails."""
    store = StateStore(str(tmp_path / "state.db"), SHARD, StateOptions(cache_bytes=1 << 20))
    stop, failures, results = threading.Event(), [], []

    def work() -> None:
        try:
            while not stop.is_set():
                results.append(store.checkpoint())
                store.digest()
        except Exception as error:
            failures.append(error)

    worker = threading.Thread(target=work)
    worker.start()
    for index in range(1, 301):
        flush = changes(index)
        flush.contexts = [context(1, "c", at=index)]
        flush.changes.messages = [(rowid(1, index * 10 + n), b"x" * 500, b"") for n in range(10)]
        store.flush(flush)
        assert len(store.page(1, index * 10, index * 10 + 9, 100)) == 10
    stop.set()
    worker.join()
    assert failures == []
    assert store.checkpoint()
    store.close()
    again = StateStore(str(tmp_path / "state.db"), SHARD)
    assert again.applied().index == 300
    assert len(again.messages(1, [(0, 1 << 31)])) == 3000
    again.close()


def test_a_deleted_context_disappears_at_once_and_its_rows_in_steps(store: StateStore) -> None:
    flush = changes(1)
    count = 4_000
    flush.contexts = [context(1, "long"), context(2, "other")]
    flush.changes.messages = [
        (rowid(o, seq), b"x", b"") for o in (1, 2) for seq in range(1, count + 1)
    ]
    flush.changes.message_ids = [(1, f"m{n}", IdRow(n, n, 1, b"")) for n in range(50)]
    flush.changes.rewrites = [(1, 1, b"r")]
    store.flush(flush)
    deletion = changes(2)
    deletion.changes.purged = [1]
    deletion.contexts = [context(3, "long")]
    store.flush(deletion)
    again = store.context_by_id("long")
    assert again is not None and again.ordinal == 3
    left = store._database.execute("SELECT count(*) FROM messages WHERE row_id>>32=1").get
    assert count - SWEEP_BYTES_PER_FLUSH // SWEPT_ROW_BYTES <= left < count
    for index in range(3, 8):
        store.flush(changes(index))
    indexed = [rowid(o, seq) for o in (1, 2) for seq in range(1, count + 1)]
    assert sorted(store.search.sizes(indexed)) == indexed[count:]
    for table in ("message_ids", "rewrites", "pending_deletions"):
        assert store._database.execute(f"SELECT count(*) FROM {table}").get == 0
    assert len(store.messages(1, [(0, 1 << 31)])) == 0
    assert len(store.messages(2, [(0, 1 << 31)])) == count


@pytest.mark.slow
@pytest.mark.full
def test_a_vacuum_removes_purged_bytes_from_the_files(store: StateStore, tmp_path: Path) -> None:
    """After purge, sweep and checkpoint no file holds a byte of it."""
    flush = changes(1)
    flush.contexts = [
        context(1, "secret-id", metadata={"who": "secret-user"}),
        context(2, "public"),
    ]
    for ordinal in (1, 2):
        text = b"secret-text " * 200 if ordinal == 1 else b"public-text " * 200
        flush.changes.messages += [(rowid(ordinal, seq), text, b"i") for seq in range(1, 8000)]
    flush.changes.messages.append((rowid(1, 8000), random_body(random.Random(1), 50_000), b"i"))
    flush.keys = [(1, "secret-key", 1, 1, b"d", b"secret-result")]
    store.flush(flush)
    assert store.checkpoint()
    secrets = (b"secret-id", b"secret-user", b"secret-text", b"secret-result")
    secrets += (name_hash("secret-key"),)
    long = [max(packed_rows(store), key=len)]
    assert all(files_with(tmp_path, secret) for secret in secrets)
    assert fragments_in(tmp_path, long, but_not=[])
    deletion = changes(2)
    deletion.changes.purged = [1]
    store.flush(deletion)
    assert store.vacuum()
    assert [secret for secret in secrets if files_with(tmp_path, secret)] == []
    assert not fragments_in(tmp_path, long, but_not=[])
    assert len(store.page(2, 0, 1 << 31, 10_000)) == 7999


def test_a_backup_is_complete_and_returns_its_applied_index(
    store: StateStore, tmp_path: Path
) -> None:
    rng = random.Random(5)
    model = StateModel()
    for _ in range(40):
        following = model.random_changes(rng)
        store.flush(following)
        model.flush(following)
    target = str(tmp_path / "copy.db")
    applied = store.backup(target)
    assert applied == store.applied()
    later = model.random_changes(rng)
    store.flush(later)
    copy = StateStore(target, SHARD)
    assert read_contents(copy, model) == model.contents()
    copy.flush(later)
    assert copy.digest() == store.digest()
    copy.close()
    assert sorted(path.name for path in tmp_path.iterdir() if "copy" in path.name) == [
        "copy.db",
        "copy.db-mark",
    ]


def test_a_backup_that_cannot_be_written_does_not_stop_the_shard(
    store: StateStore, tmp_path: Path
) -> None:
    with pytest.raises(StorageFailed):
        store.backup(str(tmp_path / "missing" / "copy.db"))
    store.flush(changes(1))


def test_the_digest_does_not_depend_on_how_messages_are_compressed(store: StateStore) -> None:
    """Nodes may have different versions of the library."""
    flush = changes(1)
    flush.changes.messages = [(rowid(1, 1), b"Thank you for your question. " * 9, b"info")]
    store.flush(flush)
    digest, (packed,) = store.digest(), packed_rows(store)
    other = zstandard.ZstdCompressor(-5, write_checksum=True).compress(b"\0".join(unpack(packed)))
    assert other != packed and unpack(other) == unpack(packed)
    store._database.execute("UPDATE messages SET packed=?", (other,))
    assert store.digest() == digest


def test_a_message_that_was_damaged_before_it_reached_its_page_is_corrupt(
    store: StateStore,
) -> None:
    flush = changes(1)
    flush.changes.messages = [(rowid(1, 1), b"Pay 100", b""), (rowid(1, 2), b"intact", b"")]
    store.flush(flush)
    damaged = packed_rows(store)[0].replace(b"100", b"900")
    store._database.execute("UPDATE messages SET packed=? WHERE row_id=?", (damaged, rowid(1, 1)))
    with pytest.raises(StorageCorrupt):
        store.page(1, 1, 2, 2)
    assert store.corruption is not None
    assert store.page(1, 2, 2, 1) == [(2, b"intact")]


@pytest.mark.slow
def test_equal_rows_have_equal_digests(tmp_path: Path) -> None:
    """Replicas flush and sweep at different times, but their digests agree at the same index."""
    rng = random.Random(23)
    model = StateModel()
    one, other = open_state(tmp_path, "one.db"), open_state(tmp_path, "other.db")
    for _ in range(60):
        following = model.random_changes(rng)
        model.flush(following)
        one.flush(following)
        other.flush(following)
        if rng.random() < 0.2:
            other.vacuum()
    assert one.digest() == other.digest()
    last = StateChanges(
        Applied(model.applied.index + 1, 9, b"members", model.applied.clock_ms, b"m")
    )
    one.flush(last)
    last.changes.messages = [(rowid(model.next_ordinal, 1), b"one more", b"")]
    other.flush(last)
    assert one.digest()[0] == other.digest()[0]
    assert one.digest() != other.digest()
    one.close()
    other.close()
