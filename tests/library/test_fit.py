"""`fit`, `count` and `convert`. These tests need nothing but the library and pytest."""

import copy
import json
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import islice, pairwise
from random import Random
from typing import Any
from unittest.mock import create_autospec

import pytest

from context_windows import (
    BudgetTooSmallError,
    Cache,
    FittedWindow,
    FitWarning,
    InvalidInputError,
    InvalidPolicyError,
    WindowError,
    convert,
    count,
    fit,
    fit_in_steps,
)
from context_windows.api import request_writer, windows
from context_windows.compaction.history_replay import Replay
from context_windows.formats import FORMATS, Writer

Json = dict[str, Any]

MODEL = "gpt-5.2"
HELLO = {"role": "user", "content": "Hello"}
TOOLS = [{"type": "function", "function": {"name": "find", "parameters": {"type": "object"}}}]
PICTURE = (
    "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAA"
    "DUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="
)


def chat(turns: int, topic: str = "order") -> list[Json]:
    """A system prompt, and turns of a question, a call, its result and an answer."""
    messages: list[Json] = [{"role": "system", "content": "You help with orders."}]
    for turn in range(turns):
        find = {"name": "find", "arguments": json.dumps({"id": f"AB{turn}12X"})}
        call = {"id": f"call_{turn}", "type": "function", "function": find}
        messages += [
            {"role": "user", "content": f"Where is my {topic} number {turn}?"},
            {"role": "assistant", "content": None, "tool_calls": [call]},
            {"role": "tool", "tool_call_id": call["id"], "content": f"In depot {turn}. " * 10},
            {"role": "assistant", "content": f"It is in depot {turn}."},
        ]
    return messages


def everything(window: FittedWindow[Any]) -> str:
    return json.dumps(
        [
            window.request,
            window.used_tokens,
            window.omitted,
            window.waits_for,
            window.left_out_tokens,
        ]
    )


def test_a_short_history_goes_to_the_model_as_it_is() -> None:
    window = fit(chat(2), model=MODEL, tools=TOOLS)
    assert window.request == {"messages": chat(2), "tools": TOOLS}
    assert window.used_tokens == count(chat(2), model=MODEL, tools=TOOLS)
    assert (window.omitted, window.over_budget, window.ends_with) == ([], False, "assistant")


def test_w1_a_long_history_loses_its_oldest_turns_and_says_which() -> None:
    messages = chat(30)[:-1]
    window = fit(messages, model=MODEL, budget=1_000, policy="last_n")
    evicted = [each["index"] for each in window.omitted if each["code"] == "evicted"]
    assert evicted == [*range(1, len(evicted) + 1)] and len(evicted) % 4 == 0
    assert window.messages == [messages[0], *messages[len(evicted) + 1 :]]
    assert 400 < window.used_tokens == count(window.messages, model=MODEL) <= 1_000


@pytest.mark.slow
def test_w4_a_window_grows_at_its_end_between_few_compactions() -> None:
    messages = chat(50)
    sent = [fit(messages[:end], model=MODEL, budget=2_000).messages for end in range(2, 200, 2)]
    breaks = sum(new[: len(old)] != old for old, new in pairwise(sent))
    assert 1 <= breaks <= 6


def untidy_chat(random: Random) -> list[Json]:
    """A chat with pauses, and with pinned, hidden, blank, long, late and repeated messages."""
    messages = chat(14)
    changes: list[Json] = [{"pinned": True}, {"hidden": True}, {"content": ""}, {"role": "system"}]
    changes += [{"content": "A line of the log. " * lines} for lines in (40, 300)]
    changes += [{"inserted_at": f"2026-01-01T0{hour}:00:00Z"} for hour in range(3)]
    for change in random.sample(changes, 6):
        questions = messages[1::4]
        random.choice(questions if "role" in change else messages[1:]).update(change)
    for take in messages.pop, messages.__getitem__:
        at = random.choice([at for at, each in enumerate(messages) if each["role"] == "tool"])
        messages.insert(random.randint(at, len(messages)), take(at))
    return messages


