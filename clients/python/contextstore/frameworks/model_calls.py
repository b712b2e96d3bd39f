"""Gives a context the model, the instructions and the tools of a framework's call, so that the
window counts them."""

import re
from collections.abc import Sequence
from typing import Any

from contextstore.async_store import AsyncContext, AsyncStore
from contextstore.core.errors import NotFound
from contextstore.core.messages import JsonObject
from contextstore.core.responses import Window

_ACCEPTS_ALL_THINKING = re.compile(r"claude-(3|[a-z]+-4)")
"""Matches the Claude models that accept their thinking even after earlier messages have changed."""


class CalledContext:
    """A context with the settings of the latest call of the model.

    A change of settings rewrites the window. So the reads and appends between two calls must have
    the same settings as the call before them, even if another process made that call.

    Args:
        store: The client.
        id: The id of the context.
        settings: The app's arguments for `AsyncStore.context`. Its `model` takes precedence.
    """

    def __init__(self, store: AsyncStore, id: str, **settings: Any) -> None:
        self._store = store
        self._settings = settings
        self.plain = store.context(id, **settings)
        """The context with only the app's settings, for requests that involve no window."""
        self._latest: AsyncContext | None = None

    def for_call(self, model: str | None, instructions: Any, tools: Any) -> AsyncContext:
        """Return the context with the settings of a call, and remember them."""
        settings = {**self._settings, "model": self._settings["model"] or model}
        self._latest = self._store.context(
            self.plain.id, **settings, instructions=instructions, tools=tools
        )
        return self._latest

    async def latest(self) -> AsyncContext:
        """Return the context with the settings of the latest call. Before this object's first
        call, the server is asked for them."""
        if self._latest is None:
            last = await self._last_window()
            instructions, tools = last.get("instructions", ""), last.get("tools", [])
            if instructions or tools:
                return self.for_call(last.get("model"), instructions, tools)
            self._latest = self.plain
        return self._latest

    async def _last_window(self) -> JsonObject:
        """The window as the last call left it. Only a read at a version changes no settings."""
        try:
            version = (await self.plain.info()).version
            return (await self.plain.window("parts", at_version=version)).body
        except NotFound:
            return {}


def function_definition(name: str, description: str | None, schema: JsonObject) -> JsonObject:
    """Return the definition of a tool for the setting `tools`."""
    described = {"description": description} if description else {}
    return {"type": "function", "name": name, **described, "parameters": schema}


def with_stale_thinking(window: Window, model: str) -> Sequence[JsonObject]:
    """Return the messages of a window in the format `parts` whose thinking Claude would reject,
    because the messages before them have changed since Claude wrote them."""
    if _ACCEPTS_ALL_THINKING.search(model):
        return []
    rewrites = window.body.get("rewrites") or ()

    def is_stale(message: JsonObject) -> bool:
        seq, read_version = message["seq"], message.get("window_version")
        return "overtaken" in message or any(
            first <= seq <= last or (seq > last and read_version and read_version < version)
            for first, last, version in rewrites
        )

    return [message for message in window.messages if message["seq"] and is_stale(message)]
