"""The tabs of `make bench NAME=tabs`. This runs in its own process, with one side's client.

It reads an `Order` as a line of JSON, and prints a line of JSON for it. Idle tabs then stay open,
and each further line of input gets their `Counts`.
"""

import asyncio
import json
import logging
import re
import resource
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Any, Literal, cast

import msgspec

from contextstore import AsyncStore

USER, ROUTE = "ada", "/live"
LAST_WORDS = b"That is all for today."
"""Each chat ends with these."""
HEADERS = "Host: 127.0.0.1\r\nAccept: text/event-stream\r\n"
RETRY_S = 0.25
"""The pause of a browser before it connects again, as a page's stream asks for."""


class Order(msgspec.Struct):
    task: Literal["open", "reload", "recipe", "pages", "plain"]
    """`recipe` holds idle tabs through the manual's Python recipe. `pages` sends the same requests
    on bare sockets, which costs less. `plain` holds the plain event stream."""
    urls: list[str]
    """Tabs on bare sockets begin on the first node, and go to the others when it is lost."""
    chat_ids: list[str]
    duration_s: float = 60
    """A page's stream ends after this time. Idle tabs open evenly over the same time."""


class Counts(msgspec.Struct):
    open: int = 0
    moved: int = 0
    """The tabs that have got a stream from another node than the first."""
    begun: int = 0
    """The tabs that have got their first response."""
    given_up: int = 0
    """The tabs whose first response was a refusal."""
    refused: int = 0
    """All refusals, also those of a tab that connects again."""
    refusal: str = ""


async def events(
    store: AsyncStore, chat_id: str, last_id: str = "", duration_s: float = 60
) -> AsyncGenerator[bytes]:
    """The body of the manual's route for a tab."""
    if hasattr(store.context(chat_id), "sse"):  # The client of 0.4.
        old: Any = await store.open_chat(chat_id, USER, "read")
        return cast(AsyncGenerator[bytes], old.sse(last_id, duration_s=duration_s))
    chat = await store.open_chat(chat_id, USER, "follow")
    served = await chat.serve(ROUTE, {"Last-Event-ID": last_id}, duration_s=duration_s)
    return cast(AsyncGenerator[bytes], served.body)


async def open_tab(store: AsyncStore, chat_id: str) -> bytes:
    """Return what a new tab gets until it shows the newest message."""
    pieces = [b""]
    async with aclosing(await events(store, chat_id)) as body:
        async for piece in body:
            pieces.append(piece)
            if LAST_WORDS in b"".join(pieces[-2:]):
                return b"".join(pieces)
    raise SystemExit(f"FAILED: a tab of {chat_id} has not got the newest message.")


async def reload(store: AsyncStore, chat_id: str) -> dict[str, int]:
    """Load a chat and its pictures twice. Returns what the second time has taken."""
    etags: dict[str, str] = {}
    for _ in range(2):
        page = await open_tab(store, chat_id)
        found = {"page_bytes": len(page), "file_bytes": 0, "revalidated": 0}
        for link in re.findall(rf"{ROUTE}\?file=\w+", page.decode()):
            chat = await store.open_chat(chat_id, USER, "follow")
            served = await chat.serve(link, {"If-None-Match": etags.get(link, "")})
            etags[link] = served.headers.get("ETag", "")
            found["file_bytes"] += sum([len(piece) async for piece in served.body])
            found["revalidated"] += served.status == 304
    return found


async def hold_by_recipe(
    store: AsyncStore, chat_id: str, duration_s: float, counts: Counts
) -> None:
    last_id, has_begun = "", False
    while True:
        async with aclosing(await events(store, chat_id, last_id, duration_s)) as body:
            async for piece in body:
                counts.begun += not has_begun
                has_begun = True
                last_id = _last_id(piece, last_id)
        await asyncio.sleep(RETRY_S)


