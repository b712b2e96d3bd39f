"""Faults under load: no acknowledged message is lost, and the cluster recovers completely."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from drivers.faults import Faults
from drivers.kubernetes_cli import Failed, condition, kubectl, until
from drivers.store_cluster import Cluster


def drain(cluster: Cluster, machine: str, timeout: str = "180s") -> None:
    """Drain a machine of this cluster's pods."""
    selector = f"--pod-selector=app.kubernetes.io/instance={cluster.name}"
    kubectl(
        "drain",
        machine,
        "--ignore-daemonsets",
        "--delete-emptydir-data",
        selector,
        f"--timeout={timeout}",
        timeout_s=200,
    )


@contextmanager
def cordoned(*machines: str) -> Iterator[None]:
    """Keep new pods off these machines."""
    try:
        for machine in machines:
            kubectl("cordon", machine)
        yield
    finally:
        for machine in machines:
            kubectl("uncordon", machine)


def needs_class(name: str) -> None:
    if name not in kubectl("get", "storageclass", "-o", "name"):
        pytest.skip(f"the cluster has no storage class {name!r}, unlike the local Kubernetes")


def strictly(name: str, key: str) -> list[dict[str, object]]:
    """A spread that the scheduler must respect; by default it is only preferred. Machines that take
    no pods are ignored."""
    selector = {
        "matchLabels": {"app.kubernetes.io/instance": name, "app.kubernetes.io/component": "node"}
    }
    rule = {
        "maxSkew": 1,
        "topologyKey": key,
        "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor",
        "labelSelector": selector,
    }
    return [rule]


def healthy_machines(*names: str) -> None:
    """Wait until each of these machines, by default of all, is ready and takes pods. Pods created
    before would never run on it."""

    def are_healthy() -> bool:
        nodes = json.loads(kubectl("get", "nodes", "-o", "json"))["items"]
        workers = [
            one
            for one in nodes
            if "node-role.kubernetes.io/control-plane" not in one["metadata"].get("labels", {})
        ]
        return all(
            condition(one, "Ready").get("status") == "True" and not one["spec"].get("taints")
            for one in workers
            if not names or one["metadata"]["name"] in names
        )

    until("every machine is ready and takes pods", are_healthy)


def test_two_pods_at_once(cluster: Cluster) -> None:
    """The majority is missing for a moment. Writes wait until it returns."""
    cluster.start_app("two")
    before = cluster.pods()
    victims = [cluster.pod(0), cluster.pod(1)]
    kubectl("-n", cluster.namespace, "delete", "pod", *victims, "--grace-period=0", "--force")
    until(
        "both pods were replaced",
        lambda: all(cluster.pods().get(name) not in (None, before[name]) for name in victims),
    )
    cluster.wait_ready(3)
    assert cluster.pods()[cluster.pod(2)] == before[cluster.pod(2)]
    cluster.stop_app("two")


def test_a_lost_quorum_is_shown_and_never_forced(cluster: Cluster) -> None:
    """Two pods cannot return: writes are refused, local reads work, and the status names the
    runbook. Then the cluster recovers without intervention."""
    cluster.ask(
        "POST",
        "/contexts/lost/messages?create=true",
        {"message": {"role": "user", "content": "before", "id": "1"}},
    )
    cluster.start_app("lost")
    machines = kubectl("get", "nodes", "-o", "jsonpath={.items[*].metadata.name}").split()
    with cordoned(*machines):
        kubectl(
            "-n",
            cluster.namespace,
            "delete",
            "pod",
            cluster.pod(0),
            cluster.pod(1),
            "--grace-period=0",
            "--force",
        )

        def is_reported() -> bool:
            available = condition(cluster.get(), "Available")
            return (
                available.get("status") == "False"
                and available["reason"] == "QuorumLost"
                and "docs/operating/troubleshooting.md#" in available["message"]
            )

        until("the status reports the lost quorum and names the runbook", is_reported)
        status, response = cluster.ask(
            "POST",
            "/contexts/lost/messages",
            {"message": {"role": "user", "content": "during", "id": "2"}},
            2,
        )
        assert status == 503, response
        status, response = cluster.ask("GET", "/contexts/lost/messages?consistency=local", None, 2)
        assert (status, len(response["messages"])) == (200, 1)
    cluster.wait_ready(3)
    status, _ = cluster.ask(
        "POST",
        "/contexts/lost/messages",
        {"message": {"role": "user", "content": "after", "id": "3"}},
        2,
    )
    assert status == 201
    history = [one["id"] for one in cluster.ask("GET", "/contexts/lost/messages")[1]["messages"]]
    # The refused write may have succeeded ("outcome unknown"), but never twice.
    assert history in (["1", "3"], ["1", "2", "3"])
    cluster.stop_app("lost")


def test_each_machine_is_drained_in_turn(cluster: Cluster) -> None:
    """kubectl drain respects the disruption budget. Volumes follow their pods."""
    cluster.start_app("drain")
    with cluster.one_unavailable_at_most():
        for machine in sorted(set(cluster.machines().values())):
            try:
                drain(cluster, machine)
                until(
                    "its pods run elsewhere",
                    lambda machine=machine: machine not in cluster.machines().values(),
                )
                cluster.wait_ready(3)
            finally:
                kubectl("uncordon", machine)
    cluster.stop_app("drain")


