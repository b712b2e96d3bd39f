"""Errors between nodes reach clients as documented errors, which say whether a write may have
been committed."""

import asyncio
import itertools
from collections import Counter
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest

from context_node.admission.fair_queue import Lane
from context_node.base.config.settings import AdmissionLimits, HttpLimits
from context_node.cluster.nodes import rpc
from context_node.cluster.nodes.connections import MemberConnections
from context_node.cluster.replication.shards import SYSTEM_SHARD, NotShardLeader
from context_node.control.placement.shard_ids import shard_for
from context_node.http.app import build_app
from context_node.http.responses import error_response
from context_node.http.server import HttpServer, serve
from context_node.state.api.errors import ApiError, OutcomeUnknown, Overloaded, Unavailable
from context_node.state.api.requests import PutPolicy
from support.api.service_calls import append, history, message_texts
from support.nodes.clusters import TestCluster, cluster_admin, cluster_parts, until
from support.nodes.in_process import SHARDS, NodeLife, run


def test_not_shard_leader_is_not_here_between_nodes_and_unavailable_to_clients() -> None:
    data = rpc.encode_error(NotShardLeader("Another node leads that shard.", leader=3))
    assert msgspec.msgpack.decode(data)[0] == "not_here"
    with pytest.raises(NotShardLeader) as caught:
        rpc.compare.decode_response(data)
    assert caught.value.leader == 3
    assert (caught.value.code, error_response(caught.value).status) == ("unavailable", 503)
    assert caught.value.details == {"retry_after_s": 1}


@pytest.mark.parametrize("code", ["refused", "a_reason_of_a_newer_version"])
@pytest.mark.parametrize(
    ("call", "known"),
    [(rpc.compare, OutcomeUnknown), (rpc.describe, Unavailable)],
    ids=["write", "read"],
)
def test_an_unknown_error_of_a_newer_version_becomes_a_known_one(
    call: rpc.RemoteCall[Any, Any], known: type[ApiError], code: str
) -> None:
    class Newer(ApiError):
        pass

    Newer.code = code
    with pytest.raises(known, match="It is Sunday") as caught:
        call.decode_response(rpc.encode_error(Newer("It is Sunday.", day=7)))
    assert error_response(caught.value).status == 503


@pytest.mark.slow
def test_a_write_to_a_starting_node_waits_until_it_can_be_forwarded(tmp_path: Path) -> None:
    """A node accepts clients before it is connected to the other nodes."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        node = cluster.nodes[2]
        await node.stop()
        starting = asyncio.create_task(node.start())
        await asyncio.sleep(0)
        assert cluster_parts(node).connections._transport is None
        assert (await append(node.service, "c", "early")).last_seq == 1
        await starting
        await cluster.stop()

    run(check())


def test_the_admin_api_of_a_node_without_connections_is_unavailable(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(1)
        admin = cluster_admin(cluster.nodes[0])
        await cluster.stop()
        with pytest.raises(Unavailable) as caught:
            await admin.get_cluster()
        assert error_response(caught.value).status == 503
        with pytest.raises(Unavailable) as caught:
            admin.begin_cluster("1" * 32)
        assert error_response(caught.value).status == 503

    run(check())


@pytest.mark.slow
def test_a_forwarded_write_is_unknown_after_an_error_and_refused_by_a_busy_leader(
    tmp_path: Path,
) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        leader = await cluster.leader(shard_for("c", SHARDS))
        other = next(node for node in cluster.nodes if node is not leader)
        replica: Any = leader.engine.replicas[shard_for("c", SHARDS)]
        propose = replica.propose

        async def propose_and_fail(command: Any) -> None:
            await propose(command)
            raise RuntimeError("a defect")

        replica.propose = propose_and_fail
        with pytest.raises(OutcomeUnknown):
            await append(other.service, "c", "kept")
        replica.propose = propose
        for each in cluster_parts(leader).connections.transport._open:
            each.handling = each._limits.requests_max
        with pytest.raises(Overloaded):
            await append(other.service, "c", "refused")
        for each in cluster_parts(leader).connections.transport._open:
            each.handling = 0
        assert message_texts(await history(other.service, "c")) == ["kept"]
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_leader_admits_forwarded_calls_as_requests_of_their_client(tmp_path: Path) -> None:
    async def check() -> None:
        limits = HttpLimits(admission=AdmissionLimits(queue_wait_s=0.01))
        cluster = await TestCluster(tmp_path, shards=1, limits=limits).start(3)
        leader = await cluster.leader(0)
        other = next(node for node in cluster.nodes if node is not leader)
        heavy = await leader.node.admission.admit_call((("heavy", Lane.WRITES), True, None))
        leader.node.admission.queue.hold(heavy.ticket, limits.admission.in_flight_bytes_max // 2)

        with await other.node.admission.admit(("heavy", Lane.WRITES)):
            with pytest.raises(Overloaded, match="nothing was written") as caught:
                await append(other.service, "c", "refused")
            await append(other.service, "c", "a later call of a request")
        with await other.node.admission.admit(("light", Lane.WRITES)):
            await append(other.service, "c", "light")

        assert error_response(caught.value).headers["Retry-After"] == "1"
        assert len(await history(other.service, "c")) == 2
        heavy.end()
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_policy_is_stored_once_even_if_a_shard_refuses_its_copy(tmp_path: Path) -> None:
    """A new leader of the shard copies the policy later. After any other error the outcome is
    unknown, as the policy itself is stored."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(3)
        leader = await cluster.leader(SYSTEM_SHARD)
        await cluster_admin(leader).transfer_leader(0, cluster_parts(leader).members.number)
        replica: Any = leader.engine.replicas[0]

        async def leads() -> bool:
            return bool(replica.leads)

        await until(leads)
        propose = replica.propose

        def refuse(*_: Any) -> None:
            raise NotShardLeader("This shard has no leader here now.")

        replica.propose = refuse
        assert (
            await leader.service.policies.put_policy("p", PutPolicy("last_n", {"limit": 3}))
        ).generation == 1
        replica.propose = propose
        replica.write_error = "The disk is full."
        with pytest.raises(OutcomeUnknown, match=r"was stored.*disk is full"):
            await leader.service.policies.put_policy("p", PutPolicy("last_n", {"limit": 4}))
        replica.write_error = None
        assert (await leader.service.policies.get_policy("p")).generation == 2
        await cluster.stop()

    run(check())


