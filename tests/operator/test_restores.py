"""A cluster from a backup serves only after the restore, and is restored only once."""

from typing import Any

import pytest

from context_node.cli.backup.commands import WITHOUT_ARCHIVE
from context_operator.resources import identity, monitors
from context_operator.resources.spec import parse_cluster
from support.kubernetes.emulated_jobs import (
    active_jobs,
    backup_states,
    fail,
    request_backup,
    succeed,
    succeed_with,
    variables,
)
from support.kubernetes.emulated_kubernetes import is_selected
from support.kubernetes.operator_runner import Operator, Run

DESTINATION = {"url": "s3://backups/demo"}
SOURCE = {"fromBackup": {"destination": DESTINATION}}


def is_served(operator: Operator) -> bool:
    """Whether the clients' Service has a pod."""
    service = operator.kubernetes.get("Service", "apps", "demo")
    selector = ",".join(map("=".join, service["spec"]["selector"].items()))
    return any(is_selected(pod, "apps", selector) for pod in operator.kubernetes.all("Pod"))


async def until_job(operator: Operator) -> dict[str, Any]:
    def has_job() -> bool:
        assert not is_served(operator) and operator.condition("Ready")["status"] == "False"
        return bool(active_jobs(operator))

    await operator.until(has_job, "the Job of the restore")
    return active_jobs(operator)[0]


def alerts(operator: Operator) -> set[str]:
    """The alerts that the cluster's rules have only because of its status."""
    cluster = parse_cluster(operator.kubernetes.get("ContextCluster", "apps", "demo"))
    return set(monitors.target(cluster).problems)


async def create_again(operator: Operator, **spec: Any) -> None:
    """Delete the resource with its Job, and create it on the kept volumes."""
    for kind in ("ContextCluster", "Job"):
        for one in operator.kubernetes.all(kind):
            operator.kubernetes.delete(kind, "apps", one["metadata"]["name"])
    await operator.restart()
    operator.wish(replicas=1, **spec)
    await operator.reconcile_for(20)


@pytest.mark.slow
def test_apps_policies_and_backups_wait_for_the_restore(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=3, bootstrap=SOURCE, backup={"destination": DESTINATION})
        request_backup(operator, "early")
        policy = {"clusterRef": {"name": "demo"}, "strategy": "manual"}
        metadata = {"name": "support", "namespace": "apps"}
        operator.kubernetes.put({"kind": "ContextPolicy", "metadata": metadata, "spec": policy})
        job = await until_job(operator)
        assert operator.status["shards"]["replicationFactor"] == 3
        await operator.restart()
        await operator.reconcile_for(20)
        assert await until_job(operator) == job and len(active_jobs(operator)) == 1
        assert operator.condition("Ready")["reason"] == operator.status["operation"]["type"]
        assert operator.status["operation"]["type"] == "Restore"
        assert operator.cluster.policies == {}
        assert backup_states(operator) == {"early": "Pending ClusterRestoring"}

        succeed(operator)
        await operator.rest(3)
        assert is_served(operator)
        assert operator.status["restore"]["backupName"] == "newest"
        await operator.reconcile_for(10)
        assert backup_states(operator) == {"early": "Running Running"}
        assert list(operator.cluster.policies) == ["support"]
        assert operator.events("Warning") == []

    run(check)


@pytest.mark.slow
def test_kept_volumes_remember_an_unfinished_and_a_complete_restore(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1, bootstrap=SOURCE)
        await until_job(operator)
        await create_again(operator, bootstrap=SOURCE)
        succeed(operator)
        await operator.rest(1)
        restore = operator.status["restore"]
        await create_again(operator, bootstrap=SOURCE)
        assert operator.is_stable(1) and operator.status["restore"] == restore
        assert operator.kubernetes.all("Job") == []

    run(check)


def test_a_cluster_on_kept_volumes_is_not_restored_and_says_so(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1)
        await operator.rest(1)
        await create_again(operator, bootstrap=SOURCE)
        assert operator.is_stable(1) and is_served(operator) and active_jobs(operator) == []
        assert [reason for reason, _ in operator.events("Warning")] == ["RestoreSkipped"]

    run(check)


