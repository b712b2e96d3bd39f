"""A bad change stalls with its cause, and the previous spec brings the previous pods back."""

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import programs
from conftest import NAMESPACE
from drivers.kubernetes_cli import Failed, condition, get, run
from drivers.store_cluster import Cluster


def test_helm_stops_waiting_for_a_wrong_version_and_rolls_it_back(
    operator: str, image: str, tmp_path: Path
) -> None:
    (tmp_path / "templates").mkdir()
    (tmp_path / "Chart.yaml").write_text("{apiVersion: v2, name: app, version: 0.1.0}\n")
    (tmp_path / "templates" / "cluster.yaml").write_text(
        "apiVersion: contextstore.dev/v1alpha1\nkind: ContextCluster\n"
        "metadata: {name: back}\nspec: {{- toYaml .Values | nindent 2 }}\n"
    )
    storage = {"size": "1Gi", "retentionPolicy": {"whenDeleted": "Delete"}}
    (tmp_path / "values.yaml").write_text(json.dumps({"shards": {"count": 4}, "storage": storage}))
    tool, cluster = str(programs.install("helm") / "helm"), Cluster(NAMESPACE, "back", image)

    def helm(*words: str) -> None:
        run(tool, *words, "-n", NAMESPACE, "--wait", "--timeout=240s", timeout_s=260)

    helm("install", "back", str(tmp_path))
    try:
        before, began = cluster.pods(), time.monotonic()
        with pytest.raises(Failed, match="status: Failed") as failure:
            helm("upgrade", "back", str(tmp_path), "--set=version=no-such-tag")
        print(f"after {time.monotonic() - began:.0f} s: {failure.value}")
        assert "context deadline exceeded" not in str(failure.value)
        assert "no-such-tag" in cluster.wait_stalled("ImagePullFailed")
        assert condition(cluster.get(), "Available")["status"] == "True"
        helm("rollback", "back")
        assert cluster.is_ready(3)
        assert len(set(before.values()) & set(cluster.pods().values())) == 2
        pods = [get("pod", name, NAMESPACE) for name in before]
        assert {pod["spec"]["containers"][0]["image"] for pod in pods} == {image}
    finally:
        run(tool, "uninstall", "back", "-n", NAMESPACE)


VOLUME = {
    "volumes": [{"name": "extra", "secret": {"secretName": "absent"}}],
    "volumeMounts": [{"name": "extra", "mountPath": "/extra"}],
}
INVALID = {"requests": {"memory": "2Gi"}, "limits": {"memory": "1Gi"}}
HUNGRY = {
    "name": "hungry",
    "image": "IMAGE",
    "command": ["python3", "-c", "data = b'x' * 10**8"],
    "resources": {"limits": {"memory": "24Mi"}},
    "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
}
"""A sidecar, because the CRD refuses a limit that is too low for the node."""

MISTAKES: dict[str, tuple[dict[str, Any], str, str]] = {
    "invalid": ({"resources": INVALID}, "NotReconciled", "less than or equal to memory limit"),
    "priority": ({"priorityClassName": "absent"}, "FailedCreate", "no PriorityClass"),
    "secret": ({"podTemplate": VOLUME}, "FailedMount", 'secret "absent" not found'),
    "setting": ({"config": {"request_timeout_s": "soon"}}, "CrashLoopBackOff", "soon"),
    "memory": ({"podTemplate": {"containers": [HUNGRY]}}, "OOMKilled", "limits.memory"),
    "selector": ({"nodeSelector": {"disk": "none"}}, "Unschedulable", "node affinity/selector"),
}
"""By the name of a cluster: the change, and the reason and some words of its stall."""


def test_the_previous_spec_undoes_each_mistake(another: Callable[..., Cluster]) -> None:
    """All at once, so that they share the time until a stall. With one node, nothing responds to
    the operator while the pod is stuck."""
    clusters = [another(name, replicas=1, shards={"count": 1}) for name in MISTAKES]
    good = dict(clusters[0].spec)
    for cluster in clusters:
        cluster.wait_ready(1)
        assert cluster.ask("PUT", "/contexts/kept", {})[0] in (200, 201)
    untouched = clusters[0].pods()
    for cluster in clusters:
        change = json.dumps(MISTAKES[cluster.name][0]).replace("IMAGE", cluster.image)
        cluster.apply(**json.loads(change))
    for cluster in clusters:
        _, reason, words = MISTAKES[cluster.name]
        assert words in cluster.wait_stalled(reason)
        assert reason in cluster.warnings()
        cluster.spec = good
        cluster.apply()
    for cluster in clusters:
        cluster.wait_ready(1)
        assert cluster.ask("GET", "/contexts/kept")[0] == 200
    assert clusters[0].pods() == untouched, "no pod restarts for a template that was refused"
