"""A minority of the nodes may die, lose its disk or fall far behind, and no acknowledged message is
lost."""

import asyncio
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest

from context_node.base.config.settings import MaintenanceLimits
from context_node.cluster.nodes.connections import MemberConnections
from context_node.cluster.nodes.rpc import RAFT
from context_node.cluster.transport.handshake import PeerIdentity
from context_node.control.placement.shard_ids import shard_for
from context_node.raft import MessageKind, peek_message
from context_node.state.api.errors import ApiError, Unavailable
from context_node.state.api.requests import Append
from context_node.storage.errors import DiskFull
from support.api.service_calls import append, everything, history, message, message_texts
from support.nodes.clusters import TestCluster, cluster_admin, cluster_parts, until
from support.nodes.in_process import SHARDS, NodeLife, run


@pytest.mark.slow
def test_s3_the_death_of_any_node_costs_no_data_and_no_availability(tmp_path: Path) -> None:
    """S3, H1: each node in turn is killed under load and started again."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        written: dict[str, list[str]] = {f"c{number}": [] for number in range(6)}
        stop = asyncio.Event()

        async def write(context_id: str) -> None:
            number = 0
            while not stop.is_set():
                number += 1
                node = cluster.alive[number % len(cluster.alive)]
                text = f"{context_id} {number}"
                try:
                    await node.service.appends.append(
                        context_id, Append([message(text, id=text)], create=True)
                    )
                except ApiError:
                    await cluster.append(context_id, text)
                written[context_id].append(text)

        async def more_than(count: int) -> bool:
            return sum(map(len, written.values())) > count

        writes = [asyncio.create_task(write(context_id)) for context_id in written]
        for victim in cluster.nodes:
            before = sum(map(len, written.values()))
            await until(lambda before=before: more_than(before + 20))
            await victim.kill()
            before = sum(map(len, written.values()))
            await until(lambda before=before: more_than(before + 20))
            await cluster.restart(victim)
            await cluster.all_led()
        stop.set()
        await asyncio.gather(*writes)
        await until(cluster.is_quiet)
        for node in cluster.nodes:
            for context_id, texts in written.items():
                assert message_texts(await history(node.service, context_id)) == texts
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_after_a_lost_quorum_reads_and_writes_are_refused(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        await append(cluster.nodes[0].service, "c", "kept")
        for victim in cluster.nodes[1:]:
            await victim.kill()
        last = cluster.nodes[0].service

        async def is_refused() -> bool:
            try:
                async with asyncio.timeout(10):
                    await append(last, "c", "refused")
            except ApiError, TimeoutError:
                return True
            return False

        assert await is_refused()
        with pytest.raises(Unavailable):
            await last.reads.get_context("c")
        for victim in cluster.nodes[1:]:
            await cluster.restart(victim)
        await cluster.all_led()
        await cluster.append("c", "again")
        texts = message_texts(await history(cluster.nodes[2].service, "c"))
        assert texts[0] == "kept"
        assert texts[-1] == "again"
        assert texts.count("refused") <= 1
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_node_that_is_far_behind_catches_up_by_snapshot(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        for number in range(20):
            await append(cluster.nodes[0].service, f"c{number}", "before")
        victim = cluster.nodes[2]
        await victim.kill()
        await cluster.all_led()
        for number in range(200):
            await cluster.append(f"c{number % 20}", f"while it is dead {number}")
        for node in cluster.alive:
            for replica in node.replicas:
                assert await node.maintenance.checkpoint(replica, keeps_for_others=False)
        await cluster.restart(victim)
        behind = [replica.applied_index for replica in victim.replicas]
        await until(cluster.is_quiet)
        assert all(
            replica.applied_index > index
            for replica, index in zip(victim.replicas, behind, strict=True)
        )
        seen = [await everything(node.service) for node in cluster.nodes]
        assert seen[0] == seen[1] == seen[2]
        # The snapshot is on the disk, so it survives another kill.
        await victim.kill()
        await cluster.restart(victim)
        await until(cluster.is_quiet)
        # A shard that the victim led may still be electing.
        assert await until(lambda: everything(victim.service)) == seen[0]
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_the_whole_cluster_restarts_with_all_data(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        for number in range(30):
            await append(cluster.nodes[number % 3].service, f"c{number % 5}", f"text {number}")
        seen = await everything(cluster.nodes[0].service)
        nodes = list(cluster.nodes)
        await cluster.stop()
        await asyncio.gather(*(node.start() for node in nodes))
        await cluster.all_led()
        for node in nodes:
            assert await everything(node.service) == seen
        await cluster.stop()

    run(check())


@pytest.mark.slow
@pytest.mark.full
def test_s2_entries_kept_for_followers_never_fill_the_log(tmp_path: Path) -> None:
    """S2: a node keeps entries that followers may still need only within the limit of its log, so
    writes go on however large the entries are."""

    async def check() -> None:
        limits = MaintenanceLimits(
            interval_s=0.02, node_log_bytes_max=400_000, shard_log_bytes_max=400_000
        )
        cluster = await TestCluster(tmp_path, maintenance=limits).start(3)
        text = "a long message " * 2_000
        for number in range(120):
            await cluster.append(f"c{number % 8}", f"{number} {text}", number)

        async def is_bounded() -> bool:
            replicas = [replica for node in cluster.nodes for replica in node.replicas]
            sizes = [
                sum(replica.group.log_bytes for replica in node.replicas) for node in cluster.nodes
            ]
            return max(sizes) <= 2 * limits.node_log_bytes_max and not any(
                replica.is_behind for replica in replicas
            )

        await until(is_bounded)
        await append(cluster.nodes[0].service, "c0", "one more")
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_member_recovers_from_a_full_disk_and_reconnects(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, retry_full_disk_s=0.05).start(3)
        node = cluster.nodes[1]
        node.engine.fail(DiskFull(str(tmp_path), "commit", "made full by the test"))

        async def has_recovered() -> bool:
            return node.node.restarts == 1 and node.node.state.is_ready

        await until(has_recovered)
        await until(cluster.is_quiet)
        await cluster.append("c", "after it", 1)
        assert not node.fatal
        await cluster.stop()

    run(check())


def test_a_stopping_node_refuses_requests_that_it_cannot_forward(tmp_path: Path) -> None:
    """The error is `Unavailable`: the request had no effect, and the client may ask another
    node."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        leader = await cluster.leader(shard_for("c", SHARDS))
        stopping = next(node for node in cluster.nodes if node is not leader)
        cluster_parts(stopping).endpoint.leader_wait_s = 0.1
        # The steps of `Node.stop` before it closes its stores.
        await stopping.node._end_tasks()
        await stopping.node._leave()
        with pytest.raises(Unavailable):
            await append(stopping.service, "c", "too late")
        await append(leader.service, "c", "in time")
        assert message_texts(await history(leader.service, "c")) == ["in time"]
        await cluster.stop()

    run(check())