@pytest.mark.slow
@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.parametrize("policy", ["last_n", "auto", "semantic"])
def test_a_cache_never_changes_a_result(format: str, policy: str) -> None:
    random = Random(f"{format} {policy}")
    messages, cache = untidy_chat(random), Cache(random.choice([40_000, 100_000, 1 << 20]))
    config = random.choice([{}, {"keep_first": 2}, {"clear_tool_results": {"keep_last": 1}}])
    usual: Json = {"model": MODEL, "budget": 700, "format": format}
    usual["policy"] = {"strategy": policy, "config": config}
    others: list[Json] = [{"budget": 800}, {"tools": TOOLS}, {"model": "gpt-4"}]
    others += [{"instructions": "Be brief."}, {"instructions": "Be kind."}]
    for end in [*range(1, 57, 4), 57, 57, 20, 57]:
        history, settings = messages[:end], usual
        match random.choice(["edit", "trim", "settings", "cancel", "evict", "evict", "", ""]):
            case "edit":
                at = random.choice([-1, random.randrange(end)])
                history[at] = {**history[at], "content": "Never mind."}
            case "trim":
                history = history[9:]
            case "settings":
                settings = usual | random.choice(others)
            case "cancel":
                [*islice(fit_in_steps(history, cache=cache, warn=False, **settings), 2)]
            case "evict":
                cache.windows.clear()
        warm, cold = (fit(history, cache=one, warn=False, **settings) for one in (cache, Cache(0)))
        assert everything(warm) == everything(cold)


