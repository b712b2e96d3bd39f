"""Anthropic's messages: blocks are kept as they come, and windows keep its rules."""

from typing import Any

import pytest

from context_node.state.messages.histories import write_history
from context_windows.formats import write_window
from support.formats.stored_messages import stored

THINKING = {"type": "thinking", "thinking": "Hm.", "signature": "c2ln"}
TOOL_USE = {"type": "tool_use", "id": "toolu_1", "name": "search", "input": {"q": "x"}}
TOOL_RESULT = {"type": "tool_result", "tool_use_id": "toolu_1", "content": "42"}
ANSWER = {  # `message.model_dump()` of anthropic 2.23.0
    "id": "msg_1",
    "container": None,
    "content": [
        THINKING,
        {"citations": None, "text": "I will look.", "type": "text"},
        {**TOOL_USE, "caller": None, "toolset_name": None},
    ],
    "diagnostics": None,
    "model": "claude-opus-5-5",
    "role": "assistant",
    "stop_details": None,
    "stop_reason": "tool_use",
    "stop_sequence": None,
    "type": "message",
    "usage": {"input_tokens": 10, "output_tokens": 5},
}
MESSAGES: list[dict[str, Any]] = [
    {"role": "user", "content": "hi"},
    {"role": "user", "content": [{"type": "text", "text": "hi"}]},
    {"role": "system", "content": "It is 10:04."},
    {"role": "assistant", "content": [THINKING, TOOL_USE]},
    {"role": "assistant", "content": [{"type": "redacted_thinking", "data": "eHg="}]},
    {"role": "user", "content": [TOOL_RESULT, {"type": "text", "text": "And?"}]},
    {
        "role": "user",
        "content": [
            {
                "type": "document",
                "source": {"type": "text", "media_type": "text/plain", "data": "A text."},
                "citations": {"enabled": True},
            }
        ],
    },
    {"role": "assistant", "content": [{"type": "a_block_of_next_year", "x": 1}]},
    ANSWER,
]


@pytest.mark.parametrize("message", MESSAGES)
def test_a_message_comes_back_as_it_went_in(message: dict[str, Any]) -> None:
    assert write_history(stored([message], "anthropic"), "anthropic") == [message]


def test_an_answer_tells_its_id_and_its_model() -> None:
    kept = stored([ANSWER])[0]

    assert (kept["id"], kept["metadata"]) == ("msg_1", {"model": "claude-opus-5-5"})


def test_a_window_has_its_system_text_apart_and_results_before_text() -> None:
    messages = [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": "hi"},
        {"role": "assistant", "content": [THINKING, TOOL_USE]},
        {"role": "user", "content": [{"type": "text", "text": "Well?"}, TOOL_RESULT]},
    ]

    assert write_window(stored(messages), "anthropic").body == {
        "system": [{"type": "text", "text": "Be brief."}],
        "messages": [
            {"role": "user", "content": "hi"},
            {"role": "assistant", "content": [THINKING, TOOL_USE]},
            {"role": "user", "content": [TOOL_RESULT, {"type": "text", "text": "Well?"}]},
        ],
    }


def test_blocks_that_only_claude_knows_go_back_to_it() -> None:
    """The thinking behind them is bound to them."""
    blocks = [
        {"type": "mcp_tool_use", "id": "m", "name": "echo", "server_name": "s", "input": {}},
        {"type": "mcp_tool_result", "tool_use_id": "m", "is_error": False, "content": []},
        {"type": "a_block_of_next_year", "x": 1},
        THINKING,
        {"type": "text", "text": "Hello."},
    ]
    messages = [{"role": "user", "content": "hi"}, {"role": "assistant", "content": blocks}]

    made = write_window(stored(messages), "anthropic")

    assert made.body["messages"][1]["content"] == blocks
    assert made.omitted == []


def test_a_result_keeps_the_references_that_load_claudes_tools() -> None:
    """As text, they would load nothing, and a later call of such a tool would be refused."""
    found = [{"type": "tool_reference", "tool_name": "weather"}]
    call = {"type": "tool_use", "id": "a", "name": "search", "input": {}}
    result = {"type": "tool_result", "tool_use_id": "a", "content": found}
    said = [
        {"role": "user", "content": "Is it warm?"},
        {"role": "assistant", "content": [call]},
        {"role": "user", "content": [result]},
    ]

    assert write_window(stored(said), "anthropic").body["messages"][-1]["content"] == [result]
