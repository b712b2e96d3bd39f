"""The size of the state files, relative to the messages that clients have sent."""

import asyncio
import hashlib
import json
import random
import string
import uuid
from collections.abc import Iterator
from itertools import accumulate, islice, repeat
from pathlib import Path

import pytest

from context_node.base.config.settings import MaintenanceLimits
from context_node.state.api.requests import Append, PolicyChoice, PutContext
from context_node.state.messages.dictionary import DICTIONARY
from support.api.service_calls import message
from support.nodes.in_process import life, run

ONLY_WHEN_ASKED = MaintenanceLimits(dirty_age_s_max=0.0, interval_s=3_600)


def made_up_words(rng: random.Random, count: int) -> list[str]:
    """Words of random letters, which compress less than any language."""
    letters = iter(rng.choices(string.ascii_lowercase, k=8 * count))
    return ["".join(islice(letters, size)) for size in rng.choices(range(2, 9), k=count)]


def shard_bytes(folder: Path) -> int:
    """The size of the first shard's database, with its WAL."""
    return sum(path.stat().st_size for path in folder.glob("state/00000-*"))


def stored_per_byte(
    folder: Path, texts: Iterator[str], rounds: int, *, has_index: bool, strategy: str = "auto"
) -> float:
    """The size of a shard's database and WAL for each byte sent in single appends with keys. The
    contexts take turns, so all rows go into the middle of their tables."""
    rng = random.Random(1)
    sent = stored = 0

    def request() -> Append:
        nonlocal sent
        text, key = next(texts), rng.randbytes(16).hex()
        named = {"id": str(uuid.UUID(bytes=rng.randbytes(16)))} if rng.random() < 0.5 else {}
        sent += len(json.dumps({"role": "user", "content": text, **named}))
        return Append([message(text, **named)], key=key)

    async def fill() -> None:
        nonlocal stored
        node = await life(
            folder, shards=1, maintenance=ONLY_WHEN_ASKED, search_index=has_index
        ).start()
        for n in range(30):
            await node.service.writes.put_context(
                f"c{n}", PutContext(policy=PolicyChoice(strategy))
            )
        for _ in range(rounds):
            await asyncio.gather(
                *(node.service.appends.append(f"c{n}", request()) for n in range(30))
            )
            await node.maintenance.round()
        assert not any(replica.flusher.has_changes for replica in node.replicas)
        stored = shard_bytes(folder)
        await node.stop()

    run(fill())
    return stored / sent


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize(("strategy", "times"), [("last_n", 1.2), ("auto", 2.7)])
def test_without_the_search_index_messages_take_little_more_than_their_size(
    tmp_path: Path, strategy: str, times: float
) -> None:
    """Each compaction stores its window, so that past windows can be read. Under `auto` that
    includes the quotes of the user. This is its worst case: every message is the user's."""
    rng = random.Random(1)
    words = made_up_words(rng, 20_000)
    texts = (" ".join(rng.choices(words, k=rng.randint(17, 183))) for _ in repeat(None))
    assert stored_per_byte(tmp_path, texts, 100, has_index=False, strategy=strategy) <= times


@pytest.mark.slow
def test_with_the_search_index_messages_take_at_most_2_9_times_their_size(tmp_path: Path) -> None:
    """Words are as frequent as in a language (Zipf's law). Real conversations take less: they
    compress better, and have fewer different words."""
    rng = random.Random(1)
    words = made_up_words(rng, 10_000)
    weights = list(accumulate(1 / rank for rank in range(1, len(words) + 1)))
    texts = (
        " ".join(rng.choices(words, cum_weights=weights, k=rng.randint(17, 183)))
        for _ in repeat(None)
    )
    assert stored_per_byte(tmp_path, texts, 40, has_index=True) <= 2.9


def test_the_dictionary_has_not_changed() -> None:
    """Stored messages could not be read with another one."""
    assert hashlib.sha256(DICTIONARY).hexdigest()[:16] == "128646aa953eeb53"
