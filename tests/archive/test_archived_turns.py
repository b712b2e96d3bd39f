"""A turn that is under way goes through the archive and through a backup."""

import asyncio
from pathlib import Path

import pytest

from context_node.service.answers.live import drafts
from support.api.http_api import Api
from support.archive.archived_nodes import archived_node
from support.archive.view_checks import assert_views_agree
from support.backups.backed_up_nodes import back_up, in_memory
from support.backups.restored_nodes import restore
from support.nodes.in_process import http_api, running
from support.nodes.processes import run_command

CHAT = "/v1/contexts/chat"
ANSWER = {"messages": [{"role": "assistant", "content": "Cold."}]}


@pytest.fixture(autouse=True)
def no_writer_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drafts, "TICK_S", 1e6)


async def ask(api: Api, text: str) -> dict:
    body = {"message": {"id": text, "role": "user", "content": text}, "token": text, "window": {}}
    return (await api.call("POST", f"{CHAT}/turns?create=true", body)).json


async def finish_both(api: Api) -> None:
    assert (await api.call("POST", f"{CHAT}/turns/Oslo/messages", ANSWER)).json["answer"] == "Cold."
    window = (await ask(api, "Rome"))["window"]["messages"]
    assert [each["parts"][0]["text"] for each in window] == ["Oslo", "Cold.", "Rome"]


async def test_h12_a_restored_turn_ends_and_its_waiting_question_is_answered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    destination = in_memory()
    async with running(tmp_path / "old") as old, http_api(old.service) as api:
        assert [(await ask(api, at))["state"] for at in ("Oslo", "Rome")] == ["running", "waiting"]
        backup = await back_up(old.service, destination)

    monkeypatch.setattr(drafts, "TICK_S", 0.2)
    async with running(tmp_path / "new", shards=3) as new, http_api(new.service) as api:
        await restore(new.service, destination, backup)

        late = await api.call("POST", f"{CHAT}/turns/Oslo/messages", ANSWER)
        assert late.json["error"] == "turn_ended"
        wait = {"question": "Rome", "wait_s": 5, "window": {}}
        window = (await api.call("POST", f"{CHAT}/turns", wait)).json["window"]["messages"]
        assert [part["text"] for each in window for part in each["parts"]] == ["Oslo", "Rome"]
        assert (await ask(api, "Oslo"))["state"] == "abandoned"


@pytest.mark.slow
async def test_the_archive_verifies_during_a_turn_and_after_it(tmp_path: Path, dsn: str) -> None:
    async with archived_node(tmp_path, dsn, tail_keep=0) as node, http_api(node.service) as api:

        async def verify() -> None:
            await node.archived()
            words = "archive", "verify", "--url", api.server.url
            done = await asyncio.to_thread(run_command, *words, CONTEXTSTORE_ARCHIVE_POSTGRES=dsn)
            assert done.returncode == 0, done.stdout + done.stderr

        for text in "Oslo", "Rome":
            await ask(api, text)
        await verify()
        await finish_both(api)
        await api.call("POST", f"{CHAT}/turns/Rome/messages", ANSWER)
        await verify()
        await assert_views_agree(api, dsn, "chat", 0)
