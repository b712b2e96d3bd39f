"""Vocabularies stay within their memory: idle ones are dropped, and others are refused."""

import asyncio
import weakref

import pytest

from context_node.base.config.settings import MIB
from context_node.state.api.errors import Overloaded
from context_windows import tokens
from context_windows.tokens import cache, counting
from context_windows.tokens.cache import IDLE_S, VocabularyCache


class Clock:
    now_s = 0.0

    def __call__(self) -> float:
        return self.now_s


def limited(limit_mib: int, clock: Clock) -> VocabularyCache[str]:
    vocabularies = VocabularyCache(str, clock)
    vocabularies.limit(limit_mib * MIB, lambda: None)
    return vocabularies


def test_the_least_recently_used_vocabulary_makes_room_and_no_other() -> None:
    vocabularies = limited(110, clock := Clock())
    for name in ("claude2", "cl100k_base", "mistral", "claude2"):
        vocabularies.get(name)
        clock.now_s += IDLE_S

    vocabularies.get("deepseek")

    for name in ("claude2", "mistral"):
        vocabularies.get(name)
    assert vocabularies.loads == 4 and vocabularies.size_bytes == (20 + 38 + 36) * MIB


def test_a_vocabulary_in_use_stays_and_a_refusal_drops_nothing() -> None:
    vocabularies = limited(100, clock := Clock())
    vocabularies.get("claude2")
    clock.now_s += IDLE_S
    vocabularies.get("o200k_base")

    with pytest.raises(Overloaded, match=r"no memory for the vocabulary gemma3.*memory limit"):
        vocabularies.get("gemma3")

    assert vocabularies.size_bytes == (20 + 50) * MIB


def test_a_request_waits_for_room_but_not_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "LOAD_RETRY_S", 0)
    vocabularies = limited(100, clock := Clock())
    vocabularies.get("o200k_base")
    with pytest.raises(Overloaded):
        asyncio.run(vocabularies.load("gemma3"))

    async def pass_time(_: float) -> None:
        clock.now_s += IDLE_S / 4

    monkeypatch.setattr(asyncio, "sleep", pass_time)
    asyncio.run(vocabularies.load("gemma3"))
    assert vocabularies.size_bytes == 70 * MIB


@pytest.mark.slow
def test_nothing_keeps_a_dropped_encoding_and_it_counts_alike_afterwards(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    vocabularies = VocabularyCache(counting._build, clock := Clock())
    vocabularies.limit(40 * MIB, lambda: None)
    monkeypatch.setattr(counting, "CACHE", vocabularies)
    count = tokens.count_text("claude-3-estimate", "Hello, wide world")
    first = weakref.ref(counting.encoding("claude2"))

    clock.now_s += IDLE_S
    tokens.count_text("cl100k_base", "Hello")

    assert first() is None
    clock.now_s += IDLE_S
    assert tokens.count_text("claude-3-estimate", "Hello, wide world") == count
