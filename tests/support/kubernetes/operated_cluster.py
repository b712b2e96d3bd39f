"""A model of one cluster in Kubernetes: the effects of the operator's steps on pods, members and
shards.

The real `placement/planner.py` plans the moves of replicas. The model has no API server and no
time; `emulated_kubernetes.py` adds HTTP. Assertions fail if a step takes the majority from a live
shard, starts the cluster twice, or removes a member that has replicas.
"""

from dataclasses import dataclass, field

from context_node.cluster.nodes.status.overview import combined_archive
from context_node.control.admin.balancer import needed_part
from context_node.control.health.cluster_view import (
    ArchiveView,
    ClusterView,
    NodeView,
    ReplicaView,
    ShardView,
    cluster_info,
    with_repairs,
)
from context_node.control.health.services import ServiceView
from context_node.control.placement.model import AddLearner, Promote, Remove, Step, TransferLeader
from context_node.control.placement.planner import plan as plan_placement
from context_operator.planning import steps
from context_operator.planning.observed import Observed, Pod

ID = "a" * 32
SYSTEM = 1_000


@dataclass
class World:
    """The pods, members and shards of one cluster."""

    size: int | None = None
    stores: dict[int, int] = field(default_factory=dict)
    """The member number of each ordinal's volume, 0 while it is in no cluster."""
    pods: dict[int, str] = field(default_factory=dict)
    """The restart hash that each ordinal's pod was started with."""
    broken: set[int] = field(default_factory=set)
    """Ordinals of pods whose containers do not run."""
    begun: bool = False
    numbers: dict[int, int] = field(default_factory=dict)
    """The ordinal of each member."""
    draining: set[int] = field(default_factory=set)
    removed: set[int] = field(default_factory=set)
    shards: dict[int, tuple[int, dict[int, bool]]] = field(default_factory=dict)
    """By shard: the leader's member number, and for each member with a replica whether it votes."""
    shard_count: int = 6
    factor: int = 3
    repair_after_s: float = 0.0
    archives: dict[int, ArchiveView] = field(default_factory=dict)
    """The lag of the archive that each ordinal's node reports."""
    services: dict[int, dict[str, ServiceView]] = field(default_factory=dict)
    """The outside services that each ordinal's node reports."""

    level: int = 1
    revisions: dict[str, int] = field(default_factory=dict)
    """By restart hash, the revision of a pod's version, if it is not 1."""
    secrets: tuple[str, ...] = ("00000000",)
    """Names of the secrets that every node accepts."""

    def view(self) -> ClusterView | None:
        if not self.begun:
            return None
        alive = self.alive()
        nodes = [self._node(n, o) for n, o in self.numbers.items() if n not in self.removed]
        shards = []
        for number, (leader, replicas) in self.shards.items():
            shown = [
                ReplicaView(number * 100 + n, n, votes, n in alive, 1)
                for n, votes in replicas.items()
            ]
            led = leader if leader in alive else None
            shards.append(ShardView(number, number == SYSTEM, led, 1, 1, False, 0, shown))
        ordinary = [shard for shard in shards if not shard.is_system]
        wanted = min(self.factor, (len([n for n in alive if n not in self.draining]) - 1) | 1)
        whole = sum(
            shard.leader is not None
            and sum(r.is_voter for r in shard.replicas) >= wanted
            and all(r.is_caught_up for r in shard.replicas)
            for shard in ordinary
        )
        leaderless = sum(shard.leader is None for shard in ordinary)
        archive = combined_archive(list(self.archives.values()))
        return ClusterView(
            ID,
            1,
            0,
            self.level,
            self.factor,
            len(ordinary),
            whole,
            leaderless,
            len(ordinary) - whole,
            nodes,
            shards,
            archive,
        )

    def _node(self, member: int, ordinal: int) -> NodeView:
        is_alive, is_draining = member in self.alive(), member in self.draining
        archive = self.archives.get(ordinal) if is_alive else None
        held, secrets = self.held(member), self.secrets if is_alive else ()
        return NodeView(
            member,
            f"c-{ordinal}",
            "",
            "",
            "",
            is_alive,
            is_alive,
            "1",
            self.revisions.get(self.pods.get(ordinal, ""), 1),
            False,
            False,
            is_draining,
            held,
            0,
            archive,
            secrets,
            services=self.services.get(ordinal, {}) if is_alive else {},
        )

    def held(self, member: int) -> int:
        return sum(member in replicas for _, replicas in self.shards.values())

    def alive(self) -> set[int]:
        return {self.stores[o] for o in self.pods if self.stores.get(o)}

    def observed(self) -> Observed:
        pods = tuple(
            Pod(
                o,
                f"{o}",
                True,
                restart_hash=h,
                state="member" if self.stores.get(o) else "waiting",
                cluster_id=ID if self.stores.get(o) else "",
            )
            for o, h in sorted(self.pods.items())
        ) + tuple(
            Pod(o, f"{o}", False, restart_hash="", error="Unschedulable")
            for o in sorted(self.broken)
            if o < (self.size or 0)
        )
        return Observed(
            ID,
            self.begun,
            self.size,
            pods,
            self.view(),
            {n: o for n, o in self.numbers.items() if n not in self.removed},
        )

    def settle(self, wanted_hash: str) -> None:
        """Create missing pods, let waiting nodes join, and elect missing leaders."""
        for ordinal in range(self.size or 0):
            if ordinal in self.broken:
                self.pods.pop(ordinal, None)
                continue
            self.pods.setdefault(ordinal, wanted_hash)
            store = self.stores.get(ordinal, 0)
            if self._admits_members() and (not store or store in self.removed):
                self.stores[ordinal] = self.join(ordinal)
        for ordinal in [o for o in self.pods if o >= (self.size or 0)]:
            del self.pods[ordinal]
        for number, (leader, replicas) in self.shards.items():
            living = [n for n, votes in replicas.items() if votes and n in self.alive()]
            if leader not in living and 2 * len(living) > sum(replicas.values()):
                self.shards[number] = living[0], replicas

    def _admits_members(self) -> bool:
        """A new member is a write to the system shard, which needs its majority."""
        replicas = self.shards[SYSTEM][1] if self.shards else {}
        voters = {n for n, votes in replicas.items() if votes}
        return 2 * len(voters & self.alive()) > len(voters)

    def join(self, ordinal: int) -> int:
        number = max(self.numbers, default=0) + 1
        self.numbers[number] = ordinal
        return number

    def take(self, step: steps.Step, moves_max: int, wanted_hash: str) -> None:
        match step:
            case steps.SetReplicas(count):
                self.size = count
            case steps.Bootstrap(ordinal):
                self.begin(ordinal)
            case steps.RecordBootstrap():
                self.begun = True
            case steps.SetReplicationFactor(factor):
                self.factor = factor
            case steps.MarkNodes(numbers, draining):
                self.draining = (
                    self.draining | set(numbers) if draining else self.draining - set(numbers)
                )
            case steps.RemoveNodes(numbers):
                assert not any(self.held(n) for n in numbers), "a member with replicas was removed"
                self.removed |= set(numbers)
            case steps.TransferLeaders(_, leaders):
                for shard, node in leaders:
                    assert self.shards[shard][1].get(node)
                    self.shards[shard] = node, self.shards[shard][1]
            case steps.DeletePod(ordinal, _):
                del self.pods[ordinal]
                self.check_majorities()
            case steps.DeleteVolume(ordinal):
                self.pods.pop(ordinal, None)
                self.stores.pop(ordinal, None)
                self.check_majorities()
            case steps.Move(balances):
                self.move(balances, moves_max)

    def begin(self, ordinal: int) -> None:
        assert not self.shards, "the cluster was started twice"
        self.stores[ordinal] = number = self.join(ordinal)
        self.shards = {n: (number, {number: True}) for n in (*range(self.shard_count), SYSTEM)}

    def move(self, balances: bool, moves_max: int) -> None:
        view = self.view()
        assert view is not None
        view = with_repairs(view, self.repair_after_s)
        planned = plan_placement(cluster_info(view), moves_max)
        steps = (planned if balances else needed_part(planned, view)).steps
        assert sum(isinstance(step, AddLearner) for step in steps) <= moves_max
        for step in steps:
            self.carry_out(step)
        self.check_majorities()

    def carry_out(self, step: Step) -> None:
        """Apply a step of the placement planner."""
        leader, replicas = self.shards[step.shard]
        replicas = dict(replicas)
        match step:
            case AddLearner(_, node):
                replicas[node] = False
            case Promote(shard, ids, removes):
                replicas.update({one - shard * 100: True for one in ids})
                for one in removes:
                    del replicas[one - shard * 100]
            case Remove(shard, one):
                del replicas[one - shard * 100]
            case TransferLeader(_, node):
                assert replicas.get(node), "the new leader is no voter"
                leader = node
        self.shards[step.shard] = leader, replicas

    def check_majorities(self) -> None:
        """Assert that every shard with three or more voters has a live majority."""
        alive = self.alive()
        for _, replicas in self.shards.values():
            voters = [n for n, votes in replicas.items() if votes]
            assert len(voters) < 3 or 2 * sum(n in alive for n in voters) > len(voters)
