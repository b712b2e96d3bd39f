"""A user changes a cluster on a real Kubernetes under load. No acknowledged message is lost, and
reads never go back."""

from functools import partial
from typing import Any

import msgspec
import pytest

from context_node.control.health.cluster_view import ClusterView, cluster_info
from context_node.control.placement.planner import plan
from drivers.images import NEXT_VERSION
from drivers.kubernetes_cli import Failed, apply, condition, get, kubectl, until
from drivers.store_cluster import Cluster


@pytest.mark.core
def test_1_install_and_use(cluster: Cluster) -> None:
    """helm install, kubectl apply, an app pod that uses the DNS name, and `kubectl get`."""
    cluster.start_app("install")
    show = partial(kubectl, "-n", cluster.namespace, "get", "ctxc", cluster.name)
    # Under load, a replica may be behind for a moment. The cluster stays ready.
    shown = until("all shards are healthy", lambda: "32/32" in (table := show()) and table)
    print(shown)
    headers, row = shown.splitlines()
    assert headers.split() == [
        "NAME",
        "READY",
        "NODES",
        "SHARDS",
        "OPERATION",
        "VERSION",
        "LAST",
        "BACKUP",
        "REASON",
        "AGE",
    ]
    assert "3/3" in row
    peers = f"{cluster.name}-peers.{cluster.namespace}.svc:4000"
    hosts = {f"{cluster.pod(ordinal)}.{peers}" for ordinal in range(3)}
    until(
        f"the nodes have the addresses {hosts}",
        lambda: {node.client_url.partition("://")[2] for node in view(cluster).nodes} == hosts,
    )
    assert {one["type"] for one in cluster.get()["status"]["conditions"]} >= {
        "Ready",
        "Available",
        "Progressing",
        "Degraded",
        "ScaleAllowed",
    }
    policy: dict[str, Any] = {
        "apiVersion": "contextstore.dev/v1alpha1",
        "kind": "ContextPolicy",
        "metadata": {"name": "short"},
        "spec": {
            "clusterRef": {"name": cluster.name},
            "strategy": "last_n",
            "config": {"limit": 20},
        },
    }
    bad = {**policy, "metadata": {"name": "bad"}, "spec": {**policy["spec"], "config": {"keep": 3}}}
    apply(policy, bad, namespace=cluster.namespace)
    until(
        "every node has loaded the policy",
        lambda: get("ctxp", "short", cluster.namespace)["status"]["loaded"] == "3/3",
    )
    accepted = until(
        "the invalid policy is refused",
        lambda: condition(get("ctxp", "bad", cluster.namespace), "Accepted"),
    )
    assert accepted["status"] == "False"
    assert "keep" in accepted["message"]
    cluster.stop_app("install")


def view(cluster: Cluster) -> ClusterView:
    _, found = until(
        "a node describes the cluster",
        lambda: (response := cluster.ask("GET", "/cluster"))[0] == 200 and response,
    )
    return msgspec.convert(found, ClusterView)


def count_replicas(seen: ClusterView) -> set[tuple[int, int]]:
    return {
        (shard.shard, one.replica_id)
        for shard in seen.shards
        if not shard.is_system
        for one in shard.replicas
    }


def least(list_shards: ClusterView, nodes_of: ClusterView, leaving: int = 0) -> int:
    """The minimum number of replicas that must move from their present nodes to these, if the last
    `leaving` nodes are removed."""
    nodes = [
        msgspec.structs.replace(node, draining=node.number in numbers(nodes_of, leaving))
        for node in nodes_of.nodes
    ]
    ordinary = [shard for shard in list_shards.shards if not shard.is_system]
    wanted = cluster_info(msgspec.structs.replace(list_shards, nodes=nodes, shards=ordinary))
    return plan(wanted, moves_max=1).moves_left


def numbers(seen: ClusterView, leaving: int) -> list[int]:
    last = sorted(seen.nodes, key=lambda node: node.name)[len(seen.nodes) - leaving :]
    return [node.number for node in last]


def wait_moved(cluster: Cluster, before: ClusterView, leaving: int = 0) -> ClusterView:
    """Wait until a node reports the moves that a scaling needs, and check that at most two more
    were made. Returns that node's view."""

    def moves() -> tuple[ClusterView, int, int] | None:
        now = view(cluster)
        came = len(count_replicas(now) - count_replicas(before))
        fewest = least(before, before if leaving else now, leaving)
        return (now, came, fewest) if 0 < fewest <= came else None

    now, came, fewest = until("the necessary replicas have moved", moves)
    print(f"{came} replicas moved to another node, {fewest} is the minimum")
    assert came <= fewest + 2
    return now


@pytest.mark.core
def test_2_scale_up_and_down(cluster: Cluster) -> None:
    """S4: replicas move under load, and no more than necessary."""
    cluster.start_app("scale")
    before = view(cluster)
    cluster.scale(5)
    cluster.wait_ready(5)
    members = until(
        "five members", lambda: len(found := cluster.get()["status"]["members"]) == 5 and found
    )
    assert {one["name"] for one in members} == {cluster.pod(ordinal) for ordinal in range(5)}
    # A cluster of five is complete before it is balanced.
    until(
        "no more replicas move",
        lambda: condition(cluster.get(), "Rebalancing")["status"] == "False",
    )
    large = wait_moved(cluster, before)
    cluster.scale(3)
    cluster.wait_ready(3)
    until("three members", lambda: len(cluster.get()["status"]["members"]) == 3)
    wait_moved(cluster, large, leaving=2)
    claims = cluster.claims()
    assert len(claims) == 5, "volumes are kept unless retentionPolicy says otherwise"
    with pytest.raises(Failed):
        kubectl("-n", cluster.namespace, "scale", f"ctxc/{cluster.name}", "--replicas=0")
    cluster.stop_app("scale")


