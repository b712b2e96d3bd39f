"""The operator's client accepts any response, because pods may run any image."""

import asyncio
import gzip
import logging
import tracemalloc
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import msgspec
import pytest
from aiohttp import web

from context_node.control.admin.client import (
    RESPONSE_BYTES_MAX,
    SELF_BYTES_MAX,
    AdminClient,
    NotANode,
)
from context_node.control.health.cluster_view import ClusterView, NodeView
from context_operator.clients.node_client import NODES_MAX, NodeClient
from context_operator.resources import names

Responder = Callable[[web.BaseRequest], web.Response]
HOST = "127.77.7.7"
"""A loopback address of its own, because the operator uses a fixed port."""


@asynccontextmanager
async def serving(response: Responder, port: int = 0) -> AsyncIterator[str]:
    """The URL of a server that gives the same response to every request."""

    async def handle(request: web.BaseRequest) -> web.Response:
        return response(request)

    runner = web.ServerRunner(web.Server(handle))
    await runner.setup()
    try:
        await web.TCPSite(runner, HOST, port).start()
        yield f"http://{HOST}:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


def rejection(response: Responder) -> str:
    """The client's error for a response to `look`."""

    async def ask() -> str:
        async with serving(response) as url, AdminClient(url, "key", timeout_s=30) as admin:
            with pytest.raises(NotANode) as caught:
                await admin.get_cluster()
            return str(caught.value)

    return asyncio.run(ask())


@pytest.mark.slow
def test_a_compressed_response_is_limited_after_decompression() -> None:
    unpacked_bytes = 16 * RESPONSE_BYTES_MAX
    packed = gzip.compress(bytes(unpacked_bytes))
    tracemalloc.start()
    try:
        headers = {"Content-Encoding": "gzip"}
        message = rejection(lambda _request: web.Response(body=packed, headers=headers))
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert f"more than {RESPONSE_BYTES_MAX} bytes" in message
    assert "the image of the pods" in message
    assert peak_bytes < unpacked_bytes / 2


@pytest.mark.parametrize(
    "body", [b"<html>", b"\xff", b"[" * 100_000], ids=["page", "noise", "nested"]
)
def test_a_response_that_is_not_json_says_what_to_check(body: bytes) -> None:
    assert "check the URL" in rejection(lambda _request: web.Response(body=body))


def test_json_of_another_kind_says_what_to_check() -> None:
    message = rejection(lambda _request: web.json_response({"status": "ok"}))
    assert "`cluster_id`" in message and "check the URL" in message


def test_a_redirect_is_not_followed() -> None:
    asked: list[str] = []

    def redirect(request: web.BaseRequest) -> web.Response:
        asked.append(request.path)
        return web.Response(status=307, headers={"Location": "/elsewhere"})

    assert "redirects to /elsewhere" in rejection(redirect)
    assert asked == ["/v1/cluster"]


def test_a_pod_that_is_not_a_node_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    body = b" " * (SELF_BYTES_MAX + 1)

    async def look() -> None:
        async with serving(lambda _request: web.Response(body=body), names.CLIENT_PORT):
            nodes = NodeClient("key", epoch=1)
            for _ in range(2):
                assert await nodes.self_views({0: f"http://{HOST}:{names.CLIENT_PORT}"}) == {}
            await nodes.close()

    with caplog.at_level(logging.WARNING, "contextstore.operator"):
        asyncio.run(look())
    messages = [record.getMessage().partition(": ")[0] for record in caplog.records]
    assert messages == [f"the pod at http://{HOST}:4000 is not used"]


@pytest.mark.parametrize(("count", "is_used"), [(NODES_MAX, True), (NODES_MAX + 1, False)])
def test_a_view_larger_than_any_cluster_is_not_used(count: int, is_used: bool) -> None:
    node = NodeView(1, "c-0", "", "", "", True, True, "1", 1, False, False, False, 0, 0)
    view = msgspec.json.encode(ClusterView("id", 1, 0, 1, 3, 0, 0, 0, 0, [node] * count, []))

    async def look() -> bool:
        async with serving(lambda _request: web.Response(body=view), names.CLIENT_PORT):
            nodes = NodeClient("key", epoch=1)
            found = await nodes.get_cluster({0: f"http://{HOST}:{names.CLIENT_PORT}"})
            await nodes.close()
            return found is not None

    assert asyncio.run(look()) is is_used
