"""Helps the adapters for agent frameworks get a window that fits an agent's next model call.

Several agents may share a context, each with its own model, system prompt and tools. So these
settings are sent with each request instead of being saved on the context.

    context = AsyncCalledContext(store, "chat-42", budget=100_000)
    window = await context.for_call(model, instructions, tools).window("openai")
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from contextstore.async_store import AsyncContext, AsyncStore
from contextstore.core.contexts import current_answer
from contextstore.core.errors import NotFound
from contextstore.core.messages import JsonObject
from contextstore.core.responses import Window
from contextstore.store import Context, Store


def check_outside_answer(chat: Context | AsyncContext) -> None:
    """Raise `RuntimeError` if this code runs inside `respond` for the same chat."""
    if current_answer.get() == chat._calls.path:
        raise RuntimeError(
            f"`respond` stores the messages of {chat.id!r} itself, so this adapter would store them"
            " twice. Remove the adapter, and give your agent the window that `ask` gets. See"
            " docs/clients/python-agents.md."
        )


class _Calls[ContextT: (Context, AsyncContext)]:
    """Base class that provides an agent framework with a client for one chat.

    A client sends its model, system prompt and tools along with its requests. This class keeps
    those settings in step with the agent's latest model call.
    """

    def __init__(self, open: Callable[..., ContextT], settings: JsonObject) -> None:
        self._open: Callable[..., ContextT] = partial(open, **settings)
        self._model = settings.get("model")
        self.plain: ContextT = self._open()
        """The chat's client object, without an agent's system prompt or tools attached. Used for
        calls such as `info()`."""
        self._latest: ContextT | None = None
        self._call: JsonObject = {}

    def for_call(self, model: str | None, instructions: Any, tools: Any) -> ContextT:
        """Return a client for this chat, configured with the given model, system prompt and tools.
        It is cached until the arguments change.

        Pass "" for no system prompt, [] for no tools, or None for the policy's default.
        """
        check_outside_answer(self.plain)
        call = {"model": self._model or model, "instructions": instructions, "tools": tools}
        if self._latest is None or call != self._call:
            self._latest, self._call = self._open(**call), call
        return self._latest

    def _resume(self, window: JsonObject) -> ContextT:
        """Return the client's context object, configured with the model, system prompt and tools of
        a `window` read from the server. This lets a new run continue with the settings of an
        earlier one."""
        if self._latest is None:  # A call may have begun while the window was read.
            instructions, tools = window.get("instructions", ""), window.get("tools", [])
            if instructions or tools:
                return self.for_call(window.get("model"), instructions, tools)
            self._latest = self.plain
        return self._latest


class AsyncCalledContext(_Calls[AsyncContext]):
    """Wraps a context so that reads and appends use the same model, system prompt and tools as the
    agent's latest model call.

    Different settings would make the server rebuild the window needlessly.

    Args:
        store: The client.
        id: The id of the context.
        settings: Arguments for `AsyncStore.context`. A `model` given here overrides
            the agent's.
    """

    def __init__(self, store: AsyncStore, id: str, **settings: Any) -> None:
        super().__init__(partial(store.context, id), settings)

    async def latest(self) -> AsyncContext:
        """Return a client for this chat, configured with the model, system prompt and tools that
        the agent last used. These settings are fetched from the server if they are not known
        locally."""
        check_outside_answer(self.plain)
        if self._latest is not None:
            return self._latest
        try:  # Only a read at a version changes no settings.
            version = (await self.plain.info()).version
            return self._resume((await self.plain.window("parts", at_version=version)).body)
        except NotFound:
            return self._resume({})


class CalledContext(_Calls[Context]):
    """Wraps a synchronous `Context`, and remembers the model, system prompt and tools that an agent
    last used. Windows can then be fetched with those same settings."""

    def __init__(self, store: Store, id: str, **settings: Any) -> None:
        super().__init__(partial(store.context, id), settings)

    def latest(self) -> Context:
        """Return a client for the chat that uses the same model, system prompt and tools as the
        agent's latest model call. May fetch those settings from the server."""
        check_outside_answer(self.plain)
        if self._latest is not None:
            return self._latest
        try:
            version = self.plain.info().version
            return self._resume(self.plain.window("parts", at_version=version).body)
        except NotFound:
            return self._resume({})


def function_definition(name: str, description: str | None, schema: JsonObject) -> JsonObject:
    """Build a function tool definition that can be passed to `Store.context(tools=…)`. `schema` is
    the JSON Schema of the tool's parameters."""
    described = {"description": description} if description else {}
    return {"type": "function", "name": name, **described, "parameters": schema}


def stale_seqs(window: Window) -> set[int]:
    """Return the seqs of the messages whose thinking blocks Claude would reject, because earlier
    messages have changed.

    The server reports these only if `window` was fetched with `explain=True`.
    """
    return set(window.body.get("stale_thinking", ()))


def needs_claude_breakpoints(window: Window) -> bool:
    """Return whether the window's model needs Anthropic's `cache_control` markers to use the prompt
    cache. `window` must have been fetched with `explain=True`."""
    return window.body.get("cache_breakpoints") == "anthropic"
