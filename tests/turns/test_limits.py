"""What a turn may cost, and what it leaves behind after an erasure or a restore."""

from pathlib import Path
from typing import Any

import httpx
import pytest

from context_node.base.security.api_keys import create_key
from context_node.service.answers.live import drafts
from contextstore import Store
from contextstore.events import DeletedEvent
from support.machine.waiting import until, wait_until
from support.nodes.in_process import served
from support.nodes.processes import run_command, running_node

QUESTION = {"id": "q", "role": "user", "content": "Oslo?"}


def slow_client(url: str, key: str) -> httpx.Client:
    return httpx.Client(base_url=f"{url}/v1", headers={"Authorization": f"Bearer {key}"})


@pytest.mark.slow
def test_a_key_pays_for_the_saves_and_the_made_up_tokens_of_its_reports(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    saver, guesser = (create_key(keys, name, requests_per_second=1).plain for name in "ab")
    parts = [{"type": "text", "text": "word " * 60_000}] * 2
    answer = {"id": "a", "role": "assistant", "parts": parts}

    with running_node(tmp_path / "data", "--shards", "1", "--api-keys-file", str(keys)) as node:
        with slow_client(node.url, saver) as http:
            begin = {"message": QUESTION, "token": "t", "answer": answer}
            http.post("/contexts/c/turns?create=true", json=begin).raise_for_status()
            states = []
            for letter in range(100):
                turn = {"context_id": "c", "token": "t", "text": "x", "part": letter % 2}
                states += http.post("/live", json={"turns": [turn]}).json()["turns"]
        with slow_client(node.url, guesser) as http:
            turns = [{"context_id": "c", "token": f"made-up-{at}"} for at in range(100)]
            statuses = [http.post("/live", json={"turns": turns}).status_code for _ in range(99)]

    # Each letter after the first makes the node save 600 kB.
    assert len([each for each in states if each["state"] == "running"]) < 10
    assert states[-1]["error"]["error"] == "rate_limited"
    assert statuses.count(200) < 5 and statuses[-1] == 429


async def test_a_slow_writer_gets_its_turn_back_in_one_entry_with_its_text(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(drafts, "TICK_S", 0.01)

    async with served(tmp_path, shards=1) as one:
        await one.ask("POST", "/contexts/c/turns?create=true", {"message": QUESTION, "token": "t"})
        turn = {"context_id": "c", "token": "t"}
        await one.ask("POST", "/live", {"turns": [{**turn, "text": "Cold"}]})
        replica = one.node.engine.replicas[0]
        await until(lambda: replica.context("c").meta.turn.state == "abandoned", "the verdict")
        monkeypatch.setattr(drafts, "TICK_S", 60)
        index = replica.applied_index

        (status,) = (await one.ask("POST", "/live", {"turns": [turn]}))["turns"]

        assert (status["state"], status["length"]) == ("running", 4)
        assert replica.applied_index == index + 1


async def test_h11_a_retry_runs_the_call_that_had_not_started_and_keeps_its_approval(
    tmp_path: Path,
) -> None:
    calls = [{"type": "tool_call", "tool_call_id": id, "name": "pay", "input": {}} for id in "ab"]

    async def begin(token: str, **body: Any) -> Any:
        fields = {"token": token, "hold_calls": True, "retry": True, **body}
        return await one.ask("POST", "/contexts/c/turns?create=true", fields)

    async def write(token: str, **body: Any) -> Any:
        return await one.ask("POST", f"/contexts/c/turns/{token}/messages", body)

    async with served(tmp_path) as one:
        await begin("first", message=QUESTION)
        await write("first", messages=[{"role": "assistant", "parts": calls}], pause=["a", "b"])
        half = await begin("half", decisions=[{"call_id": "a", "approved": True}])
        assert (half["state"], "token" in half) == ("paused", False)
        await begin("second", decisions=[{"call_id": "b", "approved": True}])
        await write("second", start=["a"])
        await write("second", ending="abandoned")

        retried = await begin("third", question="q")

        assert retried["calls"] == [{"id": "b", "name": "pay", "arguments": {}, "approved": True}]
        again = await one.api.call("POST", "/v1/contexts/c/turns/third/messages", {"start": ["a"]})
        assert again.status == 422


@pytest.mark.slow
def test_h9_a_turn_that_was_running_at_its_backup_ends_after_the_restore(tmp_path: Path) -> None:
    backup = str(tmp_path / "backup")
    with running_node(tmp_path / "old") as old, running_node(tmp_path / "new") as node:
        for id in "abc":
            url = f"{old.url}/v1/contexts/{id}/turns?create=true"
            httpx.post(url, json={"message": QUESTION}).raise_for_status()
        assert run_command("backup", "create", backup, "--url", old.url).returncode == 0

        assert run_command("backup", "restore", backup, "--url", node.url).returncode == 0

        def listed(state: str) -> list[Any]:
            return list(httpx.get(f"{node.url}/v1/contexts?turn={state}").json()["contexts"])

        wait_until(lambda: len(listed("abandoned")) == 3, "the turns to be given up", 40)
        assert listed("running") == []


def test_s6_a_tab_that_reconnects_gets_nothing_of_the_next_owner_of_its_id(tmp_path: Path) -> None:
    with running_node(tmp_path, "--shards", "1") as node, Store(node.url) as store:
        store.open_chat("c", "ann", "create").append({"role": "user", "content": "Ann's"})
        # The tab has passed the app's check, and its connection to the node is not up yet.
        tab = store.open_chat("c", "ann", "read").events(after_seq=1)
        store.erase(metadata={"user": "ann"})
        bob = store.open_chat("c", "bob", "create")
        bob.append(*[{"role": "user", "content": f"Bob's {number}"} for number in range(3)])

        assert next(tab) == DeletedEvent()