@pytest.mark.slow
@pytest.mark.parametrize("format", FORMATS)
def test_rendering_in_batches_never_changes_a_result(
    format: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    messages, model = untidy_chat(Random(format)), "claude-opus-4-7"
    settings: Json = {"model": model, "format": format, "tools": TOOLS, "cache": Cache(0)}
    for history, budget in (messages, 1_500), (messages, 30_000), (chat(20)[:-2], 2_000):
        results = set()
        for size in 1, 7, len(history):
            write = partial(request_writer.write_request, batch_items=size)
            monkeypatch.setattr(windows, "write_request", write)
            results.add(everything(fit(history, budget=budget, warn=False, **settings)))
        assert len(results) == 1


def test_a_long_window_is_rendered_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    messages, write = chat(300), create_autospec(Writer.write, side_effect=Writer.write)
    monkeypatch.setattr(Writer, "write", write)
    assert fit(messages, model=MODEL, budget=200_000, cache=Cache(0)).messages == messages
    assert max(len(call.args[1]) for call in write.call_args_list) < len(messages) / 2


def test_a_message_that_is_shortened_when_it_arrives_counts_as_left_out() -> None:
    messages = [{"role": "user", "content": "word " * 5_000}, *chat(1)[-1:], HELLO]
    window = fit(messages, model=MODEL, budget=2_000)
    assert window.used_tokens + window.left_out_tokens == count(messages, model=MODEL)


@pytest.mark.slow
def test_another_process_makes_the_same_window() -> None:
    script = (
        "import json, sys; from context_windows import fit\n"
        f"window = fit(json.load(sys.stdin), model={MODEL!r}, budget=900, policy='agent')\n"
        "loaded = {'context_node', 'contextstore', 'aiohttp', 'apsw'} & set(sys.modules)\n"
        "print(json.dumps([window.messages, sorted(loaded)]))"
    )
    for end in range(1, 120):
        window = fit(chat(30)[:end], model=MODEL, budget=900, policy="auto")
    said = subprocess.check_output(
        [sys.executable, "-c", script], input=json.dumps(chat(30)[:119]), text=True
    )
    assert json.loads(said) == [window.messages, []]


def test_a_call_counts_replays_and_writes_only_what_is_new(monkeypatch: pytest.MonkeyPatch) -> None:
    messages, cache, done = chat(40), Cache(), list[str]()

    def noted(name: str, function: Any) -> Any:
        return lambda *arguments: done.append(name) or function(*arguments)

    def work(history: list[Json], **settings: Any) -> tuple[int, ...]:
        done.clear()
        fit(history, model=MODEL, budget=30_000, cache=cache, **settings)
        return tuple(map(done.count, ("counted", "replayed", "begun")))

    monkeypatch.setattr(windows, "prepare_all", noted("counted", windows.prepare_all))
    monkeypatch.setattr(Replay, "append_next", noted("replayed", Replay.append_next))
    monkeypatch.setattr(request_writer, "_begin", noted("begun", request_writer._begin))
    assert work(messages[:100]) == (100, 100, 1)
    assert work(messages[:102]) == (2, 2, 0)
    assert work([*messages[:101], HELLO]) == (1, 2, 0), "from the first call"
    assert work([HELLO, *messages[1:102]]) == (0, 102, 1)
    assert work(messages[:102], instructions="Be brief.") == (0, 102, 1)


def test_after_its_window_was_evicted_a_call_reads_only_the_messages_of_that_window() -> None:
    messages, cache = chat(40)[:-3], Cache()
    settings: Json = {"model": MODEL, "budget": 1_000, "policy": "last_n", "cache": cache}
    before = fit(messages[:-1], **settings)
    cache.windows.clear()
    cache.counts.clear()

    assert len([*fit_in_steps(messages, **settings)]) == len(before.messages) + 1 < 50
    assert len([*fit_in_steps([*messages, HELLO], **settings)]) == 1
    assert cache.lookups == {"hit": 1, "partial": 1, "miss": 1}


def test_a_changed_last_question_does_not_cause_a_replay_of_the_history() -> None:
    messages, cache = chat(20), Cache()
    with_sources = {"role": "user", "content": "Hello, given these search results: ..."}
    for question in with_sources, HELLO:
        fit([*messages, question], model=MODEL, budget=1_000, cache=cache)
    assert cache.lookups == {"hit": 0, "partial": 1, "miss": 1}


def test_a_long_history_does_not_evict_the_entries_of_another_chat(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cache = Cache(200_000)
    settings: Json = {"model": MODEL, "budget": 700, "policy": "last_n", "cache": cache}
    fit(chat(2), **settings)
    fit([{"role": "user", "content": f"Hello {number}"} for number in range(400)], **settings)

    monkeypatch.delattr(windows, "prepare_all")  # Nothing is counted again.
    fit(chat(2), **settings)
    count(chat(2), model=MODEL, cache=cache)
    assert cache.lookups == {"hit": 1, "partial": 0, "miss": 2}


def test_fit_in_steps_returns_the_window_of_fit_and_refuses_an_unknown_argument() -> None:
    steps = fit_in_steps(chat(2), model="claude-opus-4-5", cache=Cache(0))
    assert len([*islice(steps, 9)]) == 9
    with pytest.raises(StopIteration) as end:
        next(steps)
    assert everything(end.value.value) == everything(fit(chat(2), model="claude-opus-4-5"))
    with pytest.raises(InvalidInputError, match="budgets is not a field"):
        next(fit_in_steps([HELLO], model=MODEL, budgets=9))  # type: ignore[call-arg]


def test_neither_the_history_nor_the_cache_shares_anything_with_a_result() -> None:
    messages, cache = chat(3), Cache()
    instructions = [{"type": "text", "text": "Be brief.", "cache_control": {"type": "ephemeral"}}]
    settings: Json = {"format": "anthropic", "instructions": instructions, "tools": TOOLS}
    before = copy.deepcopy((messages, settings))

    def spoil(value: Any) -> None:
        for each in value.values() if isinstance(value, dict) else value:
            if isinstance(each, dict | list):
                spoil(each)
        value.clear()

    for end in range(len(messages) + 1):
        cold = fit(messages[:end], model="claude-opus-4-5", cache=Cache(0), **settings)
        warm = fit(messages[:end], model="claude-opus-4-5", cache=cache, **settings)
        assert everything(warm) == everything(cold)
        spoil([warm.request, warm.omitted])
    assert (messages, settings) == before


@pytest.mark.slow
def test_threads_share_a_small_cache_which_stays_within_its_size() -> None:
    cache = Cache(100_000)

    def talk(topic: str, cache: Cache = cache) -> list[str]:
        histories = (chat(20, topic)[:end] for end in range(1, 80, 6))
        return [everything(fit(each, model=MODEL, budget=800, cache=cache)) for each in histories]

    topics = ["parcel", "letter", "parcel", "bike"]
    with ThreadPoolExecutor(4) as threads:
        assert [*threads.map(talk, topics)] == [talk(topic, Cache(0)) for topic in topics]
    assert 50_000 < cache.size_bytes <= 100_000
    cache.clear()
    assert cache.size_bytes == 0


def test_a_pinned_message_stays_and_a_hidden_one_is_reported() -> None:
    messages = chat(30)
    messages[1]["pinned"], messages[-1]["hidden"] = True, True
    window = fit(messages, model=MODEL, budget=800)
    assert chat(1)[1] in window.messages
    assert (window.omitted[-1]["index"], window.omitted[-1]["code"]) == (120, "hidden")


def test_a_result_that_is_too_large_is_shortened() -> None:
    messages = chat(1)[:-1]
    messages[-1]["content"] = "line of a log\n" * 5_000
    window = fit(messages, model=MODEL, budget=2_000)
    assert [(each["index"], each["code"]) for each in window.omitted] == [(3, "shortened")]
    assert window.used_tokens <= 2_000


def test_the_caller_hears_of_a_window_that_may_be_too_large() -> None:
    with pytest.warns(FitWarning, match="above its budget of 50: the system messages"):
        window = fit([{"role": "system", "content": "word " * 99}, HELLO], model=MODEL, budget=50)
    assert window.over_budget and len(window.messages) == 2
    with pytest.warns(FitWarning, match="known to take"):
        fit([HELLO], model="gpt-4", budget=100_000)
    with pytest.warns(FitWarning, match="a guess"):
        fit([HELLO], model="qwen3:8b")


@dataclass
class Row:
    role: str
    content: str


class Dumped:
    """Has the method of a Pydantic model."""

    def __init__(self, **members: Any) -> None:
        self._members = members

    def model_dump(self, mode: str = "python") -> Json:
        return self._members


def test_objects_and_whole_responses_are_messages() -> None:
    answer = {"role": "assistant", "content": "Hi"}
    said = {
        "type": "message",
        "role": "assistant",
        "content": [{"type": "output_text", "text": "Hi"}],
    }
    history = [
        Row("user", "Hello"),
        Dumped(model=MODEL, choices=[Dumped(message=Dumped(**answer))]),
        (HELLO, {"object": "response", "output": [Dumped(**said)]}, HELLO),
        {"candidates": [{"content": {"role": "model", "parts": [{"text": "Hi"}]}}]},
        HELLO,
        {"stopReason": "end_turn", "output": {"message": {**answer, "content": [{"text": "Hi"}]}}},
        {"role": "tool", "tool_call_id": "none", "content": "lost"},
    ]
    window = fit(iter(history), model=MODEL, format="openai")
    assert window.messages == [HELLO, answer] * 4
    assert [(each["index"], each["seq"]) for each in window.omitted] == [(6, 9)]


def test_the_calls_that_geminis_sdk_has_run_itself_stay() -> None:
    question = {"role": "user", "parts": [{"text": "Is it warm?"}]}
    call = {"role": "model", "parts": [{"function_call": {"name": "weather", "args": {}}}]}
    result = {"name": "weather", "response": {"result": 31}}
    ran = [call, {"role": "user", "parts": [{"function_response": result}]}] * 2
    answer = {"role": "model", "parts": [{"text": "Yes."}]}
    response = {
        "candidates": [{"content": answer}],
        "automatic_function_calling_history": [question, *ran],
    }
    whole = fit([question, *ran, answer], model=MODEL)
    assert fit([question, response], model=MODEL).request == whole.request


def test_the_caller_hears_of_columns_and_roles_that_no_model_knows() -> None:
    with closing(sqlite3.connect(":memory:")) as database:
        database.row_factory = sqlite3.Row
        rows = database.execute("SELECT 'user' role, 'Hello' content, NULL ip").fetchall()
    assert fit(rows, model=MODEL).messages[0]["content"] == "Hello"
    with pytest.warns(FitWarning, match=r"messages\[1\] has fields that no format has: ip\."):
        fit([HELLO, {**HELLO, "ip": "192.0.2.1"}], model=MODEL)
    with pytest.raises(InvalidInputError, match=r"messages\[1\].role is 'ai'"):
        fit([HELLO, {"role": "ai", "content": "Hi"}], model=MODEL)
    with pytest.warns(FitWarning, match=r"messages\[1\] has a token_count of 0"):
        fit([{**HELLO, "token_count": None}, {**HELLO, "token_count": 0}], model=MODEL)
    with pytest.raises(InvalidInputError, match="is bytes; decode it"):
        fit([{**HELLO, "content": b"Hello"}], model=MODEL)
    with pytest.raises(InvalidInputError, match="is of type tuple"):
        fit([("user", "Hello")], model=MODEL)


def test_a_whole_response_can_be_hidden() -> None:
    answer = {"choices": [{"message": {"role": "assistant", "content": "Hi"}}], "hidden": True}
    assert fit([HELLO, answer], model=MODEL).messages == [HELLO]


def test_half_a_surrogate_pair_in_a_result_ends_no_chat() -> None:
    window = fit([{"role": "user", "content": "cut \ud83d"}], model=MODEL)
    assert window.messages == [{"role": "user", "content": "cut \ufffd"}]


def test_convert_writes_a_request_for_another_sdk() -> None:
    picture = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{PICTURE}"}}
    messages = [*chat(1), {"role": "user", "content": [picture]}]
    claude = convert(messages, format="anthropic", tools=TOOLS)
    assert [*claude.request] == ["system", "messages", "tools"]
    assert claude.messages[1]["content"][0]["input"] == {"id": "AB012X"}
    gemini = convert(messages, format="gemini")
    assert [*gemini.request] == ["contents", "config"] and gemini.request["config"][
        "system_instruction"
    ]
    image = convert(messages, format="bedrock").messages[-1]["content"][0]["image"]
    assert image["source"]["bytes"].startswith(b"\x89PNG")
    assert [
        each["index"] for each in convert(messages, format="openai", model="gpt-4").omitted
    ] == [5]


def test_older_images_leave_for_a_server_with_a_limit() -> None:
    picture = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{PICTURE}"}}
    turn = [{"role": "user", "content": [picture]}, {"role": "assistant", "content": "A dot."}]
    window = fit(turn * 2, model=MODEL, images_max=1)
    assert [(each["index"], each["code"]) for each in window.omitted] == [(0, "media_over_limit")]
    assert window.messages[2:] == turn


def nested(depth: int) -> Json:
    value: Json = {}
    for _ in range(depth):
        value = {"a": value}
    return value


@pytest.mark.parametrize(
    "message",
    [
        "Hello",
        None,
        {"content": "Who says this?"},
        {"role": "user", "content": 7},
        {"role": "user", "content": object()},
        {"role": "User!", "parts": [{"type": "text", "text": "Hi"}]},
        {"role": "user", "content": "Hi", "pinned": "yes"},
        {"role": "assistant", "tool_calls": "find"},
        {"choices": []},
        {"role": "user", "content": "Hi", "metadata": nested(100_000)},
    ],
    ids=lambda _: "",
)
def test_an_error_names_the_invalid_message(message: Any) -> None:
    with pytest.raises(InvalidInputError, match=r"^messages\[2\]") as raised:
        fit([HELLO, HELLO, message, HELLO], model=MODEL)
    assert raised.value.details["field"].startswith("messages[2]")


@pytest.mark.parametrize("error", [InvalidInputError, InvalidPolicyError, BudgetTooSmallError])
def test_an_error_of_the_caller_is_a_window_error_and_a_value_error(error: type[Exception]) -> None:
    assert issubclass(error, WindowError) and issubclass(error, ValueError)


@pytest.mark.parametrize(
    ("arguments", "error", "advice"),
    [
        ({"messages": HELLO}, InvalidInputError, "must be a list"),
        ({"messages": "Hello"}, InvalidInputError, "must be a list"),
        ({"model": "our-own"}, InvalidInputError, "give a budget"),
        ({"budget": 0}, InvalidInputError, "budget: expected int >= 1"),
        ({"budget": "32k"}, InvalidInputError, "budget: expected"),
        ({"format": "claude"}, InvalidInputError, "one of openai"),
        ({"tokenizer": "gpt2"}, InvalidInputError, "one of o200k_base"),
        ({"trigger_ratio": 0.5, "target_ratio": 0.6}, InvalidInputError, "must be below"),
        ({"tools": [{"name": 7}]}, InvalidInputError, r"tools\[0\]"),
        ({"instructions": [{"type": "image"}]}, InvalidInputError, "text block"),
        ({"instructions": "word " * 200, "budget": 100}, BudgetTooSmallError, "raise the budget"),
        ({"policy": "newest"}, InvalidPolicyError, "use one of agent"),
        ({"policy": "summarize"}, InvalidPolicyError, "only a store"),
        (
            {"policy": {"strategy": "last_n", "config": {"limits": 3}}},
            InvalidPolicyError,
            "valid: ",
        ),
        ({"policy": {"strategy": "last_n", "recall": {}}}, InvalidInputError, "policy.recall"),
    ],
)
def test_an_error_says_what_to_do(arguments: Json, error: type[Exception], advice: str) -> None:
    with pytest.raises(error, match=advice):
        fit(**{"messages": [HELLO], "model": MODEL} | arguments)
