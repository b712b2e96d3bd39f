"""Plays the Job and CronJob controllers, and the user's ContextBackups, for a test."""

import json
from typing import Any

from support.kubernetes.operator_runner import Operator

Object = dict[str, Any]


def request_backup(operator: Operator, name: str, cluster: str = "demo") -> None:
    metadata = {"name": name, "namespace": "apps"}
    spec = {"clusterRef": {"name": cluster}}
    operator.kubernetes.put({"kind": "ContextBackup", "metadata": metadata, "spec": spec})


def backup_states(operator: Operator) -> dict[str, str]:
    """`PHASE REASON` of each ContextBackup."""
    return {
        one["metadata"]["name"]: f"{status['phase']} {status['conditions'][0]['reason']}"
        for one in operator.kubernetes.all("ContextBackup")
        if (status := one.get("status"))
    }


def tick(operator: Operator, number: int, cron_job: str = "demo-backup") -> None:
    """Create the Job of a time of a schedule."""
    template = operator.kubernetes.get("CronJob", "apps", cron_job)["spec"]["jobTemplate"]
    metadata = {**template["metadata"], "name": f"{cron_job}-{number}", "namespace": "apps"}
    operator.kubernetes.put({"kind": "Job", "metadata": metadata, "spec": template["spec"]})


def active_jobs(operator: Operator) -> list[Object]:
    """The Jobs that may start a pod."""
    return [
        job
        for job in operator.kubernetes.all("Job")
        if not job["spec"].get("suspend") and job["spec"]["backoffLimit"] and "status" not in job
    ]


def variables(job: Object) -> dict[str, Any]:
    (container,) = job["spec"]["template"]["spec"]["containers"]
    return {one["name"]: one.get("value") or one.get("valueFrom") for one in container["env"]}


def add_pod(operator: Operator, state: Object, phase: str = "Running") -> Object:
    """Give the only active Job another pod, whose container is in this state."""
    (job,) = active_jobs(operator)
    meta = job["metadata"]
    labels = {
        **job["spec"]["template"]["metadata"]["labels"],
        "batch.kubernetes.io/controller-uid": meta["uid"],
        "batch.kubernetes.io/job-name": meta["name"],
    }
    name = f"{meta['name']}-x{len(operator.kubernetes.all('Pod')):03}"
    return operator.kubernetes.put(
        {
            "kind": "Pod",
            "metadata": {"name": name, "namespace": "apps", "labels": labels},
            "status": {"phase": phase, "containerStatuses": [{"name": "backup", "state": state}]},
        }
    )


def fail(operator: Operator, code: int, log: str) -> None:
    add_pod(operator, {"terminated": {"exitCode": code, "message": log}}, "Failed")


def succeed(operator: Operator, pruned: str = "", **more: int) -> None:
    """End the only active Job with a result. `pruned` is the last line of `prune`."""
    (job,) = active_jobs(operator)
    result = {
        "name": variables(job)["NAME"] or "newest",
        "started_at": operator.now().replace("Z", ".250Z"),
        "finished_at": operator.now().replace("Z", ".750Z"),
        "contexts": 2,
        "messages": 30,
        "bytes": 4096,
        "sent_bytes": 1024,
        **more,
    }
    succeed_with(operator, result, pruned)


def succeed_with(operator: Operator, result: Object, pruned: str = "") -> None:
    """End the only active Job with this JSON."""
    (job,) = active_jobs(operator)
    message = f"{json.dumps(result)}\n{pruned}"
    add_pod(operator, {"terminated": {"exitCode": 0, "message": message}}, "Succeeded")
    job["status"] = {"succeeded": 1}
