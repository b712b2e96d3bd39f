"""The scripts of the Jobs, with real nodes: the operator understands what the commands print."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from context_node.jobs.backup.catalog import survey
from context_node.jobs.backup.destination import open_destination
from context_operator.planning import backup_status, job_state
from context_operator.resources import backup_jobs
from context_operator.resources.spec import parse_cluster
from support.files.corrupt_files import node_with_corrupt_file
from support.nodes.processes import clean_environment, running_node

NOW = "2030-01-01T00:00:00Z"


def run_job(spec: dict[str, Any], folder: Path, url: str) -> job_state.JobState:
    """Run a Job's container as kubelet does, with its paths below `folder`."""
    (container,) = spec["template"]["spec"]["containers"]
    message = folder / "termination-log"
    command = [
        word.replace("/tmp/", f"{folder}/").replace("/dev/termination-log", str(message))
        for word in container["command"]
    ]
    given = {one["name"]: one["value"] for one in container["env"] if "value" in one}
    given["DESTINATION"] = f"{folder}{given['DESTINATION']}"
    given["CONTEXTSTORE_URL"] = url
    given["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        command, env=clean_environment(**given), capture_output=True, text=True, timeout=120
    )
    end = {"exitCode": done.returncode, "message": message.read_text() or done.stderr}
    statuses = [{"name": container["name"], "state": {"terminated": end}}]
    pod = {"metadata": {"creationTimestamp": NOW}, "status": {"containerStatuses": statuses}}
    return job_state.job_state({"metadata": {"name": "job"}}, [pod], NOW)


@pytest.mark.slow
@pytest.mark.full
def test_a_job_backs_up_prunes_and_restores_and_may_be_repeated(tmp_path: Path) -> None:
    destination = {"persistentVolumeClaim": {"claimName": "backups"}}
    spec = {"backup": {"destination": destination, "retention": {"keepLast": 1}}}
    cluster = parse_cluster({"metadata": {"name": "demo", "namespace": "apps"}, "spec": spec})
    wished = cluster.spec.backup
    assert wished is not None
    with running_node(tmp_path / "data", "--shards=2") as node:

        def backup(name: str, cluster_id: str = "another") -> job_state.JobState:
            job = backup_jobs.backup(
                cluster, wished, name, "image", cluster_id, "site", is_tls=False, assigns_user=False
            )
            return run_job(job, tmp_path, node.url)

        def restore(name: str) -> job_state.JobState:
            job = backup_jobs.restore(
                cluster, wished.destination, name, "image", "site", assigns_user=False
            )
            return run_job(job, tmp_path, node.url)

        first = backup("a")
        assert isinstance(first, job_state.Succeeded) and not first.prune_error
        assert backup_status.stored_fields(first.result)["backupName"] == "a"
        assert backup("a") == first
        assert backup("b").removed == (), "the retention of another cluster"
        entries = asyncio.run(
            survey(open_destination(f"{tmp_path}{backup_jobs.FOLDER}", {}))
        ).entries
        second = backup("b", entries[0].manifest.cluster_id)
        assert isinstance(second, job_state.Succeeded) and second.removed == ("a",)
        missing = restore("a")
        assert isinstance(missing, job_state.Failed) and "has no backup a" in missing.cause
        more = {"source": "backup", "recovered_until": second.result["started_at"]}
        assert restore("") == job_state.Succeeded(second.result | more)


@pytest.mark.slow
@pytest.mark.full
def test_a_job_whose_backup_lacks_a_corrupt_file_succeeds_and_says_so(tmp_path: Path) -> None:
    spec = {"backup": {"destination": {"persistentVolumeClaim": {"claimName": "backups"}}}}
    cluster = parse_cluster({"metadata": {"name": "demo", "namespace": "apps"}, "spec": spec})
    assert cluster.spec.backup is not None
    job = backup_jobs.backup(
        cluster, cluster.spec.backup, "a", "image", "id", "site", is_tls=False, assigns_user=False
    )
    with node_with_corrupt_file(tmp_path) as (node, _):
        state = run_job(job, tmp_path, node.url)

    assert isinstance(state, job_state.Succeeded) and state.result["corrupt_files"] == 1
