"""The pull secrets of the chart reach the pods of clusters in other namespaces."""

from base64 import b64decode
from typing import Any

import pytest

from support.kubernetes.operator_runner import Operator, Run


def give(operator: Operator, login: str, type: str = "kubernetes.io/dockerconfigjson") -> None:
    operator.kubernetes.put(
        {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": "registry", "namespace": "ops"},
            "type": type,
            "stringData": {".dockerconfigjson": login},
        }
    )


def used(operator: Operator) -> Any:
    pod = operator.kubernetes.get("StatefulSet", "apps", "demo")["spec"]["template"]["spec"]
    return pod["imagePullSecrets"]


def copied(operator: Operator) -> bytes | None:
    found = operator.kubernetes.objects.get(("Secret", "apps", "demo-pull-registry"))
    return found and b64decode(found["data"][".dockerconfigjson"])


@pytest.mark.slow
def test_pods_get_a_copy_that_follows_the_original(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.environment.pull_secrets = ("registry",)
        give(operator, "first")
        operator.wish(replicas=3)
        await operator.rest(3)
        assert (used(operator), copied(operator)) == ([{"name": "demo-pull-registry"}], b"first")
        give(operator, "second")
        await operator.until(lambda: copied(operator) == b"second", "the new login")

    run(check)


def test_a_cluster_with_its_own_pull_secrets_gets_no_copy(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.environment.pull_secrets = ("registry",)
        give(operator, "first")
        operator.give_secret("own")
        operator.wish(replicas=3, imagePullSecrets=[{"name": "own"}])
        await operator.rest(3)
        assert (used(operator), copied(operator)) == ([{"name": "own"}], None)

    run(check)


@pytest.mark.parametrize("exists", [False, True], ids=["missing", "of another type"])
def test_an_unusable_secret_is_reported_and_stops_nothing(run: Run, exists: bool) -> None:
    async def check(operator: Operator) -> None:
        operator.environment.pull_secrets = ("registry",)
        if exists:
            give(operator, "a password", type="Opaque")
        operator.wish(replicas=3)
        await operator.until(lambda: operator.status.get("nodes") == "3/3", "three nodes")
        await operator.until(
            lambda: "ops/registry" in operator.condition("Degraded")["message"], "the report"
        )
        assert copied(operator) is None

    run(check)
