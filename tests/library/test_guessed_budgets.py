"""A budget that nobody chose cuts no question, and rises with the model that answers (W1)."""

from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from contextstore import Store
from support.nodes.processes import running_node

Json = dict[str, Any]
CONTRACT = {"role": "user", "content": "The tenant pays rent. " * 2_800 + "Is this fair?"}


def response(model: str) -> Json:
    choice = {"index": 0, "message": {"role": "assistant", "content": "Yes."}}
    usage = {"prompt_tokens": 14_010, "completion_tokens": 2}
    return {"object": "chat.completion", "model": model, "choices": [choice], "usage": usage}


def step(number: int) -> list[Json]:
    call = {"id": f"c{number}", "type": "function", "function": {"name": "law", "arguments": "{}"}}
    return [
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": call["id"], "content": "A law says so. " * 200},
    ]


@pytest.mark.sampled
@pytest.mark.filterwarnings("ignore:The model 'our-own-model' is unknown")
@pytest.mark.parametrize("settings", [{}, {"policy": "last_n"}, {"model": "our-own-model"}])
def test_w1_a_guessed_budget_cuts_no_question(store: Store, settings: Json):
    chat = store.context(uuid4().hex, **settings)
    earlier = [
        {"role": "user", "content": "I rent a flat."},
        {"role": "assistant", "content": "Ok"},
    ]
    chat.append([*earlier, CONTRACT])

    window = chat.window("openai")

    assert window.messages == [*earlier, CONTRACT]
    assert (window.over_budget, window.token_budget) == (True, 8_192)


@pytest.mark.slow
@pytest.mark.full
def test_w1_a_question_in_several_parts_stays_whole_for_claude(store: Store):
    texts = ["借主は毎月家賃を支払う。" * 900, "Der Vermieter heizt. " * 1_200, "Ist das fair?"]
    chat = store.context(uuid4().hex)
    chat.append({"role": "user", "content": [{"type": "text", "text": each} for each in texts]})
    first = chat.window("anthropic")

    chat.append(response("claude-sonnet-4-5"))
    later = chat.step("anthropic", {"role": "user", "content": "Warum?"})

    assert first.over_budget and later.token_budget == 32_000
    for window in first, later:
        assert [part["text"] for part in window.messages[0]["content"]] == texts


@pytest.mark.slow
@pytest.mark.full
def test_w1_the_steps_after_such_a_question_have_the_budget_to_themselves(store: Store):
    chat = store.context(uuid4().hex)
    question_tokens = chat.append(CONTRACT).token_estimate

    for number in range(12):
        chat.append(step(number))
        window = chat.window("openai")
        assert window.used_tokens <= 8_192 + question_tokens

    assert window.messages[0] == CONTRACT
    assert window.messages[-4:] == [*step(10), *step(11)]
    chat.append([{"role": "assistant", "content": "Yes."}, {"role": "user", "content": "Why?"}])
    assert not chat.window("openai").over_budget


@pytest.mark.slow
@pytest.mark.full
def test_w1_a_chosen_budget_still_cuts_the_question(store: Store):
    own, unset = store.context(uuid4().hex, budget=8_192), store.context(uuid4().hex)
    own.append(CONTRACT)
    unset.append(CONTRACT)

    assert own.window("openai").used_tokens <= 8_192
    assert unset.window("openai", budget=8_192).used_tokens <= 8_192
    assert unset.window("openai", model="gpt-4").used_tokens <= 8_192
    own.append(response("gpt-5"))
    assert own.window("openai").token_budget == 8_192


@pytest.mark.slow
@pytest.mark.full
def test_w1_the_default_of_an_operator_is_chosen(tmp_path: Path):
    with running_node(tmp_path, "--default-token-budget", "8192") as node, Store(node.url) as store:
        chat = store.context("c")
        chat.append(CONTRACT)
        assert chat.window("openai").used_tokens <= 8_192
        chat.append(response("gpt-5"))
        assert chat.window("openai").token_budget == 8_192


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("model", "budget"),
    [
        ("gpt-5", 32_000),
        ("gpt-3.5-turbo", 12_289),
        ("gpt-4", 8_192),
        ("qwen3:32b", 8_192),
        ("our-own-model", 8_192),
    ],
)
def test_w1_a_guessed_budget_rises_for_a_hosted_model(store: Store, model: str, budget: int):
    id = uuid4().hex
    chat = store.context(id, instructions="You are a lawyer.")
    chat.append(CONTRACT)

    chat.append(response(model))
    window = store.context(id, instructions="Be brief.").step(
        "openai", {"role": "user", "content": "Why?"}
    )

    assert window.token_budget == budget
    assert (CONTRACT in window.messages) == (budget == 32_000)


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("policy", ["auto", "last_n"])
def test_w1_a_question_may_follow_its_document_as_another_message(store: Store, policy: str):
    chat = store.context(uuid4().hex, policy=policy)
    asked = [{"role": "user", "content": "Here it is:"}, CONTRACT]
    asked.append({"role": "user", "content": "Ist das fair?"})

    for message in [*asked, *step(1)]:
        chat.append(message)

    window = chat.window("openai")
    assert (window.messages, window.over_budget) == ([*asked, *step(1)], True)
    chat.append([{"role": "assistant", "content": "Ja."}, {"role": "user", "content": "Warum?"}])
    assert not chat.window("openai").over_budget


@pytest.mark.slow
@pytest.mark.full
def test_w1_a_chat_without_answers_keeps_few_messages_outside_the_budget(store: Store):
    chat = store.context(uuid4().hex)
    tokens = [chat.append(CONTRACT).token_estimate for _ in range(7)]
    assert chat.window("openai").used_tokens <= 8_192 + sum(tokens[-4:])