def test_3_a_config_change_restarts_one_pod_at_a_time(cluster: Cluster) -> None:
    """S4."""
    cluster.start_app("roll")
    before = cluster.pods()
    with cluster.one_unavailable_at_most():
        cluster.apply(limits={"partsMax": 300})
        until(
            "every pod was replaced",
            lambda: not set(before.values()) & set(cluster.pods().values()),
        )
        cluster.wait_ready(3)
    cluster.stop_app("roll")


def test_3_an_upgrade_and_its_reversal_restart_one_pod_at_a_time(
    cluster: Cluster, next_image: str
) -> None:
    """S4: an upgrade, and the way back."""
    cluster.start_app("upgrade")
    with cluster.one_unavailable_at_most():
        cluster.apply(image=next_image)
        until(
            "every node runs the new version",
            lambda: cluster.get()["status"]["version"] == NEXT_VERSION,
        )
        cluster.wait_ready(3)
        del cluster.spec["image"]
        cluster.apply(image=cluster.image)
        until(
            "every node runs the old version",
            lambda: cluster.get()["status"]["version"] not in ("", NEXT_VERSION),
        )
        cluster.wait_ready(3)
    cluster.stop_app("upgrade")


def test_3_an_image_that_does_not_start_stops_the_upgrade_at_the_first_pod(
    cluster: Cluster,
) -> None:
    """It affects only one pod, the status gives the reason, and the old image ends it."""
    cluster.start_app("mistake")
    before = cluster.pods()
    with cluster.one_unavailable_at_most():
        cluster.apply(image="localhost/there-is-no-such:image", imagePullPolicy="Never")
        until(
            "a pod waits for the image",
            lambda: "ErrImageNeverPull" in condition(cluster.get(), "Ready")["message"],
        )
        assert len(set(before.values()) & set(cluster.pods().values())) == 2
        cluster.apply(image=cluster.image, imagePullPolicy="IfNotPresent")
        cluster.wait_ready(3)
    cluster.stop_app("mistake")


@pytest.mark.core
def test_4_a_killed_pod_and_a_killed_operator_cost_nothing(cluster: Cluster, operator: str) -> None:
    """H1, S3."""
    cluster.start_app("kill")
    before = cluster.pods()
    kubectl("-n", cluster.namespace, "delete", "pod", cluster.pod(1), "--grace-period=0", "--force")
    until(
        "the pod was replaced",
        lambda: cluster.pods().get(cluster.pod(1)) not in (None, before[cluster.pod(1)]),
    )
    cluster.wait_ready(3)
    after = cluster.pods()
    kubectl(
        "-n",
        operator,
        "delete",
        "pod",
        "-l",
        "app.kubernetes.io/name=contextstore-operator",
        "--grace-period=0",
        "--force",
    )
    kubectl("-n", operator, "rollout", "status", "deploy/ctx-operator", "--timeout=110s")
    cluster.wait_ready(3)
    assert cluster.pods() == after
    cluster.stop_app("kill")


def test_5_a_volume_is_replaced(cluster: Cluster) -> None:
    cluster.start_app("volume")
    number = next(
        one["number"] for one in cluster.get()["status"]["members"] if one["name"] == cluster.pod(2)
    )
    cluster.annotate("replace=2")

    def is_replaced() -> bool:
        members = cluster.get()["status"]["members"]
        return len(members) == 3 and all(one["number"] != number for one in members)

    until("a new member has replaced the old one", is_replaced)
    cluster.wait_ready(3)
    assert "contextstore.dev/replace" not in cluster.get()["metadata"]["annotations"]
    cluster.stop_app("volume")


def test_5_a_deleted_volume_is_replaced(cluster: Cluster) -> None:
    """The claim and the pod are deleted without the operator. The node returns with an empty disk
    under its old name."""
    cluster.start_app("deleted")
    number = next(
        one["number"] for one in cluster.get()["status"]["members"] if one["name"] == cluster.pod(0)
    )
    kubectl("-n", cluster.namespace, "delete", "pvc", f"data-{cluster.pod(0)}", "--wait=false")
    kubectl("-n", cluster.namespace, "delete", "pod", cluster.pod(0), "--grace-period=0", "--force")

    def is_replaced() -> bool:
        members = cluster.get()["status"]["members"]
        return len(members) == 3 and all(one["number"] != number for one in members)

    until("a new member has replaced the old one", is_replaced)
    cluster.wait_ready(3)
    cluster.stop_app("deleted")


def test_7_a_new_cluster_of_the_same_name_uses_the_kept_volumes(cluster: Cluster) -> None:
    known = cluster.get()["status"]["clusterId"]
    cluster.ask(
        "POST",
        "/contexts/kept/messages?create=true",
        {"message": {"role": "user", "content": "remember me"}},
    )
    cluster.delete()
    claims = cluster.claims()
    assert len(claims) >= 3
    cluster.apply()
    cluster.wait_ready(3)
    assert cluster.get()["status"]["clusterId"] == known
    assert cluster.ask("GET", "/contexts/kept")[1]["last_seq"] == 1
    cluster.start_app("again")
    cluster.stop_app("again")
