"""`make bench NAME=backup`: measures backups and restores of one node against MinIO.

- The time of `contextstore backup restore`, into another number of shards, and of `contextstore
  import`: for many short contexts, and for a few long ones. Both are whole commands.
- The bytes that a second backup sends after some contexts have got a message.
- The latency of appends at a fixed rate, during full backups and between them. It counts from the
  time at which an append was due, and is infinite for a rejected one.
"""

import argparse
import asyncio
import itertools
import json
import math
import os
import random
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import aiohttp

from disk import SAMPLE, Message, read_conversations
from processes import OUR_COMMAND, Server, node_server
from support.machine.minio import running_minio

QUIET = ("--log-level", "warning")
LONG_CONTEXTS = 8
CHANGED_SHARE = 0.03
ROUNDS = 2


def varied(conversations: list[list[Message]]) -> Iterator[list[Message]]:
    """The conversations again and again, each time with other digits and a mark in each text."""
    for number, conversation in enumerate(itertools.cycle(conversations)):
        rng = random.Random(number)
        digits = str.maketrans("0123456789", "".join(rng.sample("0123456789", 10)))
        yield [
            one | {"content": f"{one['content'].translate(digits)} #{rng.getrandbits(32):x}"}
            if isinstance(one.get("content"), str)
            else one
            for one in conversation
        ]


def write_file(path: Path, conversations: list[list[Message]], total: int, length: int) -> int:
    """Write contexts of at least `length` messages, `total` in all. Returns their number."""
    source = varied(conversations)
    with path.open("w") as file:
        for number in itertools.count():
            if total <= 0:
                return number
            messages = next(source)
            while len(messages) < min(length, total):
                messages += [one for one in next(source) if one["role"] != "system"]
            file.write(json.dumps({"id": f"chat-{number}", "messages": messages[:total]}) + "\n")
            total -= len(messages)
    raise AssertionError("the loop returns")


def command(node: Server, *words: str) -> tuple[float, str]:
    """Run `contextstore` against a node. Returns its seconds and its output."""
    began = time.monotonic()
    line = [str(OUR_COMMAND), *words, "--url", node.url, "--quiet"]
    output = subprocess.run(line, check=True, stdout=subprocess.PIPE, text=True).stdout
    return time.monotonic() - began, output


def back_up(node: Server, destination: str, *words: str) -> tuple[float, dict[str, Any]]:
    seconds, output = command(node, "backup", "create", destination, "--json", *words)
    return seconds, json.loads(output)


def read(node: Server, path: str) -> bytes:
    with urllib.request.urlopen(f"{node.url}/v1/contexts/{path}", timeout=120) as response:
        return bytes(response.read())


def compare_restore(old: Server, file: Path, destination: str, folder: Path, title: str) -> None:
    idle_cpu_s = old.cpu_s()
    import_s, _ = command(old, "import", str(file))
    import_cpu_s = old.cpu_s() - idle_cpu_s
    backup_s, backup = back_up(old, destination)
    with node_server(folder / "restored", "--shards", "24", *QUIET) as new:
        idle_cpu_s = new.cpu_s()
        restore_s, _ = command(new, "backup", "restore", destination)
        cpu_s, peak = new.cpu_s() - idle_cpu_s, new.peak_bytes()
        for path in ("chat-0/export", "chat-1/context?format=openai"):
            if read(old, path) != read(new, path):
                raise RuntimeError(f"{path} differs after the restore")
    print(f"{title}: {backup['contexts']:,} contexts, {backup['messages']:,} messages")
    print(f"  import   {import_s:6.1f} s (node: {import_cpu_s:.1f} s of CPU)")
    print(f"  backup   {backup_s:6.1f} s, {backup['bytes'] / 1e6:,.0f} MB")
    print(f"  restore  {restore_s:6.1f} s (node: {cpu_s:.1f} s of CPU, {peak / 2**20:,.0f} MiB)")
    print(f"  restore is {import_s / restore_s:.1f} × as fast as import (goal: 5)", flush=True)


async def append(session: aiohttp.ClientSession, context: int) -> None:
    body = {"message": {"role": "user", "content": f"One more question, {random.random()}."}}
    async with session.post(f"/v1/contexts/chat-{context}/messages", json=body) as response:
        response.raise_for_status()


