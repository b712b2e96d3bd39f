"""Measures what it costs to save an answer while it is written: by deltas, and whole.

    bench/node/streaming.py [--quick] [--kilobytes 32] [--saves 400] [--command OTHER/contextstore]

Prints the node's CPU time for the first and the last tenth of the saves (medians; the two take
turns, so a drift of the machine's speed affects both), for the save that seals the answer, and the
bytes that the kernel was given for the disk (`write_bytes` in /proc/PID/io), up to the node's stop.
"""

import argparse
import contextlib
import json
import os
import socket
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from processes import OUR_COMMAND, Server, node_server

QUIET = ("--log-level", "warning")
PROSE = Path(__file__).parents[2] / "docs" / "using"


class Case(NamedTuple):
    """A kind of answer. `path` leads to its text in the `message`."""

    message: Callable[[str], dict[str, Any]]
    path: list[str | int]
    follower: str | None = None
    """The format of a stream that follows the context."""
    window_messages: int = 0


def _text(text: str) -> dict[str, Any]:
    return {"role": "assistant", "content": text}


def _thinking(text: str) -> dict[str, Any]:
    thinking = {"type": "thinking", "thinking": "Let me see. " * 200, "signature": "c2ln"}
    return {"role": "assistant", "content": [thinking, {"type": "text", "text": text}]}


def _arguments(text: str) -> dict[str, Any]:
    call = {"type": "tool-write", "toolCallId": "a", "state": "input-streaming"}
    return {"role": "assistant", "parts": [{**call, "input": {"path": "a.md", "text": text}}]}


CASES = {
    "text": Case(_text, ["content"]),
    "text, a follower": Case(_text, ["content"], "openai"),
    "text, window of 5,000": Case(_text, ["content"], window_messages=5_000),
    "Claude's thinking, then text": Case(_thinking, ["content", 1, "text"], None, 5_000),
    "tool arguments of the AI SDK": Case(_arguments, ["parts", 0, "input", "text"]),
}


class Answer:
    """An answer in a new context, which is saved piece by piece."""

    def __init__(self, node: Server, name: str, case: Case, by_deltas: bool) -> None:
        self._connection = HTTPConnection(urlsplit(node.url).netloc)
        self._node, self._case, self._by_deltas = node, case, by_deltas
        self.path = f"/v1/contexts/{name}"
        self._text, self._version = "", 0
        self._call("PUT", "", {"token_budget": 1_000_000})
        for _ in range(0, case.window_messages, 500):
            turn = [
                {"role": role, "content": "Some words. " * 20} for role in ("user", "assistant")
            ]
            self._call("POST", "/messages", {"messages": turn * 250})

    def save(self, text: str, is_open: bool = True) -> None:
        """Save the answer with this text added."""
        self._text += text
        body: dict[str, Any] = {"id": "answer", "open": is_open}
        if self._by_deltas and self._version:
            changes = [{"path": self._case.path, "text": text}]
            body |= {"base_version": self._version, "changes": changes}
            self._version = self._call("POST", "/deltas", body)["version"]
        else:
            body = {"message": {**self._case.message(self._text), **body}}
            self._version = self._call("POST", "/messages", body)["version"]

    def cost_us(self, text: str, is_open: bool = True) -> float:
        """`save`, and the node's CPU time for it."""
        before = _cpu_ns(self._node)
        self.save(text, is_open)
        time.sleep(0.002)  # for the follower's frame
        return (_cpu_ns(self._node) - before) / 1000

    def _call(self, method: str, path: str, body: object) -> Any:
        headers = {"Content-Type": "application/json"}
        self._connection.request(method, self.path + path, json.dumps(body).encode(), headers)
        response = self._connection.getresponse()
        data = response.read()
        if response.status >= 300:
            raise RuntimeError(data)
        return json.loads(data)


def _cpu_ns(node: Server) -> int:
    tasks = Path(f"/proc/{node.process.pid}/task").iterdir()
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks)


@contextlib.contextmanager
def followed(node: Server, path: str, format: str | None) -> Iterator[None]:
    """Read the stream of a context during the block, unless `format` is None."""
    if format is None:
        yield
        return
    url = urlsplit(node.url)
    with socket.create_connection((url.hostname, url.port or 80)) as stream:
        headers = f"Host: {url.netloc}\r\nAccept: text/event-stream\r\n\r\n"
        stream.sendall(f"GET {path}/stream?format={format} HTTP/1.1\r\n{headers}".encode())

        def read() -> None:
            while stream.recv(1 << 20):
                pass

        reader = threading.Thread(target=read)
        reader.start()
        yield
        stream.shutdown(socket.SHUT_RDWR)
        reader.join()


