"""Converts a shard's in-memory state to database rows and back, without loss.

The index of the last applied Raft log entry is stored with the rows. They always reflect exactly
the entries up to that index.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from context_node.state.api.results import CommandResult
from context_node.state.apply.machine import Machine
from context_node.state.records import record_encoder
from context_node.state.shard.changes import Changes, LoadedBatch
from context_node.state.shard.cluster_state import ClusterState
from context_node.state.shard.context import (
    ContextMeta,
    context_size_bytes,
    flags,
    is_over_budget,
    saved_tokens,
)
from context_node.state.shard.file_state import Upload
from context_node.state.shard.fork_sources import ForkTask
from context_node.state.shard.index_terms import index_terms
from context_node.state.shard.loads import RestoreProgress
from context_node.state.shard.policies import (
    StoredPolicy,
    encode_policy,
    parse_policy,
    policy_decoder,
)
from context_node.state.shard.preamble_changes import decode_preamble, encode_preamble
from context_node.state.shard.retention import RetentionState, retention_ms
from context_node.state.shard.sharing import Withdrawal
from context_windows.window.preambles import NO_PREAMBLE, Preamble

_encode_result = record_encoder(CommandResult)
decode_result: Callable[[bytes], CommandResult] = msgspec.msgpack.Decoder(CommandResult).decode


@dataclass(frozen=True, slots=True)
class Applied:
    """The position in the Raft log that a shard's database has reached. The database holds the
    effects of all entries up to `index`, and no others."""

    index: int
    term: int
    """The Raft term of the last applied log entry."""
    conf_state: bytes
    """The encoded membership of the Raft group, as of the last applied log entry."""
    clock_ms: int
    """The newest timestamp in the shard's applied commands, in Unix milliseconds."""
    machine: bytes = b""
    """The shard-wide state that belongs to no context or policy, such as the progress of a restore,
    as an encoded `MachineRecord`."""


NOTHING_APPLIED: Final = Applied(0, 0, b"", 0)


class ContextRow(NamedTuple):
    """A row of the table `contexts`. `ordinal` is its integer primary key, which is in [1, 2**31)
    and never reused. Times are Unix milliseconds, and `metadata` is JSON."""

    ordinal: int
    id: str
    status: int
    created_at: int
    updated_at: int
    metadata: str
    record: bytes
    messages: int
    """Number of messages in the context's history."""
    size_bytes: int
    """The number of bytes that this context counts towards storage limits."""
    saved_tokens: int
    over_budget: int
    """1 if the context's window exceeds its token budget, otherwise 0."""
    last_message_at: int
    terms: str
    """Hashes of the filters that this context matches, such as `user=42`, as a JSON array of
    integers. They are indexed to speed up filtered lists of contexts."""
    expires_at: int | None = None
    """When the context expires, in Unix milliseconds. None unless a retention period is set
    directly on the context."""


class ShardTotals(NamedTuple):
    """Totals over all contexts in a shard's database, and the size of the database's used pages."""

    contexts: int
    messages: int
    saved_tokens: int
    over_budget: int
    database_bytes: int


class RewriteRow(NamedTuple):
    """A stored record of what a window contained right after it was compacted or replaced.
    `version` is the context's version at that point, and `record` is an encoded `RewriteRecord`."""

    version: int
    record: bytes


class StateDigest(NamedTuple):
    """A hash of a replica's whole state after the log entry `applied_index`, used to check that
    replicas agree."""

    applied_index: int
    digest: bytes
    """The hash of the replica's data. Empty if it could not be computed at the requested position
    in the Raft log."""


class PolicyRow(NamedTuple):
    """A database row that holds a shard's copy of a named policy. `deleted` is a boolean, stored as
    0 or 1."""

    name: str
    generation: int
    deleted: int
    record: bytes


