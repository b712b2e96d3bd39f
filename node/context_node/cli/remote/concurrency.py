"""Helpers that process many items with limited concurrency."""

import asyncio
from collections import deque
from collections.abc import AsyncIterable, Awaitable, Callable, Coroutine
from typing import Any


async def for_each[Item](
    items: AsyncIterable[Item], work: Callable[[Item], Coroutine[Any, Any, None]], concurrency: int
) -> None:
    """Run `work` on every item, at most `concurrency` at a time. The first error cancels the
    remaining work and is raised."""
    free = asyncio.Semaphore(concurrency)
    try:
        async with asyncio.TaskGroup() as tasks:
            await free.acquire()
            async for item in items:
                tasks.create_task(work(item)).add_done_callback(lambda _: free.release())
                await free.acquire()  # before the next item is read into memory
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def in_order[Item, Result](
    items: AsyncIterable[Item],
    work: Callable[[Item], Coroutine[Any, Any, Result]],
    finish: Callable[[Item, Awaitable[Result]], Awaitable[None]],
    concurrency: int,
) -> None:
    """Run `work` on up to `concurrency` items at a time, but handle the results in the original
    order. `finish` is called with each item and an awaitable for its result."""
    waiting: deque[tuple[Item, asyncio.Task[Result]]] = deque()
    try:
        async for item in items:
            waiting.append((item, asyncio.create_task(work(item))))
            if len(waiting) >= concurrency:
                await finish(*waiting.popleft())
        while waiting:
            await finish(*waiting.popleft())
    finally:
        for _, task in waiting:
            task.cancel()
        await asyncio.gather(*(task for _, task in waiting), return_exceptions=True)
