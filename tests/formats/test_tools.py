"""Tools of each SDK in each format: unchanged in their own, converted or reported in the others."""

import math
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from context_windows import formats, tokens
from context_windows.formats import ProviderWindow
from context_windows.formats.writing.preamble import check_tools, definitions
from context_windows.messages.shapes import FormatError
from formats import validators

QUESTION = {"seq": 1, "role": "user", "parts": [{"type": "text", "text": "Hi"}], "metadata": {}}
ORDER = {"type": "object", "properties": {"order_id": {"type": "string"}}, "required": ["order_id"]}
OPEN_API = {**ORDER, "type": "OBJECT", "properties": {"order_id": {"type": "STRING"}}}
TRACK = {"name": "track", "description": "Say where an order is."}
FUNCTIONS: dict[str, Any] = {
    "openai": [{"type": "function", "function": {**TRACK, "parameters": ORDER}}],
    "openai-responses": [{"type": "function", **TRACK, "parameters": ORDER, "strict": False}],
    "anthropic": [{**TRACK, "input_schema": ORDER}],
    "gemini": [{"functionDeclarations": [{**TRACK, "parametersJsonSchema": ORDER}]}],
    "bedrock": [{"toolSpec": {**TRACK, "inputSchema": {"json": ORDER}}}],
    "ai-sdk": {"track": {"description": TRACK["description"], "inputSchema": ORDER}},
}
SHAPES = {**FUNCTIONS, "langchain": FUNCTIONS["openai"], "ai-sdk-model": FUNCTIONS["ai-sdk"]}
MCP = [{**TRACK, "inputSchema": ORDER, "title": None}]
HOSTED = {
    "openai": {"type": "custom", "custom": {"name": "shell"}},
    "openai-responses": {"type": "web_search"},
    "anthropic": {"type": "web_search_20250305", "name": "web_search", "max_uses": 2},
    "gemini": {"googleSearch": {}},
    "bedrock": {"systemTool": {"name": "nova_grounding"}},
}


def written(tools: Any, format: str, instructions: Any = None) -> ProviderWindow:
    check_tools(tools)
    model = "gpt-5.2" if format == "openai" else None  # gateways would get `cache_control`
    return formats.write_window([QUESTION], format, model, instructions=instructions, tools=tools)


def tools_in(window: ProviderWindow) -> Any:
    return window.body.get("toolConfig", window.body).get("tools")


@pytest.mark.parametrize("format", SHAPES)
def test_a_function_of_any_sdk_is_the_same_in_each_format(format: str) -> None:
    for tools in (*FUNCTIONS.values(), MCP):
        window = written(tools, format)
        assert (tools_in(window), window.omitted) == (SHAPES[format], [])


@pytest.mark.parametrize("own", HOSTED)
def test_only_its_own_format_has_a_hosted_tool_and_an_unknown_field(own: str) -> None:
    function = FUNCTIONS[own][0]
    if own == "gemini":
        function = {"functionDeclarations": [{**TRACK, "parameters": OPEN_API, "new": 1}]}
    elif own == "bedrock":
        function = {"toolSpec": {**function["toolSpec"], "new": 1}}
    else:
        function = {**function, "new": 1}
    tools = [function, HOSTED[own]]
    for format in FUNCTIONS:
        window = written(tools, format)
        assert tools_in(window) == (tools if format == own else FUNCTIONS[format])
        reported = [(each["setting"], each["part"]) for each in window.omitted]
        assert reported == ([] if format == own else [("tools", 0), ("tools", 1)])


def test_a_request_without_any_tool_has_no_list_of_them() -> None:
    assert "tools" not in written([HOSTED["anthropic"]], "openai").body
    assert "toolConfig" not in written([], "bedrock").body


def test_a_model_without_tools_gets_none() -> None:
    window = formats.write_window([QUESTION], "openai", "phi-4", tools=MCP)
    assert "tools" not in window.body and window.omitted[0]["setting"] == "tools"


def test_instructions_are_part_of_the_only_system_message_of_an_open_model() -> None:
    messages = [{**QUESTION, "role": "system"}, {**QUESTION, "seq": 2}]
    chat = formats.write_window(messages, "openai", "qwen3.5:9b", instructions="Be brief.").body
    assert [each["content"] for each in chat["messages"]] == ["Be brief.\n\nHi", "Hi"]
    items = formats.write_window(
        messages, "openai-responses", "gpt-oss:20b", instructions="Be brief."
    )
    assert (items.body["instructions"], len(items.body["input"])) == ("Be brief.\n\nHi", 1)


