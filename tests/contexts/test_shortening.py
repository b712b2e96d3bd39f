"""A compaction leaves something to work with: real texts, counted as a leader counts them."""

import json
from random import Random
from typing import Any

import pytest

from context_node.service.preparation import _recount
from context_windows import tokens
from context_windows.compaction.strategies import parse_strategy
from context_windows.errors import InvalidPolicyError
from context_windows.messages.cuts import all_cuts, cut_part
from context_windows.preparation.costs import prepare_all
from context_windows.preparation.new_messages import NewMessage
from formats.replays.chat import Chat, Policy, prepare_messages
from support.contexts.rendered_windows import window_as
from support.contexts.window_rules import check_window
from support.machine.effort import examples

Json = dict[str, Any]
PIXEL = "data:image/png;base64," + "A" * 4_000


def words(count: int) -> str:
    """A text of `count` tokens."""
    return "first" + " word" * (count - 4) + " never once last"


def says(role: str, count: int) -> Json:
    return {"role": role, "content": words(count - 4)}


def calls(*ids: str, input: Any = None) -> Json:
    call = {"type": "tool_call", "name": "run", "input": input or {}}
    return {"role": "assistant", "parts": [{**call, "tool_call_id": each} for each in ids]}


def returns(call_id: str, output: Any) -> Json:
    part = {"type": "tool_result", "tool_call_id": call_id, "output": output}
    return {"role": "tool", "parts": [part]}


def ui_steps(*outputs: Any) -> Json:
    step = {"type": "tool-run", "state": "output-available", "input": {"path": "a"}}
    parts = [{**step, "toolCallId": f"u{at}", "output": each} for at, each in enumerate(outputs)]
    return {"role": "assistant", "parts": parts}


def chat_of(budget: int, *messages: Json, strategy: str = "last_n", **config: Any) -> Chat:
    if strategy == "webhook":
        config["url"] = "https://example.com"
    chat = Chat(budget, Policy(strategy, config))
    for message in messages:
        chat.say(message)
    return chat


def checked(chat: Chat, budget: int | None = None, tokenizer: str = "o200k_base") -> Json:
    """The window, which fits and counts no message lower than the tokenizer does."""
    window = chat.window(budget=budget)
    check_window(window)
    assert not window["over_budget"]
    for message in window["messages"]:
        assert message["token_count"] >= 4 + sum(tokens.count_parts(tokenizer, message["parts"]))
    return window


def shortened(window: Json) -> list[int]:
    return [message["seq"] for message in window["messages"] if message.get("shortened")]


def test_the_answer_before_a_short_reply_stays_shortened() -> None:
    asks = {"role": "assistant", "content": words(997) + " A or B?"}
    chat = chat_of(1_000, says("user", 20), asks, says("user", 10))
    window = checked(chat)
    assert chat.seqs() == [1, 2, 3] and shortened(window) == [2]
    text = window["messages"][1]["parts"][0]["text"]
    assert text.startswith("first word") and text.endswith("A or B?") and "seq 2 " in text
    assert 250 <= window["used_tokens"] <= 500


def test_an_answer_that_cannot_be_shortened_stays_if_it_fits() -> None:
    asks = {"role": "assistant", "content": "A or B?", "token_count": 975}
    assert chat_of(1_000, says("user", 20), asks, says("user", 10)).seqs() == [2, 3]


def test_a_long_turn_keeps_its_question_its_newest_steps_and_its_answer() -> None:
    steps = [each for at in range(24) for each in (calls(f"c{at}"), returns(f"c{at}", words(250)))]
    chat = chat_of(8_000, says("user", 30), *steps, says("assistant", 100), says("user", 900))
    assert chat.seqs() == [1, *range(30, 52)]
    assert 2_000 <= checked(chat)["used_tokens"] <= 4_000


def test_a_limit_on_messages_leaves_the_question_and_the_answer_of_a_long_turn() -> None:
    turn = [says("user", 30), *[says("assistant", 30)] * 8]
    assert chat_of(8_000, *turn, says("user", 30), limit=8).seqs() == [1, 7, 8, 9, 10]


