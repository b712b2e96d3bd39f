"""What a real node says about an archive or a policy reaches the status of the resource."""

from datetime import datetime, timedelta
from pathlib import Path

import msgspec
import pytest

from context_node.control.health.cluster_view import ClusterView
from context_node.control.health.services import ServiceView
from support.api.cluster_calls import send
from support.archive.postgres import postgres_server
from support.kubernetes.operator_runner import Operator, Run
from support.machine.waiting import wait_until
from support.nodes.in_process import served
from support.nodes.processes import running_node


def archive_report(data_dir: Path, uri_file: Path) -> ServiceView:
    """What the node of a new cluster reports once it has connected to the archive."""
    with running_node(data_dir, "--shards=1", f"--archive-postgres-file={uri_file}") as node:

        def report() -> ServiceView:
            view = msgspec.convert(send(f"{node.url}/v1/cluster"), ClusterView)
            return view.nodes[0].services["archive"]

        wait_until(lambda: report().is_healthy or report().is_failing, "a connection", every_s=0.1)
        return report()


@pytest.mark.slow
@pytest.mark.full
def test_a_new_cluster_on_an_old_archive_is_told_how_to_restore(run: Run, tmp_path: Path) -> None:
    with postgres_server() as postgres:
        (uri_file := tmp_path / "uri").write_text(postgres.dsn)
        assert archive_report(tmp_path / "old", uri_file).is_healthy
        report = archive_report(tmp_path / "new", uri_file)

    async def check(operator: Operator) -> None:
        operator.give_secret("pg", "uri")
        operator.wish(replicas=1, archive={"postgres": {"secretRef": {"name": "pg"}}})
        await operator.rest(1)
        operator.cluster.world.services[0] = {"archive": report}
        await operator.reconcile()
        found = operator.condition("ArchiveHealthy")
        assert (found["status"], found["reason"]) == ("False", "ForeignArchive")
        assert "`contextstore archive restore`" in found["message"]
        assert "archive.md#restore" in found["message"]

    run(check)


def test_a_policy_says_when_its_retention_begins_until_it_has(run: Run, tmp_path: Path) -> None:
    async def check(operator: Operator) -> None:
        async def message() -> str:
            operator.reconciler.policies_changed()
            await operator.reconcile()
            found = operator.kubernetes.get("ContextPolicy", "apps", "p")["status"]["conditions"]
            return str(next(one["message"] for one in found if one["type"] == "Ready"))

        operator.wish(replicas=1)
        await operator.rest(1)
        settings = {"strategy": "auto", "retention": "30d"}
        meta, spec = (
            {"name": "p", "namespace": "apps"},
            {"clusterRef": {"name": "demo"}, **settings},
        )
        operator.kubernetes.put({"kind": "ContextPolicy", "metadata": meta, "spec": spec})
        assert "purge" not in await message()  # Nodes of 0.2 give no date.

        async with served(tmp_path, shards=1) as node:
            node.clock.now_ms = int(datetime.fromisoformat(operator.now()).timestamp() * 1000)
            response = await node.ask("PUT", "/policies/p", settings)
        operator.cluster.policies["p"] = response | operator.cluster.policies["p"]
        assert "begins to purge older chats at 2030-01-02T00:" in await message()

        operator.seconds += timedelta(days=1).total_seconds()
        assert "purge" not in await message()

    run(check)
