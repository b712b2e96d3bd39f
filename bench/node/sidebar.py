"""Compares a sidebar, 20 chats by last message, on nodes with 1,000 and 1,000,000 chats.

    bench/node/sidebar.py [--contexts 1000000] [--lists 300]

One user has half of the chats, and all others have 25 each. Each list is for a random user,
directly after one of their chats got a message and another one a new title. It must begin with the
first of the two. The nodes take turns, so that a drift of the machine's speed affects both.

The chats are copies of a real one, with their own ids, metadata and times. They are written to the
state databases while the node is stopped, in the order of time, by the flush that a node uses.
"""

import argparse
import contextlib
import dataclasses
import http.client
import json
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import msgspec

from context_node.contexts.shard.changes import LoadedBatch
from context_node.contexts.shard.context import encode_record, read_record
from context_node.contexts.shard.index_terms import index_terms
from context_node.contexts.shard.loads import RowBatch
from context_node.contexts.window.preambles import NO_PREAMBLE
from context_node.replication.shards import shard_for
from context_node.storage.state.packing import pack
from context_node.storage.state.rows import StateChanges, context_row, machine_record
from context_node.storage.state.state_store import StateOptions, StateStore
from processes import node_server

SHARDS, SMALL, PAGE, CHATS_PER_USER = 32, 1_000, 20, 25
RATIO_MAX = 2.0
OPTIONS = "--shards", str(SHARDS), "--log-level", "warning"

CASES: dict[str, tuple[bool, Callable[[int], str]]] = {
    "a user with 25 chats": (False, lambda user: f"metadata.user={user}"),
    "the same by prefix": (False, lambda user: f"prefix=u{user}:"),
    "the same, and a common value": (False, lambda user: f"metadata.app=shop&metadata.user={user}"),
    "a user with half of all chats": (True, lambda user: f"metadata.user={user}"),
    "a value common to all": (False, lambda _user: "metadata.app=shop"),
    "no filter": (False, lambda _user: "status=active"),
}
"""Whether the user has half of the chats, and the filter for a user."""


class Api:
    """One connection to a node."""

    def __init__(self, url: str) -> None:
        self._connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=60)

    def call(self, method: str, path: str, body: Any = None) -> bytes:
        data = None if body is None else json.dumps(body)
        self._connection.request(method, f"/v1{path}", data, {"Content-Type": "application/json"})
        response = self._connection.getresponse()
        content = response.read()
        if response.status >= 300:
            raise RuntimeError(f"{method} {path}: {response.status} {content!r}")
        return content

    def append(self, context_id: str, *texts: str) -> None:
        roles = ("user", "assistant")
        messages = [
            {"role": role, "content": text} for role, text in zip(roles, texts, strict=False)
        ]
        self.call("POST", f"/contexts/{context_id}/messages?create=true", {"messages": messages})


def user_of(number: int, count: int) -> int:
    return 0 if number % 2 else 1 + number // 2 % (count // 2 // CHATS_PER_USER)


def id_of(number: int, count: int) -> str:
    return f"u{user_of(number, count)}:{number * 0x9E3779B97F4A7C15 % 2**64:016x}"


def fill(folder: Path, count: int) -> None:
    """Make a data directory with `count` chats."""
    with node_server(folder, *OPTIONS) as node:
        Api(node.url).append("model", "Where is my order of last Tuesday?", "It is in Porto.")
    paths = [str(next(folder.glob(f"state/{shard:05d}-*.db"))) for shard in range(SHARDS)]
    home = shard_for("model", SHARDS)
    with contextlib.closing(StateStore(paths[home], home)) as store:
        row = store.context_by_id("model")
        assert row is not None
        packed = [pack(body, info) for _, body, info in store.messages(row.ordinal, [(1, 2)])]
    numbers: list[list[int]] = [[] for _ in range(SHARDS)]
    for number in range(count):
        numbers[shard_for(id_of(number, count), SHARDS)].append(number)
    with ProcessPoolExecutor() as pool:
        jobs = [
            pool.submit(fill_shard, paths[shard], shard, numbers[shard], count, row.record, packed)
            for shard in range(SHARDS)
        ]
        for job in jobs:
            job.result()


