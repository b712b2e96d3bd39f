"""The backlog of the archive is known while Postgres is down, survives restarts and changes of
leaders, and is reported before the disks are full."""

import re
import signal
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from context_node.cluster.nodes.status.overview import combined_archive
from context_node.control.health.cluster_view import ArchiveView
from context_node.control.health.services import CONNECTING, HEALTHY, ServiceView, combined_services
from context_node.jobs.archive.batches import Backlog
from support.api.cluster_calls import call
from support.archive.archive_calls import QUICK, append, history, metric
from support.archive.postgres import PostgresServer
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import FAST, RunningNode, run_command, running_node


def test_counting_keeps_totals_and_the_oldest_time() -> None:
    now = [1_000]
    backlog = Backlog(lambda: now[0], lambda _meta, _epoch: True)
    backlog.add("a", [b"12", b"345"])
    now[0] = 2_000
    backlog.add("b", [b"1"])
    backlog.add("a", [b"1234"])
    assert (backlog.messages, backlog.bytes, backlog.oldest_ms, list(backlog)) == (
        4,
        10,
        1_000,
        ["a", "b"],
    )
    backlog.drop("a")
    backlog.drop("never seen")
    assert (backlog.messages, backlog.bytes, backlog.oldest_ms) == (1, 1, 2_000)
    backlog.drop("b")
    assert (backlog.messages, backlog.bytes, backlog.oldest_ms) == (0, 0, None)
    # A changed configuration has a turn but no age. The next message has its own.
    backlog.add("c", ())
    assert (list(backlog), backlog.messages, backlog.oldest_ms) == (["c"], 0, None)
    now[0] = 3_000
    backlog.add("c", [b"1"])
    assert (backlog.messages, backlog.oldest_ms) == (1, 3_000)


def test_the_cluster_has_the_lag_of_all_nodes_and_the_worst_state() -> None:
    assert combined_archive([]) is None
    lags = [ArchiveView(False, 1, 5, 9.0), ArchiveView(True, 2, 50, 2.0)]
    assert combined_archive(lags) == ArchiveView(True, 3, 55, 9.0)
    refused = ServiceView(False, "login", "No.")
    nodes = {"a": {"archive": HEALTHY}, "b": {"archive": CONNECTING}, "c": {"archive": refused}}
    assert combined_services({**nodes, "d": {}}) == {"archive": refused}
    mixed = combined_services({"a": {"archive": HEALTHY}, "b": {}})["archive"]
    assert (mixed.is_healthy, mixed.cause) == (False, "not_everywhere")
    assert "not configured on b;" in mixed.reason


@pytest.mark.slow
def test_the_lag_survives_a_restart_while_postgres_is_down(
    own: PostgresServer, tmp_path: Path
) -> None:
    own.stop()
    began = time.time()
    names = [f"talk-{number}" for number in range(3)]
    with running_node(tmp_path / "data", *QUICK, CONTEXTSTORE_ARCHIVE_POSTGRES=own.dsn) as node:
        for number in range(12):
            append(node, names[number % 3], f"message {number} {'x' * 50 * number}")
        size = sum(len(line) for name in names for line in history(node, name))
        wait_until(lambda: metric(node, "archive_lag_messages") == 12, "the lag to be counted")
        assert metric(node, "archive_lag_bytes") == size
        node.send(signal.SIGKILL)
        node.wait_end()
    with running_node(tmp_path / "data", *QUICK, CONTEXTSTORE_ARCHIVE_POSTGRES=own.dsn) as node:
        wait_until(
            lambda: metric(node, "archive_lag_messages") == 12, "the lag to be counted again"
        )
        # Exact, because each context has only as many messages as are read for the estimate.
        assert metric(node, "archive_lag_bytes") == size
        age_s, passed_s = metric(node, "archive_lag_seconds"), time.time() - began
        assert 0 < passed_s - age_s < passed_s
        append(node, names[0], "one more")
        assert metric(node, "archive_lag_messages") == 13
        assert metric(node, "archive_lag_seconds") >= age_s
        own.start()
        wait_until(lambda: metric(node, "archive_lag_messages") == 0, "it to catch up", 60.0)
        assert (metric(node, "archive_lag_bytes"), metric(node, "archive_lag_seconds")) == (0, 0)


def warnings(node: RunningNode) -> int:
    return sum("more than archive_lag_warn_bytes" in line for line in node.errors)


