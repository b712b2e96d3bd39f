"""What the operator does for the person on call, while an app streams answers."""

from collections.abc import Callable
from functools import partial

import pytest

from conftest import NAMESPACE, helm
from drivers.kubernetes_cli import condition, get, kubectl, until
from drivers.store_cluster import ANSWERS, Cluster

pytestmark = pytest.mark.core


def test_answers_stay_whole_through_a_deleted_namespace_a_scale_up_and_a_refused_image(
    another: Callable[..., Cluster], operator: str, image: str, next_image: str
) -> None:
    kubectl("create", "namespace", "doomed")
    helm(image, "upgrade", "ctx", values=(f"watchNamespaces={{doomed,{NAMESPACE}}}",))
    try:
        cluster = another("on-call", shards={"count": 32})
        kubectl("delete", "namespace", "doomed", "--timeout=120s", timeout_s=150)
        # Open watches outlive their permission. Those of a new operator are refused at once.
        kubectl("-n", operator, "rollout", "restart", "deploy/ctx-operator")
        kubectl("-n", operator, "rollout", "status", "deploy/ctx-operator", "--timeout=110s")
        cluster.wait_ready(3)
        refuse_the_old_image(cluster, next_image)
        grow(cluster)
        check_the_operators_log(operator)
    finally:
        helm(image, "upgrade", "ctx", "--reset-values")


def refuse_the_old_image(cluster: Cluster, next_image: str) -> None:
    cluster.start_app("refusal", program=ANSWERS)
    cluster.apply(image=next_image, updateStrategy={"finalizeAfter": "1s"})
    level = cluster.get()["status"]["featureLevel"]
    until("it is finalized", lambda: cluster.get()["status"]["featureLevel"] > level, 300)
    pods = cluster.pods()

    cluster.apply(image=cluster.image)

    assert "supports only feature level" in cluster.wait_stalled("ImageTooOld")
    template = get("statefulset", cluster.name, cluster.namespace)["spec"]["template"]
    assert template["spec"]["containers"][0]["image"] == next_image
    cluster.stop_answers("refusal")
    assert cluster.pods() == pods
    cluster.apply(image=next_image)
    cluster.wait_ready(3)


def grow(cluster: Cluster) -> None:
    def leaders() -> list[int]:
        return sorted(one["leaders"] for one in cluster.get()["status"]["members"])

    until("the leaders are even", lambda: leaders() == [10, 11, 11])
    cluster.start_app("growth", program=ANSWERS)
    cluster.scale(5)
    cluster.wait_ready(5)
    until("the leaders are even again", lambda: leaders() == [6, 6, 6, 7, 7])
    assert cluster.stop_answers("growth").gained == 0


def check_the_operators_log(operator: str) -> None:
    holder = get("lease", "ctx-operator", operator)["spec"]["holderIdentity"]
    log = partial(kubectl, "-n", operator, "logs", holder)
    assert "clusters of doomed cannot be listed" in log()
    # That is after 61 seconds. By default, kopf gives up after 54.
    until("kopf keeps trying", lambda: "Request attempt #7 failed; will retry" in log())
    assert get("pod", holder, operator)["status"]["containerStatuses"][0]["restartCount"] == 0


def test_two_lost_volumes_of_three_stall_the_cluster(another: Callable[..., Cluster]) -> None:
    cluster = another("emptied")
    cluster.wait_ready(3)
    pods = [cluster.pod(1), cluster.pod(2)]
    kubectl("-n", NAMESPACE, "delete", "pvc", *(f"data-{pod}" for pod in pods), "--wait=false")
    kubectl("-n", NAMESPACE, "delete", "pod", *pods, "--grace-period=0", "--force")

    assert cluster.wait_stalled("MajorityLost").endswith("#the-majority-is-lost")
    assert "They recover" not in condition(cluster.get(), "Ready")["message"]
