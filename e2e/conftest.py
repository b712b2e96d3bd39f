"""Fixtures: a Kubernetes cluster (`environments.py`) with our image and chart, and clusters of
Context Store on it."""

import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest
import yaml

from drivers.environments import ROOT, Environment, chosen
from drivers.faults import Faults
from drivers.kubernetes_cli import Failed, Unavailable, apply, kubectl, run
from drivers.store_cluster import APPS, Cluster
from support.machine.missing import skip_outside_ci


def pytest_configure() -> None:
    """No command must reach the user's own cluster, also if ours fails to start."""
    os.environ["KUBECONFIG"] = os.devnull


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Print failures at once, because a run takes hours, and stop the test's apps."""
    if report.failed:
        print(
            f"\nFAILED in {report.when}: {report.nodeid}\n{report.longreprtext[-3000:]}", flush=True
        )
        with suppress(Failed, OSError):
            kubectl("delete", "pods", "-A", "-l", APPS, "--wait=false")


CHART = str(ROOT / "helm" / "contextstore")
NAMESPACE = "apps"


@pytest.fixture(scope="session")
def environment() -> Environment:
    try:
        return chosen()
    except Unavailable as error:
        skip_outside_ci(str(error))


@pytest.fixture(scope="session")
def image(environment: Environment) -> Iterator[str]:
    """The image, available on every machine of a running Kubernetes cluster."""
    try:
        environment.down()
        yield environment.up()
    except Unavailable as error:
        skip_outside_ci(str(error))
    finally:
        environment.down()


@pytest.fixture(scope="session")
def next_image(image: str, environment: Environment) -> str:
    """An image of a newer version."""
    found = environment.next_image()
    if not found:
        pytest.skip("no newer image: set E2E_NEXT_IMAGE to one that the cluster can pull")
    return found


@pytest.fixture(scope="session")
def postgres_image(image: str, environment: Environment) -> str:
    """An image of Postgres, for the archive."""
    found = environment.postgres_image()
    if not found:
        pytest.skip(
            "no Postgres image: set E2E_POSTGRES_IMAGE to one built as in drivers/postgres_pod.py"
        )
    return found


@pytest.fixture
def faults(image: str, environment: Environment) -> Faults:
    """Faults of the machines."""
    found = environment.faults()
    if found is None:
        pytest.skip(
            "machine faults need the local Kubernetes or kind; unset E2E_KUBECONFIG to use one"
        )
    return found


def helm(image: str, *command: str, values: tuple[str, ...] = ()) -> None:
    """Install or upgrade the chart, and wait until the operator is ready."""
    repository, _, tag = image.rpartition(":")
    settings = [
        one
        for value in (f"image.repository={repository}", f"image.tag={tag}", *values)
        for one in ("--set", value)
    ]
    run("helm", *command, CHART, "-n", "ctx", "--wait", "--timeout=120s", *settings, timeout_s=150)


@pytest.fixture(scope="session")
def operator(image: str) -> str:
    """The namespace of the installed operator. Both namespaces admit only pods that meet the
    restricted standard."""
    for name in ("ctx", NAMESPACE):
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        metadata = {"name": name, "labels": labels}
        body = {"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}
        apply(body, namespace="default")
    helm(image, "upgrade", "--install", "ctx")
    return "ctx"


@pytest.fixture(scope="session")
def shared(operator: str, image: str) -> Cluster:
    """The cluster of the documentation, ready."""
    page = (ROOT / "docs/operating/install.md").read_text()
    found = re.search(r"^kubectl apply -f - <<EOF\n(.*?)^EOF$", page, re.DOTALL | re.MULTILINE)
    assert found is not None
    example = yaml.safe_load(found[1])
    made = Cluster(NAMESPACE, example["metadata"]["name"], image, example["spec"])
    began = time.monotonic()
    made.apply()
    made.wait_ready(3)
    print(f"{made.name} is ready {time.monotonic() - began:.0f} s after kubectl apply")
    return made


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    """The cluster that most tests share. It has three nodes and is ready, even after a failed
    test."""
    if not shared.is_ready(3):
        shared.spec = {"replicas": 3}
        shared.apply()
        shared.wait_ready(3)
    return shared


@pytest.fixture
def another(operator: str, image: str) -> Iterator[Callable[..., Cluster]]:
    """Creates a small cluster for one test. It is deleted afterwards with its volumes."""
    made: list[Cluster] = []

    def make(name: str, namespace: str = NAMESPACE, **spec: Any) -> Cluster:
        storage = {
            "size": "1Gi",
            "retentionPolicy": {"whenDeleted": "Delete"},
            **spec.pop("storage", {}),
        }
        one = Cluster(
            namespace,
            name,
            image,
            {"replicas": 3, "shards": {"count": 4}, "storage": storage, **spec},
        )
        made.append(one)
        one.apply()
        return one

    yield make
    for one in made:
        try:
            kubectl(
                "-n",
                one.namespace,
                "delete",
                "ctxc",
                one.name,
                "--timeout=60s",
                "--ignore-not-found",
            )
        except Failed as error:
            if "not found" not in str(error):
                raise