# --- lost disks -------------------------------------------------------------------------------


async def replace_node(cluster: TestCluster, old: int, new: int) -> None:
    """Replace a lost node by a new one in every shard, and remove the lost one."""
    admin = cluster_admin(cluster.nodes[0])
    for shard in (await admin.get_cluster()).shards:
        await admin.add_learner(shard.shard, new)

    async def is_replaced() -> bool:
        view = await admin.get_cluster()
        for shard in view.shards:
            there = [one for one in shard.replicas if one.node == new]
            gone = [one for one in shard.replicas if one.node == old]
            if gone and there and there[0].is_caught_up:
                await admin.change_members(
                    shard.shard, (there[0].replica_id,), (gone[0].replica_id,)
                )
        return not any(one.node == old for shard in view.shards for one in shard.replicas)

    await until(is_replaced)
    await admin.mark_node(old, removed=True)


@dataclass(frozen=True)
class Received:
    """A received Raft message: the sender's store and replica id, and the kind of message."""

    store: str
    sender: int
    kind: int


VOTES = (MessageKind.REQUEST_VOTE, MessageKind.REQUEST_VOTE_RESPONSE)


@pytest.mark.slow
def test_p11_a_wiped_node_votes_only_with_its_new_replica_ids(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test records every Raft message of every node, with the sender's store. The elections
    before and after the loss of the disk need the node's votes."""
    received: list[Received] = []
    on_message = MemberConnections._on_message

    def record(self: MemberConnections, peer: PeerIdentity, payload: bytes) -> None:
        if payload[:1] == RAFT:
            for _shard, encoded in msgspec.msgpack.decode(
                payload[1:], type=list[tuple[int, bytes]]
            ):
                kind, sender, _to, _term = peek_message(encoded)
                received.append(Received(peer.store, sender, kind))
        on_message(self, peer, payload)

    monkeypatch.setattr(MemberConnections, "_on_message", record)

    def voters(store: str) -> set[int]:
        return {each.sender for each in received if each.store == store and each.kind in VOTES}

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        first, victim, third = cluster.nodes
        await append(first.service, "c", "kept")

        async def elect_without(node: NodeLife) -> None:
            """With two of three nodes, each leader needs the vote of the other node."""
            await node.kill()
            await cluster.all_led()
            await cluster.restart(node)
            await cluster.all_led()
            await until(cluster.is_quiet)

        for node in (first, third, first):
            await elect_without(node)
        old_number = cluster_parts(victim).members.number
        old_store = cluster_parts(victim).connections.transport.identity.store
        old_ids = {replica.group.replica_id for replica in victim.replicas}
        assert voters(old_store) and voters(old_store) <= old_ids
        await victim.kill()
        await cluster.all_led()
        cluster.wipe(victim, "empty")
        received.clear()
        await victim.start()
        new_store = cluster_parts(victim).connections.transport.identity.store
        assert new_store != old_store
        await replace_node(cluster, old_number, cluster_parts(victim).members.number)
        await until(cluster.is_quiet)
        new_ids = {replica.group.replica_id for replica in victim.replicas}
        for node in (third, first, third):
            await elect_without(node)
        assert old_ids.isdisjoint(each.sender for each in received)
        assert not any(each.store == old_store for each in received)
        assert voters(new_store) and voters(new_store) <= new_ids
        assert message_texts(await history(victim.service, "c")) == ["kept"]
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_node_with_an_empty_disk_gets_a_new_number_and_new_replica_ids(tmp_path: Path) -> None:
    """I2: also if it has the same name."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        await append(cluster.nodes[0].service, "c", "kept")
        victim = cluster.nodes[1]
        old_number = cluster_parts(victim).members.number
        old_ids = {replica.group.replica_id for replica in victim.replicas}
        await victim.kill()
        await cluster.all_led()
        cluster.wipe(victim, "empty")
        await victim.start()
        assert cluster_parts(victim).members.number > old_number
        assert victim.replicas == []
        assert (await victim.service.reads.get_context("c")).last_seq == 1
        await replace_node(cluster, old_number, cluster_parts(victim).members.number)
        await until(cluster.is_quiet)
        assert old_ids.isdisjoint(
            replica.group.replica_id for node in cluster.nodes for replica in node.replicas
        )
        assert message_texts(await history(victim.service, "c")) == ["kept"]
        await cluster.stop()

    run(check())
