"""S2: streams count in the memory budget, and no ticket or key takes all of them."""

import asyncio
import base64
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import aiohttp
import pytest

from context_node.admission.fair_queue import SLICE_S
from context_node.admission.scheduler import Admission, next_slice
from context_node.admission.streams import FILE_BYTES, StreamBudget, StreamMemory
from context_node.base.config.settings import MIB, AdmissionLimits, HttpLimits
from context_node.base.security.api_keys import KeyRing, create_key
from support.api.http_api import Api
from support.machine.waiting import until
from support.media import b64, png
from support.nodes.in_process import http_api, node_api

SSE = {"Accept": "text/event-stream"}
CHAT = "/v1/contexts/c1"


def photo(size: int) -> dict[str, Any]:
    data = b64(base64.b64decode(png(1500, 900)) + Random(0).randbytes(size))
    image = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{data}"}}
    return {"role": "user", "content": [{"type": "text", "text": "ü€" * 40_000}, image]}


async def append(api: Api, message: dict[str, Any]) -> Any:
    response = await api.call("POST", f"{CHAT}/messages?create=true", {"message": message})
    assert response.status == 201, response.body
    return response.json


def held_bytes(api: Api) -> int:
    return api.server.environment.admission.queue.held_bytes


def new_budget(size: int) -> StreamBudget:
    return StreamBudget(Admission(AdmissionLimits(in_flight_bytes_max=size)), size)


@asynccontextmanager
async def stalled_stream(api: Api) -> AsyncIterator[aiohttp.ClientResponse]:
    """A stream that has stopped in the middle of a file, because its client does not read."""
    await append(api, photo(12 * MIB))
    async with api.session.get(f"{api.server.url}{CHAT}/stream", headers=SSE) as response:
        await until(lambda: held_bytes(api) > FILE_BYTES, "the file to count")
        await response.content.readexactly(300_000)
        yield response


async def test_s2_a_ticket_and_a_key_get_429_above_their_streams(tmp_path: Path) -> None:
    keys = [create_key(tmp_path / "keys", name).plain for name in ("app", "other")]
    app, other = ({"Authorization": f"Bearer {key}", **SSE} for key in keys)
    limits = HttpLimits(streams_max=5, ticket_streams_max=2)
    async with http_api(keyring=KeyRing(tmp_path / "keys"), limits=limits) as api:
        url = f"{api.server.url}{CHAT}/stream"
        await api.call("PUT", CHAT, {}, app)
        await api.call(
            "POST", f"{CHAT}/messages", {"message": {"role": "user", "content": "a"}}, app
        )
        tickets = [await api.call("POST", f"{CHAT}/stream-ticket", headers=app) for _ in range(2)]
        first, second = (f"?ticket={each.json['ticket']}" for each in tickets)
        socket = await api.session.ws_connect(url + first)
        events = await api.session.get(url + first, headers=SSE)
        await events.content.readuntil(b"id: ")
        renewed = {"Last-Event-ID": (await events.content.readline()).decode().strip(), **SSE}

        refused = await api.get(f"{CHAT}/stream{first}", SSE)
        assert (refused.status, refused.json["details"]["ticket_streams_max"]) == (429, 2)
        assert "2 open streams" in refused.json["message"] and refused.headers["Retry-After"]
        again = await api.get(f"{CHAT}/stream{first}", renewed)
        assert again.body == b": not ready\n\n", "a renewed ticket is the same, and must try again"

        opened = [await api.session.get(url + query, headers=app) for query in (second, "")]
        refused = await api.get(f"{CHAT}/stream", app)
        assert (refused.status, refused.json["details"]["key_streams_max"]) == (429, 4)
        opened.append(await api.session.get(url, headers=other))
        await socket.close()
        await until(lambda: api.server.environment.metrics.streams == 4, "the slot to be free")
        opened.append(await api.session.get(url + first, headers=SSE))
        assert [each.status for each in opened] == [200] * 4
        for response in (events, *opened):
            response.close()


@pytest.mark.slow
async def test_streams_take_turns_in_a_small_budget_and_get_whole_messages(tmp_path: Path) -> None:
    limits, message = AdmissionLimits(in_flight_bytes_max=2 * MIB), photo(MIB)
    async with node_api(
        tmp_path, shards=1, limits=HttpLimits(admission=limits), admission=Admission(limits)
    ) as api:
        await append(api, message)

        async def follow() -> None:
            url = f"{api.server.url}{CHAT}/stream?format=openai"
            socket = await api.session.ws_connect(url)
            assert (await socket.receive_json())["data"]["messages"] == [message]
            assert (await socket.receive_json())["event"] == "context"
            sockets.append(socket)

        sockets: list[aiohttp.ClientWebSocketResponse] = []
        await asyncio.gather(*[follow() for _ in range(12)])

        await until(lambda: held_bytes(api) == 0, "idle streams to hold nothing")
        await asyncio.gather(*[socket.close() for socket in sockets])


