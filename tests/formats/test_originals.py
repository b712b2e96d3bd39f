"""What came in a format goes back in it unchanged, and every change is in `omitted`."""

import json
from typing import Any

import pytest

from context_node.service.answers.content.messages import Stored, answer_text, as_new
from context_node.service.answers.content.responses import judge
from context_node.state.messages.histories import write_history
from context_windows.formats import FormatError, write_window
from formats.replays.chat import Chat, Policy, prepare_messages
from support.contexts.rendered_windows import window_as
from support.formats.stored_messages import stored
from support.media import mp3

Json = dict[str, Any]

LISTS = {"openai-responses": "input", "gemini": "contents"}
ASKED = {"role": "user", "content": "Is it warm?"}
NEW = {"next_year": {"a": 1}}
CACHED = {"cache_control": {"type": "ephemeral"}}
SPELLED = '{"path": "a.txt",  "ratio": 1.0, "unit": null}'


def text(words: str, **more: Any) -> Json:
    return {"type": "text", "text": words, **more}


def call(call_id: Any, arguments: str = "{}", **more: Any) -> Json:
    return {
        "id": call_id,
        "type": "function",
        "function": {"name": "f", "arguments": arguments},
        **more,
    }


def calls(*each: Json, **more: Any) -> Json:
    return {"role": "assistant", "content": None, "tool_calls": list(each), **more}


def result(call_id: str, content: Any = "21") -> Json:
    return {"role": "tool", "tool_call_id": call_id, "content": content}


def window(
    messages: list[Json], format: str, model: str | None, came_in: str | None = None
) -> Json:
    """The window of a context that got these messages."""
    chat = Chat(100_000, Policy())
    for message in messages:
        chat.say_prepared(prepare_messages([message], came_in))
    body: Json = json.loads(window_as(chat.window_bytes(), format, model, has_marks=False))
    return body


def reasons(body: Json) -> list[tuple[int | None, str]]:
    return [(entry["seq"], entry["why"]) for entry in body["omitted"]]


DETAILS = [{"type": "reasoning.encrypted", "id": "rs_1", "format": "openai-v1", "data": "c2ln"}]
SIGNED = {"extra_content": {"google": {"thought_signature": "c2ln"}}}
SEARCH = {"type": "server_tool_use", "id": "srvtoolu_1", "name": "web_search", "input": {}}
FOUND = {"type": "web_search_tool_result", "tool_use_id": "srvtoolu_1", "content": []}
USE = {"type": "tool_use", "id": "a", "name": "f", "input": {"x": None}}
OPTIONS = {"providerOptions": {"anthropic": {"cacheControl": {"type": "ephemeral"}}}}
OF_SDK = {"toolCallId": "a", "toolName": "f"}

