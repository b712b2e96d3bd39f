"""What the Python client makes of a tool's result, and of one that the node refuses."""

import asyncio
import io
import json
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from context_node.base.security.api_keys import create_key
from contextstore import Context, InvalidRequest, Store, ToolCall, ToolError, Window
from contextstore.core import lazy_results
from contextstore.core.results import result_message
from support.nodes.processes import running_node

QUESTION = {"id": "q", "role": "user", "content": "Measure it"}
TEXT = {"type": "text", "text": "Hi."}
CALLS = {
    "role": "assistant",
    "parts": [{"type": "tool_call", "tool_call_id": id, "name": "t", "input": {}} for id in "ab"],
}
FINE = {"kg": 2}


def nested(levels: int) -> Any:
    value: Any = "core"
    for _ in range(levels):
        value = [value]
    return value


def cyclic() -> Any:
    value: list[Any] = ["core"]
    value.append(value)
    return value


INVALID = {
    "nan": ({"mean": float("nan")}, '{"mean":NaN}'),
    "deep": (nested(70), json.dumps(nested(70))),
    "too-deep-for-python": (nested(100_000), "[[[[[[[...]]]]]]]"),
    "integer": ([2**70], f"[{2**70}]"),
    "object": ({"ratio": 1j}, '{"ratio":"1j"}'),
    "cycle": (cyclic(), "['core', [...]]"),
}
"""A result that is no JSON for a node, and the text that stands for it."""


def outputs(chat: Context) -> list[Any]:
    return [part["output"] for each in chat.history() for part in each["parts"] if "output" in part]


def result(id: str, output: Any) -> dict[str, Any]:
    part = {"type": "tool_result", "tool_call_id": id, "output": output}
    return {"role": "tool", "parts": [part]}


def by_append(chat: Context, output: Any) -> str | None:
    with chat.turn(QUESTION) as turn:
        turn.append(CALLS)
        turn.append(result("a", FINE), result("b", output))
        turn.append({"role": "assistant", "content": "Done."})
    return turn.ending


def by_messages(chat: Context, output: Any) -> str | None:
    items = [CALLS, [result("a", FINE), result("b", output)], "Done."]
    return chat.respond(QUESTION, lambda _: iter(items)).result().ending


def chunks(output: Any) -> Iterator[dict[str, Any]]:
    for id in "ab":
        yield {"type": "tool-input-available", "toolCallId": id, "toolName": "t", "input": {}}
    yield {"type": "tool-output-available", "toolCallId": "b", "output": output}
    yield {"type": "tool-output-available", "toolCallId": "a", "output": FINE}
    yield {"type": "text-start", "id": "1"}
    yield {"type": "text-delta", "id": "1", "delta": "Done."}


def by_chunks(chat: Context, output: Any) -> str | None:
    return chat.respond(QUESTION, lambda _: chunks(output), format="ai-sdk").result().ending


def by_run_tool(chat: Context, output: Any) -> str | None:
    def ask(window: Window[Any]) -> Any:
        return CALLS if len(window.messages) == 1 else {"role": "assistant", "content": "Done."}

    def run_tool(call: ToolCall) -> Any:
        return FINE if call.id == "a" else output

    return chat.respond(QUESTION, ask, run_tool=run_tool).result().ending


Way = Callable[[Context, Any], str | None]
WAYS = [by_append, by_messages, by_chunks, by_run_tool]


@pytest.mark.sampled
@pytest.mark.parametrize("kind", INVALID)
@pytest.mark.parametrize("way", WAYS)
def test_a_result_that_is_no_json_is_stored_as_text(chat: Context, way: Way, kind: str) -> None:
    output, text = INVALID[kind]

    assert way(chat, output) == "completed"

    assert outputs(chat) == ['{"kg":2}' if way is by_run_tool else FINE, text]


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_a_large_result_is_read_whole_as_the_manual_says(chat: Context, way: Way) -> None:
    rows = [{"id": number, "tags": []} for number in range(250_000)]

    assert way(chat, rows) == "completed"

    parts = [part for each in chat.history(media="reference") for part in each["parts"]]
    (whole,) = [file for part in parts for file in part.get("wholeResults", [])]
    assert json.loads(chat.file(whole["url"]).content) == rows


