"""Stores the chat memory of LlamaIndex agents and chat engines in Context Store.

memory = ContextStoreMemory("chat-42", Store(), budget=100_000)
agent = ContextStoreAgent(llm=llm, system_prompt=instructions, tools=tools)
response = await agent.run("Where is my order?", memory=memory)
"""

import asyncio
import json
import re
from collections.abc import Mapping, Sequence
from types import EllipsisType
from typing import Any

from llama_index.core.agent.workflow import FunctionAgent  # type: ignore[import-not-found]
from llama_index.core.base.llms.types import (  # type: ignore[import-not-found]
    ChatMessage,
    ContentBlock,
    ImageBlock,
    TextBlock,
    ThinkingBlock,
    ToolCallBlock,
)
from llama_index.core.memory import BaseMemory  # type: ignore[import-not-found]
from pydantic import PrivateAttr, TypeAdapter

from contextstore.core.errors import NotFound
from contextstore.core.keywords import checked_keywords
from contextstore.core.messages import encode, with_usage
from contextstore.frameworks.blanks import with_notes
from contextstore.frameworks.foreign import are_foreign, conversation, from_openai, to_call_part
from contextstore.frameworks.model_calls import CalledContext, stale_seqs
from contextstore.policies import Policy
from contextstore.store import Context, Store

OTHER = "llamaindex"
"""The `type` under which a LlamaIndex content block is stored if the store has no equivalent for
it."""
TYPES = {"text", "tool_call", "tool_result", "image_url", OTHER}
KEPT = "additional_kwargs"
USAGE = "contextstore_usage"
"""The key in a LlamaIndex message's `additional_kwargs` through which the agent passes an answer's
token usage to the memory that stores it."""
# Matches the texts that the store generates for a window: quotes of old messages, and lists of
# details from dropped ones.
_BLOCK_TEXT = re.compile(
    r"<recalled>\n[^\n]*\n\d.*\n</recalled>"
    r"|\[Values from earlier messages, for reference]\n.+"
    r"|\[(?:Earlier messages and their|Some of the assistant's|Values from tools\.) [^\n]+].*",
    re.DOTALL,
)
_BLOCK: TypeAdapter[Any] = TypeAdapter(ContentBlock)


class ContextStoreMemory(BaseMemory):
    """A LlamaIndex memory that stores a whole chat as a context, and gives the agent only the
    window.

    The window fits the token budget, and keeps each tool call with its result. Use this memory with
    `ContextStoreAgent`. With other agents and chat engines, the budget cannot account for the
    system prompt, the tools or the current run's tool results.

    Args:
        chat_id: The id of the context.
        store: The client.
        budget: Maximum size of the window in tokens. The default depends on the model.
        model: The model that gets the window. With `ContextStoreAgent`, the default is the agent's.
        policy: The policy for the window, as in `Store.context`.
        metadata: Metadata for the context, such as `{"user": "42"}`, by which `Store.erase` can
            find it.
        retention: How long the context is kept after its last write, such as `30d`.
    """

    _context: CalledContext = PrivateAttr()

    @checked_keywords
    def __init__(
        self,
        chat_id: str,
        store: Store,
        *,
        budget: int | None = None,
        model: str | None = None,
        policy: str | Policy | None = None,
        metadata: Mapping[str, Any] | None = None,
        retention: str | EllipsisType | None = ...,
    ) -> None:
        super().__init__()
        self._context = CalledContext(
            store,
            chat_id,
            budget=budget,
            model=model,
            policy=policy,
            metadata=metadata,
            retention=retention,
        )

    @classmethod
    def from_defaults(cls, **kwargs: Any) -> ContextStoreMemory:
        return cls(**kwargs)

    def get(self, input: str | None = None, **kwargs: Any) -> list[ChatMessage]:
        return _read_window(self._context.latest())

    def get_all(self) -> list[ChatMessage]:
        return self.get()

    def put(self, message: ChatMessage) -> None:
        self.put_messages([message])

    def put_messages(self, messages: list[ChatMessage]) -> None:
        """Append messages to the chat in one atomic write."""
        if messages:
            self._context.latest().append([_stored(each) for each in messages])

    def set(self, messages: list[ChatMessage]) -> None:
        """Replace the conversation with `messages`. An empty list erases the chat.

        If `messages` merely extends what `get()` returns, the new messages are appended. Otherwise
        the conversation starts over, and the old messages remain in the history as a separate
        branch.
        """
        present, messages = _without_blocks(self.get()), _without_blocks(messages)
        if not messages:
            self.reset()
        elif messages[: len(present)] == present:
            self.put_messages(messages[len(present) :])
        else:
            self._context.latest().append([_stored(each) for each in messages], parent=0)

    def reset(self) -> None:
        """Erase the conversation for good."""
        self._context.plain.delete(purge=True)

    def _fit_to(self, model: str, instructions: str, tools: Any) -> list[ChatMessage] | None:
        """Fit the window to the model, system prompt and tools of the next model call. Returns the
        window's new messages, or None if they are unchanged."""
        earlier = self._context.latest()
        chat = self._context.for_call(model, instructions, tools)
        if chat is earlier:
            return None
        before, after = _read_window(earlier), _read_window(chat)
        return None if after == before else after


