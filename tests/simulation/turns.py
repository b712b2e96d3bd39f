"""Clients whose users and workers overlap in turns, over the nodes' HTTP API (H10)."""

import asyncio
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from context_node.service.answers.live import drafts
from context_node.service.service import Service
from simulation.clients import Clients, Lost, NotSent
from simulation.validator import Validator
from simulation.world import World
from support.api.memory_http import MemoryHttp
from support.random_chats.chats import RandomChat
from support.random_chats.rules import Broken

CHATS = 3
TICK_S = 0.1
"""A writer is taken for dead after 1.2 s, so that many faults last longer."""


@contextmanager
def quick_ticks() -> Iterator[None]:
    with patch.object(drafts, "TICK_S", TICK_S):
        yield


class TurnClients(Clients):
    """Each client plays one random chat. The cluster is their `Site`."""

    has_faults = True

    def __init__(self, world: World, validator: Validator) -> None:
        super().__init__(world, validator, CHATS)
        self._apis: dict[int, tuple[Service, MemoryHttp]] = {}

    async def send(self, method: str, path: str, body: Any, key: str | None) -> tuple[int, Any]:
        async def handle(service: Service) -> tuple[int, Any]:
            if id(service) not in self._apis:
                self._apis[id(service)] = service, MemoryHttp(service)
            return await self._apis[id(service)][1].send(method, path, body, key)

        while True:
            try:
                status, response = await self.ask(self._someone(self._random), handle)
            except NotSent:
                continue
            except Lost:
                return 503, None
            self.acknowledged += method != "GET" and status < 300
            return status, response

    async def tick(self) -> None:
        await asyncio.sleep(TICK_S)

    async def _client(self, number: int) -> None:
        chosen = random.Random(self._random.getrandbits(64))
        chat = RandomChat(self, f"chat-{number}", chosen.getrandbits(32))
        try:
            while not self.is_over:
                await asyncio.sleep(chosen.random() * 0.02)
                await chat.play_round()
            await chat.finish()
        except Broken as broken:
            if self.validator.log is not None:
                self.validator.log("\n".join(broken.__notes__))
            self.validator.fail("H10", str(broken))
        for name in chat.seen:
            self.validator.mark(f"turns: {name}")
