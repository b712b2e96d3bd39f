"""A request has the marks that its provider needs to cache it, and the provider accepts them."""

import json
from typing import Any

import pytest

from context_windows.formats import write_window
from context_windows.formats.writing.cache_breakpoints import RECALLED, count_breakpoints
from formats.conversations import conversations
from formats.test_writer import MARK, Caller, call, follow, numbered, result, said, text
from formats.validators import FORMATS, Submission, validate_all
from support.formats.stored_messages import stored
from support.machine.effort import examples

Json = dict[str, Any]

CLAUDE, GPT, NOVA = "claude-opus-4-5", "gpt-5.6", "us.amazon.nova-pro-v1:0"
BLOCK = text("user", f"{RECALLED} of old messages.")
CHAT = [text("user"), text("assistant"), text("user"), text("assistant"), BLOCK, text("user")]
FOR_CLAUDE = [each for each in FORMATS if each not in ("gemini", "openai-responses")]
FOR_GPT = ["openai", "openai-responses", "ai-sdk", "ai-sdk-model", "langchain"]


def body(messages: list[Json], format: str, model: str | None, **settings: Any) -> Json:
    return write_window(numbered(messages), format, model, cache_marks=True, **settings).body


def marked(request: Json) -> list[int]:
    """The positions of the marked messages, of which the system prompt is the first."""
    system = [{"content": request["system"]}] if "system" in request else []
    elements = [*system, *request.get("messages", request.get("input"))]
    return [at for at, each in enumerate(elements) for _ in range(count_breakpoints(each))]


@pytest.mark.parametrize("format", FOR_CLAUDE)
def test_claude_gets_marks_behind_the_prompt_before_a_block_and_at_the_end(format: str) -> None:
    last = [5] if format == "bedrock" else [5, 6]  # It joins the block and the question.
    assert marked(body(CHAT, format, CLAUDE, instructions="Be brief.")) == [0, 4, *last]


@pytest.mark.parametrize("format", FOR_GPT)
def test_gpt_marks_the_end_itself_and_takes_no_mark_on_an_answer(format: str) -> None:
    assert marked(body(CHAT, format, GPT, instructions="Be brief.")) == [0, 3, 5]


@pytest.mark.parametrize(
    ("format", "model"),
    [
        *(("openai", model) for model in ("gpt-5.5", "gpt-35-turbo", "qwen3", None)),
        *(("bedrock", model) for model in ("anthropic.claude-3-haiku-20240307-v1:0", "llama3-3")),
        ("gemini", "gemini-3-pro"),
    ],
)
def test_other_models_get_none(format: str, model: str | None) -> None:
    assert body(CHAT, format, model) == write_window(numbered(CHAT), format, model).body


def test_nova_gets_no_cache_point_beside_a_tool() -> None:
    messages = [text("user"), call("a"), result("a")]
    assert marked(body(messages, "bedrock", NOVA, instructions="Be brief.")) == [0, 1]
    assert marked(body(messages, "bedrock", CLAUDE, instructions="Be brief.")) == [0, 2, 3]


def test_the_last_mark_of_a_ui_message_is_on_its_last_tool_part_and_counts_twice() -> None:
    look = {"type": "tool-look", "state": "output-available", "input": {}, "output": "Sunny."}
    calls = [{**look, "toolCallId": name} for name in "ab"]
    answer = said("assistant", {"type": "step-start"}, {"type": "text", "text": "So."}, *calls)
    messages = [text("user", "Rules. " * 600), text("assistant"), BLOCK, text("user"), answer]
    request = body(messages, "ai-sdk", CLAUDE, instructions="Be brief.")
    assert marked(request) == [0, 1, 5, 5]
    assert [count_breakpoints(part) for part in request["messages"][-1]["parts"]] == [0, 0, 0, 2]


def test_a_long_first_message_and_the_end_before_a_large_step_get_one() -> None:
    calls = said("assistant", *[call(f"c{n}")["parts"][0] for n in range(10)])
    step = [text("user"), calls, *[result(f"c{n}") for n in range(10)]]
    messages = [text("user", "Rules. " * 600), text("assistant"), *step]
    assert marked(body(messages, "anthropic", CLAUDE, instructions="Be brief.")) == [0, 1, 3, 5]


@pytest.mark.parametrize(("own", "expected"), [(1, [1, 6]), (3, [1, 1, 1, 6]), (4, [1] * 4)])
def test_the_apps_marks_stay_and_the_limit_holds(own: int, expected: list[int]) -> None:
    first = said("user", *[{"type": "text", "text": "So.", **MARK}] * own)
    first["source"] = {"format": "anthropic"}
    request = body([first, *CHAT[1:]], "anthropic", CLAUDE, instructions="Be brief.")
    assert marked(request) == expected


def test_marks_of_the_tools_count_and_the_end_keeps_its_own() -> None:
    tools = [{"name": f"t{n}", "input_schema": {"type": "object"}, **MARK} for n in range(2)]
    assert marked(body(CHAT, "anthropic", CLAUDE, instructions="Be brief.", tools=tools)) == [0, 6]


@pytest.mark.parametrize("model", [CLAUDE, GPT])
def test_w4_marks_change_a_window_only_at_its_end(model: str) -> None:
    caller, before = Caller("openai", model, instructions="Be brief.", cache_marks=True), []
    messages = follow(caller, lambda n: [text("assistant"), *[BLOCK] * (n == 4), text("user")], 12)
    for end in range(1, len(messages) + 1):
        now = body(messages[:end], "openai", model, instructions="Be brief.")["messages"]
        assert now[: len(before[:-3])] == before[:-3]
        before = now
    assert caller.beginnings == 1 and caller.position > len(messages) - 5


@pytest.mark.generated
@pytest.mark.usefixtures("installed_validators")
def test_w7_the_sdks_accept_every_marked_window() -> None:
    targets = [*((each, CLAUDE) for each in FOR_CLAUDE), *((each, GPT) for each in FOR_GPT)]
    plain, windows = [], []
    for conversation in conversations(range(examples(150))):
        messages = stored(conversation.messages)
        questions = [at for at, each in enumerate(messages) if each["role"] == "user"]
        messages.insert([0, *questions][-1], {**BLOCK, "seq": None, "metadata": {}})
        for format, model in [*targets, ("bedrock", NOVA)]:
            for found, cache_marks in (plain, False), (windows, True):
                settings: Json = {"instructions": "Be brief.", "cache_marks": cache_marks}
                made = write_window(messages, format, model, **settings)
                ending = {"ends_with": made.ends_with, "waits_for": made.waits_for}
                found.append(Submission(format, made.body | ending, model))
    assert all(marked(each.body) for each in windows)
    pairs = zip(windows, validate_all(plain), validate_all(windows), strict=True)
    # The block may stand where none would, which is refused without marks too.
    refused = [(each, new) for each, old, new in pairs if new and not old]
    assert not refused, json.dumps(refused[0])[-3000:]