RECORDS = [{"id": at, "name": f"row {at}", "tags": ["a", "b"]} for at in range(1_500)]
PLAIN = {"type": "text", "media_type": "text/plain", "data": words(20_000)}
TOO_LARGE: dict[str, list[Json]] = {
    "text": [calls("a"), returns("a", words(20_000))],
    "nearly the budget": [calls("a"), returns("a", words(7_800))],
    "parallel": [calls(*"abcde"), *(returns(each, words(6_000)) for each in "abcde")],
    "rows": [calls("a"), returns("a", {"rows": RECORDS, "next": None})],
    "many keys": [calls("a"), returns("a", {f"key {at}": at for at in range(5_000)})],
    "blocks": [calls("a"), returns("a", [{"type": "text", "text": words(300)}] * 70)],
    "ui parts": [ui_steps(words(9_000), {"log": words(9_000), "code": 1})],
    "text file": [ui_steps({"mimeType": "text/csv", "data": words(20_000)})],
    "document": [calls("a"), returns("a", [{"type": "document", "source": PLAIN}])],
    "transcript": [ui_steps({"type": "video", "title": "A", "transcript": words(20_000)})],
    "pasted file": [{"role": "user", "content": PIXEL + "Ab1+" * 20_000}],
    "user message": [says("user", 20_000)],
    "uneven": [calls("a"), returns("a", "龘靐" * 2_000 + " " * 90_000 + '\x01"\\' * 3_000)],
    "reasoning": [{"role": "assistant", "parts": [{"type": "reasoning", "text": words(20_000)}]}],
}


@pytest.mark.sampled
@pytest.mark.parametrize("kind", TOO_LARGE)
def test_w1_what_is_too_large_is_shortened_and_evicts_nothing(kind: str) -> None:
    chat = chat_of(8_000, says("user", 100), says("assistant", 100), says("user", 100))
    for message in TOO_LARGE[kind]:
        chat.say(message)
    window = checked(chat)
    assert chat.seqs() == list(range(1, window["last_seq"] + 1))
    assert window["used_tokens"] >= 2_000
    for seq in shortened(window):
        assert f"of message seq {seq} omitted" in json.dumps(window["messages"][seq - 1])
    assert not any(b"omitted" in body for body, _ in chat.dump()["messages"].values())


def test_a_question_that_fits_stays_whole() -> None:
    chat = chat_of(8_000, says("user", 100), says("assistant", 2_000), says("user", 6_500))
    assert chat.seqs() == [1, 2, 3] and shortened(checked(chat)) == [2]
    chat.say(calls("a"))
    chat.say(returns("a", "ok"))
    assert 3 not in shortened(checked(chat))


def test_a_call_above_the_budget_stays_whole_until_the_next_step() -> None:
    input = {"path": "a", "text": words(20_000)}
    chat = chat_of(8_000, says("user", 100), calls("a", input=input))
    assert chat.window()["over_budget_reason"] == "waiting_calls"
    chat.say(returns("a", "ok"))
    window = chat.window()
    assert window["over_budget_reason"] == "newest_unit"
    assert window["messages"][1]["parts"][0]["input"] == input
    chat.say(calls("b"))
    assert chat.seqs() == [1, 4] and checked(chat)


@pytest.mark.parametrize("clears", [False, True])
@pytest.mark.parametrize("strategy", ["last_n", "agent"])
def test_no_strategy_changes_the_arguments_of_a_call(strategy: str, clears: bool) -> None:
    input = {"path": "a", "text": words(600)}
    chat = chat_of(2_000, says("user", 20), strategy=strategy, clear_tool_results=clears)
    for step in range(6):
        chat.say(calls(f"c{step}", input=input))
        chat.say(returns(f"c{step}", words(3_000 if step % 2 else 200)))
        parts = [part for message in checked(chat)["messages"] for part in message["parts"]]
        assert all(part["input"] == input for part in parts if "input" in part)


@pytest.mark.parametrize("start", [[], [{"type": "step-start"}]])
def test_a_message_with_many_steps_loses_the_oldest_whole(start: list[Json]) -> None:
    writes = [{**each, "input": {"text": words(300)}} for each in ui_steps(*["ok"] * 20)["parts"]]
    writes[-1]["output"] = words(150)
    thought = {"type": "reasoning", "text": "Next."}
    parts = [part for write in writes for part in (*start, thought, write)]
    chat = chat_of(4_000, says("user", 20), {"role": "assistant", "parts": parts})
    kept = checked(chat)["messages"][1]["parts"]
    assert 4 <= len(kept) < len(parts) and kept == parts[-len(kept) :] and kept[0] == parts[0]
    assert chat.past_window(chat.window()["version"])["messages"] == chat.window()["messages"]


