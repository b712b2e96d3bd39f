"""Faults that users report about windows of other products, as examples over HTTP."""

from pathlib import Path
from typing import Any

import pytest

from support.api.http_api import Api
from support.nodes.in_process import node_api

CONTEXT = "/v1/contexts/c1"


def text(role: str, tokens: int, words: str = "some words") -> dict[str, Any]:
    return {"role": role, "parts": [{"type": "text", "text": words}], "token_count": tokens}


def call(call_id: str, tokens: int) -> dict[str, Any]:
    part = {"type": "tool_call", "tool_call_id": call_id, "name": "run", "input": {}}
    return {"role": "assistant", "parts": [part], "token_count": tokens}


def result(call_id: str, tokens: int, output: str, **more: Any) -> dict[str, Any]:
    part = {"type": "tool_result", "tool_call_id": call_id, "output": output, **more}
    return {"role": "tool", "parts": [part], "token_count": tokens}


async def read_window(api: Api, *messages: dict[str, Any], budget: int = 1_000) -> dict[str, Any]:
    """The window after the messages were appended one by one."""
    await api.call("PUT", CONTEXT, {"token_budget": budget})
    for message in messages:
        response = await api.call("POST", f"{CONTEXT}/messages", {"message": message})
        assert response.status == 201, response.json
    window: dict[str, Any] = (await api.get(f"{CONTEXT}/context")).json
    return window


def outputs(window: dict[str, Any]) -> list[str]:
    return [
        part["output"]
        for message in window["messages"]
        for part in message["parts"]
        if part["type"] == "tool_result"
    ]


def seqs(window: dict[str, Any]) -> list[int | None]:
    return [message["seq"] for message in window["messages"]]


