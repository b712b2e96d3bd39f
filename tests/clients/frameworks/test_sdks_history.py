"""The SDKs take the definitions of the history tools, and the provider takes their results."""

from typing import Any

import pytest
from anthropic import Anthropic
from google import genai
from openai import OpenAI

from contextstore import Store, history_tools


def ask(format: str, window: Any, tools: list[Any]) -> Any:
    if format == "anthropic":
        with Anthropic() as claude:
            return claude.messages.create(
                model="claude-opus-4-5", max_tokens=99, tools=tools, **window.request
            )
    if format == "gemini":
        with genai.Client() as gemini:
            given = {"contents": window.messages, "config": {"tools": tools}}
            return gemini.models.generate_content(model="gemini-3-pro", **given)
    with OpenAI() as openai:
        api = openai.chat.completions if format == "openai" else openai.responses
        return api.create(model="gpt-5.2", tools=tools, **window.request)


@pytest.mark.parametrize("format", ["openai", "openai-responses", "anthropic", "gemini"])
def test_a_model_searches_and_reads_and_never_finds_its_own_calls(
    store: Store, chat_id: str, format: str
) -> None:
    chat = store.context(chat_id)
    chat.append({"role": "user", "content": "I live in Lisbon."})
    tools = history_tools(format)
    results = []
    for _ in range(2):  # The provider calls the first tool, with "Lisbon" for each text.
        window = chat.step(format, {"role": "user", "content": "Where is my home?"})
        window = chat.step(format, ask(format, window, tools), window=window)
        (call,) = window.waiting_calls
        call["input"].pop("conversation", None)  # No other conversation is named Lisbon.
        results.append(chat.run_history_tool(call["name"], call["input"]))
        result = {"role": "tool", "tool_call_id": call["id"], "content": results[-1]}
        window = chat.step(format, result)
        chat.append(ask(format, window, tools), window=window)
        if len(results) == 1:
            assert [each.seq for each in chat.search("Lisbon")] == [1]
        (tools[0]["functionDeclarations"] if format == "gemini" else tools).reverse()
    assert "\n#1 user, " in results[0] and results[0].endswith("I live in Lisbon.")
    assert results[1].startswith("[history: #1 user") and results[1].endswith("live in Lisbon.")
