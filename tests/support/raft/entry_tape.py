"""Records every entry that the replicas of this process apply, and replays them into a state
machine without interruptions, for comparison.

For every entry it checks that the index has the same term and content each time it is applied (I5),
and that entries are applied in order without gaps.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, cast

from context_node.cluster.replication.replica import Replica
from context_node.raft import ConfState, Group
from context_node.state.apply.machine import Machine
from context_node.storage.data_directory import FIRST_INDEX
from context_node.storage.databases.rows import Applied
from context_node.storage.databases.state_store import StateOptions, StateStore
from support.disks.power_cut_vfs import PowerCutDisk

Entry = tuple[int, int, int, bytes]
"""(index, term, kind, data), as `Ready.committed` gives them."""

CONF_STATE = ConfState(voters=(1,)).encode()


class EntryTape:
    """The applied entries by shard and index."""

    def __init__(self) -> None:
        self.entries: dict[int, dict[int, Entry]] = {}

    @contextmanager
    def running(self) -> Iterator[None]:
        """Record everything that a replica of this process applies until the block ends."""
        apply = Replica.apply
        tape = self

        def recorded(self: Replica, committed: Sequence[Entry], now: float) -> None:
            tape.note(self.shard, self.applied_index + len(self.deferred), committed)
            apply(self, committed, now)

        setattr(Replica, "apply", recorded)  # noqa: B010 - mypy refuses to assign to a method
        try:
            yield
        finally:
            setattr(Replica, "apply", apply)  # noqa: B010

    def note(self, shard: int, applied_index: int, committed: Sequence[Entry]) -> None:
        """Record the entries that a replica applies next. `applied_index` is that before them."""
        known = self.entries.setdefault(shard, {})
        for expected, entry in enumerate(committed, applied_index + 1):
            assert entry[0] == expected, (
                f"shard {shard} applies entry {entry[0]} after entry {expected - 1}"
            )
            before = known.setdefault(expected, entry)
            assert before == entry, (
                f"entry {expected} of shard {shard} changed after it was applied (I5)"
            )

    def digest(self, shard: int, index: int) -> tuple[int, bytes]:
        """The `StateStore.digest` of a replica that applies the tape up to `index` without a
        restart, an eviction or a flush."""
        disk = PowerCutDisk()
        store = StateStore(f"reference-{shard}.db", shard, StateOptions(exclusive=True, disk=disk))
        replica = Replica(
            shard,
            cast(Group, _NoGroup()),
            Machine(),
            store,
            applied=Applied(FIRST_INDEX, FIRST_INDEX, CONF_STATE, 0),
            loop=cast(Any, None),
            on_work=lambda _replica: None,
            on_event=lambda _replica, _event: None,
            on_storage_error=lambda _error: None,
        )
        known = self.entries.get(shard, {})
        replica.apply([known[at] for at in range(FIRST_INDEX + 1, index + 1)], 0.0)
        # Lets the flush store the applied index even if no entry was applied.
        replica.flusher.stored_index = FIRST_INDEX - 1
        replica.flusher.flush()
        digest = store.digest()
        store.close()
        disk.close()
        return digest


class _NoGroup:
    """The parts of `Group` that a replica uses while it applies entries."""

    replica_id = 1
    is_leader = False

    def applied(self, index: int) -> None:
        pass