def test_nothing_is_shortened_in_vain_and_pinned_messages_never() -> None:
    chat = chat_of(1_000, {**says("user", 2_000), "pinned": True}, says("user", 500))
    window = chat.window()
    assert window["over_budget_reason"] == "pinned_prefix" and not shortened(window)


def test_media_in_an_output_are_never_cut() -> None:
    image = {"type": "image", "data": "A" * 4_000, "mimeType": "image/png"}
    part = returns("a", {"shot": PIXEL, "content": [image], "log": words(5_000)})["parts"][0]
    cuts = [each["output"] for each in all_cuts(part)]
    assert all(each["shot"] == PIXEL and each["content"] == [image] for each in cuts)
    assert len(cuts[-1]["log"]) < 200


def test_the_text_beside_a_file_is_cut_and_the_file_is_not() -> None:
    sound = {
        "type": "audio",
        "data": "A" * 4_000,
        "link": {"url": "https://a.example/" + "b" * 400},
    }
    part = returns("a", {**sound, "transcript": words(5_000)})["parts"][0]
    *_, last = (each["output"] for each in all_cuts(part))
    assert len(last.pop("transcript")) < 200 and last == sound


PNG = "iVBORw0KGgo" + "Ab1+" * 20_000 + "A"
SHOTS = {
    "json": json.dumps([{"text": words(20_000)}, {"data": PNG, "mimeType": "image/png"}]),
    "member": {"log": words(20_000), "shot": PNG},
    "first": f"![page](data:image/png;base64,{PNG}) {words(20_000)}",
    "middle": f"{words(10_000)} ![page](data:image/png;base64,{PNG}) {words(10_000)}",
}


@pytest.mark.sampled
@pytest.mark.parametrize("kind", SHOTS)
def test_an_image_in_a_cut_text_stays_whole_or_leaves_whole(kind: str) -> None:
    chat = chat_of(8_000, says("user", 100), calls("a"), returns("a", SHOTS[kind]))
    assert shortened(checked(chat)) == [3]
    body = json.dumps(chat.asked("openai", None).body)
    assert (f'"url": "data:image/png;base64,{PNG}"' in body) == (kind != "middle")
    assert "Ab1+" not in body.replace(PNG, "") and body.count(" word") > 1_000


def test_a_cut_part_loses_signatures_and_item_ids() -> None:
    options = {"openai": {"itemId": "msg_1", "phase": "final"}, "google": {"thoughtSignature": "s"}}
    text = cut_part({"type": "text", "text": words(500), "providerOptions": options}, 1, 7)
    assert text["providerOptions"] == {"openai": {"phase": "final"}, "google": {}}
    thinking = cut_part({"type": "thinking", "thinking": words(500), "signature": "s"}, 1, 7)
    assert thinking.keys() == {"type", "text"}


@pytest.mark.parametrize("tokenizer", ["o200k_base", "claude-4.7-estimate"])
def test_the_cost_of_a_cut_holds_for_every_seq(tokenizer: str) -> None:
    part = {"type": "text", "text": words(200)}
    counted = tokens.count_part(tokenizer, next(all_cuts(part)))
    rng = Random(1)
    for seq in (rng.randrange(10**digits) for digits in range(1, 10) for _ in range(20)):
        assert tokens.count_part(tokenizer, cut_part(part, 1, seq)) <= counted


def test_the_cost_of_a_cut_has_the_markup_of_a_chat_template() -> None:
    part = {"type": "text", "text": words(200)}
    (message,) = prepare_all([NewMessage("user", [part])], "o200k_base", False, "kimi-k3")
    (sent,) = tokens.count_parts("o200k_base", [cut_part(part, 1, 7)], "kimi-k3")
    assert message.parts[0].cut_tokens[0] >= sent


