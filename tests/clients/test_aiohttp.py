"""`AsyncStore` with the app's session of aiohttp. `frameworks/test_http_clients.py` has what holds
for all kinds of clients."""

import asyncio
import socket
from collections.abc import AsyncIterator

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from contextstore import AsyncStore, ContextStoreError, NotFound, Unavailable
from contextstore.core.aiohttp_transport import AiohttpTransport
from contextstore.core.exchange import Probe
from support.nodes.processes import RunningNode

HELLO = {"role": "user", "content": "Hello."}


@pytest.mark.slow
async def test_calls_work_whatever_options_the_session_has(node: RunningNode) -> None:
    session = aiohttp.ClientSession(
        raise_for_status=True, auto_decompress=False, headers={"Via": "1.1 compresses"}
    )
    long = {"role": "user", "content": "word " * 100_000}
    async with AsyncStore(node.url, prefix="aio.", http=session) as store:
        chat = store.context("chat", budget=1_000_000)
        with pytest.raises(NotFound):
            await store.context("other").info()
        assert (await chat.step("openai", long, long, long)).used_tokens > 300_000
        assert [len(each["messages"]) async for each in store.export("chat")] == [3]
        assert (await store.request("GET", "/v1/contexts?prefix=a b"))["contexts"] == []
    assert session.closed


async def test_an_error_of_the_code_that_reads_a_download_is_no_lost_connection(
    node: RunningNode,
) -> None:
    async def read(chunks: AsyncIterator[bytes]) -> None:
        raise OSError("The disk is full.")

    async with AsyncStore(node.url, retry_s=0, http=aiohttp.ClientSession()) as store:
        await store.context("downloaded").append(HELLO)
        with pytest.raises(OSError, match="disk is full"):
            await store.download("/v1/contexts/downloaded/export", read)


@pytest.mark.parametrize("turns", range(6))
async def test_a_call_ends_in_whichever_turn_of_the_loop_it_is_cancelled(turns: int) -> None:
    async def respond(request: web.BaseRequest) -> web.Response:
        has_come.set()
        return web.json_response({})

    has_come = asyncio.Event()
    async with (
        RawTestServer(respond) as server,
        AsyncStore(str(server.make_url("/")), http=aiohttp.ClientSession()) as store,
    ):
        call = asyncio.create_task(store.request("POST", "/v1/any", {}))
        await has_come.wait()
        for _ in range(turns):
            await asyncio.sleep(0)
        was_running = call.cancel()
        await asyncio.wait([call])
        assert call.cancelled() == was_running


async def test_a_node_that_reads_nothing_times_out() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url, session = f"http://127.0.0.1:{silent.getsockname()[1]}", aiohttp.ClientSession()
        async with AsyncStore(url, timeout_s=0.05, retry_s=0, http=session) as store:
            with pytest.raises(Unavailable, match="Timeout"):
                await store.request("POST", "/v1/any", b"x" * 1_000_000)


async def test_a_probe_has_no_credentials_and_no_request_is_redirected() -> None:
    seen: list[tuple[str, str | None]] = []

    async def redirect(request: web.BaseRequest) -> web.Response:
        seen.append((request.method, request.headers.get("X-Token")))
        return web.Response(status=302, headers={"Location": "/elsewhere"})

    session = aiohttp.ClientSession(headers={"X-Token": "of a proxy"})
    async with RawTestServer(redirect) as server:
        url = str(server.make_url("/"))
        async with AsyncStore(url, retry_s=0, http=session) as store:
            assert (await AiohttpTransport(session).probe(Probe(url))).status == 302
            with pytest.raises(ContextStoreError, match="302"):
                await store.context("chat").delete()
    assert seen == [("GET", None), ("DELETE", "of a proxy")]


async def test_an_error_does_not_show_the_password_of_the_proxy(monkeypatch: pytest.MonkeyPatch):
    async def refuse(_: web.BaseRequest) -> web.Response:
        return web.Response(status=407)

    async with RawTestServer(refuse) as proxy:
        for name in "https_proxy", "HTTPS_PROXY":
            monkeypatch.setenv(name, f"http://bob:hunter2@127.0.0.1:{proxy.port}")
        async with AsyncStore("https://store.invalid", retry_s=0) as store:
            with pytest.raises(Unavailable, match="407") as raised:
                await store.context("chat").info()
    assert "hunter2" not in str(raised.value)
