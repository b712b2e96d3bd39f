"""Volumes follow `spec.storage`, the status says how far they are, and no data is deleted."""

from typing import Any

import pytest
from kubernetes.utils.quantity import parse_quantity

from context_operator.actions import volumes
from context_operator.planning import storage
from context_operator.resources import names
from context_operator.resources.spec import Storage, parse_bytes, parse_cluster
from context_operator.resources.statefulset import RETENTION
from support.kubernetes.emulated_kubernetes import ApiError
from support.kubernetes.operator_runner import Operator, Run

BEGUN, SOON, LATE = "2030-01-01T00:00:00Z", "2030-01-01T00:01:00Z", "2030-01-01T00:06:00Z"


def claim(request: str, status: dict[str, Any], **changes: Any) -> storage.Claim:
    annotations = changes.pop("annotations", {names.STORAGE_CLASS: "old"})
    meta = {"name": "data-demo-0", "uid": "u", "annotations": annotations}
    spec = {"resources": {"requests": {"storage": request}}, **changes}
    (found,) = storage.parse_claims("demo", [{"metadata": meta, "spec": spec, "status": status}])
    return found


@pytest.mark.parametrize("text", ["1", "1.5Gi", "500M", "7k", "2Ki", "1e9", "1E", "3Ei", "2000m"])
def test_sizes_are_read_as_kubernetes_reads_them(text: str) -> None:
    assert parse_bytes(text) == parse_quantity(text)


@pytest.mark.parametrize(
    ("condition", "state", "tried", "now", "expected"),
    [
        ("Resizing", "ControllerResizeInProgress", "2Gi", LATE, ("Resizing", False)),
        ("FileSystemResizePending", "", "2Gi", SOON, ("FileSystemResizePending", False)),
        ("FileSystemResizePending", "", "2Gi", LATE, ("FileSystemResizePending", True)),
        ("ControllerResizeError", "", "2Gi", SOON, ("ResizeFailed", False)),
        ("ControllerResizeError", "", "2Gi", LATE, ("ResizeFailed", True)),
        ("NodeResizeError", "NodeResizeInfeasible", "2Gi", SOON, ("ResizeInfeasible", True)),
        ("ControllerResizeError", "ControllerResizeInfeasible", "9Ti", LATE, ("Resizing", False)),
    ],
)
def test_a_resize_stalls_only_if_it_will_not_end_by_itself(
    condition: str, state: str, tried: str, now: str, expected: tuple[str, bool]
) -> None:
    status = {
        "capacity": {"storage": "1Gi"},
        "allocatedResources": {"storage": tried},
        "allocatedResourceStatuses": {"storage": state},
        "conditions": [{"type": condition, "status": "True", "lastTransitionTime": BEGUN}],
    }
    grown = claim("2Gi", {"capacity": {"storage": "2Gi"}})
    report = storage.assess([grown, claim("2Gi", status)], Storage(size="2Gi"), "", now)
    assert report.shortfall is not None
    assert (report.shortfall.reason, report.is_stalled) == expected
    assert report.size == "1Gi", "the size can go back while one volume has not grown"


@pytest.mark.parametrize(
    "kept",
    [
        {"volumeName": "pv"},
        {"dataSource": {"kind": "VolumeSnapshot"}},
        {"selector": {"matchLabels": {"a": "b"}}},
        {"annotations": {}},
    ],
    ids=str,
)
def test_a_claim_that_may_have_data_is_never_discarded(kept: dict[str, Any]) -> None:
    cluster = parse_cluster({"metadata": {"name": "demo", "namespace": "apps"}, "spec": {}})
    assert storage.is_discardable(claim("1Gi", {}), cluster)
    assert not storage.is_discardable(claim("1Gi", {}, **kept), cluster)


