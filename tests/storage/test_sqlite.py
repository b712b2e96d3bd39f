"""SQLite files: safe libraries only, typed errors, and a cache budget for the node."""

import errno
from pathlib import Path

import apsw
import pytest

from context_node.storage.data_directory import DataDirectory
from context_node.storage.databases.state_store import StateOptions
from context_node.storage.disk import DiskAccess
from context_node.storage.errors import DiskFull, StorageCorrupt, StorageFailed, storage_error
from context_node.storage.log.log_file import LogOptions
from context_node.storage.sqlite import (
    CACHE_BYTES_MIN,
    DatabaseOptions,
    check_sqlite_version,
    open_database,
)


@pytest.mark.parametrize("version", ["3.7.0", "3.40.1", "3.54.1"])
def test_a_library_that_keeps_purged_text_is_refused(version: str) -> None:
    """An older SQLite can corrupt a WAL, so the node does not start with it."""
    with pytest.raises(RuntimeError, match=r"3\.55\.0 or later"):
        check_sqlite_version(version)


@pytest.mark.parametrize("version", ["3.55.0", "4.0.0"])
def test_a_fixed_library_is_accepted(version: str) -> None:
    check_sqlite_version(version)


def test_the_library_that_is_loaded_is_accepted() -> None:
    check_sqlite_version()


@pytest.mark.parametrize(("shards", "each_bytes"), [(31, 2 << 20), (999, CACHE_BYTES_MIN)])
def test_databases_share_the_cache_budget_down_to_a_floor(shards: int, each_bytes: int) -> None:
    directory = DataDirectory("data", shards, LogOptions(), StateOptions(), DiskAccess(), 64 << 20)
    assert directory.state_options.cache_bytes == each_bytes


def test_a_database_is_opened_with_its_options(tmp_path: Path) -> None:
    path = str(tmp_path / "a.db")
    connection, _ = open_database(
        path, DatabaseOptions(synchronous="NORMAL", cache_bytes=1 << 20, secure_delete=True)
    )
    settings = {
        name: connection.pragma(name)
        for name in (
            "journal_mode",
            "synchronous",
            "cache_size",
            "page_size",
            "mmap_size",
            "temp_store",
        )
    }
    assert settings == {
        "journal_mode": "wal",
        "synchronous": 1,
        "cache_size": -1024,
        "page_size": 4096,
        "mmap_size": 0,
        "temp_store": 2,
    }
    assert connection.pragma("wal_autocheckpoint") == 0
    assert connection.pragma("secure_delete") == 1
    connection.close()


def test_a_file_that_is_not_a_database_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    path.write_bytes(b"this is text and no database " * 200)
    with pytest.raises(StorageCorrupt, match="is corrupt"):
        open_database(str(path), DatabaseOptions(synchronous="FULL"))


def test_a_missing_directory_is_refused(tmp_path: Path) -> None:
    with pytest.raises(StorageFailed, match="open failed"):
        open_database(str(tmp_path / "missing" / "a.db"), DatabaseOptions(synchronous="FULL"))


def test_the_name_of_a_database_is_durable_when_it_is_open(tmp_path: Path) -> None:
    """The directory is synced before the caller gets the connection."""
    synced: list[str] = []

    class Watched(DiskAccess):
        def sync_directory(self, directory: str) -> None:
            assert (tmp_path / "a.db").exists()
            synced.append(directory)

    open_database(str(tmp_path / "a.db"), DatabaseOptions(synchronous="FULL", disk=Watched()))[
        0
    ].close()
    assert set(synced) == {str(tmp_path)}


def test_a_rewritten_file_has_the_same_content(tmp_path: Path) -> None:
    path = tmp_path / "a.db-wal"
    content = bytes(range(256)) * 10_000
    path.write_bytes(content)
    DiskAccess().rewrite(str(path))
    DiskAccess().rewrite(str(tmp_path / "missing"))
    assert path.read_bytes() == content


def test_a_full_disk_has_its_own_error() -> None:
    assert isinstance(storage_error("a", "write", apsw.FullError("full")), DiskFull)
    assert isinstance(storage_error("a", "write", OSError(errno.ENOSPC, "full")), DiskFull)
    assert isinstance(storage_error("a", "write", OSError(errno.EIO, "broken")), StorageFailed)
    assert isinstance(storage_error("a", "write", apsw.CorruptError("broken")), StorageCorrupt)
