"""The operator's steps when a machine is lost, or would get a majority by a scale-down."""

from dataclasses import dataclass, field, replace

import msgspec
import pytest

from context_node.control.health.cluster_view import NodeView
from context_operator.planning import machine_status, machines, plan, steps
from context_operator.planning.observed import Desired, Observed, Pod, parse_pod
from context_operator.planning.steps import Diagnosis
from context_operator.resources.spec import Cluster, ClusterSpec, Meta
from support.cluster.leader_shares import excess, longest_excess_s
from support.kubernetes.operated_cluster import SYSTEM, World

AFTER_S = 600.0
CLUSTER = Cluster(metadata=Meta(name="c", namespace="apps"), spec=ClusterSpec())


@dataclass
class Machines(World):
    """A cluster whose pods run on named machines."""

    at: list[str] = field(default_factory=list)
    """The machine of each pod."""
    free: str = ""
    """The machine on which a deleted pod starts; empty: where it was."""
    stranded: set[int] = field(default_factory=set)
    unreachable_s: float = AFTER_S
    staying: dict[int, str] = field(default_factory=dict)
    homes: dict[int, str] = field(default_factory=dict)
    """The machine of each member."""
    excesses: list[float] = field(default_factory=list)
    """After each step, the most shards that a node leads, over its fair share."""

    def cut_power(self, machine: str) -> None:
        self.stranded |= {ordinal for ordinal, at in enumerate(self.at) if at == machine}
        self.broken |= self.stranded

    def _node(self, member: int, ordinal: int) -> NodeView:
        node = super()._node(member, ordinal)
        if node.is_alive:
            self.homes[member] = self.at[ordinal]
        absent_s = 0 if node.is_alive else self.unreachable_s
        return msgspec.structs.replace(node, machine=self.homes[member], unreachable_s=absent_s)

    def observed(self) -> Observed:
        seen = super().observed()
        pods = [
            replace(pod, staying=self.staying.get(pod.ordinal, ""))
            for pod in seen.pods
            if pod.ordinal not in self.stranded
        ] + [Pod(one, "", False, is_deleting=True, is_machine_lost=True) for one in self.stranded]
        pods.sort(key=lambda pod: pod.ordinal)
        return replace(seen, pods=tuple(pods), has_free_machine=bool(self.free))

    def drive(self, replicas: int, **changes: object) -> list[steps.Decision]:
        """Take steps until nothing changes."""
        desired = Desired(replicas, 3, "", repair_after_s=AFTER_S, replaces_volumes=True)
        desired, made = replace(desired, **changes), []
        self.repair_after_s = desired.repair_after_s
        for _ in range(200):
            self.settle(desired.restart_hash)
            before = self.observed()
            made.append(plan.plan(desired, before))
            self.take(step := made[-1].step, 4, desired.restart_hash)
            if isinstance(step, steps.RequestReplace):
                desired = replace(desired, replace=step.ordinal)
                continue
            if isinstance(step, steps.DeleteVolume):
                desired = replace(desired, replace=None)
            if isinstance(step, steps.DeletePod | steps.DeleteVolume):
                assert step.is_forced == (step.ordinal in self.stranded)
                self.stranded.discard(step.ordinal)
                self.broken.discard(step.ordinal)
                self.at[step.ordinal] = self.free or self.at[step.ordinal]
                self.staying[step.ordinal] = str(replicas) if replicas < self.size else ""
            self.settle(desired.restart_hash)
            if self.observed() == before:
                return made
            if self.is_watched:
                assert self.survives(), made[-1]
        raise AssertionError(f"not stable: {made[-3:]}")

    is_watched: bool = False
    """Whether the cluster must survive the loss of any machine after each step."""

    def take(self, step: steps.Step, moves_max: int, wanted_hash: str) -> None:
        if isinstance(step, steps.DeletePod):
            self.pods.setdefault(step.ordinal, "")
        super().take(step, moves_max, wanted_hash)
        if view := self.view():
            self.excesses.append(excess(msgspec.to_builtins(view)))

    def survives(self) -> bool | None:
        return machine_status.condition(CLUSTER, self.observed())[0]

    def message(self) -> str:
        desired = Desired(3, 3, "", repair_after_s=AFTER_S)
        fault = Diagnosis("PodsNotReady", "")
        return machine_status.with_lost_machines(fault, CLUSTER, desired, self.observed()).message


def running_on(at: str) -> Machines:
    world = Machines(at=list(at))
    world.drive(len(at))
    return world


def kinds(made: list[steps.Decision]) -> set[type]:
    return {type(decision.step) for decision in made}


@pytest.mark.sampled
@pytest.mark.parametrize("lost", "abcd")
def test_live_nodes_take_the_replicas_and_give_them_back(lost: str) -> None:
    world = running_on("abcda")
    world.cut_power(lost)
    assert kinds(world.drive(5)) == {steps.Move}
    assert world.survives()
    assert f"Machine {lost} is lost" in world.message() and "were copied" in world.message()
    restarts = [one for one in world.drive(5, restart_hash="new") if "Restarting" in one.message]
    assert len(restarts) == 5 - len(world.stranded)
    world.stranded.clear()
    world.broken.clear()
    world.drive(5, restart_hash="new")
    assert world.survives() and all(world.held(member) > 1 for member in world.alive())


