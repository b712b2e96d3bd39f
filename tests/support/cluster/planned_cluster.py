"""States of clusters for tests of the planner, and a model that takes the planned steps."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from itertools import combinations
from random import Random

from context_node.control.placement.model import (
    AddLearner,
    ClusterInfo,
    NodeInfo,
    PlacementPlan,
    Promote,
    Remove,
    ReplicaInfo,
    ShardInfo,
    Step,
    TransferLeader,
)
from context_node.control.placement.planner import TRANSFERS_MAX, plan

SYSTEM = 65535
MANY = 1_000


def least_moves(state: ClusterInfo) -> int:
    """The minimum number of moves of ordinary replicas that balance the cluster, from the planner.

    If every node is usable and every shard complete, it is the number of replicas that nodes have
    above their share, where the nodes with the most replicas get the larger shares: some shard can
    always move directly from a node with more replicas to one with fewer.
    """
    ordinary = tuple(one for one in state.shards if one.shard != state.system_shard)
    return plan(replace(state, shards=ordinary), MANY).moves_left


def shard(
    number: int,
    *nodes: int,
    leader: int | None = 0,
    learners: Sequence[int] = (),
    ready: bool = True,
) -> ShardInfo:
    """A shard with voters on `nodes`. The first node leads by default. The id of a replica is 100
    times its shard plus its node. `ready`: whether the learners have caught up."""
    voters = [ReplicaInfo(number * 100 + node, node, True, True) for node in nodes]
    others = [ReplicaInfo(number * 100 + node, node, False, ready) for node in learners]
    return ShardInfo(number, nodes[0] if leader == 0 else leader, (*voters, *others))


def cluster(nodes: Sequence[NodeInfo] | int, *shards: ShardInfo, factor: int = 3) -> ClusterInfo:
    """A cluster of these nodes, or of this number of healthy ones."""
    listed = (
        [NodeInfo(number) for number in range(1, nodes + 1)] if isinstance(nodes, int) else nodes
    )
    return ClusterInfo(tuple(listed), shards, factor, SYSTEM)


def nodes_with(count: int, **changed: NodeInfo) -> list[NodeInfo]:
    """`count` nodes, healthy except for the `changed` ones."""
    by_number = {node.number: node for node in changed.values()}
    return [by_number.get(number, NodeInfo(number)) for number in range(1, count + 1)]


def voters(of: ShardInfo) -> list[int]:
    """The nodes with a voter of the shard."""
    return sorted(replica.node for replica in of.replicas if replica.is_voter)


def counts(state: ClusterInfo, shards: Iterable[ShardInfo] | None = None) -> dict[int, int]:
    """The number of voters on each node, of ordinary shards by default."""
    of = [s for s in state.shards if s.shard != SYSTEM] if shards is None else shards
    return {node.number: sum(node.number in voters(s) for s in of) for node in state.nodes}


def leaders(state: ClusterInfo) -> dict[int, int]:
    """The number of ordinary shards that each node leads."""
    return {
        node.number: sum(s.leader == node.number for s in state.shards if s.shard != SYSTEM)
        for node in state.nodes
    }


def survives(nodes: Iterable[NodeInfo], domain: str = "machine") -> bool:
    """Whether voters on these nodes keep a majority without any one machine, or zone."""
    names = [node.zone if domain == "zone" else node.machine or str(node.number) for node in nodes]
    return all(2 * sum(name != lost for name in names) > len(names) for lost in names)


def wanted_voters(state: ClusterInfo, of: ShardInfo) -> int:
    """The number of live voters that a shard should have. The system shard has three if they
    survive a loss that five do not."""
    usable = sum(node.alive and not node.draining for node in state.nodes)
    if of.shard != SYSTEM:
        return odd(min(state.replication_factor, usable))
    able = [
        node
        for node in state.nodes
        if not node.draining and (node.number in voters(of) or (node.alive and not node.cordoned))
    ]
    three, five = (
        [
            any(survives(some, domain) for some in combinations(able, size))
            for domain in ("machine", "zone")
        ]
        for size in (3, 5)
    )
    return odd(min(3 if three > five else 5, usable))


class Cluster:
    """Takes steps like real nodes, and checks that each is safe."""

    def __init__(self, state: ClusterInfo) -> None:
        self.state = state
        self.taken: list[Step] = []
        self.most_led = leaders(state)
        """The most ordinary shards that each node has led at any moment."""
        self._next_id = 10_000_000

    def take(self, step: Step) -> None:
        """Take one step. Raises AssertionError if it is not safe."""
        before = next(s for s in self.state.shards if s.shard == step.shard)
        assert before.leader is not None and not before.is_joint
        after = self._after(before, step)
        self._check(before, after)
        self.state = replace(
            self.state,
            shards=tuple(after if s.shard == step.shard else s for s in self.state.shards),
        )
        self.taken.append(step)
        if isinstance(step, TransferLeader) and step.shard != SYSTEM:
            led = sum(s.leader == step.to_node for s in self.state.shards if s.shard != SYSTEM)
            self.most_led[step.to_node] = max(led, self.most_led[step.to_node])

    def _after(self, before: ShardInfo, step: Step) -> ShardInfo:
        by_id = {replica.replica_id: replica for replica in before.replicas}
        match step:
            case AddLearner():
                node = next(node for node in self.state.nodes if node.number == step.node)
                assert node.alive and not node.draining and not node.cordoned
                self._next_id += 1
                return replace(
                    before,
                    replicas=(
                        *before.replicas,
                        ReplicaInfo(self._next_id, step.node, False, False),
                    ),
                )
            case Promote():
                assert step.replica_ids or step.removes
                assert all(
                    by_id[promoted].is_caught_up and not by_id[promoted].is_voter
                    for promoted in step.replica_ids
                )
                assert all(
                    by_id[removed].is_voter and by_id[removed].node != before.leader
                    for removed in step.removes
                )
                kept = [r for r in before.replicas if r.replica_id not in step.removes]
                return replace(
                    before,
                    replicas=tuple(
                        replace(r, is_voter=r.is_voter or r.replica_id in step.replica_ids)
                        for r in kept
                    ),
                )
            case Remove():
                assert not by_id[step.replica_id].is_voter
                return replace(
                    before,
                    replicas=tuple(r for r in before.replicas if r.replica_id != step.replica_id),
                )
            case TransferLeader():
                to = next(r for r in before.replicas if r.node == step.to_node)
                assert (
                    to.is_voter
                    and to.is_caught_up
                    and self.is_alive(to.node)
                    and step.to_node != before.leader
                )
                return replace(before, leader=step.to_node)

    def _check(self, before: ShardInfo, after: ShardInfo) -> None:
        held = [replica.node for replica in after.replicas]
        assert len(held) == len(set(held)), "two replicas of a shard on a node"
        for one in (before, after):
            assert 2 * sum(map(self.is_alive, voters(one))) > len(voters(one)), "no live majority"
        live_before, live_after = (sum(map(self.is_alive, voters(one))) for one in (before, after))
        assert live_after >= min(wanted_voters(self.state, before), live_before)

    def is_alive(self, number: int) -> bool:
        """Whether the node is listed and alive."""
        return any(node.number == number and node.alive for node in self.state.nodes)

    def catch_up(self, may: Callable[[], bool] = lambda: True) -> None:
        """Let the replicas on live nodes catch up, each only if `may` returns true."""

        def caught(replica: ReplicaInfo) -> ReplicaInfo:
            return replace(
                replica,
                is_caught_up=replica.is_caught_up or (self.is_alive(replica.node) and may()),
            )

        self.state = replace(
            self.state,
            shards=tuple(
                replace(s, replicas=tuple(map(caught, s.replicas))) for s in self.state.shards
            ),
        )

    def moving(self) -> int:
        """The number of shards with a learner that belongs to a move. A learner of the system shard
        that waits for its dead node does not."""

        def is_move(of: ShardInfo, replica: ReplicaInfo) -> bool:
            return not replica.is_voter and (
                of.shard != SYSTEM or (not replica.is_caught_up and self.is_alive(replica.node))
            )

        return sum(any(is_move(s, replica) for replica in s.replicas) for s in self.state.shards)

    def run(self, moves_max: int = MANY, random: Random | None = None) -> PlacementPlan:
        """PlacementPlan and take steps until there are none, and return the last plan. With
        `random`, some steps are skipped, the others taken in random order, and learners catch up
        after a random time."""
        moving_max = max(moves_max, self.moving())
        moves_left = MANY
        for _ in range(400 + 40 * len(self.state.shards)):
            now = plan(self.state, moves_max)
            assert now.moves_left <= moves_left
            moves_left = now.moves_left
            steps = list(now.steps)
            assert len({step.shard for step in steps}) == len(steps)
            assert sum(isinstance(step, TransferLeader) for step in steps) <= TRANSFERS_MAX
            if random is not None and steps:
                random.shuffle(steps)
                steps = steps[: random.randint(1, len(steps))]
            for step in steps:
                self.take(step)
            assert self.moving() <= moving_max
            catching_up = any(
                self.is_alive(r.node) and not r.is_caught_up
                for s in self.state.shards
                for r in s.replicas
            )
            self.catch_up(
                may=(lambda: random.random() < 0.7)
                if random is not None and random.random() < 0.9
                else lambda: True
            )
            if not steps and not catching_up:
                return now
        raise AssertionError("planning does not finish")

    def joint_changes(self, number: int) -> list[Promote]:
        """The changes of a shard's voters that were taken."""
        return [step for step in self.taken if isinstance(step, Promote) and step.shard == number]

    def moved(self) -> int:
        """The number of replicas of ordinary shards that were added."""
        return sum(isinstance(step, AddLearner) and step.shard != SYSTEM for step in self.taken)


def odd(number: int) -> int:
    """The largest odd number up to `number`, or 0."""
    return max(range(1, number + 1, 2), default=0)