class Writers:
    """HTTP clients that write through all listening nodes in turn."""

    def __init__(self, session: aiohttp.ClientSession, servers: dict[int, HttpServer]) -> None:
        self.responses: Counter[tuple[int, str]] = Counter()
        """Number of responses by status and error code."""
        self.asked: Counter[int] = Counter()
        """Number of requests by node."""
        self._session, self._servers = session, servers
        self._is_over = False
        self._tasks = [asyncio.create_task(self._write(number)) for number in range(12)]

    async def _write(self, writer: int) -> None:
        body = {"message": {"role": "user", "content": "hello"}}
        for number in itertools.count(writer):
            if self._is_over:
                return
            index = list(self._servers)[number % len(self._servers)]
            url = f"{self._servers[index].url}/v1/contexts/c{writer}/messages?create=true"
            self.asked[index] += 1
            try:
                async with self._session.post(url, json=body) as response:
                    self.responses[response.status, (await response.json()).get("error", "")] += 1
            except aiohttp.ClientError:
                pass  # the node has just stopped listening

    async def until_more(self, count: int) -> None:
        wanted = self.responses[201, ""] + count

        async def are_more() -> bool:
            return self.responses[201, ""] >= wanted

        await until(are_more)

    async def until_asked(self, index: int) -> None:
        before = self.asked[index]

        async def is_asked() -> bool:
            return self.asked[index] > before + 1

        await until(is_asked)

    async def end(self) -> None:
        self._is_over = True
        await asyncio.gather(*self._tasks)


async def listen(node: NodeLife) -> HttpServer:
    return await serve(build_app(node.service, version="0.0.0", open_mode=True), "127.0.0.1", 0)


@pytest.mark.slow
def test_s3_writes_get_only_documented_responses_while_leaders_move_die_and_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in production, a starting node accepts clients before it is connected."""
    may_connect = asyncio.Event()
    connect = MemberConnections.start

    async def connect_late(peers: MemberConnections, *identity: Any) -> None:
        await may_connect.wait()
        await connect(peers, *identity)

    monkeypatch.setattr(MemberConnections, "start", connect_late)

    async def check() -> None:
        may_connect.set()
        cluster = await TestCluster(tmp_path).start(3)
        servers = {index: await listen(node) for index, node in enumerate(cluster.nodes)}
        async with aiohttp.ClientSession() as session:
            writers = Writers(session, servers)
            for index, victim in enumerate(cluster.nodes):
                for shard in range(SHARDS):
                    await cluster_admin(victim).transfer_leader(
                        shard, cluster_parts(victim).members.number
                    )
                await writers.until_more(50)
                await servers.pop(index).stop()
                await victim.kill()
                await writers.until_more(50)
                may_connect.clear()
                starting = asyncio.create_task(victim.start())
                await asyncio.sleep(0)
                servers[index] = await listen(victim)
                await writers.until_asked(index)
                may_connect.set()
                await starting
                await writers.until_more(50)
                await cluster.all_led()
            await writers.end()
        for server in servers.values():
            await server.stop()
        documented = {
            (201, ""),
            (503, "unavailable"),
            (503, "outcome_unknown"),
            (503, "overloaded"),
        }
        assert set(writers.responses) <= documented, writers.responses
        await cluster.stop()

    run(check())
