"""Sends the largest legal requests to a gateway under a real memory limit, alone and many at once,
while another key asks the model short questions.

A stall is measured as for a node. The short question also waits for the node and for the model's
server, and the gateway's work in that time counts too. So the figure is an upper bound.
"""

import asyncio
import gzip
import re
import string
import sys
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from subprocess import TimeoutExpired
from urllib.parse import urlsplit

import aiohttp
import msgspec

from context_gateway.base.admission import Admission
from support.fault_runs.largest_run import KEY, OTHER_KEY, Probe, Row
from support.gateway import largest_bodies
from support.gateway.gateways import announced_url
from support.gateway.largest_bodies import FLOODS, LIMITED, MARK, UNLIMITED, largest_body
from support.machine.cgroups import memory_limited
from support.machine.waiting import wait_until
from support.nodes.processes import COMMAND, RunningNode, running_node, running_process

FAMILIES = (
    "gpt-oss-20b",
    "llama-3.3-70b",
    "gemma-3-27b",
    "qwen3.5-27b",
    "deepseek-chat",
    "mistral-large-latest",
    "claude-opus-4-7",
    "unknown",
)
"""With `LIMITED`, they load every vocabulary."""
KINDS = ("history", "emoji", "values", "message", "emoji-message", "pictures", "tools")
CASES = (
    *("chat:finished", "stored:finished", "chat:families"),
    *(f"chat:{kind}:limit" for kind in ("history", "values", "message", "gzip", "chunked")),
    *(f"{front}:{kind}" for front in ("chat", "unstored") for kind in KINDS),
    *("stored:history:limit", "stored:history", "stored:values", "stored:pictures", "items:many"),
    *("unstored:continued:limit", "unstored:continued", "stored:continued", "items:listed"),
    *(f"{front}:endless-{name}" for front in ("chat", "stored") for name in FLOODS),
)
"""FRONT:KIND, and `limit` if the model's server names one. `finished` is 400 chats of 100 kB, ten
at a time. `continued` and `listed` are small requests about a stored chat of the largest size."""

FINISHED_CHATS = 400
READ_BYTES_MAX = 16 << 20
"""A caller leaves an endless answer after so much."""
PATHS = {"chat": "/chat/completions", "items": "/conversations"}

_QUESTION = msgspec.json.encode({"model": LIMITED, "input": "Which gate?", "store": False})
SMALL_REQUEST = (
    b"POST /v1/responses HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer %b\r\n"
    b"Content-Length: %d\r\n\r\n%b" % (OTHER_KEY.encode(), len(_QUESTION), _QUESTION)
)


async def gateway_rows(
    folder: Path, cases: Sequence[str], limit_bytes: int, at_once: int, answers: int | None = None
) -> AsyncIterator[Row]:
    """A row for each of these `CASES`. After a kill, the next one gets a new gateway.

    Once `answers` of the callers of a burst have their response, the others disconnect. By default
    all of them wait. Raises `NoCgroup`.
    """
    left = list(cases)
    with memory_limited("gateway", limit_bytes) as launcher, _servers(folder) as options:
        while left:
            with running_process([*launcher, *COMMAND, "gateway", *options], ready=False) as ours:
                async with aiohttp.ClientSession(
                    headers={"Authorization": f"Bearer {KEY}"},
                    connector=aiohttp.TCPConnector(limit=0),
                    timeout=aiohttp.ClientTimeout(sock_read=600),
                ) as http:
                    run = _Run(ours, http, Admission(limit_bytes), at_once)
                    await http.post(f"{run.url}/responses", data=_QUESTION)  # Loads a vocabulary.
                    while left and ours.process.poll() is None:
                        yield await run.row(left.pop(0), answers)


@contextmanager
def _servers(folder: Path) -> Iterator[list[str]]:
    """Runs a node and a model's server. Yields the options of their gateway."""
    with ExitStack() as stack:
        keys = f"{KEY},{OTHER_KEY}"
        node = stack.enter_context(
            running_node(folder, "--memory-limit", "2GiB", CONTEXTSTORE_API_KEYS=keys)
        )
        words = [sys.executable, largest_bodies.__file__]
        model = stack.enter_context(running_process(words, ready=False))
        wait_until(lambda: "http" in "".join(model.errors), "the model's server listens")
        upstream = re.findall(r"http://\S+", "".join(model.errors))[0]
        yield ["--port", "0", "--url", node.url, "--upstream", upstream]


