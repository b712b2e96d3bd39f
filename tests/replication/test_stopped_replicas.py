"""A defect in a Raft group stops only that replica. Its node continues with all other shards,
reports the failure, and forwards requests to the shard's next leader."""

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shards import SYSTEM_SHARD, host_node
from context_node.control.placement.shard_ids import shard_for
from context_node.raft import MessageKind
from context_node.server.metrics import node_metrics
from context_node.state.api.errors import Unavailable
from context_node.state.api.requests import PutPolicy
from support.api.service_calls import append, history, message_texts
from support.nodes.clusters import TestCluster, until
from support.nodes.in_process import NodeLife, run
from support.raft.raft_messages import message as raft_message

SHARDS = 4


def invalid_message(replica: Replica) -> tuple[int, bytes]:
    """A message that commits entries which this replica does not have. The sender is another
    member, or on a single node a replica that never existed."""
    own = replica.group.replica_id
    sender = next((voter for voter in replica.members.voters if voter != own), own + 1)
    return sender, raft_message(
        MessageKind.HEARTBEAT, to=own, sender=sender, term=99, commit=10_000
    )


def end_by_a_message(node: NodeLife, replica: Replica) -> None:
    sender, message = invalid_message(replica)
    node.engine.receive(host_node(sender), [(replica.shard, message)])
    assert replica.group.poisoned and replica.failure is not None


class Panicking:
    """A group with a defect that occurs at the first call of the method `call`."""

    def __init__(self, replica: Replica, call: str) -> None:
        self._group, self._call, self._message = replica.group, call, invalid_message(replica)[1]

    def __getattr__(self, name: str) -> Any:
        return (
            (lambda *_arguments: self._group.step(self._message))
            if name == self._call
            else getattr(self._group, name)
        )


def plant(replica: Replica, call: str) -> None:
    group: Any = Panicking(replica, call)
    replica.group = group


def id_in(shard: int) -> str:
    """A context of this shard."""
    return next(f"c{number}" for number in range(1000) if shard_for(f"c{number}", SHARDS) == shard)


def working(node: NodeLife) -> dict[int, Replica]:
    return {
        shard: replica for shard, replica in node.engine.replicas.items() if replica.failure is None
    }


async def check_nodes_continue(nodes: Sequence[NodeLife], *, ticks: int = 50) -> None:
    """Let some ticks pass, in which idle groups may quiesce, and a round of maintenance."""
    watches = [
        node.node.cluster.raft_messages._watch for node in nodes if node.node.cluster is not None
    ]
    due = [watch._ticks + ticks for watch in watches]

    async def has_passed() -> bool:
        return all(watch._ticks > at for watch, at in zip(watches, due, strict=True))

    await until(has_passed)
    for node in nodes:
        await node.maintenance.round()
        assert not node.fatal


async def check_served(node: NodeLife, shards: Iterable[int], text: str) -> None:
    """Write and read contexts of these shards through this node, wherever their leaders are."""
    for shard in shards:

        async def is_served() -> bool:
            await append(node.service, id_in(shard), text)  # noqa: B023
            return message_texts(await history(node.service, id_in(shard)))[-1] == text  # noqa: B023

        await until(is_served)


async def check_report(node: NodeLife, hurt: int) -> None:
    samples = {
        sample.name: sample.value for metric in node_metrics(node.node) for sample in metric.samples
    }
    assert samples["contextstore_shards_stopped"] == 1
    assert node.node.cluster is not None
    reports = {one.shard: one for one in node.node.cluster.status.describe().replicas}
    assert "internal fault" in str(reports[hurt].failure) and not reports[hurt].is_leader
    assert all(
        one.failure is None and one.last_index > 0
        for shard, one in reports.items()
        if shard != hurt
    )


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("shard", [0, SYSTEM_SHARD], ids=["shard 0", "system"])
def test_a_defect_stops_only_its_replica(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, shard: int, role: str
) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=SHARDS).start(3)
        await append(cluster.nodes[0].service, id_in(0), "before")
        leader = await cluster.leader(shard)
        hurt = leader if role == "leader" else cluster.nodes[cluster.nodes.index(leader) - 1]
        end_by_a_message(hurt, hurt.engine.replicas[shard])
        await check_served(hurt, range(SHARDS), "after")

        async def has_policy() -> bool:
            await hurt.service.policies.put_policy("p", PutPolicy("last_n", {"limit": 5}))
            return True

        await until(has_policy)
        # A shard receives a policy only if its leader has a working replica of the system group.
        informed = [node for node in cluster.nodes if SYSTEM_SHARD in working(node)]

        async def have_it() -> bool:
            led = [
                one
                for node in informed
                for one in working(node).values()
                if one.leads and one.shard != SYSTEM_SHARD
            ]
            return all("p" in one.machine.policies for one in led)

        await until(have_it)
        await check_nodes_continue(cluster.nodes)
        await check_report(hurt, shard)

        async def is_led() -> bool:
            view = await cluster.get_cluster()
            return next(one for one in view.shards if one.shard == shard).leader is not None

        await until(is_led)
        await cluster.stop()

    run(check())
    assert (
        sum(
            "stopped" in record.getMessage()
            for record in caplog.records
            if record.levelno >= logging.ERROR
        )
        == 1
    )


