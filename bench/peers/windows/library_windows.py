"""Computes the windows of LangChain and LlamaIndex for `bench/windows/demo.py`.

Runs in a separate process with both libraries on its path. The first line of output has their
versions. Each line of input, `{"budget", "messages", "reads"}`, gets a line of output with a window
for each library and read. A read is a number of messages, after which the model gets a window. A
window is a list of positions in `messages`.

Token counts are the node's. Each library is used as its documentation recommends. Where there is a
choice, it gets the option with the better figures.
"""

import asyncio
import functools
import json
import sys
from collections.abc import Sequence
from importlib.metadata import version
from typing import Any

from langchain_core.messages import (  # type: ignore[import-not-found]
    AIMessage,
    BaseMessage,
    HumanMessage,
    SystemMessage,
    ToolMessage,
    trim_messages,
)
from llama_index.core.base.llms.types import (  # type: ignore[import-not-found]
    ChatMessage,
    TextBlock,
    ToolCallBlock,
)
from llama_index.core.memory import Memory  # type: ignore[import-not-found]

from context_windows.tokens import DEFAULT_TOKENIZER
from context_windows.tokens.tokenizers import encoding

Message = dict[str, Any]
Windows = list[list[int]]


def main() -> None:
    names = ("langchain-core", "llama-index-core")
    print(json.dumps(", ".join(f"{name} {version(name)}" for name in names)), flush=True)
    for line in sys.stdin:
        task = json.loads(line)
        given = task["messages"], task["reads"], task["budget"]
        windows = [langchain_windows(*given), asyncio.run(llama_index_windows(*given))]
        print(json.dumps(windows), flush=True)


def langchain_windows(messages: Sequence[Message], reads: Sequence[int], budget: int) -> Windows:
    """Windows of `trim_messages`, with the options that its documentation recommends for chat
    histories."""
    converted = [langchain_message(index, message) for index, message in enumerate(messages)]

    def count(some: list[BaseMessage]) -> int:
        return sum(messages[int(each.id)]["token_count"] for each in some)

    windows = []
    for read in reads:
        kept = trim_messages(
            converted[:read],
            max_tokens=budget,
            token_counter=count,
            strategy="last",
            start_on="human",
            include_system=True,
            allow_partial=False,
        )
        windows.append([int(each.id) for each in kept])
    return windows


def langchain_message(index: int, message: Message) -> BaseMessage:
    text, calls, result_for = content(message)
    given = {"id": str(index), "content": text}
    match message["role"]:
        case "user":
            return HumanMessage(**given)
        case "assistant":
            asked = [dict(zip(("id", "name", "args"), each, strict=True)) for each in calls]
            return AIMessage(**given, tool_calls=asked)
        case "tool":
            return ToolMessage(**given, tool_call_id=result_for)
        case _:
            return SystemMessage(**given)


async def llama_index_windows(
    messages: Sequence[Message],
    reads: Sequence[int],
    budget: int,
) -> Windows:
    """Windows of `Memory` with its defaults, after the system messages at the beginning.

    LlamaIndex's agents keep the system prompt outside the memory, which would evict it. The limit
    of the memory is the budget without the prompt. With the whole budget, more windows would exceed
    it.
    """
    prefix = 0
    while prefix < len(messages) and messages[prefix]["role"] == "system":
        prefix += 1
    room = budget - sum(message["token_count"] for message in messages[:prefix])
    memory = Memory.from_defaults(token_limit=max(1, room), tokenizer_fn=tokenized)
    wanted = set(reads)
    windows = {}
    for read, message in enumerate(messages, 1):
        if read > prefix:
            await memory.aput(llama_index_message(message))
        if read in wanted:
            kept = await memory.aget()
            # The memory is a queue of the newest messages, without ids.
            indexes = range(read - len(kept), read)
            texts = [content(messages[index])[0] for index in indexes]
            assert [each.content or "" for each in kept] == texts
            windows[read] = [*range(min(read, prefix)), *indexes]
    if memory.sql_store._async_engine is not None:
        await memory.sql_store._async_engine.dispose()
    return [windows[read] for read in reads]


def llama_index_message(message: Message) -> ChatMessage:
    """The message in the form of LlamaIndex's OpenAI integration.

    It has each call twice: as a block, which `Memory` does not count, and in OpenAI's form, which
    it counts.
    """
    text, calls, result_for = content(message)
    blocks: list[Any] = [TextBlock(text=text)] if text else []
    extra: dict[str, Any] = {"tool_call_id": result_for} if result_for else {}
    for call_id, name, arguments in calls:
        blocks.append(ToolCallBlock(tool_call_id=call_id, tool_name=name, tool_kwargs=arguments))
        function = {"name": name, "arguments": json.dumps(arguments)}
        extra.setdefault("tool_calls", []).append({"id": call_id, "function": function})
    return ChatMessage(role=message["role"], blocks=blocks, additional_kwargs=extra)


def content(message: Message) -> tuple[str, list[tuple[str, str, Any]], str | None]:
    """Text, calls (id, name, arguments), and the id of the call whose result the message has."""
    texts, calls, result_for = [], [], None
    for part in message["parts"]:
        match part["type"]:
            case "text":
                texts.append(part["text"])
            case "tool_call":
                calls.append((part["tool_call_id"], part["name"], part["input"]))
            case "tool_result":
                result_for = part["tool_call_id"]
                output = part["output"]
                texts.append(output if isinstance(output, str) else json.dumps(output))
            case _:
                texts.append(json.dumps(part))
    return "\n".join(texts), calls, result_for


@functools.lru_cache(maxsize=100_000)
def tokenized(text: str) -> list[int]:
    """The tokens of a text. Cached, as `Memory` counts its whole queue at every message."""
    return encoding(DEFAULT_TOKENIZER).encode_ordinary(text)


if __name__ == "__main__":
    main()
