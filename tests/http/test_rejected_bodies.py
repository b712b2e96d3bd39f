"""S2, S5: a request without a key is cheap, regardless of its body."""

import asyncio
import gzip
import logging
import re

import msgspec
import pytest

from context_node.base.config.settings import HttpLimits
from context_node.base.security.api_keys import KeyRing, keys_from_environment
from context_node.http import calls, server
from support.api.http_api import RAW_TIMEOUT_S, Api, has_responses
from support.nodes.in_process import http_api

KEY = "cs_writer_" + "w" * 43
START = b"POST /v1/contexts/c1/messages HTTP/1.1\r\nHost: localhost\r\nContent-Encoding: gzip\r\n"
BODY = gzip.compress(msgspec.json.encode({"message": {"role": "user", "content": "hi"}}))


def ring() -> KeyRing:
    return KeyRing(None, keys_from_environment([f"{KEY}=read+write"]))


@pytest.fixture
def unpacked(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of the bodies that were decompressed."""
    sizes = []

    async def counted(coding: str, data: bytes, bytes_max: int) -> bytes:
        sizes.append(len(data))
        return gzip.decompress(data)

    monkeypatch.setattr(calls, "decompress", counted)
    return sizes


async def test_s5_a_refused_body_is_never_decompressed(
    unpacked: list[int], caplog: pytest.LogCaptureFixture
) -> None:
    """S5: neither without a key nor if Content-Length is too large. The connection stays usable."""
    async with http_api(
        keyring=ring(),
        limits=HttpLimits(message_bytes_max=10**7, batch_bytes_max=10**7),
    ) as api:
        own = b"Authorization: Bearer %b\r\n" % KEY.encode()
        sized = b"Content-Length: %d\r\n\r\n%b"
        too_large = b"Content-Length: 99999999\r\n\r\n" + BODY
        refused = START + sized % (len(BODY), BODY)
        damaged = START + sized % (7, b"no gzip")
        good = START.replace(b"messages", b"messages?create=true") + own + sized % (len(BODY), BODY)
        responses = await api.raw(refused + damaged + good + START + own + too_large, responses=4)
    assert re.findall(rb"HTTP/1\.1 (\d+)", responses) == [b"401", b"401", b"201", b"413"]
    assert unpacked == [len(BODY)]
    assert [
        record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING
    ] == []


async def test_an_empty_body_may_have_a_content_encoding() -> None:
    """Some clients send the header with every request."""
    post = b"POST /v1/contexts HTTP/1.1\r\nHost: localhost\r\nContent-Encoding: gzip\r\n"
    async with http_api() as api:
        response = await api.raw(post + b"Content-Length: 0\r\n\r\n")
    assert response.startswith(b"HTTP/1.1 201")


async def test_s2_dropping_a_refused_body_is_limited_in_size_and_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """S2: the size limit stops a client that continues to send, the time limit one that pauses."""
    start = START + b"Content-Length: 9999999\r\n\r\n"

    async def until_closed(api: Api, body: bytes) -> bytes:
        reader, writer = await asyncio.open_connection(api.server.host, api.server.port)
        try:
            writer.write(start)
            async with asyncio.timeout(RAW_TIMEOUT_S):
                response = await reader.read(65536)
                writer.write(body)
                assert await reader.read() == b""
        finally:
            writer.close()
        return response

    async with http_api(keyring=ring()) as api:
        monkeypatch.setattr(server, "DISCARD_S", 0.05)
        assert has_responses(await until_closed(api, b""), 1)
        monkeypatch.setattr(server, "DISCARD_S", 60.0)
        monkeypatch.setattr(server, "DISCARD_BYTES_MAX", 1000)
        assert has_responses(await until_closed(api, b"x" * 2000), 1)


async def test_the_connection_closes_if_a_refused_body_was_not_sent() -> None:
    """Otherwise the node would drop the client's next request as the body of this one."""
    expecting = START + b"Expect: 100-continue\r\nContent-Length: 9\r\n\r\n"
    async with http_api(keyring=ring()) as api:
        response = await api.raw(expecting)
    assert response.startswith(b"HTTP/1.1 401 ")
    assert b"\r\nConnection: close\r\n" in response


async def test_a_ticket_for_a_non_ascii_id_is_rejected() -> None:
    ticket = "A" * 40
    async with http_api(keyring=ring()) as api:
        for path in (
            f"/v1/contexts/%FF/stream?ticket={ticket}",
            f"/v1/contexts/%C3%A9/stream?ticket={ticket}",
        ):
            assert (await api.get(path, {"Accept": "text/event-stream"})).status == 401
