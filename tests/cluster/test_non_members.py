"""A process with the cluster's secret that is not a member may only ask to join. A removed node
still has the secret."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from context_node.base.security.cluster_secrets import ClusterSecrets
from context_node.cluster.nodes import rpc
from context_node.cluster.nodes.rpc import REPORT, Report, ReportedShard
from context_node.cluster.transport.mesh import Transport
from context_node.state.api.errors import ApiError
from context_node.state.shard.cluster_state import MarkNode, RegisterNode
from support.api.service_calls import append
from support.nodes.clusters import SECRET, TestCluster, cluster_admin, cluster_parts, until
from support.nodes.in_process import NodeLife, run

GET_CONTEXT = rpc.RemoteCall(
    "service.get_context",
    {"caller": None, "id": str, "local": int | None, "return": object},
    is_write=False,
)


@asynccontextmanager
async def claiming(
    number: int, store: str, member: NodeLife, port: int
) -> AsyncIterator[Transport]:
    """A connection to a member from a process that has the cluster's secret and claims this
    identity."""
    mine = cluster_parts(member)
    transport = Transport(
        replace(mine.connections.transport.identity, node=number, store=store, name="non_member"),
        ClusterSecrets(None, SECRET),
        random_bytes=os.urandom,
        on_message=lambda _peer, _payload: None,
        on_request=lambda _peer, _payload: asyncio.sleep(0, b""),
        on_peer=lambda _node, _connected: None,
    )
    transport.connect(mine.members.number, "127.0.0.1", port, "")

    async def is_connected() -> bool:
        return transport.is_connected(mine.members.number)

    await until(is_connected)
    try:
        yield transport
    finally:
        await transport.close()


@pytest.mark.sampled
@pytest.mark.parametrize(
    "claims", ["its own number", "an unknown number", "another's number", "no number"]
)
def test_s5_a_removed_node_with_the_secret_is_refused(tmp_path: Path, claims: str) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(2)
        await append(cluster.nodes[0].service, "c", "not for non-members")
        removed = await cluster.add()
        identity = cluster_parts(removed).connections.transport.identity
        await removed.kill()
        await cluster_admin(cluster.nodes[0]).mark_node(identity.node, removed=True)
        member = cluster.nodes[1]

        async def is_known() -> bool:
            system = cluster_parts(member).members.system_state()
            return system is not None and system.nodes[identity.node].removed

        await until(is_known)
        number = {
            "its own number": identity.node,
            "an unknown number": 77,
            "another's number": 1,
            "no number": 0,
        }[claims]
        async with claiming(number, identity.store, member, cluster.ports[1]) as non_member:
            requests = (
                (rpc.describe, rpc.describe.encode()),
                (GET_CONTEXT, GET_CONTEXT.encode(None, "c", None)),
                (rpc.nodes, rpc.nodes.encode()),
                (rpc.change_cluster, rpc.change_cluster.encode(MarkNode(0, 0, 2, draining=True))),
            )
            for call, request in requests:
                response = await non_member.request(
                    cluster_parts(member).members.number, request, 10.0
                )
                with pytest.raises(ApiError, match="member"):
                    call.decode_response(response)
            # If the member accepted the report, it would send requests to this "leader".
            non_member.send(
                cluster_parts(member).members.number,
                REPORT
                + msgspec.msgpack.encode(Report((ReportedShard(0, 1 << 40, 1, (), 0),), level=99)),
            )
            me = RegisterNode(
                0, "f" * 32, "newcomer", "127.0.0.1:1", "", "", removed.options.revision
            )
            response = await non_member.request(
                cluster_parts(member).members.number, rpc.join.encode(me, ""), 10.0
            )
            assert rpc.join.decode_response(response).number == 4, "the secret allows it to join"
            assert cluster_parts(member).members.level() < 99, "the member accepted the report"
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_s4_a_restarted_member_learns_of_a_leader_that_joined_while_it_was_down(
    tmp_path: Path,
) -> None:
    """It refuses messages of unknown nodes, so it cannot learn of the leader from the leader
    itself."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        late = cluster.nodes[2]
        await late.kill()
        newcomer = await cluster.add()
        number = cluster_parts(newcomer).members.number
        admin = cluster_admin(cluster.nodes[0])

        async def leads_all() -> bool:
            leads = True
            for shard in (await admin.get_cluster()).shards:
                leads &= shard.leader == number
                mine = next((one for one in shard.replicas if one.node == number), None)
                if mine is None:
                    await admin.add_learner(shard.shard, number)
                elif not mine.is_voter and mine.is_caught_up:
                    await admin.change_members(shard.shard, (mine.replica_id,), ())
                elif mine.is_voter and shard.leader != number:
                    await admin.transfer_leader(shard.shard, number)
            return leads

        await until(leads_all)
        await cluster.nodes[0].kill()
        await late.start()
        result = await append(late.service, "c", "through the new leader")
        assert result.last_seq == 1
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_s3_a_member_that_knows_no_living_node_learns_of_them_through_join(tmp_path: Path) -> None:
    """Its vote is needed for a majority, so no leader can register it or send it the members."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        first, second, late = cluster.nodes
        await late.kill()
        newcomer = await cluster.add()
        old, new = cluster_parts(first).members.number, cluster_parts(newcomer).members.number
        admin = cluster_admin(second)

        async def has_replaced_the_first() -> bool:
            done = True
            for shard in (await admin.get_cluster()).shards:
                at = {one.node: one for one in shard.replicas}
                done &= old not in at and new in at and at[new].is_voter
                if new not in at:
                    await admin.add_learner(shard.shard, new)
                elif shard.leader == old:
                    await admin.transfer_leader(shard.shard, cluster_parts(second).members.number)
                elif not at[new].is_voter and at[new].is_caught_up:
                    await admin.change_members(
                        shard.shard, (at[new].replica_id,), (at[old].replica_id,)
                    )
            return done

        await until(has_replaced_the_first)
        await first.kill()
        await second.kill()
        options = late.options.cluster
        assert options is not None
        join = (f"127.0.0.1:{cluster.ports[3]}",)
        late.options = replace(late.options, cluster=replace(options, join=join))
        await late.start()
        result = await until(lambda: append(newcomer.service, "c", "with two of three voters"))
        assert result.last_seq == 1
        await cluster.stop()

    run(check())
