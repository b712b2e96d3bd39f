"""The Raft log of all shards: recovery, truncation, damage and misuse."""

from pathlib import Path

import pytest

from context_node._native import sync_file
from context_node.raft import HardState
from context_node.storage.disk import REAL_DISK
from context_node.storage.errors import StorageCorrupt, StorageFailed, StoreInUse
from context_node.storage.log.log_store import LogStore
from context_node.storage.log.records import BatchDamaged, LogIdentity, pack_batch, unpack_batch
from context_node.storage.sqlite import connect
from support.disks.log_model import CODEC, IDENTITY, record, recovered_view


def open_log(tmp_path: Path) -> LogStore:
    return LogStore(str(tmp_path / "raft.db"), IDENTITY, CODEC)


def started(tmp_path: Path, shards: int = 3) -> LogStore:
    """A log with replicas 101, 102, … of shards 1, 2, …, all at index 0."""
    store = open_log(tmp_path)
    store.recover()
    for shard in range(1, shards + 1):
        store.install(shard, 100 + shard, "first", HardState(1, 0, 0), 0, 0)
    store.commit()
    return store


def batches(store: LogStore) -> list[int]:
    """The numbers of the batches in the file."""
    return [
        number
        for (number,) in store._file.database.execute("SELECT batch FROM batches ORDER BY batch")
    ]


def test_a_log_keeps_its_identity_and_counts_its_starts(tmp_path: Path) -> None:
    first = open_log(tmp_path)
    assert (first.notes.boot, first.notes.identity) == (1, IDENTITY)
    first.close()
    second = LogStore(str(tmp_path / "raft.db"), LogIdentity("other", "other", 0), CODEC)
    assert (second.notes.boot, second.notes.identity) == (2, IDENTITY)
    second.close()


def test_a_second_node_on_the_same_log_is_refused(tmp_path: Path) -> None:
    store = open_log(tmp_path)
    with pytest.raises(StorageFailed, match="locked"):
        open_log(tmp_path)
    store.close()


def test_p12_a_hard_state_is_recovered_with_its_entries(tmp_path: Path) -> None:
    store = started(tmp_path)
    store.append([(1, record(1, [11, 12], (2, 101, 0))), (2, record(1, [21]))])
    store.append([(1, record(3, [13], (2, 101, 2)))])
    store.commit()
    store.close()
    found = open_log(tmp_path).recover()
    assert found[1].hard_state == HardState(2, 101, 2)
    assert found[2].hard_state == HardState(1, 0, 0)
    assert recovered_view(found)[1].entries == ((1, 11), (2, 12), (3, 13))


def test_replica_ids_and_votes_use_all_64_bits(tmp_path: Path) -> None:
    store = started(tmp_path)
    store.install(9, (1 << 64) - 1, "g", HardState(1, (1 << 64) - 1, 5), 5, 1)
    store.commit()
    store.close()
    found = open_log(tmp_path).recover()[9]
    assert (found.replica_id, found.hard_state.vote) == ((1 << 64) - 1, (1 << 64) - 1)


def test_p5_a_replaced_entry_voids_its_successors_even_if_some_are_deleted(
    tmp_path: Path,
) -> None:
    """The batch of a voided record may be deleted while a later voided record stays. That is no
    gap."""
    store = started(tmp_path)
    store.append([(1, record(1, [1, 2]))])
    store.append([(1, record(3, [3])), (2, record(1, [21]))])
    store.append([(1, record(1, [10, 20, 30], (2, 0, 0)))])
    store.commit()
    store.commit()
    store.append([(3, record(1, [31]))])
    store.commit()
    assert batches(store) == [2, 3, 4]
    store.close()
    found = open_log(tmp_path).recover()
    assert recovered_view(found)[1].entries == ((1, 10), (2, 20), (3, 30))
    assert recovered_view(found)[2].entries == ((1, 21),)


def test_p7_a_batch_is_deleted_once_no_shard_needs_it(tmp_path: Path) -> None:
    store = started(tmp_path)
    for index in range(1, 5):
        store.append([(shard, record(index, [index], (1, 0, index))) for shard in (1, 2)])
    store.commit()
    assert batches(store) == [1, 2, 3, 4]
    store.truncate(1, 4, 1, HardState(1, 0, 4))
    store.commit()
    assert batches(store) == [1, 2, 3, 4]
    store.truncate(2, 2, 1, HardState(1, 0, 4))
    store.commit()
    assert batches(store) == [3, 4]
    store.close()
    found = open_log(tmp_path).recover()
    assert (found[1].truncated_index, found[1].hard_state, found[1].records) == (
        4,
        HardState(1, 0, 4),
        [],
    )
    assert recovered_view(found)[2].entries == ((3, 3), (4, 4))


