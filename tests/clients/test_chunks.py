"""`Chunks` loses nothing that has arrived. frameworks/test_providers.py has the real SDKs."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from contextstore.core.chunks import BrokenStream, Chunks

Json = dict[str, Any]


def chunk(**delta: Any) -> Json:
    return {"choices": [{"index": 0, "delta": delta}]}


def call(arguments: str | Json, name: str | None = None, **fields: Any) -> Json:
    function = {"name": name, "arguments": arguments}
    return chunk(tool_calls=[{"index": 0, "function": function, **fields}])


def thought(text: str) -> Json:
    return {"type": "thinking", "thinking": [{"type": "text", "text": text}]}


def item(event: str, kind: str) -> Json:
    return {"type": f"response.output_item.{event}", "item": {"type": kind}}


def gemini(text: str, reason: str | None = "STOP") -> Json:
    return {"candidates": [{"content": {"parts": [{"text": text}]}, "finishReason": reason}]}


END = {"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]}
USAGE = {"choices": [], "usage": {"completion_tokens": 1}}
START = {"type": "message_start", "message": {"role": "assistant", "content": []}}
BLOCK = {"type": "content_block_start", "index": 0, "content_block": {"type": "thinking"}}
COMPLETED = {"type": "response.completed", "response": {"status": "completed", "output": []}}
WITH_MESSAGE = COMPLETED | {"response": {"status": "completed", "output": [{"type": "message"}]}}


def delta(text: str, kind: str = "output_text") -> Json:
    return {"type": f"response.{kind}.delta", "delta": text}


def said(text: str) -> Json:
    content = [{"type": "output_text", "text": text, "annotations": []}]
    return {"type": "message", "role": "assistant", "content": content}


def done(item: Json) -> Json:
    return {"type": "response.output_item.done", "item": item}


def collected(*stream: Any) -> Chunks:
    chunks = Chunks()
    for each in stream:
        chunks.add(each)
    return chunks


def message_of(*stream: Json) -> Any:
    return collected(*stream, END).response()["choices"][0]["message"]


@given(
    st.lists(st.tuples(st.sampled_from(["string", "part", "thought"]), st.text("ab ", min_size=1)))
)
def test_any_mixture_of_strings_and_parts_keeps_its_text(pieces: list[tuple[str, str]]) -> None:
    chunks, shown = Chunks(), ""
    for kind, text in pieces:
        part = thought(text) if kind == "thought" else {"type": "text", "text": text}
        shown += chunks.add(chunk(content=text if kind == "string" else [part]))
    chunks.add(END)

    content = chunks.response()["choices"][0]["message"]["content"]

    stored = content if isinstance(content, str) else "".join(p.get("text", "") for p in content)
    assert stored == shown == "".join(text for kind, text in pieces if kind != "thought")
    assert chunks.reasoning == "".join(text for kind, text in pieces if kind == "thought")


@pytest.mark.parametrize(
    ("stream", "calls"),
    [
        ([call('{"a":', "f", id="1"), call("1}", "f", id="1")], [("f", '{"a":1}')]),
        ([call('{"a":1}', "f", id="1"), call('{"a":1}', "f", id="1")], [("f", '{"a":1}')]),
        ([call("{}", "f", id="1"), call("{}", "f", id="2")], [("f", "{}"), ("f", "{}")]),
        ([call("{}", "f", id=""), call("{}", "g", id="")], [("f", "{}"), ("g", "{}")]),
    ],
    ids=["repeated name", "final form", "one index", "no ids"],
)
def test_each_call_comes_out_once(stream: list[Json], calls: list[tuple[str, str]]) -> None:
    functions = [each["function"] for each in message_of(*stream)["tool_calls"]]

    assert [(each["name"], each["arguments"]) for each in functions] == calls


def test_digits_that_come_as_a_number_are_text() -> None:
    assert (
        message_of(chunk(content=0), chunk(content=" or "), chunk(content=1))["content"] == "0 or 1"
    )


def test_signed_reasoning_is_not_joined_with_what_follows() -> None:
    pieces = [{"text": "A"}, {"text": "B"}, {"signature": "s"}, {"text": "C", "signature": "t"}]

    message = message_of(*(chunk(reasoning_details=[{"index": 0, **each}]) for each in pieces))

    signed = [(each["text"], each["signature"]) for each in message["reasoning_details"]]
    assert signed == [("AB", "s"), ("C", "t")]


def test_signed_thinking_blocks_without_an_index_stay_apart() -> None:
    pieces = [{"thinking": "A"}, {"signature": "s"}, {"thinking": "B"}, {"signature": "t"}]

    message = message_of(*(chunk(thinking_blocks=[{"type": "thinking"} | each]) for each in pieces))

    signed = [(each["thinking"], each["signature"]) for each in message["thinking_blocks"]]
    assert signed == [("A", "s"), ("B", "t")]


def test_pictures_with_the_same_index_stay_apart() -> None:
    images = [{"index": 0, "type": "image_url", "image_url": {"url": url}} for url in "ab"]

    assert message_of(*(chunk(images=[each]) for each in images))["images"] == images


def test_arguments_that_come_as_an_object_are_unchanged() -> None:
    arguments = {"to": None, "lines": [{"type": "text", "text": text} for text in "ab"]}

    (found,) = message_of(call(arguments, "f"))["tool_calls"]

    assert json.loads(found["function"]["arguments"]) == arguments


def test_a_message_in_the_last_chunk_adds_what_the_deltas_lack() -> None:
    calls = [{"id": "1", "type": "function", "function": {"name": "f", "arguments": "{}"}}]
    last = {"choices": [{"delta": {}, "message": {"content": "noon.", "tool_calls": calls}}]}

    message = message_of(chunk(content="At noon."), last)

    assert (message["content"], message["tool_calls"]) == ("At noon.", calls)


def test_a_later_stop_does_not_hide_that_the_answer_was_cut() -> None:
    cut = {"choices": [{"delta": {"content": "At"}, "finish_reason": "length"}]}

    assert collected(cut, END).response()["choices"][0]["finish_reason"] == "length"


def test_the_usage_ends_a_stream_that_has_no_finish_reason() -> None:
    response = collected(chunk(role="assistant", content="At noon."), USAGE).response()

    assert response["choices"][0]["finish_reason"] == "stop"


def test_sources_that_come_one_by_one_are_all_kept() -> None:
    stream = (chunk() | {"citations": links} for links in (["a"], ["b"], ["b", "c"], []))

    assert collected(*stream, END).response()["citations"] == ["a", "b", "c"]


@pytest.mark.parametrize(
    "stream",
    [
        [chunk(reasoning_content="H"), chunk(reasoning_content="m.", content="Yes.")],
        [chunk(reasoning="Hm.", reasoning_details=[{"text": "Hm."}])],
        [chunk(reasoning_details=[{"summary": "Hm."}])],
        [
            START,
            BLOCK,
            {
                **BLOCK,
                "type": "content_block_delta",
                "delta": {"type": "thinking_delta", "thinking": "Hm."},
            },
        ],
        [{"type": "response.reasoning_text.delta", "delta": "Hm."}],
        [{"type": "response.reasoning_summary_text.delta", "delta": "Hm."}],
    ],
)
def test_the_reasoning_so_far_can_be_shown(stream: list[Json]) -> None:
    assert collected(*stream).reasoning == "Hm."


@pytest.mark.parametrize(
    "whole",
    [
        gemini("At noon."),
        {"role": "assistant", "content": "At noon."},
        {"choices": [{"message": {"content": "At noon."}, "delta": {}, "finish_reason": "stop"}]},
    ],
)
def test_strings_may_end_with_the_whole_response(whole: Json) -> None:
    assert collected("At", " noon.", whole).response() is whole


SEARCH, FUNCTION = {"type": "web_search_call"}, {"type": "function_call"}


@pytest.mark.parametrize(
    ("items", "output"),
    [
        ([], [said("At noon.")]),
        ([{"type": "message", "id": "m", "content": []}], [{**said("At noon."), "id": "m"}]),
        ([SEARCH, FUNCTION], [SEARCH, said("At noon."), FUNCTION]),
    ],
)
def test_text_that_only_deltas_have_is_in_the_response(
    items: list[Json], output: list[Json]
) -> None:
    chunks = collected(delta("At"), delta(" noon."), *map(done, items), COMPLETED)
    assert chunks.response()["output"] == output


def test_a_refusal_that_only_deltas_have_stays_one() -> None:
    (message,) = collected(delta("No.", "refusal"), COMPLETED).response()["output"]
    assert message["content"] == [{"type": "refusal", "refusal": "No."}]


@pytest.mark.parametrize(
    ("stream", "why"),
    [
        (["At", " noon.", gemini(" noon.")], "lacks text"),
        (["At", chunk(content=" noon."), END], "lacks text"),
        ([delta("At noon."), done(said("At")), COMPLETED], "lacks text"),
        ([item("added", "function_call"), COMPLETED], "lacks a function_call"),
        ([item("added", "custom_tool_call"), COMPLETED], "lacks a custom_tool_call"),
        ([item("done", "reasoning"), WITH_MESSAGE], "lacks a reasoning"),
        ([chunk(role="assistant"), USAGE, chunk(content="At")], "ended before"),
        ([{"choices": [{"delta": {}, "error": {"message": "Out of tea."}}]}, END], "Out of tea"),
        ([gemini("At", None)], "ended before"),
        ([], "ended before"),
        ([call("", "f"), call("", "g")], "the names f and g"),
        ([chunk(reasoning="Hm."), chunk(reasoning={"text": "So."})], "its field reasoning"),
        ([START, BLOCK, START], "a second message"),
        ([chunk(content="At"), {"error": {"message": "Out of tea."}}], "Out of tea"),
    ],
)
def test_a_stream_that_would_lose_something_says_why(stream: list[Any], why: str) -> None:
    with pytest.raises(BrokenStream, match=why):
        collected(*stream).response()


def test_the_chunks_of_another_sdk_are_refused_with_advice() -> None:
    with pytest.raises(TypeError, match="and then the whole response"):
        collected(gemini("At", None), gemini(" noon."))
