"""Leases, live text and stops, as an app without our clients uses them."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from context_node.base.config.settings import HttpLimits
from context_node.service.answers import leases
from context_node.state.api.answers import LEASE_S, PIECE_CHARS_MAX
from contextstore import AsyncStore
from support.api.http_api import Api, Response
from support.machine.waiting import until
from support.media import png
from support.nodes.in_process import NodeLife, http_api, life

CHAT = "/v1/contexts/c"
MARKS = {"unfinished": True, "lease": "w"}


@pytest.fixture
def quick_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leases, "TICK_S", 0.005)


@asynccontextmanager
async def running(folder: Path, **options: Any) -> AsyncIterator[tuple[Api, NodeLife]]:
    await (one := life(folder, shards=1)).start()
    try:
        async with http_api(one.service, **options) as api:
            yield api, one
    finally:
        await one.stop()


async def save(api: Api, text: str, **fields: Any) -> Response:
    draft = {"id": "a", "role": "assistant", "open": True, "metadata": MARKS}
    message = {**draft, "parts": [{"type": "text", "text": text}], **fields}
    return await api.call("POST", f"{CHAT}/messages?create=true", {"message": message})


async def show(api: Api, offset: int, text: str, **fields: int) -> int:
    piece = {"seq": 1, "offset": offset, "text": text, **fields}
    return (await api.call("POST", f"{CHAT}/live", piece)).status


async def stored(api: Api) -> Any:
    return (await api.get(f"{CHAT}/tail")).json["messages"][-1]


@pytest.mark.sampled
@pytest.mark.parametrize("format", ["parts", "openai", "gemini", "ai-sdk"])
@pytest.mark.filterwarnings("ignore:The callbacks and formats of follow")  # `events` has no formats
async def test_live_text_reaches_followers_but_not_the_log(tmp_path: Path, format: str) -> None:
    async with running(tmp_path) as (api, one), AsyncStore(api.server.url) as store:
        await save(api, "It")
        told = asyncio.create_task(
            api.call("PUT", f"{CHAT}/leases/w", {"wait_s": 6, "draft_seq": 1})
        )
        stream = store.context("c").follow(format=format)
        await anext(stream)
        assert (await told).json == {"status": "held", "followed": True, "draft_seq": 1}
        index = one.engine.replicas[0].applied_index

        assert await show(api, 2, " is on") == 204
        assert "'It is on'" in str(await anext(stream))
        late = store.context("c").follow(format=format)
        assert "'It is on'" in str(await anext(late))
        assert one.engine.replicas[0].applied_index == index

        await save(api, "It is")  # A save that was overtaken takes no text back.
        assert "'It is on'" in str(await anext(stream))
        for offset, text in (2, " i"), (40, "hole"), (2, " was never on"), (5, " on time"):
            await show(api, offset, text)
        assert "'It is on time'" in str(await anext(stream))
        await save(api, "It is", open=False, metadata={"ending": "completed"})
        assert await anext(stream) == (await store.context("c").page(format=format)).messages[0]
        await stream.aclose()
        await late.aclose()


async def test_h8_limits_and_erasure_apply_to_live_text(tmp_path: Path) -> None:
    async with running(tmp_path, limits=HttpLimits(message_bytes_max=1_000)) as (api, one):
        assert await show(api, 0, "x") == 404
        await save(api, "It")
        assert await show(api, 2, "x" * 1_000) == 413
        assert await show(api, 2, "x" * (PIECE_CHARS_MAX + 1)) == 400
        assert await show(api, 2, " is secret", seq=2) == 404
        assert await show(api, 2, " is secret") == 204

        await api.call("DELETE", f"{CHAT}/messages/1")

        assert one.service.answers.piece("c", 1) is None
        assert await show(api, 2, " is secret too") == 404
        assert (await api.call("PUT", f"{CHAT}/leases/w")).json["draft_seq"] == 0


@pytest.mark.slow
async def test_a_stop_seals_what_followers_saw_if_the_writer_does_not(tmp_path: Path) -> None:
    picture = {
        "type": "file",
        "mediaType": "image/png",
        "url": f"data:image/png;base64,{png(8, 8, 30_000)}",
    }
    call = {"type": "tool-pay", "toolCallId": "c", "state": "input-available", "input": {}}
    async with running(tmp_path) as (api, one):
        await save(api, "", parts=[{"type": "text", "text": "It"}, picture, call])
        await show(api, 2, " is")
        told = asyncio.create_task(
            api.call("PUT", f"{CHAT}/leases/w", {"wait_s": 6, "draft_seq": 1})
        )

        assert (await api.call("POST", f"{CHAT}/stop")).json == {"stopped": 1}

        assert (await told).json["status"] == "stopped"
        text, file, result = (answer := await stored(api))["parts"]
        assert (text["text"], file, result["state"]) == ("It is", picture, "output-error")
        assert answer["metadata"] == {"ending": "stopped"}
        assert (await save(api, "It is late")).status == 409
        assert (await api.call("POST", f"{CHAT}/stop")).json == {"stopped": 0}
        assert one.service.answers.endings["stopped"] == 1


async def test_h9_a_lease_expires_within_15_ticks_of_its_last_renewal(tmp_path: Path) -> None:
    async with running(tmp_path) as (api, one):
        await save(api, "It")
        for _ in range(30):
            await one.service.leases.acquire_lease("c", "w", 1)
            assert not any(one.service.leases._tick() for _ in range(LEASE_S))
        assert LEASE_S + 1 < 15 and one.service.leases._tick()


async def test_h9_a_draft_is_abandoned_after_a_restart_and_in_a_fork(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    async with running(tmp_path) as (api, _):
        await save(api, "A voice app's transcript", id="plain", metadata={})
        await save(api, "It")
        await api.call("POST", f"{CHAT}/fork", {"id": "copy"})
    request.getfixturevalue("quick_ticks")
    async with running(tmp_path) as (api, one):
        for chat in CHAT, "/v1/contexts/copy":
            await api.get(f"{chat}/tail")
            await until(lambda: not one.service.answers.contexts, "the node to end and forget it")
            messages = (await api.get(f"{chat}/tail")).json["messages"]
            assert [each["metadata"] for each in messages] == [{}, {"ending": "abandoned"}]


async def test_a_draft_that_later_messages_have_sealed_gets_an_ending(tmp_path: Path) -> None:
    async with running(tmp_path) as (api, _):
        await save(api, "It")
        questions = [{"role": "user", "content": "?"}] * 101
        await api.call("POST", f"{CHAT}/messages", {"messages": questions})
        await api.call("DELETE", f"{CHAT}/leases/w?ending=failed")
        assert (await api.get(f"{CHAT}/messages/by-id/a")).json["metadata"] == {"ending": "failed"}


async def test_a_new_leader_keeps_a_turn_for_its_holder_but_delays_no_other(tmp_path: Path) -> None:
    async def acquire(lease: str) -> str:
        return str((await api.call("POST", f"{CHAT}/leases/{lease}")).json["status"])

    async with running(tmp_path) as (api, _):
        await api.append("c")
        assert [await acquire(each) for each in ("q1:a", "q1:b", "q1:a")] == [
            "held",
            "lost",
            "held",
        ]
    async with running(tmp_path) as (api, _):
        assert [await acquire(each) for each in ("q1:b", "q2:b", "q1:a")] == [
            "lost",
            "held",
            "held",
        ]
        await api.call("DELETE", f"{CHAT}/leases/q1:a")
        assert (await api.call("PUT", f"{CHAT}/leases/q1:a")).json["status"] == "lost"
        assert await acquire("q1:b") == "held"


async def test_a_node_without_free_streams_still_renews_leases(tmp_path: Path) -> None:
    async with running(tmp_path, limits=HttpLimits(streams_max=0)) as (api, _):
        await save(api, "It")
        assert await show(api, 2, " is") == 503
        renewed = await api.call("PUT", f"{CHAT}/leases/w", {"wait_s": 6, "draft_seq": 1})
        assert renewed.json["status"] == "held"


@pytest.mark.slow
async def test_a_stop_covers_a_waiting_worker_but_no_later_one(tmp_path: Path) -> None:
    async with running(tmp_path) as (api, _):
        await save(api, "It")

        async def acquire(worker: str) -> Any:
            return (await api.call("POST", f"{CHAT}/leases/q:{worker}", {"seq": 1})).json["status"]

        assert (await acquire("first"), await acquire("waiting")) == ("held", "lost")
        await api.call("POST", f"{CHAT}/stop")
        await api.call("DELETE", f"{CHAT}/leases/q:first")
        assert await acquire("waiting") == "stopped"
        await api.call("DELETE", f"{CHAT}/leases/q:waiting")
        assert await acquire("later") == "held"
