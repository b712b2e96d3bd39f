"""Injects faults into a simulated cluster, and repairs them.

A disk is lost or damaged only while all shards are fully replicated, and its replicas are replaced
before the next such fault. `heal` ends all faults.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from context_node.cluster.replication.maintenance.loop import Maintenance
from context_node.cluster.replication.maintenance.scrub import Scrub
from context_node.cluster.replication.replica import Replica
from context_node.state.api.errors import ApiError
from context_node.state.shard.commands import NEWEST
from context_node.storage.databases.state_store import StateStore
from context_node.storage.errors import StorageError
from simulation.administrator import FACTOR, Administrator
from simulation.clients import LOGS, RANDOM_IDS
from simulation.network import NetworkFaults
from simulation.validator import Validator
from simulation.world import FIRST, DiskPace, Life, World
from support.disks.damage import KINDS, damaged

JUMPS_MS = (0, 20 * 60_000, 3_600_000, 365 * 86_400_000)


class Faults:
    """`run` injects one fault after the other, and `mend` repairs the damage."""

    def __init__(self, world: World, validator: Validator) -> None:
        self.world = world
        self.validator = validator
        self.is_over = False
        self._random = random.Random(world.loop.random.getrandbits(64))
        self.administrator = Administrator(world, validator)
        self._stores = 0
        self._damaged: tuple[Life, Scrub | None, int] | None = None
        """The machine with the last damage, its scrub at that time, and the count of that."""
        self._is_raised = False
        """Whether the feature level may have been raised."""
        chosen = self._random
        kinds: dict[str, tuple[float, Callable[[], Awaitable[None]]]] = {
            "kill": (3, self._kill),
            "cut the power": (4, self._cut_power),
            "cut the power in a disk operation": (4, self._cut_power_within),
            "cut the power of all": (0.5, self._cut_power_of_all),
            "kill in a commit": (3, self._kill_in_commit),
            "pause": (2, self._pause),
            "stop": (1, self._stop),
            "partition": (2, self._partition),
            "isolate": (2, self._isolate),
            "cut one way": (2, self._cut_one_way),
            "ring": (0.7, self._ring),
            "degrade the network": (3, self._degrade_network),
            "failing sync": (1, self._failing_sync),
            "full disk": (0.7, self._full_disk),
            "slow disk": (1, self._slow_disk),
            "clock jump": (3, self._clock_jump),
            "transfer": (2, self.administrator.transfer),
            "move": (4, self.administrator.move),
            "there and back": (2, self._there_and_back),
            "repeat a step": (1, self.administrator.repeat),
            "checkpoint": (3, self._checkpoint),
            "old reader": (2, self._old_reader),
            "damage a file": (5, self._damage_file),
            "lose a disk": (2, self._lose_disk),
        }
        if world.archive is not None:
            kinds["archive unreachable"] = (3, self._archive_unreachable)
            if world.archiving.tail_keep is None:
                # Only without trimming: trimmed messages exist only in the archive.
                kinds["archive goes back"] = (1, self._archive_goes_back)
        # Each run favours some kinds of faults and leaves out others.
        self._kinds = {
            name: (weight * chosen.choice((0, 0.5, 1, 1, 4)), act)
            for name, (weight, act) in kinds.items()
        }
        if chosen.random() < 0.25:
            self._kinds["damage a file"] = (60, self._damage_file)
        if NEWEST > FIRST:
            self._kinds["upgrade"] = (60, self._upgrade)
        self._pause_s = chosen.choice((0.05, 0.3, 1.5))
        self._pace = DiskPace(
            chosen.choice((0.0003, 0.002, 0.01)),
            chosen.choice((0.01, 0.2)),
            chosen.choice((0.05, 0.3)),
        )
        self._down_s = chosen.choice((0.05, 0.5, 3.0))

    async def run(self) -> None:
        for life in self.world.lives:
            life.disk_pace.set(self._pace)
        names = list(self._kinds)
        weights = [self._kinds[name][0] + 1e-9 for name in names]
        while True:
            await asyncio.sleep(self._random.random() * 2 * self._pause_s)
            name = self._random.choices(names, weights)[0]
            if self.is_over:
                return
            self.validator.mark(f"fault: {name}")
            await self._kinds[name][1]()

    async def mend(self) -> None:
        """Restart dead nodes after a while, replace the replicas of lost disks, and complete
        interrupted moves."""
        while True:
            await asyncio.sleep(0.2 + self._random.random() * self._down_s)
            for life in self.world.lives:
                if not life.is_alive:
                    life.start()
            await self.administrator.replace()

    def heal(self) -> None:
        """End all faults."""
        self.is_over = True
        if self.world.archive is not None:
            self.world.archive.heal()
        network = self.world.network
        network.heal()
        network.faults = NetworkFaults(tail_share=0.0)
        self._down_s = 0.1
        for life in self.world.lives:
            if self._is_raised and life.revision < NEWEST:
                # The cluster would refuse this node at its next start, as it does not understand
                # the feature level.
                life.revision = NEWEST
                if life.is_alive:
                    life.lose_process()
            life.disk.space_bytes, life.disk.failing_syncs, life.disk.cut_at = None, 0, None
            life.disk_pace.set(DiskPace(slow_share=0.0))
            life.clock_jump_ms, life.clock_rate = 0, 1.0
            if life.process is not None and life.process.is_paused:
                life.process.resume()

    @property
    def is_mending(self) -> bool:
        """Whether a disk is lost, or may have damage that is not repaired yet."""
        if self._damaged is not None:
            life, scrub, count = self._damaged
            if not life.is_serving or life.node is None or (now := life.node.scrub) is None:
                return True
            # A scrub that was under way may have passed the damage already.
            if now.count <= (count + 1 if now is scrub else 0) or life.node.store.has_corrupt_data:
                return True
            self._damaged = None
        return bool(self.administrator.lost)

    async def _archive_unreachable(self) -> None:
        archive = self.world.archive
        assert archive is not None
        archive.is_unreachable = True
        await asyncio.sleep(self._random.random() * 2)
        life = self._someone()
        if (
            life is not None
            and life.is_serving
            and life.node is not None
            and self._random.random() < 0.5
        ):
            # Pending erasures must survive the truncation of the log and the death of all
            # processes.
            for context_id in RANDOM_IDS:
                life.run(_purge(life.node.service, context_id))
            await asyncio.sleep(0.5)
            await self._checkpoint()
            await asyncio.sleep(0.3)
            await self._cut_power_of_all()
            await asyncio.sleep(self._random.random() * 2)
        archive.is_unreachable = False

    async def _archive_goes_back(self) -> None:
        assert self.world.archive is not None
        self.world.archive.go_back(LOGS)

    async def _until(self, condition: Callable[[], bool], seconds: float) -> None:
        end = self.world.loop.time() + seconds
        for _ in range(100):
            if condition() or self.world.loop.time() >= end:
                return
            await asyncio.sleep(seconds / 100)

    # --- processes and disks ------------------------------------------------------------------

    def _someone(self) -> Life | None:
        alive = [life for life in self.world.lives if life.is_alive]
        return self._random.choice(alive) if alive else None

    async def _kill(self) -> None:
        if (life := self._someone()) is not None:
            life.lose_process()

    async def _cut_power(self) -> None:
        if (life := self._someone()) is not None:
            life.lose_power()

    async def _cut_power_within(self) -> None:
        if (life := self._someone()) is not None:
            life.disk.cut_at = life.disk.operations + self._random.randint(1, 30)
            await asyncio.sleep(0.5)
            life.disk.cut_at = None

    async def _cut_power_of_all(self) -> None:
        for life in self.world.lives:
            if life.is_alive:
                life.lose_power()

    async def _kill_in_commit(self) -> None:
        """Kill a process while one of its disk jobs has run but has not been reported."""
        life = self._someone()
        await self._until(
            lambda: (
                life is None or not life.is_alive or any(worker.running for worker in life.workers)
            ),
            0.1,
        )
        if life is not None and life.is_alive:
            self.validator.mark(
                "a process was killed while its disk worked",
                any(worker.running for worker in life.workers),
            )
            self._random.choice((life.lose_process, life.lose_power))()

    async def _pause(self) -> None:
        life = self._someone()
        if life is None or life.process is None:
            return
        process = life.process
        self.validator.mark(
            "a leader was paused",
            any(replica.group.is_leader for replica in life.replicas if replica.failure is None),
        )
        process.pause()
        await asyncio.sleep(self._random.choice((0.1, 0.6, 2.0, 6.0)) * self._random.random())
        process.resume()

    async def _stop(self) -> None:
        """Planned stop, as on SIGTERM."""
        if (life := self._someone()) is not None:
            await self._stop_in_order(life)

    async def _upgrade(self) -> None:
        """Upgrade or downgrade a node. Sometimes also try to raise the feature level, which ends
        the upgrade."""
        behind = [life for life in self.world.lives if life.is_alive and life.revision < NEWEST]
        # Most steps are upgrades, as otherwise the cluster's upgrade would never end.
        life = (
            self._random.choice(behind)
            if behind and self._random.random() < 0.8
            else self._someone()
        )
        if life is None:
            return
        if self._random.random() < 0.5:
            await self._stop_in_order(life)
        if life.is_alive:
            life.lose_process()
        life.revision = NEWEST if life.revision < NEWEST else FIRST
        if self._random.random() < 0.4:
            self._is_raised = True
            await self.administrator.step(lambda admin: admin.raise_level(NEWEST))
            levels = [
                each.machine.cluster.level
                for other in self.world.lives
                for each in other.replicas
                if each.failure is None
            ]
            self.validator.mark("the feature level was raised", max(levels, default=0) == NEWEST)

    async def _stop_in_order(self, life: Life) -> None:
        if not life.is_ready or life.node is None:
            return
        life.is_ready = False
        life.excuse = "it was stopped"
        node, process = life.node, life.process
        assert process is not None
        stopping = life.run(node.stop())
        await self._until(lambda: stopping.done() or process.is_dead, 10.0)
        self.validator.mark("a node stopped in order", stopping.done())
        if life.process is process and not process.is_dead:
            life.lose_process()

    async def _failing_sync(self) -> None:
        if (life := self._someone()) is not None:
            life.excuse = "its disk failed a sync"
            life.disk.failing_syncs = 1

    async def _full_disk(self) -> None:
        life = self._someone()
        if life is None:
            return
        life.excuse = "its disk was full"
        disk = life.disk
        disk.space_bytes = sum(
            len(inode.cached) for inode in disk.names.values()
        ) + self._random.choice((0, 5_000, 20_000))
        await asyncio.sleep(self._random.random() * 2)
        disk.space_bytes = None
        if life.disk is not disk:
            life.disk.space_bytes = None

    async def _slow_disk(self) -> None:
        if (life := self._someone()) is not None:
            life.disk_pace.set(DiskPace(self._pace.usual_s, 0.5, self._random.choice((0.05, 0.4))))
            await asyncio.sleep(self._random.random() * 2)
            life.disk_pace.set(self._pace)

    async def _clock_jump(self) -> None:
        """Any clock may be off by a little. That of the first machine is wrong by up to a year."""
        self._random.choice(self.world.lives).clock_jump_ms += self._random.choice((-5, 5))
        life = self.world.lives[0]
        life.clock_jump_ms = self._random.choice((-1, 1)) * self._random.choice(JUMPS_MS)
        life.clock_rate = self._random.choice((0.8, 1.0, 1.2))

    async def _checkpoint(self) -> None:
        """Truncate logs, so that a replica that is behind needs a snapshot."""
        for life in list(self.world.lives):
            if life.is_serving and life.node is not None and life.node.maintenance is not None:
                maintenance = life.node.maintenance
                for replica in life.replicas:
                    if replica.failure is None and not replica.is_installing:
                        keeps = self._random.random() < 0.3
                        life.run(_checkpoint(maintenance, replica, keeps))
                        if self._random.random() < 0.5:
                            # A second checkpoint during the first, as a vacuum can run during
                            # regular maintenance.
                            life.run(
                                _checkpoint(
                                    maintenance, replica, keeps, self._random.random() * 0.02
                                )
                            )

    async def _old_reader(self) -> None:
        """Simulate a process that reads an old state of a node's databases, so that checkpoints
        stay incomplete. The simulated disk has no shared memory, so a real second reader is not
        possible."""
        life = self._someone()
        if life is None:
            return
        stores = [replica.store for replica in life.replicas if replica.failure is None]

        def checkpoint(store: StateStore, *_: int) -> bool:
            self.validator.mark("a checkpoint was not complete")
            return False

        for store in stores:
            vars(store)["checkpoint"] = partial(checkpoint, store)
        await self._checkpoint()
        await asyncio.sleep(self._random.random() * 2)
        for store in stores:
            vars(store).pop("checkpoint")

    async def _damage_file(self) -> None:
        """Damage any file of a killed node, or a database of a running one."""
        await self._until(self._can_lose_data, 1.0)
        if self.is_over or not self._can_lose_data():
            return
        life = self._random.choice(self.world.lives)
        assert life.node is not None and life.node.scrub is not None
        self._damaged = (life, life.node.scrub, life.node.scrub.count)
        names = sorted(name for name in life.disk.names if name.endswith(".db"))
        if self._random.random() < 0.7:
            life.lose_process()
            names += [*sorted(life.disk.names), *["data/log.db-wal"] * 8]
        name, kind = self._random.choice(names), self._random.choice(KINDS)
        life.disk.rot(name, damaged(life.disk.read_at(name, 0, 1 << 40), kind, self._random))
        self.validator.damaged.add(life.name)
        self.validator.mark("a file was damaged")

    def _can_lose_data(self) -> bool:
        lives = self.world.lives
        return not self.is_mending and all(life.is_serving for life in lives) and self._is_whole()

    async def _lose_disk(self) -> None:
        lives = self.world.lives
        if not self._can_lose_data():
            return
        life = self._random.choice(
            [life for life in lives if life.node is not None and life.node.cluster is not None]
        )
        assert life.node is not None and life.node.cluster is not None
        self.administrator.lost.add(life.node.cluster.members.number)
        self.validator.removed.update(replica.group.replica_id for replica in life.replicas)
        life.lose_power()
        self._stores += 1
        replacement = Life(self.world, life.index, self._stores)
        replacement.host, replacement.revision = life.host, life.revision
        replacement.disk_pace.set(self._pace)
        replacement.join = tuple(f"{other.host}:1" for other in lives if other is not life)
        self.world.retire(life)
        lives[lives.index(life)] = replacement
        self.validator.mark("a disk was lost")

    def _is_whole(self) -> bool:
        """Whether every shard has all its voters and none is behind, now or after a power cut. Then
        the loss of any one disk loses no data.

        In raft-rs a configuration counts once it is applied. If a member's disk does not show that
        the newest configuration is committed, the member restarts with the one before, and may then
        need the lost voter for a majority."""
        committed = {shard: index for shard, (index, _) in self.validator.committed.items()}
        held: dict[int, int] = {}
        for life in self.world.lives:
            for replica in life.replicas:
                is_here = (
                    replica.failure is None
                    and not replica.members.joint
                    and replica.group.commit >= committed.get(replica.shard, 0)
                )
                if is_here and self.validator.durable_commit(
                    life, replica
                ) >= self.validator.newest_members(replica.shard):
                    held[replica.shard] = held.get(replica.shard, 0) + (
                        replica.group.replica_id in replica.members.voters
                    )
        return all(held.get(shard, 0) >= FACTOR for shard in committed)

    # --- network ------------------------------------------------------------------------------

    async def _cut(self, cuts: set[tuple[str, str]]) -> None:
        """Cut these paths for up to 4 s."""
        network = self.world.network
        network.cuts |= cuts
        if self._random.random() < 0.5:
            network.break_cut_links()
        await asyncio.sleep(self._random.choice((0.3, 1.0, 4.0)) * self._random.random())
        network.cuts -= cuts

    async def _partition(self) -> None:
        hosts = [life.host for life in self.world.lives]
        self._random.shuffle(hosts)
        one, other = hosts[: len(hosts) // 2], hosts[len(hosts) // 2 :]
        await self._cut({pair for a in one for b in other for pair in ((a, b), (b, a))})

    async def _isolate(self) -> None:
        leaders = [
            life
            for life in self.world.lives
            if any(each.failure is None and each.group.is_leader for each in life.replicas)
        ]
        life = self._random.choice(leaders or self.world.lives)
        await self._cut(
            {
                p
                for other in self.world.lives
                if other is not life
                for p in ((life.host, other.host), (other.host, life.host))
            }
        )

    async def _cut_one_way(self) -> None:
        life = self._random.choice(self.world.lives)
        others = [other.host for other in self.world.lives if other is not life]
        chosen = self._random.sample(others, self._random.randint(1, len(others)))
        outward = self._random.random() < 0.5
        await self._cut({(life.host, other) if outward else (other, life.host) for other in chosen})

    async def _ring(self) -> None:
        """Each node reaches only its two neighbours."""
        hosts = [life.host for life in self.world.lives]
        count = len(hosts)
        far = {
            (hosts[a], hosts[b])
            for a in range(count)
            for b in range(count)
            if (a - b) % count not in (0, 1, count - 1)
        }
        await self._cut(far)

    async def _there_and_back(self) -> None:
        """Replace a replica by a new one on the same node while the network replays old messages,
        which were meant for the former replica (P11)."""
        self.world.network.faults = NetworkFaults(replay_share=0.5)
        await self.administrator.move(and_back=True)
        await asyncio.sleep(self._random.random())
        self.world.network.faults = NetworkFaults()

    async def _degrade_network(self) -> None:
        chosen, network = self._random, self.world.network
        network.faults = NetworkFaults(
            delay_s=chosen.choice((0.0005, 0.005, 0.03)),
            tail_share=chosen.choice((0.02, 0.2)),
            tail_s=chosen.choice((0.05, 0.5)),
            drop_share=chosen.choice((0.0, 0.05, 0.3)),
            repeat_share=chosen.choice((0.0, 0.2)),
            replay_share=chosen.choice((0.0, 0.1)),
            reorder=chosen.random() < 0.5,
            lost_response_share=chosen.choice((0.0, 0.1)),
        )
        await asyncio.sleep(chosen.random() * 3)
        network.faults = NetworkFaults()


async def _purge(service: Any, context_id: str) -> None:
    with suppress(ApiError):
        await service.writes.purge_context(context_id)


async def _checkpoint(
    maintenance: Maintenance, replica: Replica, keeps_for_others: bool, after_s: float = 0.0
) -> None:
    await asyncio.sleep(after_s)
    try:
        await maintenance.checkpoint(replica, keeps_for_others=keeps_for_others)
    except StorageError as error:
        maintenance._on_error(error)
