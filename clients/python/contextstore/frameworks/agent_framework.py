"""A history provider of the Microsoft Agent Framework.

history = ContextStoreHistoryProvider(AsyncStore(), budget=100_000)
agent = Agent(
    client, context_providers=[history], require_per_service_call_history_persistence=True
)
await agent.run("Where is my order?", session=agent.create_session(session_id="chat-42"))
"""

import json
from collections.abc import Sequence
from contextvars import ContextVar
from functools import partial
from types import EllipsisType
from typing import Any

from agent_framework import Content, HistoryProvider, Message, SessionContext

from contextstore.async_store import AsyncContext, AsyncStore
from contextstore.core.errors import Conflict, NotFound
from contextstore.core.messages import encode, with_usage
from contextstore.frameworks.blanks import with_blanks
from contextstore.frameworks.foreign import are_foreign, from_openai
from contextstore.frameworks.metadata import Metadata, metadata_for
from contextstore.policies import Policy

KEPT = "agent_framework"
"""The type of parts, and the member of parts and metadata, that only this framework knows."""
APPROVAL = "data-approval"
"""The type of a person's approval and of its request. No model gets parts of the type `data-*`."""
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
"""The server's type of a part for that of a content, and its names of their fields."""
MEMBERS = ("author_name", "message_id", "additional_properties")
"""What a message has besides its role and its contents."""
_TYPES = {kind: (type, names) for type, (kind, names) in _FIELDS.items()}
_INPUT: ContextVar[Sequence[Message]] = ContextVar("input", default=())
"""The messages that the model gets after the history. `get_messages` has no argument for them."""
_RESPONSE: ContextVar[Any] = ContextVar("response", default=None)
"""The response whose messages are saved. `save_messages` has no argument for it."""
_COUNTS = {
    "input_token_count": "input_tokens",
    "output_token_count": "output_tokens",
    "cache_read_input_token_count": "cache_read_tokens",
    "cache_creation_input_token_count": "cache_write_tokens",
    "reasoning_output_token_count": "reasoning_tokens",
}


class ContextStoreHistoryProvider(HistoryProvider):
    """Keeps each session as one context. An agent gets its window, which fits the budget and keeps
    each tool call with its result.

    The window leaves room for the question. With `require_per_service_call_history_persistence`,
    the agent reads it before each call of the model, so the budget also holds inside a run.

    A question with a `message_id` is stored once. So an app may repeat a run, or send the whole
    chat each time.

    Args:
        store: The client.
        budget: Maximum size of the window in tokens; by default what `model` takes.
        model: The model that gets the window.
        policy: A strategy or a stored policy, as in `Store.context`.
        metadata: Metadata of each context, such as the user by whom `erase` finds it. A function
            gets the id of the session.
        retention: Time without a write after which a context is purged, such as `30d`.
        source_id: The name of this provider among those of an agent.
        options: Those of `HistoryProvider`, such as `store_outputs`.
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
        self._store = store
        self._open = partial(
            store.context, budget=budget, model=model, policy=policy, retention=retention
        )
        self._metadata = metadata

    async def before_run(self, *, context: SessionContext, **others: Any) -> None:
        """Give the run its history, with room for its input."""
        token = _INPUT.set(context.input_messages)
        try:
            await super().before_run(context=context, **others)
        finally:
            _INPUT.reset(token)

    async def after_run(self, *, context: SessionContext, **others: Any) -> None:
        """Save the messages of the run, with its usage."""
        token = _RESPONSE.set(context.response)
        try:
            await super().after_run(context=context, **others)
        finally:
            _RESPONSE.reset(token)

    async def get_messages(
        self, session_id: str | None, *, state: dict[str, Any] | None = None, **kwargs: Any
    ) -> list[Message]:
        """The messages for the next run; none in a new session."""
        chat = self._chat(session_id)
        try:
            window, budget = await chat.window("parts", explain=True), None
            free = window.token_budget - window.used_tokens
            new = [_as_said(_stored(each)) for each in _INPUT.get()]
            # No token is shorter than a byte, so most inputs need no count.
            if new and len(encode(new)) > free:
                tokens = await self._store._run(chat._calls.count(new))
                if tokens > free:
                    budget = max(1, window.token_budget - tokens)
                    window = await chat.window("parts", budget=budget, explain=True)
            messages = await with_blanks(chat, window)
            if are_foreign(messages, {KEPT, APPROVAL, *_TYPES}):
                window = await chat.window("openai", budget=budget, cache_marks=False)
                messages = [from_openai(each) for each in window.messages]
        except NotFound:
            return []
        markers = _missing_results(messages, _INPUT.get())
        return [_message_in(each) for each in (*messages, *markers)]

    async def save_messages(
        self,
        session_id: str | None,
        messages: Sequence[Message],
        *,
        state: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        """Append messages, all or none."""
        new = _with_response_usage([_stored(each) for each in messages], _RESPONSE.get())
        while new:
            try:
                await self._chat(session_id).append(new)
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

    def _chat(self, session_id: str | None) -> AsyncContext:
        if session_id is None:
            raise ValueError("Give the run a session, such as agent.create_session().")
        return self._open(session_id, metadata=metadata_for(self._metadata, session_id) or None)


def _with_response_usage(messages: list[dict[str, Any]], response: Any) -> list[dict[str, Any]]:
    """The messages, with the usage of the response on the model's last one."""
    answers = [at for at, each in enumerate(messages) if each["role"] == "assistant"]
    if answers and response is not None and response.usage_details:
        usage = {known: response.usage_details.get(name) for name, known in _COUNTS.items()}
        model = getattr(response.raw_representation, "model", None)
        messages[answers[-1]] = with_usage(messages[answers[-1]], usage, model)
    return messages


