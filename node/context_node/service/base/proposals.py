"""Repeats a write whose command was stale; see `contexts.apply.basis`.

    await proposer.repeat(context_id, attempt)    # `attempt` reads, counts and proposes

A busy context could make a slow attempt stale every time. So once a write has been stale twice, the
other writes to its context wait until it has ended.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from context_node.contexts.api.errors import Stale, Unavailable

FREE_ATTEMPTS = 2
"""Attempts that make no other write wait. A late tool result always needs two."""

RETRIES_MAX = 8
"""Maximum number of further attempts. Writes that had begun before can still spoil the first
ones."""

T = TypeVar("T")


class Proposer:
    """Runs the attempts of the writes on one node."""

    def __init__(self) -> None:
        self._retrying: dict[str, asyncio.Event] = {}
        """By name, the end of the write that is being repeated."""

    async def repeat(self, name: str, attempt: Callable[[], Awaitable[T]]) -> T:
        """The result of the first attempt that does not raise `Stale`. `name` is the id of the
        context, and `attempt` must not call this method. Raises `Unavailable` after `RETRIES_MAX`
        retries."""
        for _ in range(FREE_ATTEMPTS):
            while name in self._retrying:
                await self._retrying[name].wait()
            try:
                return await attempt()
            except Stale:
                pass  # A stale command has changed nothing.
        while name in self._retrying:
            await self._retrying[name].wait()
        self._retrying[name] = asyncio.Event()
        try:
            for _ in range(RETRIES_MAX):
                with suppress(Stale):
                    return await attempt()
        finally:
            self._retrying.pop(name).set()
        raise Unavailable("Other writes keep changing the context; retry.", retry_after_s=1)
