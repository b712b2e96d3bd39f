"""What the commands add to the Python client: the node's URL, and errors that end a command."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from context_node.cli.remote.client import connected, context_path, find_context, lines
from context_node.cli.remote.options import base_url
from context_node.server.exits import CannotStart, WorkFailed

LIVE = {"status": "live", "version": "0.0.0"}


def find_after(response: web.Response) -> object:
    """The result of `find_context` at a node that gives this response."""

    async def handler(request: web.BaseRequest) -> web.Response:
        return web.json_response(LIVE) if request.path == "/health/live" else response

    async def scenario() -> object:
        async with (
            RawTestServer(handler) as server,
            connected(f"http://127.0.0.1:{server.port}", None) as client,
        ):
            return await find_context(client, "a")

    return asyncio.run(scenario())


def problem(status: int, code: str) -> web.Response:
    return web.json_response({"error": code, "message": "No.", "details": {}}, status=status)


def test_s5_a_rejected_key_ends_the_command() -> None:
    """S5."""
    with pytest.raises(WorkFailed, match=r"^No\. Set the key with --key or CONTEXTSTORE_API_KEY"):
        find_after(problem(401, "unauthenticated"))


@pytest.mark.slow
def test_only_a_missing_context_is_taken_for_one() -> None:
    assert find_after(problem(404, "context_not_found")) is None
    with pytest.raises(WorkFailed, match="404 route_not_found"):
        find_after(problem(404, "route_not_found"))
    with pytest.raises(WorkFailed, match="HTTP status 404"):
        find_after(web.Response(status=404, text="<html>nothing here</html>"))


def test_a_proxy_in_the_environment_gets_no_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")
    monkeypatch.setenv("no_proxy", "")
    assert find_after(web.json_response({"id": "a"})) == {"id": "a"}


def test_a_download_begins_again_after_a_lost_connection() -> None:
    attempts = []

    async def handler(request: web.BaseRequest) -> web.StreamResponse:
        if request.path == "/health/live":
            return web.json_response(LIVE)
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"a\n")
        if request.path == "/lines":
            attempts.append(request)
            if len(attempts) == 1:
                request.transport.close()
            else:
                await response.write(b"b\n")
        return response

    async def read(chunks: AsyncIterator[bytes]) -> list[bytes]:
        return [line async for line in lines(chunks)]

    async def scenario() -> None:
        async with (
            RawTestServer(handler) as server,
            connected(f"http://127.0.0.1:{server.port}", None) as client,
        ):
            assert await client.download("/lines", read) == [b"a", b"b"]

    asyncio.run(scenario())


def test_the_error_for_an_unreachable_node_explains_how_to_start_one() -> None:
    async def scenario() -> None:
        with pytest.raises(CannotStart, match="contextstore dev"):
            async with connected("http://127.0.0.1:9", None):
                pass

    asyncio.run(scenario())


@pytest.mark.parametrize(
    "given",
    ["http://node:4000", "http://node:4000/", "http://node:4000/v1", " http://node:4000/v1/ "],
)
def test_a_url_may_end_with_v1(given: str) -> None:
    assert base_url(given) == "http://node:4000"


@pytest.mark.parametrize("given", ["node:4000", "ftp://node", "http://", "", "4000"])
def test_an_invalid_url_is_rejected(given: str) -> None:
    with pytest.raises(CannotStart, match="not the URL of a node"):
        base_url(given)


@pytest.mark.parametrize(
    ("given", "path"),
    [("a:b@c~d", "a%3Ab%40c~d"), ("..", "%2E%2E"), (".", "%2E"), ("a/b?c", "a%2Fb%3Fc")],
)
def test_an_escaped_id_is_one_path_segment(given: str, path: str) -> None:
    assert context_path(given) == f"/v1/contexts/{path}"
