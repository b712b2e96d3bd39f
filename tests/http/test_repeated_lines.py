"""With `compress`, a message leaves out the lines that an earlier one in the window has."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from context_node import tokens
from context_node.messages.repeated_lines import EarlierLines, without_spans
from support.nodes.http_api import Api, http_api

CHAT = "/v1/contexts/c"
LINES = [f"    total_{number} = add(total_{number - 1}, price)" for number in range(30)]
FIRST, SECOND = "\n".join(["cat a.py", *LINES]), "\n".join(["again", *LINES, "exit 0"])
MARKER = re.compile(r"(.*)\n\[\.\.\. the same (\d+) lines as between these two above \.\.\.\]\n")


async def append(api: Api, *messages: Any) -> None:
    assert (await api.call("POST", f"{CHAT}/messages", {"messages": messages})).status == 201


async def output(api: Api, name: str, text: str) -> None:
    call = {"id": name, "type": "function", "function": {"name": "run", "arguments": "{}"}}
    await append(api, {"role": "assistant", "tool_calls": [call]})
    await append(api, {"role": "tool", "tool_call_id": name, "content": text})


@asynccontextmanager
async def run() -> AsyncIterator[Api]:
    """Message 5 repeats message 3."""
    async with http_api() as api:
        policy = {"strategy": "last_n", "config": {"compress": "json"}}
        await api.call("PUT", CHAT, {"model": "gpt-5.2", "token_budget": 1_500, "policy": policy})
        await append(api, {"role": "user", "content": "Look at it."})
        await output(api, "a", FIRST)
        await output(api, "b", SECOND)
        yield api


async def contents(api: Api, query: str = "") -> list[str]:
    window = (await api.get(f"{CHAT}/context?format=openai{query}")).json
    assert window["used_tokens"] <= window["token_budget"]
    return [each.get("content") or "" for each in window["messages"]]


async def test_the_window_has_the_lines_once_and_the_history_twice() -> None:
    async with run() as api:
        window = await contents(api)
        last = (await api.get(f"{CHAT}/context")).json["messages"][-1]
        history = (await api.get(f"{CHAT}/messages?format=openai")).json["messages"]

        marker = "[... the same 28 lines as between these two above ...]"
        assert window[2::2] == [FIRST, f"again\n{LINES[0]}\n{marker}\n{LINES[-1]}\nexit 0"]
        assert last["token_count"] == 4 + sum(
            tokens.count_parts("o200k_base", last["parts"], "gpt-5.2")
        )
        assert history[-1]["content"] == SECOND
        assert await contents(api, "&at_version=5") == window


@pytest.mark.parametrize(
    "change",
    [
        ("DELETE", "/messages/3", None),
        ("PUT", "/messages/3/hidden", None),
        ("POST", "/compact", {"covers": [2, 3], "replacement": []}),
        ("PUT", "", {"token_budget": 400}),
        ("PUT", "", {"model": "claude-opus-4-7", "token_budget": 5_000}),
    ],
    ids=str,
)
async def test_the_lines_return_when_the_first_copy_leaves_or_costs_change(change: Any) -> None:
    async with run() as api:
        method, path, body = change
        assert (await api.call(method, CHAT + path, body)).status == 200

        window = await contents(api)

        assert window[-1].startswith(SECOND[:150]) and not MARKER.search(str(window[-1]))


async def test_no_marker_is_without_its_lines_in_a_long_run_or_a_smaller_read() -> None:
    async with run() as api:
        marked = 0
        for number in range(25):
            await output(api, f"c{number}", f"{number}\n{SECOND}")
            for query in ("", "&budget_tokens=700"):
                window = await contents(api, query)
                for at in [at for at, text in enumerate(window) if MARKER.search(text)]:
                    marked += 1
                    assert "\n".join(LINES) in "".join(window[:at])
        assert marked > 20


@pytest.mark.parametrize(
    ("name", "text"), [("a", "gone"), ("a", SECOND), ("b", FIRST)], ids=range(3)
)
async def test_a_second_result_of_a_call_leaves_no_marker_alone(name: str, text: str) -> None:
    async with run() as api:
        await append(api, {"role": "tool", "tool_call_id": name, "content": text})

        window = await contents(api)

        assert not MARKER.search("".join(window)) and "\n".join(LINES) in window[-1]


def test_the_lines_around_a_marker_name_only_one_passage() -> None:
    one, other = (["<output>", *half, "</output>"] for half in (LINES[:15], LINES[15:]))

    spans, _ = EarlierLines({1: "\n".join(one), 2: "\n".join(other)}).find("\n".join(one))

    assert spans == ((2, 16),)


TEXTS = st.lists(st.sampled_from(["", "a" * 60, "b" * 60, "c" * 60]), max_size=40).map("\n".join)


@given(earlier=TEXTS, text=TEXTS)
def test_what_is_left_out_stands_between_the_same_lines_in_the_earlier_text(
    earlier: str, text: str
) -> None:
    spans, seqs = EarlierLines({7: earlier}).find(text)

    assert seqs == (7,) * bool(spans)
    for start, stop in spans:
        assert "\n".join(text.split("\n")[start - 1 : stop + 1]) in earlier
    assert len(without_spans(text, spans)) <= len(text)
