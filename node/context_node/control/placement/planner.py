"""Plans which nodes should hold and lead each shard, and the next safe steps to get there.

A step adds, promotes or removes replicas, or transfers leadership. The caller carries out the steps
and plans again, until none are left. A plan depends only on the cluster's current state. The nodes,
the command line and the operator all use this planner.

The planner follows these safety rules:

- A plan has at most one step for each shard, and its steps are independent of each other.
- A shard without a live leader and a quorum is left alone.
- A shard gets no new step during a membership change.
- While a new replica is catching up, only dead learners and broken replicas are removed.
- A membership change never removes the leader, and always leaves a live majority.
- A move never reduces a shard's live voters below the wanted number.
- If a shard can survive losing any one machine before and after a move, it can during it too.
- A missing or corrupt replica is removed before its replacement is added.
- A node never has two replicas of the same shard.
- A dead node keeps its voting replicas unless it is being drained.

Repeated planning always finishes. Every change of replicas gets closer to a target (computed in
`min_cost_flow.py`) that does not depend on who leads. Every leadership transfer either picks a more
suitable node or evens out the leaders.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from itertools import combinations, product

from context_node.control.placement.machines import (
    TOLERANT_VOTERS_MIN,
    can_spread,
    machine_of,
    survives_any,
    zones_of,
)
from context_node.control.placement.min_cost_flow import Demand, spread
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

MOVES_MAX = 4
"""Default maximum number of shards whose replicas move at the same time."""

SYSTEM_VOTERS_MAX = 5
"""The maximum number of voting replicas of the system shard, which stores the cluster's member list
and named policies."""

TRANSFERS_MAX = 4
"""Maximum number of leadership transfers in one plan. Each stops its shard's writes for one or two
round trips."""


def plan(cluster: ClusterInfo, moves_max: int) -> PlacementPlan:
    """Plan the next steps towards the best placement of replicas and leaders. At most `moves_max`
    shards move replicas at the same time, including moves that began earlier."""
    view = _View(cluster)
    blocked = view.shortages()
    steps: list[Step] = []
    under_way = [shard.shard for shard in cluster.shards if view.is_moving(shard)]
    free_moves = moves_max - len(under_way)
    transfers = 0
    postponed: dict[int, TransferLeader] = {}
    for shard in sorted(cluster.shards, key=view.urgency):
        match view.next_step(shard):
            case str(reason):
                blocked.append(reason)
            case TransferLeader() as step if view.is_burden(shard, step):
                postponed.setdefault(step.to_node, step)
            case TransferLeader() as step:
                if transfers < TRANSFERS_MAX:
                    transfers += 1
                    view.count_transfer(shard, step)
                    steps.append(step)
            case AddLearner() | Promote() | Remove() as step:
                if shard.shard in under_way:
                    steps.append(step)
                elif free_moves > 0:
                    free_moves -= 1
                    steps.append(step)
            case None:
                pass
    busy = [*under_way, *(step.shard for step in steps)]
    steps += view.leader_steps(busy)[: TRANSFERS_MAX - transfers]
    if not any(isinstance(step, Promote | TransferLeader) for step in steps):
        # No relief is on its way, so each node takes one leader beyond its share for a moment.
        steps += list(postponed.values())[:TRANSFERS_MAX]
    return PlacementPlan(
        tuple(steps), sum(view.moves_left(shard) for shard in cluster.shards), tuple(blocked)
    )


class _View:
    """Works out which nodes should hold each shard's replicas, and the steps that lead there from
    the cluster's current state."""

    def __init__(self, cluster: ClusterInfo) -> None:
        self._cluster = cluster
        self._nodes = {
            node.number: node for node in sorted(cluster.nodes, key=lambda node: node.number)
        }
        for replica in (replica for shard in cluster.shards for replica in shard.replicas):
            self._nodes.setdefault(replica.node, NodeInfo(replica.node, alive=False, draining=True))
        self._usable = [node for node in self._nodes.values() if node.alive and not node.draining]
        self._takers = [node.number for node in self._usable if not node.cordoned]
        self._zones = zones_of(self._nodes.values())
        self._machines = {number: machine_of(node) for number, node in self._nodes.items()}
        self._ordinary = sorted(
            (s for s in cluster.shards if s.shard != cluster.system_shard),
            key=lambda shard: shard.shard,
        )
        self._system = [shard for shard in cluster.shards if shard.shard == cluster.system_shard]
        # A live learner counts like a voter, even on a cordoned node, because it may be promoted.
        holders = [
            replica.node
            for shard in self._system
            for replica in (*_voters(shard), *self._live(_learners(shard)))
        ]
        self._system_factor = system_factor(
            [n for n in self._nodes.values() if n.number in (*self._takers, *holders)]
        )
        # The system shard is on every node, so it is placed without regard to the other shards.
        self._targets = self._place(self._ordinary) | self._place(self._system)
        self._led = dict.fromkeys(self._nodes, 0)
        for shard in self._ordinary:
            if shard.leader in self._led:
                self._led[shard.leader] += 1

    # --- the placement to reach ---------------------------------------------------------------

    def _is_system(self, shard: ShardInfo) -> bool:
        return shard.shard == self._cluster.system_shard

    def _factor(self, shard: ShardInfo) -> int:
        return self._system_factor if self._is_system(shard) else self._cluster.replication_factor

    def _wanted(self, shard: ShardInfo) -> int:
        return largest_odd(min(self._factor(shard), len(self._usable)))

    def _place(self, shards: Sequence[ShardInfo]) -> dict[int, tuple[int, ...]]:
        placed = spread([self._demand(shard) for shard in shards], self._zones, self._machines)
        # A shard that no node may take stays where it is.
        return {
            shard.shard: nodes or _node_numbers(_voters(shard))
            for shard, nodes in zip(shards, placed, strict=True)
        }

    def _demand(self, shard: ShardInfo) -> Demand:
        # A node costs the steps that it needs to become a voter: add a learner, then promote it.
        costs = dict.fromkeys(self._takers, 2)
        for replica in shard.replicas:
            node = self._nodes[replica.node]
            if node.alive and not node.draining:
                costs[node.number] = 0 if replica.is_voter else 1
        fixed = tuple(
            v.node
            for v in _voters(shard)
            if not self._nodes[v.node].alive and not self._nodes[v.node].draining
        )
        staying = sum(not self._nodes[voter.node].draining for voter in _voters(shard))
        # Draining one of three nodes must not leave two voters: an ordinary shard loses voters only
        # if the replication factor was lowered. Until another node can take them, voters stay on
        # draining nodes, on live ones first. `largest_odd`, as an even number of voters tolerates
        # no more failures than one fewer; a shard may have one too many while the leader's
        # successor has joined and the leader has not left yet.
        leaving = sorted(
            (v.node for v in _voters(shard) if self._nodes[v.node].draining),
            key=lambda n: (not self._nodes[n].alive, n),
        )
        needed = (
            largest_odd(min(self._factor(shard), len(_voters(shard))))
            if leaving and not self._is_system(shard)
            else 0
        )
        for number in leaving[: max(0, needed - len(costs) - len(fixed))]:
            staying += 1
            if self._nodes[number].alive:
                costs[number] = 0
            else:
                fixed += (number,)
        if fixed:
            # A shard with a dead voter keeps its size, since fewer voters would tolerate fewer
            # failures. Draining voters count, or replacing one would change the target.
            size = max(self._wanted(shard), len(_voters(shard)))
        else:
            # Dead nodes may come back, so they count here: their absence does not make a replica
            # surplus.
            kept_nodes = sum(not node.draining for node in self._nodes.values())
            size_max = largest_odd(min(self._factor(shard), kept_nodes))
            size = min(max(self._wanted(shard), staying), size_max)
        size = max(size, needed)
        if size == 1 and len(self._usable) < self._factor(shard) and 0 in costs.values():
            # The cluster has just begun to grow. Once it has enough nodes, each gets a replica, so
            # no replica moves for balance before.
            costs = {node: cost for node, cost in costs.items() if cost < 2}
        reachable = len(costs) + len(fixed)
        return Demand(min(size, max(largest_odd(reachable), min(staying, reachable))), costs, fixed)

    def _missing(self, shard: ShardInfo) -> list[int]:
        """Return the nodes that should hold a voting replica of the shard, but have no replica of
        it yet."""
        return [
            node for node in self._targets[shard.shard] if node not in _node_numbers(shard.replicas)
        ]

    def _missing_learners(self, shard: ShardInfo) -> list[int]:
        """Return the nodes that still need a non-voting replica of `shard`.

        This applies only to the special shard that stores the cluster's member list, which every
        node should have a copy of. For any other shard, the result is empty.
        """
        if not self._is_system(shard):
            return []
        held = (*self._targets[shard.shard], *_node_numbers(_learners(shard)))
        return [node for node in self._takers if node not in held]

    def moves_left(self, shard: ShardInfo) -> int:
        """Count a shard's planned replicas that have yet to be created or to become Raft voters."""
        voting = _node_numbers([voter for voter in _voters(shard) if not voter.is_broken])
        return sum(node not in voting for node in self._targets[shard.shard]) + len(
            self._missing_learners(shard)
        )

    def _leavers(self, shard: ShardInfo) -> list[ReplicaInfo]:
        """Return the voting replicas that the shard must lose in order to reach its planned
        placement. Replicas on dead nodes are listed first, because removing them costs nothing."""
        leavers = (
            voter for voter in _voters(shard) if voter.node not in self._targets[shard.shard]
        )
        return sorted(leavers, key=lambda voter: (self._nodes[voter.node].alive, voter.node))

    def urgency(self, shard: ShardInfo) -> tuple[int, int, bool, bool, bool, int]:
        """Return a sort key that puts the shards in most urgent need of new replicas first.

        Shards are ranked by how many of their voting replicas are missing or down, and then by how
        many are on draining nodes. A shard whose leader has to leave comes last: it must hand over
        to another old node, which should first lose some leaders to the new ones.
        """
        short = max(0, self._wanted(shard) - len(self._live(_voters(shard))))
        draining = sum(self._nodes[voter.node].draining for voter in self._leavers(shard))
        target = self._targets[shard.shard]
        # Its move is half done. A caller that skips the moves for balance must not wait for them.
        has_surplus = len(_voters(shard)) > len(target)
        loses_leader = shard.leader not in target
        is_ordinary = not self._is_system(shard)
        return (-short, -draining, is_ordinary, not has_surplus, loses_leader, shard.shard)

    # --- the current state --------------------------------------------------------------------

    def _live(self, replicas: Sequence[ReplicaInfo]) -> list[ReplicaInfo]:
        return [replica for replica in replicas if self._nodes[replica.node].alive]

    def _is_led(self, shard: ShardInfo) -> bool:
        return any(voter.node == shard.leader for voter in self._live(_voters(shard)))

    def _is_lost(self, shard: ShardInfo, learner: ReplicaInfo) -> bool:
        """Return whether a non-voting replica should be removed because its node is dead."""
        node = self._nodes[learner.node]
        # Every node keeps a replica of the system shard, so that one waits for its node to return,
        # unless the node is draining.
        return not node.alive and (node.draining or not self._is_system(shard))

    def is_moving(self, shard: ShardInfo) -> bool:
        """Return whether a replica of the shard is being added or moved to another node."""
        # An ordinary shard has learners only during a move. The system shard has permanent
        # learners, so only those that are catching up count.
        return shard.is_joint or (
            any(not r.is_caught_up for r in self._live(_learners(shard)))
            if self._is_system(shard)
            else bool(_learners(shard))
        )

    def shortages(self) -> list[str]:
        """Return messages that explain why shards have fewer live voters than the replication
        factor."""
        sentences = []
        full = largest_odd(self._cluster.replication_factor)
        wanted = largest_odd(min(full, len(self._usable)))
        # A dead node keeps its voters, so the shards keep their size.
        staying = sum(not node.draining for node in self._nodes.values())
        if self._ordinary and (size := largest_odd(min(full, staying))) < full:
            sentences.append(
                f"The replication factor is {full}, but there are only {staying} nodes: shards get"
                f" {size} {'voter' if size == 1 else 'voters'}."
            )
        short = sum(len(self._targets[shard.shard]) < wanted for shard in self._ordinary)
        if short:
            sentences.append(
                f"{short} shards can't get {wanted} voters: only {len(self._takers)} nodes take new"
                " replicas."
            )
        for node in self._nodes.values():
            if not node.alive and not node.draining:
                kept = sum(
                    node.number in _node_numbers(_voters(shard)) for shard in self._cluster.shards
                )
                if kept:
                    sentences.append(
                        f"{node.name or f'Node {node.number}'} is unreachable:"
                        f" {kept} shards are short of"
                        " a voter until it comes back or is drained."
                    )
        for shard in self._system:
            if len(self._targets[shard.shard]) < self._wanted(shard):
                takers = len(self._takers)
                sentences.append(
                    f"The system shard can't get {self._wanted(shard)} voters: only {takers} nodes"
                    " take new replicas."
                )
        return sentences

    # --- the next step ------------------------------------------------------------------------

    def next_step(self, shard: ShardInfo) -> Step | str | None:
        """Return the next step in moving a shard's replicas to their planned nodes, or None if
        there is nothing to do now. If the shard is stuck, return the reason as a string, such as
        "Shard 3 has no leader." """
        voters, learners = _voters(shard), _learners(shard)
        if not self._is_led(shard):
            return f"Shard {shard.shard} has no leader."
        if not self._has_majority(voters):
            return (
                f"Shard {shard.shard} has {len(self._live(voters))} live voters of {len(voters)},"
                " which is no majority."
            )
        if shard.is_joint:
            return None
        if broken := [replica for replica in shard.replicas if replica.is_broken]:
            return self._remove_broken(shard, min(broken, key=lambda one: one.is_voter))
        target, missing = self._targets[shard.shard], self._missing(shard)
        for learner in learners:
            if self._is_lost(shard, learner):
                return Remove(shard.shard, learner.replica_id)
        learners = self._live(learners)
        if any(not learner.is_caught_up for learner in learners):
            return None
        for learner in learners:
            if learner.node not in target and (
                not self._is_system(shard) or self._nodes[learner.node].draining
            ):
                return Remove(shard.shard, learner.replica_id)
        if step := self._change_voters(
            shard, [learner for learner in learners if learner.node in target], not missing
        ):
            return step
        for node in (*missing, *self._missing_learners(shard)):
            if node not in _node_numbers(shard.replicas):
                return AddLearner(shard.shard, node)
        return None

    def _remove_broken(self, shard: ShardInfo, broken: ReplicaInfo) -> Step | str:
        """Return the next step towards removing a missing or corrupt replica from its shard. If it
        cannot be removed safely, return a message that says why."""
        if not broken.is_voter:
            return Remove(shard.shard, broken.replica_id)
        others = [voter for voter in _voters(shard) if voter is not broken]
        healthy = [v.node for v in self._live(others) if v.is_caught_up and not v.is_broken]
        # A membership change never removes the leader, so a healthy replica must lead first.
        if healthy and shard.leader not in healthy:
            return TransferLeader(shard.shard, min(healthy, key=lambda node: self._led[node]))
        if healthy and self._has_majority(others):
            return Promote(shard.shard, (), (broken.replica_id,))
        return f"Shard {shard.shard} can't replace its broken replica: too few others are healthy."

    def _change_voters(
        self, shard: ShardInfo, ready: Sequence[ReplicaInfo], is_last: bool
    ) -> Step | str | None:
        """Plan the next step in replacing a shard's voting replicas.

        Args:
            ready: The new replicas that have caught up and may become voters.
            is_last: Whether all the new replicas have been created.

        Returns:
            The step, a string that says why the shard is stuck, or None to wait.
        """
        leavers = self._leavers(shard)
        if not leavers and not (ready and is_last):
            return self._stuck(shard)
        followers = [voter for voter in leavers if voter.node != shard.leader]
        # While more learners will follow, as many voters join as leave, so that their number stays
        # odd.
        if not is_last:
            return self._swap(shard, ready, followers)
        staying = [
            v
            for v in self._live(_voters(shard))
            if v.node in self._targets[shard.shard] and v.is_caught_up
        ]
        # The leader is among those that leave. A change never removes the leader, so it hands over
        # first.
        if len(followers) < len(leavers) and staying:
            best = min(
                staying, key=lambda v: (self._nodes[v.node].cordoned, self._led[v.node], v.node)
            )
            return TransferLeader(shard.shard, best.node)
        # A shard with a dead voter keeps its size, so it would never lose an extra voter again.
        has_dead = any(not self._nodes[node].alive for node in self._targets[shard.shard])
        would_grow = has_dead and 0 < len(followers) < len(leavers) <= len(ready)
        if would_grow or (ready and not self._keeps_spread(shard, ready, followers)):
            # The leader stays for now, so the learner that replaces it must wait.
            for early in combinations(ready, len(ready) - 1):
                if (early or followers) and self._keeps_spread(shard, early, followers):
                    return self._promote(shard, early, followers)
        return self._promote(shard, ready, followers) if ready or followers else None

    def _swap(
        self, shard: ShardInfo, ready: Sequence[ReplicaInfo], leavers: Sequence[ReplicaInfo]
    ) -> Promote | str | None:
        """Plan to replace some of a shard's voting replicas (`leavers`) with the same number of new
        ones (`ready`).

        Returns the membership change, or None if none is possible yet. If the change would leave
        too few live voters, returns an explanation as a string.
        """
        if count := min(len(ready), len(leavers)):
            # Look for a combination that does not put a majority on one machine.
            for joins, leaves in product(combinations(ready, count), combinations(leavers, count)):
                if self._keeps_spread(shard, joins, leaves):
                    return self._promote(shard, joins, leaves)
        return None

    def _keeps_spread(
        self, shard: ShardInfo, joins: Sequence[ReplicaInfo], leaves: Sequence[ReplicaInfo]
    ) -> bool:
        """Return False if moving replicas would needlessly leave a shard unable to survive the loss
        of one machine.

        `joins` are the voting replicas to add, and `leaves` are those to remove.
        """
        voters = _voters(shard)
        changed = [*(voter for voter in voters if voter not in leaves), *joins]
        before, best, after = (
            survives_any([self._machines[node] for node in nodes])
            for nodes in (_node_numbers(voters), self._targets[shard.shard], _node_numbers(changed))
        )
        # There is nothing to protect if the shard depends on one machine already, or will in its
        # target placement.
        return after or not (before and best)

    def _stuck(self, shard: ShardInfo) -> str | None:
        draining = [voter.node for voter in _voters(shard) if self._nodes[voter.node].draining]
        if draining and all(node in self._targets[shard.shard] for node in draining):
            return f"Shard {shard.shard} can't leave node {draining[0]}: no other node may take it."
        return None

    def _promote(
        self, shard: ShardInfo, ready: Sequence[ReplicaInfo], leavers: Sequence[ReplicaInfo]
    ) -> Promote | str | None:
        """Plan a Raft membership change that swaps a shard's old replicas for new ones.

        All replicas in `ready` become voters. As many of `leavers` are removed as is safe. If no
        change is safe, returns a string that says why.
        """
        voters = _voters(shard)
        live_min = min(self._wanted(shard), len(self._live(voters)))
        for count in range(len(leavers), -1, -1):
            removes = leavers[:count]
            after = [voter for voter in voters if voter not in removes] + list(ready)
            if (
                (ready or removes)
                and self._has_majority(after)
                and len(self._live(after)) >= live_min
                and self._keeps_spread(shard, ready, removes)
            ):
                return Promote(
                    shard.shard,
                    tuple(r.replica_id for r in ready),
                    tuple(r.replica_id for r in removes),
                )
        nodes = ", ".join(str(leaver.node) for leaver in leavers)
        return f"Shard {shard.shard} can't leave node {nodes}: too few live voters would remain."

    def _has_majority(self, voters: Sequence[ReplicaInfo]) -> bool:
        return 2 * len(self._live(voters)) > len(voters)

    # --- leaders ------------------------------------------------------------------------------

    def is_burden(self, shard: ShardInfo, step: TransferLeader) -> bool:
        """Return whether a transfer that could wait would give a node more than its share of
        leaders."""
        is_broken = any(replica.is_broken for replica in shard.replicas)
        if is_broken or self._is_system(shard) or not self._may_lead(shard.leader):
            return False
        return self._led[step.to_node] * len(self._takers) >= len(self._ordinary)

    def count_transfer(self, shard: ShardInfo, step: TransferLeader) -> None:
        if shard.leader is not None and not self._is_system(shard):
            self._led[shard.leader] -= 1
            self._led[step.to_node] += 1

    def leader_steps(self, busy: Sequence[int]) -> list[TransferLeader]:
        """Plan which shards should get a different leader.

        Leaders are moved off cordoned and draining nodes first, and then spread evenly. That does
        not wait until all replicas have moved, because a leader carries its shard's live answers.
        The shards in `busy` keep their leaders, and the others make up for them.
        """
        steps = [*self._even_out(self._system, busy), *self._even_out(self._ordinary, busy)]
        leaders = {shard.shard: shard.leader for shard in self._cluster.shards}
        return sorted(steps, key=lambda step: self._may_lead(leaders[step.shard]))

    def _even_out(self, shards: Sequence[ShardInfo], busy: Sequence[int]) -> list[TransferLeader]:
        led = [shard for shard in shards if self._is_led(shard)]
        demands = []
        for shard in led:
            is_fixed = shard.shard in busy or not self._has_majority(_voters(shard))
            costs = {shard.leader or 0: 0} if is_fixed else self._leader_costs(shard)
            demands.append(Demand(1, costs))
        chosen = [nodes[0] for nodes in spread(demands, dict.fromkeys(self._nodes, ""), {})]

        # If A hands a leader to B, and B one to C, then B must go first, or it would have one more
        # in between. A later plan has the transfer of A.
        room = Counter[int | None](chosen)
        room.subtract(shard.leader for shard in led)
        steps = []
        for shard, node in zip(led, chosen, strict=True):
            if node != shard.leader and (room[node] > 0 or not self._may_lead(shard.leader)):
                room[node] -= 1
                steps.append(TransferLeader(shard.shard, node))
        return steps

    def _leader_costs(self, shard: ShardInfo) -> Mapping[int, int]:
        """Return the nodes that could lead a shard, as `{node number: cost}`. The current leader
        costs 0 and the others 1, so that the cheapest plan changes the fewest leaders."""
        able = [
            v.node
            for v in self._live(_voters(shard))
            if self._may_lead(v.node) and (v.is_caught_up or v.node == shard.leader)
        ]
        # Replicas that are about to be removed are only a last resort. But one that leads may go on
        # until its own move begins, or the others would get all its shards long before a new node
        # can take any.
        staying = [node for node in able if node in self._targets[shard.shard]]
        leading = [voter.node for voter in _voters(shard) if voter.node == shard.leader]
        # Before the last membership change, `_change_voters` moves the leadership to a remaining
        # voter, even on a cordoned node. It must stay there until the change is done.
        is_waiting = shard.leader in self._targets[shard.shard] and not self._missing(shard)
        if staying and self._may_lead(shard.leader):
            staying += leading
        return {
            node: int(node != shard.leader)
            for node in staying or (leading if is_waiting else able) or leading
        }

    def _may_lead(self, node: int | None) -> bool:
        return (
            node is not None and not self._nodes[node].draining and not self._nodes[node].cordoned
        )


def system_factor(nodes: Collection[NodeInfo]) -> int:
    """Return how many voters the Raft group that stores the cluster's member list should have,
    given enough nodes.

    This is normally five. It is three if that is safer: with some layouts of nodes, losing one
    machine or zone would break a quorum of five voters, but not one of three.
    """
    staying, zones = [node for node in nodes if not node.draining], zones_of(nodes)
    return max(
        (SYSTEM_VOTERS_MAX, TOLERANT_VOTERS_MIN),
        key=lambda voters: (
            can_spread(map(machine_of, staying), voters),
            can_spread((zones[node.number] for node in staying), voters),
        ),
    )


def largest_odd(number: int) -> int:
    """Return the largest odd number that is at most `number`, or 0 if `number` is below 1."""
    return max(0, number - 1 + number % 2)


def _voters(shard: ShardInfo) -> list[ReplicaInfo]:
    return [replica for replica in shard.replicas if replica.is_voter]


def _learners(shard: ShardInfo) -> list[ReplicaInfo]:
    return [replica for replica in shard.replicas if not replica.is_voter]


def _node_numbers(replicas: Sequence[ReplicaInfo]) -> tuple[int, ...]:
    return tuple(replica.node for replica in replicas)
