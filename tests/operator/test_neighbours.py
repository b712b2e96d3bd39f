"""The operator and the manual's recipes fit the platform around them."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from context_operator.manager import Manager
from support.kubernetes.operator_runner import Operator, Run
from support.machine.manual import ROOT
from support.machine.missing import skip_outside_ci


def test_no_recipe_mounts_a_whole_secret_of_another_program() -> None:
    """CloudNativePG's Secret `NAME-ca` has `ca.key` too (its manual, "Certificates")."""
    files = ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/kubernetes/*")
    text = "".join(file.read_text("utf-8") for file in files)

    mounts = re.findall(r"secretName: .*", text)
    assert mounts and all("items:" in each for each in mounts)
    # These are the Secrets of ContextKeys, and one that the reader creates for a single Job.
    as_variables = re.findall(r"envFrom:\s+[-\[{ ]+secretRef: \{name: ([\w-]+)", text)
    assert set(as_variables) == {"acme", "app", "s3"}


@pytest.mark.slow
@pytest.mark.parametrize("is_enabled", [True, False])
def test_the_chart_can_be_a_dependency_with_a_condition(tmp_path: Path, is_enabled: bool) -> None:
    if not shutil.which("helm"):
        skip_outside_ci("helm is not installed; `make test` installs it")
    shutil.copytree(ROOT / "helm/contextstore", tmp_path / "charts/contextstore")
    (tmp_path / "Chart.yaml").write_text(
        "apiVersion: v2\nname: platform\nversion: 1.0.0\n"
        "dependencies: [{name: contextstore, version: '*', condition: contextstore.enabled}]"
    )
    words = "helm", "template", "p", tmp_path, f"--set=contextstore.enabled={is_enabled}"

    rendered = subprocess.run(words, check=True, capture_output=True, text=True).stdout
    assert ("kind: Deployment" in rendered) == is_enabled


def test_the_services_name_their_true_protocol(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.use_the_real_date()
        operator.wish(replicas=1, tls={"mode": "SelfSigned"}, gateway={"upstream": "http://m/v1"})
        await operator.until(lambda: len(operator.kubernetes.all("Service")) == 3, "Services")

        ports = [
            port for one in operator.kubernetes.all("Service") for port in one["spec"]["ports"]
        ]
        assert {(port["name"], port["appProtocol"]) for port in ports} == {
            ("https", "https"),
            ("peers", "tls"),
        }

    run(check)


@pytest.mark.parametrize("kind", ["ContextPolicy", "ContextKey", "ContextBackup"])
def test_a_misspelt_cluster_stalls_a_resource_after_a_minute(run: Run, kind: str) -> None:
    async def check(operator: Operator) -> None:
        spec = {"clusterRef": {"name": "dmeo"}, "strategy": "auto"}
        meta = {"name": "r", "namespace": "apps"}
        resource = operator.kubernetes.put({"kind": kind, "metadata": meta, "spec": spec})
        manager, stalls = Manager(operator.environment, None), []
        for _ in range(4):
            await manager._scan()
            conditions = resource["status"]["conditions"]
            stalls.append(("Stalled", "True") in [(at["type"], at["status"]) for at in conditions])
            operator.seconds += 30

        assert stalls == [False, False, True, True]
        labels = {"cluster_namespace": "apps", "context_cluster": "dmeo", "kind": kind, "name": "r"}
        labels |= {"type": "Stalled", "status": "True"}
        assert manager.metrics.registry.get_sample_value("contextstore_operator_condition", labels)

    run(check)