@pytest.mark.slow
def test_a_refused_restore_stalls_until_its_secret_or_source_changes(run: Run) -> None:
    def put_secret(password: str) -> dict[str, Any]:
        metadata = {"name": "s3", "namespace": "apps"}
        return {"kind": "Secret", "metadata": metadata, "stringData": {"KEY": password}}

    async def check(operator: Operator) -> None:
        destination = {**DESTINATION, "credentialsSecretRef": {"name": "s3"}}
        operator.wish(replicas=1, bootstrap={"fromBackup": {"destination": destination}})
        await operator.until(operator.stall, "a stall")
        assert "Secret s3" in operator.stall()
        operator.kubernetes.put(put_secret("wrong"))
        await until_job(operator)
        fail(operator, 2, "Error: access is denied.")
        await operator.reconcile_for(20)
        assert operator.stall().startswith("RestoreFailed: The restore failed: access is denied.")
        assert active_jobs(operator) == [] and alerts(operator) == {"RestoreFailed"}
        operator.kubernetes.put(put_secret("right"))
        await until_job(operator)
        assert operator.stall() == ""

        fail(operator, 2, "Error: It is damaged.")
        operator.wish(bootstrap={"fromBackup": {"destination": None, "backupRef": {"name": "a"}}})
        await operator.reconcile()
        assert operator.stall().startswith("BackupNotFound")
        request_backup(operator, "a", cluster="other")
        await operator.reconcile()
        assert operator.stall() == "" and "waits for" in operator.condition("Ready")["message"]
        status = {"phase": "Completed", "backupName": "a-1", "destination": {"url": "gs://b/c"}}
        operator.kubernetes.get("ContextBackup", "apps", "a")["status"] = status
        given = variables(await until_job(operator))
        assert (given["DESTINATION"], given["NAME"]) == ("gs://b/c", "a-1")

    run(check)


def test_apps_that_know_the_pods_cannot_write_before_the_restore(run: Run) -> None:
    def key_ids(operator: Operator) -> set[str]:
        lines = "\n".join(operator.cluster.key_files()).split("\n")
        return {identity.parse_line(line).id.partition("-")[0] for line in lines if line}

    async def check(operator: Operator) -> None:
        operator.wish(replicas=1, bootstrap=SOURCE)
        metadata, spec = {"name": "acme", "namespace": "apps"}, {"clusterRef": {"name": "demo"}}
        key = operator.kubernetes.put({"kind": "ContextKey", "metadata": metadata, "spec": spec})
        await until_job(operator)
        of_apps = {identity.CLIENT_KEY_ID, identity.CONTEXT_KEY_ID}
        assert key_ids(operator) and not key_ids(operator) & of_apps
        assert key["status"]["conditions"][0]["reason"] == "ClusterNotReady"
        succeed(operator)
        await operator.rest(1)
        assert key_ids(operator) >= of_apps and key["status"]["conditions"][0]["status"] == "True"

    run(check)


OPTIONAL: dict[str, Any] = {
    "backup": {"destination": DESTINATION},
    "bootstrap": {"fromBackup": {"optional": True}},
}


@pytest.mark.slow
def test_an_optional_restore_starts_empty_and_restores_an_identity_without_its_volumes(
    run: Run,
) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1, **OPTIONAL)
        job = await until_job(operator)
        assert variables(job)["DESTINATION"] == DESTINATION["url"]
        assert job["spec"]["template"]["spec"]["containers"][0]["command"][-1] == "--optional"
        succeed_with(operator, {"has_backup": False})
        await operator.rest(1)
        assert operator.status["restore"]["phase"] == "Skipped" and is_served(operator)
        assert operator.events("Warning") == []

        await create_again(operator, **OPTIONAL)
        said = [message for reason, message in operator.events() if reason == "RestoreSkipped"]
        assert ["started empty" in message for message in said] == [True, False]

        world = operator.cluster.world
        world.stores, world.shards, world.numbers = {}, {}, {}
        await operator.reconcile_for(20)
        assert operator.stall().startswith("DataMissing"), "a running cluster waits for a person"

        await create_again(operator, **OPTIONAL)
        await until_job(operator)
        succeed(operator)
        await operator.rest(1)
        assert operator.status["restore"]["phase"] == "Completed"

    run(check)