@pytest.mark.slow
async def test_an_erasure_in_the_middle_of_an_event_never_completes_it(tmp_path: Path) -> None:
    async with node_api(tmp_path, shards=1) as api, stalled_stream(api) as response:
        assert held_bytes(api) < 2 * MIB
        assert (await api.call("DELETE", f"{CHAT}/messages/1")).status == 200

        with pytest.raises(aiohttp.ClientPayloadError):
            while piece := await response.content.readany():
                assert b"\n" not in piece
        await until(lambda: held_bytes(api) == 0, "the memory to be released")


@pytest.mark.slow
async def test_a_stalled_client_is_disconnected_when_its_keys_streams_wait(tmp_path: Path) -> None:
    async with node_api(tmp_path, shards=1) as api, stalled_stream(api):
        environment = api.server.environment
        (slot,) = environment.streams
        environment.admission.add_unsent(slot.memory.flow, 32 * MIB)

        async with api.session.ws_connect(f"{api.server.url}{CHAT}/stream?cursor=1") as socket:
            await until(lambda: environment.metrics.slow_readers == 1, "the disconnect")
            environment.admission.add_unsent(slot.memory.flow, -32 * MIB)
            assert (await socket.receive_json())["event"] == "context"


@pytest.mark.slow
async def test_an_export_counts_the_files_that_it_reads_ahead(tmp_path: Path) -> None:
    async with node_api(tmp_path, shards=1) as api:
        await append(api, photo(12 * MIB))
        async with api.session.get(f"{api.server.url}{CHAT}/export") as response:
            assert held_bytes(api) > 4 * MIB
            await response.read()
        await until(lambda: held_bytes(api) == 0, "the memory to be released")


@pytest.mark.slow
async def test_an_export_that_is_not_read_does_not_hold_up_the_next_for_ever(
    tmp_path: Path,
) -> None:
    admission = Admission(AdmissionLimits(in_flight_bytes_max=16 * MIB))  # as with 256 MiB
    limits = HttpLimits(stream_write_timeout_s=1)
    async with node_api(tmp_path, shards=1, limits=limits, admission=admission) as api:
        await api.call("PUT", "/v1/contexts/c2", {})
        await append(api, photo(12 * MIB))
        async with api.session.get(f"{api.server.url}{CHAT}/export") as unread:
            small = await asyncio.wait_for(api.get("/v1/contexts/c2/export"), 15)

            assert small.status == 200
            with pytest.raises(aiohttp.ClientError):
                await unread.read()


async def test_a_client_waits_above_its_share_and_another_does_not() -> None:
    budget = new_budget(8 * MIB)
    first, second, other = (StreamMemory(budget, client) for client in ("a", "a", "b"))
    first.hold(4 * MIB)

    waiting = asyncio.create_task(second.reserve(MIB))
    await other.reserve(MIB)
    await until(lambda: second.flow.waiting_streams == 1, "the stream to wait")
    first.close()
    await waiting

    assert budget.admission.queue.held_bytes == 2 * MIB


async def test_s1_streams_that_send_files_share_the_slices_of_one_client() -> None:
    now_s, turn, by_turn = 0.0, 0, Counter[int]()
    budget = StreamBudget(Admission(clock=lambda: now_s), 64 * MIB)

    async def send() -> None:
        nonlocal now_s
        async with StreamMemory(budget, "app").sending_file():
            for _ in range(3):
                now_s += 2 * SLICE_S
                by_turn[turn] += 1
                await next_slice()

    sending = asyncio.gather(*[send() for _ in range(20)])
    while not sending.done():
        await asyncio.sleep(0)
        turn += 1

    assert by_turn.total() == 60 and max(by_turn.values()) == 1


@pytest.mark.slow
async def test_an_open_message_counts_and_comes_whole_if_it_does_not_fit(tmp_path: Path) -> None:
    async with node_api(tmp_path, shards=1) as api:
        text = "word " * 180_000
        await append(api, {"role": "assistant", "content": text, "id": "m", "open": True})
        sockets = [await api.session.ws_connect(f"{api.server.url}{CHAT}/stream") for _ in range(6)]
        for socket in sockets * 2:
            await socket.receive_json()
        await until(lambda: 6 * MIB < held_bytes(api) <= 8 * MIB, "an eighth of the budget")

        await append(api, {"role": "assistant", "content": text + "end", "id": "m", "open": True})

        events = [(await socket.receive_json())["event"] for socket in sockets]
        assert sorted(events) == ["delta"] * 4 + ["message"] * 2
        await asyncio.gather(*[socket.close() for socket in sockets])
