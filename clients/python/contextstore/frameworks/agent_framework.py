"""Stores the chat history of Microsoft Agent Framework agents in Context Store.

history = ContextStoreHistoryProvider(AsyncStore(), budget=100_000)
agent = Agent(
    client, context_providers=[history], require_per_service_call_history_persistence=True
)
await agent.run("Where is my order?", session=agent.create_session(session_id="chat-42"))
"""

import copy
import json
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from types import EllipsisType
from typing import Any

from agent_framework import (
    ChatContext,
    ChatMiddleware,
    Content,
    FunctionTool,
    HistoryProvider,
    Message,
    SessionContext,
)

from contextstore.async_store import AsyncStore
from contextstore.core.errors import Conflict, NotFound
from contextstore.core.messages import encode, with_usage
from contextstore.frameworks.blanks import with_blanks
from contextstore.frameworks.foreign import are_foreign, conversation, from_openai
from contextstore.frameworks.metadata import Metadata, metadata_for
from contextstore.frameworks.model_calls import AsyncCalledContext, stale_seqs
from contextstore.policies import Policy

KEPT = "agent_framework"
"""The name under which a stored message keeps data specific to Microsoft Agent Framework. It is
used both as a metadata key and as a content block's `type`."""
APPROVAL = "data-approval"
"""The type of the content block that stores a request to approve a tool call, or the user's reply.
Blocks whose type starts with `data-` are never sent to a model."""
NO_RESULT = "[no result was received for this call]"
_FIELDS = {
    "text": ("text", {"text": "text"}),
    "text_reasoning": ("reasoning", {"text": "text"}),
    "function_call": (
        "tool_call",
        {"call_id": "tool_call_id", "name": "name", "arguments": "input"},
    ),
    "function_result": ("tool_result", {"call_id": "tool_call_id", "result": "output"}),
    "data": ("file", {"uri": "url", "media_type": "mediaType"}),
    "uri": ("file", {"uri": "url", "media_type": "mediaType"}),
}
"""How Agent Framework's message contents translate to the store's format, as `{framework type:
(stored type, {framework field: stored field})}`."""
MEMBERS = ("author_name", "message_id", "additional_properties")
"""The attributes of an Agent Framework `Message` that are saved in the stored message's metadata,
so that they can be restored on reading."""
_TYPES = {kind: (type, names) for type, (kind, names) in _FIELDS.items()}
_BREAKPOINT = {"cache_control": {"type": "ephemeral"}}
_CONTEXT: ContextVar[AsyncCalledContext | None] = ContextVar("context", default=None)
"""The stored chat that the current agent run uses. The framework calls our storage methods with
fixed arguments, so the chat is passed to them through this variable."""
_RESPONSE: ContextVar[Any] = ContextVar("response", default=None)
"""The model response that is currently being saved. `save_messages` needs the response's token
usage, but the framework passes it only the messages."""
_COUNTS = {
    "input_token_count": "input_tokens",
    "output_token_count": "output_tokens",
    "cache_read_input_token_count": "cache_read_tokens",
    "cache_creation_input_token_count": "cache_write_tokens",
    "reasoning_output_token_count": "reasoning_tokens",
}


