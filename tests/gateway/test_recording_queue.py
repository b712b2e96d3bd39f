"""Chats that wait for a slow store do not hold up their API key's requests."""

import asyncio
import json
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock

import pytest

from context_gateway.base import admission
from context_gateway.base.admission import Admission
from context_gateway.protocol.answers import Answer
from context_gateway.protocol.errors import ApiError
from context_gateway.protocol.ids import Hasher
from context_gateway.protocol.usage import usage_for
from context_gateway.recording.recorder import Chat, Recorder
from context_gateway.recording.tenants import Key, Tenant

MEMORY_BYTES = 32 << 20


class SlowStore:
    """The admission and the recorder of a gateway whose searches wait for `timeouts`, and fail."""

    def __init__(self) -> None:
        self.timeouts = asyncio.Semaphore(0)
        store = AsyncMock(list_page=self._search)
        self._tenant = Tenant(store, Key("key", "", frozenset()), Hasher(b"secret"))
        self._gate, self._recorder = Admission(MEMORY_BYTES), Recorder(Mock(), MEMORY_BYTES // 7)

    async def chat(self, text: str) -> None:
        turn = [{"role": role, "content": text} for role in ("user", "assistant")]
        usage = usage_for(Answer(), "model", 1, 0)

        async def body() -> AsyncIterator[bytes]:
            yield json.dumps(text).encode()

        async with self._gate.admitted("key", None, body()):
            chat = Chat([*turn, turn[0]], turn[1:], "openai", usage, {}, {}, {})
            self._recorder.record(self._tenant, chat)

    async def _search(self, *arguments: object, **options: object) -> None:
        await self.timeouts.acquire()
        raise ApiError(503, "unavailable", "the store is away")


def test_recordings_of_short_chats_leave_memory_for_requests(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def run() -> None:
        slow = SlowStore()
        for number in range(200):
            await slow.chat(str(number))

    monkeypatch.setattr(admission, "WAIT_S", 0)
    asyncio.run(run())
    assert "too many recordings are waiting" in caplog.text


@pytest.mark.parametrize("chats", [1, 80])
def test_queued_recordings_give_way_to_a_large_request(
    chats: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def run() -> None:
        slow = SlowStore()
        for number in range(80):
            await slow.chat(str(number % chats))
        large = asyncio.create_task(slow.chat("x" * 1_000_000))
        await waits.wait()
        slow.timeouts.release()
        await large

    def admits(pool: admission._WorkingPool, key_id: str, size_bytes: int) -> bool:
        if not (has_room := usual(pool, key_id, size_bytes)):
            waits.set()
        return has_room

    waits, usual = asyncio.Event(), admission._WorkingPool.admits
    monkeypatch.setattr(admission._WorkingPool, "admits", admits)
    monkeypatch.setattr(admission, "LONG_WAIT_S", 0)
    asyncio.run(asyncio.wait_for(run(), 30))
    assert "requests need the memory" in caplog.text
