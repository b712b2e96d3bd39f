"""Upgrades from real builds of earlier releases, which share no accidental change with this one."""

import asyncio
import shutil
import signal
import sys
from pathlib import Path
from typing import Any

import pytest

from support.api.cluster_calls import send
from support.clients.typescript_client import build_client
from support.fault_runs.machines import logs_on_error
from support.fault_runs.upgrade_run import UpgradeRun
from support.machine.missing import skip_outside_ci
from support.nodes.processes import running_process
from support.releases.builds import PREVIOUS, python_of

pytestmark = [pytest.mark.slow, pytest.mark.full, pytest.mark.crash, pytest.mark.timeout(2400)]


def test_s4_the_previous_release_rolls_to_this_one_under_load(tmp_path: Path) -> None:
    if missing := build_client():
        skip_outside_ci(missing)
    run = UpgradeRun(tmp_path, python_of(PREVIOUS))

    with logs_on_error(tmp_path):
        report = asyncio.run(run.upgrade())

    assert report.is_clean, [str(violation) for violation in report.violations[:20]]
    appends = report.acknowledged, run.typescript.report.acknowledged
    assert min(appends) > 100
    assert len(run.answers) == 6
    print(
        f"appends from Python and TypeScript: {appends}, the slowest in {run.slowest_s:.1f} s;"
        f" {report.compared} equal comparisons of replicas; windows: {dict(run.windows)};"
        f" streamed answers: {dict(run.answers)}"
    )


@pytest.mark.parametrize("release", ["0.2", PREVIOUS])
def test_h1_a_power_cut_before_an_upgrade_loses_nothing(release: str, tmp_path: Path) -> None:
    data = tmp_path / "data"
    words = ["-m", "context_node", "dev", "--port", "0", "--shards", "2", "--data-dir", str(data)]
    old, new = [python_of(release), *words], [sys.executable, *words]
    with running_process(old) as node:
        assert node.stop() == 0
    synced = shutil.copytree(data / "state", tmp_path / "synced")
    with running_process(old) as node:
        converse(f"{node.url}/v1/contexts/chat")
        before = history_and_windows(f"{node.url}/v1/contexts/chat")
        node.stop(signal.SIGKILL)
    # Only the log is synced at each write, so the states may lose all since their checkpoint.
    shutil.rmtree(data / "state")
    synced.rename(data / "state")

    if release != PREVIOUS:
        with running_process(new, ready=False) as refusing:
            assert refusing.wait_end() == 2
            assert f"Start {PREVIOUS} on this directory first" in "".join(refusing.errors)
        with running_process([python_of(PREVIOUS), *words]) as node:
            assert node.stop() == 0

    with running_process(new) as node:
        assert history_and_windows(f"{node.url}/v1/contexts/chat") == before


def converse(chat: str) -> None:
    """Append 44 messages with pauses. Four of them begin a branch."""
    send(chat, "PUT", {"token_budget": 1_000})
    for seq in range(1, 45):
        message = {
            "role": "user" if seq % 2 else "assistant",
            "content": f"Message {seq}. " * (5 + seq % 7 * 6),
            "inserted_at": f"2026-01-01T{seq // 5:02}:00:00Z",
        }
        parent = {"parent": seq - 3} if seq % 10 == 0 else {}
        send(f"{chat}/messages", "POST", {"message": message, **parent})


def history_and_windows(chat: str) -> list[Any]:
    history = send(f"{chat}/messages?branch=all")["messages"]
    assert len(history) == 44
    versions = range(1, send(chat)["version"] + 1)
    return [history, *(send(f"{chat}/context?at_version={at}")["messages"] for at in versions)]
