"""Sends snapshots to replicas that are too far behind to catch up from the Raft log.

The leader writes a snapshot of the shard to its disk, and tells the follower about it in a Raft
message. The follower downloads the snapshot in chunks, installs it, and reports back. The leader
deletes the snapshot once no chunk has been requested for `SNAPSHOT_KEPT_S` seconds.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from context_node.base.timers import coalesced
from context_node.cluster.nodes import rpc
from context_node.cluster.nodes.endpoint import Endpoint
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.replica_store import ReplicaStore
from context_node.cluster.replication.shards import host_node
from context_node.raft import Ready
from context_node.state.api.errors import ApiError, Unavailable, Unprocessable
from context_node.storage.databases.snapshots import Manifest, Snapshot, SnapshotRefused
from context_node.storage.errors import StorageError

logger = logging.getLogger("contextstore.cluster")

SNAPSHOT_KEPT_S = 60.0
"""A leader deletes a snapshot when no follower has fetched a chunk of it for this long."""

SNAPSHOT_CHECK_S = 0.5
"""Interval at which a leader checks whether any follower needs a snapshot. A shorter one would cost
an idle node more CPU time."""

PULLS_AT_ONCE = 2
"""Maximum number of snapshots that a node fetches at the same time."""


class SnapshotTransfers:
    """Sends Raft snapshots to followers that are far behind, and fetches and installs snapshots
    from leaders. `spawn` starts a background task that may fail without stopping the node."""

    def __init__(
        self,
        store: ReplicaStore,
        endpoint: Endpoint,
        spawn: Callable[[Coroutine[Any, Any, None], str], None],
    ) -> None:
        self.taken = 0
        """The number of Raft snapshots that this node has created for followers on other nodes."""
        self.installed = 0
        """The number of Raft snapshots that this node has downloaded from leaders and installed."""
        self.received_bytes = 0
        """Bytes of snapshots fetched from other nodes."""
        self._store = store
        self._endpoint = endpoint
        self._spawn = spawn
        self._loop = asyncio.get_running_loop()
        self._snapshots: dict[int, list[tuple[Snapshot, float]]] = {}
        """The Raft snapshots that followers can download from this node, by shard. Each is paired
        with the time of its last use, so that unused ones can be deleted."""
        self._is_taking: set[int] = set()
        self._pulls = asyncio.Semaphore(PULLS_AT_ONCE)
        endpoint.serve(rpc.snapshot_chunk, self._chunk)
        endpoint.serve(rpc.snapshot_done, self._done)

    # --- on the leader ------------------------------------------------------------------------

    async def run_snapshots(self) -> None:
        """Run the background loop that creates Raft snapshots for followers that are far behind,
        and deletes the snapshots that nobody is downloading any more."""
        while True:
            await asyncio.sleep(coalesced(SNAPSHOT_CHECK_S))
            for replica in self._store.shards.all():
                if replica.is_quiesced:
                    continue  # its followers are up to date
                wanted = (
                    0
                    if replica.failure is not None or replica.group.poisoned
                    else replica.group.snapshot_requested
                )
                if wanted and replica.shard not in self._is_taking:
                    self._is_taking.add(replica.shard)
                    self._spawn(self._take(replica), "take snapshot")
            self._discard_old()

    async def _take(self, replica: Replica) -> None:
        try:
            snapshot = await self._store.take_snapshot(replica.shard)
        except (ApiError, StorageError) as error:
            logger.warning(
                "no snapshot of shard %d: %s",
                replica.shard,
                error,
                extra={"event": "snapshot_not_taken"},
            )
            await asyncio.sleep(1.0)
            return
        finally:
            self._is_taking.discard(replica.shard)
        self.taken += 1
        self._snapshots.setdefault(replica.shard, []).append((snapshot, self._loop.time()))
        if self._store.shards.held(replica.shard) is replica and replica.failure is None:
            manifest = snapshot.manifest
            if (engine := self._store.engine) is not None:
                with suppress(Unavailable), replica.guarding():
                    replica.group.set_snapshot(
                        manifest.index, manifest.term, manifest.conf_state, manifest.encode()
                    )
                    engine.queue(replica)

    def _discard_old(self) -> None:
        now = self._loop.time()
        for shard, kept in list(self._snapshots.items()):
            for snapshot, asked in kept:
                if now - asked > SNAPSHOT_KEPT_S:
                    self._discard(shard, snapshot)

    def _discard(self, shard: int, snapshot: Snapshot) -> None:
        kept = self._snapshots.pop(shard, [])
        # Raft announces only the newest snapshot.
        if kept and snapshot is kept[-1][0]:
            self._stop_offering(shard)
        if others := [each for each in kept if each[0] is not snapshot]:
            self._snapshots[shard] = others
        snapshot.discard()

    def _stop_offering(self, shard: int) -> None:
        """Stop offering a shard's snapshot to its followers, because the file is about to be
        deleted."""
        replica = self._store.shards.held(shard)
        if replica is not None and replica.failure is None:
            with suppress(Unavailable), replica.guarding():
                replica.group.clear_snapshot()

    async def _chunk(self, shard: int, index: int, number: int) -> bytes:
        """Return chunk `number` of a shard's Raft snapshot to a follower that is downloading it.
        `index` is the log index at which the snapshot was taken.

        Raises `Unprocessable` if the snapshot has been deleted, and `Unavailable` if it cannot be
        read.
        """
        kept = self._snapshots.get(shard, [])
        for position, (snapshot, _) in enumerate(kept):
            if snapshot.manifest.index == index:
                kept[position] = (snapshot, self._loop.time())
                if (replica := self._store.shards.held(shard)) is not None:
                    replica.note_snapshot()
                try:
                    return await asyncio.to_thread(snapshot.chunk, number)
                except (OSError, SnapshotRefused) as error:
                    self._discard(shard, snapshot)  # Raft then asks for a new one
                    raise Unavailable(
                        "The snapshot cannot be read now.", retry_after_s=1, why=str(error)
                    ) from None
        raise Unprocessable(
            f"There is no snapshot of shard {shard} at entry {index} here.", shard=shard
        )

    async def _done(self, shard: int, replica_id: int, is_installed: bool) -> None:
        """On a shard's leader, tell Raft whether a follower managed to install the snapshot that it
        was sent."""
        replica, engine = self._store.shards.held(shard), self._store.engine
        if replica is not None and replica.leads and engine is not None:
            with replica.guarding():
                replica.group.report_snapshot(replica_id, is_installed)
            engine.queue(replica)

    # --- on the follower ----------------------------------------------------------------------

    def install(self, replica: Replica, ready: Ready) -> None:
        """Start a background task that downloads a snapshot from the shard's leader and replaces
        this replica's data with it. `ready` is the output of raft-rs that names the snapshot."""
        assert ready.snapshot is not None
        _index, _term, _conf_state, data = ready.snapshot
        self._spawn(
            self._install(replica, data, host_node(replica.group.leader_id)),
            "install snapshot",
        )

    async def _install(self, replica: Replica, announced: bytes, leader: int) -> None:
        is_installed = False
        async with self._pulls:
            try:
                await self._pull(replica, Manifest.decode(announced), leader)
                is_installed = True
            except (ApiError, SnapshotRefused, StorageError, OSError) as error:
                logger.warning(
                    "snapshot of shard %d not installed: %s",
                    replica.shard,
                    error,
                    extra={"event": "snapshot_not_installed"},
                )
                # After a failed or full disk the whole node restarts or recovers.
                with suppress(Unavailable, StorageError):
                    await self._store.reopen_replica(replica)
        try:
            await self._endpoint.call(
                leader,
                rpc.snapshot_done,
                replica.shard,
                replica.group.replica_id,
                is_installed,
                timeout_s=5.0,
            )
        except ApiError:
            pass  # a new leader checks the follower's progress itself

    async def _pull(self, replica: Replica, manifest: Manifest, leader: int) -> None:
        incoming = self._store.incoming_snapshot(manifest)
        try:
            for number in incoming.missing:
                chunk = await self._endpoint.call(
                    leader, rpc.snapshot_chunk, manifest.shard, manifest.index, number
                )
                self.received_bytes += len(chunk)
                await asyncio.to_thread(incoming.add, number, chunk)
            await self._store.install_snapshot(incoming, replica.group.replica_id)
            self.installed += 1
        except BaseException:
            if self._store.shards.held(manifest.shard) is replica:
                await asyncio.to_thread(incoming.discard)
            raise
