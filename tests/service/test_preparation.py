"""Messages become prepared messages in their order, without blocking the event loop for long."""

import asyncio
import threading

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from context_node.service.preparation import MessagePreparer, are_long
from context_windows import tokens
from context_windows.messages.cuts import all_cuts
from context_windows.preparation.costs import _cut_sizes, prepare_all
from context_windows.preparation.new_messages import NewMessage
from support.machine.effort import examples
from support.machine.tokenizers import preload


def text_message(text: str) -> NewMessage:
    return NewMessage("user", [{"type": "text", "text": text}])


@pytest.mark.slow
def test_a_long_batch_is_counted_in_turns_of_the_event_loop() -> None:
    preload()
    messages = [text_message(f"{index} is a number. " * 100) for index in range(200)]
    parts = sum(len(message.parts[0]["text"]) for message in messages) // tokens.THREAD_CHARS_MIN
    assert parts > 5

    async def count() -> tuple[object, int]:
        making = asyncio.ensure_future(MessagePreparer(1).make(messages, tokens.DEFAULT_TOKENIZER))
        turns = 0
        while not making.done():
            await asyncio.sleep(0)
            turns += 1
        return making.result(), turns

    threads = threading.active_count()
    prepared_messages, turns = asyncio.run(count())
    assert prepared_messages == prepare_all(messages, tokens.DEFAULT_TOKENIZER, True)
    assert turns > parts
    assert threading.active_count() == threads


def test_a_long_message_in_a_batch_is_counted_in_a_thread() -> None:
    preload()
    messages = [text_message(text) for text in ("a", "long " * tokens.THREAD_CHARS_MIN, "b")]
    assert are_long(messages)
    prepared_messages = asyncio.run(MessagePreparer(1).make(messages, tokens.DEFAULT_TOKENIZER))
    assert prepared_messages == prepare_all(messages, tokens.DEFAULT_TOKENIZER, True)


WORDS = st.sampled_from(["Word", " and", " " * 40, "\n", '{"a": 12}', "日本", "'s", "x" * 90])
IMAGE = " data:image/png;base64,iVBORw0KGg" + "A" * 1_190 + " "


@pytest.mark.slow
@settings(max_examples=examples(100))
@given(
    st.lists(WORDS | st.sampled_from([IMAGE, " many words" * 30]), min_size=8).map("".join),
    st.sampled_from(["", "gpt-5.2", "claude-opus-4-7", "llama-3.3-70b", "qwen3-32b"]),
)
def test_the_cuts_of_a_part_cost_what_each_costs_by_itself(text: str, model: str) -> None:
    tokenizer = tokens.DEFAULT_TOKENIZER
    for part in (
        {"type": "text", "text": text},
        {"type": "reasoning", "text": text},
        {"type": "tool_result", "tool_call_id": "a", "output": text},
        {"type": "tool_result", "tool_use_id": "a", "content": text, "is_error": True},
        {"type": "tool-result", "toolCallId": "a", "output": {"type": "text", "value": text}},
        {"type": "tool-f", "toolCallId": "a", "state": "output-available", "output": text},
    ):
        each = [sum(tokens.count_parts(tokenizer, [cut], model)) for cut in all_cuts(part)]
        assert _cut_sizes(tokenizer, part, model) == each
