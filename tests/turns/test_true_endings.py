"""What may follow a broken answer, and what a response or an error leaves behind."""

from pathlib import Path
from typing import Any

import pytest

from context_windows.errors import InvalidInputError
from context_windows.messages.parts import encode_json
from context_windows.preparation.new_messages import NewMessage, read_message
from support.api.turn_calls import MODEL, Talk
from support.nodes.in_process import served
from support.turns.outputs import Json

FALLBACK = {"type": "fallback", "from": {"model": "one"}, "to": {"model": "another"}}
TOO_LONG = {"status": 400, "body": "prompt is too long: 5000 tokens > 3000 maximum"}


def read(message: Json) -> NewMessage:
    return read_message(encode_json(message), "message")


@pytest.mark.sampled
@pytest.mark.parametrize(
    "note",
    [
        {"role": "assistant"},
        {"role": "system"},
        {"role": "system", "audience": "both"},
        {"role": "assistant", "audience": "page"},
        {"role": "user", "audience": "page"},
        {"role": "user", "audience": "model"},
    ],
)
async def test_a_note_of_the_app_leaves_no_broken_answer_behind(tmp_path: Path, note: Json) -> None:
    async with served(tmp_path) as one:
        chat = Talk(one)
        await chat.ask("Where")
        await chat.write("Where", MODEL.answer("It is i"), ending="failed")
        await chat.append({**note, "content": "We had an outage."})
        was_shown = "We had an outage." in await chat.page()

        await chat.talk("Where", "In Oslo.", token="again")

        assert await chat.page() == ["Where", "In Oslo.", *["We had an outage."] * was_shown]


async def test_its_users_next_message_leaves_a_broken_answer_behind(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        chat = Talk(one)
        await chat.ask("Where")
        await chat.write("Where", ending="failed")
        await chat.append({"role": "user", "content": "Never mind."})

        told = await chat.ask("Where", token="again")

        assert told["state"] == "failed" and "token" not in told


async def test_a_late_result_that_is_sent_again_is_stored_once(tmp_path: Path) -> None:
    """While its question is hidden, the writer cannot get its turn back."""
    async with served(tmp_path) as one:
        chat = Talk(one)
        await chat.ask("Pay")
        await chat.write("Pay", MODEL.calls("", ["a"]))
        await chat.write("Pay", ending="abandoned")
        await chat.call("PUT", "/messages/1/hidden")
        await chat.write("Pay", MODEL.results({"a": "Receipt"}))
        await chat.call("DELETE", "/messages/1/hidden")

        told = await chat.write("Pay", MODEL.results({"a": "Receipt"}))

        assert (told["state"], await chat.seqs_with("Receipt")) == ("running", [3])


@pytest.mark.parametrize("is_in_call", [True, False])
async def test_a_refusal_inside_a_call_lowers_no_budget(tmp_path: Path, is_in_call: bool) -> None:
    async with served(tmp_path) as one:
        chat = Talk(one)
        await chat.talk("Read " + "word " * 4_000, "Done.")
        await chat.ask("Research")
        await chat.write("Research", MODEL.calls("", ["a"]))
        if not is_in_call:
            await chat.write("Research", MODEL.results({"a": "Found."}))

        told = await chat.write("Research", ending="failed", refusal=TOO_LONG)

        assert ("token_budget" in told) != is_in_call


def test_before_the_last_fallback_only_text_and_finished_hosted_calls_stay() -> None:
    blocks: list[Json] = [
        {"type": "redacted_thinking", "data": "x"},
        {"type": "server_tool_use", "id": "done", "name": "web_search", "input": {}},
        {"type": "web_search_tool_result", "tool_use_id": "done", "content": []},
        FALLBACK,
        {"type": "text", "text": "So."},
        {"type": "server_tool_use", "id": "cut", "name": "web_search", "input": {}},
        {"type": "tool_use", "id": "a", "name": "pay", "input": {}},
        FALLBACK,
        {"type": "tool_use", "id": "b", "name": "pay", "input": {}},
    ]

    parts = read({"role": "assistant", "content": blocks}).parts

    assert parts == [blocks[position] for position in (1, 2, 3, 4, 7, 8)]


def test_langchain_loses_a_declined_call_in_both_of_its_lists() -> None:
    first, second = [{"type": "tool_use", "id": id, "name": "pay", "input": {}} for id in "ab"]
    calls = [{"id": id, "name": "pay", "args": {}} for id in "ab"]

    message = read(
        {"type": "ai", "data": {"content": [first, FALLBACK, second], "tool_calls": calls}}
    )

    assert [part["tool_call_id"] for part in message.parts if "name" in part] == ["b"]


def streamed(*values: Json) -> Json:
    pieces = [{"partialArgs": [value], "willContinue": True} for value in values]
    calls = [{"name": "pay", "willContinue": True}, *pieces, {}]
    return {"role": "model", "parts": [{"functionCall": call} for call in calls]}


@pytest.mark.parametrize(
    ("value", "arguments"),
    [
        ({"jsonPath": "$['a.b']", "stringValue": ""}, {"a.b": ""}),
        ({"jsonPath": "$.a[0][0]", "numberValue": 0.5}, {"a": [[0.5]]}),
        ({"jsonPath": "$.a", "nullValue": None}, {"a": None}),
        ({"jsonPath": "$.a[]"}, {"a": []}),
    ],
)
def test_a_streamed_argument_is_put_at_its_path(value: Json, arguments: Any) -> None:
    assert [part["input"] for part in read(streamed(value)).parts] == [arguments]


@pytest.mark.parametrize("path", ["a", "$.a[999999999]", "$[0]", "$.b.c", "$" + ".a" * 99])
def test_a_path_that_names_no_argument_is_refused(path: str) -> None:
    values = {"jsonPath": "$.b", "numberValue": 1}, {"jsonPath": path, "numberValue": 1}

    with pytest.raises(InvalidInputError, match="fits none of its arguments"):
        read(streamed(*values))
