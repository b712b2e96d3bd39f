"""The threads for the disk: jobs run in order, one at a time, and every caller gets a response."""

import asyncio
from pathlib import Path

import apsw
import pytest

from context_node import _native
from context_node.cluster.replication.engine import Engine
from context_node.storage.disk import REAL_DISK, DiskAccess, Outcome, Worker
from context_node.storage.errors import StoreInUse
from context_node.storage.log.log_store import LogStore
from context_node.storage.sqlite import DatabaseOptions, open_database, wal_file
from support.disks.log_model import CODEC, IDENTITY
from support.disks.power_cut_vfs import PowerCutDisk


def test_jobs_run_in_order_and_return_their_results() -> None:
    async def check() -> None:
        worker = Worker(asyncio.get_running_loop(), "test")
        done: list[int] = []
        results = await asyncio.gather(
            *(
                worker.run(lambda number=number: done.append(number) or number)
                for number in range(20)
            )
        )
        assert results == done == list(range(20))
        worker.close()

    asyncio.run(check())


def test_an_error_of_a_job_is_raised_where_it_is_awaited() -> None:
    async def check() -> None:
        worker = Worker(asyncio.get_running_loop(), "test")
        with pytest.raises(ZeroDivisionError):
            await worker.run(lambda: 1 // 0)
        assert await worker.run(lambda: "as before") == "as before"
        worker.close()

    asyncio.run(check())


def test_a_closed_worker_refuses_jobs() -> None:
    async def check() -> None:
        worker = Worker(asyncio.get_running_loop(), "test")
        worker.close()
        worker.close()
        with pytest.raises(RuntimeError, match="closed"):
            await worker.run(lambda: None)

    asyncio.run(check())


def written(path: Path, disk: DiskAccess = REAL_DISK) -> apsw.Connection:
    """A database whose last commit is not synced."""
    database, _ = open_database(
        str(path), DatabaseOptions(synchronous="NORMAL", exclusive=True, disk=disk)
    )
    database.execute("CREATE TABLE t(x); INSERT INTO t VALUES(1)")
    return database


async def synced(worker: Worker, file: int) -> BaseException | None:
    outcome: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
    worker.sync(file, lambda _none, error: outcome.set_result(error))
    return await outcome


def test_p2_syncs_make_the_wal_durable_and_report_in_order() -> None:
    async def check() -> None:
        disk = PowerCutDisk()
        database = written(Path("a.db"), disk)
        worker = Worker(asyncio.get_running_loop(), "test")
        before = disk.syncs.get("a.db-wal", 0)
        assert disk.names["a.db-wal"].pending
        order: list[int] = []
        for number in range(20):
            worker.sync(
                wal_file(database),
                lambda _none, error, number=number: order.append(number) if error is None else None,
            )
        assert await synced(worker, wal_file(database)) is None
        assert order == list(range(20)) and disk.syncs["a.db-wal"] == before + 21
        assert not disk.names["a.db-wal"].pending
        worker.close()
        disk.close()

    asyncio.run(check())


def test_p10_a_failed_sync_is_reported_in_either_thread() -> None:
    async def check() -> None:
        disk = PowerCutDisk()
        database = written(Path("a.db"), disk)
        worker = Worker(asyncio.get_running_loop(), "test")
        disk.failing_syncs = 2
        assert isinstance(await synced(worker, wal_file(database)), OSError)
        with pytest.raises(apsw.IOError, match="failed a sync"):
            _native.sync_file(wal_file(database))
        assert await synced(worker, wal_file(database)) is None
        worker.close()
        disk.close()

    asyncio.run(check())


def test_closing_a_worker_waits_for_its_syncs(tmp_path: Path) -> None:
    async def check() -> None:
        database = written(tmp_path / "a.db")
        worker = Worker(asyncio.get_running_loop(), "test")
        outcomes: list[object] = []
        worker.sync(wal_file(database), lambda _none, error: outcomes.append(error))
        worker.close()
        with pytest.raises(RuntimeError, match="closed"):
            worker.sync(wal_file(database), lambda _none, error: outcomes.append(error))
        database.close()
        await asyncio.sleep(0)
        assert outcomes == []

    asyncio.run(check())


def test_only_an_open_wal_can_be_synced(tmp_path: Path) -> None:
    database = written(tmp_path / "a.db")
    with pytest.raises(ValueError, match="no address"):
        _native.sync_file(0)
    database.close()
    with pytest.raises(apsw.ConnectionClosedError):
        wal_file(database)


class SilentWorker(Worker):
    """Never reports the outcome of a sync."""

    asked: asyncio.Event

    def sync(self, file: int, outcome: Outcome) -> None:
        self.asked.set()


def test_a_log_can_be_closed_after_an_interrupted_sync(tmp_path: Path) -> None:
    async def check() -> None:
        log = LogStore(str(tmp_path / "raft.db"), IDENTITY, CODEC)
        log.recover()
        loop = asyncio.get_running_loop()
        failures: list[BaseException] = []
        worker = SilentWorker(loop, "test")
        worker.asked = asyncio.Event()
        engine = Engine(loop, log, boot=b"", worker=worker, on_failure=failures.append)
        engine.with_log(lambda log: log.notes.note_level(1))
        async with asyncio.timeout(10):
            await worker.asked.wait()
        with pytest.raises(StoreInUse):
            log.close()
        engine.close()
        log.close()
        assert failures == []
        LogStore(str(tmp_path / "raft.db"), IDENTITY, CODEC).close()

    asyncio.run(check())