def test_a_converted_tool_has_the_name_that_its_calls_get_and_no_name_comes_twice() -> None:
    window = written([{"name": name, "inputSchema": {}} for name in ("a.b", "a/b")], "anthropic")
    empty = {"type": "object", "properties": {}}
    assert tools_in(window) == [{"name": "a_b", "input_schema": empty}]
    assert [each["part"] for each in window.omitted] == [0, 1]


@pytest.mark.parametrize(
    ("tools", "name"),
    [
        ([{"name": "files.read", "inputSchema": {}}], "files.read"),
        (
            [{"name": each, "inputSchema": {}} for each in ("files/read", "files_read")],
            "files/read",
        ),
        (
            [{"name": "files.read", "inputSchema": {}}, {"name": "files_read", "input_schema": {}}],
            "files_read",
        ),
    ],
    ids=["renamed", "the first takes the name", "Claude's own takes the name"],
)
def test_a_waiting_call_has_the_name_that_the_app_gave_its_tool(tools: Any, name: str) -> None:
    call = {"type": "tool_use", "id": "a", "name": "files_read", "input": {}}
    messages = [QUESTION, {**QUESTION, "seq": 2, "role": "assistant", "parts": [call]}]

    window = formats.write_window(messages, "anthropic", "claude-opus-5-5", tools=tools)

    assert window.waiting_calls == [{"id": "a", "name": name, "input": {}}]
    assert window.body["messages"][-1]["content"] == [call]
    assert [tool["name"] for tool in window.body["tools"]] == ["files_read"]


def test_a_schema_of_gemini_becomes_a_json_schema() -> None:
    tags = {"type": "ARRAY", "items": {"type": "STRING"}, "max_items": "3", "nullable": True}
    schema = {"type": "OBJECT", "properties": {"my_tags": tags}, "title": None}
    tools = [{"function_declarations": [{"name": "tag", "parameters": schema}], "retrieval": None}]
    assert tools_in(written(tools, "anthropic"))[0]["input_schema"]["properties"] == {
        "my_tags": {"type": ["array", "null"], "items": {"type": "string"}, "maxItems": 3}
    }


def test_deferred_tools_cost_nothing_and_hosted_ones_their_hidden_text() -> None:
    def cost(*tools: Any) -> int:
        return tokens.count_tools("claude-3-estimate", definitions(list(tools), "anthropic"))

    (track,) = FUNCTIONS["anthropic"]
    assert cost() == 0 < cost(track) == cost(track, {**track, "name": "b", "defer_loading": True})
    assert cost(track, HOSTED["anthropic"]) > cost(track) + 1_000


KEYS = st.sampled_from(
    [
        "type",
        "name",
        "function",
        "description",
        "parameters",
        "properties",
        "items",
        "inputSchema",
        "input_schema",
        "toolSpec",
        "json",
        "functionDeclarations",
        "tools",
        "namespace",
        "custom",
        "provider",
        "OBJECT",
        "nullable",
        "maxItems",
    ]
)
VALUES = st.recursive(
    KEYS | st.none() | st.booleans() | st.just(math.pi),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(KEYS, inner, max_size=4),
    max_leaves=8,
)
OBJECTS = st.dictionaries(KEYS, VALUES, max_size=4)


@pytest.mark.slow
@example([{"name": "a", "namespace": ["b"]}])
@given(st.lists(OBJECTS, max_size=2) | st.dictionaries(KEYS, OBJECTS, max_size=2))
def test_any_tools_are_refused_or_can_be_counted_and_written(tools: Any) -> None:
    try:
        check_tools(tools)
    except FormatError:
        return
    tokens.count_tools("o200k_base", definitions(tools))
    for format in SHAPES:
        written(tools, format)


def test_the_sdks_take_instructions_and_tools_of_each_other(installed_validators: None) -> None:
    cached = [{"type": "text", "text": "Be brief.", "cache_control": {"type": "ephemeral"}}]
    given_tools = [MCP, *FUNCTIONS.values(), *([each] for each in HOSTED.values())]
    windows = [
        validators.Submission(format, written(tools, format, instructions).body)
        for tools in given_tools
        for format in SHAPES
        for instructions in ("Be brief.", cached)
    ]
    found = zip(windows, validators.validate_all(windows), strict=True)
    assert [(window, problems) for window, problems in found if problems] == []
    for format in HOSTED:
        body = written(MCP, format).body
        tools_in(ProviderWindow(body, []))[0]["unknown"] = 1
        assert validators.problems(format, body), format