def test_a_vote_of_an_idle_shard_keeps_its_batch_until_the_shard_is_truncated(
    tmp_path: Path,
) -> None:
    """The vote is needed until the hard state is written to the shard's row."""
    store = started(tmp_path)
    store.append([(3, record(0, [], (4, 103, 0)))])
    for index in range(1, 30):
        store.append([(1, record(index, [index]))])
    store.truncate(1, 29, 1, HardState(1, 0, 29))
    store.commit()
    assert batches(store) == [1]
    store.truncate(3, 0, 0, HardState(4, 103, 0))
    store.commit()
    assert batches(store) == []
    store.close()
    assert open_log(tmp_path).recover()[3].hard_state == HardState(4, 103, 0)


def test_deleted_batches_take_no_memory(tmp_path: Path) -> None:
    """A node may run for months, so the memory for its log must not grow with every commit."""
    store = started(tmp_path)
    for index in range(1, 5_000):
        store.append([(1, record(index, [index]))])
        store.truncate(1, index, 1, HardState(1, 0, index))
    assert len(store._counts._counts) <= 2_100
    store.close()


def test_p6_one_transaction_switches_generation_entries_and_hard_state(tmp_path: Path) -> None:
    store = started(tmp_path)
    store.append([(1, record(1, [1, 2, 3], (2, 101, 1)))])
    store.commit()
    store.install(1, 101, "second", HardState(3, 0, 40), 40, 3)
    store.append([(1, record(41, [41]))])
    store.commit()
    store.close()
    found = open_log(tmp_path).recover()[1]
    assert (found.generation, found.hard_state) == ("second", HardState(3, 0, 40))
    assert recovered_view({1: found})[1].entries == ((41, 41),)


def test_a_removed_shard_can_be_created_again(tmp_path: Path) -> None:
    store = started(tmp_path)
    store.append([(1, record(1, [1])), (2, record(1, [2]))])
    store.commit()
    store.remove(1)
    store.remove(77)
    store.commit()
    store.close()
    again = open_log(tmp_path)
    assert sorted(again.recover()) == [2, 3]
    again.install(1, 555, "second", HardState(1, 0, 0), 0, 0)
    again.append([(1, record(1, [9]))])
    again.commit()
    again.close()
    found = open_log(tmp_path).recover()
    assert (found[1].replica_id, recovered_view(found)[1].entries) == (555, ((1, 9),))


def test_a_replica_that_restarts_rereads_the_records_with_live_entries(tmp_path: Path) -> None:
    store = started(tmp_path)
    for first in range(1, 41, 4):
        store.append(
            [(2, record(first, [1, 1, 1, 1])), (1, record(first, list(range(first, first + 4))))]
        )
    store.append([(1, record(39, [390], (2, 0, 0)))])
    store.truncate(1, 6, 1, HardState(2, 0, 6))
    store.commit()
    found = store.reread(1)
    assert store.last_index(1) == 39 and len(found.records) == 10
    assert found.records[0] == record(5, [5, 6, 7, 8])
    assert found.records[-1] == record(39, [390], (2, 0, 0))
    store.close()


def test_an_invalid_call_changes_nothing(tmp_path: Path) -> None:
    store = started(tmp_path)
    store.append([(1, record(1, [1, 2]))])
    store.truncate(1, 1, 1, HardState(3, 0, 1))
    for wrong in (
        [(9, record(1, [1]))],
        [(1, record(4, [4]))],
        [(1, record(1, [1]))],
        [(1, record(0, []))],
        [],
        [(1, record(3, [3])), (1, record(5, [5]))],
    ):
        with pytest.raises(ValueError):
            store.append(wrong)
    with pytest.raises(ValueError, match="ends at 2"):
        store.truncate(1, 3, 1, HardState(3, 0, 3))
    with pytest.raises(ValueError, match="older"):
        store.truncate(1, 2, 1, HardState(2, 0, 2))
    store.commit()
    store.close()
    found = open_log(tmp_path).recover()
    assert recovered_view(found)[1].entries == ((2, 2),)


@pytest.mark.parametrize("is_gone", [False, True])
def test_p5_voided_entries_stay_void_when_the_log_is_truncated_to_its_end(
    tmp_path: Path, is_gone: bool
) -> None:
    """The end of a follower's log replaced its entry 2 and was then truncated, while another shard
    keeps the first batch. After a restart, the old entry 2 once reappeared behind entries of a
    newer term."""
    store = started(tmp_path)
    store.append([(1, record(1, [1, 2], (1, 0, 0))), (2, record(1, [7]))])
    store.commit()
    store.append([(1, record(1, [11], (2, 0, 0)))])
    store.commit()
    store.truncate(1, 1, 2, HardState(2, 0, 1))
    store.commit()
    if is_gone:
        store.append([(2, record(2, [8]))])  # also deletes the batch of the voiding record
        store.commit()
    store.close()
    found = recovered_view(open_log(tmp_path).recover())
    assert found[1].entries == () and found[1].truncated == (1, 2)
    assert found[2].entries[0] == (1, 7)


