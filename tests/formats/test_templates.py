"""Windows for open models have the shape that chat templates take, in every format.

`make bench NAME=templates` gives them to the real templates.
"""

import json
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from context_windows.formats import write_window
from formats.replays.chat import Chat, Policy
from formats.test_stability import conversations
from support.contexts.rendered_windows import window_as
from support.formats.stored_messages import stored

Json = dict[str, Any]

MODELS = ("chat-prod", "gemma3:27b", "llama3.1:8b", "mistral-nemo:12b", "Qwen/Qwen3.8-27B")


def said(role: str, content: Any, **more: Any) -> Json:
    return {"role": role, "content": content, **more}


def calling(content: str | None, *ids: str) -> Json:
    function = {"name": "look", "arguments": '{"at":1}'}
    calls = [{"id": each, "type": "function", "function": function} for each in ids]
    return said("assistant", content, tool_calls=calls)


def result(call_id: str, content: Any = "seen") -> Json:
    return said("tool", content, tool_call_id=call_id)


def written(model: str, *messages: Json) -> list[Json]:
    made: list[Json] = write_window(stored(messages, "openai"), "openai", model).body["messages"]
    return made


def outline(messages: list[Json]) -> list[tuple[str, str | None, int]]:
    return [(each["role"], each["content"], len(each.get("tool_calls", ()))) for each in messages]


NEIGHBOURS = (
    *(said("system", "A"), said("system", "B"), said("user", "summary"), said("user", "C")),
    *(said("system", "D"), said("assistant", "E"), said("assistant", "F"), said("user", "G")),
)


@pytest.mark.parametrize("model", ["chat-prod", "gemma3:27b", "zai-org/GLM-5.3"])
def test_neighbours_become_one_text_and_each_change_is_reported(model: str) -> None:
    window = write_window(stored(NEIGHBOURS, "openai"), "openai", model)

    texts = [each["content"] for each in window.body["messages"]]
    assert texts == ["A\n\nB", "summary\n\nC\n\nD", "E\n\nF", "G"]
    assert {each["seq"] for each in window.omitted} >= {2, 4, 5, 7}


@pytest.mark.parametrize("model", ["", "gpt-5.5", "deepseek-chat", "glm-4.7", "kimi-k3"])
def test_hosted_models_get_neighbours_as_they_came(model: str) -> None:
    assert written(model, *NEIGHBOURS) == list(NEIGHBOURS)


def test_an_alias_gets_ids_that_openai_takes_too() -> None:
    long = "c" * 50
    _, asked, answered = written("chat-prod", said("user", "A"), calling(None, long), result(long))

    assert asked["tool_calls"][0]["id"] == answered["tool_call_id"]
    assert len(answered["tool_call_id"]) <= 40


def test_a_window_of_text_alone_gets_the_shape_too() -> None:
    chat = Chat(1_000, Policy())
    chat.say(said("user", "A"))
    chat.say(said("user", "B"))

    window = json.loads(window_as(chat.window_bytes(), "openai", "gemma3:27b"))

    assert window["messages"] == [said("user", "A\n\nB")]


@pytest.mark.parametrize("format", ["ai-sdk", "ai-sdk-model", "langchain", "openai-responses"])
@pytest.mark.parametrize("came_in", ["openai", "ai-sdk"])
def test_every_format_has_the_shape(format: str, came_in: str) -> None:
    messages: list[Json] = list(NEIGHBOURS)
    if came_in == "ai-sdk":
        messages = [
            {
                "id": str(n),
                "role": each["role"],
                "parts": [{"type": "text", "text": each["content"]}],
            }
            for n, each in enumerate(messages)
        ]

    body = write_window(stored(messages, came_in), format, "gemma3:27b").body

    assert len(body.get("messages") or body["input"]) == 4
    assert json.dumps("summary\n\nC\n\nD") in json.dumps(body)


PARALLEL = (
    said("user", "Go"),
    calling("Wait", "a" * 9, "b"),
    result("b", "2"),
    result("a" * 9, "1"),
)


