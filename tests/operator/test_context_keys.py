"""ContextKeys reach the nodes and then apps, keys of all sources add up, and revocations count."""

import tempfile
from pathlib import Path
from typing import Any

import pytest

from context_node.security.api_keys import KeyRing
from context_node.security.key_format import Identity
from context_operator.credentials import context_keys
from context_operator.credentials.entries import entries
from context_operator.reconciler import ClusterReconciler
from support.kubernetes.operator_runner import Operator, Run

MINE = "cs_app_" + "k" * 30


def wish(operator: Operator, name: str = "acme", **spec: Any) -> None:
    metadata = {"name": name, "namespace": "apps"}
    spec = {"clusterRef": {"name": "demo"}, **spec}
    operator.kubernetes.put({"kind": "ContextKey", "metadata": metadata, "spec": spec})


def give(operator: Operator, name: str, **data: str) -> None:
    metadata = {"name": name, "namespace": "apps"}
    operator.kubernetes.put({"kind": "Secret", "metadata": metadata, "stringData": data})


def secret(operator: Operator, name: str = "acme") -> dict[str, str]:
    return entries(operator.kubernetes.objects.get(("Secret", "apps", name)))


def condition(operator: Operator, kind: str = "Ready") -> dict[str, Any]:
    found = operator.kubernetes.get("ContextKey", "apps", "acme")
    generation, conditions = found["metadata"]["generation"], found["status"]["conditions"]
    return next(
        (
            one
            for one in conditions
            if (one["type"], one["observedGeneration"]) == (kind, generation)
        ),
        {},
    )


async def ready(operator: Operator) -> str:
    """Wait for the ContextKey, and return its key."""
    await operator.until(lambda: condition(operator).get("status") == "True", "the key is ready")
    return secret(operator)["CONTEXTSTORE_API_KEY"]


def rights(operator: Operator, key: str) -> Identity | None:
    """What the nodes make of a key. All must agree."""
    (text,) = set(operator.cluster.key_files())
    with tempfile.NamedTemporaryFile("w") as file:
        print(text, file=file, flush=True)
        return KeyRing(Path(file.name)).verify_key(key)


def revoked(operator: Operator) -> list[str]:
    return [message for reason, message in operator.events() if reason == "ApiKeyRevoked"]


@pytest.mark.slow
def test_a_key_reaches_the_nodes_before_apps_and_keeps_through_changes(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=3)
        await operator.rest(3)
        operator.cluster.silent = {2}
        wish(operator, prefix="acme:", limits={"requestsPerSecond": 5, "storage": "1.5Ki"})
        for _ in range(3):
            await operator.reconcile()
        assert condition(operator)["message"] == "The key has not reached pod 2 yet."
        assert secret(operator) == {}
        operator.cluster.silent = set()
        key = await ready(operator)
        assert secret(operator)["CONTEXTSTORE_URL"] == "http://demo.apps.svc:4000"
        found = rights(operator, key)
        assert (found.prefix, found.requests_per_second, found.storage_bytes) == ("acme:", 5, 1536)

        wish(operator, scopes=["read"], limits={"storage": None})
        await operator.reconcile()
        assert condition(operator)["status"] == "False"
        assert await ready(operator) == key
        assert (rights(operator, key).scopes, rights(operator, key).storage_bytes) == (
            {"read"},
            None,
        )

        wish(operator, limits={"storage": 0})
        await operator.reconcile()
        assert condition(operator, "Stalled")["reason"] == "InvalidSpec"
        assert rights(operator, key).scopes == {"read"}
        wish(operator, limits={"storage": 1})

        operator.kubernetes.delete("Secret", "apps", "acme")
        await operator.until(lambda: secret(operator), "the Secret returns")
        del operator.kubernetes.get("Secret", "apps", "demo-cluster")["data"]["operator-key"]
        for _ in range(3):
            await operator.reconcile()
        assert await ready(operator) == key
        assert rights(operator, key) is not None
        assert revoked(operator) == []

    run(check)


def test_the_secret_follows_the_prefix(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1)
        for prefix in ("acme:", "globex:", None):
            wish(operator, prefix=prefix)
            await ready(operator)
            assert secret(operator).get("CONTEXTSTORE_PREFIX") == prefix

    run(check)