class ContextStoreHistoryProvider(HistoryProvider):
    """An Agent Framework history provider that stores each session as a context, and gives the
    agent the window instead of the whole history.

    Before each model call, it stores the new question or tool results. It then fits the window to
    that call's model, instructions and tools, keeping each tool call with its result. This requires
    `require_per_service_call_history_persistence=True` on the agent.

    A question with a `message_id` is stored only once, so your app can safely repeat a run or
    resend the whole chat.

    Args:
        store: The client.
        budget: Maximum size of the window in tokens. The default depends on the model.
        model: The model's real name, if the agent uses an alias or a deployment name.
        policy: The policy for the windows, as in `Store.context`.
        metadata: Metadata for each context, such as `{"user": "42"}`, by which `Store.erase` can
            find it. This can also be a function of the session id.
        retention: How long a context is kept after its last write, such as `30d`.
        source_id: The name that tells this provider apart from the agent's other providers.
        options: Further arguments for `HistoryProvider`, such as `store_outputs`.
    """

    def __init__(
        self,
        store: AsyncStore,
        *,
        budget: int | None = None,
        model: str | None = None,
        policy: str | Policy | None = None,
        metadata: Metadata[str] = None,
        retention: str | EllipsisType | None = ...,
        source_id: str = "context_store",
        **options: Any,
    ) -> None:
        super().__init__(source_id, **options)
        self._open = partial(
            AsyncCalledContext,
            store,
            budget=budget,
            model=model,
            policy=policy,
            retention=retention,
        )
        self._metadata = metadata

    async def before_run(self, *, agent: Any, context: SessionContext, **others: Any) -> None:
        """Load the session's history at the start of an agent run, and install middleware that
        sends the current window with each model call."""
        if not getattr(agent, "require_per_service_call_history_persistence", False):
            raise ValueError(
                "Give the agent require_per_service_call_history_persistence=True. Otherwise the"
                " budget cannot be kept while the model calls tools."
            )
        if self._middleware_key in context.metadata:  # This is a later call of the same run.
            return
        load = partial(super().before_run, agent=agent, **others)
        called = self._context(context.session_id)
        middleware = _WindowMiddleware(self, context.session_id, called, load)
        context.metadata[self._middleware_key] = middleware
        context.extend_middleware(self.source_id, middleware)
        with _setting(_CONTEXT, called):
            await load(context=context)

    async def after_run(self, *, context: SessionContext, **others: Any) -> None:
        """Store the model's answer and its token usage, along with any input messages that are not
        stored yet."""
        if middleware := context.metadata.get(self._middleware_key):
            context = copy.copy(context)  # Other providers need the whole input.
            context.input_messages = middleware.unsaved(context.input_messages)
        with (
            _setting(_CONTEXT, middleware and middleware.called),
            _setting(_RESPONSE, context.response),
        ):
            await super().after_run(context=context, **others)

    async def get_messages(
        self, session_id: str | None, *, state: dict[str, Any] | None = None, **kwargs: Any
    ) -> list[Message]:
        """Return the session's window as Agent Framework messages, or an empty list for a new
        session."""
        chat = await self._context(session_id).latest()
        try:
            window = await chat.window("parts", explain=True)
            stored = await with_blanks(chat, window)
            if are_foreign(stored, {KEPT, APPROVAL, *_TYPES}):
                converted = await chat.window("openai", cache_marks=False)
                return [_message_in(from_openai(each)) for each in conversation(converted, window)]
        except NotFound:
            return []
        messages, stale = [_message_in(each) for each in stored], stale_seqs(window)
        for message, each in zip(messages, stored, strict=True):
            if each["seq"] in stale:
                message.contents = [c for c in message.contents if c.type != "text_reasoning"]
        return messages

    async def save_messages(
        self,
        session_id: str | None,
        messages: Sequence[Message],
        *,
        state: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        """Append messages to the session's context in one atomic write.

        If the list begins with questions and answers that are already stored, saving starts at the
        first new user message.
        """
        new = _with_response_usage([_stored(each) for each in messages], _RESPONSE.get())
        while new:
            chat = await self._context(session_id).latest()
            try:
                await chat.append(new)
                return
            except Conflict as error:
                known = set(error.details.get("ids", ()))
                indexes = [index for index, each in enumerate(new) if each.get("id") in known]
                if not indexes:
                    raise
                # The history has these questions and what followed them.
                new = new[indexes[-1] + 1 :]
                while new and new[0]["role"] != "user":
                    del new[0]

    @property
    def _middleware_key(self) -> str:
        """The key under which this object's `_WindowMiddleware` is saved in the metadata of an
        agent run, so that later hooks of that run can find it."""
        return f"{self.source_id}.window"

    def _context(self, session_id: str | None) -> AsyncCalledContext:
        if called := _CONTEXT.get():
            return called
        if session_id is None:
            raise ValueError("Give the run a session, such as agent.create_session().")
        return self._open(session_id, metadata=metadata_for(self._metadata, session_id) or None)


class _WindowMiddleware(ChatMiddleware):
    """Middleware that runs before each model call. It stores the new input messages, and replaces
    the call's history with the current window."""

    def __init__(
        self,
        history: HistoryProvider,
        session_id: str | None,
        called: AsyncCalledContext,
        load: Callable[..., Awaitable[None]],
    ) -> None:
        self._history, self._session_id, self._load = history, session_id, load
        self.called = called
        self._saved: dict[int, Message] = {}
        """The input messages that this middleware has already stored, keyed by Python's `id()`. The
        objects are kept alive here so that their ids cannot be reused."""

    def unsaved(self, messages: Sequence[Message]) -> list[Message]:
        """Return the messages that this middleware has not stored."""
        return [each for each in messages if id(each) not in self._saved]

    async def process(self, context: ChatContext, call_next: Callable[[], Awaitable[None]]) -> None:
        given, options = context.messages, context.options or {}
        inputs = [each for each in given if self._history.store_inputs and not _source(each)]
        self.called.for_call(*_model_call(context))
        # Loading the window as the framework loads a history drops settled approvals.
        loaded = SessionContext(session_id=self._session_id, input_messages=[])
        with _setting(_CONTEXT, self.called):
            await self._history.save_messages(self._session_id, self.unsaved(inputs))
            await self._load(context=loaded)
        window = list(loaded.get_messages())
        if _is_repeated(inputs, window):
            window += [*_missing_results(window[-1]), inputs[-1]]
        else:
            self._saved.update((id(each), each) for each in inputs)
        # Messages of other context providers are not stored. They come before the newest input.
        sent = {id(each) for each in inputs}
        others = [m for m in given if id(m) not in sent and _source(m) != self._history.source_id]
        position = max(0, len(window) - len(inputs))
        context.messages = [*window[:position], *others, *window[position:]]
        if getattr(context.client, "OTEL_PROVIDER_NAME", "") == "anthropic":
            context.options = _with_breakpoints(options, context.messages)
        try:
            await call_next()
        finally:  # The framework passes these messages on to all history providers.
            context.messages, context.options = given, options


@contextmanager
def _setting(variable: ContextVar[Any], value: Any) -> Iterator[None]:
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


def _source(message: Message) -> str | None:
    """Return the id of the Agent Framework plugin that added this message to the prompt, such as
    the one that loads the chat's history. Returns None for a message passed directly to the
    agent."""
    source: str | None = message.additional_properties.get("_attribution", {}).get("source_id")
    return source


def _model_call(context: ChatContext) -> tuple[str | None, Any, list[Any]]:
    """Return the model name, the system prompt and the tool definitions of an upcoming model
    call."""
    options = context.options or {}
    tools = [
        each.to_json_schema_spec() if isinstance(each, FunctionTool) else each
        for each in options.get("tools") or ()
    ]
    model = options.get("model") or getattr(context.client, "model", None)
    return model, _instruction_blocks(options) or "", json.loads(encode(tools))


def _instruction_blocks(options: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the system prompt in a model call's `options` as a list of text blocks, even if it was
    given as a plain string."""
    given = options.get("instructions") or []
    return [
        {"type": "text", "text": each} if isinstance(each, str) else dict(each)
        for each in ([given] if isinstance(given, str | Mapping) else given)
    ]


def _with_breakpoints(options: Mapping[str, Any], messages: Sequence[Message]) -> dict[str, Any]:
    """Return a model call's `options` with Claude's prompt caching turned on, unless the app has
    configured caching itself."""
    # The framework's Anthropic client cannot put a cache breakpoint within the messages. So they go
    # after the instructions and at the end of the request.
    blocks = _instruction_blocks(options)
    if "cache_control" in options or any("cache_control" in each for each in blocks):
        return dict(options)
    # That client rejects instructions in blocks if the messages begin with a system message.
    if not blocks or (messages and messages[0].role == "system"):
        return {**options, **_BREAKPOINT}
    return {**options, **_BREAKPOINT, "instructions": [*blocks[:-1], blocks[-1] | _BREAKPOINT]}


def _is_repeated(inputs: Sequence[Message], window: Sequence[Message]) -> bool:
    """Return whether `inputs` repeats a question that the model has already answered.

    Store `inputs` before reading `window`. A repeated question is not stored twice, so the window
    will still end with an answer.
    """
    if not (inputs and window and inputs[-1].role == "user" and inputs[-1].message_id):
        return False
    # A new question would be the window's last message by now.
    return bool(window[-1].role == "assistant")


def _missing_results(last: Message) -> list[Message]:
    """Return placeholder results for any tool calls in `last`, the window's final message. A failed
    agent run can leave calls without results, which providers reject."""
    # The server adds such placeholders too, but only at the next append.
    results = [
        Content.from_function_result(each.call_id, result=NO_RESULT)
        for each in last.contents
        if each.type == "function_call"
    ]
    return [Message("tool", results)] if results else []


def _with_response_usage(messages: list[dict[str, Any]], response: Any) -> list[dict[str, Any]]:
    """Attach the response's token usage to the last assistant message, and return the messages."""
    answers = [at for at, each in enumerate(messages) if each["role"] == "assistant"]
    if answers and response is not None and response.usage_details:
        usage = {known: response.usage_details.get(name) for name, known in _COUNTS.items()}
        model = getattr(response.raw_representation, "model", None)
        messages[answers[-1]] = with_usage(messages[answers[-1]], usage, model)
    return messages


def _stored(message: Message) -> dict[str, Any]:
    """Convert a framework message to the store's format, which other SDKs can also read."""
    body = message.to_dict()
    contents = body["contents"] or [{"type": "text", "text": ""}]
    parts, others = zip(*map(_split, contents), strict=True)
    kept = {name: body.get(name) for name in MEMBERS}
    if any(others):
        kept["contents"] = others
    denied = [
        each.call_id
        for each in message.contents
        if each.additional_properties.get("_approval_rejection_result")
    ]
    metadata = _filled({KEPT: _filled(kept), "denied": denied or None})
    stored = {"role": message.role, "parts": parts, "metadata": metadata}
    # Only questions keep their ids, because some models give all their answers the same id.
    if message.role == "user" and message.message_id:
        stored["id"] = message.message_id
    return stored


def _split(content: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Convert one content block of an Agent Framework message to the store's format.

    Returns the converted block, and the leftover fields that only the framework needs. The caller
    saves those as metadata, so that they do not count as tokens.
    """
    if content["type"] not in _FIELDS:
        kind = APPROVAL if content["type"].startswith("function_approval") else KEPT
        return {"type": kind, "content": content}, {}
    kind, names = _FIELDS[content["type"]]
    part = {"type": kind} | {known: content.get(name, "") for name, known in names.items()}
    others = {name: value for name, value in content.items() if name not in (*names, "type")}
    if kind == "tool_call":
        arguments = part["input"] or "{}"
        part["input"] = _parsed(arguments)
        # Keep the model's exact text if encoding the parsed value would not reproduce it.
        if arguments != _written(part["input"]):
            others["arguments"] = arguments
    elif kind == "tool_result":
        items = others.pop("items", [])
        if any(each["type"] != "text" for each in items):
            part["output"] = [_split(each)[0] for each in items]
        elif isinstance(part["output"], str) and not part["output"].strip():
            others["blank"] = part["output"]  # A window has a placeholder instead.
    return part, _filled(others)


def _filled(members: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in members.items() if value not in (None, {})}


def _parsed(arguments: Any) -> Any:
    """Parse a tool call's JSON arguments. Anything that is not valid JSON is returned unchanged."""
    try:
        return json.loads(arguments) if isinstance(arguments, str) else arguments
    except ValueError:
        return arguments


def _written(value: Any) -> str:
    """Return a string unchanged, and any other value as JSON."""
    return value if isinstance(value, str) else encode(value).decode()


def _message_in(message: dict[str, Any]) -> Message:
    """Convert a stored message, which another SDK may have written, to a framework message."""
    kept = dict(message["metadata"].get(KEPT, {}))
    parts, others = message["parts"], kept.pop("contents", [])
    if len(others) != len(parts):  # The policy has left out some parts.
        others = [{} for _ in parts]
    contents = [_content_in(*each) for each in zip(parts, others, strict=True)]
    return Message(message["role"], [each for each in contents if each is not None], **kept)


def _content_in(part: dict[str, Any], others: dict[str, Any]) -> Content | None:
    kind = part["type"]
    if kind in (KEPT, APPROVAL):
        return Content.from_dict(part["content"])
    if kind == "image_url":
        return Content.from_uri(part["image_url"]["url"], media_type="image/*")
    if kind not in _TYPES:
        return None
    type, names = _TYPES[kind]
    fields = {name: part.get(known) for name, known in names.items()}
    if kind == "tool_call":
        fields["arguments"] = _written(part["input"])
    elif kind == "file" and part["url"].startswith("data:"):
        type = "data"
    elif kind == "tool_result":
        others = dict(others)
        items = _items(others.pop("blank", part["output"]))
        return Content.from_function_result(part["tool_call_id"], result=items, **others)
    return Content.from_dict({"type": type, **fields, **others})


def _items(output: Any) -> list[Content]:
    if isinstance(output, list):
        items = [_content_in(each, {}) for each in output if isinstance(each, dict)]
        if None not in items and len(items) == len(output):
            return items
    return [Content.from_text(_written(output))]
