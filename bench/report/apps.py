"""An agent's step as an app takes it: append a message, and get the window as Python's objects."""

import contextlib
from collections.abc import Iterator
from typing import Any, NamedTuple, Protocol

import httpx

import contextstore
from dialogue import Message

TIMEOUT_S = 120.0


class Seen(NamedTuple):
    """What an app has after a step."""

    messages: list[Any]
    rewritten_version: int
    """Changes with each compaction. 0 for a store that has none."""


class App(Protocol):
    def step(self, chat: str, message: Message, format: str) -> Seen: ...

    def read(self, chat: str, format: str) -> Seen: ...


class OverHttp:
    """Two requests, and the whole window without compression. Every system has these routes."""

    def __init__(self, http: httpx.Client) -> None:
        self._http = http

    def configure(self, chat: str, settings: dict[str, Any]) -> None:
        self._http.put(f"/v1/contexts/{chat}", json=settings).raise_for_status()

    def append(self, chat: str, messages: list[Message]) -> None:
        body = {"message": messages[0]} if len(messages) == 1 else {"messages": messages}
        self._http.post(f"/v1/contexts/{chat}/messages", json=body).raise_for_status()

    def step(self, chat: str, message: Message, format: str) -> Seen:
        self.append(chat, [message])
        return self.read(chat, format)

    def read(self, chat: str, format: str) -> Seen:
        response = self._http.get(f"/v1/contexts/{chat}/context", params={"format": format})
        window = response.raise_for_status().json()
        return Seen(_messages(window), window.get("rewritten_version", 0))


class WithClient:
    """Our Python client with its default settings."""

    def __init__(self, store: contextstore.Store) -> None:
        self._store = store

    def step(self, chat: str, message: Message, format: str) -> Seen:
        window = self._store.context(chat).step(format, message)
        return Seen(_messages(window), window.body["rewritten_version"])

    def read(self, chat: str, format: str) -> Seen:
        window = self._store.context(chat).window(format)
        return Seen(_messages(window), window.body["rewritten_version"])


def _messages(window: Any) -> list[Any]:
    found: list[Any] = window["contents" if "contents" in window else "messages"]
    return found


@contextlib.contextmanager
def over_http(url: str) -> Iterator[OverHttp]:
    headers = {"Accept-Encoding": "identity"}
    with httpx.Client(base_url=url, headers=headers, timeout=TIMEOUT_S) as http:
        yield OverHttp(http)


@contextlib.contextmanager
def with_client(url: str) -> Iterator[WithClient]:
    with contextstore.Store(url, timeout_s=TIMEOUT_S) as store:
        yield WithClient(store)