@pytest.mark.parametrize(
    ("model", "steps"),
    [
        ("qwen3:8b", [("assistant", "Wait", 2), ("tool", "1", 0), ("tool", "2", 0)]),
        ("chat", [("assistant", "Wait", 1), ("tool", "1", 0), ("assistant", None, 1),
                  ("tool", "2", 0)]),
        ("llama3.1", [("assistant", "Wait", 0), ("assistant", None, 1), ("tool", "1", 0),
                      ("assistant", None, 1), ("tool", "2", 0)]),
        ("mistral-nemo", [("assistant", "Wait", 0), ("user", "[continue aaaaaaaaa]", 0),
                          ("assistant", None, 2), ("tool", "1", 0), ("tool", "2", 0)]),
        ("phi4", [("assistant", 'Wait\n\n[call of look] {"at":1}\n\n[call of look] {"at":1}', 0),
                  ("user", "[result of look] 1\n\n[result of look] 2", 0)]),
    ],
)  # fmt: skip
def test_calls_are_sent_as_the_template_prints_them(model: str, steps: list[Any]) -> None:
    assert outline(written(model, *PARALLEL))[1:] == steps


def test_a_model_without_tools_gets_no_definitions_and_that_is_reported() -> None:
    tools = [{"type": "function", "function": {"name": "look"}}]

    window = write_window(stored([said("user", "A")], "openai"), "openai", "phi4", tools=tools)

    assert ("tools" in window.body, len(window.omitted)) == (False, 1)


def test_the_steps_of_a_ui_message_keep_their_order() -> None:
    def tool(name: str) -> Json:
        ended = {"state": "output-available", "input": {}, "output": "ok"}
        return {"type": "tool-look", "toolCallId": name, **ended}

    step = {"type": "step-start"}
    answer = [tool("a"), step, tool("b"), tool("c"), step, {"type": "text", "text": "Done"}]
    messages = [
        {"id": "1", "role": "user", "parts": [{"type": "text", "text": "Go"}]},
        {"id": "2", "role": "assistant", "parts": answer},
    ]

    made = write_window(stored(messages, "ai-sdk"), "ai-sdk", "llama3.1").body["messages"]

    parts = [[part for part in each["parts"] if part != step] for each in made[1:]]
    assert [[part.get("toolCallId") for part in each] for each in parts] == [
        *(["a"], ["b"], ["c"], [None])
    ]


def test_the_model_answers_results_before_their_image_and_the_next_question() -> None:
    image = {"type": "image_url", "image_url": {"url": "https://example.com/a.png"}}
    messages = (said("user", "Go"), calling(None, "a"), result("a", [image]), said("user", "Stop"))

    made = written("google/gemma-4-31B-it", *messages)

    assert [each["role"] for each in made] == ["user", "assistant", "tool", "assistant", "user"]
    assert image in made[-1]["content"]


@pytest.mark.parametrize("model", ["gemma2:9b", "mistral-nemo"])
def test_a_template_without_a_system_prompt_gets_it_from_the_user(model: str) -> None:
    assert written(model, said("system", "A"), said("user", "B")) == [said("user", "A\n\nB")]


@pytest.mark.parametrize(
    ("model", "came_as", "fields"),
    [
        ("Qwen/Qwen3.8-27B", "reasoning_content", ["reasoning_content"]),
        ("Qwen3.8-27B-Q8_0.gguf", "reasoning", ["reasoning_content"]),
        ("qwen3.8:27b", "reasoning_content", ["reasoning"]),
        ("mistral-nemo", "reasoning_content", []),
    ],
)
def test_reasoning_is_sent_in_the_field_that_the_server_reads(
    model: str, came_as: str, fields: list[str]
) -> None:
    answer = said("assistant", "B", **{came_as: "Hm."}, metadata={"model": "glm-5.3"})

    made = written(model, said("user", "A"), answer, said("user", "C"))

    assert [name for name, value in made[1].items() if value == "Hm."] == fields


def test_kimi_reads_its_own_long_call_id() -> None:
    own = "functions.search_the_whole_catalogue_of_flights:0"

    made = written(
        "moonshotai/Kimi-K2-Instruct", said("user", "A"), calling(None, own), result(own)
    )

    assert made[1]["tool_calls"][0]["id"] == made[2]["tool_call_id"] == own


@pytest.mark.slow
@settings(max_examples=60)
@given(conversations(), st.sampled_from(MODELS))
def test_speakers_take_turns_and_only_the_last_message_grows(
    messages: list[Json], model: str
) -> None:
    before: list[Json] = []
    for count in range(1, len(messages) + 1):
        window = write_window(messages[:count], "openai", model)
        if window.waits_for:
            continue
        made = window.body["messages"]
        for first, second in pairwise(made):
            roles = first["role"], second["role"]
            assert roles not in (("user", "user"), ("tool", "user"), ("system", "assistant"))
            assert second["role"] != "system"
        assert made[: max(0, len(before) - 1)] == before[:-1]
        before = made
