"""Values and tables of the log store."""

from collections.abc import Callable
from dataclasses import dataclass

from context_node.raft import HardState, RecordBounds, record_bounds, unpack_log_record

FORMAT_VERSION = 1

ShardRecord = tuple[int, bytes]
"""(shard, record) to append. A plain tuple, because every append has one."""

SCHEMA = """
CREATE TABLE meta(key TEXT PRIMARY KEY, value) WITHOUT ROWID;
CREATE TABLE batches(batch INTEGER PRIMARY KEY, records BLOB NOT NULL);
CREATE TABLE shards(
    shard INTEGER PRIMARY KEY, replica_id INTEGER NOT NULL, generation TEXT NOT NULL,
    term INTEGER NOT NULL, vote INTEGER NOT NULL, commit_index INTEGER NOT NULL,
    truncated_index INTEGER NOT NULL, truncated_term INTEGER NOT NULL,
    since_batch INTEGER NOT NULL, flushed_batch INTEGER NOT NULL);
"""


@dataclass(frozen=True, slots=True)
class LogIdentity:
    """The identity of a log. `store_uuid` is random and unique to the data directory. `created_ms`
    is Unix time."""

    store_uuid: str
    cluster_id: str
    created_ms: int


@dataclass(frozen=True, slots=True)
class RecordCodec:
    """How the log store reads a record: its bounds, and its hard state if it has one."""

    bounds: Callable[[bytes], RecordBounds]
    hard_state: Callable[[bytes], HardState | None]


RAFT_RECORDS = RecordCodec(
    bounds=record_bounds, hard_state=lambda record: unpack_log_record(record).hard_state
)
"""For records of the Raft binding. Tests of the log store use simpler ones."""


@dataclass(frozen=True, slots=True)
class RecoveredShard:
    """A shard's replica as it is on the disk."""

    replica_id: int
    generation: str
    """Names the state database."""
    hard_state: HardState
    """The newest one; hard states in `records` are older or equal."""
    truncated_index: int
    truncated_term: int
    """Index and term of the newest entry that was truncated."""
    records: list[bytes]
    """Whole records with needed entries, in order. The first may begin at or below the truncated
    index. A later record voids earlier entries from its first index on."""


@dataclass(frozen=True, slots=True)
class ShardRow:
    """A shard's row: the hard state and truncation point of its last truncation (P7), and the
    batches that they cover.

    Records in batches up to `since_batch` belong to earlier data of the shard. Hard states in
    batches up to `flushed_batch` are older than this row's.
    """

    replica_id: int
    generation: str
    hard_state: HardState
    truncated_index: int
    truncated_term: int
    since_batch: int
    flushed_batch: int
