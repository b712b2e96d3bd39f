"""An append takes the messages of any SDK, and says what is wrong with one."""

from typing import Any

import msgspec
import pytest

from context_node.base.config.settings import HttpLimits
from context_node.http.schema.parsing import new_message, read_message
from context_node.state.api.errors import InvalidRequest
from context_windows import formats
from context_windows.preparation.new_messages import MessageBody, parse_message, text_message
from support.nodes.in_process import http_api

CALL = {"id": "a", "type": "function", "function": {"name": "f", "arguments": '{"q":"x"}'}}
PARTS = [{"type": "text", "text": "hi"}]


def read(message: Any, format: str | None = None) -> Any:
    return parse_message(msgspec.Raw(msgspec.json.encode(message)), format, "messages[3]")


def test_parts_and_plain_texts_are_stored_without_a_source() -> None:
    for message in (
        {"role": "user", "parts": PARTS},
        {"role": "user", "content": "hi"},
        {"role": "user", "content": "hi", "id": "m1", "metadata": {"a": 1}, "token_count": 3},
        {"id": "m1", "role": "user", "parts": PARTS, "metadata": {"a": 1}, "pinned": True},
    ):
        body = read(message)
        assert (body.role, body.parts, body.source) == ("user", PARTS, None)


@pytest.mark.parametrize(
    ("message", "is_text"),
    [
        ({"role": "user", "content": 'a "quote", \\ and é'}, True),
        ({"content": "", "role": "system"}, True),
        ({"role": "developer", "content": "hi"}, False),
        ({"role": "user", "content": "hi", "id": "m1"}, False),
        ({"role": "user", "content": PARTS}, False),
        ({"role": "user", "parts": [{"type": "text", "text": '"content"'}]}, False),
    ],
)
def test_a_role_and_a_text_mean_the_same_in_the_short_way(
    message: dict[str, Any], is_text: bool
) -> None:
    text = text_message(msgspec.Raw(msgspec.json.encode(message)))

    assert (text is not None) == is_text
    if text is not None:
        body = read(message)
        assert (body.role, body.parts) == (text.role, [{"type": "text", "text": text.content}])
        assert msgspec.structs.replace(body, role="", parts=[]) == MessageBody("", [])


@pytest.mark.parametrize("format", formats.WITH_CONTENT)
def test_they_mean_the_same_with_a_format(format: str) -> None:
    data, limits = msgspec.Raw(b'{"role":"assistant","content":"Hi"}'), HttpLimits()
    long_way = new_message(parse_message(data, format, "message"), "message", 0, limits)

    assert read_message(data, format, "message", 0, limits) == long_way


def test_the_stores_own_members_are_no_part_of_an_sdks_message() -> None:
    message = {"role": "assistant", "tool_calls": [CALL]}
    plain = read(message)

    body = read({**message, "token_count": 7, "pinned": True})

    assert (body.token_count, body.pinned) == (7, True)
    assert (body.parts, body.source) == (plain.parts, plain.source)


def test_an_empty_id_of_the_ai_sdk_means_none() -> None:
    body = read({"id": "", "role": "user", "parts": PARTS})
    assert (body.id, body.source["format"]) == (None, "ai-sdk")


def test_a_message_that_was_read_can_be_sent_back_with_its_source() -> None:
    message = {"role": "assistant", "tool_calls": [CALL], "function_call": None}
    first = read(message)
    sent = {"seq": 4, "role": first.role, "parts": first.parts, "source": first.source}

    assert read(sent).source == first.source
    for source in ({}, {"format": []}, {"format": "openai", "inside": {"x": 1}}, {"format": "x"}):
        assert read({**sent, "source": source}).source is None
    assert read({**sent, "parts": PARTS}).source is None


@pytest.mark.parametrize(
    ("message", "field"),
    [
        ("hi", ""),
        ({"role": "user"}, ""),
        ({"content": "hi"}, ".role"),
        ({"role": "user", "parts": PARTS, "tokens": 1}, ".tokens"),
        ({"role": "user", "content": "hi", "token_count": -1}, ".token_count"),
        ({"role": "user", "content": [{"type": "tool_call"}]}, ".content[0].type"),
        ({"role": "user", "content": [{"type": "image_url", "image_url": 1}]},
         ".content[0].image_url"),
        ({"role": "tool", "content": "x"}, ".tool_call_id"),
        ({"role": "tool", "tool_call_id": "c"}, ".content"),
        ({"role": "assistant", "tool_calls": [{**CALL, "id": 1}]}, ".tool_calls[0].id"),
        ({"role": "assistant", "tool_calls": [{**CALL, "type": 1}]}, ".tool_calls[0].type"),
    ],
)  # fmt: skip
def test_an_error_names_the_field(message: Any, field: str) -> None:
    with pytest.raises(InvalidRequest) as error:
        read(message)
    assert error.value.details["field"] == f"messages[3]{field}"


@pytest.mark.parametrize(
    "arguments",
    ["", "not json", "[1]", '{"n":99999999999999999999}', '{"a":' + "[" * 40 + "]" * 40 + "}"],
)
def test_arguments_outside_the_limits_of_bodies_stay_a_string(arguments: str) -> None:
    call = {**CALL, "function": {"name": "f", "arguments": arguments}}
    assert read({"role": "assistant", "tool_calls": [call]}).parts[0]["input"] == arguments


async def test_a_text_that_is_not_utf8_is_refused() -> None:
    async with http_api() as api:
        for fields in (b'"content":"\xff"', b'"parts":[{"type":"text","text":"\xff"}]'):
            response = await api.call(
                "POST",
                "/v1/contexts/c1/messages?create=true",
                data=b'{"message":{"role":"user",%b}}' % fields,
                headers={"Content-Type": "application/json"},
            )
            assert (response.status, response.field) == (400, "body")
