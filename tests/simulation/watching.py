"""Wraps methods of stores, replicas and engines during a run, so that the validator sees each call.

The wrappers are removed at the end.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from context_node import _native
from context_node.cluster.nodes.moves import LeaderTransfers
from context_node.cluster.replication import replica_store
from context_node.cluster.replication.engine import Engine
from context_node.cluster.replication.pending import Proposal, Proposals
from context_node.cluster.replication.replica import Replica
from context_node.raft import Role
from context_node.state.apply import machine
from context_node.state.shard.commands import NoteArchived
from context_node.state.shard.shard_state import ShardState
from context_node.storage.data_directory import DataDirectory
from context_node.storage.databases.state_store import StateStore
from context_node.storage.log.log_file import LogFile
from context_node.storage.log.log_store import LogStore
from simulation.validator import Validator


@contextmanager
def watching(validator: Validator) -> Iterator[None]:
    """Report calls in all nodes of this interpreter to the validator until the block ends."""
    watches: list[tuple[Any, str, Any]] = []

    def wrap(kind: Any, name: str, around: Callable[..., Any]) -> None:
        original = getattr(kind, name)
        watches.append((kind, name, original))

        def watched(self: Any, *arguments: Any, **named: Any) -> Any:
            return around(original, self, *arguments, **named)

        setattr(kind, name, watched)

    watch = _Watch(validator)
    try:
        wrap(LogStore, "append", watch.append)
        for name in ("truncate", "install", "remove"):
            wrap(LogStore, name, watch.change(name))
        wrap(LogStore, "seal", validator.sealed)
        wrap(_native, "sync_file", validator.synced)
        wrap(LogFile, "synced", validator.reported)
        wrap(LogStore, "recover", watch.recover)
        wrap(DataDirectory, "replace_log", watch.replace_log)
        wrap(DataDirectory, "note_corruption", watch.corruption)
        wrap(StateStore, "checkpoint", watch.checkpoint)
        wrap(StateStore, "__init__", watch.state_open)
        wrap(replica_store, "remove_database", watch.remove_database)
        wrap(LeaderTransfers, "_transfer_all", watch.transfer_all)
        wrap(Replica, "apply", watch.apply)
        wrap(Replica, "_take_members", watch.members)
        wrap(Replica, "note_role", watch.role)
        wrap(Proposals, "done", watch.done)
        wrap(Engine, "receive", watch.receive)
        wrap(Engine, "remove", watch.remove)
        wrap(Engine, "_drain", watch.drain)
        wrap(Engine, "quiesce", watch.quiesce)
        wrap(Engine, "wake_led_by", watch.wake)
        wrap(machine, "note_archived", watch.note)
        yield
    finally:
        for kind, name, original in watches:
            setattr(kind, name, original)


class _Watch:
    """Each method calls the original that it wraps and reports to the validator."""

    def __init__(self, validator: Validator) -> None:
        self.validator = validator

    def note(self, original: Any, state: ShardState, command: NoteArchived) -> Any:
        result = original(state, command)
        self.validator.noted(state, command)
        return result

    def append(self, original: Any, log: LogStore, records: Any) -> None:
        original(log, records)
        self.validator.changing(log, [("append", shard, record) for shard, record in records])
        self.validator.mark(
            "several shards shared an fsync", len({shard for shard, _ in records}) > 1
        )

    def change(self, kind: str) -> Callable[..., Any]:
        def changing(original: Any, log: LogStore, *arguments: Any) -> Any:
            result = original(log, *arguments)
            self.validator.changing(log, [(kind, *arguments)])
            return result

        return changing

    def recover(self, original: Any, log: LogStore) -> Any:
        found = original(log)
        self.validator.recovered(log, found)
        return found

    def replace_log(self, original: Any, directory: DataDirectory, member: Any) -> None:
        self.validator.log_lost(member.identity.store_uuid)
        original(directory, member)

    def corruption(self, original: Any, directory: DataDirectory, error: Exception) -> None:
        self.validator.found_corruption(error)
        original(directory, error)

    def state_open(
        self, original: Any, store: StateStore, path: str, *arguments: Any, **named: Any
    ) -> None:
        original(store, path, *arguments, **named)
        self.validator.opened(path, store.applied().index)

    def checkpoint(self, original: Any, store: StateStore, *arguments: int) -> Any:
        index = store.applied().index
        result = original(store, *arguments)
        if result:
            self.validator.checkpointed(store.path, index)
        return result

    def remove_database(self, original: Any, path: str, disk: Any) -> None:
        self.validator.removing(path)
        original(path, disk)

    def transfer_all(self, original: Any, transfers: LeaderTransfers, spared: Any) -> int:
        given: int = original(transfers, spared)
        self.validator.mark(
            "leaderships were handed over because of a slow disk",
            given > 0 and transfers.store.has_slow_disk,
        )
        return given

    def apply(self, original: Any, replica: Replica, committed: Any, now: float) -> None:
        self.validator.applying(replica, committed)
        original(replica, committed, now)

    def members(self, original: Any, replica: Replica, conf_state: bytes) -> None:
        is_start = "has_peers" not in replica.__dict__
        original(replica, conf_state)
        if not is_start:
            self.validator.took_members(replica)

    def role(self, original: Any, replica: Replica, role: int) -> None:
        is_new = any(one.since is None for one in replica._proposals._waiting.values())
        self.validator.mark(
            "a leader with pending writes stepped down", role != Role.LEADER and is_new
        )
        original(replica, role)

    def done(self, original: Any, proposals: Proposals, index: int, proposal: Proposal) -> None:
        is_well = (
            proposal.since is not None
            and proposal.result.done()
            and not proposal.result.cancelled()
        )
        self.validator.mark("a write got its response after its leader had stepped down", is_well)
        original(proposals, index, proposal)

    def receive(
        self, original: Any, engine: Engine, node: int, messages: Sequence[tuple[int, bytes]]
    ) -> None:
        for shard, message in messages:
            replica = engine.replicas.get(shard)
            was_queued = replica is None or replica in engine._queue
            original(engine, node, [(shard, message)])
            # A message was taken if it queued its group. For a group that was already in the queue
            # this cannot be seen.
            if replica is not None and not was_queued:
                self.validator.received(node, replica, message, replica in engine._queue)

    def remove(self, original: Any, engine: Engine, replica: Replica, why: str) -> None:
        gathered = sum(shard == replica.shard for shard, _ in engine.writer._gathered)
        original(engine, replica, why)
        left = sum(shard == replica.shard for shard, _ in engine.writer._gathered)
        self.validator.mark("a replica with pending records was removed", gathered > 0)
        self.validator.check(
            not left,
            "P6",
            f"{left} records of replica {replica.group.replica_id} are written after its removal",
        )

    def quiesce(self, original: Any, engine: Engine, node: int, notices: Sequence[Any]) -> Any:
        awake = original(engine, node, notices)
        self.validator.mark("a member refused to quiesce", bool(awake))
        self.validator.mark("a group was quiesced", len(awake) < len(notices))
        return awake

    def wake(self, original: Any, engine: Engine, node: int, silent_ticks: int) -> None:
        quiesced = sum(replica.is_quiesced for replica in engine.replicas.values())
        original(engine, node, silent_ticks)
        self.validator.mark(
            "a quiesced group lost its leader's node",
            quiesced > sum(replica.is_quiesced for replica in engine.replicas.values()),
        )

    def drain(
        self, original: Any, engine: Engine, replica: Replica, persisted: int | None = None
    ) -> None:
        members = replica.conf_state
        original(engine, replica, persisted)
        self.validator.drained(replica, members)
