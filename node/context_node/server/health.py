"""Detects this node's health problems (*conditions*), such as a slow disk or overload.

It logs when a problem begins or ends on any node of the cluster. It also measures free disk space,
so that shards can refuse new data before the disk fills up (see `storage/disk.py`).
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime

from context_node.base.security.tls import Credentials, Validity
from context_node.base.timers import coalesced
from context_node.cluster.nodes.clock import ClusterClock
from context_node.cluster.nodes.rpc import NodeHealth
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.replica_store import ReplicaStore
from context_node.cluster.replication.shards import host_node
from context_node.control.health.conditions import NodeCondition
from context_node.state.shard.clock_resets import SKEW_MS
from context_node.storage.disk import BALLAST_BELOW_BYTES, BALLAST_BYTES, DiskAccess

logger = logging.getLogger("contextstore.node")

LOOK_S = 1.0
"""Interval between two health checks."""

RECENT_S = 30.0
"""The period, in seconds, over which a node counts rejected requests and process freezes to judge
its own health."""

REJECTIONS_MIN = 30
"""A node reports itself as overloaded if it has rejected this many requests in the last `RECENT_S`
seconds."""

PAUSES_MIN = 3
"""A node reports itself as stalled if its process has frozen this many times within `RECENT_S`. A
single freeze is not worth an alert."""

REPLACED_S = 10.0
"""How long a replica must be out of service before the node reports that as a problem. The delay
avoids a false alarm while a replica is being replaced by a newer copy."""

CRASHES_MIN = 3
"""The number of crashes within `CRASHES_MS` at which a node reports that it keeps restarting."""

CRASHES_MS = 10 * 60 * 1000

EXPIRING_S, EXPIRING_SHARE = 14 * 86_400.0, 0.2
"""A certificate is reported as expiring in its last two weeks, or in the last fifth of its lifetime
if that is shorter. Automatic renewal should have replaced it by then."""


class Recent:
    """Measures how much a counter has grown in the last `RECENT_S` seconds."""

    def __init__(self) -> None:
        self._seen: deque[tuple[float, int]] = deque()

    def take(self, now: float, count: int) -> None:
        self._seen.append((now, count))
        while now - self._seen[0][0] > RECENT_S:
            self._seen.popleft()

    @property
    def growth(self) -> int:
        return self._seen[-1][1] - self._seen[0][1] if self._seen else 0


@dataclass
class HealthWatch:
    """Monitors one node for problems such as a full disk or overload. Configure it with `use`, then
    start `run` as a task."""

    store: ReplicaStore
    disk: DiskAccess
    data_dir: str
    clock: ClusterClock
    pauses: Callable[[], int]
    """Returns how often this process has frozen for more than half of Raft's election timeout."""
    full_nodes: Callable[[], Iterable[int]]
    """A callback that returns the numeric ids of the other nodes whose disks are full."""
    disk_rooms: Callable[[], Mapping[int, int]]
    """A callback that returns {node id: usable bytes} for the other nodes that are low on disk
    space."""
    compare: Callable[[], dict[NodeCondition, str]]
    """A callback that compares this node with its peers to find problems such as clock skew. It
    returns an explanation for each problem."""
    has_corrupt_files: Callable[[], bool]

    def __post_init__(self) -> None:
        self._refused: Callable[[], int] = lambda: 0
        self._credentials: Iterable[Credentials] = ()
        self._recent_rejections, self._recent_pauses = Recent(), Recent()
        self._failed_since: dict[Replica, float] = {}
        self._logged: frozenset[tuple[str, str]] = frozenset()

    def use(self, refused: Callable[[], int], credentials: Iterable[Credentials]) -> None:
        """Enable the health checks for overload and for expiring TLS certificates. `refused`
        returns how many requests the node has rejected for overload so far. `credentials` are the
        certificates to watch."""
        self._refused = refused
        self._credentials = credentials

    # --- reports ------------------------------------------------------------------------------

    def conditions(self) -> tuple[NodeCondition, ...]:
        """Return this node's current health problems, such as a full disk."""
        store, space, compared = self.store, self.store.space, self.compare()
        known = {
            NodeCondition.RESTARTING: self.is_restarting,
            NodeCondition.STALLED: self._recent_pauses.growth >= PAUSES_MIN,
            NodeCondition.PARTITIONED: NodeCondition.PARTITIONED in compared,
            NodeCondition.REPLICA_DIVERGED: any(one.has_diverged for one in store.shards.all()),
            NodeCondition.DATA_CORRUPT: store.has_corrupt_data,
            NodeCondition.REPLICA_STOPPED: self._has_stopped_replica(),
            NodeCondition.FILE_CORRUPT: self.has_corrupt_files(),
            NodeCondition.DISK_FULL: store.has_full_disk,
            NodeCondition.DISK_LOW: space.is_low and not store.has_full_disk,
            NodeCondition.DISK_SLOW: store.has_slow_disk,
            NodeCondition.OVERLOADED: self._recent_rejections.growth >= REJECTIONS_MIN,
            NodeCondition.CLOCK_SKEW: NodeCondition.CLOCK_SKEW in compared,
            NodeCondition.FUTURE_TIMESTAMPS: self._has_future_times(),
            NodeCondition.MACHINE_MAJORITY: NodeCondition.MACHINE_MAJORITY in compared,
            NodeCondition.CERTIFICATE_EXPIRING: self._is_certificate_expiring(),
        }
        return tuple(condition for condition, is_there in known.items() if is_there)

    def report(self) -> NodeHealth:
        """Return the node's health conditions, with its disk space and certificate expiry."""
        space, ends = self.store.space.found, self.certificate_expires_at()
        return NodeHealth(
            self.conditions(),
            None if space is None else space.free_bytes,
            None if space is None else space.size_bytes,
            None if ends is None else f"{datetime.fromtimestamp(ends, UTC):%Y-%m-%dT%H:%M:%SZ}",
            "; ".join(self.compare().values()),
        )

    def crashes(self) -> int:
        """Count this node's crashes within the last `CRASHES_MS`."""
        log = self.store.log
        return 0 if log is None else log.notes.crashes_since(self.clock.own_ms() - CRASHES_MS)

    def _has_future_times(self) -> bool:
        """Return whether any shard on this node holds a timestamp in the future, which means that a
        node's clock was wrong. In a cluster, the timestamp must be ahead of most nodes' clocks."""
        passed_ms = self.clock.passed_ms()
        latest_ms = max(passed_ms, self.clock.now_ms()) + 2 * SKEW_MS
        return passed_ms > 0 and self.store.logged_ms() > latest_ms

    def _has_stopped_replica(self) -> bool:
        since = self._failed_since.values()
        return any(asyncio.get_running_loop().time() - one >= REPLACED_S for one in since)

    @property
    def is_restarting(self) -> bool:
        """Whether this node is in a crash loop."""
        return self.crashes() >= CRASHES_MIN

    def certificate_expires_at(self) -> float | None:
        """Return the earliest expiry of the node's certificates as a Unix time, or None without
        TLS."""
        return min((one.ends for one in self._validities()), default=None)

    def _is_certificate_expiring(self) -> bool:
        return any(
            one.ends - self.clock.own_ms() / 1000
            < min(EXPIRING_S, EXPIRING_SHARE * (one.ends - one.begins))
            for one in self._validities()
        )

    def _validities(self) -> list[Validity]:
        return [one.validity for one in self._credentials if one.validity is not None]

    # --- measuring ----------------------------------------------------------------------------

    async def run(self, conditions: Callable[[], Iterable[tuple[str, str]]]) -> None:
        """Check the node's health periodically, until cancelled.

        The callback `conditions` lists the whole cluster's problems as (node name, problem) pairs.
        Each problem is logged when it begins and when it ends.
        """
        loop = asyncio.get_running_loop()
        while True:
            await self._measure_space()
            self._limit_shards()
            self._recent_rejections.take(loop.time(), self._refused())
            self._recent_pauses.take(loop.time(), self.pauses())
            self._note_failed_replicas(loop.time())
            self._log(frozenset(conditions()))
            await asyncio.sleep(coalesced(LOOK_S))

    def _note_failed_replicas(self, now: float) -> None:
        engine = self.store.engine
        replicas = [] if engine is None else engine.replicas.values()
        # Divergence and corruption are reported as conditions of their own.
        failed = [
            one
            for one in replicas
            if one.failure is not None and not (one.has_diverged or one.store.corruption)
        ]
        self._failed_since = {one: self._failed_since.get(one, now) for one in failed}

    def note_stop(self) -> None:
        """Record on disk that the node is shutting down on purpose, so that the next start does not
        count it as a crash. Safe to call more than once."""
        engine, log = self.store.engine, self.store.log
        if engine is not None and not engine.is_failed and log is not None and log.notes.starts:
            engine.with_log(lambda log: log.notes.forget_starts())

    async def _measure_space(self) -> None:
        space = self.store.space
        owed = sum(one.owed_bytes() for one in self.store.shards.all() if one.failure is None)
        charged = space.charged_bytes
        found = await asyncio.to_thread(self.disk.space, self.data_dir)
        # Writes that were accepted during the measurement may be missing from it.
        space.take(found, owed + space.charged_bytes - charged)
        if found and 4 * BALLAST_BYTES < found.free_bytes < BALLAST_BELOW_BYTES:
            await asyncio.to_thread(self.disk.hold_ballast, self.data_dir)

    def _limit_shards(self) -> None:
        """Limit each shard's writes according to free disk space.

        A write must fit on a majority of the shard's voting replicas. So one full disk among three
        nodes does not stop writes.
        """
        space, full, rooms = self.store.space, set(self.full_nodes()), self.disk_rooms()
        for replica in self.store.shards.all():
            if replica.failure is not None:
                continue
            own, voters = replica.group.replica_id, replica.members.voters
            closed = sum(
                space.is_full if voter == own else host_node(voter) in full for voter in voters
            )
            each = sorted(
                space.room_bytes if voter == own else rooms.get(host_node(voter), math.inf)
                for voter in voters
            )
            # The lower median is the largest amount that a majority can still store.
            room = each[(len(each) - 1) // 2] if each else math.inf
            if not space.is_full:  # The reports of the others lack the newest writes.
                room = min(room, space.room_bytes)
            replica.room.note(room, is_full=2 * closed >= len(voters) > 0)

    def _log(self, conditions: frozenset[tuple[str, str]]) -> None:
        for node, condition in sorted(conditions - self._logged):
            logger.warning(
                "a condition began",
                extra={"event": "condition_began", "condition": condition, "node": node},
            )
        for node, condition in sorted(self._logged - conditions):
            logger.info(
                "a condition ended",
                extra={"event": "condition_ended", "condition": condition, "node": node},
            )
        self._logged = conditions
