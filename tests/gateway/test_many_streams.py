"""Hundreds of long chats stream at once, while other keys hold their connections idle."""

import asyncio
import json
import re
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import aiohttp
import httpx
import pytest

from context_node.base.security.api_keys import Scope, create_key
from support.gateway.gateways import Gateway, recordings, running_gateway, user
from support.gateway.largest_bodies import long_chat
from support.gateway.model_server import Model, end, running_model, text
from support.machine.waiting import wait_until
from support.nodes.processes import running_node

pytestmark = pytest.mark.slow

CHATS, CHAT_BYTES, MEMORY_MIB = 300, 143_000, 512


@contextmanager
def stalled(gateway: Gateway, key: str, headers: str, body: bytes = b"") -> Iterator[None]:
    """A connection that sends this much of a request, and reads nothing."""
    url = httpx.URL(gateway.url)
    start = "POST /v1/chat/completions HTTP/1.1\r\nHost: localhost\r\n"
    with socket.create_connection((url.host, url.port), timeout=60) as connection:
        connection.sendall(f"{start}Authorization: Bearer {key}\r\n{headers}\r\n\r\n".encode())
        connection.sendall(body)
        yield


@contextmanager
def idle_callers(gateway: Gateway, model: Model, reader: str, writer: str) -> Iterator[None]:
    """Two uploads with only headers, one that is chunked and slow, and 17 unread answers."""
    history = [user("word " * 2_000), {"role": "assistant", "content": "Fine."}] * 30
    body = json.dumps({"model": "chat", "stream": True, "messages": [*history, user("Go")]})
    model.plays.extend([[text("Unread"), threading.Event()]] * 17)
    with ExitStack() as stack:
        for _ in range(17):
            length = f"Content-Length: {len(body)}"
            stack.enter_context(stalled(gateway, writer, length, body.encode()))
        wait_until(lambda: not model.plays, "the model has these requests", 120)
        for _ in range(2):
            stack.enter_context(stalled(gateway, reader, "Content-Length: 17000000"))
        stack.enter_context(stalled(gateway, reader, "Transfer-Encoding: chunked", b"1\r\n{\r\n"))
        yield


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("front", ["chat", "unstored"])
@pytest.mark.full
def test_s8_300_long_chats_stream_at_once_beside_idle_keys(tmp_path: Path, front: str):
    async def read_all(gateway: Gateway) -> None:
        path, have_begun = "/chat/completions" if front == "chat" else "/responses", set[int]()

        async def read(number: int) -> None:
            body = long_chat(number, front, CHAT_BYTES)
            async with http.post(gateway.url + path, data=body) as response:
                assert response.status == 200, await response.text()
                await response.content.readuntil(b"First")
                have_begun.add(number)
                if len(have_begun) == CHATS:
                    go_on.set()
                assert b"Last" in await response.read()

        options = {"connector": aiohttp.TCPConnector(limit=0), "timeout": aiohttp.ClientTimeout()}
        async with aiohttp.ClientSession(headers=dict(gateway.http.headers), **options) as http:
            await asyncio.gather(*map(read, range(CHATS)))

    file, go_on = tmp_path / "keys.jsonl", threading.Event()
    busy, writer = (create_key(file, name, prefix=f"{name}:").plain for name in ("busy", "idle"))
    reader = create_key(file, "reader", [Scope.READ]).plain
    with (
        running_model(1_000_000) as model,
        running_node(tmp_path, "--api-keys-file", str(file)) as node,
        running_gateway(node.url, model.url, "--memory-mib", str(MEMORY_MIB), key=busy) as gateway,
    ):
        with idle_callers(gateway, model, reader, writer):
            model.plays.extend([[text("First"), go_on, text("Last"), end()]] * CHATS)
            asyncio.run(read_all(gateway))
        if front == "chat":
            # The deadline is for progress, because the total depends on the machine and its load.
            while (done := recordings(gateway)) < CHATS:
                wait_until(lambda: recordings(gateway) > done, "the next recording", 120, 1)
            assert recordings(gateway, "ok") == CHATS, gateway.running.errors[-1]
        status = Path(f"/proc/{gateway.running.process.pid}/status").read_text()

    peak_mib = int(re.findall(r"VmHWM:\s+(\d+)", status)[0]) >> 10
    print(f"The gateway had at most {peak_mib} MiB.")
    assert peak_mib < MEMORY_MIB
