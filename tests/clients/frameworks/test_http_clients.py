"""A store with the app's own client of httpx, httpx2 or aiohttp."""

import os
import socket
import threading
from collections.abc import Iterator
from contextlib import aclosing, closing
from typing import Any

import aiohttp
import anthropic
import httpx
import httpx2
import openai
import pytest

from contextstore import AsyncStore, ContextStoreError, Store, Unavailable

CLIENTS = [httpx.Client, httpx2.Client, openai.DefaultHttpxClient, anthropic.DefaultHttpxClient]
ASYNC_CLIENTS = [
    aiohttp.ClientSession,
    httpx.AsyncClient,
    httpx2.AsyncClient,
    openai.DefaultAsyncHttpxClient,
    anthropic.DefaultAsyncHttpxClient,
]
QUESTION = {"role": "user", "content": "Where is my order?"}


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(30)
        yield listener


def listener_url(listener: socket.socket) -> str:
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


def respond_once(listener: socket.socket, response: str) -> None:
    """Respond to one request, and refuse connections after it."""

    def respond() -> None:
        with listener, listener.accept()[0] as connection:
            connection.recv(65536)
            connection.sendall(response.encode())

    threading.Thread(target=respond, daemon=True).start()


@pytest.fixture
def urls(listener: socket.socket) -> list[str]:
    """A node that dies in its first response, and a healthy one."""
    respond_once(listener, "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
    return [listener_url(listener), os.environ["CONTEXTSTORE_URL"]]


@pytest.mark.parametrize("client", CLIENTS)
def test_streams_and_calls_move_to_the_next_node(
    client: Any, urls: list[str], store: Store, chat_id: str
) -> None:
    store.context(chat_id).append(QUESTION)
    with Store(urls, http=client()) as own, closing(own.context(chat_id).follow()) as messages:
        assert next(messages)["seq"] == 1
    with Store(urls, http=client()) as own:
        assert own.context(chat_id).append(QUESTION).seq == 2


@pytest.mark.parametrize("client", ASYNC_CLIENTS)
async def test_async_streams_and_calls_move_to_the_next_node(
    client: Any, urls: list[str], store: Store, chat_id: str
) -> None:
    store.context(chat_id).append(QUESTION)
    async with (
        AsyncStore(urls, http=client()) as own,
        aclosing(own.context(chat_id).follow()) as messages,
    ):
        assert (await anext(messages))["seq"] == 1
    async with AsyncStore(urls, http=client()) as own:
        assert (await own.context(chat_id).append(QUESTION)).seq == 2


@pytest.mark.parametrize("client", CLIENTS)
def test_a_silent_node_times_out(client: Any, listener: socket.socket) -> None:
    store = Store(listener_url(listener), timeout_s=0.05, retry_s=0, http=client(timeout=None))
    with store, pytest.raises(Unavailable, match="timed out"):
        store.context("chat").info()


@pytest.mark.parametrize("client", ASYNC_CLIENTS)
async def test_a_silent_node_times_out_with_asyncio(client: Any, listener: socket.socket) -> None:
    http = client(timeout=None)
    async with AsyncStore(listener_url(listener), timeout_s=0.05, retry_s=0, http=http) as store:
        with pytest.raises(Unavailable, match=r"Timeout|timed out"):
            await store.context("chat").info()


def test_a_redirected_write_is_an_error(listener: socket.socket) -> None:
    elsewhere = os.environ["CONTEXTSTORE_URL"] + "/v1/contexts"
    respond_once(listener, f"HTTP/1.1 302 Found\r\nLocation: {elsewhere}\r\n\r\n")
    store = Store(listener_url(listener), retry_s=0, http=openai.DefaultHttpxClient())
    with store, pytest.raises(ContextStoreError) as raised:
        store.context("chat").delete()
    assert raised.value.status == 302


def test_another_kind_of_client_is_rejected_at_once() -> None:
    with pytest.raises(TypeError, match=r"or an httpx2\.Client, not httpx2\.AsyncClient"):
        Store(http=httpx2.AsyncClient())
    with pytest.raises(TypeError, match=r"or an httpx2\.AsyncClient, not openai\.AsyncOpenAI"):
        AsyncStore(http=openai.AsyncOpenAI(api_key="key"))
