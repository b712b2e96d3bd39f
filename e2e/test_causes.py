"""The status says what keeps pods and volumes from being created or resized, and each can be
repaired."""

import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from conftest import NAMESPACE
from drivers.kubernetes_cli import Failed, apply, condition, get, kubectl, until
from drivers.store_cluster import Cluster

ONE: dict[str, Any] = {"replicas": 1, "shards": {"count": 1}}


@pytest.fixture
def namespace(operator: str) -> Iterator[str]:
    kubectl("create", "namespace", "strict")
    yield "strict"
    kubectl("delete", "namespace", "strict", "--wait=false")


def test_refused_pods_and_claims_are_named_and_can_be_repaired(
    namespace: str, another: Callable[..., Cluster]
) -> None:
    """All at once, so that they share the time until a stall."""
    limits = {"limits": [{"type": "PersistentVolumeClaim", "max": {"storage": "5Gi"}}]}
    for kind, spec in (("ResourceQuota", {"hard": {"pods": "0"}}), ("LimitRange", limits)):
        body = {"apiVersion": "v1", "kind": kind, "metadata": {"name": "rule"}, "spec": spec}
        apply(body, namespace=namespace)
    quota = another("quota", namespace, **ONE)
    large = another("large", namespace, **ONE, storage={"size": "6Gi"})
    typo = another("typo", **ONE, storage={"storageClassName": "fsat"})
    retained = {"storageClassName": "fsat", "retentionPolicy": {"whenDeleted": "Retain"}}
    again = another("again", **ONE, storage=retained)

    assert "exceeded quota: rule" in quota.wait_stalled("FailedCreate")
    assert "exceeded quota: rule" in quota.warnings()
    assert "maximum storage usage" in large.wait_stalled("FailedCreate")
    for cluster in (typo, again):
        assert '"fsat" not found' in cluster.wait_stalled("VolumeNotBound")

    kubectl("-n", namespace, "delete", "resourcequota", "rule")
    large.apply(storage=quota.spec["storage"])
    typo.apply(storage={**typo.spec["storage"], "storageClassName": "zonal"})
    again.delete()
    assert again.claims()
    again.apply(storage=quota.spec["storage"])
    for cluster in (quota, large, typo, again):
        cluster.wait_ready(1)
    with pytest.raises(Failed, match="cannot be changed"):
        typo.apply(storage=quota.spec["storage"])


def test_a_new_size_together_with_a_new_retention_policy_deletes_no_claim(
    another: Callable[..., Cluster],
) -> None:
    cluster = another("both", storage={"retentionPolicy": {"whenDeleted": "Retain"}})
    cluster.wait_ready(3)
    for size, policy in enumerate(("Delete", "Retain", "Delete"), 2):
        cluster.apply(storage={"size": f"{size}Gi", "retentionPolicy": {"whenDeleted": policy}})

        def is_replaced(size: int = size, policy: str = policy) -> bool:
            found = get("statefulset", "both", NAMESPACE)
            (template,) = found["spec"]["volumeClaimTemplates"]
            claims = [get("pvc", f"data-both-{one}", NAMESPACE)["metadata"] for one in range(3)]
            assert not any("deletionTimestamp" in one for one in claims)
            wanted = [found["metadata"]["uid"]] * (policy == "Delete")
            return template["spec"]["resources"]["requests"]["storage"] == f"{size}Gi" and all(
                [owner["uid"] for owner in one.get("ownerReferences", [])] == wanted
                for one in claims
            )

        until("the new StatefulSet has the size and the policy", is_replaced)


@pytest.fixture
def storage_class(operator: str) -> Iterator[str]:
    """A class with the default's provisioner, which does not allow expansion yet."""
    classes = json.loads(kubectl("get", "storageclass", "-o", "json"))["items"]
    mark = "storageclass.kubernetes.io/is-default-class"
    default = next(
        one for one in classes if one["metadata"].get("annotations", {}).get(mark) == "true"
    )
    body = {**default, "metadata": {"name": "growing"}, "allowVolumeExpansion": False}
    apply(body, namespace="default")
    yield "growing"
    kubectl("delete", "storageclass", "growing")


def test_a_resize_is_done_only_when_the_volume_has_grown(
    storage_class: str, another: Callable[..., Cluster]
) -> None:
    """The test writes the claim's status, as a storage driver would."""
    cluster = another("grows", **ONE, storage={"storageClassName": storage_class})
    cluster.wait_ready(1)
    pods, claim = cluster.pods(), "data-grows-0"

    def resize(size: str) -> None:
        cluster.apply(storage={**cluster.spec["storage"], "size": size})

    def wait_resized(reason: str) -> None:
        until(reason, lambda: condition(cluster.get(), "StorageResized")["reason"] == reason)
        assert condition(cluster.get(), "Ready")["status"] == "False"

    def report(size: str, state: str | None, conditions: list[Any], capacity: str = "1Gi") -> None:
        until(
            f"the claim requests {size}",
            lambda: (
                get("pvc", claim, NAMESPACE)["spec"]["resources"]["requests"]["storage"] == size
            ),
        )
        status = {
            "capacity": {"storage": capacity},
            "allocatedResources": {"storage": size},
            "allocatedResourceStatuses": state and {"storage": state},
            "conditions": [{**one, "status": "True"} for one in conditions],
        }
        words = ("patch", "pvc", claim, "--subresource=status", "--type=merge")
        kubectl("-n", NAMESPACE, *words, "-p", json.dumps({"status": status}))

    resize("2Gi")
    assert "must support resize" in cluster.wait_stalled("ResizeRefused")
    with pytest.raises(Failed, match="cannot shrink"):
        resize("500Mi")
    resize("1Gi")
    cluster.wait_ready(1)

    kubectl("patch", "storageclass", storage_class, "-p", '{"allowVolumeExpansion": true}')
    resize("9Ti")
    wait_resized("Resizing")
    error = {"type": "ControllerResizeError", "message": "the maximum is 4Ti"}
    report("9Ti", "ControllerResizeInfeasible", [error])
    assert "the maximum is 4Ti" in cluster.wait_stalled("ResizeInfeasible")
    resize("1Gi")
    cluster.wait_ready(1)
    resize("3Gi")
    wait_resized("Resizing")
    report("3Gi", "NodeResizePending", [{"type": "FileSystemResizePending"}])
    wait_resized("FileSystemResizePending")
    report("3Gi", None, [], capacity="3Gi")
    cluster.wait_ready(1)
    with pytest.raises(Failed, match="cannot shrink"):
        resize("1Gi")

    found = get("statefulset", cluster.name, NAMESPACE)
    requests = found["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]
    assert requests == {"storage": "3Gi"}, "new pods get the new size"
    assert cluster.pods() == pods
    cluster.delete()
    until("the new StatefulSet has taken its volume with it", lambda: not cluster.claims())
