"""Clients whose messages grow, several at once, and the checks of what they see.

Each message has one client, which saves its next form when the last one is acknowledged. So a read
never returns an earlier form than one that was acknowledged before, and a message never changes
after its last form (H1).
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING, Any

import msgspec

from context_node.state.api.errors import (
    ApiError,
    ContextNotFound,
    IdempotencyConflict,
    VersionConflict,
)
from context_node.state.api.requests import Append
from support.api.service_calls import message

if TYPE_CHECKING:
    from simulation.clients import Clients
    from simulation.world import Life

GROWING = ("growing-0", "growing-1")
FORMS_MAX = 6
ATTEMPTS = 6


class GrowingMessages:
    """The growing messages of all clients. `forms` has the newest acknowledged form of each
    message, by context and seq."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients
        self._validator = clients.validator
        self._names = 0
        self.forms: dict[tuple[str, int], tuple[str, int]] = {}
        self._sent: dict[str, int] = {}
        """The last form that was sent, by id."""
        self._counts: dict[str, int] = {}
        """The number of forms, by id."""
        self._sealed: dict[tuple[str, int], bytes] = {}

    async def append(self, chosen: Random) -> None:
        """Append a message in several forms, until it is complete."""
        context = chosen.choice(GROWING)
        self._names += 1
        name, count = f"g{self._names}", chosen.randint(1, FORMS_MAX)
        saved: list[Append] = []
        for form in range(1, count + 1):
            grown = message(f"{name} {'x' * form}", "assistant", id=name, open=form < count)
            following = [message(f"{name}-after 1", id=f"{name}-after")] if form == count else []
            request = Append([grown, *following], batch=bool(following), create=True)
            self._sent[name], self._counts[name] = form, count
            if not await self._save(chosen, context, request, (name, form)):
                return
            saved.append(request)
            if chosen.random() < 0.1:
                await self._repeat(chosen, context, chosen.choice(saved))

    async def _save(
        self, chosen: Random, context: str, request: Append, saved: tuple[str, int]
    ) -> bool:
        """Returns whether the form was acknowledged."""
        clients, validator = self._clients, self._validator
        for _ in range(ATTEMPTS):
            life = chosen.choice(clients.world.lives)
            try:
                result = await clients.ask(
                    life, lambda service: service.appends.append(context, request)
                )
            except IdempotencyConflict, VersionConflict:
                validator.mark("a sealed message refused to grow")
                return False
            except ApiError:
                await asyncio.sleep(0.05)
            except clients.failures:
                continue
            else:
                before = self.forms.get((context, result.first_seq), saved)
                validator.check(
                    before[0] == saved[0],
                    "H1",
                    f"message {result.first_seq} of {context} was acknowledged as {before} and as"
                    f" {saved}",
                )
                self.forms[context, result.first_seq] = saved
                validator.mark("a message has grown", saved[1] > 1)
                is_inside = any(
                    name == context and seq > result.first_seq for name, seq in self.forms
                )
                validator.mark("a message has grown behind a newer one", saved[1] > 1 and is_inside)
                return True
        return False

    async def _repeat(self, chosen: Random, context: str, request: Append) -> None:
        """H4: a request that the network repeats changes nothing."""
        life = chosen.choice(self._clients.world.lives)
        with suppress(ApiError, *self._clients.failures):
            await self._clients.ask(life, lambda service: service.appends.append(context, request))
            self._validator.mark("a form of a message was repeated")

    async def read(self, chosen: Random) -> None:
        """Read a context with growing messages through any node."""
        context = chosen.choice(GROWING)
        known = {seq: form for (name, seq), form in self.forms.items() if name == context}
        life = chosen.choice(self._clients.world.lives)
        try:
            page = await self._clients.ask(life, lambda service: service.reads.tail(context, 0, 9))
        except ContextNotFound:
            self._validator.check(not known, "H1", f"{life.name} does not have {context}")
        except (ApiError, *self._clients.failures):
            return
        else:
            self.check(life.name, context, page.messages, known)

    async def validate_all(self) -> None:
        """After recovery: every node has the newest forms."""
        for context in GROWING:
            known = {seq: form for (name, seq), form in self.forms.items() if name == context}
            for life in self._clients.world.lives:
                self.check(life.name, context, await self._history(life, context), known)

    async def _history(self, life: Life, context: str) -> Sequence[bytes]:
        for _ in range(40):
            try:
                page = await self._clients.ask(
                    life, lambda service: service.reads.page(context, 1, 1000, False)
                )
            except ContextNotFound:
                return []
            except (ApiError, *self._clients.failures):
                await asyncio.sleep(0.1)
            else:
                return list(page.messages)
        self._validator.fail("LIVENESS", f"{life.name} does not return {context}")
        return []

    def check(
        self, where: str, context: str, bodies: Sequence[bytes], known: dict[int, tuple[str, int]]
    ) -> None:
        """H1: no message is in an earlier form than `known`, and none has changed since its
        last form."""
        for body in bodies:
            found: dict[str, Any] = msgspec.json.decode(body)
            seq = found["seq"]
            name, form = found["parts"][0]["text"].split()
            wanted = known.get(seq, (name, 0))
            self._validator.check(
                name == wanted[0] and wanted[1] <= len(form) <= self._sent.get(name, 1),
                "H1",
                f"{where} returns message {seq} of {context} as {name} {form}, but {wanted} was"
                " acknowledged",
            )
            if len(form) == self._counts.get(name, 1):
                self._validator.check(
                    self._sealed.setdefault((context, seq), body) == body,
                    "H1",
                    f"{where} returns another message {seq} of {context} than before, although"
                    " it was sealed",
                )
