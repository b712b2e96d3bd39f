"""Every object gets `spec.inheritedMetadata`, and those without an owner are safe from Argo CD."""

from typing import Any

import pytest

from context_operator.resources import names
from support.kubernetes.emulated_jobs import add_pod, tick
from support.kubernetes.operator_runner import Operator, Run

BACKUP = {"destination": {"url": "s3://backups/demo"}, "schedule": "@daily"}
GIVEN = {"labels": {"team": "ai"}, "annotations": {"example.com/cost": "42"}}
USERS = ("ContextCluster", "ContextKey", "Event")


async def with_every_kind(operator: Operator, **spec: Any) -> None:
    key = {"name": "acme", "namespace": "apps"}
    operator.kubernetes.put(
        {"kind": "ContextKey", "metadata": key, "spec": {"clusterRef": {"name": "demo"}}}
    )
    operator.wish(replicas=1, backup=BACKUP, **spec)
    await operator.rest(1)
    tick(operator, 1)
    await operator.reconcile_for(10)
    add_pod(operator, {"running": {}})


def values(operator: Operator, part: str, key: str) -> dict[str, str | None]:
    """By kind and name, for all objects that the operator has caused."""
    return {
        f"{kind} {name}": (one["metadata"].get(part) or {}).get(key)
        for (kind, _, name), one in operator.kubernetes.objects.items()
        if kind not in USERS
    }


@pytest.mark.slow
def test_objects_have_the_metadata_from_their_creation_on(run: Run) -> None:
    async def check(operator: Operator) -> None:
        put = operator.kubernetes.put

        def admit(body: dict[str, Any]) -> dict[str, Any]:
            assert body["kind"] in USERS or body["metadata"]["labels"]["team"] == "ai", body
            return put(body)

        operator.kubernetes.put = admit
        await with_every_kind(operator, inheritedMetadata=GIVEN)
        found = values(operator, "labels", "team")
        assert {"Secret acme", "ContextBackup demo-backup-1", "Pod demo-0"} < found.keys()

    run(check)


def test_existing_objects_follow_changes_without_a_restart(run: Run) -> None:
    async def check(operator: Operator) -> None:
        await with_every_kind(operator)
        pod = operator.kubernetes.get("Pod", "apps", "demo-0")
        claim = operator.kubernetes.get("PersistentVolumeClaim", "apps", "data-demo-0")
        claim["metadata"]["labels"]["by-hand"] = "stays"

        operator.wish(inheritedMetadata=GIVEN)
        await operator.rest(1)
        assert set(values(operator, "labels", "team").values()) == {"ai"}
        assert set(values(operator, "annotations", "example.com/cost").values()) == {"42"}

        operator.wish(inheritedMetadata=None)
        await operator.reconcile()
        assert set(values(operator, "labels", "team").values()) == {None}
        assert set(values(operator, "annotations", "example.com/cost").values()) == {None}
        assert claim["metadata"]["labels"]["by-hand"] == "stays"
        assert operator.kubernetes.get("Pod", "apps", "demo-0") is pod

    run(check)


def test_own_keys_win_and_objects_of_others_stay_unchanged(run: Run) -> None:
    async def check(operator: Operator) -> None:
        theirs = {"kind": "Secret", "metadata": {"name": "demo-ca-key", "namespace": "apps"}}
        operator.kubernetes.put(theirs)
        labels = {"team": "ai", "app.kubernetes.io/instance": "x", names.FOR_POLICIES: "true"}
        template = {"labels": {"team": "pods"}}
        await with_every_kind(operator, inheritedMetadata={"labels": labels}, podTemplate=template)
        assert set(values(operator, "labels", names.FOR_POLICIES).values()) == {None}
        assert "x" not in values(operator, "labels", "app.kubernetes.io/instance").values()
        teams = values(operator, "labels", "team")
        assert (teams["Pod demo-0"], teams["Secret demo-ca-key"]) == ("pods", None)

    run(check)


def test_argo_cd_prunes_no_object_without_an_owner_even_an_older_one(run: Run) -> None:
    async def check(operator: Operator) -> None:
        await with_every_kind(operator)
        claim = operator.kubernetes.get("PersistentVolumeClaim", "apps", "data-demo-0")
        claim["metadata"]["annotations"] = {}
        await operator.restart()
        await operator.reconcile()
        for key, value in (
            ("argocd.argoproj.io/sync-options", "Prune=false,Delete=false"),
            ("argocd.argoproj.io/compare-options", "IgnoreExtraneous"),
        ):
            assert {
                at for at, its in values(operator, "annotations", key).items() if its == value
            } == {
                "ConfigMap demo-identity",
                "ContextBackup demo-backup-1",
                "PersistentVolumeClaim data-demo-0",
                "Secret demo-api-key",
                "Secret demo-cluster",
                "Secret demo-peer-authority",
            }

    run(check)