def costs_us(
    node: Server, name: str, case: Case, pieces: list[str], by_deltas: bool
) -> tuple[float, float, float]:
    """The cost of one of the first saves, of one of the last, and of the one that seals."""
    young, old = (Answer(node, f"{name}-{age}", case, by_deltas) for age in ("young", "old"))
    tenth = len(pieces) // 10
    with followed(node, young.path, case.follower), followed(node, old.path, case.follower):
        for piece in pieces[:-tenth]:
            old.save(piece)
        pairs = zip(pieces[:tenth], pieces[-tenth:], strict=True)
        first, last = zip(*[(young.cost_us(a), old.cost_us(b)) for a, b in pairs], strict=True)
        return statistics.median(first), statistics.median(last), old.cost_us("", is_open=False)


def bytes_written(folder: Path, pieces: list[str], by_deltas: bool, options: Any) -> int:
    """What a new node writes for one answer, also at its stop, more than for one of one piece."""
    totals = []
    for number, saved in enumerate((pieces[:1], pieces)):
        before = _written_by_children()
        with node_server(
            folder / f"{by_deltas}-{number}", *QUIET, command=_command(by_deltas, options)
        ) as node:
            answer = Answer(node, "answer", CASES["text"], by_deltas)
            for piece in saved:
                answer.save(piece)
                time.sleep(options.pause_s)
            answer.save("", is_open=False)
        totals.append(_written_by_children() - before)
    return totals[1] - totals[0]


def _written_by_children() -> int:
    """The kernel adds the figures of a process that has ended to those of its parent."""
    lines = Path(f"/proc/{os.getpid()}/io").read_text().splitlines()
    return int(dict(line.split(": ") for line in lines)["write_bytes"])


def _command(by_deltas: bool, options: Any) -> Path:
    return OUR_COMMAND if by_deltas else Path(options.command)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="one turn, and no pauses")
    parser.add_argument("--kilobytes", type=int, default=32, help="size of the answer (32)")
    parser.add_argument("--saves", type=int, default=400, help="number of saves (400)")
    parser.add_argument("--turns", type=int, default=6, help="turns (6)")
    parser.add_argument("--pause-s", type=float, default=0.05, help="between saves, for the bytes")
    parser.add_argument("--data", type=Path, help="a text file (default: the documentation)")
    parser.add_argument("--command", default=OUR_COMMAND, help="the node for the whole saves")
    options = parser.parse_args()
    if options.quick:
        options.turns, options.pause_s = 1, 0.0
    text = "".join(each.read_text() for each in [options.data] if each) or "".join(
        each.read_text() for each in sorted(PROSE.glob("*.md"))
    )
    size = options.kilobytes * 1000 // options.saves
    text *= size * options.saves // len(text) + 1
    pieces = [text[start * size :][:size] for start in range(options.saves)]
    print(f"An answer of {options.kilobytes} kB in {options.saves} saves; CPU time in µs")
    print(f"{'':<30}{'':<8}{'first':>7}{'last':>7}{'last/first':>12}{'sealing':>9}")
    with tempfile.TemporaryDirectory(prefix="contextstore-streaming-") as name:
        folder = Path(name)
        with (
            node_server(folder / "deltas", *QUIET) as ours,
            node_server(folder / "whole", *QUIET, command=Path(options.command)) as other,
        ):
            for node in (ours, other):  # A word costs more the first time that a node sees it.
                costs_us(node, "warm-up", CASES["text"], pieces, node is ours)
            for number, (title, case) in enumerate(CASES.items()):
                for way, node, turns in (("deltas", ours, options.turns), ("whole", other, 1)):
                    found = [
                        costs_us(node, f"c{number}-{turn}", case, pieces, way == "deltas")
                        for turn in range(turns)
                    ]
                    first, last, sealing = map(statistics.median, zip(*found, strict=True))
                    ratio = statistics.median(each[1] / each[0] for each in found)
                    figures = f"{first:7.0f}{last:7.0f}{ratio:10.2f} ×{sealing:9.0f}"
                    print(f"{title:<30}{way:<8}{figures}", flush=True)
        deltas, whole = (bytes_written(folder, pieces, way, options) for way in (True, False))
    print(f"Written: {deltas / 1e6:.1f} MB by deltas, {whole / 1e6:.1f} MB whole:", end=" ")
    print(f"{deltas / whole:.2f} ×" if whole else "this file system counts no bytes")


if __name__ == "__main__":
    main()