CONVERSATIONS: dict[str, tuple[str, str, list[Json]]] = {
    "names, lists and spelling": (
        "openai",
        "gpt-5.5",
        [
            {"role": "developer", "content": [text("Be brief.")]},
            {
                "role": "user",
                "name": "Ada",
                "content": [text("Hi", **NEW), {"type": "scent", "n": 1}],
            },
            {"role": "assistant", "name": "Bob", "content": "Let me see.", **NEW},
            calls(call("a", SPELLED, **NEW), call("b", '{"city": "Troms\\u00f8"}'), content=""),
            result("b", [text("1"), text("2")]),
            {**result("a"), "name": "f"},
        ],
    ),
    "a gateway": (
        "openai",
        "anthropic/claude-opus-5-5",
        [
            {"role": "user", "content": [text("Hi", **CACHED)]},
            calls(call("a"), reasoning="Hm.", reasoning_details=DETAILS),
            result("a", [text("21", **CACHED)]),
        ],
    ),
    "Google's signatures": (
        "openai",
        "gemini-3.8-flash",
        [
            ASKED,
            calls(call("a", **SIGNED), **SIGNED),
            result("a"),
        ],
    ),
    "reasoning under its own name": (
        "openai",
        "deepseek-v4-pro",
        [
            ASKED,
            {"role": "assistant", "content": "Yes.", "reasoning": "Hm."},
            ASKED,
            {"role": "assistant", "content": "Yes.", "reasoning_content": "Hm."},
        ],
    ),
    "Mistral's thinking": (
        "openai",
        "magistral-medium-latest",
        [
            ASKED,
            {
                "role": "assistant",
                "content": [{"type": "thinking", "thinking": [text("Hm.")]}, text("Yes.")],
            },
        ],
    ),
    "calls of other types": (
        "openai",
        "gpt-5.5",
        [
            ASKED,
            calls(call("a", type="builtin_function"), {"id": "b", "type": "x", "x": {"y": 1}}),
            result("a"),
            result("b"),
        ],
    ),
    "items": (
        "openai-responses",
        "gpt-5.5",
        [
            {"role": "user", "content": [{"type": "input_text", "text": "Hi", **NEW}]},
            {"type": "additional_tools", "role": "developer", "tools": []},
            {"type": "reasoning", "id": "rs_1", "summary": []},
            {
                "type": "tool_search_call",
                "id": "ts_1",
                "call_id": None,
                "execution": "server",
                "arguments": {},
            },
            {
                "type": "tool_search_output",
                "id": "to_1",
                "call_id": None,
                "execution": "server",
                "tools": [{"name": "f", "parameters": {"default": None}}],
            },
            {
                "type": "message",
                "id": "msg_1",
                "role": "assistant",
                "status": "completed",
                "content": [{"type": "output_text", "text": "So.", "annotations": [{"url": "u"}]}],
            },
            {
                "type": "function_call",
                "id": "fc_1",
                "call_id": "a",
                "name": "f",
                "namespace": "files",
                "arguments": SPELLED,
            },
            {
                "type": "function_call_output",
                "call_id": "a",
                "output": [{"type": "input_text", "text": "21"}],
                **NEW,
            },
        ],
    ),
    "blocks": (
        "anthropic",
        "claude-opus-5-5",
        [
            ASKED,
            {"role": "user", "content": [text("Well?", **CACHED, **NEW)]},
            {"role": "assistant", "content": [{**USE, **NEW}, text("Wait.")]},
            {
                "role": "user",
                "content": [
                    {
                        "type": "tool_result",
                        "tool_use_id": "a",
                        "content": [text("21", **NEW)],
                        **CACHED,
                    },
                    text("Go on."),
                ],
            },
            {"role": "assistant", "content": "Yes."},
        ],
    ),
    "a search that waits": (
        "anthropic",
        "claude-opus-5-5",
        [
            ASKED,
            {"role": "assistant", "content": [text("I search."), SEARCH]},
        ],
    ),
    "a search that went on": (
        "anthropic",
        "claude-opus-5-5",
        [
            ASKED,
            {"role": "assistant", "content": [SEARCH]},
            {"role": "assistant", "content": [FOUND, text("Yes.")]},
            ASKED,
        ],
    ),
    "contents": (
        "gemini",
        "gemini-3.8-flash",
        [
            {
                "role": "user",
                "parts": [
                    {"text": "Hi", **NEW},
                    {
                        "file_data": {"file_uri": "https://a.example/v", "mime_type": "video/mp4"},
                        "videoMetadata": {"fps": 2},
                    },
                ],
            },
            {
                "role": "model",
                "parts": [
                    {"text": "Hm.", "thought": True},
                    {"functionCall": {"name": "a.b"}, "thought_signature": "c2ln"},
                ],
            },
            {
                "role": "user",
                "parts": [{"functionResponse": {"name": "a.b", "response": {"x": None}, **NEW}}],
            },
            {
                "role": "model",
                "parts": [{"text": "Yes."}, {"text": "", "thoughtSignature": "c2ln"}],
            },
        ],
    ),
    "model messages": (
        "ai-sdk-model",
        "claude-opus-5-5",
        [
            {**ASKED, **OPTIONS},
            {
                "role": "assistant",
                "content": [{"type": "tool-call", **OF_SDK, "input": {}, **NEW}, {"type": "scent"}],
            },
            {
                "role": "tool",
                "content": [
                    {
                        "type": "tool-result",
                        **OF_SDK,
                        "output": {"type": "text", "value": "21"},
                        **OPTIONS,
                    }
                ],
                **OPTIONS,
            },
        ],
    ),
    "UI messages": (
        "ai-sdk",
        "gpt-5.5",
        [
            {"id": "1", "role": "user", "parts": [text("Hi", **NEW)], **NEW},
            {
                "id": "2",
                "role": "assistant",
                "parts": [{"type": "step-start"}, {"type": "scent"}, text("Yes.")],
            },
        ],
    ),
    "LangChain's blocks": (
        "langchain",
        "claude-opus-5-5",
        [
            {
                "type": "human",
                "data": {
                    "type": "human",
                    "name": "Ada",
                    "content": [text("Hi", **CACHED), text("Well?")],
                },
            },
            {
                "type": "ai",
                "data": {
                    "type": "ai",
                    "content": [text("So."), USE],
                    "additional_kwargs": NEW,
                    "tool_calls": [
                        {"name": "f", "args": USE["input"], "id": "a", "type": "tool_call"}
                    ],
                },
            },
            {
                "type": "tool",
                "data": {
                    "type": "tool",
                    "content": [text("21", **CACHED)],
                    "tool_call_id": "a",
                    "artifact": [1],
                },
            },
        ],
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CONVERSATIONS)
@pytest.mark.parametrize("says_format", [True, False])
def test_messages_go_back_as_they_came(name: str, says_format: bool) -> None:
    format, model, messages = CONVERSATIONS[name]

    body = window(messages, format, model, format if says_format else None)

    assert (body[LISTS.get(format, "messages")], body["omitted"]) == (messages, [])
    assert write_history(stored(messages, format), format) == messages


def test_members_for_the_store_and_nulls_of_answers_are_not_sent() -> None:
    more = {"id": "m", "metadata": {"a": 1}, "pinned": True, "token_count": 9}
    nulls = {"refusal": None, "tool_calls": None, "annotations": []}
    blank = {"function_call": {"name": "", "arguments": ""}}
    answer = {"role": "assistant", "content": "Yes."}

    body = window([ASKED, {**answer, **more, **nulls, **blank}], "openai", "gpt-5.5")

    assert (body["messages"], body["omitted"]) == ([ASKED, answer], [])


def test_the_repetitions_of_openais_stream_helper_are_removed() -> None:
    joined = [{**DETAILS[0], "id": "rs_1" * 3, "format": "openai-v1" * 3}]
    answer = {"role": "assistant" * 3, "content": "Yes.", "reasoning_details": joined}

    body = window([ASKED, answer], "openai", "openai/gpt-5.5")

    assert body["messages"][1] == {**answer, "role": "assistant", "reasoning_details": DETAILS}
    assert reasons(body) == [(2, "repetitions of a stream helper removed")]


@pytest.mark.parametrize("blank", ["", None])
def test_calls_without_ids_get_ids_and_their_results_in_order(blank: str | None) -> None:
    said = [
        ASKED,
        calls(call(blank, '{"n":1}'), call(blank, '{"n":2}')),
        result("", "1"),
        result("", "2"),
    ]

    body = window(said, "openai", "gemini-3.8-flash")

    _, answer, *results = body["messages"]
    ids = [each["id"] for each in answer["tool_calls"]]
    assert all(ids) and len(set(ids)) == 2
    assert results == [result(ids[0], "1"), result(ids[1], "2")]
    renamed = {(seq, "call id changed") for seq in (2, 3, 4)}
    assert set(reasons(body)) == {*renamed, (2, "a stand-in signature added")}


def test_a_renamed_call_keeps_the_rest() -> None:
    said = [ASKED, calls(call("call_1", SPELLED, **NEW)), result("call_1")]

    (sent,) = window(said, "openai", "mistral-large-latest")["messages"][1]["tool_calls"]

    assert len(sent["id"]) == 9 and sent == call(sent["id"], SPELLED, **NEW)


def test_another_model_gets_no_unknown_fields_but_the_speakers_name() -> None:
    answer = {"role": "assistant", "content": "Yes.", "name": "Bob"}
    written = {**SIGNED, "reasoning_details": DETAILS, "metadata": {"model": "gemini-3.8-flash"}}

    body = window([ASKED, answer | written], "openai", "gpt-5.5")

    assert body["messages"][1] == answer
    assert reasons(body) == [
        (2, "fields left out: extra_content"),
        (2, "reasoning that the model does not take"),
    ]


@pytest.mark.parametrize(
    "format", ["anthropic", "gemini", "openai-responses", "ai-sdk", "langchain", "bedrock"]
)
def test_what_another_format_cannot_hold_is_named(format: str) -> None:
    said = [{**ASKED, "name": "Ada"}, calls(call("a", **NEW)), result("a")]

    found = reasons(window(said, format, None))

    assert {(1, "fields left out: name"), (2, "fields left out: next_year")} <= set(found)


def test_what_the_window_adds_moves_and_drops_is_named() -> None:
    said = [
        {"role": "assistant", "content": "Hello."},
        {"role": "user", "content": [text(" "), text("Hi")]},
        {"role": "system", "content": "It is 10:04."},
        {"role": "assistant", "content": ""},
        {"role": "assistant", "content": [USE]},
        ASKED,
    ]

    assert set(reasons(window(said, "anthropic", "claude-opus-4-5"))) == {
        (1, "[start] added before it"),
        (2, "blank text"),
        (3, "system text sent as a user's"),
        (4, "a blank message, or a result without its call"),
        (5, "a marker for a missing result added"),
    }


def test_claude_gets_the_marks_of_the_system_prompt_and_the_newest_three() -> None:
    roles = ["system", "user", "assistant", "user", "assistant", "user"]
    said = [{"role": role, "content": [text("Hi", **CACHED)]} for role in roles]

    body = window(said, "anthropic", "claude-opus-5-5")

    assert body["system"] == said[0]["content"] and body["messages"][2:] == said[3:]
    assert [each["content"] for each in body["messages"][:2]] == [[text("Hi")]] * 2
    assert sorted(reasons(body)) == [(seq, "cache_control beyond 4") for seq in (2, 3)]


def test_a_turn_has_no_answer_while_a_search_waits() -> None:
    paused = {"role": "assistant", "parts": [text("I search. "), SEARCH]}
    rest = {"role": "assistant", "parts": [FOUND, text("Yes.")]}

    assert judge([as_new({**paused, "metadata": {}})], (), ()).ending is None
    bodies = [json.dumps({"seq": 1, "metadata": {}} | each).encode() for each in (paused, rest)]
    assert answer_text(map(Stored.decode, bodies)) == "I search. Yes."


def test_a_search_that_the_user_interrupts_is_left_out() -> None:
    said = [ASKED, {"role": "assistant", "content": [text("I search."), SEARCH]}, ASKED]

    body = window(said, "anthropic", "claude-opus-5-5")

    assert body["messages"][1]["content"] == [text("I search.")]
    assert reasons(body) == [(2, "half of a call that Anthropic made itself")]


def test_parts_that_compaction_leaves_stay_as_they_came() -> None:
    long = json.dumps({"text": "x" * 300}, indent=1)
    answer = calls(
        call("a"), call("b", long, **NEW), call("c", SPELLED), reasoning="Hm.", name="Bob"
    )
    messages = stored([ASKED, answer, result("b"), result("c")])
    _, _, shortened, last = messages[1]["parts"]
    messages[1]["parts"] = [{**shortened, "input": {"text": "short"}}, last]

    sent = write_window(messages, "openai", "gpt-5.5").body["messages"][1]

    assert sent == calls(call("b", '{"text": "short"}', **NEW), call("c", SPELLED), name="Bob")


def test_a_cleared_result_does_not_come_back_from_its_source() -> None:
    answer = {"name": "f", "response": {"text": "long"}}
    said = [
        {"role": "model", "parts": [{"functionCall": {"name": "f"}}] * 2},
        {"role": "user", "parts": [{"function_response": answer}, {"functionResponse": answer}]},
    ]
    messages = stored(said)
    messages[1]["parts"] = [{**part, "output": "cleared"} for part in messages[1]["parts"]]

    body = json.dumps(write_window(messages, "gemini").body)

    assert "long" not in body and body.count("cleared") == 2


WORDS = "word " * 500


@pytest.mark.parametrize(
    ("plain", "more"),
    [
        (ASKED, {**ASKED, "name": WORDS}),
        (ASKED, {"role": "user", "content": [text("Is it warm?", note=WORDS)]}),
        (
            calls(call("a", '{"a":"' + "é" * 500 + '"}')),
            calls(call("a", json.dumps({"a": "é" * 500}))),
        ),
        (calls(call("a")), calls(call("a"), reasoning_details=[{"type": "x", "text": WORDS}])),
        (
            calls(call("a")),
            calls(call("a"), reasoning_details=[{**DETAILS[0], "data": "c2ln" * 999}]),
        ),
    ],
)
def test_what_goes_back_is_counted(plain: Json, more: Json) -> None:
    before, after = prepare_messages([plain, more])

    assert after.tokens >= before.tokens + 400


def test_the_event_of_an_adk_session_is_neither_sent_nor_counted() -> None:
    content = {"role": "user", "parts": [{"text": "Hi"}]}
    event = {**content, "adk_event": {"author": WORDS}, "adk_state": {"a": WORDS}}

    body = window([event], "gemini", None)

    assert (body["contents"], body["omitted"]) == ([content], [])
    assert body["used_tokens"] == window([content], "gemini", None)["used_tokens"]


def test_the_apps_ids_are_not_sent_as_ids_of_items() -> None:
    asked = {"role": "user", "content": [{"type": "input_text", "text": "Hi"}]}
    called = {"type": "function_call", "id": "fc_1", "call_id": "a", "name": "f", "arguments": "{}"}
    output = {"type": "function_call_output", "call_id": "a", "output": "21"}

    body = window([{**asked, "id": "1"}, called, {**output, "id": "2"}], "openai-responses", None)

    assert (body["input"], body["omitted"]) == ([asked, called, output], [])


def test_googles_signature_passes_between_its_two_formats() -> None:
    chat = [ASKED, calls(call("a", **SIGNED), call("b")), result("a"), result("b")]
    native = window(chat, "gemini", "gemini-3.8-flash")
    assert native["contents"][1]["parts"][0]["thoughtSignature"] == "c2ln"
    assert not native["omitted"]
    again = window(native["contents"], "openai", "gemini-3.8-flash")
    assert again["messages"][:2] == chat[:2] and not again["omitted"]
    assert window(chat, "openai", "chat-prod")["messages"] == chat  # An alias may be Gemini.
    for format in ("openai", "openai-responses", "anthropic", "bedrock"):
        assert (2, "a signature left out") in reasons(window(native["contents"], format, None))


def test_gemini_gets_a_stand_in_for_a_chat_call_without_a_signature() -> None:
    chat = [ASKED, calls(call("a"), call("b")), result("a"), result("b")]
    body = window(chat, "openai", "gemini-3.8-flash")
    first, second = body["messages"][1]["tool_calls"]
    assert first["extra_content"]["google"]["thought_signature"].startswith("skip_")
    assert second == call("b") and reasons(body) == [(2, "a stand-in signature added")]
    assert window(chat, "openai", "gemini-2.5-pro")["messages"] == chat


def test_the_cache_marks_of_tools_count_against_the_limit() -> None:
    point = {"cachePoint": {"type": "default"}}
    schema = {"type": "object"}
    of_claude = [text("Hi", **CACHED)], [{"name": "f", "input_schema": schema, **CACHED}]
    spec = {"toolSpec": {"name": "f", "inputSchema": {"json": schema}}}
    of_bedrock = [{"text": "Hi"}, point], [spec, point]
    for format, (content, tools) in {"anthropic": of_claude, "bedrock": of_bedrock}.items():
        said = [{"role": role, "content": content} for role in ("user", "assistant") * 3]
        made = write_window(stored(said), format, "claude-opus-5-5", tools=tools)
        assert json.dumps(made.body).count('"cache') == 4 and len(made.omitted) == 3


@pytest.mark.parametrize(
    ("given", "sent"),
    [({}, "{}"), ({"arguments": None}, "{}"), ({"arguments": {"a": 1}}, '{"a":1}')],
)
def test_arguments_are_sent_as_a_string_of_an_object(given: Json, sent: str) -> None:
    made = calls(call("a", function={"name": "f", **given}))
    body = window([ASKED, made, result("a")], "openai", "gpt-5.5")
    assert body["messages"][1] == calls(call("a", sent)) and body["omitted"]


def test_mistral_gets_the_name_of_a_tool_but_none_of_a_speaker() -> None:
    named = {**result("abcdefghi"), "name": "f"}
    said = [{**ASKED, "name": "Ada"}, calls(call("abcdefghi"), name="Bob"), named]
    body = window(said, "openai", "mistral-large-latest")
    assert body["messages"] == [ASKED, calls(call("abcdefghi")), named]
    assert [seq for seq, _ in reasons(body)] == [1, 2]


@pytest.mark.parametrize("model", ["gpt-5.5", "deepseek-v4-pro", "gemini-3.8-flash"])
def test_other_models_get_no_thinking_part_of_mistral(model: str) -> None:
    body = window(CONVERSATIONS["Mistral's thinking"][2], "openai", model)
    assert body["messages"][1]["content"] == [text("Yes.")] and body["omitted"]


def test_a_role_that_a_stream_has_repeated_reaches_no_other_format() -> None:
    answer = {"role": "assistant" * 3, "content": "Yes."}
    body = window([ASKED, answer], "openai-responses", "gpt-5.5")
    assert body["input"][1]["role"] == "assistant"


def test_a_shortened_item_of_reasoning_is_left_out_with_the_id_of_its_answer() -> None:
    thought = {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "c2ln" * 3000}
    block = {"type": "output_text", "text": "Yes.", "annotations": []}
    answer = {"type": "message", "id": "msg_1", "role": "assistant", "content": [block]}
    chat = Chat(300, Policy())
    for message in (ASKED, thought, answer, ASKED):
        chat.say_prepared(prepare_messages([message], None))
    body = json.loads(window_as(chat.window_bytes(), "openai-responses", "gpt-5.5"))
    assert body["input"] == [
        ASKED,
        {"type": "message", "role": "assistant", "content": "Yes."},
        ASKED,
    ]
    assert any(seq == 2 and "shortened" in why for seq, why in reasons(body))


def test_a_member_of_a_wrong_type_never_makes_a_window_fail() -> None:
    with pytest.raises(FormatError, match="functionCall must be an object"):
        stored([{"role": "model", "parts": [{"functionCall": "f"}]}])
    thought = {"type": "reasoning", "id": [], "summary": []}
    said = [ASKED, thought, {"role": "assistant", "content": "Yes."}]
    assert window(said, "openai-responses", "gpt-5.5")["input"] == said


def test_a_shortened_answer_of_the_responses_api_is_a_plain_message() -> None:
    block = {"type": "output_text", "text": "It is warm. " * 500, "annotations": []}
    answer = {"type": "message", "id": "msg_1", "role": "assistant", "status": "completed"}
    chat = Chat(300, Policy())
    for message in (ASKED, {**answer, "content": [block]}, ASKED):
        chat.say_prepared(prepare_messages([message], None))
    sent = json.loads(window_as(chat.window_bytes(), "openai-responses", "gpt-5.5"))["input"][1]
    assert sent.keys() == {"type", "role", "content"} and "omitted ...]" in sent["content"]


def test_a_system_instruction_of_gemini_keeps_the_members_of_its_parts() -> None:
    parts = [{"text": "Be brief.", "thought": False}]
    body = window([{"role": "system", "parts": parts}, ASKED], "gemini", "gemini-2.5-flash")

    assert (body["system_instruction"], body["omitted"]) == ({"parts": parts}, [])


def test_sound_as_a_string_goes_back_to_mistral_and_is_converted_for_openai() -> None:
    said = {"role": "user", "content": [{"type": "input_audio", "input_audio": mp3(1)}]}

    assert window([said], "openai", "voxtral-small-latest")["messages"] == [said]
    body = window([said], "openai", "gpt-audio")
    assert body["messages"][0]["content"][0]["input_audio"] == {"data": mp3(1), "format": "mp3"}
    assert reasons(body) == [(1, "sound in Mistral's shape sent in OpenAI's")]
