"""`make bench NAME=uploads`: the latency of small appends on three nodes, with and without uploads.

Appends arrive at a fixed rate, at any node, and count from the time at which they were due. In
every other phase, other processes append images of 10 MB, one after the other, also at any node.
"""

import argparse
import asyncio
import base64
import itertools
import math
import os
import random
import struct
import tempfile
import time
import urllib.error
import urllib.request
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import aiohttp

from systems import ask, our_nodes

CONTEXTS = 200
SETTLE_S = 2.0
"""Pause after a phase, so that the next one does not measure its flushes."""

PNG = b"\x89PNG\r\n\x1a\n\x00\x00\x00\rIHDR" + struct.pack(">II", 2048, 2048)
BODY = (
    b'{"message":{"role":"user","content":[{"type":"image_url","image_url":'
    b'{"url":"data:image/png;base64,%b%b"}}]}}'
)


def upload(urls: list[str], size: int, until_s: float) -> tuple[list[float], int]:
    """Append different images until a time. Returns their seconds, and the number of refusals."""
    noise, took, refused = base64.b64encode(os.urandom(size)), [], 0
    while (began_s := time.time()) < until_s:
        body = BODY % (base64.b64encode(PNG + os.urandom(12)), noise)
        url = f"{random.choice(urls)}/v1/contexts/{os.urandom(8).hex()}/messages?create=true"
        request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
        try:
            urllib.request.urlopen(request, timeout=60).close()
            took.append(time.time() - began_s)
        except urllib.error.HTTPError as error:
            if error.code != 503:
                raise
            refused += 1
    return took, refused


async def appends(
    session: aiohttp.ClientSession, urls: list[str], rate: int, seconds: float
) -> list[float]:
    """The latencies in ms; infinite for a refused append."""

    async def append(due_s: float) -> float:
        path = f"/v1/contexts/chat-{random.randrange(CONTEXTS)}/messages?create=true"
        body = {"message": {"role": "user", "content": f"One more question, {random.random()}."}}
        async with session.post(random.choice(urls) + path, json=body) as response:
            await response.read()
            return (time.time() - due_s) * 1000 if response.ok else math.inf

    tasks = []
    for due_s in itertools.islice(itertools.count(time.time(), 1 / rate), int(rate * seconds)):
        await asyncio.sleep(max(0.0, due_s - time.time()))
        tasks.append(asyncio.create_task(append(due_s)))
    return await asyncio.gather(*tasks)


def terms(url: str) -> int:
    """The sum of all shards' terms. Each election raises it."""
    return sum(shard["term"] for shard in ask(f"{url}/v1/cluster")[0]["shards"])


async def measure(urls: list[str], options: argparse.Namespace) -> bool:
    """Print the results. Returns whether they meet the goal."""
    alone: list[float] = []
    with_uploads: list[float] = []
    took: list[float] = []
    refused, loop = 0, asyncio.get_running_loop()
    with ProcessPoolExecutor(options.uploaders) as pool:
        async with aiohttp.ClientSession() as session:
            await appends(session, urls, options.rate, min(5, options.seconds))
            before = terms(urls[0])
            for _ in range(options.rounds):
                alone += await appends(session, urls, options.rate, options.seconds)
                job = urls, options.megabytes * 10**6, time.time() + options.seconds
                jobs = [loop.run_in_executor(pool, upload, *job) for _ in range(options.uploaders)]
                with_uploads += await appends(session, urls, options.rate, options.seconds)
                for seconds, count in await asyncio.gather(*jobs):
                    took += seconds
                    refused += count
                await asyncio.sleep(SETTLE_S)
    elections, p99s = terms(urls[0]) - before, []
    print(f"{options.rate} appends a second on three nodes")
    for title, found in (
        ("without uploads", sorted(alone)),
        ("with uploads", sorted(with_uploads)),
    ):
        p99s.append(found[len(found) * 99 // 100])
        print(
            f"  {title:15} p50 {found[len(found) // 2]:5.1f} ms, p99 {p99s[-1]:5.1f} ms"
            f" ({len(found):,} appends, {found.count(math.inf):,} refused)"
        )
    mean_s = sum(took) / max(1, len(took))
    print(
        f"  {len(took)} uploads of {options.megabytes} MB, {mean_s:.1f} s each, {refused} refused"
    )
    print(f"  p99 is {p99s[1] / p99s[0]:.2f} × (goal: 3), with {elections} elections (goal: 0)")
    return bool(took) and p99s[1] <= 3 * p99s[0] and not elections


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rate", type=int, default=200, help="appends a second")
    parser.add_argument("--seconds", type=float, default=15, help="of each phase")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--megabytes", type=int, default=10, help="of each image")
    parser.add_argument("--uploaders", type=int, default=1)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, our_nodes(Path(folder)) as (ports, _):
        is_met = asyncio.run(measure([f"http://127.0.0.1:{port}" for port in ports], options))
    raise SystemExit(0 if is_met else 1)


if __name__ == "__main__":
    main()