class ContextStoreAgent(FunctionAgent):
    """A LlamaIndex `FunctionAgent` that keeps every model call within the token budget.

    A plain `FunctionAgent` writes its tool calls to memory only when a run ends, so a long run can
    outgrow the budget. This one stores each step immediately, with its token usage, and also counts
    its system prompt and tools.

    It takes the same arguments. Run it with a `ContextStoreMemory`, or it raises `TypeError`.
    """

    async def take_step(
        self, ctx: Any, llm_input: list[ChatMessage], tools: Sequence[Any], memory: BaseMemory
    ) -> Any:
        if not isinstance(memory, ContextStoreMemory):
            raise TypeError("Run a ContextStoreAgent with memory=ContextStoreMemory(...).")
        definitions = [each.metadata.to_openai_tool(skip_length_check=True) for each in tools]
        model, instructions = self.llm.metadata.model_name, self.system_prompt or ""
        call = model, instructions, json.loads(encode(definitions))
        if (window := await asyncio.to_thread(memory._fit_to, *call)) is not None:
            llm_input = [llm_input[0], *window] if self.system_prompt else window
        output = await super().take_step(ctx, llm_input, tools, memory)
        if isinstance(output.raw, dict) and output.raw.get("usage"):
            *earlier, answer = await ctx.store.get(self.scratchpad_key)
            fields = {**answer.additional_kwargs, USAGE: output.raw["usage"]}
            answer = answer.model_copy(update={"additional_kwargs": fields})
            await ctx.store.set(self.scratchpad_key, [*earlier, answer])
        return output

    async def handle_tool_call_results(
        self, ctx: Any, results: list[Any], memory: BaseMemory
    ) -> None:
        await super().handle_tool_call_results(ctx, results, memory)
        await memory.aput_messages(await ctx.store.get(self.scratchpad_key))
        await ctx.store.set(self.scratchpad_key, [])


def _read_window(chat: Context) -> list[ChatMessage]:
    try:
        window = chat.window("parts", explain=True)
    except NotFound:
        return []
    stored = with_notes(window)
    if are_foreign(stored, TYPES):
        converted = chat.window("openai", cache_marks=False)
        return [_message_in(from_openai(each)) for each in conversation(converted, window)]
    messages, stale = [_message_in(each) for each in stored], stale_seqs(window)
    for message, each in zip(messages, stored, strict=True):
        if each["seq"] in stale:
            message.blocks = [b for b in message.blocks if not isinstance(b, ThinkingBlock)]
    return messages


def _without_blocks(messages: list[ChatMessage]) -> list[ChatMessage]:
    """Filter out the messages that Context Store itself added to the window, such as recall
    results. They must not be saved as part of the chat."""
    return [
        each
        for each in messages
        if each.role != "user" or not _BLOCK_TEXT.fullmatch(each.content or "")
    ]


def _stored(message: ChatMessage) -> dict[str, Any]:
    """Convert a LlamaIndex message to the store's format, which other SDKs can also read."""
    others = dict(message.additional_kwargs)
    call_id = others.pop("tool_call_id", None)
    usage = others.pop(USAGE, None)
    role = message.role.value
    if role == "tool" and call_id is not None:
        parts = [{"type": "tool_result", "tool_call_id": call_id, "output": message.content or ""}]
        parts += [_to_part(each) for each in message.blocks if not isinstance(each, TextBlock)]
    else:
        parts = [_to_part(each) for each in message.blocks]
        if not any(isinstance(each, ToolCallBlock) for each in message.blocks):
            # Some model integrations put tool calls only in `additional_kwargs`, in OpenAI's
            # format.
            parts += map(to_call_part, json.loads(encode(others.pop("tool_calls", None) or [])))
    kept = json.loads(encode(others))
    metadata = {KEPT: kept} if kept else {}
    stored = {
        "role": "assistant" if role in ("model", "chatbot") else role,
        "parts": parts or [{"type": "text", "text": ""}],
        "metadata": metadata,
    }
    return with_usage(stored, usage)


def _to_part(block: Any) -> dict[str, Any]:
    if isinstance(block, TextBlock):
        return {"type": "text", "text": block.text}
    if isinstance(block, ToolCallBlock):
        call = {"tool_call_id": block.tool_call_id or "", "name": block.tool_name}
        return {"type": "tool_call", **call, "input": block.tool_kwargs}
    if isinstance(block, ImageBlock) and (block.url or block.image):
        kind = block.image_mimetype or "image/png"
        data = b"" if block.url else block.resolve_image(as_base64=True).read()
        url = str(block.url or f"data:{kind};base64,{data.decode()}")
        return {"type": "image_url", "image_url": {"url": url}}
    return {"type": OTHER, "block": block.model_dump(mode="json")}


def _message_in(message: dict[str, Any]) -> ChatMessage:
    """Convert a stored message to a LlamaIndex message."""
    others = dict(message["metadata"].get(KEPT, {}))
    blocks: list[Any] = []
    for part in message["parts"]:
        kind = part["type"]
        if kind == "text":
            blocks.append(TextBlock(text=part["text"]))
        elif kind == "tool_call":
            names = {"tool_call_id": part["tool_call_id"], "tool_name": part["name"]}
            blocks.append(ToolCallBlock(**names, tool_kwargs=part["input"]))
        elif kind == "tool_result":
            others["tool_call_id"] = part["tool_call_id"]
            blocks.append(TextBlock(text=part["output"]))
        elif kind == "image_url":
            blocks.append(ImageBlock(url=part["image_url"]["url"]))
        elif kind == OTHER:
            blocks.append(_BLOCK.validate_python(part["block"]))
    return ChatMessage(role=message["role"], blocks=blocks, additional_kwargs=others)
