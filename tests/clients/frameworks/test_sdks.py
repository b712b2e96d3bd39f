"""Whole answers of the SDKs are appended as they are, and come back in a window."""

from typing import Any

import pytest
from anthropic.types import Message as ClaudeMessage
from google.genai.types import GenerateContentResponse
from langchain_core.messages import AIMessage, HumanMessage, messages_from_dict
from openai.types.chat import ChatCompletion
from openai.types.responses import Response, ResponseUsage

from contextstore import Store

QUESTION = {"role": "user", "content": "Is it warm in Oslo?"}
CALL = {"id": "c1", "type": "function", "function": {"name": "weather", "arguments": '{"a":1}'}}
OPENAI = ChatCompletion.model_validate(
    {
        "id": "chatcmpl-1",
        "object": "chat.completion",
        "created": 1,
        "model": "gpt-5.2",
        "usage": {"prompt_tokens": 9, "completion_tokens": 3, "total_tokens": 12},
        "choices": [
            {
                "index": 0,
                "finish_reason": "tool_calls",
                "message": {"role": "assistant", "content": None, "tool_calls": [CALL]},
            }
        ],
    }
)
RESPONSES = Response.model_validate(
    {
        "id": "resp_1",
        "object": "response",
        "created_at": 1,
        "model": "gpt-5.2",
        "parallel_tool_calls": True,
        "tool_choice": "auto",
        "tools": [],
        "usage": ResponseUsage.model_construct(input_tokens=9, output_tokens=3, total_tokens=12),
        "output": [
            {"id": "rs_1", "type": "reasoning", "summary": [], "encrypted_content": "abcd"},
            {
                "id": "fc_1",
                "type": "function_call",
                "call_id": "c1",
                "name": "weather",
                "arguments": '{"a":1}',
                "status": "completed",
            },
        ],
    }
)
CLAUDE = ClaudeMessage.model_validate(
    {
        "id": "msg_1",
        "type": "message",
        "role": "assistant",
        "model": "claude-opus-4-5",
        "content": [{"type": "tool_use", "id": "c1", "name": "weather", "input": {"a": 1}}],
        "stop_reason": "tool_use",
        "usage": {"input_tokens": 9, "output_tokens": 3},
    }
)
GEMINI = GenerateContentResponse.model_validate(
    {
        "modelVersion": "gemini-3-pro",
        "usageMetadata": {
            "promptTokenCount": 9,
            "candidatesTokenCount": 1,
            "thoughtsTokenCount": 2,
        },
        "candidates": [
            {
                "content": {
                    "role": "model",
                    "parts": [
                        {
                            "functionCall": {"id": "c1", "name": "weather", "args": {"a": 1}},
                            "thoughtSignature": "YWJj",
                        }
                    ],
                }
            }
        ],
    }
)
LANGCHAIN = AIMessage(
    "",
    tool_calls=[{"id": "c1", "name": "weather", "args": {"a": 1}}],
    response_metadata={"model_name": "gpt-5.2"},
    usage_metadata={"input_tokens": 9, "output_tokens": 3, "total_tokens": 12},
)


@pytest.mark.parametrize(
    ("format", "answer", "message"),
    [
        ("openai", OPENAI, OPENAI.choices[0].message),
        ("openai-responses", RESPONSES, RESPONSES.output),
        ("anthropic", CLAUDE, {"role": "assistant", "content": CLAUDE.content}),
        ("gemini", GEMINI, GEMINI.candidates and GEMINI.candidates[0].content),
        ("langchain", LANGCHAIN, [LANGCHAIN]),
    ],
)
def test_an_answer_is_stored_whole_or_as_a_message(
    store: Store, chat_id: str, format: str, answer: Any, message: Any
) -> None:
    for number, given in enumerate((answer, message)):
        chat = store.context(f"{chat_id}-{number}")
        chat.append(QUESTION, given)
        assert chat.window(format).waits_for == ["c1"]
        call = list(chat.history())[-1]["parts"][-1]
        assert (call["name"], call["input"]) == ("weather", {"a": 1})
    ((model, usage),) = store.context(f"{chat_id}-0").info().usage.items()
    assert (model != "unknown", usage["input_tokens"], usage["output_tokens"]) == (True, 9, 3)


def test_langchain_reads_its_window(store: Store, chat_id: str) -> None:
    chat = store.context(chat_id)
    chat.append(HumanMessage("Hello"), AIMessage("Hi"))
    read = messages_from_dict(chat.window("langchain").messages)
    assert [(type(message), message.content) for message in read] == [
        (HumanMessage, "Hello"),
        (AIMessage, "Hi"),
    ]
