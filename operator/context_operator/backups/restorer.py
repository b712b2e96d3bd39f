"""Restores the backup of `spec.bootstrap.fromBackup` into a new cluster, exactly once.

The ConfigMap NAME-identity, which is kept with the volumes, records the restore: as pending before
the cluster starts, and as completed after the Job. While it is pending, the clients' Service has no
pods, and neither policies nor backups are made.
"""

import json
from collections.abc import Callable
from dataclasses import replace

import msgspec

from context_operator.backups import jobs
from context_operator.kube_client import KubeClient
from context_operator.planning import backup_status, job_state
from context_operator.planning.backup_status import COMPLETED, FAILED, PENDING, RUNNING
from context_operator.planning.observed import Observed, is_complete
from context_operator.planning.steps import STALL_S, ReconcileOutcome
from context_operator.reporter import create_event
from context_operator.resources import backup_jobs, identity, names
from context_operator.resources.spec import Backup, Cluster, Destination, Object

SKIPPED = "Skipped"
AGAIN = (
    "The restore starts again when you change bootstrap.fromBackup or its Secrets, or run: kubectl"
    " delete job {}"
)


class NoSource(Exception):
    """The backup to restore is not known, or not usable. The message says what to do. `reason` is
    that of the stall; empty if waiting helps."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class Restorer:
    """Restores one cluster. `now` returns RFC 3339; `assigns_user` as in `statefulset.Chosen`.
    Methods raise `KubeError`."""

    def __init__(self, kube: KubeClient, now: Callable[[], str], *, assigns_user: bool) -> None:
        self._kube, self._now, self._assigns_user = kube, now, assigns_user

    async def record_wish(self, cluster: Cluster, known: Object) -> Object:
        """Until the cluster has started, record in its identity whether it is to be restored.
        Returns the identity."""
        data = known["data"]
        wish = None if cluster.spec.bootstrap.from_backup is None else names.RESTORE_PENDING
        if data.get(names.BOOTSTRAPPED) == "true" or data.get(names.RESTORE) == wish:
            return known
        await self._record(cluster, wish)
        return {**known, "data": {**data, names.RESTORE: wish}}

    async def keep(
        self, cluster: Cluster, known: Object, observed: Observed, outcome: ReconcileOutcome
    ) -> ReconcileOutcome:
        """Start and follow the Job. Returns the outcome with `status.restore`, and with a stall if
        only a person can help."""
        if not observed.is_restoring:
            return replace(outcome, restore=await self._after(cluster, known))
        meta, name = cluster.metadata, names.restore_job(cluster.metadata.name)
        job = await self._kube.get("Job", meta.namespace, name)
        if job is not None and _annotation(job, names.RESTORE_INTO) != known["metadata"]["uid"]:
            return await self._discard(cluster, job, outcome)
        state = None if job is None else await jobs.read_state(self._kube, job, self._now())
        match state:
            case job_state.Succeeded(result):
                fields = {**backup_status.result_fields(result), "finishedAt": self._now()}
                await self._record(cluster, json.dumps(fields))
                body = {"spec": {"ttlSecondsAfterFinished": backup_jobs.KEPT_S}}
                await self._kube.patch("Job", meta.namespace, name, body)
                # The next reconcile opens the Service, and only then reports the end.
                return _with(outcome, RUNNING, "Opening the Service for clients.")
            case job_state.Active(""):
                sentence = f"Restoring. See the progress with: kubectl logs --follow job/{name}"
                return _with(outcome, RUNNING, sentence)
        try:
            wanted = await self._job(cluster, known, outcome.image)
        except NoSource as problem:
            # Objects that are applied together with the cluster appear before it has started.
            stall = problem.reason if observed.is_bootstrapped else ""
            return _with(outcome, FAILED if stall else PENDING, str(problem), stall)
        if job is None:
            is_moving = outcome.decision.operation or (outcome.moves_left and not outcome.blocked)
            if is_moving or not is_complete(observed):
                return _with(outcome, PENDING, "The restore waits until all nodes have replicas.")
            await self._kube.create(wanted)
            return _with(outcome, RUNNING, "Restoring.")
        if _annotation(job, names.RESTORE_FROM) != _annotation(wanted, names.RESTORE_FROM):
            return await self._discard(cluster, job, outcome)
        assert state is not None
        if isinstance(state, job_state.Active):
            return _with(outcome, RUNNING, f"Restoring again after: {state.cause}")
        if isinstance(state, job_state.Blocked):
            sentence = f"The restore cannot start: {state.cause}"
            is_lasting = state.waited_s >= STALL_S
            return _with(outcome, PENDING, sentence, "RestoreBlocked" if is_lasting else "")
        sentence = f"The restore failed: {state.cause} {AGAIN.format(name)}"
        return _with(outcome, FAILED, sentence, "RestoreFailed")

    async def _job(self, cluster: Cluster, known: Object, image: str) -> Object:
        """The Job for the present spec. Raises `NoSource`."""
        meta = cluster.metadata
        source, name = await self._source(cluster)
        missing, entries = await jobs.read_needs(self._kube, meta.namespace, source)
        if missing:
            raise NoSource("RestoreBlocked", f"The restore cannot start: {missing}")
        spec = backup_jobs.restore(cluster, source, name, image, assigns_user=self._assigns_user)
        job = backup_jobs.job(cluster, names.restore_job(meta.name), spec, names.owner(cluster))
        job["metadata"]["annotations"] = {
            names.RESTORE_INTO: known["metadata"]["uid"],
            names.RESTORE_FROM: identity.short_hash(json.dumps(spec, sort_keys=True), entries),
        }
        return job

    async def _source(self, cluster: Cluster) -> tuple[Destination, str]:
        """The destination and the name of the backup. Raises `NoSource`."""
        meta, wished = cluster.metadata, cluster.spec.bootstrap.from_backup
        if wished is None:
            raise NoSource(
                "RestoreUnfinished",
                "The volumes hold an unfinished restore. Set bootstrap.fromBackup again, or delete"
                f" the cluster, its volumes and ConfigMap {names.identity(meta.name)}.",
            )
        if wished.backup_ref is None:
            assert wished.destination is not None  # a rule of the CRD
            return wished.destination, wished.name or ""
        name = wished.backup_ref.name
        found = await self._kube.get("ContextBackup", meta.namespace, name)
        if found is None:
            raise NoSource(
                "BackupNotFound",
                f"There is no ContextBackup {name} in namespace {meta.namespace}. Name another, or"
                " set destination and name in bootstrap.fromBackup.",
            )
        backup = msgspec.convert(found, Backup)
        phase = backup_status.phase(backup)
        if phase == COMPLETED:
            destination = msgspec.convert(backup.status["destination"], Destination)
            return destination, backup.status["backupName"]
        if phase == FAILED or backup.spec.cluster_ref.name == meta.name:
            raise NoSource("BackupIncomplete", f"ContextBackup {name} is {phase}; name another.")
        raise NoSource("", f"The restore waits for ContextBackup {name}.")

    async def _after(self, cluster: Cluster, known: Object) -> Object:
        """`status.restore` if no restore is pending, with an event when it changes."""
        meta = cluster.metadata
        if recorded := known["data"].get(names.RESTORE):
            fields = json.loads(recorded)
            sentence = (
                f"Restored {backup_status.contents(fields)} from"
                f" {fields.get('backupName', 'the backup')}."
            )
            kind, status = "Normal", {**fields, "phase": COMPLETED, "message": sentence}
        elif cluster.spec.bootstrap.from_backup is not None:
            sentence = (
                "bootstrap.fromBackup is ignored, because the kept volumes hold a cluster. To"
                " restore, choose another name, or first delete the cluster, its volumes and"
                f" ConfigMap {names.identity(meta.name)}."
            )
            kind, status = "Warning", {"phase": SKIPPED, "message": sentence}
        else:
            return {}
        if (cluster.status.get("restore") or {}).get("phase") != status["phase"]:
            reason, about = f"Restore{status['phase']}", ("ContextCluster", meta)
            await create_event(self._kube, about, kind, reason, sentence, self._now())
        return status

    async def _discard(
        self, cluster: Cluster, job: Object, outcome: ReconcileOutcome
    ) -> ReconcileOutcome:
        meta = job["metadata"]
        if _annotation(job, names.RESTORE_INTO) is None:
            sentence = f"Job {meta['name']} already exists and is no restore; delete it."
            return _with(outcome, FAILED, sentence, "RestoreBlocked")
        await self._kube.delete("Job", cluster.metadata.namespace, meta["name"], meta["uid"])
        return _with(outcome, PENDING, "The restore starts again.")

    async def _record(self, cluster: Cluster, value: str | None) -> None:
        meta, body = cluster.metadata, {"data": {names.RESTORE: value}}
        await self._kube.patch("ConfigMap", meta.namespace, names.identity(meta.name), body)


def _with(
    outcome: ReconcileOutcome, phase: str, sentence: str, stall: str = ""
) -> ReconcileOutcome:
    outcome = replace(outcome, restore={"phase": phase, "message": sentence})
    return outcome.with_stall(stall, sentence) if stall else outcome


def _annotation(job: Object, name: str) -> str | None:
    found: str | None = (job["metadata"].get("annotations") or {}).get(name)
    return found