class BareTab:
    """A tab together with its app's server, on one socket."""

    def __init__(self, order: Order, number: int, counts: Counts) -> None:
        self._order, self._number, self._counts = order, number, counts
        self._path = f"/v1/contexts/{order.chat_ids[number]}"
        self._last_id = ""
        self._has_begun = self._has_moved = False

    async def hold(self) -> None:
        """Stay connected. A tab that is refused at its first attempt gives up."""
        node, urls = 0, self._order.urls
        while True:
            host, port = urls[node].removeprefix("http://").split(":")
            with suppress(OSError, EOFError):
                reader, writer = await asyncio.open_connection(host, int(port))
                try:
                    while True:
                        if not await self._follow(reader, writer, node):
                            return
                        await asyncio.sleep(RETRY_S)
                finally:
                    writer.close()
            node = 1 + self._number % (len(urls) - 1) if urls[1:] else 0
            await asyncio.sleep(RETRY_S)

    async def _follow(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, node: int
    ) -> bool:
        """Read one stream to its end. Returns whether to connect again."""

        async def get(path: str) -> tuple[bool, bytes]:
            resuming = f"Last-Event-ID: {self._last_id}\r\n" if self._last_id else ""
            writer.write(f"GET {path} HTTP/1.1\r\n{HEADERS}{resuming}\r\n".encode())
            head = await reader.readuntil(b"\r\n\r\n")
            length = re.search(rb"Content-Length: (\d+)", head)
            body = await reader.readexactly(int(length[1])) if length else b""
            return head.startswith(b"HTTP/1.1 200"), body

        if self._order.task == "plain":
            is_ok, body = await get(f"{self._path}/stream?cursor=-1")
        else:
            is_ok, body = await get(self._path)
            if is_ok:
                incarnation = json.loads(body)["incarnation"]
                is_ok, body = await get(f"{self._path}/ui/events?incarnation={incarnation}")
        counts, is_first = self._counts, not self._has_begun
        self._has_begun = True
        counts.begun += is_first
        if not is_ok:
            counts.refused += 1
            counts.given_up += is_first
            counts.refusal = json.loads(body)["message"]
            await asyncio.sleep(0 if is_first else 1)
            return not is_first
        counts.open += 1
        if node and not self._has_moved:
            self._has_moved = True
            counts.moved += 1
        try:
            while size := int(await reader.readuntil(b"\r\n"), 16):
                self._last_id = _last_id(await reader.readexactly(size + 2), self._last_id)
            await reader.readexactly(2)
        finally:
            counts.open -= 1
        return True


def _last_id(piece: bytes, before: str) -> str:
    ids = re.findall(rb"^id: ?(.*)$", piece, re.MULTILINE)
    return str(ids[-1].decode()) if ids else before


async def hold(order: Order, counts: Counts, tab: Callable[[int], Awaitable[None]]) -> None:
    """Open all tabs, and report their counts until the input ends."""

    async def ramp() -> None:
        begun_at, total = loop.time(), len(order.chat_ids)
        for number in range(total):
            await asyncio.sleep(begun_at + order.duration_s * number / total - loop.time())
            if number - counts.begun > 100:  # A busy machine takes longer.
                await asyncio.sleep(0.05)
            tasks.append(asyncio.ensure_future(tab(number)))

    loop, tasks = asyncio.get_running_loop(), list[asyncio.Future[None]]()
    tasks.append(asyncio.create_task(ramp()))
    print("null", flush=True)
    while await asyncio.to_thread(sys.stdin.readline):
        for task in filter(asyncio.Future.done, tasks):
            task.result()
        print(msgspec.json.encode(counts).decode(), flush=True)


async def main() -> None:
    order = msgspec.json.decode(sys.stdin.readline(), type=Order)
    counts = Counts()
    async with AsyncStore(order.urls) as store:
        if order.task == "open":
            for chat_id in order.chat_ids:  # Each waits for a line, so that it can be timed.
                print(len(await open_tab(store, chat_id)), flush=True)
                sys.stdin.readline()
        elif order.task == "reload":
            print(json.dumps(await reload(store, order.chat_ids[0])), flush=True)
        elif order.task == "recipe":
            ids, duration_s = order.chat_ids, order.duration_s
            await hold(order, counts, lambda at: hold_by_recipe(store, ids[at], duration_s, counts))
        else:
            await hold(order, counts, lambda at: BareTab(order, at, counts).hold())


if __name__ == "__main__":
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    logging.getLogger("contextstore").setLevel(logging.ERROR)  # It reports each retry.
    asyncio.run(main())