class _Run:
    def __init__(
        self, gateway: RunningNode, http: aiohttp.ClientSession, limits: Admission, at_once: int
    ) -> None:
        self.url = announced_url(gateway)
        self._gateway, self._http, self._limits, self._at_once = gateway, http, limits, at_once
        self._stored_id = ""

    async def row(self, case: str, answers: int | None) -> Row:
        row, process, began_s = Row(case), self._gateway.process, time.monotonic()
        path, bodies = await self._requests(*case.split(":"))
        probe = Probe(process.pid, ("127.0.0.1", urlsplit(self.url).port or 0), SMALL_REQUEST, row)
        turns = asyncio.Semaphore(10 if "finished" in case else self._at_once)

        async def send(number: int) -> str:
            async with turns:
                return await self._send(path, bodies[number % len(bodies)], number, row)

        try:
            row.alone[await send(0)] += 1
            count = FINISHED_CHATS if "finished" in case else self._at_once
            sent = [asyncio.create_task(send(number)) for number in range(1, 1 + count)]
            row.at_once.update(await _statuses(sent, None if "finished" in case else answers))
        finally:
            await asyncio.to_thread(probe.stop)
        row.took_s = time.monotonic() - began_s
        if "Traceback" in (log := "".join(self._gateway.errors)):
            row.problems.append(log[log.index("Traceback") :][:3000])
        with suppress(TimeoutExpired):  # Its connections end before it does.
            await asyncio.to_thread(process.wait, 1 if row.problems else 0)
        if process.poll() is not None:
            row.problems = [f"KILLED, with {process.returncode}"]
        return row

    async def _requests(self, front: str, kind: str, limit: str = "") -> tuple[str, list[bytes]]:
        """The path and the bodies of a case, which are sent in turn."""
        path, model, limits = PATHS.get(front, "/responses"), UNLIMITED, self._limits
        model = LIMITED if limit else kind if kind.startswith("endless") else model
        if kind == "listed":
            return f"/responses/{await self._stored()}/input_items?limit=100", [b""]
        if kind == "continued":
            body = {"model": model, "input": MARK, "previous_response_id": await self._stored()}
            return path, [msgspec.json.encode(body | {"store": front == "stored"})]
        if kind == "finished":
            numbers = range(1 + FINISHED_CHATS)
            return path, [largest_bodies.long_chat(number, front, 100_000) for number in numbers]
        if kind == "families":
            return path, [largest_body("history", front, each, limits) for each in FAMILIES]
        return path, [largest_body(kind, front, model, limits)]

    async def _stored(self) -> str:
        """The id of a response behind the largest history."""
        if not self._stored_id:
            body = largest_body("history", "stored", UNLIMITED, self._limits)
            async with self._http.post(f"{self.url}/responses", data=_pieces(body)) as response:
                assert response.ok, await response.text()
                self._stored_id = re.findall(r"resp_\w+", await response.text())[0]
        return self._stored_id

    async def _send(self, path: str, body: bytes, number: int, row: Row) -> str:
        """Returns the status."""
        letter = string.ascii_letters[number % 52].encode()
        headers = {} if "chunked" in row.name else {"Content-Length": str(len(body))}
        if "gzip" in row.name:
            body = await asyncio.to_thread(gzip.compress, body.replace(MARK.encode(), letter), 1)
            headers, letter = {"Content-Encoding": "gzip"}, MARK.encode()
        is_endless, data = "endless" in row.name, _pieces(body, letter) if body else None
        try:
            async with self._http.request(
                "POST" if body else "GET", self.url + path, data=data, headers=headers
            ) as response:
                last, status = b"", response.status
                async for piece in response.content.iter_any():
                    last = last[-300:] + piece
                    if is_endless and response.content.total_bytes > READ_BYTES_MAX:
                        break
        except (aiohttp.ClientError, TimeoutError) as error:
            row.problems.append(type(error).__name__)
            return "failed"
        may_retry = number and status == 503 and "Retry-After" in response.headers
        if not (is_endless or may_retry) and (status != 200 or b'"server_error"' in last):
            row.problems.append(f"{status} {last[-300:].decode(errors='replace')}")
        return str(status)


async def _statuses(requests: list[asyncio.Task[str]], answers: int | None) -> list[str]:
    """Wait for so many of the requests, or for all, and cancel the rest. Their status is `left`."""
    waiting = set(requests)
    while waiting and (answers is None or len(requests) - len(waiting) < answers):
        _, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    for request in waiting:
        request.cancel()
    await asyncio.gather(*waiting, return_exceptions=True)
    return ["left" if request in waiting else request.result() for request in requests]


async def _pieces(data: bytes, letter: bytes = b"a") -> AsyncIterator[bytes]:
    for start in range(0, len(data), 1 << 18):
        yield data[start : start + (1 << 18)].replace(MARK.encode(), letter)