def _missing_results(
    history: Sequence[dict[str, Any]], given: Sequence[Message]
) -> list[dict[str, Any]]:
    """Markers for the last calls of a run that failed, if a new question follows them.

    The framework saves results only with the next answer, and providers refuse a call without one.
    The server adds the same markers once the question is stored."""
    kinds = {content.type for message in given for content in message.contents}
    if not history or not kinds or kinds & {"function_result", "function_approval_response"}:
        return []
    parts = history[-1]["parts"]
    if any(part["type"] == APPROVAL for part in parts):
        return []
    results = [
        {"type": "tool_result", "tool_call_id": part["tool_call_id"], "output": NO_RESULT}
        for part in parts
        if part["type"] == "tool_call"
    ]
    return [{"role": "tool", "parts": results, "metadata": {}}] if results else []


def _stored(message: Message) -> dict[str, Any]:
    """The message with parts that the server, and every other SDK, understands."""
    body = message.to_dict()
    contents = body["contents"] or [{"type": "text", "text": ""}]
    parts, others = zip(*map(_split, contents), strict=True)
    kept = {name: body.get(name) for name in MEMBERS}
    if any(others):
        kept["contents"] = others
    stored = {"role": message.role, "parts": parts, "metadata": _filled({KEPT: _filled(kept)})}
    # Only people's apps choose ids. Some models give all their answers the same one.
    if message.role == "user" and message.message_id:
        stored["id"] = message.message_id
    return stored


def _as_said(message: dict[str, Any]) -> dict[str, Any]:
    """A message of the same size that needs no other one: a result counts only after its call."""
    parts = []
    for part in message["parts"]:
        if part["type"] != "tool_result":
            parts.append(part)
        elif isinstance(part["output"], list):
            parts += part["output"]
        else:
            parts.append({"type": "text", "text": _written(part)})
    return {"role": "user", "parts": parts}


def _split(content: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """The part for a content, and what only the framework needs. That must not count as tokens."""
    if content["type"] not in _FIELDS:
        kind = APPROVAL if content["type"].startswith("function_approval") else KEPT
        return {"type": kind, "content": content}, {}
    kind, names = _FIELDS[content["type"]]
    part = {"type": kind} | {known: content.get(name, "") for name, known in names.items()}
    others = {name: value for name, value in content.items() if name not in (*names, "type")}
    if kind == "tool_call":
        arguments = part["input"] or "{}"
        part["input"] = _parsed(arguments)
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
    """The arguments of a call, which models write as JSON."""
    try:
        return json.loads(arguments) if isinstance(arguments, str) else arguments
    except ValueError:
        return arguments


def _written(value: Any) -> str:
    """A text, or the JSON of another value, as models write it."""
    return value if isinstance(value, str) else encode(value).decode()


def _message_in(message: dict[str, Any]) -> Message:
    """The framework's message from a stored one, also of another SDK."""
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
