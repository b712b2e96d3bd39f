"""Damages the files of real nodes at random, and checks every response.

The nodes run in this process, with real files and sockets. A cluster must repair each fault by
itself. A single node must respond correctly or say that its data is corrupt.
"""

import asyncio
import random
import re
import shutil
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from context_node.base.config.settings import MaintenanceLimits, ScrubOptions
from context_node.control.admin import balancer
from context_node.control.placement.planner import MOVES_MAX
from context_node.state.api.errors import ApiError, Unavailable
from context_node.state.api.requests import ReadWindow
from context_node.storage.disk import DiskAccess
from context_node.storage.errors import CORRUPT, StorageCorrupt
from support.api.service_calls import append, everything, history, message_texts
from support.disks.damage import KINDS, damage
from support.nodes.clusters import TestCluster, cluster_admin, until
from support.nodes.in_process import NodeLife, life

OPTIONS: dict[str, Any] = {
    "shards": 2,
    "maintenance": MaintenanceLimits(dirty_age_s_max=0.05, interval_s=0.02),
    "scrub": ScrubOptions(interval_s=0, rate_bytes=1 << 30),  # the run starts each scrub
    "retry_full_disk_s": 0.05,
}
FILES = {
    "log": "log.db",
    "log WAL": "log.db-wal",
    "state": "state/?????-????????.db",
    "state WAL": "state/*.db-wal",
    "mark": "**/*.db-mark",
    "identity": "log.db-identity",
}
CHATS = [f"chat-{number}" for number in range(4)]
FAULTS_PER_CLUSTER = 25

Outcomes = Counter[tuple[str, str]]
"""The number of faults by file and outcome."""


async def damage_clusters(
    folder: Path, faults: int, seed: int, done: Callable[[], Any]
) -> Outcomes:
    """Damage one node of three, `faults` times. Raises `AssertionError`."""
    outcomes, rng = Outcomes(), random.Random(seed)
    for first in range(0, faults, FAULTS_PER_CLUSTER):
        disk = _SnapshotDisk(rng)
        async with balanced_cluster(folder / "cluster", disk=disk) as cluster:
            run = _ClusterRun(cluster, disk, rng)
            for _ in range(min(FAULTS_PER_CLUSTER, faults - first)):
                outcomes[await run.one_fault()] += 1
                done()
        shutil.rmtree(folder / "cluster")
    return outcomes


async def damage_nodes(folder: Path, faults: int, seed: int, done: Callable[[], Any]) -> Outcomes:
    """Damage `faults` single nodes. Raises `AssertionError`."""
    outcomes, rng = Outcomes(), random.Random(seed)
    for _ in range(faults):
        node = await life(folder / "node", **OPTIONS).start()
        for number in range(rng.randrange(10, 40)):
            await append(node.service, CHATS[number % len(CHATS)], _text(number, rng))
            if rng.random() < 0.1:
                await node.maintenance.checkpoint(rng.choice(node.replicas))
            if rng.random() < 0.05:
                await node.engine.log_job(lambda log: log.checkpoint())
        expected = await everything(node.service)
        await rng.choice((node.kill, node.kill, node.stop))()
        file = _damage_a_file(node, rng)
        before = databases(node)
        outcomes[file, await _outcome_alone(node, expected)] += 1
        await node.kill()
        assert before <= databases(node)
        shutil.rmtree(folder / "node")
        done()
    return outcomes


@asynccontextmanager
async def balanced_cluster(folder: Path, **changes: Any) -> AsyncIterator[TestCluster]:
    """Three nodes, with the balancer that their processes would run."""
    cluster = await TestCluster(folder, **OPTIONS | changes).start(3)

    async def balance() -> None:
        while True:
            for node in cluster.alive:
                if cluster_admin(node).leads:
                    await balancer.turn(cluster_admin(node), MOVES_MAX)
            await asyncio.sleep(0.05)

    balancing = asyncio.create_task(balance())
    try:
        await until(lambda: is_repaired(cluster))
        yield cluster
    finally:
        balancing.cancel()
        await asyncio.gather(balancing, return_exceptions=True)
        for node in cluster.nodes:
            await node.kill()


async def is_repaired(cluster: TestCluster) -> bool:
    """Whether every node has a healthy voter of every shard, and no corrupt file is left."""
    view = await cluster.get_cluster()
    assert [error for node in cluster.nodes for error in node.fatal] == []
    return all(
        sum(one.is_voter and one.is_caught_up for one in shard.replicas) == len(cluster.nodes)
        and not shard.is_joint
        for shard in view.shards
    ) and all(
        node.node.state.is_ready
        and not node.node.store.has_corrupt_data
        and all(one.group.replica_id in one.members.voters for one in node.replicas)
        for node in cluster.nodes
    )


async def scrub(node: NodeLife) -> bool:
    """Scrub a node now. Returns whether that was complete."""
    assert node.node.scrub is not None
    return await node.node.scrub.check_all()


