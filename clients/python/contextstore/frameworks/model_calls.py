"""Sends the model, the instructions and the tools of a framework's call with each request, so that
the window counts them. They are not saved, because several agents may share a context.

    context = AsyncCalledContext(store, "chat-42", budget=100_000)
    window = await context.for_call(model, instructions, tools).window("parts", explain=True)
    await (await context.latest()).append(answer)
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Generic, TypeVar

from contextstore.async_store import AsyncContext, AsyncStore
from contextstore.core.errors import NotFound
from contextstore.core.messages import JsonObject
from contextstore.core.responses import Window
from contextstore.store import Context, Store

ContextT = TypeVar("ContextT", Context, AsyncContext)


class _Calls(Generic[ContextT]):
    """Remembers the settings of the latest model call, for both the sync and the async client."""

    def __init__(self, open: Callable[..., ContextT], settings: JsonObject) -> None:
        self._open: Callable[..., ContextT] = partial(open, **settings)
        self._model = settings.get("model")
        self.plain: ContextT = self._open()
        """The context with only the app's settings, for requests that involve no window."""
        self._latest: ContextT | None = None
        self._call: JsonObject = {}

    def for_call(self, model: str | None, instructions: Any, tools: Any) -> ContextT:
        """Return the context configured for a model call, and remember it as the latest.

        Unchanged settings return the same object. Pass "" and [] for no instructions and no tools,
        so that the policy's are not counted instead.
        """
        call = {"model": self._model or model, "instructions": instructions, "tools": tools}
        if self._latest is None or call != self._call:
            self._latest, self._call = self._open(**call), call
        return self._latest

    def _resume(self, window: JsonObject) -> ContextT:
        """Recover the previous call's model, instructions and tools from the stored window."""
        if self._latest is None:  # A call may have begun while the window was read.
            instructions, tools = window.get("instructions", ""), window.get("tools", [])
            if instructions or tools:
                return self.for_call(window.get("model"), instructions, tools)
            self._latest = self.plain
        return self._latest


class AsyncCalledContext(_Calls[AsyncContext]):
    """A context with the settings of the latest call of the model.

    A change of settings rewrites the window. So the reads and appends between two calls must have
    the same settings as the call before them, even if another process made that call.

    Args:
        store: The client.
        id: The id of the context.
        settings: The app's arguments for `AsyncStore.context`. Its `model` takes precedence.
    """

    def __init__(self, store: AsyncStore, id: str, **settings: Any) -> None:
        super().__init__(partial(store.context, id), settings)

    async def latest(self) -> AsyncContext:
        """Return the context with the settings of the latest call. Before this object's first
        call, the server is asked for them."""
        if self._latest is not None:
            return self._latest
        try:  # Only a read at a version changes no settings.
            version = (await self.plain.info()).version
            return self._resume((await self.plain.window("parts", at_version=version)).body)
        except NotFound:
            return self._resume({})


class CalledContext(_Calls[Context]):
    """A context with the settings of the latest model call, for the synchronous client.
    `AsyncCalledContext` explains why they are kept."""

    def __init__(self, store: Store, id: str, **settings: Any) -> None:
        super().__init__(partial(store.context, id), settings)

    def latest(self) -> Context:
        """Return the context with the latest model call's settings, asking the server if needed."""
        if self._latest is not None:
            return self._latest
        try:
            version = self.plain.info().version
            return self._resume(self.plain.window("parts", at_version=version).body)
        except NotFound:
            return self._resume({})


def function_definition(name: str, description: str | None, schema: JsonObject) -> JsonObject:
    """Return the definition of a tool for the setting `tools`."""
    described = {"description": description} if description else {}
    return {"type": "function", "name": name, **described, "parameters": schema}


def stale_seqs(window: Window) -> set[int]:
    """Return the sequence numbers of the messages whose thinking the model would reject, because
    the messages before them have changed. The window must have an explanation."""
    return set(window.body.get("stale_thinking", ()))


def needs_claude_breakpoints(window: Window) -> bool:
    """Whether the model needs Anthropic's breakpoints for prompt caching. The window must be read
    with `explain=True`."""
    return window.body.get("cache_breakpoints") == "anthropic"
