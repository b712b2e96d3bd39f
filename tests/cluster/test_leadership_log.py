"""A node logs and counts the leaderships that it loses, with the reason."""

import asyncio
import logging
import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from context_node.cluster.nodes import moves
from context_node.cluster.nodes.heartbeat import Pauses
from context_node.cluster.replication.leadership_log import Leaderships, Loss
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.raft import Role
from context_node.state.api.errors import ApiError
from context_node.state.api.requests import Append
from support.api.service_calls import message
from support.nodes.clusters import TestCluster, until
from support.nodes.in_process import NodeLife, run

WRITERS = 16


class Replica:
    """A stub for `Leaderships`: replica 1, which votes with 2 and 3 and leads in term 5."""

    shard, ticks, election_ticks = 7, 0, 10

    def __init__(self) -> None:
        self.members = SimpleNamespace(voters=(1, 2, 3))
        self.group = SimpleNamespace(
            term=5, status=lambda: SimpleNamespace(term=self.term, vote=self.vote, replica_id=1)
        )
        self.term, self.vote = 5, 1


@pytest.mark.parametrize(
    ("term", "vote", "leader", "ticks", "voters", "reason"),
    [
        (6, 2, 0, 5, (1, 2, 3), Loss.HANDED_OVER),
        (6, 0, 2, 5, (1, 2, 3), Loss.HANDED_OVER),
        (6, 3, 3, 5, (1, 2, 3), Loss.REPLACED),
        (6, 0, 0, 5, (1, 2, 3), Loss.REPLACED),
        (6, 2, 2, 500, (1, 2, 3), Loss.REPLACED),
        (5, 1, 0, 5, (1, 2, 3), Loss.UNHEARD),
        (5, 1, 0, 5, (2, 3), Loss.REMOVED),
    ],
    ids=[
        "the transferee stands for election",
        "the transferee leads",
        "another replica leads",
        "no leader yet",
        "the transfer was long ago",
        "no majority responds",
        "the replica no longer votes",
    ],
)
def test_the_reason_of_a_lost_leadership(
    term: int, vote: int, leader: int, ticks: int, voters: tuple[int, ...], reason: Loss
) -> None:
    stub, leaderships = Replica(), Leaderships()
    replica: Any = stub
    leaderships.note(replica, 1, Role.LEADER)
    leaderships.note_transfer(replica, 2)
    stub.term, stub.vote, stub.ticks, stub.members.voters = term, vote, ticks, voters
    leaderships.note(replica, leader, Role.FOLLOWER)
    # Later news of the group does not count again.
    leaderships.note(replica, 3, Role.FOLLOWER)
    assert {loss: count for loss, count in leaderships.lost.items() if count} == {reason: 1}
    assert leaderships.gained == 1


def test_a_log_line_names_a_few_shards_and_counts_many(caplog: pytest.LogCaptureFixture) -> None:
    leaderships = Leaderships()
    with caplog.at_level(logging.INFO, "contextstore.cluster"):
        for shards in ([4], [9, 4], [SYSTEM_SHARD, 2, 1], range(20)):
            for shard in shards:
                replica: Any = Replica()
                replica.shard = shard
                leaderships.note(replica, 1, Role.LEADER)
                leaderships.note(replica, 0, Role.FOLLOWER)
            leaderships.log_losses(logging.getLogger("contextstore.cluster"))
            leaderships.log_losses(logging.getLogger("contextstore.cluster"))
    assert [
        record.getMessage().split(":")[0].removeprefix("gave up the leadership of ")
        for record in caplog.records
    ] == [
        "shard 4",
        "shards 4 and 9",
        "shards 1, 2 and system",
        "20 shards, among them 0, 1, 2, 3, 4, 5, 6, 7",
    ]


def test_a_stall_of_the_node_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    pauses = Pauses(1.0)
    with caplog.at_level(logging.WARNING, "contextstore.cluster"):
        for late_s in (0.0, 0.5, 0.51, 3.0, 1.0):
            pauses.note(late_s)
    assert pauses.count == 3
    assert [record.getMessage().split(";")[0] for record in caplog.records] == [
        "this node stood still for 0.5 s",
        "this node stood still for 3.0 s",
        "this node stood still for 1.0 s",
    ]


def has_line(caplog: pytest.LogCaptureFixture, pattern: str) -> bool:
    """Whether a logged line begins with the pattern."""
    return any(re.match(pattern, record.getMessage()) for record in caplog.records)


@pytest.mark.slow
def test_a_stopping_node_logs_the_leaderships_that_it_hands_over(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(moves, "HAND_OVER_S", 60.0)

    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(3)
        leader = await cluster.leader(0)
        caplog.clear()
        # So that no later tick logs them instead.
        next(task for task in leader.node.tasks.running if task.get_name() == "ticks").cancel()
        await leader.stop()
        await cluster.stop()

    with caplog.at_level(logging.INFO, "contextstore.cluster"):
        run(check())
    assert has_line(caplog, r"handed over the leadership of shards? 0\b")


class Writers:
    """Concurrent writers to one context through one node. Without an idempotency key, so that each
    error counts."""

    def __init__(self, node: NodeLife, context_id: str) -> None:
        self.written = 0
        self.errors: list[ApiError] = []
        self._node, self._context_id = node, context_id
        self._is_over = False
        self._tasks = [asyncio.create_task(self._write(number)) for number in range(WRITERS)]

    async def _write(self, writer: int) -> None:
        number = 0
        while not self._is_over:
            number += 1
            try:
                await self._node.service.appends.append(
                    self._context_id, Append([message(f"{writer} {number}")], create=True)
                )
                self.written += 1
            except ApiError as error:
                self.errors.append(error)
                await asyncio.sleep(0.01)

    async def until_more(self, count: int) -> None:
        wanted = self.written + count

        async def are_more() -> bool:
            return self.written >= wanted

        await until(are_more)

    async def end(self) -> None:
        self._is_over = True
        await asyncio.gather(*self._tasks)


@pytest.mark.slow
def test_p4_a_leader_that_lost_its_quorum_logs_it_and_responds_to_all_writers(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(3)
        leader = await cluster.leader(0)
        writers = Writers(leader, "c")
        await writers.until_more(30)
        for node in cluster.nodes:
            if node is not leader:
                await node.kill()

        async def is_refused() -> bool:
            return any(error.code == "outcome_unknown" for error in writers.errors)

        await until(is_refused)
        await writers.end()
        assert leader.engine.replicas[0].in_flight == 0
        assert leader.engine.leaderships.lost[Loss.UNHEARD] >= 1
        await leader.kill()

    with caplog.at_level(logging.INFO, "contextstore.cluster"):
        run(check())
    assert has_line(
        caplog,
        r"gave up the leadership of shards? 0\b.*: no majority of its members was heard for an"
        r" election timeout",
    )