def test_the_log_refuses_other_calls_during_a_commit(tmp_path: Path) -> None:
    store = started(tmp_path)
    store.append([(1, record(1, [1]))])
    file = store.seal()
    for call in (
        lambda: store.append([(1, record(2, [2]))]),
        store.seal,
        store.checkpoint,
        store.close,
    ):
        with pytest.raises(StoreInUse):
            call()
    sync_file(file)
    store.synced()
    store.append([(1, record(2, [2]))])
    with pytest.raises(StoreInUse, match="open transaction"):
        store.checkpoint()
    store.close()
    assert recovered_view(open_log(tmp_path).recover())[1].entries == ((1, 1),)


def test_checkpoints_bound_the_wal(tmp_path: Path) -> None:
    store = started(tmp_path)
    checkpoints = 0
    for index in range(1, 400):
        store.append([(1, record(index, [index], padding=60_000))])
        if index % 50 == 0:
            store.truncate(1, index - 10, 1, HardState(1, 0, index))
        store.commit()
        if store.wants_checkpoint:
            store.checkpoint()
            checkpoints += 1
    assert checkpoints >= 1
    assert (tmp_path / "raft.db-wal").stat().st_size <= 20 << 20
    assert (tmp_path / "raft.db").stat().st_size <= 8 << 20
    store.close()


def test_a_vacuum_removes_truncated_entries_from_the_files(tmp_path: Path) -> None:
    """A purge reaches the log: the files contain no byte of a truncated batch."""
    store = started(tmp_path)
    secret = int.from_bytes(b"s3cr3t!!", "little")
    for index in range(1, 30):
        store.append([(1, record(index, [secret])), (2, record(index, [index]))])
        store.commit()
    files = [tmp_path / "raft.db", tmp_path / "raft.db-wal"]
    assert any(b"s3cr3t!!" in file.read_bytes() for file in files)
    for shard in (1, 2):
        store.truncate(shard, 29, 1, HardState(1, 0, 29))
    store.commit()
    store.vacuum()
    assert not any(b"s3cr3t!!" in file.read_bytes() for file in files)
    store.append([(1, record(30, [30]))])
    store.commit()
    store.close()
    assert recovered_view(open_log(tmp_path).recover())[1].entries == ((30, 30),)


def test_a_log_records_whether_its_last_run_left_purged_bytes(tmp_path: Path) -> None:
    """The mark counts only for the next start. A run that ended without it may have left any
    bytes."""
    store = open_log(tmp_path)
    assert store.notes.was_clean, "a new log is clean"
    store.recover()
    store.close()
    store = open_log(tmp_path)
    assert not store.notes.was_clean
    store.notes.note_clean()
    store.commit()
    store.close()
    store = open_log(tmp_path)
    assert store.notes.was_clean
    store.close()
    assert not open_log(tmp_path).notes.was_clean


def test_a_damaged_batch_stops_the_start_with_its_number(tmp_path: Path) -> None:
    """A damaged record is never skipped."""
    store = started(tmp_path)
    store.append([(1, record(1, [1]))])
    store.append([(1, record(2, [2]))])
    store.commit()
    store.close()
    database = connect(str(tmp_path / "raft.db"), REAL_DISK)
    row = bytearray(database.execute("SELECT records FROM batches WHERE batch=2").get)
    row[-3] ^= 1
    database.execute("UPDATE batches SET records=? WHERE batch=2", (bytes(row),))
    database.close()
    damaged = open_log(tmp_path)
    with pytest.raises(StorageCorrupt, match="batch 2"):
        damaged.recover()
    damaged.close()


def test_a_missing_batch_stops_the_start(tmp_path: Path) -> None:
    store = started(tmp_path)
    for index in range(1, 4):
        store.append([(1, record(index, [index]))])
    store.commit()
    store.close()
    database = connect(str(tmp_path / "raft.db"), REAL_DISK)
    database.execute("DELETE FROM batches WHERE batch=2")
    database.close()
    damaged = open_log(tmp_path)
    with pytest.raises(StorageCorrupt, match="batch 3, shard 1"):
        damaged.recover()
    damaged.close()


def test_i1_two_votes_in_one_term_stop_the_start(tmp_path: Path) -> None:
    store = started(tmp_path)
    store.install(1, 101, "g", HardState(5, 7, 0), 0, 0)
    store.append([(1, record(0, [], (5, 8, 0)))])
    store.commit()
    store.close()
    damaged = open_log(tmp_path)
    with pytest.raises(StorageCorrupt, match="two votes in term 5"):
        damaged.recover()
    damaged.close()


def test_only_an_undamaged_batch_can_be_unpacked() -> None:
    records = [(1, (1 << 64) - 1, b"one"), (4_294_967_295, 1, b""), (1, 5, b"x" * 70_000)]
    row = pack_batch(7, records)
    assert unpack_batch(7, row) == records
    for wrong in (row[:-1], row + b"x", row[:2], b"", bytes([row[0] ^ 1]) + row[1:]):
        with pytest.raises(BatchDamaged):
            unpack_batch(7, wrong)
    with pytest.raises(BatchDamaged):
        unpack_batch(8, row)
