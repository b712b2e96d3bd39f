"""The manifest for production, under the rules of a platform and installed by a namespace's
admin."""

import json
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from conftest import CHART, NAMESPACE, helm
from drivers.environments import ROOT, Environment
from drivers.kubernetes_cli import Failed, condition, get, kubectl, run, until
from drivers.minio_pod import MinioPod
from drivers.store_cluster import Cluster

TEAM, STORAGE, ADMIN = "team", "team-storage", "alice"
KEY = "cs_app_" + "k" * 32
RULES = f"""
apiVersion: v1
kind: ResourceQuota
metadata: {{name: quota, namespace: {TEAM}}}
spec:
  hard: {{requests.cpu: 2, requests.memory: 4Gi, limits.cpu: 16, limits.memory: 16Gi,
    persistentvolumeclaims: 3}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {{name: limits}}
spec:
  matchConstraints:
    resourceRules:
      - apiGroups: ["", apps, batch]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [pods, deployments, statefulsets, jobs, cronjobs]
  variables:
    - name: pod
      expression: >-
        request.kind.kind == 'Pod' ? dyn(object).spec
        : request.kind.kind == 'CronJob' ? dyn(object).spec.jobTemplate.spec.template.spec
        : dyn(object).spec.template.spec
  validations:
    - expression: >-
        variables.pod.containers.all(one, has(one.resources) && has(one.resources.limits)
        && 'cpu' in one.resources.limits && 'memory' in one.resources.limits)
      message: every container needs limits
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {{name: limits}}
spec:
  policyName: limits
  validationActions: [Deny]
  matchResources:
    namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: {TEAM}}}}}
"""


def as_admin(*words: str, stdin: str | None = None) -> str:
    return kubectl(f"--as={ADMIN}", "-n", TEAM, *words, stdin=stdin)


@pytest.fixture
def platform(operator: str, image: str, environment: Environment) -> Iterator[MinioPod]:
    """What the admin of the Kubernetes cluster does. Its operator leaves the namespace alone."""
    minio_image = environment.minio_image()
    if not minio_image:
        pytest.skip("no MinIO image: set E2E_MINIO_IMAGE to one built as in drivers/minio_pod.py")

    def needs_limits() -> bool:
        try:
            as_admin("create", "job", "bare", f"--image={image}", "--dry-run=server")
        except Failed as error:
            return "every container needs limits" in str(error)
        return False

    try:
        values = ("rbac.aggregateToAdmin=true", f"watchNamespaces={{{NAMESPACE}}}")
        helm(image, "upgrade", "ctx", values=values)
        for name in (TEAM, STORAGE):
            kubectl("create", "namespace", name)
            kubectl("label", "namespace", name, "pod-security.kubernetes.io/enforce=restricted")
        kubectl("-n", TEAM, "create", "rolebinding", ADMIN, "--clusterrole=admin", "--user", ADMIN)
        kubectl("apply", "-f", "-", stdin=RULES)
        minio = MinioPod(STORAGE, minio_image, image)
        minio.start()
        minio.admit(TEAM)
        until("the rule on limits is in force", needs_limits)
        yield minio
    finally:
        print(kubectl("-n", TEAM, "get", "ctxc,ctxk,ctxb,cronjobs,jobs,pods", "-o", "wide"))
        kubectl("delete", "--ignore-not-found", "-f", "-", stdin=RULES)
        kubectl("delete", "namespace", TEAM, STORAGE, "--ignore-not-found", "--wait=false")
        helm(image, "upgrade", "ctx")


def install_operator(image: str) -> None:
    repository, _, tag = image.rpartition(":")
    values = (
        f"image.repository={repository},image.tag={tag},crds.install=false,"
        f"watchNamespaces={{{TEAM}}},operator.resources.limits.cpu=1,networkPolicy.enabled=true"
    )
    options = (f"--kube-as-user={ADMIN}", "-n", TEAM, "--timeout=120s")
    run("helm", "install", "own", CHART, *options, "--wait", "--set", values, timeout_s=150)
    run("helm", "test", "own", *options, timeout_s=150)


def manifest(minio: MinioPod) -> str:
    """The example with the test's bucket, a backup each minute, and what a small machine has."""
    cluster, key = yaml.safe_load_all((ROOT / "examples/kubernetes/production.yaml").read_text())
    spec = cluster["spec"]
    spec["backup"] |= {"destination": minio.destination("production"), "schedule": "* * * * *"}
    spec["networkPolicy"]["egress"] = [{"ports": [{"port": 9000}]}]
    spec["resources"]["requests"] = {"cpu": "100m", "memory": "256Mi"}
    spec["storage"] = {"size": "1Gi", "retentionPolicy": {"whenScaled": "Delete"}}
    return yaml.safe_dump_all([cluster, key])


def listed(kinds: str) -> list[dict[str, Any]]:
    selector = "app.kubernetes.io/instance=production"
    return list(json.loads(as_admin("get", kinds, "-l", selector, "-o", "json"))["items"])


def test_the_production_manifest_runs_backs_up_and_hibernates_under_a_platforms_rules(
    platform: MinioPod, image: str
) -> None:
    install_operator(image)
    as_admin("create", "secret", "generic", "app-key", f"--from-literal=api-key={KEY}")
    as_admin("label", "secret", "app-key", "contextstore.dev/for-keys=true")
    as_admin("apply", "-f", "-", stdin=manifest(platform))
    cluster = Cluster(TEAM, "production", image)
    cluster.wait_ready(3)
    assert len(set(cluster.machines().values())) == 3
    until(
        "the key is ready", lambda: condition(get("ctxk", "app", TEAM), "Ready")["status"] == "True"
    )
    body = {"message": {"role": "user", "content": "Still here"}}
    assert cluster.ask("POST", "/contexts/kept/messages?create=true", body, key=KEY)[1]["seq"] == 1
    until(
        "a scheduled backup has the context",
        lambda: any(one.get("status", {}).get("contexts") for one in listed("ctxb")),
        240,
    )
    objects = listed("pods,pvc,secrets,configmaps,services,statefulsets,cronjobs,jobs,ctxb")
    assert [one for one in objects if one["metadata"]["labels"].get("team") != "ai"] == []

    claims = {one["metadata"]["uid"] for one in listed("pvc")}
    as_admin("patch", "ctxc/production", "--type=merge", "-p", '{"spec": {"hibernate": true}}')
    until("it hibernates", lambda: condition(cluster.get(), "Ready")["reason"] == "Hibernated")
    assert not cluster.pods()
    assert {condition(cluster.get(), kind)["status"] for kind in ("Degraded", "Stalled")} == {
        "False"
    }
    assert all(one["spec"]["suspend"] for one in listed("cronjobs"))

    as_admin("patch", "ctxc/production", "--type=merge", "-p", '{"spec": {"hibernate": false}}')
    cluster.wait_ready(3)
    assert {one["metadata"]["uid"] for one in listed("pvc")} == claims
    assert "Still here" in json.dumps(cluster.ask("GET", "/contexts/kept/messages", key=KEY))
