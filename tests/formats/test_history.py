"""What a client wrote comes back equal: messages as the newest SDKs dump them.

`sdk_messages.json` was written by openai 3.72.0, google-genai 3.10.0, langchain-core 1.9.5 and
ai 7.1.5; those of OpenAI's chat and of Anthropic are in the tests of these formats.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from context_node.state.messages.histories import trace_history, write_history
from context_windows.formats import FORMATS, FormatError, read, recognise, write_window
from support.formats.stored_messages import stored

MESSAGES: dict[str, list[Any]] = json.loads(
    Path(__file__).with_name("sdk_messages.json").read_text("utf-8")
)
EACH = [(format, message) for format, messages in MESSAGES.items() for message in messages]


@pytest.mark.parametrize(("format", "message"), EACH)
def test_a_message_comes_back_as_it_went_in(format: str, message: dict[str, Any]) -> None:
    assert write_history(stored([message], format), format) == [message]


@pytest.mark.parametrize(("format", "message"), EACH)
def test_a_message_without_a_format_comes_back_too(format: str, message: dict[str, Any]) -> None:
    assert write_history(stored([message]), format) == [message]


@pytest.mark.parametrize(
    "part",
    [
        {"type": "data-chart", "data": {"a": 1}},
        {"type": "source-url", "sourceId": "1", "url": "https://example.com"},
        {"type": "file", "mediaType": "image/png", "url": "/files/1.png"},
    ],
)
def test_a_screen_gets_what_no_model_does(part: dict[str, Any]) -> None:
    """The shape of such a message is also that of the store."""
    message = {"id": "1", "role": "assistant", "parts": [part], "metadata": {"a": 1}}
    kept = [{**message, "seq": 1}]

    assert write_history(kept, "ai-sdk") == [message]


def test_a_shape_that_two_formats_share_means_the_same_in_both() -> None:
    said = [
        {"role": "user", "content": "hi"},
        {"role": "user", "content": [{"type": "text", "text": "hi"}]},
    ]

    for format in ("openai", "anthropic", "ai-sdk-model"):
        assert write_history(stored(said), format) == said


@pytest.mark.parametrize("format", FORMATS)
def test_a_history_in_another_format_has_every_message(format: str) -> None:
    call = {"id": "a", "type": "function", "function": {"name": "f", "arguments": "{}"}}
    messages = [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": "Is it warm?"},
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "a", "content": "21 degrees"},
        {"role": "assistant", "content": "It is."},
    ]

    written = json.dumps(write_history(stored(messages), format))

    assert all(text in written for text in ("Be brief.", "Is it warm?", "21 degrees", "It is."))


@pytest.mark.parametrize(
    ("format", "seqs"),
    [
        ("openai", [1, 2, 4, 5, 6]),
        ("langchain", [1, 2, 4, 5, 6]),
        ("openai-responses", [1, 2, 3, 4, 5, 6]),
        ("anthropic", [1, 2, 4, 6]),
        ("gemini", [1, 2, 4, 6]),
        ("bedrock", [1, 2, 4, 6]),
        ("ai-sdk", [1, 2, 6]),
    ],
)
def test_each_message_in_another_format_names_its_origin(format: str, seqs: list[int]) -> None:
    items = [
        {"role": "user", "content": "Is it warm in both?"},
        *({"type": "function_call", "call_id": n, "name": "f", "arguments": "{}"} for n in "ab"),
        *({"type": "function_call_output", "call_id": n, "output": "21"} for n in "ab"),
        {"role": "assistant", "content": "It is."},
    ]

    traced = trace_history(stored(items, "openai-responses"), format)

    assert [each.origin["seq"] for each in traced] == seqs


def test_the_steps_of_one_ui_message_have_one_origin() -> None:
    call = {"type": "tool-f", "toolCallId": "a", "state": "output-available", "input": {}}
    parts = [{**call, "output": "21"}, {"type": "step-start"}, {"type": "text", "text": "It is."}]
    said = [{"role": "user", "content": "Warm?"}, {"id": "m", "role": "assistant", "parts": parts}]

    traced = trace_history(stored(said), "openai")

    assert [(each.origin["seq"], each.message["role"]) for each in traced] == [
        (1, "user"),
        (2, "assistant"),
        (2, "tool"),
        (2, "assistant"),
    ]


def test_messages_of_openai_may_have_marks_for_anthropics_cache() -> None:
    text = {"type": "text", "text": "hi", "cache_control": {"type": "ephemeral"}}
    image = {"type": "image_url", "image_url": {"url": "https://example.com/a", "detail": "low"}}
    said = [{"role": "user", "content": [text]}, {"role": "user", "content": [text, image]}]

    assert write_history(stored(said), "openai") == said
    assert write_history(stored(said[:1]), "anthropic") == said[:1]


RESULTS: dict[str, Any] = {
    "openai": {"role": "tool", "tool_call_id": "a", "content": "21 degrees"},
    "openai-responses": {"type": "function_call_output", "call_id": "a", "output": "21 degrees"},
    "anthropic": {
        "role": "user",
        "content": [{"type": "tool_result", "tool_use_id": "a", "content": "21 degrees"}],
    },
    "gemini": {
        "role": "user",
        "parts": [
            {"functionResponse": {"id": "a", "name": "a", "response": {"output": "21 degrees"}}}
        ],
    },
    "ai-sdk": {
        "id": "seq-2",
        "role": "assistant",
        "parts": [
            {
                "type": "dynamic-tool",
                "toolName": "a",
                "toolCallId": "a",
                "input": {},
                "state": "output-available",
                "output": "21 degrees",
            }
        ],
    },
    "ai-sdk-model": {
        "role": "tool",
        "content": [
            {
                "type": "tool-result",
                "toolCallId": "a",
                "toolName": "a",
                "output": {"type": "text", "value": "21 degrees"},
            }
        ],
    },
    "langchain": {
        "type": "tool",
        "data": {
            "type": "tool",
            "content": "21 degrees",
            "tool_call_id": "a",
            "name": "a",
            "status": "success",
        },
    },
}


@pytest.mark.parametrize("format", RESULTS)
def test_a_page_may_begin_between_a_call_and_its_result(format: str) -> None:
    """It shows only what was sent. Messages of a stream are such pages too."""
    call = {"type": "tool_call", "tool_call_id": "a", "name": "find", "input": {}}
    result = {"type": "tool_result", "tool_call_id": "a", "output": "21 degrees"}
    messages = stored(
        [{"role": "assistant", "parts": [call]}, {"role": "tool", "parts": [result]}], "parts"
    )

    first, second = (write_history([message], format) for message in messages)

    assert "find" in json.dumps(first) and "[start]" not in json.dumps(first)
    assert second == [RESULTS[format]]


def test_a_result_names_its_tool_if_the_call_is_on_the_same_page() -> None:
    call = {"type": "tool_call", "tool_call_id": "a", "name": "find", "input": {}}
    messages = stored([{"role": "assistant", "parts": [call]}], "parts")
    messages += stored([{"role": "user", "content": "Well?"}, RESULTS["openai"]])

    (content,) = write_history(messages, "ai-sdk-model")[-1]["content"]

    assert content["toolName"] == "find"


@pytest.mark.parametrize(
    ("message", "format"),
    [
        ({"role": "user", "parts": [{"text": "hi"}]}, "gemini"),
        ({"role": "user", "parts": [{"type": "text", "text": "hi"}]}, "parts"),
        ({"id": "a", "role": "assistant", "parts": [{"type": "step-start"}]}, "ai-sdk"),
        ({"type": "human", "data": {"content": "hi"}}, "langchain"),
        ({"type": "reasoning", "id": "rs_1", "summary": []}, "openai-responses"),
        ({"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a"}]}, "anthropic"),
        ({"role": "tool", "content": [{"type": "tool-result", "toolCallId": "a"}]}, "ai-sdk-model"),
        ({"role": "assistant", "content": [{"type": "custom", "kind": "a.b"}]}, "ai-sdk-model"),
        ({"role": "user", "content": "hi", "providerOptions": {}}, "ai-sdk-model"),
        ({"role": "assistant", "content": [{"type": "mcp_tool_use", "id": "a"}]}, "anthropic"),
        ({"type": "compaction_trigger"}, "openai-responses"),
        ({"role": "user", "content": "hi"}, "openai"),
    ],
)
def test_the_shape_tells_the_format(message: dict[str, Any], format: str) -> None:
    assert recognise(message) == format


@pytest.mark.parametrize("message", ["hi", {}, {"content": "hi"}, {"role": 1, "content": "hi"}])
def test_what_has_the_shape_of_no_format_is_refused(message: Any) -> None:
    with pytest.raises(FormatError, match="message"):
        read(message)


def test_a_dump_of_langchain_that_names_no_class_is_refused() -> None:
    with pytest.raises(FormatError):
        read({"lc": 1, "type": "constructor", "id": [], "kwargs": {"content": "hi"}}, "langchain")


@pytest.mark.parametrize("format", FORMATS)
def test_an_empty_object_is_refused_in_every_format(format: str) -> None:
    with pytest.raises(FormatError):
        read({}, format)


def test_a_list_of_items_gives_a_message_each() -> None:
    assert len(read(MESSAGES["openai-responses"][:3], "openai-responses")) == 3


@pytest.mark.parametrize("format", [each for each in FORMATS if each != "parts"])
def test_a_page_keeps_messages_apart_and_says_who_spoke(format: str) -> None:
    roles = ("system", "user", "user", "assistant", "assistant", "system", "user")
    parts = [{"type": "text", "text": "Hi."}, {"type": "text", "text": "Yes?"}]
    messages = [
        {"seq": seq, "role": role, "parts": parts, "metadata": {}}
        for seq, role in enumerate(roles, 1)
    ]

    written = write_history(messages, format)

    names = {"model": "assistant", "ai": "assistant", "human": "user"}
    said = [each.get("role") or each["type"] for each in written]
    assert [names.get(role, role) for role in said] == list(roles)


TEXT = "The train leaves at nine from platform four."
IMAGE_DATA = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJ"
IMAGE = {"inline_data": {"mime_type": "image/png", "data": IMAGE_DATA, "display_name": "a.png"}}


@pytest.mark.parametrize(
    ("message", "format"),
    [
        ({"role": "user", "content": [{"type": "text", "text": TEXT}]}, "openai"),
        ({"role": "user", "content": [{"type": "text", "text": TEXT}]}, "anthropic"),
        (
            {
                "type": "ai",
                "content": [
                    {"type": "text", "text": TEXT},
                    {"type": "tool_use", "id": "a", "name": "f", "input": {"q": TEXT}},
                ],
                "tool_calls": [{"type": "tool_call", "id": "a", "name": "f", "args": {"q": TEXT}}],
            },
            "langchain",
        ),
        (
            {
                "role": "user",
                "parts": [
                    {"function_response": {"name": "f", "response": {"a": TEXT}, "parts": [IMAGE]}}
                ],
            },
            "gemini",
        ),
    ],
)
def test_the_source_does_not_repeat_the_content(message: dict[str, Any], format: str) -> None:
    source = json.dumps(read(message, format)[0].source)

    assert TEXT not in source and IMAGE_DATA not in source
    assert write_history(stored([message], format), format) == [message]


@pytest.mark.parametrize("format", ["openai", "anthropic", "gemini", "ai-sdk-model"])
def test_an_image_that_a_gemini_function_returned_reaches_every_model(format: str) -> None:
    call = {"role": "model", "parts": [{"functionCall": {"name": "f", "args": {}}}]}
    answer = {"name": "f", "response": {"output": TEXT}, "parts": [IMAGE]}
    said = [
        {"role": "user", "parts": [{"text": "hi"}]},
        call,
        {"role": "user", "parts": [{"functionResponse": answer}]},
    ]

    written = json.dumps(write_window(stored(said, "gemini"), format).body)

    assert TEXT in written and IMAGE_DATA in written


@pytest.mark.parametrize(
    "item",
    [
        {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "abcd"},
        {"type": "web_search_call", "id": "ws_1", "status": "completed", "action": {}},
        {"type": "shell_call", "call_id": "c1", "id": "sh_1", "action": {"commands": ["ls"]}},
    ],
)
def test_the_apps_metadata_is_no_part_of_an_item(item: dict[str, Any]) -> None:
    """OpenAI refuses it, so a window may not have it."""
    given = {**item, "metadata": {"turn": "m1"}}
    (message,) = stored([given], "openai-responses")
    assert message["metadata"] == {"turn": "m1"}
    assert "turn" not in str(message["parts"])
    assert write_history([message], "openai-responses") == [given]