@dataclass(slots=True)
class StateChanges:
    """A batch of changes to write to a shard's database in one transaction. `applied` identifies
    the last Raft log entry that the batch covers.

    Contexts and messages are deleted first, and inserted afterwards. A new row replaces any row
    with the same primary key.
    """

    applied: Applied
    changes: Changes = field(default_factory=Changes)
    contexts: list[ContextRow] = field(default_factory=list)
    keys: list[tuple[int, str, int, int, bytes, bytes]] = field(default_factory=list)
    """The new idempotency keys to store. Each row is (context's primary key, idempotency key, its
    position among the context's keys, Unix time in ms, hash of the request, encoded result)."""
    policies: list[tuple[str, int, int, bytes]] = field(default_factory=list)
    """The named policies to store, as rows of (name, change counter, deleted flag, encoded
    policy)."""
    preambles: list[tuple[int, bytes]] = field(default_factory=list)
    """The contexts' changed instructions and tool definitions to store, as rows of (context's
    primary key, encoded instructions and tools)."""


class MachineRecord(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of a shard's state other than its contexts and policies, such as unfinished
    uploads and the progress of a restore."""

    next_ordinal: int = 1
    cluster: bytes = b""
    erasures: tuple[tuple[str, int], ...] = ()
    archive_id: str = ""
    archive_epoch: int = 0
    has_trimmed: bool = False
    restore: RestoreProgress = RestoreProgress()
    uploads: dict[bytes, Upload] = {}
    retention: RetentionState = RetentionState()
    keys_since_ms: int = 0
    erased_messages: int = 0
    reached_ms: int = 0
    withdrawals: dict[int, Withdrawal] = {}
    withdrawn_index: int = 0
    reports: bytes = b""
    withdrawn_indexes: dict[int, int] = {}
    fork_tasks: dict[int, ForkTask] = {}
    saved_erasures: int | None = None


_machines = msgspec.msgpack.Decoder(MachineRecord)
_encode_machine = record_encoder(MachineRecord)


def machine_record(data: bytes) -> MachineRecord:
    """Decode the shard-wide state that belongs to no context or policy, such as the progress of a
    restore. Empty `data` gives the state of a new shard."""
    return _machines.decode(data) if data else MachineRecord()


def to_applied(machine: Machine, index: int, term: int, conf_state: bytes) -> Applied:
    """Build the record of how far a shard has applied its Raft log, which is saved with every
    database write. It includes shard-wide state, such as the clock and the encoded Raft membership
    (`conf_state`)."""
    record = MachineRecord(
        next_ordinal=machine.next_ordinal,
        cluster=machine.cluster.encode(),
        erasures=tuple(machine.erasures),
        archive_id=machine.archive_id,
        archive_epoch=machine.archive_epoch,
        has_trimmed=machine.has_trimmed,
        restore=machine.restore,
        uploads=machine.uploads,
        retention=machine.retention,
        keys_since_ms=machine.keys_since_ms,
        erased_messages=machine.erased_messages,
        reached_ms=machine.reached_ms,
        withdrawals=machine.quote_cleanups,
        withdrawn_index=machine.cleanup_index,
        reports=machine.reports,
        withdrawn_indexes=machine.cleanup_indexes,
        fork_tasks=machine.fork_tasks,
        saved_erasures=machine.saved_erasures,
    )
    return Applied(index, term, conf_state, machine.clock_ms, _encode_machine(record))


def state_changes(machine: Machine, index: int, term: int, conf_state: bytes) -> StateChanges:
    """Convert the state machine's unsaved changes to database rows. `index`, `term` and
    `conf_state` give the last applied Raft log entry and the group's membership at that point."""
    changes = machine.changes
    rows = StateChanges(to_applied(machine, index, term, conf_state), changes)
    for context in changes.contexts.values():
        meta, ordinal = context.meta, context.ordinal
        rows.contexts.append(
            context_row(
                ordinal, context.id, meta, context.record(), context.preamble, context.index_terms()
            )
        )
        if ordinal in changes.preambles:
            rows.preambles.append((ordinal, encode_preamble(context.preamble)))
        for key, kept in context.fresh_keys.items():
            rows.keys.append(
                (ordinal, key, kept.number, kept.at_ms, kept.digest, _encode_result(kept.result))
            )
    for name in sorted(changes.policies):
        policy = machine.policies[name]
        record = encode_policy(StoredPolicy(policy.record, policy.users, policy.sizes))
        rows.policies.append((name, policy.record.generation, int(policy.record.deleted), record))
    for loaded in changes.loaded:
        _add_loaded(rows, loaded)
    return rows


def context_row(
    ordinal: int,
    context_id: str,
    meta: ContextMeta,
    record: bytes,
    own: Preamble,
    terms: Iterable[int],
) -> ContextRow:
    """Build a context's row for the `contexts` table.

    Args:
        ordinal: The row's primary key.
        meta: The context's settings and counters. Call `Context.record` first to update
            them.
        record: The encoded context.
        own: The instructions and tools that are set on the context itself.
        terms: The hashes under which the context is indexed, for filtering lists of
            contexts.
    """
    times = meta.created_at_ms, meta.updated_at_ms
    sizes = (
        meta.last_seq,
        context_size_bytes(meta, own),
        saved_tokens(meta),
        int(is_over_budget(meta)),
    )
    listed = meta.last_message_at_ms, msgspec.json.encode(sorted(terms)).decode()
    own_ms = retention_ms(meta.config.retention)
    ends = None if own_ms is None else meta.updated_at_ms + own_ms, meta.purge_at_ms
    expires_at = min((at_ms for at_ms in ends if at_ms is not None), default=None)
    return ContextRow(
        ordinal,
        context_id,
        meta.status,
        *times,
        meta.shown_metadata.decode(),
        record,
        *sizes,
        *listed,
        expires_at,
    )


def read_machine(applied: Applied, policies: Iterable[PolicyRow]) -> Machine:
    """Rebuild a shard's in-memory state machine from its database rows. Contexts are not loaded."""
    kept = machine_record(applied.machine)
    machine = Machine(clock_ms=applied.clock_ms, next_ordinal=kept.next_ordinal)
    machine.cluster = ClusterState.decode(kept.cluster)
    machine.erasures = dict.fromkeys(kept.erasures)
    machine.archive_id, machine.archive_epoch = kept.archive_id, kept.archive_epoch
    machine.has_trimmed, machine.restore = kept.has_trimmed, kept.restore
    machine.uploads = kept.uploads
    machine.retention, machine.keys_since_ms = kept.retention, kept.keys_since_ms
    machine.erased_messages, machine.reached_ms = kept.erased_messages, kept.reached_ms
    machine.quote_cleanups, machine.cleanup_index = kept.withdrawals, kept.withdrawn_index
    machine.reports, machine.cleanup_indexes = kept.reports, kept.withdrawn_indexes
    machine.fork_tasks, machine.saved_erasures = kept.fork_tasks, kept.saved_erasures
    for row in policies:
        stored = policy_decoder.decode(row.record)
        machine.policies[row.name] = parse_policy(stored.record, stored.users, stored.sizes)
    return machine


def _add_loaded(rows: StateChanges, loaded: LoadedBatch) -> None:
    """Add a restored or copied context's settings, instructions and tools to the pending database
    writes, `rows`.

    Such a context arrives in batches. This does nothing unless `loaded` is the last one.
    """
    ordinal, batch, meta = loaded
    if (end := batch.end) is None or meta is None:
        return
    own = decode_preamble(end.preamble) if end.preamble else NO_PREAMBLE
    terms = index_terms(end.id, meta.shown_metadata, flags(meta))
    rows.contexts.append(context_row(ordinal, end.id, meta, end.record, own, terms))
    if end.preamble:
        rows.preambles.append((ordinal, end.preamble))
