"""The refusals and silent limits of real hosts, through both clients and the providers' SDKs."""

import json
from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import pytest

from contextstore import Context
from formats.provider import Answer, Provider, Rejection, Request, Usage, running
from support.nodes.processes import RunningNode
from support.requests.apps import MODELS, App, running_app

pytestmark = [pytest.mark.slow, pytest.mark.full]

Json = dict[str, Any]
Ask = Callable[..., Json]

PICTURE = (
    "data:image/png;base64,iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk"
    "+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="
)


@pytest.fixture(scope="module")
def host(installed_sdks: None) -> Iterator[Provider]:
    with running() as provider:
        yield provider
    assert not provider.refused


@pytest.fixture(scope="module", params=MODELS)
def name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def app(name: str, node: RunningNode, host: Provider) -> Iterator[App]:
    with running_app(name, node.url, host) as app:
        yield app


@pytest.fixture
def ask(app: App, chat: Context, host: Provider) -> Ask:
    host.answer = lambda _: Answer(text="Fine.")
    host.answered.clear()
    host.rejected.clear()
    numbers = count(1)
    return lambda text, **more: app(
        {"chat": chat.id, "id": f"q{next(numbers)}", "text": text, **more}
    )


def sent(request: Request) -> str:
    return json.dumps(request.window)


def size(request: Request) -> int:
    return sent(request).count("word")


def refuse(host: Provider, rejection_of: Callable[[Request], Any]) -> None:
    def answer(request: Request) -> Answer:
        if rejection := rejection_of(request):
            raise rejection
        return Answer(text="Fine.")

    host.answer = answer


