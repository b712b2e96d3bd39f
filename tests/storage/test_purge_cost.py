"""What a purge and an erasure write follows what they delete, not what else their shard has.

With TEST_EFFORT=1 the shard has 1,000,000 messages, and `-s` shows the figures.
"""

import dataclasses
import random
import string
from collections.abc import Awaitable
from contextlib import closing
from itertools import accumulate
from pathlib import Path

import msgspec
import pytest

from context_node.state.shard.changes import LoadedBatch
from context_node.state.shard.context import read_record
from context_node.state.shard.index_terms import index_terms
from context_node.state.shard.loads import RowBatch
from context_node.storage.databases.packing import pack
from context_node.storage.databases.rows import StateChanges, context_row, machine_record
from context_node.storage.databases.state_store import StateStore
from context_windows.window.preambles import NO_PREAMBLE
from support.api.service_calls import append
from support.machine.effort import EFFORT
from support.nodes.in_process import BY_HAND, NodeLife, life, run

CHATS, LENGTH = 200, 50
COPIES = 100 if EFFORT >= 1 else 6
IO = Path("/proc/self/io")


def copy_chats(path: str) -> None:
    """Add copies of all chats to a stopped shard, until it has `COPIES` times as many."""
    with closing(StateStore(path, 0)) as store:
        chats = [
            (row, [pack(*one[1:]) for one in store.messages(row.ordinal, [(1, LENGTH)])])
            for row in store.list_contexts(limit=CHATS)
        ]
        for copy in range(1, COPIES):
            machine = machine_record(store.applied().machine)
            after = msgspec.structs.replace(machine, next_ordinal=machine.next_ordinal + CHATS)
            applied = dataclasses.replace(store.applied(), machine=msgspec.msgpack.encode(after))
            flush = StateChanges(applied)
            for ordinal, (row, packed) in enumerate(chats, machine.next_ordinal):
                name, meta = f"{row.id}-{copy}", read_record(row.record)[0]
                terms = index_terms(name, meta.metadata)
                flush.contexts.append(
                    context_row(ordinal, name, meta, row.record, NO_PREAMBLE, terms)
                )
                flush.changes.loaded.append(LoadedBatch(ordinal, RowBatch(1, packed), None))
            store.flush(flush)
            store.checkpoint()


def all_written_bytes() -> int:
    return int(IO.read_text().split("wchar:")[1].split()[0])


async def written_bytes(node: NodeLife, deletion: Awaitable[object]) -> int:
    """All that this process writes for a deletion, until the text has left the files and they have
    shrunk."""

    async def settled() -> int:
        await node.vacuum()
        for _ in range(3):
            await node.maintenance.round()
        return all_written_bytes()

    before = await settled()
    await deletion
    return await settled() - before


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.skipif(not IO.exists(), reason="the bytes that a process writes are in Linux's /proc")
def test_a_purge_and_an_erasure_write_at_most_twice_as_much_in_a_large_shard(
    tmp_path: Path,
) -> None:
    rng = random.Random(1)
    words = ["".join(rng.choices(string.ascii_lowercase, k=6)) for _ in range(30_000)]
    weights = list(accumulate(1 / rank for rank in range(1, len(words) + 1)))

    def text() -> str:
        return " ".join(rng.choices(words, cum_weights=weights, k=rng.randint(5, 75)))

    async def costs(node: NodeLife, purged: str, erased: str) -> tuple[int, int]:
        purge = await written_bytes(node, node.service.writes.purge_context(purged))
        erasure = await written_bytes(node, node.service.erasures.erase_message(erased, 20))
        count = node.replicas[0].store.shard_totals.messages + LENGTH
        print(f"\n{count:,} messages: a purge writes {purge:,} bytes, an erasure {erasure:,}")
        return purge, erasure

    async def check() -> None:
        node = await life(tmp_path, shards=1, maintenance=BY_HAND).start()
        for number in range(CHATS):
            await append(node.service, f"chat{number}", *[text() for _ in range(LENGTH)])
        small = await costs(node, "chat70", "chat130")
        await append(node.service, "chat70", *[text() for _ in range(LENGTH)])
        await node.vacuum()
        path = node.replicas[0].store.path
        await node.stop()
        copy_chats(path)
        await node.start()
        large = await costs(node, f"chat71-{COPIES // 2}", f"chat131-{COPIES // 2}")
        await node.stop()
        assert large[0] <= 2 * small[0] and large[1] <= 2 * small[1]

    run(check(), deadline_s=900)
