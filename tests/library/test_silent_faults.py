"""Input that is easy to get wrong in silence: the result is right, or the caller hears of it."""

import json
import subprocess
import sys
from typing import Any

import pytest

from context_windows import FitWarning, InvalidInputError, convert, count, fit

Json = dict[str, Any]

MODEL = "gpt-5.2"
HELLO = {"role": "user", "content": "Hello"}
ANSWER = {"role": "assistant", "content": "Hi"}
SYSTEM = {"role": "system", "content": "Be brief."}
SDK_FORMATS = ("openai", "openai-responses", "anthropic", "gemini", "bedrock", "ai-sdk-model")


def openai_step(name: str = "find", content: str = "Found.") -> list[Json]:
    call = {"id": "c1", "type": "function", "function": {"name": name, "arguments": "{}"}}
    return [
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "c1", "content": content},
    ]


def step_with_data(source: str, data: Any) -> list[Json]:
    """A call, and its result in a format that carries JSON as it is."""
    if source == "gemini":
        response = {"name": "find", "response": data if isinstance(data, dict) else {"all": data}}
        return [
            {"role": "model", "parts": [{"functionCall": {"name": "find", "args": {}}}]},
            {"role": "user", "parts": [{"functionResponse": response}]},
        ]
    named = {"toolCallId": "c1", "toolName": "find"}
    if source == "ai-sdk":
        part = {"type": "dynamic-tool", **named, "state": "output-available", "input": {}}
        return [{"id": "m1", "role": "assistant", "parts": [{**part, "output": data}]}]
    output = {"type": "json", "value": data}
    return [
        {"role": "assistant", "content": [{"type": "tool-call", **named, "input": {}}]},
        {"role": "tool", "content": [{"type": "tool-result", **named, "output": output}]},
    ]


LOG = " ".join(f"line{number}" for number in range(2_000))
TICKET = {"type": "ticket", "text": "Printer broken", "id": 4711, "log": LOG}
LOOKS_LIKE_BLOCKS = {
    "ticket": TICKET,
    "tickets": [TICKET, TICKET],
    "note": {**TICKET, "type": "text"},
    "notes": [{**TICKET, "type": "text"}],
    "notes with meta": [{"type": "text", "text": "Printer", "meta": TICKET}],
    "files": [{"type": "file", "file_id": "F1", "id": 4711, "log": LOG}],
    "search for images": [{"type": "image", "url": "https://a.test/1.png", "id": 4711, "log": LOG}],
}


@pytest.mark.sampled
@pytest.mark.parametrize("source", ["gemini", "ai-sdk", "ai-sdk-model"])
@pytest.mark.parametrize("data", LOOKS_LIKE_BLOCKS.values(), ids=LOOKS_LIKE_BLOCKS)
def test_a_tools_data_is_never_taken_for_a_content_block(source: str, data: Any) -> None:
    messages = [HELLO, *step_with_data(source, data)]
    assert count(messages, model="gemini-2.5-pro") > 2_000
    for format in SDK_FORMATS:
        sent = json.dumps(convert(messages, format=format).messages)
        assert "4711" in sent and LOG in sent, format


def test_an_image_is_found_beside_a_block_that_only_claude_has() -> None:
    image = {"type": "image", "source": {"type": "url", "url": "https://a.test/1.png"}}
    found = {"type": "search_result", "source": "wiki", "title": "Printers", "content": []}
    result = {"type": "tool_result", "tool_use_id": "c1", "content": [image, found]}
    messages = [HELLO, openai_step()[0], {"role": "user", "content": [result]}]
    assert count(messages, model="claude-opus-4-5") > 1_000
    *_, answered, shown = convert(messages, format="openai").messages
    assert "Printers" in answered["content"] and shown["content"][-1]["type"] == "image_url"


def test_count_drops_nothing() -> None:
    tools = [{"name": "find", "description": LOG, "input_schema": {}, "defer_loading": True}]
    assert count([], model=MODEL, tools=tools) == fit([], model=MODEL, tools=tools).used_tokens
    call, result = openai_step(content="word " * 100)
    assert count([result], model=MODEL) > 100
    parts = sum(count([each], model=MODEL) for each in (HELLO, call, result))
    assert parts == count([HELLO, call, result], model=MODEL)


@pytest.mark.parametrize("policy", ["auto", "last_n"])
@pytest.mark.parametrize("earlier", [[], [SYSTEM, HELLO, ANSWER]])
def test_a_question_loses_only_what_is_needed(policy: str, earlier: list[Json]) -> None:
    question = {"role": "user", "content": LOG}
    budget = count([question], model=MODEL) - 100
    with pytest.warns(FitWarning, match=rf"question in messages\[{len(earlier)}\] does not fit"):
        window = fit([*earlier, question], model=MODEL, budget=budget, policy=policy)
    assert len(window.messages[-1]["content"]) > 0.85 * len(LOG)
    assert count(window.messages, model=MODEL) <= window.used_tokens <= budget
    with pytest.warns(FitWarning, match="does not fit"):
        fit([*earlier, question, *openai_step()], model=MODEL, budget=budget, policy=policy)