async def second_backup(node: Server, destination: str, contexts: int) -> None:
    changed = random.sample(range(contexts), max(1, round(contexts * CHANGED_SHARE)))
    async with aiohttp.ClientSession(node.url) as session:
        for context in changed:
            await append(session, context)
    seconds, backup = back_up(node, destination)
    print(
        f"second backup, after an append to {len(changed):,} contexts: {seconds:.1f} s,"
        f" {backup['sent_bytes'] / 1e6:.2f} MB sent"
        f" ({100 * backup['sent_bytes'] / backup['bytes']:.2f} % of the backup)",
        flush=True,
    )


async def append_latency(node: Server, destination: str, contexts: int, rate: int) -> None:
    samples: list[tuple[float, float]] = []  # (due at, latency in ms)

    async def timed(session: aiohttp.ClientSession, due: float) -> None:
        try:
            await append(session, random.randrange(min(contexts, 1_000)))
            samples.append((due, (time.time() - due) * 1000))
        except aiohttp.ClientResponseError:
            samples.append((due, math.inf))

    async def load(session: aiohttp.ClientSession, tasks: asyncio.TaskGroup) -> None:
        for due in itertools.count(time.time(), 1 / rate):
            await asyncio.sleep(max(0.0, due - time.time()))
            tasks.create_task(timed(session, due))

    during, between = [], []
    async with aiohttp.ClientSession(node.url) as session, asyncio.TaskGroup() as tasks:
        loading = tasks.create_task(load(session, tasks))
        await asyncio.sleep(5)  # until the contexts are loaded
        for _ in range(ROUNDS):
            _, backup = await asyncio.to_thread(back_up, node, destination, "--full")
            start, end = (
                datetime.fromisoformat(backup[name]).timestamp()
                for name in ("started_at", "finished_at")
            )
            during.append((start, end))
            between.append((time.time(), time.time() + end - start))
            await asyncio.sleep(end - start)
        loading.cancel()
    print(f"{rate} appends a second, {ROUNDS} full backups")
    p99s = []
    for title, phases in (("without a backup", between), ("during a backup", during)):
        found = [ms for due, ms in samples if any(start <= due < end for start, end in phases)]
        found.sort()
        p50, p99 = found[len(found) // 2], found[len(found) * 99 // 100]
        p99s.append(p99)
        counts = f"{len(found):,} appends, {found.count(math.inf):,} rejected"
        print(f"  {title:17} p50 {p50:5.1f} ms, p99 {p99:5.1f} ms ({counts})")
    print(f"  p99 is {p99s[1] / p99s[0]:.2f} × during a backup (goal: 1.5)", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, default=SAMPLE, help="conversations as JSON Lines")
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--long-messages", type=int, default=200_000, help="of the long contexts")
    parser.add_argument("--quick", action="store_true", help="30,000 messages of each kind")
    parser.add_argument("--rate", type=int, default=300, help="appends a second")
    parser.add_argument("--parts", nargs="+", default=["short", "latency", "long"])
    options = parser.parse_args()
    short, long = (30_000, 30_000) if options.quick else (options.messages, options.long_messages)
    conversations = read_conversations(options.data)
    with tempfile.TemporaryDirectory() as name, running_minio(Path(name) / "minio") as minio:
        os.environ.update(minio.environment)
        for shape, total, length in (("short", short, 1), ("long", long, long // LONG_CONTEXTS)):
            if shape not in options.parts:
                continue
            with tempfile.TemporaryDirectory() as scratch:
                folder, destination = Path(scratch), f"s3://backups/{shape}"
                contexts = write_file(file := folder / "chats.jsonl", conversations, total, length)
                with node_server(folder / "data", *QUIET) as node:
                    compare_restore(node, file, destination, folder, f"{shape} contexts")
                    if shape == "short":
                        asyncio.run(second_backup(node, destination, contexts))
                    if shape == "short" and "latency" in options.parts:
                        asyncio.run(append_latency(node, destination, contexts, options.rate))


if __name__ == "__main__":
    main()
