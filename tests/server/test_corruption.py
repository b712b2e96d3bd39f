"""A single node with damaged files responds correctly, or says what to do (H7)."""

import random
import signal
from contextlib import closing
from pathlib import Path

import httpx
import pytest

from context_node.storage.databases.state_store import StateStore
from support.disks.damage import change_text
from support.disks.stored_text import packed_rows
from support.fault_runs.corruption_run import damage_nodes
from support.machine.effort import EFFORT
from support.nodes.in_process import run
from support.nodes.processes import RunningNode, run_command, running_node

LONG = random.Random(1).randbytes(10_000).hex()
"""Its end has a page of its own, even compressed."""


def say(node: RunningNode, chat: str, text: str) -> None:
    url = f"{node.url}/v1/contexts/{chat}/messages?create=true"
    httpx.post(
        url, json={"message": {"role": "user", "content": text}}, timeout=30
    ).raise_for_status()


def get(node: RunningNode, path: str) -> httpx.Response:
    return httpx.get(node.url + path, timeout=30)


def texts(node: RunningNode, chat: str) -> list[str]:
    page = get(node, f"/v1/contexts/{chat}/messages").json()
    return [message["parts"][0]["text"] for message in page["messages"]]


@pytest.mark.slow
def test_h7_a_wrong_bit_fails_its_requests_and_the_rest_can_be_salvaged(tmp_path: Path) -> None:
    data, rescued = tmp_path / "data", str(tmp_path / "rescued")
    salvage = ("backup", "create", rescued, "--from-data-dir", str(data))
    with running_node(data, "--shards", "1") as node:
        say(node, "other", "Hello")
        for text in ("before", LONG, "after"):
            say(node, "chat", text)
        node.stop()
    with closing(StateStore(str(next(data.glob("state/00000-*.db"))), 0)) as store:
        end = max(packed_rows(store), key=len)[-8:]
    file = change_text(data, "state/*.db", end, bytes([end[0] ^ 1]) + end[1:])
    with running_node(data, "--shards", "1") as node:
        for route in ("messages", "context", "context?format=openai", "export"):
            response = get(node, f"/v1/contexts/chat/{route}")
            assert response.status_code == 503 and "data-is-corrupt" in response.text, route
            assert str(data) not in response.text
        assert texts(node, "other") == ["Hello"]
        assert "is corrupt" in get(node, "/v1/cluster").json()["headline"]
        assert "contextstore_corruptions_total 1" in get(node, "/metrics").text
        assert b"Stop it first" in run_command(*salvage).stderr
        assert node.stop() == 0
    assert any(f"{file.name} is corrupt" in line for line in node.errors)

    before = {path: path.read_bytes() for path in data.rglob("*.db*")}
    done = run_command(*salvage)
    assert done.returncode == 0 and b"chat has lost 1 of the messages" in done.stderr, done.stderr
    assert {path: path.read_bytes() for path in data.rglob("*.db*")} == before
    assert b"chat has lost 1" in run_command("backup", "list", rescued).stdout
    with running_node(tmp_path / "new", "--shards", "1") as node:
        restored = run_command("backup", "restore", rescued, "--url", node.url)
        assert restored.returncode == 0 and b"chat has lost 1" in restored.stderr, restored.stderr
        assert texts(node, "chat") == ["before", "[This message was lost.]", "after"]
        assert texts(node, "other") == ["Hello"]


def test_h7_a_node_whose_log_has_lost_a_message_does_not_start(tmp_path: Path) -> None:
    with running_node(tmp_path, "--shards", "1") as node:
        say(node, "chat", "Pay 100 euros")
        node.stop(signal.SIGKILL)
    change_text(tmp_path, "log.db-wal", b"Pay 100", b"Pay 900")
    for _ in range(2):
        done = run_command("dev", "--port", "0", "--shards", "1", "--data-dir", str(tmp_path))
        assert done.returncode == 2
        assert b"log.db is corrupt" in done.stderr and b"--from-data-dir" in done.stderr
    change_text(tmp_path, "log.db-wal", b"Pay 900", b"Pay 100")
    with running_node(tmp_path, "--shards", "1") as node:
        assert texts(node, "chat") == ["Pay 100 euros"], "the refused starts destroyed nothing"


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.generated
def test_h7_random_damage_gives_a_right_response_or_a_clear_error(tmp_path: Path) -> None:
    async def check() -> None:
        outcomes = await damage_nodes(tmp_path, int(300 * EFFORT), 1, lambda: None)
        assert any(outcome != "harmless" for _, outcome in outcomes)

    run(check(), 1_000)