def test_removing_bootstrap_cancels_a_restore(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1, bootstrap=SOURCE)
        await until_job(operator)
        assert alerts(operator) == {"RestoreSlow"}

        operator.wish(bootstrap=None)
        await operator.rest(1)

        assert operator.status["restore"]["phase"] == "Cancelled" and is_served(operator)
        assert operator.kubernetes.all("Job") == [] and alerts(operator) == set()

    run(check)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["the identity is deleted", "the objects are restored"])
def test_a_cluster_that_starts_again_on_empty_volumes_gets_another_id(run: Run, way: str) -> None:
    """With the old one, its retention would remove the backups that have the data."""

    async def check(operator: Operator) -> None:
        operator.wish(replicas=1, backup=OPTIONAL["backup"])
        request_backup(operator, "good")
        await until_backup(operator)
        old_id, world = operator.status["clusterId"], operator.cluster.world
        world.stores, world.shards, world.numbers = {}, {}, {}
        await operator.reconcile_for(20)

        if way == "the identity is deleted":
            operator.kubernetes.delete("ConfigMap", "apps", "demo-identity")
        else:
            await create_again(operator, **OPTIONAL)
            await until_job(operator)
            operator.wish(bootstrap=None)
        await operator.rest(1)

        assert operator.status["clusterId"] not in ("", old_id)
        assert operator.condition("BackupHealthy")["reason"] == "NoBackupYet"

    async def until_backup(operator: Operator) -> None:
        await operator.until(lambda: active_jobs(operator), "the Job of the backup")
        succeed(operator)
        await operator.reconcile_for(20)
        assert operator.condition("BackupHealthy")["status"] == "True"

    run(check)


@pytest.mark.slow
@pytest.mark.parametrize(
    "source", [{"name": "before-upgrade"}, {"destination": {"url": "s3://backups/old"}}]
)
def test_a_restored_cluster_says_that_its_manifest_would_restore_old_data(
    run: Run, source: dict[str, Any]
) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1, backup=OPTIONAL["backup"], bootstrap={"fromBackup": source})
        await until_job(operator)
        succeed(operator)
        await operator.rest(1)
        await operator.reconcile_for(20)
        assert operator.condition("BackupHealthy")["reason"] == "RestoreSourceOutdated"

        operator.wish(bootstrap={"fromBackup": {**dict.fromkeys(source), "optional": True}})
        await operator.reconcile_for(20)
        assert operator.condition("BackupHealthy")["reason"] == "NoBackupYet"

    run(check)


@pytest.mark.slow
def test_b1_a_restore_reads_the_archive_and_names_the_way_to_go_on_without_it(run: Run) -> None:
    def arguments(job: dict[str, Any]) -> list[str]:
        (container,) = job["spec"]["template"]["spec"]["containers"]
        return container["command"][4:]

    async def check(operator: Operator) -> None:
        archive = {"postgres": {"secretRef": {"name": "db"}, "schema": "chats"}}
        operator.give_secret("db", "uri")
        operator.wish(replicas=1, bootstrap=SOURCE, archive=archive)
        job = await until_job(operator)
        of_archive = [
            "--archive-postgres-file=/etc/contextstore/archive/uri",
            "--archive-schema=chats",
        ]
        assert arguments(job) == of_archive
        volumes = {one["name"]: one for one in job["spec"]["template"]["spec"]["volumes"]}
        assert volumes["archive"]["secret"]["secretName"] == "db"

        fail(operator, 1, f"Error: The archive cannot be read: no connection.{WITHOUT_ARCHIVE}")
        await operator.reconcile()
        assert operator.stall().endswith("set bootstrap.fromBackup.withArchive to false.")
        assert active_jobs(operator), "it goes on by itself when Postgres is back"

        for wish, expected in (False, []), (True, [*of_archive, "--with-archive"]):
            fail(operator, 1, "Error: It has failed.")
            operator.wish(bootstrap={"fromBackup": {"withArchive": wish}})
            await operator.reconcile()
            assert arguments(await until_job(operator)) == expected and not operator.stall()

        counts = {"added_contexts": 3, "extended_contexts": 4, "failed_contexts": 0}
        succeed_with(operator, {**counts, "recovered_until": "2029-12-31T23:59:50.700Z"})
        await operator.rest(1)
        assert operator.status["restore"]["recoveredUntil"] == "2029-12-31T23:59:50Z"
        assert "added or extended 7 contexts" in operator.status["restore"]["message"]

    run(check)