def test_a_refused_resize_stalls_until_it_is_taken_back(run: Run) -> None:
    async def check(operator: Operator) -> None:
        def fails(method: str, path: str) -> None:
            if method == "PATCH" and "/persistentvolumeclaims/" in path:
                raise ApiError(403, "only dynamically provisioned pvc can be resized")

        operator.wish(replicas=1, storage={"size": "1Gi"})
        await operator.rest(1)
        operator.kubernetes.fails = fails
        operator.wish(storage={"size": "2Gi"})
        await operator.reconcile()
        assert "can be resized" in operator.stall()
        assert operator.condition("Ready")["status"] == "False"
        assert operator.status["storage"]["size"] == "1Gi"
        operator.wish(storage={"size": "1024Mi"})
        await operator.reconcile()
        assert operator.is_stable(1)

    run(check)


@pytest.mark.slow
def test_a_resize_waits_for_the_capacity_and_restarts_no_pod(run: Run) -> None:
    async def check(operator: Operator) -> None:
        kube = operator.kubernetes
        operator.wish(replicas=1, storage={"size": "1Gi"})
        await operator.rest(1)
        template = kube.get("StatefulSet", "apps", "demo")["spec"]["template"]
        template["metadata"]["annotations"][names.KUBECTL_RESTARTED_AT] = BEGUN
        await operator.reconcile()
        await operator.rest(1)
        uid = kube.get("Pod", "apps", "demo-0")["metadata"]["uid"]
        operator.wish(storage={"size": "2Gi"})
        await operator.reconcile_for(15)
        assert operator.condition("StorageResized")["status"] == "False"
        assert operator.condition("Ready")["reason"] == "Resizing"
        found = kube.get("PersistentVolumeClaim", "apps", "data-demo-0")
        found["status"]["capacity"] = found["spec"]["resources"]["requests"]
        operator.wish(replicas=2)
        await operator.rest(2)
        assert operator.status["storage"] == {"bound": 2, "size": "2Gi"}
        claims = kube.all("PersistentVolumeClaim")
        assert {one["spec"]["resources"]["requests"]["storage"] for one in claims} == {"2Gi"}
        assert kube.get("Pod", "apps", "demo-0")["metadata"]["uid"] == uid

    run(check)


@pytest.mark.sampled
@pytest.mark.parametrize("deleted", [(), ("ContextCluster", "StatefulSet", "Pod", "ConfigMap")])
def test_a_wrong_storage_class_can_be_corrected(run: Run, deleted: tuple[str, ...]) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1, storage={"storageClassName": "fsat"})
        await operator.reconcile_for(90, 10)
        assert operator.stall().startswith("VolumeNotBound: Claim data-demo-0 has no volume")
        assert '"fsat" not found' in operator.stall()
        for key in [key for key in operator.kubernetes.objects if key[0] in deleted]:
            operator.kubernetes.delete(*key)
        # A new resource also repairs a claim whose class was created again, or was the default.
        operator.cluster.classes.add("fsat")
        operator.wish(replicas=1, storage={"storageClassName": "fsat" if deleted else "standard"})
        await operator.rest(1)

    run(check)


def test_a_stateful_set_is_replaced_only_when_it_neither_has_nor_takes_claims(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(volumes, "LOOKS_MAX", 1)

    async def check(operator: Operator) -> None:
        kubernetes, at_deletion = operator.kubernetes, []
        operator.wish(replicas=1, storage={"size": "1Gi"})
        await operator.rest(1)
        (old,), (held,) = kubernetes.all("StatefulSet"), kubernetes.all("PersistentVolumeClaim")
        held["metadata"]["ownerReferences"] = [{"uid": old["metadata"]["uid"]}, {"uid": "other"}]

        def note(method: str, path: str) -> None:
            if method == "DELETE" and "/statefulsets/" in path:
                owners = held["metadata"]["ownerReferences"]
                at_deletion.append((old["spec"][RETENTION]["whenDeleted"], owners))

        kubernetes.fails, kubernetes.is_controller_late = note, True
        retention = {"whenDeleted": "Delete", "whenScaled": "Retain"}
        operator.wish(
            {names.RESTARTED_AT: "now"}, storage={"size": "2Gi", "retentionPolicy": retention}
        )
        await operator.reconcile()
        assert at_deletion == []
        kubernetes.is_controller_late = False
        await operator.reconcile()
        assert at_deletion == [("Retain", [{"uid": "other"}])]
        assert kubernetes.get("StatefulSet", "apps", "demo")["spec"][RETENTION] == retention

    run(check)
