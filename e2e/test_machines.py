"""The loss of a machine: no shard loses its majority, and its replicas return."""

import json
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest

from drivers.environments import ROOT
from drivers.faults import Faults
from drivers.kubernetes_cli import Unavailable, condition, get, kubectl, run, until
from drivers.store_cluster import Cluster
from test_faults import cordoned, healthy_machines, needs_class

ZONE = "topology.kubernetes.io/zone"
SURVIVES = "SurvivesMachineLoss"


def workers() -> dict[str, str]:
    """The zone of each machine that takes pods, by name."""
    selector = "--selector=!node-role.kubernetes.io/control-plane"
    nodes = json.loads(kubectl("get", "nodes", selector, "-o", "json"))["items"]
    return {one["metadata"]["name"]: one["metadata"]["labels"].get(ZONE, "") for one in nodes}


@pytest.fixture
def three_machines(faults: Faults) -> Iterator[list[str]]:
    healthy_machines()
    names = sorted(workers())
    with cordoned(*names[3:]):
        yield names[:3]


@pytest.fixture(scope="module")
def added() -> Iterator[ExitStack]:
    """Keeps the fourth machine until the last test of this file."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def four_machines(faults: Faults, added: ExitStack) -> list[str]:
    if len(workers()) < 4:
        try:
            added.enter_context(faults.another_machine())
        except Unavailable as error:
            pytest.skip(str(error))
    healthy_machines()
    return sorted(workers())


@contextmanager
def powered_off(faults: Faults, machine: str) -> Iterator[None]:
    faults.cut_power(machine)
    try:
        yield
    finally:
        faults.boot(machine)
        until(f"{machine} is back", lambda: machine in workers())
        healthy_machines(machine)


@contextmanager
def without_zones() -> Iterator[None]:
    zones = workers()
    try:
        kubectl("label", "nodes", *zones, f"{ZONE}-")
        yield
    finally:
        for machine, zone in zones.items():
            kubectl("label", "node", machine, f"{ZONE}={zone}", "--overwrite")


def on_three(another: Callable[..., Cluster], name: str, storage: str, after: str) -> Cluster:
    """A ready cluster with one pod on each of three machines."""
    needs_class(storage)
    # With `Delete`, Kubernetes changes new claims while the scheduler binds them. The scheduler
    # then tries again, and may put two pods on one machine.
    kept = {"storageClassName": storage, "retentionPolicy": {"whenDeleted": "Retain"}}
    cluster = another(name, storage=kept, repair={"after": after})
    until("the pods are scheduled", lambda: sum(map(bool, cluster.machines().values())) == 3)
    cluster.apply(storage={**cluster.spec["storage"], "retentionPolicy": {"whenDeleted": "Delete"}})
    cluster.wait_ready(3)
    assert len(set(cluster.machines().values())) == 3
    return cluster


def view(cluster: Cluster, off: str = "") -> dict[str, Any]:
    """The cluster as a node sees it that is not on the machine `off`. A replica can be behind for
    a moment, and a node learns of changes late, so call this only inside `until`."""
    name = next(pod for pod, at in cluster.machines().items() if at not in (off, ""))
    status, found = cluster.ask("GET", "/cluster", ordinal=int(name.rpartition("-")[2]))
    return found if status == 200 else {}


def is_spread(seen: dict[str, Any]) -> bool:
    """Whether every shard has three or more live voters, and no machine a majority."""
    live = {node["number"]: node["machine"] for node in seen["nodes"] if node["is_alive"]}
    for shard in seen["shards"]:
        held = Counter(live.get(one["node"]) for one in shard["replicas"] if one["is_voter"])
        if None in held or held.total() < 3 or 2 * max(held.values()) >= held.total():
            return False
    return seen["shards_healthy"] == seen["shards_total"]


def wait_spread(cluster: Cluster, off: str = "") -> None:
    until("the replicas are healthy and spread", lambda: is_spread(view(cluster, off)))


def wait_message(cluster: Cluster, kind: str, text: str) -> str:
    until(
        f"{kind} says {text!r}",
        lambda: text in condition(cluster.get(), kind).get("message", ""),
    )
    return condition(cluster.get(), kind)["message"]


def wait_event(cluster: Cluster, text: str) -> None:
    selector = f"--field-selector=involvedObject.name={cluster.name}"
    until(
        f"an event says {text!r}",
        lambda: text in kubectl("-n", cluster.namespace, "get", "events", selector),
    )


@pytest.mark.parametrize("has_zones", [False, True], ids=["no-zones", "zones"])
def test_five_pods_on_three_machines_survive_the_loss_of_each(
    another: Callable[..., Cluster], faults: Faults, three_machines: list[str], has_zones: bool
) -> None:
    with ExitStack() as stack:
        if not has_zones:
            stack.enter_context(without_zones())
        cluster = another(f"five-{has_zones:d}", shards={"count": 8})
        cluster.wait_ready(3)
        cluster.apply(replicas=5)
        cluster.wait_ready(5)
        zones = 3 if has_zones else 1
        until(
            f"the nodes are in {zones} zones",
            lambda: len({one["zone"] for one in view(cluster)["nodes"]}) == zones,
        )
        for machine in three_machines:
            wait_spread(cluster)
            cluster.wait_condition(SURVIVES, "True")
            spared = next(one for one in three_machines if one != machine)
            app = f"{cluster.name}-app-{machine}"
            cluster.start_app(app, spared)
            with powered_off(faults, machine):

                def is_led_without_it(machine: str = machine) -> bool:
                    seen = view(cluster, machine)
                    is_off = all(n["is_alive"] == (n["machine"] != machine) for n in seen["nodes"])
                    return is_off and all(shard["leader"] for shard in seen["shards"])

                until(f"every shard has a leader without {machine}", is_led_without_it)
                wait_message(cluster, "Degraded", f"Machine {machine} is lost")
                cluster.stop_app(app)
            cluster.wait_ready(5)


def test_a_scale_down_leaves_no_majority_on_one_machine(
    another: Callable[..., Cluster], three_machines: list[str]
) -> None:
    with cordoned(three_machines[0]):
        cluster = another("crowded", rebalance={"mode": "Manual"})
        cluster.wait_ready(3)
    ((machine, _),) = Counter(cluster.machines().values()).most_common(1)
    assert "delete pod" in wait_message(cluster, SURVIVES, f"Machine {machine} holds a majority")
    until(
        "the headline names the machine",
        lambda: f"achine {machine} holds a majority" in view(cluster)["headline"],
    )
    cluster.apply(replicas=4, rebalance={"mode": "Auto"})
    cluster.wait_ready(4)
    wait_spread(cluster)
    cluster.apply(replicas=3)
    cluster.wait_ready(3)
    assert sorted(cluster.machines().values()) == three_machines
    wait_spread(cluster)


def test_replace_ends_although_the_machine_is_dead(
    another: Callable[..., Cluster], faults: Faults, three_machines: list[str]
) -> None:
    """No machine is free, so the operator leaves the decision to a person."""
    cluster = on_three(another, "asked", "node-local", "10s")
    machine, pods = cluster.machines()["asked-1"], cluster.pods()
    cluster.start_app("asked-app", cluster.machines()["asked-0"])
    with powered_off(faults, machine):
        message = wait_message(cluster, "Degraded", "bring the machine back, or add one")
        assert f"Machine {machine} is lost" in message and "replace=1" in message
        until(
            "the pod is terminating",
            lambda: get("pod", "asked-1", cluster.namespace)["metadata"]["deletionTimestamp"],
        )
        assert cluster.pods() == pods
        plugin = str(ROOT / "operator" / "kubectl-contextstore")
        run(plugin, "-n", cluster.namespace, "replace", "asked", "asked-1")
        cluster.wait_ready(3)
        until(
            "one machine holds a majority",
            lambda: condition(cluster.get(), SURVIVES)["reason"] == "MachineMajority",
        )
        cluster.stop_app("asked-app")


@pytest.mark.parametrize("storage", ["standard", "node-local"])
def test_a_pod_of_three_moves_to_the_fourth_machine_without_a_person(
    another: Callable[..., Cluster],
    faults: Faults,
    four_machines: list[str],
    operator: str,
    storage: str,
) -> None:
    """The operator that acts is on the machine that dies."""
    holder = get("lease", "ctx-operator", operator)["spec"]["holderIdentity"]
    machine = get("pod", holder, operator)["spec"]["nodeName"]
    free, spared = [one for one in four_machines if one != machine][:2]
    with cordoned(free):
        cluster = on_three(another, storage, storage, "20s")
    name = next(pod for pod, at in cluster.machines().items() if at == machine)
    cluster.start_app(f"{storage}-app", spared)
    with powered_off(faults, machine):
        until("the pod is on the free machine", lambda: cluster.machines()[name] == free)
        cluster.wait_ready(3)
        wait_spread(cluster)
        wait_event(cluster, f"Machine {machine} is lost")
        cluster.stop_app(f"{storage}-app")
    assert "-probe" not in kubectl("-n", cluster.namespace, "get", "pods")


def test_a_pod_moves_when_its_machine_was_deleted_with_its_volume(
    another: Callable[..., Cluster], faults: Faults, four_machines: list[str]
) -> None:
    cluster = on_three(another, "gone", "node-local", "0s")
    machine = cluster.machines()["gone-0"]
    with powered_off(faults, machine):
        kubectl("delete", "node", machine)
        until("the pod has no machine", lambda: not cluster.machines()["gone-0"])
        wait_message(cluster, "Degraded", f"Machine {machine} is lost, with pod 0. Automatic")
        cluster.apply(repair={"after": "10s"})
        cluster.wait_ready(3)
        wait_spread(cluster)


def test_the_replicas_of_five_pods_return_and_changes_go_on(
    another: Callable[..., Cluster], faults: Faults, four_machines: list[str]
) -> None:
    cluster = another("copied", replicas=5, repair={"after": "20s"})
    cluster.wait_ready(5)
    (machine, _), (spared, _) = Counter(cluster.machines().values()).most_common(2)
    cluster.start_app("copied-app", spared)
    with powered_off(faults, machine):
        wait_message(cluster, "Degraded", "All replicas were copied")
        wait_spread(cluster, machine)
        wait_event(cluster, f"on {machine} to other nodes")
        live = {cluster.pods()[pod] for pod, at in cluster.machines().items() if at != machine}
        cluster.annotate("restartedAt=now")
        until("the other pods have restarted", lambda: not live & set(cluster.pods().values()))
        cluster.stop_app("copied-app")
    cluster.wait_ready(5)
    wait_spread(cluster)
    until(
        "every member has replicas",
        lambda: all(one["replicas"] for one in cluster.get()["status"]["members"]),
    )
