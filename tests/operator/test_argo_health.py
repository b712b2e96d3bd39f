"""The health checks for Argo CD, run by Lua on statuses that the operator has written."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from context_operator.resources import names
from support.kubernetes.emulated_jobs import fail, request_backup, succeed
from support.kubernetes.operator_runner import Operator, Run
from support.machine.missing import skip_outside_ci

CHECKS = Path(__file__).resolve().parents[2] / "docs/operating/argocd/health.yaml"


def to_lua(value: Any) -> str:
    if isinstance(value, list):
        value = dict(enumerate(value, start=1))
    if isinstance(value, dict):
        return "{" + ",".join(f"[{to_lua(key)}]={to_lua(one)}" for key, one in value.items()) + "}"
    return "nil" if value is None else json.dumps(value, ensure_ascii=False)


def health(operator: Operator, kind: str, name: str) -> str:
    if shutil.which("lua5.1") is None:
        skip_outside_ci("Lua 5.1 is missing: apt-get install lua5.1")
    key = f"resource.customizations.health.contextstore.dev_{kind}"
    script = yaml.safe_load(CHECKS.read_text())["data"][key]
    found = to_lua(operator.kubernetes.get(kind, "apps", name))
    program = f"obj = {found}\nio.write((function() {script} end)().status)"
    return subprocess.check_output(["lua5.1", "-"], input=program, text=True)


@pytest.mark.slow
def test_a_cluster_is_healthy_only_with_its_present_spec(run: Run) -> None:
    async def check(operator: Operator) -> None:
        seen = []
        for spec in ({"replicas": 1}, {"hibernate": True}, {"hibernate": False}):
            operator.wish(**spec)
            assert health(operator, "ContextCluster", "demo") == "Progressing"
            await operator.reconcile_for(60)
            seen.append(health(operator, "ContextCluster", "demo"))
        operator.cluster.silent = {0}
        await operator.reconcile_for(30)
        seen.append(health(operator, "ContextCluster", "demo"))
        assert seen == ["Healthy", "Suspended", "Healthy", "Degraded"]

    run(check)


def test_policies_keys_and_backups_are_healthy_or_degraded(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1, backup={"destination": {"url": "s3://backups/demo"}})
        for kind, name, spec in (
            ("ContextPolicy", "good", {"strategy": "last_n", "config": {"limit": 5}}),
            ("ContextPolicy", "bad", {"strategy": "last_n", "config": {"limit": 0}}),
            ("ContextKey", "good", {}),
            ("ContextKey", "bad", {"secretName": "demo-keys"}),
        ):
            metadata = {"name": name, "namespace": "apps"}
            spec = {"clusterRef": {"name": "demo"}, **spec}
            operator.kubernetes.put({"kind": kind, "metadata": metadata, "spec": spec})
        await operator.rest(1)
        for name, end in (("good", succeed), ("bad", lambda it: fail(it, 2, "No such bucket."))):
            request_backup(operator, name)
            await operator.reconcile()
            assert health(operator, "ContextBackup", name) == "Progressing"
            end(operator)
            await operator.reconcile_for(10)
        for kind in ("ContextPolicy", "ContextKey", "ContextBackup"):
            found = [health(operator, kind, name) for name in ("good", "bad")]
            assert found == ["Healthy", "Degraded"], kind
        failed = operator.kubernetes.get("ContextBackup", "apps", "bad")
        failed["metadata"]["labels"] = names.scheduled_selector("demo")
        assert health(operator, "ContextBackup", "bad") == "Healthy"

    run(check)
