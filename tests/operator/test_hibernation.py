"""`spec.hibernate` stops all pods, and the same ones return with their volumes."""

from typing import Any

import pytest

from support.kubernetes import emulated_kubernetes
from support.kubernetes.emulated_jobs import backup_states, request_backup
from support.kubernetes.operator_runner import Operator, Run

BACKUP = {"destination": {"url": "s3://backups/demo"}, "schedule": "@daily"}


def spec_of(operator: Operator, kind: str, name: str = "demo") -> Any:
    return operator.kubernetes.get(kind, "apps", name)["spec"]


def when_scaled(operator: Operator) -> Any:
    return spec_of(operator, "StatefulSet")["persistentVolumeClaimRetentionPolicy"]["whenScaled"]


async def hibernate(operator: Operator) -> None:
    operator.wish(hibernate=True)
    await operator.until(lambda: operator.condition("Ready")["reason"] == "Hibernated", "the stop")


@pytest.mark.slow
def test_a_cluster_stops_and_returns_without_a_warning(run: Run, monkeypatch: Any) -> None:
    monkeypatch.setitem(emulated_kubernetes.PLURALS, "prometheusrules", "PrometheusRule")

    async def check(operator: Operator) -> None:
        storage = {"retentionPolicy": {"whenScaled": "Delete"}}
        operator.wish(storage=storage, backup=BACKUP, monitoring={"prometheusRule": True})
        await operator.rest(3)
        members, warnings = dict(operator.cluster.world.stores), operator.events("Warning")

        await hibernate(operator)
        request_backup(operator, "waits")
        await operator.reconcile_for(3600, step_s=600)
        assert (operator.kubernetes.all("Pod"), when_scaled(operator)) == ([], "Retain")
        assert spec_of(operator, "CronJob", "demo-backup")["suspend"]
        assert backup_states(operator) == {"waits": "Pending ClusterHibernated"}
        assert not operator.kubernetes.all("PrometheusRule")
        kinds = ("Ready", "Available", "Progressing", "Degraded", "Stalled")
        assert {operator.condition(kind)["status"] for kind in kinds} == {"False"}
        assert operator.status["storage"]["bound"] == 3, "or the CRD would let the size shrink"

        operator.cluster.silent = {0, 1, 2}  # the nodes read their logs
        operator.wish(hibernate=False)
        await operator.reconcile_for(60, step_s=15)
        operator.cluster.silent = set()
        await operator.rest(3)
        assert (operator.cluster.world.stores, when_scaled(operator)) == (members, "Delete")
        assert operator.events("Warning") == warnings
        assert not spec_of(operator, "CronJob", "demo-backup")["suspend"]
        assert backup_states(operator) == {"waits": "Running Running"}
        assert operator.kubernetes.all("PrometheusRule")

    run(check)


@pytest.mark.slow
def test_the_same_pods_return_before_changes_of_the_meantime_are_made(run: Run) -> None:
    async def check(operator: Operator) -> None:
        for replicas in (5, 4):  # leaves a volume without a pod
            operator.wish(replicas=replicas)
            await operator.rest(replicas)
        operator.crashes_at = lambda point: point == "SetReplicas"
        await hibernate(operator)
        operator.wish(replicas=3, storage={"size": "20Gi"})
        await operator.reconcile_for(120, step_s=60)

        operator.wish(hibernate=False)
        await operator.reconcile()
        assert spec_of(operator, "StatefulSet")["replicas"] == 4
        await operator.until(lambda: len(operator.kubernetes.all("Pod")) == 3, "the scale-down")

    run(check)


def test_pods_stop_also_if_their_stateful_set_was_deleted(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1)
        await operator.rest(1)
        operator.kubernetes.delete("StatefulSet", "apps", "demo")
        await hibernate(operator)
        assert not operator.kubernetes.all("Pod")

    run(check)


def test_a_paused_cluster_does_not_stop_and_a_new_one_does_not_start(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1, hibernate=True)
        await operator.reconcile_for(10)
        assert operator.condition("Ready")["reason"] == "Hibernated"
        assert not operator.kubernetes.all("StatefulSet")
        operator.wish(hibernate=False)
        await operator.rest(1)
        operator.wish(hibernate=True, paused=True)
        await operator.reconcile_for(10)
        assert operator.condition("Available")["status"] == "True"

    run(check)