def fill_shard(
    path: str, shard: int, numbers: list[int], count: int, record: bytes, packed: list[bytes]
) -> None:
    meta, window = read_record(record)
    newest_ms = meta.created_at_ms
    with contextlib.closing(StateStore(path, shard, StateOptions(cache_bytes=128 << 20))) as store:
        machine = machine_record(store.applied().machine)
        after = msgspec.structs.replace(machine, next_ordinal=machine.next_ordinal + len(numbers))
        flush = StateChanges(
            dataclasses.replace(store.applied(), machine=msgspec.msgpack.encode(after))
        )
        for ordinal, number in enumerate(numbers, machine.next_ordinal):
            context_id, at_ms = id_of(number, count), newest_ms - 1_000 * (count - number)
            metadata = {"user": user_of(number, count), "app": "shop", "title": f"Order {number}"}
            meta.metadata = msgspec.json.encode(metadata)
            meta.created_at_ms = meta.updated_at_ms = meta.last_message_at_ms = at_ms
            terms = index_terms(context_id, meta.metadata, None)
            own = encode_record(meta, window)
            flush.contexts.append(context_row(ordinal, context_id, meta, own, NO_PREAMBLE, terms))
            flush.changes.loaded.append(LoadedBatch(ordinal, RowBatch(1, packed), None))
        store.flush(flush)


def list_ms(api: Api, count: int, case: str, rng: random.Random) -> float:
    """Change two chats of a user, and time the list."""
    has_half, filter_for = CASES[case]
    number = 2 * rng.randrange(count // 2) + has_half
    user, moved = user_of(number, count), id_of(number, count)
    renamed = id_of((number + count // CHATS_PER_USER) % count, count)
    api.append(moved, "And the bill?")
    api.call("PATCH", f"/contexts/{renamed}/metadata", {"metadata": {"title": str(rng.random())}})
    started = time.perf_counter()
    body = api.call("GET", f"/contexts?order=-last_message_at&limit={PAGE}&{filter_for(user)}")
    elapsed_ms = 1e3 * (time.perf_counter() - started)
    ids = [context["id"] for context in json.loads(body)["contexts"]]
    if len(ids) != PAGE or ids[0] != moved:
        raise RuntimeError(f"{case}: the list should begin with {moved}, and is {ids}")
    return elapsed_ms


@contextlib.contextmanager
def filled_node(count: int) -> Iterator[str]:
    with tempfile.TemporaryDirectory(prefix="contextstore-sidebar-") as name:
        started, folder = time.monotonic(), Path(name)
        fill(folder, count)
        size = sum(path.stat().st_size for path in folder.glob("state/*"))
        elapsed_s = time.monotonic() - started
        print(f"{count:,} chats: {size / 1e6:,.0f} MB, filled in {elapsed_s:.0f} s", flush=True)
        with node_server(folder, *OPTIONS) as node:
            yield node.url


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--contexts", type=int, default=1_000_000, help="a multiple of 50")
    parser.add_argument("--lists", type=int, default=300, help="for each case and size (300)")
    options = parser.parse_args()
    counts, rng = (SMALL, options.contexts), random.Random(0)
    times: dict[str, tuple[list[float], list[float]]] = {case: ([], []) for case in CASES}
    with filled_node(counts[0]) as small, filled_node(counts[1]) as large:
        apis = Api(small), Api(large)
        for _ in range(options.lists):
            for case, both in times.items():
                for api, count, found in zip(apis, counts, both, strict=True):
                    found.append(list_ms(api, count, case, rng))
    print(f"{'median (p99) in ms':<30} {counts[0]:>14,} {counts[1]:>14,}   ratio")
    ratios = []
    for case, both in times.items():
        cells = [
            f"{statistics.median(found):.2f} ({statistics.quantiles(found, n=100)[-1]:.1f})"
            for found in both
        ]
        ratios.append(statistics.median(both[1]) / statistics.median(both[0]))
        print(f"{case:<30} {cells[0]:>14} {cells[1]:>14}  {ratios[-1]:.2f} ×")
    if max(ratios) > RATIO_MAX:
        sys.exit(f"A ratio is above {RATIO_MAX:g}.")


if __name__ == "__main__":
    main()
