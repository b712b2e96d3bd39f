"""The conditions of outside services: the nodes' reports become a reason, a sentence and an event.
Missing reports change nothing."""

from typing import Any

import pytest

from context_node.cli.cluster.text import age_text, status_text
from context_node.control.health.cluster_view import (
    ArchiveView,
    ClusterView,
    NodeView,
    ReplicaView,
    ShardView,
    bytes_text,
)
from context_node.control.health.services import CONNECTING, HEALTHY, OutsideService, ServiceView
from context_operator.planning.service_health import coarse_lag, to_reason
from support.kubernetes.operator_runner import Operator, Run

ARCHIVE: dict[str, Any] = {"postgres": {"secretRef": {"name": "pg", "key": "uri"}}}
KIND = "ArchiveHealthy"
SHARD = ShardView(0, False, 1, 1, 1, False, 0, [ReplicaView(1, 1, True, True, 1)])


def report(operator: Operator, service: str, view: ServiceView, *ordinals: int) -> None:
    """Let these nodes, or all three, report a service."""
    for ordinal in ordinals or range(3):
        operator.cluster.world.services.setdefault(ordinal, {})[service] = view


def reported(operator: Operator) -> tuple[str, str]:
    found = operator.condition(KIND)
    return found["status"], found["reason"]


def events(operator: Operator) -> list[tuple[str, str]]:
    """The events about the archive as (type, reason), in order."""
    found = [one for one in operator.kubernetes.all("Event") if "Postgres" in one["message"]]
    return [
        (one["type"], one["reason"])
        for one in sorted(found, key=lambda one: str(one["firstTimestamp"]))
    ]


@pytest.mark.slow
def test_the_condition_exists_from_the_first_reconcile_on(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=3)
        await operator.reconcile()
        assert reported(operator) == ("Unknown", "NotConfigured")
        await operator.rest(3)
        assert reported(operator) == ("Unknown", "NotConfigured")
        assert events(operator) == []

    run(check)


