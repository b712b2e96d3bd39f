"""Holds waves of turns on a running side, and measures what they cost.

In a *wave*, one user in each chat of a size asks a question, and all ask at once.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from itertools import count, pairwise
from statistics import median

import aiohttp

from processes import Server, cpu_of_tree_s
from scripted_model import ScriptedModel
from sides import Servers, Side
from users import User
from workload import Texts, Turn

WAVE_S_MAX = 120
IDLE_SAMPLES, IDLE_SAMPLE_S = 3, 5


@dataclass(frozen=True, slots=True)
class Usage:
    """CPU time, and the time in which it was used."""

    app_s: float
    servers_s: float
    elapsed_s: float

    def __sub__(self, other: Usage) -> Usage:
        return Usage(
            self.app_s - other.app_s,
            self.servers_s - other.servers_s,
            self.elapsed_s - other.elapsed_s,
        )


@dataclass(frozen=True, slots=True)
class Wave:
    kind: str
    size: int
    turns: list[Turn]
    usage: Usage
    """Until the servers have done the work that they put off, or the side's next wave begins. It
    includes what the processes would have used while idle."""


class Run:
    """A side with its running processes, its users, and the waves that it has held."""

    def __init__(
        self, side: Side, app: Server, servers: Servers, texts: Texts, model: ScriptedModel
    ) -> None:
        self.side = side
        self.waves: list[Wave] = []
        self.idle = Usage(0, 0, 1)
        """What the processes use in a second without requests."""
        self.disk_bytes: dict[str, float] = {}
        """What all waves of each kind have added."""
        self._app = app
        self._servers = servers
        self._texts = texts
        self._model = model
        self._users: dict[int, list[User]] = {}
        self._numbers = count()
        self._last: Wave | None = None
        """The wave that is still being measured, with the reading from its start."""
        self._settled_at = 0.0
        """When the servers have no more work from that wave."""
        self._stored_bytes = 0.0

    async def fill(self, http: aiohttp.ClientSession, size: int, users: int) -> None:
        """Create a chat of `size` messages for each user."""
        self._users[size] = [User(http, self._app.url, f"chat-{size}-{n}") for n in range(users)]
        for user in self._users[size]:
            await user.store(self._texts.history(user.chat_id, size))

    async def hold_quickly(self, kind: str, size: int) -> None:
        """Hold a wave that is not measured, with a faster model."""
        turns = self._script(kind, size)
        for turn in turns:
            turn.token_s /= 10
        async with self._open_tabs(size):
            await self._ask(size, turns)

    async def measure(self, kind: str, size: int) -> None:
        """Hold a wave. It joins `waves` when it has settled, or when the next one begins."""
        self._end_wave()
        turns = self._script(kind, size)
        async with self._open_tabs(size):
            self._last = Wave(kind, size, turns, self._read_usage())
            await self._ask(size, turns)
        self._settled_at = time.monotonic() + self._servers.delay_s

    def end_settled_wave(self) -> None:
        """Stop measuring a wave whose work is done. Each further second would add the error of
        `idle`, and a round of all sides has enough of them to outweigh a cheap server's turn."""
        if time.monotonic() >= self._settled_at:
            self._end_wave()

    async def end_kind(self, kind: str) -> None:
        """Note what has been stored since the last call. The servers must have settled."""
        self._end_wave()
        before, self._stored_bytes = self._stored_bytes, await self._servers.disk_bytes()
        self.disk_bytes[kind] = self._stored_bytes - before

    async def measure_idle(self) -> None:
        """Set `idle` to a median, which leaves out rare work."""
        readings = [self._read_usage()]
        for _ in range(IDLE_SAMPLES):
            await asyncio.sleep(IDLE_SAMPLE_S)
            readings.append(self._read_usage())
        samples = [later - earlier for earlier, later in pairwise(readings)]
        app_s = median(each.app_s / each.elapsed_s for each in samples)
        self.idle = Usage(app_s, median(each.servers_s / each.elapsed_s for each in samples), 1)

    def _end_wave(self) -> None:
        if last := self._last:
            self.waves.append(replace(last, usage=self._read_usage() - last.usage))
        self._last = None

    def _script(self, kind: str, size: int) -> list[Turn]:
        wave = next(self._numbers)
        return [
            self._texts.turn(f"{user.chat_id}-{wave}", kind, user.last_answer)
            for user in self._users[size]
        ]

    @asynccontextmanager
    async def _open_tabs(self, size: int) -> AsyncIterator[None]:
        async with AsyncExitStack() as tabs:
            for user in self._users[size] if self.side.has_tabs else ():
                await tabs.enter_async_context(user.open_tab())
            yield

    async def _ask(self, size: int, turns: list[Turn]) -> None:
        self._model.turns = {turn.id: turn for turn in turns}
        try:
            async with asyncio.timeout(WAVE_S_MAX), asyncio.TaskGroup() as tasks:
                for user, turn in zip(self._users[size], turns, strict=True):
                    tasks.create_task(user.ask(turn))
        except Exception as error:
            error.add_note(f"The side that has failed: {self.side.title}")
            raise

    def _read_usage(self) -> Usage:
        servers_s = sum(map(cpu_of_tree_s, self._servers.pids))
        return Usage(cpu_of_tree_s(self._app.process.pid), servers_s, time.monotonic())
