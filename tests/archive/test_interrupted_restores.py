"""`contextstore archive restore` while processes are killed."""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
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

RESTORE = ("archive", "restore", "--quiet", "--concurrency", "2")
DEADLINE_S = 120


@contextmanager
def restoring(node: RunningNode, dsn: str, *options: str) -> Iterator[subprocess.Popen[bytes]]:
    """Start a restore, and kill it at the end of the block."""
    with subprocess.Popen(
        [*COMMAND, *RESTORE, "--url", node.url, *options],
        env=clean_environment(CONTEXTSTORE_ARCHIVE_POSTGRES=dsn),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_for_progress(node: RunningNode, restore: subprocess.Popen[bytes]) -> None:
    """Wait until the node has more messages than now, or the restore has ended."""

    def messages() -> int:
        return sum(one["last_seq"] for one in ask(node, "/contexts?status=any")["contexts"])

    before = messages()
    wait_until(
        lambda: restore.poll() is not None or messages() > before,
        "the restore to do something",
        DEADLINE_S,
        every_s=0.02,
    )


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
@pytest.mark.full
def test_a_restore_that_is_killed_can_be_resumed(
    big: tuple[str, dict[str, bytes]], node: RunningNode
) -> None:
    dsn, before = big
    kills = 0
    while True:
        with restoring(node, dsn, "--resume") as process:
            wait_for_progress(node, process)
            if process.poll() is not None:
                assert process.returncode == 0, process.communicate()[0]
                break
        kills += 1
    assert kills >= 2
    assert {name: history(node, name) for name in context_ids(node)} == before


@pytest.mark.slow
@pytest.mark.full
def test_a_restore_waits_for_a_node_that_is_killed(
    big: tuple[str, dict[str, bytes]], tmp_path: Path
) -> None:
    dsn, before = big
    words = (*QUICK, "--port", str(free_port()))
    with running_node(tmp_path / "new", *words) as first, restoring(first, dsn) as process:
        wait_for_progress(first, process)
        first.send(signal.SIGKILL)
        first.wait_end()
        with running_node(tmp_path / "new", *words) as second:
            output = process.communicate(timeout=DEADLINE_S)[0]
            assert process.returncode == 0, output
            assert {name: history(second, name) for name in context_ids(second)} == before
