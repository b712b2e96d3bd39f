"""Orders the writes to one context. docs/design/requests.md has the reasons.

The leader decides a write from the state that it reads, and the log entry names that state. If it
has changed by the time the entry is applied, the state machine raises `Stale`, and the leader
decides again:

    await write_locks.repeat(context_id, attempt)

That check alone keeps a context right. The context's lock only makes other writes wait. A write
takes it once it has been refused twice, and a request takes it at once if it has several steps:

    async with write_locks.hold(context_id):
        ...
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from context_node.state.api.errors import Stale, Unavailable

# Not 1, because some appends need a second attempt even without competition, to load an old tool
# call.
FREE_ATTEMPTS = 2
"""How often a write is tried while other writes to its context go on."""

RETRIES_MAX = 8
"""How often it is then tried while they wait. Those that had begun can still come first."""

Result = TypeVar("Result")


class _Lock(asyncio.Lock):
    holder: asyncio.Task[Any] | None = None
    may_lend: bool = True
    """False once its holder has been refused too often to let others go first again."""

    @property
    def is_own(self) -> bool:
        return self.holder is asyncio.current_task()

    async def take(self) -> None:
        await self.acquire()
        self.holder = asyncio.current_task()
        self.may_lend = True

    def give_up(self) -> None:
        if self.is_own:  # A task that was cancelled during `lent` no longer has it.
            self.holder = None
            self.release()


class WriteLocks:
    """The locks of a node's contexts. A task that holds one may call any method again."""

    def __init__(self) -> None:
        self._locks = WeakValueDictionary[str, _Lock]()

    async def repeat(
        self, context_id: str, attempt: Callable[[], Awaitable[Result]], *, is_urgent: bool = False
    ) -> Result:
        """Call `attempt` until it does not raise `Stale`, and return its result. Raises
        `Unavailable` after too many attempts.

        An urgent write begins even if another task holds the lock. Erasures are urgent, because
        that task may be waiting for them.
        """
        for _ in range(FREE_ATTEMPTS):
            if context_id in self._locks and not is_urgent:
                async with self.hold(context_id):
                    pass  # The writes that have waited go on together, and share an fsync.
            with suppress(Stale):  # A stale command has changed nothing.
                return await attempt()
        async with self.hold(context_id):
            self._locks[context_id].may_lend = False
            for _ in range(RETRIES_MAX):
                with suppress(Stale):
                    return await attempt()
        raise Unavailable("Other writes keep changing the context; retry.", retry_after_s=1)

    @asynccontextmanager
    async def hold(self, context_id: str) -> AsyncIterator[None]:
        """Make new writes to a context wait until the block ends."""
        lock = self._locks.setdefault(context_id, _Lock())
        if lock.is_own:
            yield
            return
        await lock.take()
        try:
            yield
        finally:
            lock.give_up()

    @asynccontextmanager
    async def lent(self, context_id: str) -> AsyncIterator[None]:
        """Let other writes go on during the slow preparation of a command, so that a stop does not
        wait for it. Whatever the holder has read before may be outdated afterwards."""
        lock = self._locks.get(context_id)
        if lock is None or not (lock.is_own and lock.may_lend):
            yield
            return
        lock.give_up()
        try:
            yield
        finally:
            await lock.take()