@pytest.mark.slow
def test_a_result_beyond_the_storage_limit_is_cut(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    flags = "--shards", "1", "--api-keys-file", str(keys)
    limits = {"roomy:": 900_000, "tight:": 25_000}
    plain = {
        at: create_key(keys, at[:-1], prefix=at, storage_bytes=limits[at]).plain for at in limits
    }
    with running_node(tmp_path / "data", *flags) as node:
        for prefix, chars in ("roomy:", 32 << 10), ("tight:", 256):
            with Store(node.url, api_key=plain[prefix], prefix=prefix) as store:
                for way in WAYS:
                    chat = store.context(way.__name__)

                    assert way(chat, "Begin. " + "word " * 400_000 + "End.") == "completed"

                    stored = outputs(chat)[1]
                    assert stored.startswith("Begin.") and stored.endswith("End.")
                    assert f"[... {2_000_011 - chars} of 2000011 characters omitted" in stored


def test_a_failed_answer_keeps_a_result_that_is_no_json(chat: Context) -> None:
    def ask(_: Window[Any]) -> Iterator[dict[str, Any]]:
        yield from [*chunks([float("inf")])][:4]
        raise RuntimeError("The framework has failed.")

    assert chat.respond(QUESTION, ask, format="ai-sdk").result().ending == "failed"

    assert outputs(chat) == [FINE, "[Infinity]"]


def test_a_request_that_is_wrong_for_another_reason_stays_refused(chat: Context) -> None:
    with chat.turn(QUESTION) as turn:
        turn.append(CALLS)

        with pytest.raises(InvalidRequest, match="role"):
            turn.append(result("a", FINE), {"role": "Robot", "parts": [TEXT]})

        assert outputs(chat) == []


@pytest.mark.parametrize(
    "output",
    [
        {"content": [TEXT], "id": 7},
        {"content": [], "meta": {"page": 1}},
        {"content": "Hi.", "isError": True},
        {"content": [{"type": "video"}]},
        {"content": ["Hi."], "isError": False},
    ],
)
def test_an_apps_own_data_is_not_taken_for_an_mcp_result(output: Any) -> None:
    assert json.loads(result_message(ToolCall("a", "t", {}), output)["content"]) == output


def test_an_mcp_result_may_have_only_its_content() -> None:
    assert result_message(ToolCall("a", "t", {}), {"content": [TEXT]})["content"] == "Hi."


class Order:
    pass


def failing() -> Iterator[str]:
    yield "Paying."
    raise ToolError("No funds.")


CANNOT = "[A value of the type Order cannot be shown.]"
LAZY: dict[str, tuple[Callable[[], Any], str]] = {
    "generator": (lambda: (number for number in range(2)), "[0,1]"),
    "file": (lambda: io.StringIO("One\nTwo"), "One\nTwo"),
    "inner": (
        lambda: {"ids": map(str, range(2)), "all": {1: 2}.values()},
        '{"ids":["0","1"],"all":[2]}',
    ),
    "object": (Order, f'"{CANNOT}"'),
    "field": (lambda: {"paid": True, "order": Order()}, f'{{"paid":true,"order":"{CANNOT}"}}'),
    "key": (lambda: {Order(): 1}, f"{{<{__name__}.Order object>: 1}}"),
    "error": (failing, "No funds."),
}


@pytest.mark.sampled
@pytest.mark.parametrize("kind", LAZY)
def test_a_result_is_read_or_refused_but_never_an_address(chat: Context, kind: str) -> None:
    make, text = LAZY[kind]

    assert by_run_tool(chat, make()) == "completed"

    assert outputs(chat)[1] == text


def test_an_async_tool_may_be_a_generator() -> None:
    async def rows() -> AsyncIterator[int]:
        yield 1
        yield 2

    assert asyncio.run(lazy_results.read_async(rows())) == [1, 2]