BOUND_OPTIONS = {"openai": {"itemId": "msg_BOUND"}}
FORMATTED = {
    "ai-sdk": {
        "id": "m1",
        "role": "assistant",
        "parts": [{"type": "text", "text": words(9_000), "providerMetadata": BOUND_OPTIONS}],
    },
    "ai-sdk-model": {
        "role": "assistant",
        "content": [{"type": "text", "text": words(9_000), "providerOptions": BOUND_OPTIONS}],
    },
    "bedrock": {"role": "assistant", "content": [{"text": words(9_000)}]},
    "langchain": {
        "type": "ai",
        "data": {"content": [{"type": "text", "text": words(9_000), "id": "msg_BOUND"}]},
    },
    "openai": {"role": "assistant", "content": [{"type": "text", "text": words(9_000)}]},
    "anthropic": {"role": "assistant", "content": words(9_000)},
    "gemini": {"role": "model", "parts": [{"text": words(9_000), "thoughtSignature": "BOUND"}]},
    "openai-responses": {
        "type": "message",
        "id": "msg_BOUND",
        "role": "assistant",
        "status": "completed",
        "content": [{"type": "output_text", "text": words(9_000), "annotations": []}],
    },
}


@pytest.mark.parametrize("format", FORMATTED)
def test_a_shortened_message_never_comes_back_whole_in_its_own_format(format: str) -> None:
    chat = chat_of(2_000, says("user", 20))
    if format == "openai-responses":
        chat.say({"type": "reasoning", "id": "rs_BOUND", "summary": [], "encrypted_content": "e"})
    chat.say_prepared(prepare_messages([FORMATTED[format]], format))
    chat.say(says("user", 20))
    assert b"shortened to fit" in window_as(chat.window_bytes(), format, None)
    body = json.dumps(chat.asked(format, None).body)
    assert "omitted ...]" in body and "BOUND" not in body and len(body) < 10_000


INPUT: Json = {"ratio": 1.0, "text": words(300)}
LONG = {"type": "text", "text": words(9_000)}
SPELT = json.dumps(INPUT, indent=3)
CHAT_CALL = {"id": "a", "type": "function", "function": {"name": "write", "arguments": SPELT}}
USE = {"type": "tool_use", "id": "a", "name": "write", "input": INPUT}
PARSED = [{"type": "tool_call", "id": "a", "name": "write", "args": INPUT}]
ITEM = {"type": "function_call", "id": "fc_1", "call_id": "a", "name": "write", "arguments": SPELT}
CALLS: list[tuple[str, Json]] = [
    ("openai", {"role": "assistant", "content": LONG["text"], "tool_calls": [CHAT_CALL]}),
    ("anthropic", {"role": "assistant", "content": [LONG, USE]}),
    *(
        (
            "langchain",
            {"type": "ai", "data": {"content": LONG["text"], "tool_calls": PARSED, **copy}},
        )
        for copy in (
            {"content": [LONG, USE]},
            {"content": [LONG, ITEM]},
            {"additional_kwargs": {"tool_calls": [CHAT_CALL]}},
        )
    ),
]


@pytest.mark.parametrize(("format", "call"), CALLS)
def test_a_call_beside_a_shortened_text_keeps_its_arguments(format: str, call: Json) -> None:
    chat = chat_of(2_000, says("user", 20))
    chat.say_prepared(prepare_messages([call], format))
    chat.say(returns("a", "ok"))
    written = window_as(chat.window_bytes(), format, None)
    assert b"omitted ...]" in written and len(written) < 15_000
    assert INPUT["text"].encode() in written
    assert format != "openai" or json.dumps(SPELT).encode() in written
    assert any(
        each["seq"] == 2 and "shortened" in str(each) for each in json.loads(written)["omitted"]
    )


def test_w5_a_shortened_window_is_the_same_in_every_way_to_get_it() -> None:
    messages = [says("user", 100), calls("a"), returns("a", words(20_000)), says("assistant", 50)]
    chat = chat_of(8_000, *messages)
    window = checked(chat)

    def parts(window: Json) -> list[Any]:
        return [(message["parts"], message["token_count"]) for message in window["messages"]]

    past = chat.past_window(window["version"])
    assert past["messages"] == window["messages"]
    assert (3, 3, ("shortened", 3, "trigger", None)) in past["explanation"]
    assert parts(checked(chat_of(50_000, *messages), budget=8_000)) == parts(window)
    chat.rebuild()
    assert parts(chat.window()) == parts(window)
    chat.put(token_budget=50_000)
    chat.rebuild()
    assert not shortened(chat.window())


