"""The newest message grows over HTTP, as apps with streaming and approvals save it."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from context_node.http.schema import responses
from support.api.http_api import Api
from support.nodes.in_process import node_api

PATH = "/v1/contexts/c1"
MESSAGES = f"{PATH}/messages"
SSE = {"Accept": "text/event-stream"}


async def saved(api: Api, *messages: dict[str, Any], **more: Any) -> dict[str, Any]:
    body = {"messages": list(messages), **more}
    response = await api.call("POST", f"{MESSAGES}?create=true", body)
    assert response.status == 201, response.body
    result: dict[str, Any] = response.json
    return result


def prepared(words: str, **more: Any) -> dict[str, Any]:
    return {"id": "m2", "role": "assistant", "content": words, "open": True, **more}


def question(number: int = 1) -> dict[str, Any]:
    return {"id": f"q{number}", "role": "user", "content": "Pay?"}


def payment(state: str, *texts: str, **more: Any) -> dict[str, Any]:
    """A message of `useChat` with a tool call in this state."""
    call = {"type": "tool-pay", "toolCallId": "a", "state": state, "input": {"euros": 5}, **more}
    parts = [{"type": "step-start"}, call, *[{"type": "text", "text": text} for text in texts]]
    return {"id": "m9", "role": "assistant", "parts": parts}


async def test_h1_an_answer_that_waited_for_an_approval_goes_on_under_its_id(
    tmp_path: Path,
) -> None:
    asked = payment("approval-requested", approval={"id": "p"})
    done = payment("output-available", "Paid.", output="ok")
    async with node_api(tmp_path) as api:
        await saved(api, question())
        first = await saved(api, asked)
        second = await saved(api, done)
        assert (first["seq"], second["seq"], second["version"]) == (2, 2, first["version"] + 1)
        page = (await api.get(f"{MESSAGES}?format=ai-sdk")).json["messages"]
        assert [each["id"] for each in page] == ["q1", "m9"] and page[1] == done
        window = (await api.get(f"{PATH}/context?format=ai-sdk")).json
        assert window["messages"][1]["parts"] == done["parts"]
        response = await api.call("POST", MESSAGES, {"message": asked})
        assert response.json["seq"] == 2, "a late retry of the first form"
        assert (await api.get(f"{MESSAGES}?format=ai-sdk")).json["messages"] == page

        other = payment("output-error", errorText="no")
        response = await api.call("POST", MESSAGES, {"message": other})
        assert (response.status, response.error) == (409, "idempotency_conflict")
        assert response.json["details"]["seq"] == 2


async def test_an_answer_goes_on_after_a_person_has_refused_its_call(tmp_path: Path) -> None:
    refused = payment("approval-responded", approval={"id": "p", "approved": False})
    said = payment("approval-responded", "Then not.", approval={"id": "p", "approved": False})
    async with node_api(tmp_path) as api:
        await saved(api, question())
        await saved(api, payment("approval-requested", approval={"id": "p"}))
        assert (await saved(api, refused))["seq"] == 2
        assert (await api.get(f"{PATH}/context?format=openai")).json["waits_for"] == []
        assert (await saved(api, said))["seq"] == 2
        await saved(api, question(2))
        window = (await api.get(f"{PATH}/context")).json
        assert [each["seq"] for each in window["messages"]] == [1, 2, 3], "there is no marker"


async def test_reads_have_the_present_form_with_its_revision(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await saved(api, question())
        for words in ("Par", "Paris", "Paris is"):
            await saved(api, prepared(words))
        found = (await api.get(f"{MESSAGES}/by-id/m2")).json
        message = msgspec.convert(found, responses.Message)
        assert (message.seq, message.revision, message.parts[0]["text"]) == (2, 2, "Paris is")
        for path in (MESSAGES, f"{PATH}/tail", f"{PATH}/context"):
            assert (await api.get(path)).json["messages"][-1] == found
        assert msgspec.json.decode((await api.get(f"{PATH}/export")).body.splitlines()[1]) == found
    async with node_api(tmp_path) as api:
        assert (await api.get(f"{MESSAGES}/by-id/m2")).json == found
        await saved(api, prepared("Paris is warm.", open=False))
        response = await api.call("POST", MESSAGES, {"message": prepared("Paris is cold.")})
        assert (response.status, response.json["details"]["seq"]) == (409, 2)


async def test_a_message_that_was_read_can_be_saved_again(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await saved(api, prepared("Par"))
        await saved(api, prepared("Paris"))
        message = (await api.get(f"{MESSAGES}/by-id/m2")).json
        message["parts"][0]["text"] = "Paris is"
        assert (await saved(api, message))["seq"] == 1
        assert (await api.get(f"{MESSAGES}/by-id/m2")).json["revision"] == 2


async def test_an_open_message_needs_an_id(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        message = {"role": "assistant", "content": "Par", "open": True}
        response = await api.call("POST", f"{MESSAGES}?create=true", {"message": message})
        assert (response.status, response.json["details"]["field"]) == (400, "message.open")


async def test_a_follower_gets_each_form_and_a_late_one_the_last(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await saved(api, question())
        await saved(api, prepared("Par"))
        async with api.session.ws_connect(f"{api.server.url}{PATH}/stream?cursor=1") as socket:

            async def text() -> tuple[int, int, str]:
                frame = msgspec.json.decode(await socket.receive_str())
                while frame["event"] != "message":
                    frame = msgspec.json.decode(await socket.receive_str())
                data = frame["data"]
                return frame["seq"], data.get("revision", 0), data["parts"][0]["text"]

            assert await text() == (2, 0, "Par")
            await saved(api, prepared("Paris"))
            assert await text() == (2, 1, "Paris")
        await saved(api, prepared("Paris is warm.", open=False), question(3))
    async with node_api(tmp_path) as api:
        # The client has seen message 2, but not its last form.
        headers = {**SSE, "Last-Event-ID": "2"}
        async with api.session.get(f"{api.server.url}{PATH}/stream", headers=headers) as response:
            seen = [await response.content.readuntil(b"\n\n") for _ in range(3)]
        assert b"Paris is warm." in seen[1] and seen[2].startswith(b"id: 3\n")


async def test_a_message_with_preliminary_output_goes_on(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await saved(api, question())
        await saved(api, payment("output-available", output="40 %", preliminary=True))
        done = payment("output-available", "Paid.", output="ok")
        response = await saved(api, done)
        assert response["seq"] == 2
        assert (await api.get(f"{MESSAGES}?format=ai-sdk")).json["messages"][1] == done


def step(call_id: str, state: str, signature: str = "") -> list[dict[str, Any]]:
    """A call of `useChat` behind signed thinking."""
    signed = {"anthropic": {"signature": signature}}
    thinking = {"type": "reasoning", "text": "Hm.", "providerMetadata": signed}
    call = {"type": "tool-pay", "toolCallId": call_id, "state": state, "input": {}, "output": "ok"}
    return [thinking, call] if signature else [call]


async def test_w7_an_answer_keeps_only_the_thinking_from_after_a_rewrite(tmp_path: Path) -> None:
    """Also if a page sends thinking again that the server has left out."""
    async with node_api(tmp_path) as api:

        async def go_on(*steps: list[dict[str, Any]], **more: Any) -> tuple[int, list[str]]:
            """The next version, and the signatures in its window."""
            parts = [part for step in steps for part in step]
            message = {"id": "m9", "role": "assistant", "parts": parts, "token_count": 600}
            await saved(api, message, **more)
            query = "format=ai-sdk&model=claude-opus-5-5"
            window = (await api.get(f"{PATH}/context?{query}")).json
            sent = [part.get("providerMetadata") for part in window["messages"][-1]["parts"]]
            return window["version"], [each["anthropic"]["signature"] for each in sent if each]

        await api.call("PUT", PATH, {"token_budget": 1_000})
        await saved(api, {**question(1), "token_count": 600})
        seen = (await saved(api, question(2)))["version"]
        asked = step("a", "approval-requested", "SigA")
        version, signatures = await go_on(asked, window_version=seen)
        assert signatures == [], "the first question was evicted"
        version, signatures = await go_on(step("a", "approval-responded", "SigA"))
        assert signatures == []
        done, asked = step("a", "output-available"), step("b", "approval-requested", "SigB")
        assert (await go_on(done, asked, window_version=version))[1] == ["SigB"]
        done, asked = step("a", "output-available", "SigA"), step("b", "input-available", "SigB")
        assert (await go_on(done, asked))[1] == ["SigB"]
        history = (await api.get(MESSAGES)).json["messages"]
        assert (history[-1]["overtaken"], history[-1]["window_version"]) == (2, version)


def steps(outputs: list[str], **more: Any) -> dict[str, Any]:
    """A growing answer of `useChat` with one tool call in each step."""
    call = {"type": "tool-look", "state": "output-available", "input": {}}
    calls = [{**call, "toolCallId": f"c{at}", "output": each} for at, each in enumerate(outputs)]
    parts = [part for each in calls for part in ({"type": "step-start"}, each)]
    return {"id": "m9", "role": "assistant", "parts": parts, "open": True, **more}


@pytest.mark.slow
async def test_an_answer_that_fills_the_window_loses_its_oldest_steps_only_now_and_then(
    tmp_path: Path,
) -> None:
    outputs = [f"Day {day}. " + "The sun shines over the town. " * 25 for day in range(24)]
    async with node_api(tmp_path) as api:
        await api.call("PUT", PATH, {"model": "gpt-4o", "token_budget": 2_000})
        await saved(api, question())
        starts = []
        for count in range(1, len(outputs) + 1):
            await saved(api, steps(outputs[:count], open=count < len(outputs)))
            window = (await api.get(f"{PATH}/context")).json
            shown = [part["output"] for part in window["messages"][-1]["parts"][1::2]]
            assert shown == outputs[count - len(shown) : count], "the newest steps, all whole"
            assert window["used_tokens"] <= 2_000
            starts.append(count - len(shown))
        assert 2 < len(set(starts)) <= 4, starts

        await saved(api, question(2))
        past = (await api.get(f"{PATH}/context?at_version={window['version']}")).json
        assert past["messages"] == window["messages"]


async def test_a_huge_result_is_cut_once_and_the_answer_says_that_it_lacks_steps(
    tmp_path: Path,
) -> None:
    outputs = ["It rains. " * 560, "It is warm. " * 2_000, "It snows."]
    async with node_api(tmp_path) as api:
        await api.call("PUT", PATH, {"model": "gpt-4o", "token_budget": 2_000})
        await saved(api, question())
        await saved(api, steps(outputs[:2]))
        before = (await api.get(f"{PATH}/context")).json
        await saved(api, steps(outputs))
        after = (await api.get(f"{PATH}/context?explain=true")).json
        assert "omitted ...]" in before["messages"][-1]["parts"][-1]["output"]
        assert after["messages"][-1]["parts"][:-2] == before["messages"][-1]["parts"]
        assert after["rewritten_version"] == before["rewritten_version"]
        assert after["explanation"][-1]["state"] == "partial"
