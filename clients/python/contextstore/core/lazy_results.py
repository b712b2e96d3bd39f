"""Reads a tool's result that is not there yet, such as a generator or an open file.

The tool's own code runs while it is read. So that belongs to the call, and its exceptions too.
"""

import asyncio
import inspect
from collections.abc import AsyncIterable, Iterator
from io import IOBase
from itertools import islice
from typing import Any

ITEMS_MAX = 1_000_000
"""A generator may never end."""

_TOO_MANY = f"[Only the first {ITEMS_MAX} items were read.]"


def read(result: Any) -> Any:
    """Return the content of a file, the items of an iterator as a list, or else the result."""
    if isinstance(result, IOBase) and hasattr(result, "read"):
        return result.read()
    if not isinstance(result, Iterator):
        return result
    return _limited([*islice(result, ITEMS_MAX + 1)])


async def read_async(result: Any) -> Any:
    """The same for the result of an async function. A plain iterator gets a thread."""
    while inspect.isawaitable(result):
        result = await result
    if isinstance(result, Iterator):
        return await asyncio.to_thread(read, result)
    if not isinstance(result, AsyncIterable):
        return result
    items = []
    async for item in result:
        items.append(item)
        if len(items) > ITEMS_MAX:
            break
    return _limited(items)


def _limited(items: list[Any]) -> list[Any]:
    return [*items[:ITEMS_MAX], _TOO_MANY] if len(items) > ITEMS_MAX else items
