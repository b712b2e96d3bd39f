"""OpenAI's chat messages: all that its clients write comes back, and windows are what it takes."""

from typing import Any

import pytest

from context_node.state.messages.histories import write_history
from context_windows.formats import FormatError, read, write_window
from support.formats.stored_messages import stored

CALL = {
    "id": "call_1",
    "type": "function",
    "function": {"name": "search", "arguments": '{"q":"x"}'},
}
ANSWER = {  # `message.model_dump()` of openai 3.72.0
    "content": "Hello!",
    "refusal": None,
    "role": "assistant",
    "annotations": [],
    "audio": None,
    "function_call": None,
    "tool_calls": None,
}
CALLS = {**ANSWER, "content": None, "tool_calls": [CALL]}
RESULT = {"role": "tool", "tool_call_id": "call_1", "content": "42"}
IMAGE = {"type": "image_url", "image_url": {"url": "https://x.test/y.png", "detail": "low"}}

MESSAGES: list[dict[str, Any]] = [
    {"role": "developer", "content": "Be brief."},
    {"role": "user", "content": "hi", "name": "Ada"},
    {"role": "user", "content": [{"type": "text", "text": "hi"}]},
    {"role": "user", "content": [{"type": "text", "text": "What is this?"}, IMAGE]},
    {"role": "assistant", "content": ""},
    {"role": "assistant", "content": None, "refusal": "I can't help with that."},
    {"role": "assistant", "tool_calls": [CALL]},
    {"role": "assistant", "content": "", "tool_calls": [CALL]},
    {"role": "assistant", "content": "One moment.", "tool_calls": [CALL, {**CALL, "id": "call_2"}]},
    {
        "role": "assistant",
        "content": None,
        "reasoning_content": "They want x.",
        "tool_calls": [CALL],
    },
    {"role": "assistant", "content": "x", "reasoning": "Hm.", "reasoning_details": [{"a": 1}]},
    {"role": "assistant", "content": None, "function_call": {"name": "f", "arguments": "{}"}},
    {"role": "function", "name": "f", "content": "42"},
    {"role": "tool", "tool_call_id": "call_1", "content": [{"type": "text", "text": "42"}]},
    {"role": "assistant", "content": None, "audio": {"id": "audio_1"}},
    {
        "role": "assistant",
        "content": None,
        "tool_calls": [
            {"id": "call_1", "type": "custom", "custom": {"name": "sh", "input": "ls -l"}}
        ],
    },
    ANSWER,
    CALLS,
    RESULT,
]


@pytest.mark.parametrize("message", MESSAGES)
def test_a_message_comes_back_as_it_went_in(message: dict[str, Any]) -> None:
    assert write_history(stored([message]), "openai") == [message]


@pytest.mark.parametrize(
    "arguments",
    ['{"q": "x", "n": [1, 2]}', '{"q":"x"}', '{"q" :1}', '{"a":1,"a":2}', '{"a":', "", "[1]", "7",
     '{"n":1.50}', '{"u":"\\u00e9"}', "{ }"],
)  # fmt: skip
def test_arguments_come_back_with_every_blank(arguments: str) -> None:
    call = {**CALL, "function": {"name": "f", "arguments": arguments}}
    message = {"role": "assistant", "content": None, "tool_calls": [call]}

    assert write_history(stored([message]), "openai") == [message]


def test_usual_messages_need_no_original_beside_them() -> None:
    for message in (ANSWER, CALLS, RESULT, {"role": "user", "content": "hi"}):
        members = read(message)[0].source.get("members", {})  # type: ignore[union-attr]
        assert not any(members.values()), message


def test_a_window_has_nothing_that_openai_does_not_know() -> None:
    messages = [{"role": "user", "content": "hi", "name": "Ada"}, CALLS, RESULT, ANSWER]

    assert write_window(stored(messages), "openai").body == {
        "messages": [
            {"role": "user", "content": "hi", "name": "Ada"},
            {"role": "assistant", "content": None, "tool_calls": [CALL]},
            {"role": "tool", "tool_call_id": "call_1", "content": "42"},
            {"role": "assistant", "content": "Hello!"},
        ]
    }


def test_an_image_keeps_the_detail_that_it_was_counted_with_in_both_apis() -> None:
    item = {"type": "input_image", "image_url": "https://x.test/y.png", "detail": "low"}
    for given, format, sent in ((item, "openai", IMAGE), (IMAGE, "openai-responses", item)):
        window = write_window(stored([{"role": "user", "content": [given]}]), format)

        (message,) = window.body.get("messages") or window.body["input"]
        assert (message["content"], window.omitted) == ([sent], [])


def test_an_image_in_a_result_follows_in_a_users_message() -> None:
    image = {"type": "base64", "media_type": "image/png", "data": "aGk="}
    messages = [
        {"role": "user", "content": "Look."},
        {
            "role": "assistant",
            "content": [{"type": "tool_use", "id": "a", "name": "f", "input": {}}],
        },
        {
            "role": "user",
            "content": [
                {
                    "type": "tool_result",
                    "tool_use_id": "a",
                    "content": [{"type": "image", "source": image}],
                }
            ],
        },
    ]

    behind = write_window(stored(messages), "openai").body["messages"][2:]

    assert [message["role"] for message in behind] == ["tool", "user"]
    assert behind[1]["content"][1] == {
        "type": "image_url",
        "image_url": {"url": "data:image/png;base64,aGk="},
    }


@pytest.mark.parametrize(
    ("message", "field"),
    [
        ({"role": "tool", "content": "42"}, "tool_call_id"),
        ({"role": "tool", "tool_call_id": "a"}, "content"),
        ({"role": "user", "content": None}, ""),
        ({"role": "user", "content": 7}, "content"),
        ({"role": "user", "content": [{"type": "image_url"}]}, "content[0].image_url"),
        ({"role": "assistant", "tool_calls": [{"id": "a"}]}, "tool_calls[0].function"),
        ({"role": "assistant", "tool_calls": {}}, "tool_calls"),
        ({"content": "hi"}, "role"),
    ],
)
def test_a_wrong_message_is_refused_by_the_name_of_its_field(
    message: dict[str, Any], field: str
) -> None:
    with pytest.raises(FormatError) as raised:
        read(message, "openai")

    assert raised.value.field == field