@pytest.mark.slow
def test_a_defect_in_a_tick_stops_only_its_replica(
    tmp_path: Path,
) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=SHARDS).start(3)
        hurt = await cluster.leader(0)
        replica = hurt.engine.replicas[0]
        plant(replica, "tick")
        hurt.engine.wake([0])

        async def is_stopped() -> bool:
            return replica.failure is not None

        await until(is_stopped)
        await check_served(hurt, range(SHARDS), "after")
        await check_nodes_continue(cluster.nodes)
        await check_report(hurt, 0)
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_quiesced_group_elects_a_leader_after_a_defect_of_its_own(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=SHARDS).start(3)
        hurt = await cluster.leader(0)

        async def all_quiesced() -> bool:
            return all(node.engine.replicas[0].is_quiesced for node in cluster.nodes)

        await until(all_quiesced)
        plant(hurt.engine.replicas[0], "tick")
        hurt.engine.wake([0])
        await check_served(hurt, [0], "after")
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_stopped_quiesced_group_does_not_keep_others_from_waking(
    tmp_path: Path,
) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=SHARDS).start(3)
        leader = await cluster.leader(0)
        hurt = cluster.nodes[cluster.nodes.index(leader) - 1]
        end_by_a_message(hurt, hurt.engine.replicas[0])
        hurt.engine.replicas[0].is_quiesced = True
        # The leader's node has become silent, so the groups that it led must wake.
        other = next(one for shard, one in working(hurt).items() if shard != SYSTEM_SHARD)
        number = host_node(other.group.leader_id)
        other.is_quiesced = True
        hurt.engine.wake_led_by(number)
        assert not other.is_quiesced
        await cluster.stop()

    run(check())


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    ["transfer_leader", "propose_conf_change", "report_snapshot", "compact", "clear_snapshot"],
)
def test_a_defect_in_a_call_stops_only_its_replica(tmp_path: Path, call: str) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(3)
        hurt = await cluster.leader(0)
        await append(hurt.service, id_in(0), "before")
        replica, parts = hurt.engine.replicas[0], hurt.node.cluster
        assert parts is not None
        other = next(voter for voter in replica.members.voters if voter != replica.group.replica_id)
        plant(replica, call)

        async def forget() -> None:
            parts.snapshot_transfers._stop_offering(0)

        works: dict[str, Callable[[], Awaitable[object]]] = {
            "transfer_leader": lambda: parts.leader_transfers.transfer_leader(0, host_node(other)),
            "propose_conf_change": lambda: parts.conf_changes.change_members(0, (), (other,)),
            "report_snapshot": lambda: parts.snapshot_transfers._done(0, other, True),
            "compact": lambda: hurt.maintenance.checkpoint(replica),
            "clear_snapshot": forget,
        }
        with suppress(Unavailable):
            await works[call]()
        assert "internal fault" in str(replica.failure)
        await check_nodes_continue(cluster.nodes, ticks=5)
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_defect_on_a_single_node_stops_only_its_replica(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=SHARDS).start(1)
        node = cluster.nodes[0]
        for shard in range(SHARDS):
            await append(node.service, id_in(shard), "before")
        # The group gets no ticks, so the defect occurs at the first write.
        plant(node.engine.replicas[0], "propose")
        for work in (
            append(node.service, id_in(0), "after"),
            append(node.service, id_in(0), "after"),
            history(node.service, id_in(0)),
        ):
            with pytest.raises(Unavailable, match="internal fault; see the node's log"):
                await work
        await check_served(node, range(1, SHARDS), "after")
        await check_nodes_continue([node])
        await check_report(node, 0)
        await cluster.stop()
        node = await cluster.nodes[0].start()
        assert message_texts(await history(node.service, id_in(0))) == ["before"]
        await cluster.stop()

    run(check())


def test_maintenance_continues_if_a_group_stops_during_a_checkpoint(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=SHARDS).start(1)
        node = cluster.nodes[0]
        await check_served(node, range(SHARDS), "before")
        maintenance, checkpoint = node.maintenance, node.maintenance.checkpoint
        others: list[Replica] = []

        async def hurting(replica: Replica, **how: bool) -> bool:
            if not others:
                others.extend(
                    one for one in node.replicas if one is not replica and one.shard != SYSTEM_SHARD
                )
                for one in others:
                    end_by_a_message(node, one)
            return await checkpoint(replica, **how)

        maintenance.checkpoint = hurting  # type: ignore[method-assign]
        maintenance._limits = replace(
            maintenance._limits, node_log_bytes_max=1, shard_log_bytes_max=1
        )
        await maintenance._truncate_due()
        assert len(others) >= SHARDS - 1
        maintenance.checkpoint = checkpoint  # type: ignore[method-assign]
        await check_nodes_continue([node])
        await cluster.stop()

    run(check())
