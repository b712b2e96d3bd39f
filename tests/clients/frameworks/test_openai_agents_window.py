"""The library's filter for the OpenAI Agents SDK. tests/ways_in has its long runs."""

import asyncio
import json
from typing import Any

import pytest
from agents import (
    Agent,
    FileSearchTool,
    ModelResponse,
    OpenAIChatCompletionsModel,
    RunConfig,
    Runner,
    Usage,
    UserError,
    WebSearchTool,
    function_tool,
    handoff,
)
from agents.models.interface import Model
from agents.run import CallModelData, ModelInputData
from openai.types.responses import ResponseFunctionToolCall
from scripted_openai import LONG, ScriptedOpenAI

from context_windows import InvalidInputError, fit
from context_windows.frameworks.openai_agents import WindowFilter


@function_tool
def weather() -> str:
    """The weather."""
    return LONG


class Searching(Model):
    """Searches the history for a code."""

    model = "gpt-5.2"

    async def get_response(self, *others: Any, input: Any, **named: Any) -> Any:
        assert "The code is" not in str(input)
        arguments = json.dumps({"query": "code"})
        call = ResponseFunctionToolCall(
            type="function_call", call_id="s", name="search_history", arguments=arguments
        )
        return ModelResponse(output=[call], usage=Usage(), response_id=None)

    def stream_response(self, *others: Any, **named: Any) -> Any:
        raise NotImplementedError


def config(window: WindowFilter | None) -> RunConfig:
    return RunConfig(tracing_disabled=True, call_model_input_filter=window)


@pytest.mark.parametrize(
    ("name", "field"), [("gemini-3-pro", "extra_content"), ("deepseek-chat", "reasoning_content")]
)
async def test_a_chat_model_gets_its_own_fields_back(name: str, field: str) -> None:
    provider, windows = ScriptedOpenAI(steps=12), []
    agent = Agent("a", model=OpenAIChatCompletionsModel(name, provider.client), tools=[weather])
    window = WindowFilter(budget=2000, on_window=windows.append)
    result = await Runner.run(agent, "Is it warm?", run_config=config(window), max_turns=20)

    answers = [each for each in provider.inputs[-1] if each["role"] == "assistant"]
    assert 0 < len(answers) < 12 and all(field in str(each) for each in answers)
    assert max(each.used_tokens for each in windows) <= 2000
    assert sum("output" in item for item in result.to_input_list()) == 12


async def test_each_run_searches_only_its_own_history() -> None:
    window = WindowFilter(budget=1500, policy="last_n")
    tools: Any = window.history_tools
    agent = Agent("a", model=Searching(), tools=tools, tool_use_behavior="stop_on_first_tool")

    async def ask(code: str) -> Any:
        texts = [f"The code is {code}.", *[LONG] * 12]
        said: Any = [
            {"role": ("user", "assistant")[at % 2], "content": text}
            for at, text in enumerate(texts)
        ]
        return (await Runner.run(agent, said, run_config=config(window))).final_output

    first, second = await asyncio.gather(ask("4711"), ask("0815"))
    assert "4711" in first and "0815" not in first and "0815" in second
    await ask("4711")
    with pytest.raises(UserError, match="needs its WindowFilter"):
        await Runner.run(agent, "Well?", run_config=config(None))


def test_the_option_for_history_tools_says_what_to_do_instead() -> None:
    options: Any = {"history_tools": True}
    with pytest.raises(TypeError, match=r"Agent\(tools="):
        WindowFilter(**options)


def test_fit_takes_the_sdks_tools() -> None:
    tools = [weather, handoff(Agent("Billing")), WebSearchTool(), FileSearchTool(["vs_1"])]
    question = [{"role": "user", "content": "Well?"}]
    window = fit(question, model="gpt-5.2", format="openai-responses", tools=tools)
    function, transfer, *hosted = window.request["tools"]
    assert (function["name"], function["parameters"]) == ("weather", weather.params_json_schema)
    assert transfer["name"] == "transfer_to_billing"
    assert hosted == [
        {"type": "web_search", "search_context_size": "medium"},
        {"type": "file_search", "vector_store_ids": ["vs_1"]},
    ]
    with pytest.raises(InvalidInputError, match="no tool"):
        fit(question, model="gpt-5.2", tools=[Agent("Billing")])


async def test_claudes_answer_keeps_its_thinking_and_its_parallel_calls_together() -> None:
    thinking = {"thinking_blocks": [{"type": "thinking", "thinking": "Hm.", "signature": "S"}]}
    call = {"id": "__fake_id__", "type": "function_call", "name": "weather", "arguments": "{}"}
    items: list[Any] = [
        {"role": "user", "content": "Is it warm?"},
        {"id": "__fake_id__", "type": "reasoning", "summary": [], "provider_data": thinking},
        *({**call, "call_id": id} for id in "ab"),
        *({"type": "function_call_output", "call_id": id, "output": "Yes."} for id in "ab"),
    ]
    agent = Agent("a", model="litellm/anthropic/claude-opus-5-5")
    window = WindowFilter(budget=2000, cache_marks=False)
    assert (await window(CallModelData(ModelInputData(items, None), agent, None))).input == items