@pytest.mark.slow
def test_w1_a_recount_counts_the_cuts_again() -> None:
    chat = chat_of(8_000, says("user", 100), calls("a"), returns("a", "龘靐 ёжик " * 4_000))
    context = chat.context("c")
    assert context is not None
    before = chat.window()["used_tokens"]
    recounts = [
        _recount(item, json.loads(item.original), "cl100k_base", "", keeps_given=False)
        for item in context.window.items
    ]
    chat.put(recounts=tuple(recounts))
    window = checked(chat, tokenizer="cl100k_base")
    assert shortened(window) == [3] and window["used_tokens"] != before
    assert chat.past_window(window["version"])["messages"] == window["messages"]


def test_clearing_takes_the_place_of_a_cut() -> None:
    steps = [each for name in "abc" for each in (calls(name), returns(name, words(20_000)))]
    chat = chat_of(6_000, says("user", 100), *steps, clear_tool_results={"keep_last": 1})
    assert shortened(checked(chat)) == [7] and chat.seqs() == list(range(1, 8))


def commands(count: int, output: int = 400) -> list[Json]:
    """The steps of an agent whose outputs are user messages."""
    return [says("assistant", 40), says("user", output)] * count


@pytest.mark.parametrize("strategy", ["last_n", "webhook"])
def test_keep_first_keeps_the_task(strategy: str) -> None:
    run = [says("system", 50), says("user", 300), *commands(12)]
    assert (2 in chat_of(2_000, *run, strategy=strategy).seqs()) == (strategy == "webhook")
    chat = chat_of(2_000, *run, strategy=strategy, keep_first=2)
    assert chat.seqs()[:3] == [1, 2, 3] and 4 not in chat.seqs()
    assert chat.seqs(budget=1_000)[:3] == [1, 2, 3]


@pytest.mark.parametrize("strategy", ["last_n", "agent"])
@pytest.mark.parametrize(("first", "cut"), [(450, []), (1_400, [1])])
def test_the_first_messages_make_room_for_a_question(
    strategy: str, first: int, cut: list[int]
) -> None:
    turns = [says("user", first), says("assistant", 10), says("user", 400), says("assistant", 10)]
    config = {"strategy": strategy, "keep_first": 1, "keep_question": True}
    chat = checked(chat_of(2_000, *turns, says("user", 1_300), **config))
    assert [seq for seq in shortened(chat) if seq != 3] == cut


def test_a_limit_does_not_count_the_first_messages() -> None:
    chat = chat_of(8_000, *[says("user", 10)] * 7, limit=4, keep_first=2)
    assert chat.seqs() == list(range(1, 8))


@pytest.mark.parametrize("value", [-1, 101, "1", True])
def test_an_invalid_keep_first_is_refused(value: object) -> None:
    with pytest.raises(InvalidPolicyError, match=r"config\.keep_first"):
        parse_strategy("agent", {"keep_first": value})


def test_an_agent_keeps_a_task_of_several_messages() -> None:
    run = [says("assistant", 10), says("user", 200), says("user", 200), *commands(19)]
    chat = chat_of(8_000, *run, strategy="auto")
    assert chat.seqs()[:3] == [1, 2, 3] and not shortened(checked(chat))


def test_an_output_is_shortened_before_the_task_and_the_task_only_if_it_must() -> None:
    chat = chat_of(8_000, says("user", 3_000), *commands(1, 20_000), strategy="agent")
    assert shortened(checked(chat)) == [3] and chat.seqs() == [1, 2, 3]
    chat = chat_of(8_000, says("user", 20_000), *commands(30), strategy="agent")
    assert shortened(checked(chat))[0] == 1


@pytest.mark.slow
@pytest.mark.generated
@pytest.mark.parametrize("strategy", ["last_n", "agent", "webhook"])
def test_w1_random_runs_fit_and_no_compaction_ends_below_half_of_its_target(strategy: str) -> None:
    for seed in range(examples(15)):
        rng = Random(seed)
        chat = chat_of(2_000, says("system", 200), says("user", 100), strategy=strategy)
        for step in range(25):
            size = rng.choice((10, 60, 140, 400, 900, 1_700, 5_000))
            kinds = [[says("user", size)], [says("assistant", size)], [ui_steps(words(size))]]
            kinds.append([calls(f"c{step}"), returns(f"c{step}", words(size))])
            for message in rng.choice(kinds):
                chat.say(message)
                window = checked(chat)
                if window["rewritten_version"] == window["version"]:
                    assert window["used_tokens"] - 200 >= 1_800 / 4, seed
