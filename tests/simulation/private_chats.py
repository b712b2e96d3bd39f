"""Clients whose chats have a file, forks and a retention, and who hide and erase a message.

With one wrong clock, no chat expires early and none gets a wrong time. An erasure that was
acknowledged holds, and the forks keep their copies (H8). No node returns a window with a message
that is hidden (W11).
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

from context_node.service.service import Service
from context_node.state.api.errors import ApiError, ContextNotFound, accepted
from context_node.state.api.requests import Fork, PutContext, ReadWindow
from context_node.state.shard.clock_resets import SKEW_MS
from simulation.world import START_MS
from support.api.service_calls import append, history
from support.files.stored_files import command, digest, readable

if TYPE_CHECKING:
    from simulation.clients import Clients

RETENTION = "15min"
"""Longer than a run, and shorter than the jumps of a clock."""

CHATS_MAX = 4
FORKS_MAX = 2


@dataclass
class Chat:
    """A context whose creation was acknowledged, and whose first message has `file`."""

    id: str
    file: bytes
    forks: list[str] = field(default_factory=list)
    is_asked: bool = False
    """Whether its erasure was sent."""
    is_erased: bool = False


class PrivateChats:
    """The chats of all clients."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._validator = clients.validator
        self._chats: list[Chat] = []
        self._names = 0

    async def act(self, chosen: Random) -> None:
        """Take the next step in the life of a chat."""
        self._names += 1
        name, life = f"private-{self._names}", chosen.choice(self._clients.world.lives)
        ask = self._clients.ask
        with suppress(ApiError, *self._clients.failures):
            if len(self._chats) < CHATS_MAX and (not self._chats or chosen.random() < 0.2):
                chat = Chat(name, chosen.randbytes(2_000))
                await ask(life, lambda service: _create(service, chat))
                self._chats.append(chat)
                return
            chat = chosen.choice(self._chats)
            if chosen.random() < 0.2:
                await self._hide(chosen, name)
            elif chat.is_erased:
                context_id = chosen.choice((chat.id, *chat.forks))
                await self._check(chat, context_id, life, is_erased=context_id == chat.id)
            elif len(chat.forks) < FORKS_MAX:
                await ask(life, lambda service: service.forks.fork_context(chat.id, Fork(), name))
                if not chat.is_asked:  # Otherwise another client's erasure may have come first.
                    chat.forks.append(name)
            else:
                chat.is_asked = True
                await ask(life, lambda service: service.erasures.erase_message(chat.id, 1))
                chat.is_erased = True
                self._validator.mark("a message with a file was erased")

    async def _hide(self, chosen: Random, name: str) -> None:
        """Hide or clear the first of two messages and show it again, each on any node."""
        ask, lives, clears = self._clients.ask, self._clients.world.lives, chosen.random() < 0.5
        await ask(chosen.choice(lives), lambda service: append(service, name, "secret", "other"))
        for hides in (True, False):
            await ask(chosen.choice(lives), partial(_hide_first, name, hides, clears))
            window = await ask(
                chosen.choice(lives), lambda service: service.windows.window(name, ReadWindow())
            )
            has_it = b"secret" in b"".join(window.pieces)
            self._validator.check(has_it != hides, "W11", f"{name} has its message: {has_it}")
        self._validator.mark("a hidden message was shown again")

    async def _check(self, chat: Chat, context_id: str, life: Any, is_erased: bool | None) -> None:
        """Check a context on one node."""

        async def read(service: Service) -> tuple[bool, bool, str]:
            has_lost = "erased" in (await history(service, context_id))[0]
            has_file = bool(await readable(service, context_id, chat.file))
            return has_lost, has_file, (await service.reads.get_context(context_id)).updated_at

        check = self._validator.check
        try:
            has_lost, has_file, updated_at = await self._clients.ask(life, read)
        except ContextNotFound:
            check(False, "CLOCK", f"{context_id} has expired early")
            return
        check(is_erased in (None, has_lost), "H8", f"{context_id} has lost its message: {has_lost}")
        check(has_file != has_lost, "H8", f"{context_id} has its file: {has_file}")
        check(self._ahead_ms(updated_at) <= SKEW_MS, "CLOCK", f"{context_id} is of {updated_at}")

    def _ahead_ms(self, time: str) -> float:
        true_ms = START_MS + self._clients.world.loop.time() * 1000
        return datetime.fromisoformat(time).timestamp() * 1000 - true_ms

    async def validate_all(self) -> None:
        """After recovery: acknowledged erasures hold, and writes get the right time."""
        world = self._clients.world
        for chat in self._chats:
            expected = None if chat.is_asked and not chat.is_erased else chat.is_erased
            await _patiently(self._check, chat, chat.id, world.lives[0], expected)
            for context_id in chat.forks:
                await _patiently(self._check, chat, context_id, world.lives[0], False)
        for number, life in enumerate(world.lives):
            time = await _patiently(self._clients.ask, life, _time_of(f"last-{number}"))
            self._validator.check(abs(self._ahead_ms(time)) <= SKEW_MS, "CLOCK", f"it is {time}")


async def _create(service: Service, chat: Chat) -> None:
    """Raises `Unavailable` on a node that does not lead the chat's shard."""
    await service.writes.put_context(chat.id, PutContext(retention=RETENTION))
    async with service.files.upload(chat.id, {digest(chat.file): chat.file}):
        replica = service.files.shards.replica_for(chat.id)
        accepted(await replica.propose(command(chat.id, chat.file)))


async def _hide_first(context_id: str, hides: bool, clears: bool, service: Service) -> None:
    writes = service.writes
    await (writes.clear(context_id, int(hides)) if clears else writes.hide(context_id, 1, hides))


def _time_of(context_id: str) -> Callable[[Service], Awaitable[str]]:
    async def write(service: Service) -> str:
        await append(service, context_id)
        return (await service.reads.get_context(context_id)).updated_at

    return write


async def _patiently(work: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
    """A few responses are lost even without faults."""
    for _ in range(40):
        with suppress(Exception):
            return await work(*arguments)
        await asyncio.sleep(0.1)
    return await work(*arguments)
