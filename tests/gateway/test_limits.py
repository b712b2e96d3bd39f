"""The gateway learns what the model takes, and fits each window to it."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from context_gateway.fitting import limits
from context_gateway.protocol.refusals import as_overflow, listed_limit
from context_gateway.upstream.call_queue import CallQueue
from support.gateway.gateways import WEATHER, Gateway, error_of, running_gateway
from support.gateway.model_server import Model, running_model
from support.nodes.processes import RunningNode


def question(number: int) -> str:
    return f"Question {number}: " + "tell me more about the weekend " * 12


def chat(gateway: Gateway, turns: int, **body: Any) -> list[dict[str, Any]]:
    responses = [gateway.ask(question(0), **body)]
    for number in range(1, turns):
        responses.append(gateway.ask(question(number), responses[-1], **body))
    return responses


def has_lost_a_question(model: Model) -> bool:
    """A note may still quote it."""
    return not any(text.startswith("Question 1:") for _, text in model.said())


@pytest.mark.slow
def test_a_long_chat_is_never_refused_and_keeps_the_prompt_cache(gateway: Gateway, model: Model):
    usages = [each["usage"] for each in chat(gateway, 80, instructions="Be brief.")]
    assert (len(model.requests), model.refusals) == (80, 0)
    assert model.said()[0] == ("system", "Be brief.") and has_lost_a_question(model)
    # The store counts far less than this model, and is corrected by the usage.
    assert 2_000 < max(usage["input_tokens"] for usage in usages) < 3_300
    cached = sum(usage["input_tokens_details"]["cached_tokens"] for usage in usages)
    assert cached / sum(usage["input_tokens"] for usage in usages) > 0.75


@pytest.mark.slow
def test_a_conversation_keeps_its_opening(gateway: Gateway, model: Model):
    rules = {"items": [{"role": "user", "content": "RULES"}]}
    name = gateway.http.post("/conversations", json=rules).json()["id"]
    for number in range(12):
        gateway.ask(question(number) * 4, conversation=name)
    said = str(model.said())
    assert "RULES" in said and "Question 0:" in said and "Question 1:" not in said


@pytest.mark.slow
def test_a_limit_is_learned_from_one_refusal(node: RunningNode, keys: dict[str, str]):
    with running_model(2_000, lists_limit=False) as model:
        with running_gateway(node.url, model.url, key=keys["acme"]) as gateway:
            last = chat(gateway, 40)[-1]
            assert (len(model.requests), model.refusals) == (41, 1)
        with running_gateway(node.url, model.url, key=keys["acme"]) as gateway:
            for number in range(20):
                last = gateway.ask(question(number), last)
        assert model.refusals == 2, "each gateway learns it once"


@pytest.mark.slow
def test_without_truncation_a_long_input_fails(gateway: Gateway, model: Model):
    last = chat(gateway, 30)[-1]
    assert has_lost_a_question(model)
    outgrown = gateway.post("More", previous_response_id=last["id"], truncation="disabled")
    long = gateway.post(question(0) * 40, truncation="disabled")
    for refused in (outgrown, long):
        assert error_of(refused) == (400, "context_length_exceeded")
        assert "4000 tokens" in refused.text
    assert model.refusals == 2
    assert gateway.ask("More", last)["status"] == "completed"


@pytest.mark.slow
def test_w12_a_turn_with_less_room_does_not_shrink_the_later_ones(gateway: Gateway, model: Model):
    last = chat(gateway, 14)[-1]
    last = gateway.ask("A title?", last, instructions="Be brief. " * 500)
    assert "Re: Question 4:" not in str(model.said())

    gateway.ask("More", last)

    assert "Re: Question 4:" in str(model.said())


@pytest.mark.slow
def test_a_server_that_cuts_in_silence_gets_the_limit_by_hand(
    node: RunningNode, keys: dict[str, str]
):
    options = "--context-tokens", "1000", "--truncation", "disabled"
    with (
        running_model(lists_limit=False) as model,
        running_gateway(node.url, model.url, *options, key=keys["acme"]) as gateway,
    ):
        responses = chat(gateway, 20, truncation="auto")
        refused = gateway.post(question(0) * 20)
    assert max(each["usage"]["input_tokens"] for each in responses) < 1_000
    assert error_of(refused) == (400, "context_length_exceeded")


@pytest.mark.sampled
@pytest.mark.parametrize("store", [True, False])
def test_a_question_is_never_cut(gateway: Gateway, model: Model, store: bool):
    assert error_of(gateway.post(question(0) * 60, store=store)) == (400, "context_length_exceeded")
    assert not model.requests


@pytest.mark.slow
def test_a_history_that_is_not_stored_is_never_refused(gateway: Gateway, model: Model):
    history = []
    for number in range(60):
        history.append({"role": "user", "content": question(number)})
        history += gateway.ask(history, store=False)["output"]
    assert model.refusals == 0


def test_tools_take_no_room_from_a_model_that_gets_none(gateway: Gateway, model: Model):
    tools = [{**WEATHER, "description": "word " * 2_900}]
    chat(gateway, 3, model="phi-4", tools=tools)
    assert len(model.said()) == 5 and "tools" not in model.requests[-1]
    assert gateway.post("Hi", model="phi-4", tools=tools, tool_choice="required").status_code == 400


@pytest.mark.slow
def test_the_answer_has_room(gateway: Gateway, model: Model):
    last = chat(gateway, 30, max_output_tokens=100_000)[-1]
    assert last["usage"]["input_tokens"] + model.requests[-1]["max_tokens"] <= 4_100
    assert model.requests[-1]["max_tokens"] >= 1_000
    too_large = gateway.post("Hi", instructions="word " * 5_000)
    assert error_of(too_large) == (400, "context_length_exceeded")


def test_neither_a_long_chat_nor_another_key_pushes_out_what_was_learned(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr(limits, "LEARNED_MAX", 6)
    server: Any = SimpleNamespace(
        limit=lambda *_: asyncio.sleep(0, 4_000), is_strict=True, cuts_silently=False
    )
    tracker = limits.LimitTracker(server, CallQueue(1), None)

    async def ratio(key: str, chat: int, turns: int) -> float:
        """Return the ratio with which a request begins. Its answer reveals 0.5."""
        caller = await limits.Caller(key, "chat").in_chat(chat, [{}] * turns)
        found = await tracker.limits(caller, None)
        tracker.learn(caller, found, 1_000, {"prompt_tokens": 500})
        return found.token_ratio

    async def check() -> None:
        assert await ratio("a", 0, 1) == 1
        for number in range(20):
            await ratio("a", 1, number)
        for number in range(20):
            await ratio("b", number, 1)
        assert [await ratio("a", 0, 2), await ratio("b", 0, 2)] == [0.5, 1]

    asyncio.run(check())


@pytest.mark.parametrize(
    ("message", "sizes"),
    [
        (
            "This model's maximum context length is 4096 tokens. However, you requested 5100"
            " tokens (5000 in the messages, 100 in the completion).",
            (4096, 5000),
        ),
        (
            "This model's maximum context length is 4096 tokens. However, your request has 5000"
            " input tokens.",
            (4096, 5000),
        ),
        ("request (5000 tokens) exceeds the available context size (4096 tokens)", (4096, 5000)),
        ("prompt is too long: 5000 tokens > 4096 maximum", (4096, 5000)),
        ("litellm.ContextWindowExceededError: too long", (None, None)),
        ("prompt too long; exceeded max context length by 146 tokens", (None, None)),
        (
            "The input (5000 tokens) is longer than the model's context length (4096 tokens).",
            (4096, 5000),
        ),
        (
            "The input token count (5000) exceeds the maximum number of tokens allowed (4096)",
            (4096, 5000),
        ),
        (
            "This model's maximum prompt length is 4096 but the request contains 5000 tokens",
            (4096, 5000),
        ),
        ("Input is too long for requested model.", (None, None)),
    ],
)
def test_a_refusal_gives_its_sizes(message: str, sizes: tuple[int | None, int | None]):
    overflow = as_overflow(400, {"error": {"message": message}})
    assert overflow is not None and (overflow.limit, overflow.prompt_tokens) == sizes


def test_a_list_of_models_gives_the_limit_of_one():
    models = [{"id": "a", "max_model_len": 10}, {"id": "b", "context_length": 20}, {"id": "c"}]
    assert [listed_limit(models, name) for name in "abcd"] == [10, 20, None, None]
    assert as_overflow(400, {"error": {"message": "temperature must be below 2"}}) is None