def databases(node: NodeLife, pattern: str = "**/*.db") -> set[Path]:
    """The paths of a node's databases."""
    return set(node.options.data_dir.glob(pattern))


def shows(message: dict[str, Any], text: str) -> bool:
    """Whether a window's message has this text, apart from what it says that it omits."""
    (shown,) = message_texts([message])
    if not message.get("shortened"):
        return shown == text
    head, omitted, tail = re.split(r"\n\[\.\.\. (\d+) characters .* omitted \.\.\.\]\n", shown)
    return text.startswith(head) and text[len(head) + int(omitted) :] == tail


class _SnapshotDisk(DiskAccess):
    """Damages a snapshot after the next `countdown` calls that write or read one."""

    def __init__(self, rng: random.Random) -> None:
        self.countdown = 0
        self._rng = rng

    def read_at(self, path: str, offset: int, size: int) -> bytes:
        self._count(path)
        return super().read_at(path, offset, size)

    def write_at(self, path: str, offset: int, data: bytes) -> None:
        super().write_at(path, offset, data)
        self._count(path)

    def _count(self, path: str) -> None:
        if self.countdown and ("snapshot" in Path(path).name or path.endswith(".db.partial")):
            self.countdown -= 1
            if not self.countdown:
                damage(Path(path), self._rng.choice(KINDS), self._rng)


class _ClusterRun:
    def __init__(self, cluster: TestCluster, disk: _SnapshotDisk, rng: random.Random) -> None:
        self._cluster, self._disk, self._rng = cluster, disk, rng
        self._acknowledged: dict[str, list[str]] = {chat: [] for chat in CHATS}

    async def one_fault(self) -> tuple[str, str]:
        cluster, rng = self._cluster, self._rng
        await self._write()
        victim, before = rng.choice(cluster.nodes), self._replica_ids()
        if rng.random() < 0.12:
            file = await self._damage_a_snapshot(victim)
        elif (end := rng.choice((victim.kill, victim.kill, victim.stop, None))) is None:
            file = _damage_a_file(victim, rng)
        else:
            await end()
            file = _damage_a_file(victim, rng)
            await victim.start()
        await self._read(victim)
        await self._write()

        async def is_well() -> bool:
            await self._read(victim)
            return await is_repaired(cluster) and await scrub(victim) and await is_repaired(cluster)

        await until(is_well, 60)
        for node in cluster.nodes:
            await until(partial(self._read, node))
        assert not self._disk.countdown and not list(cluster.folder.glob("*/*.corrupt*"))
        return file, "harmless" if self._replica_ids() == before else "repaired"

    async def _damage_a_snapshot(self, victim: NodeLife) -> str:
        self._disk.countdown = self._rng.randint(1, 4)
        shard = self._rng.randrange(OPTIONS["shards"])
        await victim.node.store.drop_replica(shard, victim.engine.replicas[shard].group.replica_id)
        return "snapshot"

    def _replica_ids(self) -> set[int]:
        return {one.group.replica_id for node in self._cluster.nodes for one in node.replicas}

    async def _write(self) -> None:
        for chat, texts in self._acknowledged.items():
            text = _text(len(texts), self._rng)
            await self._cluster.append(chat, text, self._rng.randrange(3))
            texts.append(text)

    async def _read(self, node: NodeLife) -> bool:
        """Check what a node reads from its disk. Returns False if it is unavailable."""
        if not node.node.state.is_ready:
            return False
        node.forget_all()
        try:
            for chat, texts in self._acknowledged.items():
                assert message_texts(await history(node.service, chat)) == texts
                window = await node.service.windows.window(chat, ReadWindow())
                messages = [
                    m for m in msgspec.json.decode(window.body or b"")["messages"] if m["seq"]
                ]
                assert messages[-1]["seq"] == len(texts)
                for each in messages:
                    assert shows(each, texts[each["seq"] - 1]), each
        except ApiError as error:
            assert isinstance(error, Unavailable), error
            return False
        return True


async def _outcome_alone(node: NodeLife, expected: dict[str, Any]) -> str:
    try:
        await node.start()
    except StorageCorrupt:
        return "start refused"
    outcome = "harmless"
    for chat in (*CHATS, None):
        try:
            found = await everything(node.service, [chat] if chat else None)
            assert found == ({chat: expected[chat]} if chat else expected)
        except Unavailable as error:
            assert error.message == CORRUPT
            outcome = "clear error"
    assert not node.fatal
    return outcome


def _damage_a_file(node: NodeLife, rng: random.Random) -> str:
    while True:
        (file,) = rng.choices(list(FILES), (4, 6, 5, 5, 1, 1))
        if paths := sorted(node.options.data_dir.glob(FILES[file])):
            with suppress(FileNotFoundError):  # a running node has just removed it
                damage(rng.choice(paths), rng.choice(("bit", *KINDS)), rng)
                return file


def _text(number: int, rng: random.Random) -> str:
    """Some are longer than a page."""
    return f"{number} {rng.random()} " + "word " * rng.choice((1, 50, 1_500))
