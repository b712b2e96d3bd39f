"""The condition ArchiveHealthy: the nodes' reports become a reason, a sentence and an event.
Missing reports change nothing."""

from typing import Any

import pytest

from context_node.cli.cluster.text import age_text, status_text
from context_node.health.cluster_view import (
    ArchiveView,
    ClusterView,
    NodeView,
    ReplicaView,
    ShardView,
    bytes_text,
)
from context_operator.planning.archive_health import coarse_lag, to_reason
from support.kubernetes.operator_runner import Operator, Run

ARCHIVE: dict[str, Any] = {"postgres": {"secretRef": {"name": "pg", "key": "uri"}}}
KIND = "ArchiveHealthy"
SHARD = ShardView(0, False, 1, 1, 1, False, 0, [ReplicaView(1, 1, True, True, 1)])


def healthy(lag_messages: int = 0, lag_bytes: int = 0, lag_s: float = 0.0) -> ArchiveView:
    return ArchiveView(True, False, "", "", lag_messages, lag_bytes, lag_s)


def ill(
    cause: str,
    reason: str,
    lag_messages: int = 0,
    lag_bytes: int = 0,
    lag_s: float = 0.0,
    is_late: bool = False,
) -> ArchiveView:
    return ArchiveView(False, is_late, cause, reason, lag_messages, lag_bytes, lag_s)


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


def test_the_condition_exists_from_the_first_reconcile_on(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=3)
        await operator.reconcile()
        assert reported(operator) == ("Unknown", "NotConfigured")
        await operator.rest(3)
        assert reported(operator) == ("Unknown", "NotConfigured")
        assert events(operator) == []

    run(check)


def test_the_condition_follows_the_nodes_reports_and_changes_are_events(run: Run) -> None:
    async def check(operator: Operator) -> None:
        archives = operator.cluster.world.archives
        operator.wish(replicas=3, archive=ARCHIVE)
        await operator.reconcile()
        assert reported(operator) == ("Unknown", "NoResponse")
        await operator.rest(3)
        # Nodes of an older version do not report, and nodes that just started have not connected.
        archives[0] = healthy()
        archives[1] = ill("connecting", "It has not been connected yet.")
        await operator.reconcile()
        assert reported(operator) == ("Unknown", "Connecting")
        assert "demo-1, demo-2 have" in operator.condition(KIND)["message"]
        archives.update({ordinal: healthy() for ordinal in range(3)})
        await operator.reconcile()
        assert reported(operator) == ("True", "Copying")
        assert events(operator) == []
        archives[1] = ill(
            "unreachable", "Postgres cannot be reached: [Errno 111]", 3_000, 5 << 20, 70.0
        )
        await operator.reconcile()
        assert reported(operator) == ("False", "PostgresUnreachable")
        assert operator.condition(KIND)["message"].startswith(
            "demo-1: Postgres cannot be reached: [Errno 111]. Appends still work."
        )
        assert events(operator) == [("Warning", "PostgresUnreachable")]
        archives[1] = ill("login", "Postgres: password authentication failed", 3_000, 5 << 20, 70.0)
        await operator.reconcile()
        assert reported(operator) == ("False", "LoginRefused")
        # A pod that restarts counts neither as healthy nor as unhealthy.
        archives[1] = ill("connecting", "It has not been connected yet.")
        await operator.reconcile()
        archives[1] = healthy()
        await operator.reconcile()
        assert reported(operator) == ("True", "Copying")
        assert events(operator) == [("Warning", "PostgresUnreachable"), ("Normal", KIND)]
        assert operator.condition("Ready")["status"] == "True"

    run(check)


def test_a_restarted_operator_reports_the_end_of_an_earlier_failure(run: Run) -> None:
    async def check(operator: Operator) -> None:
        archives = operator.cluster.world.archives
        archives.update(
            {ordinal: ill("stopped", "Postgres: shutting down") for ordinal in range(3)}
        )
        operator.wish(replicas=3, archive=ARCHIVE)
        await operator.rest(3)
        assert reported(operator) == ("False", "PostgresStopped")
        operator.crashes_at = lambda _point: True
        operator.wish(replicas=3, archive=ARCHIVE, limits={"partsMax": 3})
        await operator.reconcile()
        operator.crashes_at = lambda _point: False
        archives.update({ordinal: healthy() for ordinal in range(3)})
        await operator.rest(3)
        assert events(operator) == [("Warning", "PostgresStopped"), ("Normal", KIND)]

    run(check)


def test_a_late_archive_is_reported_with_its_backlog(run: Run) -> None:
    async def check(operator: Operator) -> None:
        archives = operator.cluster.world.archives
        archives.update(
            {
                ordinal: ill(
                    "late", "Messages arrive faster.", 1_000_000, 1 << 30, 4_000.0, is_late=True
                )
                for ordinal in range(3)
            }
        )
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


def test_a_growing_lag_rarely_changes_the_sentence() -> None:
    sentences = {
        coarse_lag(healthy(count, 400 * count, 31 + count / 100))
        for count in range(1_000, 100_000, 100)
    }
    assert len(sentences) < 30


def test_the_command_line_shows_the_backlog_and_nodes_that_do_not_report() -> None:
    def node(number: int, archive: ArchiveView | None, is_alive: bool = True) -> NodeView:
        return NodeView(
            number,
            f"n{number}",
            "",
            "",
            "",
            is_alive,
            is_alive,
            "1",
            1,
            False,
            False,
            False,
            1,
            1,
            archive,
        )

    def line(archive: ArchiveView | None, *nodes: NodeView) -> str:
        view = ClusterView("c", 1, 0, 1, 3, 1, 1, 0, 0, list(nodes), [SHARD], archive)
        text = status_text(view, "").splitlines()
        return next(one for one in text if one.startswith("archive: "))

    assert line(None, node(1, None)) == "archive: off"
    assert (
        line(healthy(), node(1, healthy()), node(2, None, is_alive=False))
        == "archive: healthy, 0 messages (0 B) pending"
    )
    well = healthy(1_200, 3 << 20, 4.0)
    assert (
        line(well, node(1, well), node(2, None))
        == "archive: healthy, 1,200 messages (3.0 MiB) pending, the oldest for 4.0 s; "
        "no report from n2"
    )
    bad = ill("login", "Postgres: no", 5, 2048, 300.0)
    assert (
        line(bad, node(1, bad))
        == "archive: NOT HEALTHY, 5 messages (2.0 KiB) pending, the oldest for 5 min: Postgres: no"
    )
    assert "login 2.0 KiB" in status_text(
        ClusterView("c", 1, 0, 1, 3, 1, 1, 0, 0, [node(1, bad)], [SHARD], bad), ""
    )


@pytest.mark.parametrize(
    ("cause", "reason"),
    [
        ("login", "LoginRefused"),
        ("too_many_connections", "TooManyConnections"),
        ("a new word", "Unknown"),
        ("", "Unknown"),
    ],
)
def test_reasons_have_the_form_that_kubernetes_requires(cause: str, reason: str) -> None:
    assert to_reason(cause) == reason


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
