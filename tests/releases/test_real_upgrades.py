"""Upgrades from real builds of earlier releases, which share no accidental change with this one."""

import asyncio
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from support.api.cluster_calls import send
from support.archive.postgres import postgres_server
from support.clients.typescript_client import build_client
from support.fault_runs.machines import logs_on_error
from support.fault_runs.upgrade_run import UpgradeRun
from support.machine.missing import skip_outside_ci
from support.nodes.processes import run_command, running_node, running_process
from support.releases.builds import PREVIOUS, python_of, source_of
from support.releases.frozen import Release, assert_reads, files_in, read

pytestmark = [pytest.mark.slow, pytest.mark.full, pytest.mark.crash, pytest.mark.timeout(2400)]


def test_s4_the_previous_release_rolls_to_this_one_under_load(tmp_path: Path) -> None:
    """The cluster begins as 0.3, so its volumes have records and log entries of that release."""
    if missing := build_client():
        skip_outside_ci(missing)
    run = UpgradeRun(tmp_path, python_of(PREVIOUS), first_python=python_of("0.3"))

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


@pytest.mark.parametrize("release", ["0.3", PREVIOUS])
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
        assert_refused(new, data)
        # Another power cut, before the previous release has stored what it applied.
        unsynced = shutil.copytree(data / "state", tmp_path / "unsynced")
        with running_process([python_of(PREVIOUS), *words]) as node:
            node.stop(signal.SIGKILL)
        shutil.rmtree(data / "state")
        unsynced.rename(data / "state")
        assert_refused(new, data)
        with running_process([python_of(PREVIOUS), *words]) as node:
            assert node.stop() == 0

    with running_process(new) as node:
        assert history_and_windows(f"{node.url}/v1/contexts/chat") == before


@pytest.mark.parametrize("name", ["0.2", "0.3"])
def test_b5_b6_older_data_is_refused_untouched_and_works_after_the_previous_release(
    name: str, tmp_path: Path
) -> None:
    release = Release(source_of(PREVIOUS) / "tests/releases" / name)
    data, backup = release.unpack("data", tmp_path), release.unpack("backup", tmp_path)
    words = ["-m", "context_node", "dev", "--port", "0", "--shards", "2", "--data-dir", str(data)]
    backed_up = files_in(backup)

    assert_refused([sys.executable, *words], data)
    with running_node(tmp_path / "empty") as node:
        restored = run_command("backup", "restore", str(backup), "--url", node.url)
        assert send(f"{node.url}/v1/contexts")["contexts"] == []
    assert f"Go through release {PREVIOUS}" in restored.stderr.decode()
    assert run_command("backup", "prune", str(backup), "--keep-last", "1").returncode == 0
    assert files_in(backup) == backed_up

    with postgres_server() as postgres:
        release.load_archive(postgres.dsn)
        archive = {"CONTEXTSTORE_ARCHIVE_POSTGRES": postgres.dsn}
        verified = run_command("archive", "verify", **archive)
        # The archives of 0.3 and 0.4 are alike.
        assert (f"go through release {PREVIOUS}" in verified.stderr.decode()) == (name == "0.2")
        with running_process([python_of(PREVIOUS), *words], cwd=None, **archive) as node:
            before = {path: read(node.url, path) for path in release.json("reads")}
            # The destination of the old backups gets a new one.
            creation = "-m", "context_node", "backup", "create", str(backup), "--url", node.url
            subprocess.run([python_of(PREVIOUS), *creation], check=True)
            assert node.stop() == 0

        with running_process([sys.executable, *words], cwd=None, **archive) as node:
            assert_reads(node.url, before)
            assert run_command("archive", "verify", "--url", node.url, **archive).returncode == 0

    with running_node(tmp_path / "restored") as node:
        assert run_command("backup", "restore", str(backup), "--url", node.url).returncode == 0
        assert_reads(node.url, {path: before[path] for path in release.restored_reads()})


APPROVING_APP = """
import sys
from contextstore import Store

CALL = {"id": "c", "type": "function", "function": {"name": "pay", "arguments": "{}"}}

def ask(window):
    last = window.messages[-1]
    if last["role"] == "tool":
        return last["content"]
    return {"role": "assistant", "tool_calls": [CALL]}

chat = Store(sys.argv[1]).context("chat")
paused = chat.respond({"id": "q", "role": "user", "content": "Pay."}, ask).result()
approved = chat.respond("q", ask, run_tool=lambda call: "Paid.").result()
print(paused.ending, approved.text, end="")
"""


def test_h11_an_approval_by_the_previous_releases_client_keeps_working(tmp_path: Path) -> None:
    with running_node(tmp_path) as node:
        said = subprocess.check_output([python_of(PREVIOUS), "-c", APPROVING_APP, node.url])
    assert said == b"None Paid."


def assert_refused(words: list[str], data: Path) -> None:
    before = files_in(data)
    with running_process(words, ready=False) as refusing:
        assert refusing.wait_end() == 2
        assert f"Go through release {PREVIOUS}" in "".join(refusing.errors)
    assert files_in(data) == before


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