async def test_the_model_learns_the_newest_result(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        window = await read_window(
            api,
            text("user", 10),
            call("j1", 10),
            result("j1", 10, "pending"),
            text("assistant", 10, "It runs."),
            result("j1", 10, "done: o.csv"),
        )
        assert (seqs(window), outputs(window)) == ([1, 2, 5, 4], ["done: o.csv"])


async def test_a_running_result_stays_beside_the_next_one(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        window = await read_window(
            api,
            text("user", 10),
            call("j1", 10),
            result("j1", 10, "40 %", status="running"),
            text("assistant", 10, "It runs."),
            result("j1", 10, "done"),
        )
        assert (seqs(window), outputs(window)) == ([1, 2, 3, 4, 5], ["40 %", "done"])


@pytest.mark.sampled
@pytest.mark.parametrize("turns", [1, 20])
async def test_a_late_result_finds_its_call(tmp_path: Path, turns: int) -> None:
    """The call left the window long before its result arrives."""
    async with node_api(tmp_path) as api:
        window = await read_window(
            api,
            text("user", 50),
            call("c1", 50),
            *[text("user", 150), text("assistant", 200)] * turns,
            result("c1", 20, "approved"),
            budget=500,
        )
        assert outputs(window) == ["approved"]
        assert {2, 2 * turns + 3} <= set(seqs(window)), "the call and its result"
        assert not window["over_budget"]


async def test_a_result_without_a_call_is_in_the_history_only(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        window = await read_window(api, text("user", 10), result("c9", 10, "found"))
        assert seqs(window) == [1]
        assert (await api.get(CONTEXT)).json["last_seq"] == 2


async def test_an_answer_keeps_its_question(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        window = await read_window(api, text("user", 950), text("assistant", 100))
        assert (seqs(window), window["over_budget"]) == ([1, 2], True)
        assert window["over_budget_reason"] == "question"


@pytest.mark.slow
async def test_only_the_system_messages_at_the_beginning_always_stay(tmp_path: Path) -> None:
    note = text("system", 60, "It is 10:04")
    async with node_api(tmp_path) as api:
        window = await read_window(
            api,
            text("system", 100),
            *[text("user", 50), note, text("assistant", 50)] * 15,
        )
        assert seqs(window)[0] == 1 and not window["over_budget"]
        assert seqs(window)[1:5] == [2, None, 4, None], "the opening, without its system message"
        question, *newest = filter(None, seqs(window)[5:])
        assert question > 20
        assert newest == list(range(newest[0] or 0, 47)), "the newest turns"
        assert len(seqs(window)) >= 7


async def test_a_blank_message_is_not_in_the_window(tmp_path: Path) -> None:
    """Interrupted answers leave messages that every provider refuses."""
    interrupted = {
        "role": "assistant",
        "parts": [{"type": "step-start"}, {"type": "text", "text": ""}],
    }
    async with node_api(tmp_path) as api:
        window = await read_window(
            api,
            text("user", 10),
            {"role": "assistant", "content": ""},
            interrupted,
            text("user", 10),
        )
        assert seqs(window) == [1, 4]
        history = (await api.get(f"{CONTEXT}/messages")).json["messages"]
        assert history[2]["parts"] == interrupted["parts"]
        assert history[2]["token_count"] == 4


async def test_a_blank_result_says_so(tmp_path: Path) -> None:
    blank = {"role": "tool", "tool_call_id": "c1", "content": ""}
    async with node_api(tmp_path) as api:
        window = await read_window(api, text("user", 10), call("c1", 10), blank)
        assert outputs(window) == ["(no output)"]
        assert window["messages"][2]["token_count"] > 4
        history = (await api.get(f"{CONTEXT}/messages?from_seq=3")).json["messages"]
        assert history[0]["parts"][0]["output"] == ""


async def test_half_a_character_in_a_result_does_not_end_the_turn(tmp_path: Path) -> None:
    """Tools cut their output at a length, and JavaScript then sends half a surrogate pair."""
    body = (
        b'{"message":{"role":"tool","parts":[{"type":"tool_result","tool_call_id":"c1",'
        b'"output":"\\\\ud83d ok \\ud83d\\ude00 cut \\ud83d"}]}}'
    )
    async with node_api(tmp_path) as api:
        await read_window(api, text("user", 10), call("c1", 10))
        headers = {"Content-Type": "application/json"}
        response = await api.call("POST", f"{CONTEXT}/messages", data=body, headers=headers)
        assert (response.status, response.json["repaired"]) == (201, True)
        window = (await api.get(f"{CONTEXT}/context")).json
        assert outputs(window) == ["\\ud83d ok \U0001f600 cut \ufffd"]


async def test_pages_for_a_chat_screen_never_shift(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await read_window(api, *[text("user", 10)] * 10)

        async def page(query: str) -> tuple[list[int | None], int | None, int | None]:
            response = (await api.get(f"{CONTEXT}/messages?limit=4&{query}")).json
            return seqs(response), response["previous"], response["next"]

        newest = (await api.get(f"{CONTEXT}/tail?limit=4")).json
        assert (seqs(newest), newest["previous"], newest["next"]) == ([7, 8, 9, 10], 7, None)
        await api.call("POST", f"{CONTEXT}/messages", {"message": text("user", 10)})
        assert await page("before_seq=7") == ([3, 4, 5, 6], 3, 6)
        assert await page("before_seq=3") == ([1, 2], None, 2)
        assert await page("before_seq=1") == ([], None, None)
        assert await page("after_seq=10") == ([11], 11, None)
        assert await page("after_seq=11") == ([], None, None)
        assert await page("from_seq=4&direction=desc") == ([4, 3, 2, 1], None, 4)
        both = await api.get(f"{CONTEXT}/messages?before_seq=3&after_seq=1")
        assert (both.status, both.error) == (400, "invalid_request")


async def test_a_message_is_found_by_its_id(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await read_window(api, text("user", 10), {**text("user", 10), "id": "m/1 ä"})
        path = f"{CONTEXT}/messages/by-id"
        found = await api.get(f"{path}/m%2F1%20%C3%A4")
        assert (found.status, found.json["seq"], found.json["id"]) == (200, 2, "m/1 ä")
        assert (await api.get(f"{path}/m2")).error == "message_not_found"
        assert (await api.get(f"{path}/%ff")).status == 400
        other = {"message": {**text("user", 10, "other"), "id": "m/1 ä"}}
        response = await api.call("POST", f"{CONTEXT}/messages", other)
        assert (response.status, response.json["details"]["seq"]) == (409, 2)