@pytest.mark.parametrize("format", SDK_FORMATS)
@pytest.mark.parametrize("model", [MODEL, "claude-opus-4-5", "gemini-2.5-pro", "qwen3:8b"])
def test_a_tool_has_one_name_in_its_definition_and_its_calls(format: str, model: str) -> None:
    tools = [{"type": "function", "function": {"name": "fs.read", "parameters": {}}}]
    window = fit(
        [HELLO, *openai_step("fs.read")],
        format=format,
        model=model,
        tools=tools,
        budget=9_000,
        warn=False,
    )
    sent = json.dumps(window.request)
    is_kept = format == "openai" and model in ("gemini-2.5-pro", "qwen3:8b")
    assert ("fs.read" in sent, "fs_read" in sent) == (is_kept, not is_kept)
    assert any("fs.read has the name fs_read" in each for each in window.warnings) != is_kept


def test_tools_that_are_renamed_stay_apart() -> None:
    tools = [{"type": "function", "function": {"name": name}} for name in ("天气", "搜索")]
    with pytest.warns(FitWarning, match="has the name"):
        window = fit([HELLO, *openai_step("搜索")], model=MODEL, format="openai", tools=tools)
    first, second = (each["function"]["name"] for each in window.request["tools"])
    assert first != second == window.messages[1]["tool_calls"][0]["function"]["name"]


@pytest.mark.parametrize("format", [*SDK_FORMATS, "langchain", "ai-sdk", "parts"])
def test_a_history_comes_back_in_its_format(format: str) -> None:
    history = convert([HELLO, *openai_step(), ANSWER], format=format).messages
    for messages in (history, history, [*history, HELLO]):  # Later calls come from the cache.
        assert (
            fit(messages, model=MODEL).request == fit(messages, model=MODEL, format=format).request
        )


def test_for_plain_text_the_model_decides_the_format() -> None:
    assert list(fit([SYSTEM, HELLO], model="claude-opus-4-5").request) == ["system", "messages"]
    row = {**HELLO, "tool_calls": None, "tool_call_id": None}
    assert fit([SYSTEM, row], model="claude-opus-4-5").format == "anthropic"
    assert list(fit([SYSTEM, HELLO], model="anthropic/claude-opus-4.5").request) == ["messages"]
    assert fit([SYSTEM, HELLO], model=MODEL).messages == [SYSTEM, HELLO]


def test_a_mixed_history_needs_a_format() -> None:
    mixed = [HELLO, *openai_step(), {"role": "model", "parts": [{"text": "Hi"}]}]
    with pytest.raises(InvalidInputError, match=r"messages\[1\] has the format 'openai', and mess"):
        fit(mixed, model=MODEL)
    assert fit(mixed, model=MODEL, format="openai").messages[-1] == ANSWER


@pytest.mark.slow
def test_the_caller_hears_how_to_describe_an_unknown_model() -> None:
    with pytest.warns(FitWarning, match="'prod-eastus' is not known.*model_family"):
        fit([HELLO], model="prod-eastus", budget=8_000)
    with pytest.warns(FitWarning, match="model_family"):
        count([HELLO], model="prod-eastus")
    window = fit([HELLO], model="prod-eastus", model_family=MODEL, budget=8_000)
    assert window.used_tokens == count([HELLO], model=MODEL)


CHAT = [HELLO, ANSWER, HELLO]
ORDERED = {
    "ids": [{**each, "id": number} for number, each in enumerate(CHAT)],
    "times": [{**each, "inserted_at": f"2026-01-0{n}T10:00:00Z"} for n, each in enumerate(CHAT, 1)],
    "calls": [HELLO, *openai_step(), ANSWER, HELLO, *openai_step(), ANSWER][:5],
    "system prompt": [SYSTEM, HELLO, ANSWER],
}


@pytest.mark.parametrize("rows", ORDERED.values(), ids=ORDERED)
def test_the_caller_hears_of_rows_in_reverse_order(rows: list[Json]) -> None:
    assert not fit(rows, model=MODEL).warnings
    with pytest.warns(FitWarning, match="reverse order: .* Pass the oldest first"):
        fit(rows[::-1], model=MODEL)


@pytest.mark.parametrize("name", ["tool_calls", "function_call", "parts", "metadata"])
def test_a_column_of_json_text_gets_advice(name: str) -> None:
    with pytest.raises(InvalidInputError, match=rf"messages\[1\].{name} is JSON text; parse it"):
        fit([HELLO, {**ANSWER, name: '[{"id": "c1"}]'}], model=MODEL)


@pytest.mark.slow
def test_the_import_leaves_the_apps_loggers_alone() -> None:
    script = (
        "import logging; logging.getLogger('pypdf').setLevel(10)\n"
        "import context_windows; print(logging.getLogger('pypdf').level)"
    )
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "10\n"