def fill(chat: Context, message_count: int, words: int) -> None:
    roles = ["user", "assistant"] * (message_count // 2)
    chat.append(*[{"role": role, "content": "word " * words} for role in roles])


def endings(answers: list[Json]) -> list[str]:
    return [answer["ending"] for answer in answers]


@pytest.mark.parametrize(
    ("message", "fields"),
    [
        ("Input Tokens Exceeded: Number of input tokens exceeds maximum length.", {}),
        ("Input length ({size} tokens) exceeds the maximum allowed length (3000 tokens).", {}),
        (
            "Invalid 'messages': array too long. Expected an array with maximum length 2048.",
            {"code": "array_above_max_length", "param": "messages"},
        ),
        (
            "This model's maximum context length is 16000 tokens. However, you requested 17000"
            " tokens ({size} in the messages, 13000 in the completion).",
            {},
        ),
    ],
    ids=["Nova", "SGLang", "OpenAI", "vLLM"],
)
def test_a_window_that_is_too_large_costs_no_answer(
    ask: Ask, host: Provider, chat: Context, message: str, fields: Json
) -> None:
    def too_large(request: Request) -> Any:
        return size(request) > 3_000 and Rejection(
            400, message.format(size=size(request)), **fields
        )

    refuse(host, too_large)

    answers = [ask("word " * 800) for _ in range(6)]

    assert (endings(answers), len(host.rejected)) == (["completed"] * 6, 1)
    assert chat.info().token_budget < 4_500


def groq(ceiling: int) -> Callable[[Request], Any]:
    def rejection_of(request: Request) -> Any:
        message = (
            "Request too large for model `m` on tokens per minute (TPM): Limit 8000, Requested"
            f" {size(request) + ceiling}, please reduce your message size and try again."
        )
        is_above = size(request) + ceiling > 8_000
        return is_above and Rejection(413, message, code="rate_limit_exceeded")

    return rejection_of


def test_a_ceiling_that_fills_the_rate_alone_costs_the_chat_no_message(
    ask: Ask, host: Provider, chat: Context
) -> None:
    ask("Hello")
    fill(chat, 20, words=230)
    budget = chat.info().token_budget
    refuse(host, groq(ceiling=8_089))

    refused = ask("One")
    refuse(host, groq(ceiling=1_000))
    answered = ask("Two")

    assert endings([refused, answered]) == ["failed", "completed"]
    assert (refused["token_budget"], chat.info().token_budget) == (None, budget)
    assert size(host.answered[-1]) == 20 * 230


def test_a_ceiling_that_leaves_room_in_the_rate_gets_a_window_of_that_size(
    ask: Ask, host: Provider, chat: Context
) -> None:
    ask("Hello")
    fill(chat, 20, words=230)
    refuse(host, groq(ceiling=5_000))

    assert ask("One")["ending"] == "completed"
    assert 900 < size(host.answered[-1]) <= 3_000


def test_a_limit_in_unknown_words_costs_at_most_three_answers(
    ask: Ask, host: Provider, chat: Context
) -> None:
    refuse(
        host, lambda request: size(request) > 10_000 and Rejection(400, "Das geht leider nicht.")
    )

    answers = [ask("word " * 1_500) for _ in range(16)]

    assert endings(answers) == [*["completed"] * 6, "failed", *["completed"] * 9]
    assert [*filter(None, (answer["token_budget"] for answer in answers))] == [
        chat.info().token_budget
    ]
    assert chat.page().hidden == []


def test_a_guardrail_of_an_older_litellm_costs_one_answer(ask: Ask, host: Provider) -> None:
    rejection = Rejection(400, "{'error': 'Violated guardrail policy'}", type="None", param="None")
    refuse(host, lambda request: "poison" in sent(request) and rejection)

    answers = [ask(text) for text in ("Say poison", "Hello", "Bye")]

    assert endings(answers) == ["failed", "completed", "completed"]
    assert answers[1]["hidden"] == [1]


@pytest.mark.parametrize("name", ["anthropic"], indirect=True)
def test_an_upload_that_was_deleted_costs_no_answer(ask: Ask, host: Provider) -> None:
    ask("Read this.", file_id="file_011")
    rejection = Rejection(404, "File not found: file_011", type="not_found_error")
    refuse(host, lambda request: "file_011" in sent(request) and rejection)

    answer = ask("Go on")

    assert (answer["ending"], answer["hidden"]) == ("completed", [1])


WITHOUT_PICTURES = pytest.mark.parametrize(
    ("status", "message"),
    [
        (404, "No endpoints found that support image input"),
        (500, "image input is not supported - hint: you may need to provide the mmproj"),
    ],
    ids=["OpenRouter", "llama-server"],
)


@WITHOUT_PICTURES
def test_a_picture_that_the_model_does_not_take_costs_one_answer(
    ask: Ask, host: Provider, chat: Context, status: int, message: str
) -> None:
    refuse(host, lambda request: "iVBOR" in sent(request) and Rejection(status, message))

    answers = [ask("What is this?", image=PICTURE), ask("Never mind"), ask("Hello"), ask("Bye")]

    assert endings(answers) == ["failed", *["completed"] * 3]
    assert (answers[1]["hidden"], chat.page().hidden) == ([1] * (status < 500), [1])


@WITHOUT_PICTURES
def test_a_picture_that_an_earlier_model_has_taken_costs_no_answer(
    ask: Ask, host: Provider, status: int, message: str
) -> None:
    ask("What is this?", image=PICTURE)
    ask("And so?")
    refuse(host, lambda request: "iVBOR" in sent(request) and Rejection(status, message))

    answers = [ask("One"), ask("Two")]

    assert endings(answers) == ["completed"] * 2
    assert [answer["hidden"] for answer in answers] == [[], [1]]
    assert "And so?" in sent(host.answered[-1])


@pytest.mark.parametrize(
    ("status", "message"),
    [
        (503, "The server is overloaded."),
        (500, "The image service is down."),
        (404, "The model `gpt-image-9` does not exist."),
        (401, "This key does not support image input."),
        (429, "Rate limit reached for images. They are not supported above it."),
    ],
)
def test_an_outage_a_key_or_a_rate_changes_no_window(
    ask: Ask, host: Provider, chat: Context, status: int, message: str
) -> None:
    ask("word " * 5_000, image=PICTURE)
    budget = chat.info().token_budget
    refuse(host, lambda _: Rejection(status, message))

    answers = [ask(text) for text in ("One", "Two", "Three")]

    assert (endings(answers), len(host.rejected)) == (["failed"] * 3, 3)
    assert (chat.info().token_budget, chat.page().hidden) == (budget, [])


@pytest.mark.parametrize("name", ["openai", "typescript"], indirect=True)
def test_ollama_keeps_a_pin_although_the_name_has_no_tag(
    ask: Ask, host: Provider, chat: Context, name: str
) -> None:
    read: list[bool] = []

    def ollama(request: Request) -> Answer:
        sizes = [len(json.dumps(message).split()) for message in request.window["messages"]]
        read.append(sum(sizes) <= 4_096 and "allergic" in sent(request))
        while sum(sizes) > 4_096:
            sizes.pop(0)
        return Answer(text="Fine.", usage=Usage(sum(sizes)), fingerprint="fp_ollama")

    host.answer = ollama
    chat.append({"role": "user", "content": "I am allergic to nuts.", "pinned": True})

    for _ in range(16):
        ask("word " * 500, model="llama3.2")

    assert chat.info().token_budget == 3_072
    # The AI SDK passes no fingerprint on, so only the first loss shows the limit.
    assert read.count(False) == (name == "typescript")
