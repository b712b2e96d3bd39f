"""`contextstore archive restore` while processes are killed."""

import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.disks.filled_nodes import (
    QUICK,
    ask,
    context_ids,
    history,
    text,
    wait_archived,
)
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import COMMAND, RunningNode, clean_environment, running_node

RESTORE = ("archive", "restore", "--quiet")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RunningNode]:
    with running_node(tmp_path / "new", *QUICK) as running:
        yield running


@pytest.fixture
def big(dsn: str, tmp_path: Path) -> tuple[str, dict[str, bytes]]:
    """An archive that takes a while to restore."""
    messages = [text(f"message {number} " + "y" * 900, id=f"b{number}") for number in range(1000)]
    with running_node(tmp_path / "big", *QUICK, CONTEXTSTORE_ARCHIVE_POSTGRES=dsn) as node:
        for number in range(6):
            for _ in range(1 + number % 2):
                ask(
                    node,
                    f"/contexts/big-{number}/messages?create=true",
                    "POST",
                    {"messages": [{**one, "id": None} for one in messages]},
                )
        wait_archived(node, dsn)
        return dsn, {name: history(node, name) for name in context_ids(node)}


@pytest.mark.slow
@pytest.mark.weekly
def test_a_restore_that_is_killed_can_be_resumed(
    big: tuple[str, dict[str, bytes]], node: RunningNode
) -> None:
    dsn, before = big
    kills = 0
    for _ in range(40):
        words = [*COMMAND, *RESTORE, "--url", node.url, "--concurrency", "2", "--resume"]
        process = subprocess.Popen(
            words,
            env=clean_environment(CONTEXTSTORE_ARCHIVE_POSTGRES=dsn),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        sent = sum(len(history(node, name)) for name in context_ids(node))

        def has_moved(sent: int = sent, process: "subprocess.Popen[bytes]" = process) -> bool:
            return (
                process.poll() is not None
                or sum(len(history(node, name)) for name in context_ids(node)) > sent
            )

        wait_until(has_moved, "the restore to do something")
        if process.poll() is not None:
            output = process.communicate()[0]
            assert process.returncode == 0, output
            break
        process.kill()
        process.communicate()
        kills += 1
    assert kills >= 2
    assert {name: history(node, name) for name in context_ids(node)} == before


@pytest.mark.slow
def test_a_restore_waits_for_a_node_that_is_killed(
    big: tuple[str, dict[str, bytes]], tmp_path: Path
) -> None:
    dsn, before = big
    words = (*QUICK, "--port", str(free_port()))
    with running_node(tmp_path / "new", *words) as first:
        url = first.url
        process = subprocess.Popen(
            [*COMMAND, *RESTORE, "--url", url, "--concurrency", "2"],
            env=clean_environment(CONTEXTSTORE_ARCHIVE_POSTGRES=dsn),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        wait_until(lambda: context_ids(first) != [], "the restore to do something")
        first.send(signal.SIGKILL)
        first.wait_end()
    with running_node(tmp_path / "new", *words) as second:
        output = process.communicate(timeout=120)[0]
        assert process.returncode == 0, output
        assert {name: history(second, name) for name in context_ids(second)} == before