def test_a_replaced_key_ends_with_its_grace_period_and_never_returns(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1)
        wish(operator)
        first = await ready(operator)
        wish(operator, rotation=1, scopes=["read"])
        second = await ready(operator)
        assert "the previous key ends at 2030-01-01T01:00" in condition(operator)["message"]
        operator.seconds += 3500
        await operator.reconcile()
        assert rights(operator, first).scopes == rights(operator, second).scopes == {"read"}
        operator.seconds += 100
        await operator.reconcile()
        assert rights(operator, first) is None

        wish(operator, rotation=0, gracePeriod="0s")
        third = await ready(operator)
        assert [bool(rights(operator, one)) for one in (first, second, third)] == [
            False,
            False,
            True,
        ]
        assert len(revoked(operator)) == 2

    run(check)


def test_a_key_that_was_deleted_without_the_operator_is_revoked_despite_other_problems(
    run: Run,
) -> None:
    async def check(operator: Operator) -> None:
        give(operator, "mine", app=MINE)
        operator.wish(replicas=1, auth={"apiKeysSecretRef": {"name": "mine"}})
        wish(operator)
        old = await ready(operator)
        await operator.reconciler.close()
        give(operator, "mine", app="hunter2")
        operator.kubernetes.delete("ContextKey", "apps", "acme")
        wish(operator)
        operator.reconciler = ClusterReconciler(operator.environment, "apps", "demo")
        await operator.reconcile()
        assert rights(operator, old) is None and rights(operator, MINE)
        assert ["ContextKey acme" in one for one in revoked(operator)] == [True]
        assert condition(operator)["reason"] == "SecretOfDeletedKey"
        operator.kubernetes.delete("Secret", "apps", "acme")
        assert await ready(operator) != old

    run(check)


@pytest.mark.parametrize("name", ["database", "demo-cluster", "demo-node-tls"])
def test_a_key_takes_no_secret_of_another_owner(run: Run, name: str) -> None:
    async def check(operator: Operator) -> None:
        give(operator, "database", password="hunter2")
        operator.wish(replicas=1)
        await operator.rest(1)
        before = secret(operator, name)
        wish(operator, secretName=name)
        for _ in range(3):
            await operator.reconcile()
        assert condition(operator, "Stalled")["reason"] == "SecretConflict"
        assert secret(operator, name) == before
        assert operator.is_stable(1)
        wish(operator, secretName="acme")
        assert rights(operator, await ready(operator))

    run(check)


def test_a_key_says_that_its_cluster_is_missing_or_paused(run: Run) -> None:
    async def check(operator: Operator) -> None:
        wish(operator)
        await context_keys.report_orphans(operator.environment.kube, None, [], operator.now())
        assert (
            condition(operator)["message"] == "There is no ContextCluster demo in namespace apps."
        )
        operator.wish(replicas=1, paused=True)
        await operator.reconcile()
        assert condition(operator)["message"] == "ContextCluster demo is paused."

    run(check)


@pytest.mark.slow
def test_the_secret_follows_tls(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.use_the_real_date()
        operator.wish(replicas=1)
        wish(operator)
        await ready(operator)
        plain = secret(operator)
        operator.wish(tls={"mode": "SelfSigned"})
        await operator.rest(1)
        assert secret(operator) == {
            **plain,
            "CONTEXTSTORE_URL": "https://demo.apps.svc:4000",
            "CONTEXTSTORE_CA_CERT": secret(operator, "demo-ca-key")["ca.crt"],
        }
        operator.wish(tls={"mode": "Disabled"})
        await operator.rest(1)
        assert secret(operator) == plain

    run(check)


def test_the_generated_key_stays_valid_next_to_the_users_until_it_is_retired(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1)
        await operator.rest(1)
        generated = secret(operator, "demo-api-key")["api-key"]
        give(operator, "mine", app=MINE)
        operator.wish(auth={"apiKeysSecretRef": {"name": "mine"}})
        await operator.rest(1)
        assert rights(operator, generated) and rights(operator, MINE)
        give(operator, "mine", copy=f"{generated}=read")
        await operator.reconcile()
        assert rights(operator, generated).scopes == {"read"}
        del operator.kubernetes.get("Secret", "apps", "mine")["data"]["copy"]
        await operator.reconcile()
        assert revoked(operator) == []

        operator.wish(auth={"generateKey": False})
        await operator.rest(1)
        assert rights(operator, generated) is None and rights(operator, MINE)
        assert [generated.split("_")[1] in one for one in revoked(operator)] == [True]
        assert operator.status["endpoints"]["apiKeySecret"] == "mine"

    run(check)
