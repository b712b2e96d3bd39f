"""Lets an async call be used both with `await` and with `async with`, as those of aiohttp are."""

from collections.abc import Coroutine, Generator
from contextlib import AbstractAsyncContextManager
from typing import Any


class Entering[T: AbstractAsyncContextManager[Any]](Coroutine[Any, Any, T]):
    """A coroutine whose result is a context manager. `async with` awaits and enters it."""

    def __init__(self, call: Coroutine[Any, Any, T]) -> None:
        self._call = call

    def __await__(self) -> Generator[Any, Any, T]:
        return self._call.__await__()

    def send(self, value: Any) -> Any:
        return self._call.send(value)

    def throw(self, *error: Any) -> Any:
        return self._call.throw(*error)

    def close(self) -> None:
        self._call.close()

    async def __aenter__(self) -> T:
        self._entered = await self._call
        await self._entered.__aenter__()
        return self._entered

    async def __aexit__(self, *error: Any) -> bool | None:
        return await self._entered.__aexit__(*error)