def test_machines_are_drained_although_volumes_cannot_leave_their_zone(
    another: Callable[..., Cluster],
) -> None:
    """A pod waits until its zone has a machine again. Until then the budget prevents the eviction
    of a second one."""
    needs_class("zonal")
    healthy_machines()
    cluster = another(
        "zonal",
        storage={"storageClassName": "zonal"},
        topologySpreadConstraints=strictly("zonal", "topology.kubernetes.io/zone"),
    )
    cluster.wait_ready(3)
    machines = cluster.machines()
    assert len(set(machines.values())) == 3, "one pod in each zone"
    assert len({one["zone"] for one in cluster.get()["status"]["members"]} - {""}) == 3
    cluster.start_app("zones")
    with cluster.one_unavailable_at_most():
        for name, machine in machines.items():
            other = next(one for one in machines.values() if one != machine)
            with cordoned(machine, other):
                drain(cluster, machine)
                cluster.wait_condition("Degraded", "True")
                with pytest.raises(Failed, match="disruption budget"):
                    drain(cluster, other, "5s")
                assert (
                    cluster.machines()[next(pod for pod, at in machines.items() if at == other)]
                    == other
                )
            cluster.wait_ready(3)
            assert cluster.machines()[name] == machine, "its volume is in this zone"
    cluster.stop_app("zones")


def test_the_api_server_is_down_for_two_minutes(cluster: Cluster, faults: Faults) -> None:
    cluster.start_app("api")
    before = cluster.pods()
    faults.hold_api_server(120)
    cluster.wait_ready(3)
    assert cluster.pods() == before
    cluster.stop_app("api")


@pytest.mark.parametrize("kind", ["power", "network"])
def test_a_machine_is_lost_and_returns(cluster: Cluster, faults: Faults, kind: str) -> None:
    healthy_machines()
    machines = cluster.spread(3)
    cluster.start_app(f"lost-{kind}")
    spared = cluster.app_machine(f"lost-{kind}")
    machine = next(node for node in machines.values() if node != spared)
    (faults.cut_power if kind == "power" else faults.cut_network)(machine)
    try:
        cluster.wait_condition("Degraded", "True")
    finally:
        (faults.boot if kind == "power" else faults.heal_network)(machine)
    cluster.wait_ready(3)
    cluster.stop_app(f"lost-{kind}")


def test_a_machine_dies_for_good_with_its_volume(
    another: Callable[..., Cluster], faults: Faults
) -> None:
    """Its disk is local: the machine is deleted, the volume replaced with the annotation, and the
    pod starts without data on another machine."""
    needs_class("node-local")
    healthy_machines()
    cluster = another(
        "local",
        storage={"storageClassName": "node-local"},
        topologySpreadConstraints=strictly("local", "kubernetes.io/hostname"),
    )
    cluster.wait_ready(3)
    cluster.start_app("dead")
    spared, machines = cluster.app_machine("dead"), cluster.machines()
    assert len(set(machines.values())) == 3, "one pod on each machine, or two would die at once"
    name, machine = next((pod, node) for pod, node in machines.items() if node != spared)
    number = next(
        one["number"] for one in cluster.get()["status"]["members"] if one["name"] == name
    )
    faults.cut_power(machine)
    try:
        cluster.wait_condition("Degraded", "True")
        kubectl("delete", "node", machine)
        until("Kubernetes has removed its pod", lambda: cluster.machines().get(name) != machine)
        cluster.annotate(f"replace={name.rpartition('-')[2]}")
        cluster.wait_ready(3)
        assert cluster.machines()[name] != machine
        assert all(one["number"] != number for one in cluster.get()["status"]["members"])
    finally:
        # The machine returns as a new one. kubelet cannot start while Kubernetes still deletes
        # objects of the old one.
        until(
            "all its objects are deleted",
            lambda: f"/{machine}\n" not in kubectl("get", "csinode", "-o", "name"),
        )
        faults.boot(machine)
        until(
            "the machine is back",
            lambda: "Ready" in kubectl("get", "node", machine, "--no-headers").split(),
        )
    cluster.stop_app("dead")


def test_the_operator_dies_after_every_step(cluster: Cluster, operator: str) -> None:
    """It restarts without memory after the first step of each kind. Scaling up and down and a
    restart still complete."""
    kubectl(
        "-n", operator, "set", "env", "deploy/ctx-operator", "CONTEXTSTORE_OPERATOR_CRASHES=/tmp"
    )
    kubectl("-n", operator, "rollout", "status", "deploy/ctx-operator", "--timeout=110s")
    cluster.start_app("crash")
    cluster.scale(4)
    cluster.wait_ready(4)
    cluster.scale(3)
    cluster.wait_ready(3)
    before = set(cluster.pods().values())
    cluster.annotate("restartedAt=now")
    until("every pod was replaced", lambda: not before & set(cluster.pods().values()))
    cluster.wait_ready(3)
    number = next(
        one["number"] for one in cluster.get()["status"]["members"] if one["name"] == cluster.pod(1)
    )
    cluster.annotate("replace=1")
    until(
        "the old member is removed",
        lambda: all(one["number"] != number for one in cluster.get()["status"]["members"]),
    )
    cluster.wait_ready(3)
    selector = "app.kubernetes.io/name=contextstore-operator"
    # Not the log: it begins anew if an operator loses its Lease on a busy machine.
    pods = kubectl("-n", operator, "get", "pods", "-l", selector, "-o", "name").split()
    marks = " ".join(kubectl("-n", operator, "exec", pod, "--", "ls", "/tmp") for pod in pods)
    for step in (
        "SetReplicas",
        "MarkNodes",
        "Move",
        "RemoveNodes",
        "DeletePod",
        "DeleteVolume",
        "TransferLeaders",
    ):
        assert f"crashed-{step}" in marks
    cluster.stop_app("crash")
    kubectl("-n", operator, "set", "env", "deploy/ctx-operator", "CONTEXTSTORE_OPERATOR_CRASHES-")
    kubectl("-n", operator, "rollout", "status", "deploy/ctx-operator", "--timeout=110s")
