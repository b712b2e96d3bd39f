"""The state files are hardly larger than the messages that clients have sent."""

import asyncio
import hashlib
import json
import random
import string
import uuid
from pathlib import Path

from context_node.contexts.api.requests import Append
from context_node.replication.maintenance.loop import MaintenanceLimits
from context_node.storage.state.dictionary import DICTIONARY
from support.nodes.running_nodes import life, message, run

ONLY_WHEN_ASKED = MaintenanceLimits(flush_age_s=0.0, interval_s=3_600)


def made_up_text(rng: random.Random) -> str:
    """Words of random letters, which compress less than any language."""
    words = (rng.choices(string.ascii_lowercase, k=rng.randint(2, 8)) for _ in range(200))
    return " ".join(map("".join, words))[: rng.randint(100, 1_100)]


def shard_bytes(folder: Path) -> int:
    """The size of the first shard's database, with its WAL."""
    return sum(path.stat().st_size for path in folder.glob("state/00000-*"))


def test_single_appends_with_keys_take_at_most_1_2_times_their_size(tmp_path: Path) -> None:
    """The contexts take turns, so all rows go into the middle of their tables."""

    async def check() -> None:
        rng = random.Random(1)
        node = await life(tmp_path, shards=1, maintenance=ONLY_WHEN_ASKED).start()
        sent = 0

        def request() -> Append:
            nonlocal sent
            text, key = made_up_text(rng), rng.randbytes(16).hex()
            named = {"id": str(uuid.UUID(bytes=rng.randbytes(16)))} if rng.random() < 0.5 else {}
            sent += len(json.dumps({"role": "user", "content": text, **named}))
            return Append([message(text, **named)], key=key, create=True)

        for _ in range(100):
            await asyncio.gather(*(node.service.append(f"c{n}", request()) for n in range(30)))
            await node.maintenance.round()
        assert not any(replica.has_changes for replica in node.replicas)
        assert shard_bytes(tmp_path) <= 1.2 * sent
        await node.stop()

    run(check())


def test_the_dictionary_has_not_changed() -> None:
    """Stored messages could not be read with another one."""
    assert hashlib.sha256(DICTIONARY).hexdigest()[:16] == "128646aa953eeb53"
