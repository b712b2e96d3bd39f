"""The streams of real servers become whole answers, and only a good ending is completed."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from context_gateway.protocol.answers import Answer
from context_gateway.protocol.errors import ApiError
from context_gateway.protocol.ids import Group, new_chain
from context_gateway.protocol.outputs import Output
from support.gateway.gateways import Gateway, error_of
from support.gateway.model_server import Json, Model, Step, call, chunk, end, text

pytestmark = pytest.mark.slow

CITY = {"type": "function", "name": "weather", "parameters": {"required": ["city"]}}


def piece(name: str | None, arguments: Any, **members: Any) -> Json:
    function = {"name": name, "arguments": arguments}
    return chunk({"tool_calls": [{"index": 0, "function": function, **members}]})


@pytest.mark.parametrize(
    ("chunks", "expected"),
    [
        ([piece(None, '{"x"', id="a"), piece("f", ":1}")], ['f{"x":1}']),
        ([piece("get_", ""), piece("time", ""), piece(None, "{}")], ["get_time{}"]),
        ([piece("f", '{"x":', id="a"), piece("f", "{}", id="a"), piece("f", "}")], ['f{"x":{}}']),
        ([piece("f", "{", id="a"), piece(None, "}", id="b")], ["f{}"]),
        ([piece("f", "", id="a"), piece("f", "{}", id="b")], ["f{}", "f{}"]),
        ([piece("f", {"x": 1}, id=""), piece("f", '{"x":2}', id="")], ['f{"x":1}', 'f{"x":2}']),
    ],
    ids=["late name", "split name", "repeated name", "new ids", "one index", "no ids"],
)
def test_calls_are_joined(gateway: Gateway, model: Model, chunks: list[Json], expected: list[str]):
    model.plays.append([*chunks, end("tool_calls")])
    events = gateway.events("Go", store=False)
    output = events[-1]["response"]["output"]
    assert [each["name"] + each["arguments"] for each in output] == expected
    deltas = [
        each["delta"]
        for each in events
        if each.get("item_id") == output[-1]["id"] and "delta" in each
    ]
    assert "".join(deltas) == output[-1]["arguments"]


def test_content_may_be_a_list(gateway: Gateway, model: Model):
    thought = {"type": "thinking", "thinking": [{"type": "text", "text": "Hm"}]}
    said = chunk({"content": [thought, {"type": "text", "text": "Y"}]})
    model.plays.append([said, text("es"), end()])
    reasoning, message = gateway.ask("Go", store=False)["output"]
    assert (reasoning["summary"][0]["text"], message["content"][0]["text"]) == ("Hm", "Yes")


@pytest.mark.parametrize(
    ("play", "status"),
    [
        ([text("Half"), end("model_context_window_exceeded")], "incomplete"),
        ([call("weather", '{"city": "a}\\"'), end("tool_calls")], "incomplete"),
        ([call("weather", ""), end("tool_calls")], "incomplete"),
        ([call("weather", '{"city": "{", }'), end("tool_calls")], "completed"),
        ([text("Whole"), end("STOP")], "completed"),
    ],
)
def test_only_a_good_ending_is_completed(
    gateway: Gateway, model: Model, play: list[Step], status: str
):
    model.plays.append(play)
    response = gateway.ask("Go", tools=[CITY], store=False)
    assert response["status"] == response["output"][0]["status"] == status


def test_an_unknown_ending_is_a_failure_that_names_it(gateway: Gateway, model: Model):
    model.plays.append([text("Half"), end("insufficient_system_resource")])
    response = gateway.post("Go", store=False)
    assert error_of(response) == (502, "upstream_error") and "insufficient_sys" in response.text


NAMES = st.sampled_from(
    [
        *("content", "text", "thinking", "signature", "reasoning", "reasoning_details", "type"),
        *("tool_calls", "function", "name", "arguments", "index", "id"),
    ]
)
VALUES = st.recursive(
    st.none() | st.integers(0, 1) | st.sampled_from(["", "a", "{", "{}"]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(NAMES, inner, max_size=3),
    max_leaves=6,
)
OBJECTS = st.dictionaries(NAMES, VALUES, max_size=3)


@given(st.lists(OBJECTS | OBJECTS.map(lambda each: {"tool_calls": [each]}), max_size=4))
def test_no_shape_of_a_chunk_is_a_crash(deltas: list[Json]):
    answer, output = Answer(), Output(Group(new_chain(), "", ""), {}, "chat")
    for each in [*map(chunk, deltas), *[{"choices": one, "usage": one} for one in deltas], end()]:
        answer.feed(each)
        output.feed(each)
    assert isinstance(answer.message()["content"], str | None)
    try:
        output.finish()
    except ApiError as error:
        assert "without a name" in error.message
