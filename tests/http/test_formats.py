"""Messages of every SDK in, requests for every provider out, over HTTP."""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from context_node.http.schema import responses
from context_windows.formats import FORMATS
from support.nodes.in_process import node_api

WINDOW = "/v1/contexts/c1/context"
CALL = {"id": "a", "type": "function", "function": {"name": "f", "arguments": "{}"}}
CHAT: list[dict[str, Any]] = [
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": "Is it warm?"},
    {"role": "assistant", "content": None, "tool_calls": [CALL]},
    {"role": "tool", "tool_call_id": "a", "content": "21 degrees"},
]
TEXT = {"type": "text", "text": "Done."}
LISTS = {"openai-responses": "input", "gemini": "contents"}


@pytest.mark.sampled
@pytest.mark.parametrize("format", [each for each in FORMATS if each != "parts"])
async def test_w7_a_window_is_read_in_each_format(format: str, tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await api.call("POST", "/v1/contexts/c1/messages?create=true", {"messages": CHAT})
        plain = (await api.get(WINDOW)).json

        response = await api.get(f"{WINDOW}?format={format}")

    body = msgspec.json.decode(response.body, type=responses.FormattedWindow)
    assert (body.ends_with, body.waits_for) == ("user", [])
    added = ["a stand-in signature added"] if format == "gemini" else []
    assert [each.why for each in body.omitted] == added
    assert b"21 degrees" in response.body and b"Be brief." in response.body
    metadata = {name: value for name, value in plain.items() if name != "messages"}
    assert response.json.items() >= metadata.items()
    assert all("seq" not in each for each in response.json[LISTS.get(format, "messages")])


async def test_an_etag_belongs_to_one_format_and_model(tmp_path: Path) -> None:
    paths = [
        WINDOW,
        f"{WINDOW}?format=openai",
        f"{WINDOW}?format=openai&model=gpt-5.2",
        f"{WINDOW}?format=anthropic",
    ]
    async with node_api(tmp_path) as api:
        await api.call("POST", "/v1/contexts/c1/messages?create=true", {"messages": CHAT})
        tags = [(await api.get(path)).headers["ETag"] for path in paths]

        for index, path in enumerate(paths):
            statuses = [(await api.get(path, {"If-None-Match": tag})).status for tag in tags]
            assert statuses == [304 if other == index else 200 for other in range(len(paths))]
            everything = {"If-None-Match": ", ".join(f"W/{tag}" for tag in tags)}
            assert (await api.get(path, everything)).status == 304
            assert (await api.get(path)).headers["ETag"] == tags[index]

        await api.call("POST", "/v1/contexts/c1/messages", {"message": CHAT[1]})
        response = await api.get(paths[1], {"If-None-Match": tags[1]})
        assert (response.status, response.json["last_seq"]) == (200, 5)


@pytest.mark.sampled
@pytest.mark.parametrize("path", ["context", "messages", "tail", "export", "stream"])
async def test_an_unknown_format_is_refused_with_the_list_of_formats(
    path: str, tmp_path: Path
) -> None:
    async with node_api(tmp_path) as api:
        await api.call("POST", "/v1/contexts/c1/messages?create=true", {"messages": CHAT})

        response = await api.get(f"/v1/contexts/c1/{path}?format=chatml")

    assert (response.status, response.error, response.field) == (400, "invalid_request", "format")
    assert all(format in response.json["message"] for format in FORMATS)


EXAMPLES: dict[str, list[dict[str, Any]]] = {
    **msgspec.json.decode((Path(__file__).parents[1] / "formats/sdk_messages.json").read_bytes()),
    "openai": [
        {"role": "developer", "content": "Be brief."},
        {"role": "user", "content": "hi", "name": "ann"},
        {
            "role": "assistant",
            "content": "",
            "tool_calls": [
                {**CALL, "function": {"name": "f", "arguments": '{ "q": "x",  "n": 1.50 }'}}
            ],
            "function_call": None,
            "audio": None,
            "annotations": [],
            "reasoning_content": "It asks for x.",
        },
        CHAT[3],
        {"role": "assistant", "content": ""},
        {"role": "user", "content": "And now?", "id": "m6", "metadata": {"page": 3}},
    ],
    "anthropic": [
        {"role": "user", "content": [{"type": "text", "text": "hi"}]},
        {
            "role": "assistant",
            "content": [
                {"type": "thinking", "thinking": "Hm.", "signature": "EqQB"},
                {"type": "tool_use", "id": "a", "name": "f", "input": {"q": 1}},
            ],
        },
        {
            "role": "user",
            "content": [{"type": "tool_result", "tool_use_id": "a", "content": "21 degrees"}],
        },
        {"role": "assistant", "content": []},
    ],
}


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("format", EXAMPLES)
@pytest.mark.parametrize("is_named", [True, False])
async def test_w7_what_came_in_a_format_comes_back_equal(
    format: str, is_named: bool, tmp_path: Path
) -> None:
    """Also after a restart, and also if only the shape told the format."""
    messages = EXAMPLES[format]
    named = f"&format={format}" if is_named else ""
    paths = [
        f"/v1/contexts/c{number}/{page}?format={format}"
        for number in range(len(messages))
        for page in ("messages", "tail", "export")
    ]
    async with node_api(tmp_path) as api:
        for number, message in enumerate(messages):
            response = await api.call(
                "POST", f"/v1/contexts/c{number}/messages?create=true{named}", {"message": message}
            )
            assert response.status == 201, (message, response.json)
        before = [(await api.get(path)).body for path in paths]
    async with node_api(tmp_path) as api:
        assert [(await api.get(path)).body for path in paths] == before
    read = [msgspec.json.decode(body) for body in before]
    assert [page["messages"] for page in read[0::3]] == [[message] for message in messages]
    assert read[1::3] == read[0::3]
    assert read[2::3] == messages


async def test_a_part_without_a_type_is_refused_unless_it_is_one_of_gemini(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        path = "/v1/contexts/c1/messages?create=true"
        known, unknown = [
            await api.call("POST", path, {"message": {"role": "user", "parts": [part]}})
            for part in ({"text": "Hi"}, {"kind": "text"})
        ]
    assert known.status == 201
    assert (unknown.status, unknown.json["details"]["field"]) == (400, "message.parts[0].type")


async def test_w7_a_call_that_waited_for_an_approval_is_closed_inside_its_part(
    tmp_path: Path,
) -> None:
    asked = {"type": "tool-pay", "toolCallId": "p", "state": "approval-requested", "input": {}}
    messages = [
        {"id": "1", "role": "user", "parts": [{"type": "text", "text": "Pay."}]},
        {"id": "2", "role": "assistant", "parts": [{**asked, "approval": {"id": "a"}}]},
    ]
    async with node_api(tmp_path) as api:
        await api.call("POST", "/v1/contexts/c1/messages?create=true", {"messages": messages})
        waiting = (await api.get(f"{WINDOW}?format=ai-sdk")).json

        await api.call("POST", "/v1/contexts/c1/messages", {"message": {**messages[0], "id": "3"}})
        window = (await api.get(f"{WINDOW}?format=ai-sdk")).json

    assert (waiting["waits_for"], waiting["ends_with"]) == (["p"], "assistant")
    assert (window["waits_for"], window["ends_with"]) == ([], "user")
    assert [each["role"] for each in window["messages"]] == ["user", "assistant", "user"]
    (part,) = window["messages"][1]["parts"]
    assert (part["state"], bool(part["errorText"])) == ("output-error", True)


async def test_w7_a_waiting_call_is_answered_by_the_id_that_the_window_names(
    tmp_path: Path,
) -> None:
    """Also where the provider gets another id: the model used it before."""
    call = {"id": "f:0", "type": "function", "function": {"name": "f", "arguments": '{"q": 1}'}}
    asked = {"role": "assistant", "content": None, "tool_calls": [call]}
    answer = {"role": "tool", "tool_call_id": "f:0", "content": "42"}
    async with node_api(tmp_path) as api:
        path = "/v1/contexts/c1/messages?create=true"
        await api.call("POST", path, {"messages": [CHAT[1], asked, answer, CHAT[1], asked]})
        window = (await api.get(f"{WINDOW}?format=anthropic")).json
        assert window["waits_for"] != ["f:0"]
        assert window["waiting_calls"] == [{"id": "f:0", "name": "f", "input": {"q": 1}}]

        result = {**answer, "tool_call_id": window["waiting_calls"][0]["id"]}
        await api.call("POST", path, {"message": result})

        window = (await api.get(f"{WINDOW}?format=anthropic")).json
    assert (window["waits_for"], window["waiting_calls"]) == ([], [])


async def test_w7_a_window_leaves_out_blanks_and_history_keeps_them(tmp_path: Path) -> None:
    said = [CHAT[1], {"role": "assistant", "content": ""}, {"role": "user", "content": "Well?"}]
    async with node_api(tmp_path) as api:
        await api.call("POST", "/v1/contexts/c1/messages?create=true", {"messages": said})

        for format in ("openai", "anthropic"):
            window = (await api.get(f"{WINDOW}?format={format}")).json
            history = (await api.get(f"/v1/contexts/c1/messages?format={format}")).json

            assert "assistant" not in {each["role"] for each in window["messages"]}
            assert history["messages"] == said


async def test_w7_thinking_before_a_rewrite_is_left_out(tmp_path: Path) -> None:
    """Claude refuses thinking if anything before it has changed."""
    thinking = {"type": "thinking", "thinking": "Hm.", "signature": "EqQB"}
    turn = [
        {"role": "user", "content": "Go on.", "token_count": 400},
        {"role": "assistant", "content": [thinking, TEXT], "token_count": 400},
    ]
    async with node_api(tmp_path) as api:
        await api.call("PUT", "/v1/contexts/c1", {"token_budget": 2000})
        for message in turn:
            await api.call("POST", "/v1/contexts/c1/messages", {"message": message})
        path = f"{WINDOW}?format=anthropic"
        before = await api.get(path)
        summary = {"role": "user", "content": "We began."}
        response = await api.call(
            "POST", "/v1/contexts/c1/compact", {"covers": [1, 1], "replacement": [summary]}
        )
        assert response.status == 200, response.json
        after = await api.get(path)

    assert b"EqQB" in before.body and b"EqQB" not in after.body
    assert b"We began." in after.body and b"Done." in after.body


async def test_w7_thinking_stays_until_the_first_rewrite(tmp_path: Path) -> None:
    """Also if all messages came in one append, which begins the stable part of the window."""
    thinking = {"type": "thinking", "thinking": "Hm.", "signature": "EqQB"}
    said = [
        {"role": "user", "content": "Go on."},
        {"role": "assistant", "content": [thinking, TEXT]},
    ]
    async with node_api(tmp_path) as api:
        await api.call("POST", "/v1/contexts/c1/messages?create=true", {"messages": said})
        window = await api.get(f"{WINDOW}?format=anthropic")

    assert window.json["rewritten_version"] == 0
    assert window.json["stable_through_seq"] == 2
    assert b"EqQB" in window.body


async def test_w7_an_answer_loses_its_thinking_if_the_user_went_on_before_it_came(
    tmp_path: Path,
) -> None:
    """Claude refuses thinking behind a message that it had not seen."""
    thinking = {"type": "thinking", "thinking": "Hm.", "signature": "EqQB"}
    answer = {"role": "assistant", "content": [thinking, TEXT]}
    path = "/v1/contexts/c1/messages"
    async with node_api(tmp_path) as api:
        await api.call("POST", f"{path}?create=true", {"message": CHAT[1]})
        version = (await api.get(WINDOW)).json["version"]
        await api.call("POST", path, {"message": CHAT[1]})
        await api.call("POST", path, {"message": answer, "window_version": version})
        await api.call("POST", path, {"message": answer, "window_version": version + 2})
        window = (await api.get(f"{WINDOW}?format=anthropic")).body
        history = (await api.get(path)).json["messages"]

    assert window.count(b"EqQB") == 1
    assert [each.get("overtaken") for each in history] == [None, None, 2, None]


async def test_w7_an_answer_to_a_window_from_before_a_rewrite_loses_its_thinking(
    tmp_path: Path,
) -> None:
    thinking = {"type": "thinking", "thinking": "Hm.", "signature": "EqQB"}
    answers = [
        {"role": "assistant", "content": [{**thinking, "signature": f"EqQ{name}"}, TEXT]}
        for name in ("Old0", "New0")
    ]
    question = {"role": "user", "content": "Go on."}
    summary = {"covers": [1, 1], "replacement": [{"role": "user", "content": "We began."}]}
    async with node_api(tmp_path) as api:
        said = {"messages": [question, question]}
        await api.call("POST", "/v1/contexts/c1/messages?create=true", said)
        seen = (await api.get(WINDOW)).json["version"]
        rewritten = await api.call("POST", "/v1/contexts/c1/compact", summary)
        assert rewritten.json["version"] == seen + 1
        for answer, version in zip(answers, (seen, seen + 2), strict=True):
            body = {"messages": [question, answer], "window_version": version}
            assert (await api.call("POST", "/v1/contexts/c1/messages", body)).status == 201
        window = await api.get(f"{WINDOW}?format=anthropic")
        history = (await api.get("/v1/contexts/c1/messages")).json["messages"]

    assert b"EqQOld0" not in window.body and b"EqQNew0" in window.body
    assert [each.get("window_version") for each in history] == [None] * 3 + [seen, None, seen + 2]


async def test_w7_one_message_and_a_stream_are_read_in_a_format(tmp_path: Path) -> None:
    said = {**CHAT[2], "id": "m1"}
    async with node_api(tmp_path) as api:
        await api.call("POST", "/v1/contexts/c1/messages?create=true", {"messages": [said]})
        message = await api.get("/v1/contexts/c1/messages/by-id/m1?format=openai")
        path = f"{api.server.url}/v1/contexts/c1/stream?format=openai"
        async with api.session.ws_connect(path) as socket:
            frame = msgspec.json.decode(await socket.receive_str())
            other = msgspec.json.decode(await socket.receive_str())

    assert message.json == {"seq": 1, "messages": [said]}
    assert frame == {"event": "message", "seq": 1, "data": message.json}
    assert (other["event"], other["data"]["last_seq"]) == ("context", 1)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("item_id", "batch_size"), [("rs_1", 3), ("rs_0a1b2c3d-0000-4000-8000-0123456789ab", 1)]
)
async def test_reasoning_items_with_one_id_are_each_stored_once(
    tmp_path: Path, item_id: str, batch_size: int
) -> None:
    thought = {"type": "reasoning", "id": item_id, "summary": []}
    text = {"type": "output_text", "text": "Yes.", "annotations": []}
    said = {"type": "message", "id": "msg_1", "role": "assistant", "content": [text]}
    items = [{**thought, "encrypted_content": "YQ"}, {**thought, "encrypted_content": "Yg"}, said]
    async with node_api(tmp_path) as api:
        await api.call("POST", "/v1/contexts/c1/messages?create=true", {"message": CHAT[1]})
        for start in [*range(0, 3, batch_size)] * 2:
            body = {"messages": items[start : start + batch_size]}
            assert (await api.call("POST", "/v1/contexts/c1/messages", body)).status == 201
        window = (await api.get(f"{WINDOW}?format=openai-responses&model=grok-4.3")).json

    assert window["input"] == [CHAT[1], *items]


@pytest.mark.slow
async def test_a_realtime_item_with_its_sound_costs_and_sends_its_transcript(
    tmp_path: Path,
) -> None:
    sound = {"type": "input_audio", "audio": "AAEC" * 600_000, "transcript": "Is it warm?"}
    item = {"type": "message", "role": "user", "content": [sound]}
    async with node_api(tmp_path) as api:
        await api.call("POST", "/v1/contexts/c1/messages?create=true", {"message": item})
        window = (await api.get(f"{WINDOW}?format=openai")).json
        page = (await api.get("/v1/contexts/c1/messages?format=openai-responses")).json

    assert (window["messages"], page["messages"]) == ([CHAT[1]], [item])
    assert window["used_tokens"] < 20


async def test_a_message_in_any_format_may_give_its_time_but_none_in_the_future(
    tmp_path: Path,
) -> None:
    messages = [
        {**CHAT[1], "inserted_at": "2024-05-01T12:00:00+02:00"},
        {**CHAT[2], "inserted_at": "2024-05-03T00:00:00.5"},
        {"role": "user", "parts": [TEXT], "inserted_at": "2024-05-02T00:00:00Z"},
    ]
    path = "/v1/contexts/c1/messages"
    async with node_api(tmp_path) as api:
        await api.call("POST", f"{path}?create=true", {"messages": messages})
        imported = (await api.get("/v1/contexts/c1")).json
        await api.call(
            "POST", path, {"message": {**CHAT[1], "inserted_at": "9999-01-01T00:00:00Z"}}
        )
        refused = await api.call("POST", path, {"message": {**CHAT[1], "inserted_at": "today"}})
        times = [each["inserted_at"] for each in (await api.get(path)).json["messages"]]
        context = (await api.get("/v1/contexts/c1")).json
        window = await api.get(f"{WINDOW}?format=openai")

    old = ["2024-05-01T10:00:00.000Z", "2024-05-03T00:00:00.500Z", "2024-05-02T00:00:00.000Z"]
    assert times == [*old, context["updated_at"]] and imported["last_message_at"] == old[1]
    assert refused.status == 400 and b"inserted_at" not in window.body