@pytest.mark.slow
def test_the_condition_follows_the_nodes_reports_and_changes_are_events(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.give_secret("pg", "uri")
        operator.wish(replicas=3, archive=ARCHIVE)
        await operator.reconcile()
        assert reported(operator) == ("Unknown", "NoResponse")
        await operator.rest(3)
        # Nodes of an older version do not report, and nodes that just started have not connected.
        report(operator, "archive", HEALTHY, 0)
        report(operator, "archive", CONNECTING, 1)
        await operator.reconcile()
        assert reported(operator) == ("Unknown", "Connecting")
        assert "demo-1, demo-2 have" in operator.condition(KIND)["message"]
        report(operator, "archive", HEALTHY)
        await operator.reconcile()
        assert reported(operator) == ("True", "Copying")
        assert events(operator) == []
        unreachable = ServiceView(False, "unreachable", "Postgres cannot be reached: [Errno 111]")
        report(operator, "archive", unreachable, 1)
        await operator.reconcile()
        assert reported(operator) == ("False", "PostgresUnreachable")
        assert operator.condition(KIND)["message"].startswith(
            "demo-1: Postgres cannot be reached: [Errno 111]. Appends still work"
        )
        assert events(operator) == [("Warning", "PostgresUnreachable")]
        report(operator, "archive", ServiceView(False, "login", "Postgres: no"), 1)
        await operator.reconcile()
        assert reported(operator) == ("False", "LoginRefused")
        # A pod that restarts counts neither as healthy nor as unhealthy.
        report(operator, "archive", CONNECTING, 1)
        await operator.reconcile()
        report(operator, "archive", HEALTHY, 1)
        await operator.reconcile()
        assert reported(operator) == ("True", "Copying")
        assert events(operator) == [("Warning", "PostgresUnreachable"), ("Normal", KIND)]
        assert operator.condition("Ready")["status"] == "True"

    run(check)


@pytest.mark.slow
def test_a_restarted_operator_reports_the_end_of_an_earlier_failure(run: Run) -> None:
    async def check(operator: Operator) -> None:
        report(operator, "archive", ServiceView(False, "stopped", "Postgres: shutting down"))
        operator.give_secret("pg", "uri")
        operator.wish(replicas=3, archive=ARCHIVE)
        await operator.rest(3)
        assert reported(operator) == ("False", "PostgresStopped")
        operator.crashes_at = lambda _point: True
        operator.give_secret("pg", "uri")
        operator.wish(replicas=3, archive=ARCHIVE, limits={"partsMax": 3})
        await operator.reconcile()
        operator.crashes_at = lambda _point: False
        report(operator, "archive", HEALTHY)
        await operator.rest(3)
        assert events(operator) == [("Warning", "PostgresStopped"), ("Normal", KIND)]

    run(check)


@pytest.mark.slow
def test_a_late_archive_is_reported_with_its_backlog(run: Run) -> None:
    async def check(operator: Operator) -> None:
        report(operator, "archive", ServiceView(False, "late", "Messages arrive faster."))
        lag = ArchiveView(True, 1_000_000, 1 << 30, 4_000.0)
        operator.cluster.world.archives.update(dict.fromkeys(range(3), lag))
        operator.give_secret("pg", "uri")
        operator.wish(replicas=3, archive=ARCHIVE)
        await operator.rest(3)
        assert reported(operator) == ("False", "LagHigh")
        message = operator.condition(KIND)["message"]
        assert (
            "About 2,097,152 messages (2.0 GiB) are pending, the oldest for more than an hour."
            in message
        )
        assert "fills the nodes' disks" in message

    run(check)


@pytest.mark.slow
@pytest.mark.parametrize("service", ["files", "embeddings", "summaries"])
def test_each_service_has_a_condition_and_events_and_the_bucket_degrades_the_cluster(
    run: Run, service: str
) -> None:
    async def check(operator: Operator) -> None:
        kind = f"{service.capitalize()}Healthy"
        report(operator, service, HEALTHY)
        operator.wish(
            replicas=3,
            files={"objectStorage": {"url": "s3://files"}},
            embeddings={"endpoint": "http://model", "model": "m"},
        )
        await operator.rest(3)
        assert operator.condition(kind)["status"] == "True"
        report(operator, service, ServiceView(False, "login", "No."), 2)
        await operator.reconcile()
        assert operator.condition(kind)["reason"] == "LoginRefused"
        assert operator.condition("Degraded")["status"] == str(service == "files")
        report(operator, service, HEALTHY)
        await operator.reconcile()
        assert operator.condition("Ready")["status"] == "True"
        reasons = [one["reason"] for one in operator.kubernetes.all("Event")]
        assert reasons.count("LoginRefused") == reasons.count(kind) == 1

    run(check)


def test_a_growing_lag_rarely_changes_the_sentence() -> None:
    sentences = {
        coarse_lag(ArchiveView(False, count, 400 * count, 31 + count / 100))
        for count in range(1_000, 100_000, 100)
    }
    assert len(sentences) < 30


def test_the_command_line_shows_each_service_and_the_backlog() -> None:
    def text(archive: ArchiveView | None, /, **services: ServiceView) -> str:
        node = NodeView(
            *(1, "n1", "", "", "", True, True, "1", 1, False, False, False, 1, 1, archive),
            services=services,
        )
        view = ClusterView("c", 1, 0, 1, 3, 1, 1, 0, 0, [node], [SHARD], archive, services=services)
        return status_text(view, "")

    assert "\narchive: off\nembeddings: off\nsummaries: healthy\n" in text(None, summaries=HEALTHY)
    well = text(ArchiveView(False, 1_200, 3 << 20, 4.0), archive=HEALTHY)
    assert "\narchive: healthy, 1,200 messages (3.0 MiB) pending, the oldest for 4.0 s\n" in well
    refused = ServiceView(False, "login", "No.")
    bad = text(ArchiveView(False, 5, 2048, 300.0), archive=refused, files=refused)
    assert "archive: NOT HEALTHY, 5 messages (2.0 KiB) pending, the oldest for 5 min: No." in bad
    assert "\nfiles: NOT HEALTHY: No.\n" in bad and "login 2.0 KiB" in bad


@pytest.mark.parametrize(
    ("cause", "reason"),
    [
        ("login", "LoginRefused"),
        ("too_many_connections", "TooManyConnections"),
        ("a new word", "Unknown"),
        ("", "Copying"),
    ],
)
def test_reasons_have_the_form_that_kubernetes_requires(cause: str, reason: str) -> None:
    assert to_reason(OutsideService.ARCHIVE, cause) == reason


def test_sizes_and_ages_are_short() -> None:
    assert [bytes_text(size) for size in (0, 1023, 1536, 20 << 20, 5 << 40)] == [
        "0 B",
        "1023 B",
        "1.5 KiB",
        "20 MiB",
        "5.0 TiB",
    ]
    assert [age_text(age) for age in (0.25, 60, 600, 7200 * 5, 86400 * 3)] == [
        "0.2 s",
        "60 s",
        "10 min",
        "10 h",
        "3 days",
    ]
