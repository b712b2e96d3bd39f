"""A mistake in a resource is reported, and leaves nothing open."""

import asyncio
import json

import pytest

from context_operator.clients.kube_client import KubeError
from context_operator.manager import Manager
from context_operator.resources.spec import Object
from support.kubernetes.emulated_kubernetes import ApiError
from support.kubernetes.operator_runner import MISSING_VERSION, Operator, Run, fails_to_pull


def test_a_refused_network_policy_fails_closed(run: Run) -> None:
    async def check(operator: Operator) -> None:
        kube = operator.environment.kube
        apply = kube.apply

        async def strict_apply(body: Object) -> object:
            if "podSelecter" in json.dumps(body):
                raise KubeError(422, "field not declared in schema")
            return await apply(body)

        def admitted() -> list[Object]:
            policy = operator.kubernetes.get("NetworkPolicy", "apps", "demo")
            return list(policy["spec"]["ingress"][0]["from"])

        vars(kube)["apply"] = strict_apply
        apps = {"matchLabels": {"app": "chat"}}
        typo = {"enabled": True, "clients": [{"podSelecter": apps}]}
        operator.wish(replicas=1, networkPolicy=typo)
        await operator.until(lambda: operator.kubernetes.all("StatefulSet"), "a node may start")
        assert admitted() and {"podSelector": apps} not in admitted()

        operator.wish(networkPolicy={**typo, "clients": [{"podSelector": apps}]})
        await operator.rest(1)
        operator.wish(networkPolicy=typo)  # A later typo locks no app out.
        await operator.reconcile()
        assert {"podSelector": apps} in admitted()

    run(check)


@pytest.mark.slow
def test_an_image_that_cannot_be_pulled_reaches_a_condition_and_a_metric(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.cluster.fails = fails_to_pull
        operator.wish(replicas=1, version=MISSING_VERSION)
        await operator.reconcile_for(300, step_s=15)
        assert operator.stall().startswith("ImagePullFailed")

        manager = Manager(operator.environment, None)
        running = asyncio.create_task(manager.run())
        labels = {"cluster_namespace": "apps", "context_cluster": "demo", "name": "demo"}
        labels |= {"kind": "ContextCluster", "type": "Stalled", "status": "True"}
        read = manager.metrics.registry.get_sample_value
        try:
            await operator.until(
                lambda: read("contextstore_operator_condition", labels), "a metric"
            )
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
        operator.wish(version=None)
        await operator.rest(1)

    run(check)


def test_a_monitor_without_its_crd_gets_one_warning(run: Run) -> None:
    async def check(operator: Operator) -> None:
        def fails(_method: str, path: str) -> None:
            if "podmonitors" in path:
                raise ApiError(404, "not found")

        operator.kubernetes.fails = fails
        operator.wish(replicas=1, monitoring={"podMonitor": True})
        await operator.rest(1)
        assert [reason for reason, _ in operator.events("Warning")] == ["MonitorNotCreated"]

    run(check)


REF = {"name": "lost"}
ENTRY = {**REF, "key": "needed"}
CREDENTIALS = {"url": "s3://b", "credentialsSecretRef": REF}
AUTHORITY = {"url": "s3://b", "caSecretRef": ENTRY}


@pytest.mark.sampled
@pytest.mark.parametrize(
    "spec",
    [
        {"archive": {"postgres": {"secretRef": ENTRY}}},
        {
            "embeddings": {
                "endpoint": "http://a",
                "model": "m",
                "secretRef": ENTRY,
            }
        },
        {"gateway": {"upstream": "http://a", "secretRef": ENTRY}},
        {"files": {"objectStorage": CREDENTIALS}},
        {"files": {"objectStorage": AUTHORITY}},
        {"backup": {"destination": CREDENTIALS}},
        {"backup": {"destination": AUTHORITY}},
        {"imagePullSecrets": [REF]},
    ],
)
def test_a_missing_secret_or_entry_is_named_until_it_exists(run: Run, spec: Object) -> None:
    async def check(operator: Operator) -> None:
        async def give(entry: str) -> None:
            operator.give_secret("lost", entry)
            await operator.reconcile()

        operator.wish(replicas=1, **spec)
        await operator.reconcile_for(300, step_s=50)
        assert f"Secret lost of spec.{next(iter(spec))}" in operator.stall()
        assert operator.condition("Available")["status"] == "True"

        await give("other")
        assert ("has no entry needed" in operator.stall()) == ("needed" in json.dumps(spec))
        await give("needed")
        assert "Secret lost" not in json.dumps(operator.status)

    run(check)
