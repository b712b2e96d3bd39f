"""Connections: limits on their number and on headers (S2), and invalid or unusual HTTP."""

import asyncio
import logging
import re
import resource
import socket
from contextlib import suppress

import msgspec
import pytest
from aiohttp import WSMsgType

from context_node.base.config.settings import HttpLimits
from context_node.http import server
from context_node.http.server import HEADERS_BYTES_MAX
from context_node.server.connections import CONNECTIONS_MIN, connections_within
from support.api.controlled_service import ControlledService
from support.api.http_api import RAW_TIMEOUT_S, Api, has_responses
from support.machine.waiting import until
from support.nodes.in_process import http_api

REQUEST = b"GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n"
HALF = REQUEST[:20]
BODY_BYTES = 1 << 20
"""More than one read returns."""
APPEND = b"/v1/contexts/c1/messages?create=true"
MESSAGE = msgspec.json.encode(
    {"message": {"role": "user", "parts": [{"type": "text", "text": "hi"}]}}
)


class Raw:
    """A plain TCP connection to the node."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    async def ask(self) -> bytes:
        self.writer.write(REQUEST)
        response = b""
        async with asyncio.timeout(RAW_TIMEOUT_S):
            while not has_responses(response, 1):
                chunk = await self.reader.read(65536)
                assert chunk, "closed without a response"
                response += chunk
        return response

    async def all_until_closed(self) -> bytes:
        async with asyncio.timeout(RAW_TIMEOUT_S):
            try:
                return await self.reader.read()
            except ConnectionResetError:
                return b""
            finally:
                await self.leave()

    async def leave(self) -> None:
        self.writer.close()
        with suppress(ConnectionError):
            await self.writer.wait_closed()


async def connected(api: Api, sent: bytes = b"") -> Raw:
    # The server shares this event loop, so it starts no timer before `sent` has arrived.
    connection = socket.create_connection((api.server.host, api.server.port))
    count = connection.send(sent[:4096])
    reader, writer = await asyncio.open_connection(sock=connection)
    writer.write(sent[count:])
    return Raw(reader, writer)


async def test_s2_a_connection_without_complete_headers_is_closed() -> None:
    """S2: silent connections and incomplete headers time out. A connection with a complete request
    stays open."""
    async with http_api(limits=HttpLimits(header_timeout_s=0.2)) as api:
        metrics = api.server.environment.metrics
        asking = await connected(api)
        await asking.ask()
        for sent in (b"", HALF):
            assert await (await connected(api, sent)).all_until_closed() == b""
        assert metrics.header_timeouts == 2
        await until(lambda: metrics.connections == 1, "only the used connection to be open")
        assert (await asking.ask()).startswith(b"HTTP/1.1 200 ")
        await asking.leave()
        await until(lambda: metrics.connections == 0, "all connections to be closed")


async def test_the_header_timeout_does_not_end_a_running_request() -> None:
    service = ControlledService()
    gate = asyncio.Event()

    async def wait() -> None:
        await gate.wait()

    service.before = wait
    async with http_api(service, limits=HttpLimits(header_timeout_s=0.05)) as api:
        head = b"POST %b HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n" % APPEND
        head += b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n" % len(MESSAGE)
        request = await connected(api, head + MESSAGE)
        await until(
            lambda: api.server.environment.metrics.in_flight == 1, "the request to be in flight"
        )
        assert await (await connected(api)).all_until_closed() == b"", (
            "a later connection timed out"
        )
        gate.set()
        assert (await request.all_until_closed()).startswith(b"HTTP/1.1 201 ")


async def test_incomplete_headers_do_not_prolong_keep_alive(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server, "KEEPALIVE_S", 0.2)
    async with http_api() as api:
        connection = await connected(api)
        await connection.ask()
        connection.writer.write(HALF)
        assert await connection.all_until_closed() == b""


async def test_s2_a_new_connection_replaces_the_longest_idle_one() -> None:
    """S2: silent connections do not block clients and probes."""
    async with http_api(limits=HttpLimits(connections_max=3)) as api:
        metrics = api.server.environment.metrics
        asked_first, silent, asked_last = (
            await connected(api),
            await connected(api),
            await connected(api),
        )
        await until(lambda: metrics.connections == 3, "all three to be open")
        await asked_first.ask()
        await asked_last.ask()
        probe = await connected(api)
        assert (await probe.ask()).startswith(b"HTTP/1.1 200 ")
        assert await silent.all_until_closed() == b"", "it never sent a request"
        second = await connected(api)
        assert (await second.ask()).startswith(b"HTTP/1.1 200 ")
        assert await asked_first.all_until_closed() == b"", "its request is the oldest"
        assert (
            metrics.connections,
            metrics.closed_idle,
            metrics.refused_connections,
        ) == (3, 2, 0)
        for kept in (asked_last, probe, second):
            assert (await kept.ask()).startswith(b"HTTP/1.1 200 ")
            await kept.leave()


async def test_s2_many_silent_connections_do_not_displace_a_client() -> None:
    """S2: a connection with an authorized request is closed only if no other is idle."""
    async with http_api(limits=HttpLimits(connections_max=3)) as api:
        metrics = api.server.environment.metrics
        assert (await api.append("c1")).status == 201
        crowd = [await connected(api) for _ in range(9)]
        await until(
            lambda: metrics.closed_idle + metrics.refused_connections >= 7,
            "the silent connections to exceed the limit",
        )
        assert (await api.append("c1")).status == 201
        assert metrics.connections == 3
        for one in crowd:
            await one.leave()
        await until(
            lambda: metrics.connections == 1,
            "only the client's connection to be open",
        )


async def test_s2_a_new_connection_never_replaces_a_busy_one() -> None:
    """S2: if all connections are busy, the new one is closed immediately."""
    service = ControlledService()
    gate = asyncio.Event()

    async def wait() -> None:
        await gate.wait()

    service.before = wait
    async with http_api(service, limits=HttpLimits(connections_max=1)) as api:
        metrics = api.server.environment.metrics
        request = asyncio.create_task(api.append("c1"))
        await until(lambda: metrics.in_flight == 1, "the request to be in flight")
        for sent in (b"", REQUEST):
            assert await (await connected(api, sent)).all_until_closed() == b""
        assert (metrics.connections, metrics.refused_connections) == (1, 2)
        gate.set()
        assert (await request).status == 201
        exposed = (await api.get("/metrics")).body
        assert b"contextstore_http_connections 1.0" in exposed
        assert b"contextstore_http_refused_connections_total 2.0" in exposed


async def test_s2_the_size_of_incomplete_headers_is_limited() -> None:
    """S2: the parser limits the request line; our own count limits many short headers."""
    async with http_api() as api:
        headers = b"".join(b"X-Header-%d: %b\r\n" % (n, b"x" * 10_000) for n in range(10))
        for start in (b"GET /" + b"x" * (HEADERS_BYTES_MAX + 1), REQUEST[:-2] + headers):
            response = await (await connected(api, start)).all_until_closed()
            assert response.startswith(b"HTTP/1.1 400 "), response[:100]
            assert b"too long" in response


async def test_s2_the_total_size_of_incomplete_headers_is_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """S2: above the limit, the oldest is closed. Complete headers do not count."""
    monkeypatch.setattr(server, "ALL_HEADERS_BYTES_MAX", 100)
    async with http_api() as api:
        metrics = api.server.environment.metrics
        oldest = await connected(api, b"GET /" + b"x" * 50)
        await until(lambda: metrics.connections == 1, "the first to be open")
        for _ in range(5):
            whole = await connected(api, HALF)
            whole.writer.write(REQUEST[len(HALF) :])
            assert has_responses(await whole.reader.read(65536), 1)
            await whole.leave()
        assert metrics.rejected_headers == 0
        newest = await connected(api, b"GET /" + b"x" * 50)
        assert await oldest.all_until_closed() == b""
        assert metrics.rejected_headers == 1
        newest.writer.write(b" HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert (await newest.reader.read(65536)).startswith(b"HTTP/1.1 404 ")
        await newest.leave()


async def test_s2_an_empty_line_does_not_lift_the_limit_on_incomplete_headers() -> None:
    """S2: it looks like the end of headers. The node stops reading, until the timeout. Otherwise
    aiohttp would collect headers up to its own limit of 2 MiB, and then respond with 400."""
    async with http_api(limits=HttpLimits(header_timeout_s=0.5)) as api:
        headers = b"".join(b"X-Header-%d: %b\r\n" % (n, b"x" * 10_000) for n in range(200))
        raw = await connected(api, b"\r\n\r\n" + REQUEST[:-2] + headers)
        assert await raw.all_until_closed() == b""
        assert api.server.environment.metrics.header_timeouts == 1


async def test_frames_of_a_websocket_do_not_count_as_headers() -> None:
    async with http_api() as api:
        await api.append("c1")
        url = api.server.url + "/v1/contexts/c1/stream"
        async with api.session.ws_connect(url, autoping=False) as socket:
            for _ in range(2):
                for _ in range(HEADERS_BYTES_MAX // 1000 + 1):
                    await socket.send_str("x" * 1000)
                await socket.ping()
                while (await socket.receive(RAW_TIMEOUT_S)).type is not WSMsgType.PONG:
                    assert not socket.closed


async def test_invalid_http_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    """aiohttp would log the invalid line, which may contain a key."""
    async with http_api() as api:
        response = await api.raw(REQUEST[:-2] + b"Authorization : Bearer cs_secret\r\n\r\n")
    assert b'"bad_http"' in response
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


@pytest.mark.slow
async def test_s2_an_idle_connection_is_found_among_many_older_busy_ones() -> None:
    """S2: a node with many streams used to reject probes."""
    busy_count = 100
    post = b"POST /v1/contexts HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n"
    async with http_api(limits=HttpLimits(connections_max=busy_count + 1)) as api:
        busy = [await connected(api, post) for _ in range(busy_count)]
        metrics = api.server.environment.metrics
        await until(lambda: metrics.in_flight == busy_count, "the requests to be in flight")
        idle = await connected(api, REQUEST.replace(b"/health/live", b"/v1/contexts"))
        await idle.ask()
        newest = await connected(api)
        assert has_responses(await newest.ask(), 1)
        await idle.all_until_closed()
        for one in (*busy, newest):
            await one.leave()


def test_the_connection_limit_leaves_open_files_for_the_databases() -> None:
    assert connections_within(1024, shards=32) == 1024 - 256
    assert connections_within(1024, shards=1024) == CONNECTIONS_MIN
    assert connections_within(resource.RLIM_INFINITY, shards=32) > 1_000_000, "no limit"


async def test_data_after_a_declined_upgrade_does_not_block_the_connection() -> None:
    """The request behind it arrives in the same read, and its body is not mistaken for headers."""
    upgrade = REQUEST[:-2] + b"Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n"
    post = (
        b"POST /v1/contexts HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % BODY_BYTES
    )
    async with http_api() as api:
        responses = await api.raw(upgrade + post + b" " * BODY_BYTES, responses=2)
    assert re.findall(rb"HTTP/1.1 (\d+)", responses) == [b"200", b"201"]


async def broken(api: Api, data: bytes) -> bytes:
    response = await api.raw(data)
    assert (await api.get("/health/live")).status == 200
    return response


async def test_the_node_still_serves_after_invalid_http() -> None:
    async with http_api() as api:
        await api.append("c1")
        before = (await api.get("/v1/contexts/c1/messages")).body
        start = (
            b"POST /v1/contexts/c1/messages HTTP/1.1\r\nHost: localhost\r\nContent-Type:"
            b" application/json\r\n"
        )
        await api.send_and_close(start + b'Content-Length: 500\r\n\r\n{"message"')
        await api.send_and_close(start + b'Transfer-Encoding: chunked\r\n\r\n5\r\n{"mes')
        await until(
            lambda: api.server.environment.metrics.in_flight == 0,
            "the incomplete requests to end",
        )
        assert (
            await broken(api, start + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n{}\r\n0\r\n\r\n")
        ).split()[1] == b"400"
        for nonsense in (
            b"\x00\x01\x02\r\n\r\n",
            b"GET\r\n\r\n",
            b"GET / HTTP/9.9\r\n\r\n",
            b"GET / HTTP/1.1\r\nBad Header\r\n\r\n",
        ):
            response = await broken(api, nonsense)
            assert response.split()[1] == b"400" and b'"bad_http"' in response, response
            assert b"Traceback" not in response
        assert (
            await broken(api, b"GET http://x/v1/contexts/c1 HTTP/1.1\r\nHost: localhost\r\n\r\n")
        ).startswith(b"HTTP/1.1 200 ")
        assert (await api.get("/v1/contexts/c1/messages")).body == before


async def test_chunked_bodies_are_accepted() -> None:
    async with http_api() as api:
        chunks = b"".join(
            b"%x\r\n%b\r\n" % (len(MESSAGE[n : n + 7]), MESSAGE[n : n + 7])
            for n in range(0, len(MESSAGE), 7)
        )
        start = (
            b"POST "
            + APPEND
            + (
                b" HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nTransfer-Encoding:"
                b" chunked\r\n\r\n"
            )
        )
        assert (await api.raw(start + chunks + b"0\r\n\r\n")).startswith(b"HTTP/1.1 201 ")


async def test_100_continue_is_sent_only_if_the_body_is_needed() -> None:
    async with http_api() as api:
        start = (
            b"POST %b HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length:"
            b" %d\r\nExpect: %b\r\n\r\n"
        )
        met = await api.raw(start % (APPEND, len(MESSAGE), b"100-continue") + MESSAGE)
        assert met.startswith(b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 201 ")
        assert (await api.raw(start % (APPEND, len(MESSAGE), b"miracles") + MESSAGE)).startswith(
            b"HTTP/1.1 417 "
        )
        assert (await api.raw(start % (b"/nowhere", len(MESSAGE), b"100-continue"))).startswith(
            b"HTTP/1.1 404 "
        )


async def test_an_http_1_0_connection_is_closed_after_the_response() -> None:
    async with http_api() as api:
        old = await connected(api, b"GET /health/live HTTP/1.0\r\n\r\n")
        assert (await old.all_until_closed()).startswith(b"HTTP/1.0 200 ")
        two = (
            b"GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\nGET /health/live"
            b" HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
        )
        assert (await api.raw(two, responses=2)).count(b'{"status":"live"') == 2


@pytest.mark.parametrize(("size", "error"), [(60_000, b"invalid_request"), (2**20, b"bad_http")])
async def test_a_huge_id_causes_400(size: int, error: bytes) -> None:
    """This includes headers above their limit. The node drops the rest of the data, because
    otherwise the client would see a connection reset instead of the response."""
    async with http_api() as api:
        response = await api.raw(
            b"GET /v1/contexts/" + b"a" * size + b" HTTP/1.1\r\nHost: localhost\r\n\r\n"
        )
        assert response.split()[1] == b"400"
        assert b'"error":"%b"' % error in response
        assert (await api.get("/health/live")).status == 200
