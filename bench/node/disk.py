"""`make bench NAME=disk`: compares the size of a node's state files with that of its messages.

The conversations are joined into contexts of about 100,000 tokens. A new node gets them in batches,
or one message at a time to all contexts in turn, with and without idempotency keys. Each row has
the bytes of the state files for each byte of JSON that was sent: at their peak while the node runs,
and after it has stopped. The Raft log is not counted: its size has a limit.

Each shard gets the same load as in a node with 200 contexts and 32 shards (`--contexts 200`).
`CONTEXTSTORE_SEARCH_INDEX=false` measures a node without the search index. `--fork 10000` measures
the time and the space that a fork of so many messages takes.
"""

import argparse
import asyncio
import contextlib
import gzip
import itertools
import json
import sys
import tempfile
import time
import timeit
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import apsw

from context_node import formats
from contextstore import Store
from processes import node_server

Message = dict[str, Any]

SAMPLE = Path(__file__).parents[1] / "sample_conversations.jsonl"
CONTEXT_BYTES = 365_000
CONTEXT_MESSAGES_MAX = 1_000
CONTEXTS_PER_SHARD = 200 / 32
SHORT_CHARS_MAX = 200
FLUSH_S = 6.0
"""Time in which a node stores all its changes."""

FILLS = {"batches": (100, True), "single": (1, False), "single, keys": (1, True)}
"""By name: messages in a request, and whether it has an idempotency key."""


def as_recorded(conversation: list[Message]) -> list[Message]:
    return conversation


def with_ids(conversation: list[Message]) -> list[Message]:
    """UI messages of the AI SDK. Each gets an id when it is sent."""
    stored = [
        {"seq": seq, "role": each.role, "parts": each.parts, "metadata": {}}
        for seq, each in enumerate(formats.read(conversation), 1)
    ]
    return [{**message, "id": ""} for message in formats.write_history(stored, "ai-sdk")]


def only_short(conversation: list[Message]) -> list[Message]:
    """The short texts, as in a chat between people."""
    return [
        message
        for message in conversation
        if message.keys() == {"role", "content"} and len(message["content"]) <= SHORT_CHARS_MAX
    ]


KINDS: dict[str, Callable[[list[Message]], list[Message]]] = {
    "recorded": as_recorded,
    "ids": with_ids,
    "short": only_short,
}


def read_conversations(path: Path) -> list[list[Message]]:
    """The conversations in a file of JSON lines, or in a folder of mini-swe-agent's runs. System
    messages are left out, because the conversations are joined."""
    if path.is_dir():
        runs = [json.loads(file.read_bytes()) for file in sorted(path.rglob("*.traj.json"))[:200]]
        found = [
            [{"role": each["role"], "content": each["content"]} for each in run["messages"]]
            for run in runs
        ]
    else:
        text = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
        found = [json.loads(line)["messages"] for line in text.splitlines() if line.strip()]
    return [[each for each in messages if each["role"] != "system"] for messages in found]


def joined(conversations: list[list[Message]], first: int) -> list[bytes]:
    """The messages of one context as compact JSON, from conversation number `first` on."""
    following = itertools.islice(itertools.cycle(conversations), first, None)
    encoded: list[bytes] = []
    size = 0
    for message in itertools.chain.from_iterable(following):
        named = {**message, "id": str(uuid.uuid4())} if "id" in message else message
        encoded.append(json.dumps(named, separators=(",", ":"), ensure_ascii=False).encode())
        size += len(encoded[-1])
        if size >= CONTEXT_BYTES or len(encoded) == CONTEXT_MESSAGES_MAX:
            break
    return encoded


async def fill(url: str, contexts: list[list[bytes]], batch: int, has_keys: bool) -> None:
    """Append to all contexts at once, so that they take turns."""

    async def append_all(session: aiohttp.ClientSession, number: int) -> None:
        messages = contexts[number]
        for first in range(0, len(messages), batch):
            headers = {"Content-Type": "application/json"}
            if has_keys:
                headers["Idempotency-Key"] = uuid.uuid4().hex
            target = f"{url}/v1/contexts/chat-{number}/messages?create=true"
            body = b'{"messages":[%b]}' % b",".join(messages[first : first + batch])
            while True:
                async with session.post(target, data=body, headers=headers) as response:
                    if response.ok:
                        break
                    if (await response.json())["error"] != "overloaded":
                        raise RuntimeError(await response.text())
                await asyncio.sleep(int(response.headers["Retry-After"]))

    async with aiohttp.ClientSession() as session, asyncio.TaskGroup() as group:
        for number in range(len(contexts)):
            group.create_task(append_all(session, number))