@pytest.mark.slow
def test_a_large_backlog_is_logged_once_each_time_it_occurs(
    own: PostgresServer, tmp_path: Path
) -> None:
    with running_node(
        tmp_path / "data",
        *QUICK,
        "--archive-lag-warn-bytes",
        "1MiB",
        CONTEXTSTORE_ARCHIVE_POSTGRES=own.dsn,
    ) as node:
        for turn in (1, 2):
            own.stop(signal.SIGQUIT)
            for number in range(5):
                assert metric(node, "archive_late") == 0
                append(
                    node,
                    f"talk-{turn}",
                    *(f"{turn}.{number}.{part} {'x' * 30_000}" for part in range(8)),
                )
            wait_until(lambda: metric(node, "archive_late") == 1, "the archive to count as late")
            own.start()
            wait_until(lambda: metric(node, "archive_late") == 0, "it to catch up", 60.0)
            assert warnings(node) == turn


@pytest.mark.slow
def test_every_node_reports_its_archive_and_new_leaders_know_the_backlog(
    own: PostgresServer, tmp_path: Path
) -> None:
    secret = tmp_path / "secret"
    assert run_command("cluster", "init", str(secret)).returncode == 0
    first = free_port()
    own.stop()

    def words(name: str) -> list[str]:
        where = (
            ["--peer-port", str(first)]
            if name == "n1"
            else ["--peer-port", "0", "--join", f"127.0.0.1:{first}"]
        )
        return ["--cluster-secret-file", str(secret), "--node-name", name, *where, *FAST, *QUICK]

    with ExitStack() as stack:
        environment = {"n1": own.dsn, "n2": own.dsn, "n3": own.dsn}
        nodes = {
            name: stack.enter_context(
                running_node(
                    tmp_path / name,
                    *words(name),
                    command="serve",
                    CONTEXTSTORE_ARCHIVE_POSTGRES=dsn,
                )
            )
            for name, dsn in environment.items()
        }

        def view() -> Any:
            return call(f"{nodes['n3'].url}/v1/cluster")[1]

        def is_whole() -> bool:
            seen = view()
            return bool(
                seen["shards_healthy"] == 4
                and all(
                    sum(one["is_voter"] for one in shard["replicas"]) == 3
                    for shard in seen["shards"]
                )
            )

        wait_until(is_whole, "every shard to have three voters")
        for number in range(24):
            append(nodes["n3"], f"talk-{number % 8}", f"message {number}")
        size = sum(
            len(line) for number in range(8) for line in history(nodes["n3"], f"talk-{number}")
        )
        archive: Any = None

        def is_counted() -> bool:
            # Leaders still move, and a shard counts nowhere until its new leader has scanned it.
            nonlocal archive
            archive = view()["archive"]
            return bool(archive["lag_messages"] == 24)

        wait_until(is_counted, "the whole backlog to be reported")
        assert (archive["is_late"], archive["lag_bytes"]) == (False, size)
        assert archive["lag_s"] > 0
        wait_until(
            lambda: (
                {one["services"]["archive"]["cause"] for one in view()["nodes"]} == {"unreachable"}
            ),
            "every node to report the cause",
        )
        own_view = call(f"{nodes['n2'].url}/v1/cluster/self")[1]["services"]["archive"]
        assert own_view["cause"] == "unreachable" and "password" not in own_view["reason"]
        nodes["n1"].send(signal.SIGKILL)
        nodes["n1"].wait_end()

        def is_taken_over() -> bool:
            seen = view()
            pending = seen["archive"]
            return (
                seen["shards_leaderless"] == 0
                and pending["lag_messages"] == 24
                and pending["lag_bytes"] == size
                and pending["lag_s"] > archive["lag_s"]
            )

        wait_until(is_taken_over, "the new leaders to know the backlog")
        assert [one["archive"] for one in view()["nodes"] if one["name"] == "n1"] == [None]

        def status() -> str:
            return run_command("cluster", "status", "--url", nodes["n3"].url).stdout.decode()

        wanted = re.compile(
            r"^archive: NOT HEALTHY, 24 messages .*: Postgres cannot be reached", re.MULTILINE
        )
        wait_until(lambda: wanted.search(status()), "the status to show the backlog and the cause")
        own.start()
        wait_until(lambda: "archive: healthy, 0 messages" in status(), "it to catch up", 60.0)


@pytest.mark.slow
def test_an_outage_of_postgres_is_reported_even_without_writes(
    own: PostgresServer, tmp_path: Path
) -> None:
    with running_node(tmp_path / "data", *QUICK, CONTEXTSTORE_ARCHIVE_POSTGRES=own.dsn) as node:
        wait_until(
            lambda: metric(node, "service_healthy", service="archive") == 1,
            "the archive to be connected",
        )
        own.stop(signal.SIGQUIT)
        wait_until(
            lambda: metric(node, "service_healthy", service="archive") == 0,
            "the outage to be reported",
            30.0,
        )
        own.start()
        wait_until(
            lambda: metric(node, "service_healthy", service="archive") == 1,
            "the archive to be connected again",
            60.0,
        )