@pytest.mark.sampled
@pytest.mark.parametrize("at", ["abc", "abca", "abcab"])
@pytest.mark.parametrize("lost", "abc")
def test_a_pod_gives_up_its_volume_only_for_a_free_machine(at: str, lost: str) -> None:
    world = running_on(at)
    world.cut_power(lost)
    assert kinds(world.drive(len(at))) == {steps.Wait}
    assert "or add one" in world.message() and "annotate ctxc/c" in world.message()
    world.free = "d"
    assert kinds(world.drive(len(at), replaces_volumes=False)) == {steps.Wait}
    made = world.drive(len(at))
    assert sum(isinstance(one.step, steps.DeleteVolume) for one in made) == 1
    assert world.survives()


@pytest.mark.parametrize("at", ["abc", "abcda"])
def test_nothing_is_repaired_early_or_against_the_setting(at: str) -> None:
    world = running_on(at)
    world.free, world.unreachable_s = "e", AFTER_S - 1
    world.cut_power("b")
    assert kinds(world.drive(len(at))) == {steps.Wait}
    assert "begins 10m after" in world.message()
    world.unreachable_s = 100 * AFTER_S
    assert kinds(world.drive(len(at), repair_after_s=0)) == {steps.Wait}


def test_no_volume_is_given_up_while_any_shard_has_no_majority() -> None:
    world = running_on("abc")
    world.free = "d"
    world.cut_power("a")
    world.cut_power("b")
    assert kinds(world.drive(3)) == kinds(world.drive(3, replace=0)) == {steps.Wait}
    view = world.view()
    unknown = msgspec.structs.replace(view.shards[0], leader=None, replicas=[])
    assert not machines.is_safe_without(unknown, 1, is_alive=False)


def test_a_pod_that_fails_on_a_live_machine_keeps_its_volume_and_stops_a_rollout() -> None:
    for at in ("abc", "abcde"):
        world = running_on(at)
        world.free = "f"
        world.broken.add(1)
        assert kinds(world.drive(len(at), rolls=False)) <= {steps.Wait, steps.Move}
        observed = world.observed()
        pods = [replace(pod, restart_hash="new" * (pod.ordinal == 1)) for pod in observed.pods]
        desired = Desired(len(at), 3, "new", repair_after_s=AFTER_S, replaces_volumes=True)
        assert plan.plan(desired, replace(observed, pods=tuple(pods))).step == steps.Wait()


def test_both_pods_of_a_lost_machine_can_be_replaced() -> None:
    world = running_on("abcab")
    world.cut_power("a")
    for ordinal in (0, 3):
        assert steps.DeleteVolume in kinds(world.drive(5, replace=ordinal))
    assert sum(world.shards[SYSTEM][1].values()) == 5 == len(world.alive())


def test_a_scale_down_removes_the_pod_of_a_lost_machine() -> None:
    world = running_on("abcd")
    world.cut_power("d")
    world.drive(3, repair_after_s=0)
    assert (world.size, world.stranded, len(world.view().nodes)) == (3, set(), 3)


def test_a_crowded_pod_moves_before_a_scale_down_and_no_step_is_a_risk() -> None:
    world = running_on("aabcc")
    world.free, world.is_watched = "c", True
    world.drive(3)
    assert (world.size, world.at[:3]) == (3, ["a", "c", "b"])


@pytest.mark.slow
def test_leaders_stay_even_in_a_scale_down_that_moves_a_pod() -> None:
    """The moved pod used to lead nothing until the end. Time is counted in reconciles here."""
    world = Machines(at=list("aabcc"), shard_count=32)
    world.drive(5)
    world.free, world.excesses = "c", []
    world.drive(3)
    assert longest_excess_s(enumerate(world.excesses)) <= 2


def test_the_crowded_machines_take_turns_in_the_search_for_a_free_one() -> None:
    observed, desired = running_on("aabb").observed(), Desired(4, 3, "")
    pods = [machines.pod_for_free_machine(desired, replace(observed, probes=n)) for n in range(3)]
    assert [pod.ordinal for pod in pods] == [1, 3, 1]


def test_a_scale_down_waits_for_a_person_if_the_crowded_pod_cannot_move() -> None:
    world = running_on("aabcc")
    world.is_watched = True
    stall = world.drive(3)[-1].stall
    assert world.size == 5 and "machine a" in stall.message and "replace=1" in stall.message
    world.free = "c"
    world.drive(3, replace=1)
    assert world.size == 3


def test_a_cluster_on_one_machine_scales_and_names_the_machine() -> None:
    world = running_on("aaaaa")
    world.drive(3)
    status, reason, message = machine_status.condition(CLUSTER, world.observed())
    assert (world.size, status, reason) == (3, False, "MachineMajority")
    assert "Machine a holds a majority of 7 shards" in message and "moves pod 2" in message


@pytest.mark.parametrize(
    ("said", "is_stranded"),
    [
        ("3 node(s) had volume node affinity conflict.", True),
        ("3 node(s) didn't match PersistentVolume's node affinity.", True),
        ("1 node(s) were unschedulable, 3 node(s) had volume node affinity conflict.", False),
        ("1 Insufficient cpu, 3 node(s) had volume node affinity conflict.", False),
        ("4 node(s) didn't match Pod's node affinity/selector.", False),
    ],
)
def test_a_pod_that_waits_for_a_drained_or_full_machine_is_not_stranded(
    said: str, is_stranded: bool
) -> None:
    waiting = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}
    meta = {"name": "c-0", "uid": "u", "creationTimestamp": "2030-01-01T00:00:00Z"}
    pod = {"metadata": meta, "status": {"conditions": [{**waiting, "message": said}]}}
    assert parse_pod("c", pod, now="2030-01-01T01:00:00Z").is_volume_stranded == is_stranded