async def peak_bytes(folder: Path, filling: Any) -> int:
    """The largest size of the state files until all that `filling` sends is stored."""
    task = asyncio.create_task(filling)
    peak, until = 0, time.monotonic() + FLUSH_S
    while time.monotonic() < until:
        await asyncio.sleep(0.1)
        peak = max(peak, sum(file_sizes(folder)))
        if not task.done():
            until = time.monotonic() + FLUSH_S
    await task
    return peak


def file_sizes(folder: Path) -> Iterator[int]:
    for path in folder.glob("state/*"):
        with contextlib.suppress(FileNotFoundError):
            yield path.stat().st_size


def table_bytes(folder: Path) -> dict[str, int]:
    """The size of each table and index in the state files of a node that has stopped."""
    sizes: dict[str, int] = {}
    for path in folder.glob("state/*.db"):
        with contextlib.closing(apsw.Connection(str(path))) as database:
            for name, size in database.execute("SELECT name, sum(pgsize) FROM dbstat GROUP BY 1"):
                sizes[name] = sizes.get(name, 0) + size
    return sizes


def measure(contexts: list[list[bytes]], batch: int, has_keys: bool) -> str:
    """Fill a new node, and describe its files."""
    sent = sum(len(message) for messages in contexts for message in messages)
    count = sum(map(len, contexts))
    shards = max(1, round(len(contexts) / CONTEXTS_PER_SHARD))
    with tempfile.TemporaryDirectory(prefix="contextstore-disk-") as name:
        folder = Path(name)
        with node_server(folder, "--shards", str(shards)) as node:
            running = asyncio.run(peak_bytes(folder, fill(node.url, contexts, batch, has_keys)))
        stopped = sum(file_sizes(folder))
        tables = [
            f"{table} {size / count:.0f}"
            for table, size in table_bytes(folder).items()
            if size > stopped / 50
        ]
    return (
        f"{sent / 1e6:.1f} MB | {sent / count:.0f} | {running / sent:.2f} | {stopped / sent:.2f} |"
        f" {', '.join(tables)}"
    )


def measure_fork(conversations: list[list[Message]], count: int) -> str:
    """Fork a context of `count` messages five times, in a node that has stored it."""
    history = itertools.islice(itertools.chain.from_iterable(itertools.cycle(conversations)), count)
    messages = [json.dumps(message).encode() for message in history]
    with tempfile.TemporaryDirectory(prefix="contextstore-disk-") as name:
        with node_server(Path(name)) as node:
            asyncio.run(fill(node.url, [messages], 100, False))
        before = sum(file_sizes(Path(name)))
        with node_server(Path(name)) as node, Store(node.url) as store:
            seconds = timeit.repeat(store.context("chat-0").fork, number=1, repeat=5)
        added = (sum(file_sizes(Path(name))) - before) / len(seconds)
    sent = f"{count:,} messages, {sum(map(len, messages)) / 1e6:.1f} MB as JSON"
    return f"{sent}: {sorted(seconds)[2]:.2f} s and {added / 1e6:.1f} MB of disk for each fork"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, default=SAMPLE, help="a file, or a folder of runs")
    parser.add_argument("--contexts", type=int, default=25)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=list(KINDS))
    parser.add_argument("--fills", nargs="+", choices=FILLS, default=list(FILLS))
    parser.add_argument("--quick", action="store_true", help="one shard, one fill")
    parser.add_argument("--fork", type=int, metavar="MESSAGES", help="measure only a fork")
    options = parser.parse_args()
    if options.quick:
        options.contexts, options.fills = 6, ["single, keys"]
    recorded = read_conversations(options.data.expanduser())
    if not recorded:
        sys.exit(f"{options.data} has no conversations.")
    if options.fork:
        return print(measure_fork(recorded, options.fork))
    print("| messages | fill | sent | bytes each | running | stopped | stored bytes each |")
    print("| --- " * 7 + "|")
    for kind in options.kinds:
        conversations = [each for each in map(KINDS[kind], recorded) if each]
        contexts = [joined(conversations, 7 * number) for number in range(options.contexts)]
        for name in options.fills if conversations else ():
            print(f"| {kind} | {name} | {measure(contexts, *FILLS[name])} |", flush=True)


if __name__ == "__main__":
    main()
