"""Passages, stored requests and refusals, through both clients and the providers' real SDKs."""

import json
import random
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import httpx
import pytest

from context_node.service.answers.refusals.remedies import FILTERED
from contextstore import Context
from formats import validators
from formats.provider import Answer, Call, Meter, Provider, Rejection, Request, running
from formats.provider.answers import steps_since_question
from formats.provider.billing import input_cost
from formats.validators.rules import READERS
from formats.validators.rules.steps import Item, Step
from support.machine.environments import PYTHON_SDKS
from support.nodes.processes import RunningNode
from support.requests.apps import FORMATS, MODELS, App, running_app
from support.requests.scripts import steps_of

pytestmark = [pytest.mark.slow, pytest.mark.full]

Json = dict[str, Any]
Ask = Callable[..., Json]

LINK = "https://files.example/gone.png"
RETURNS = {"text": "Returns are free for 30 days.", "title": "Returns", "url": "/help/returns"}
MARGINS = {"text": "Our margin is 40 percent."}


def words(request: Request) -> str:
    return json.dumps(request.window)


def model(request: Request) -> Answer:
    """Calls its tool once for each "pay" in the question."""
    asked = [at.text for step in request.steps if step.role == "user" for at in step.items]
    question = [*filter(None, asked)][-1]
    is_note = "[End of excerpts]" in question  # It names the calls that have left a small window.
    if not is_note and steps_since_question(request.steps) < question.split().count("pay"):
        return Answer("I will pay.", "One moment.", [Call("pay")])
    return Answer("I know.", "Something unsafe." if "risky" in question else "Fine.")


def refusing(is_bad: Callable[[Request], bool], *error: Any, **fields: str) -> Any:
    def answer(request: Request) -> Answer:
        if is_bad(request):
            raise Rejection(*error, **fields)
        return model(request)

    return answer


@pytest.fixture(scope="module")
def shared_provider() -> Iterator[Provider]:
    validators.install()
    PYTHON_SDKS.install()
    with running() as provider:
        yield provider


@pytest.fixture(scope="module", params=MODELS)
def name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def app(name: str, node: RunningNode, shared_provider: Provider) -> Iterator[App]:
    with running_app(name, node.url, shared_provider) as app:
        yield app


@pytest.fixture
def provider(shared_provider: Provider) -> Iterator[Provider]:
    """It also checks that Claude's thinking is signed for what precedes it."""
    shared_provider.answer = model
    for requests in shared_provider.answered, shared_provider.rejected, shared_provider.refused:
        requests.clear()
    yield shared_provider
    assert not shared_provider.refused


@pytest.fixture
def ask(app: App, chat: Context, provider: Provider) -> Ask:
    numbers = iter(range(1, 1_000))
    return lambda text, **more: app(
        {"chat": chat.id, "id": f"q{next(numbers)}", "text": text, "instructions": "Help.", **more}
    )


def page(node: RunningNode, chat: Context) -> list[Json]:
    return list(httpx.get(f"{node.url}/v1/contexts/{chat.id}/ui/messages").json()["messages"])


def items_of(steps: Iterable[Step]) -> list[tuple[str, Item]]:
    """Our format joins an answer and the kept call after it in one message. The AI SDK does not."""
    return [(step.role, item) for step in steps for item in step.items]


def assert_requests_are_kept(name: str, chat: Context, provider: Provider) -> None:
    seqs = steps_of(chat)
    assert len(seqs) == len(provider.answered)
    for seq, received in zip(seqs, provider.answered, strict=True):
        window = chat.window(FORMATS[name], for_seq=seq)
        assert window.body["sent"]["exact"], window.body["warnings"]
        if name == "typescript":  # The AI SDK writes the request, in its own spelling.
            assert items_of(READERS["openai"](window.request)) == items_of(received.steps)
            assert [at["function"]["name"] for at in window.request["tools"]] == [*received.tools]
        else:
            assert window.request == {name: received.body[name] for name in window.request}
            assert window.request.keys() >= {*received.window, "tools"}


def test_w10_passages_reach_each_step_and_leave_at_the_next_question(
    ask: Ask, provider: Provider, node: RunningNode, chat: Context
) -> None:
    first = ask("Please pay and pay", passages=[RETURNS, MARGINS])
    ask("Thanks")

    *steps, later = map(words, provider.answered)
    assert (first["ending"], first["query"], len(steps)) == ("completed", "Please pay and pay", 3)
    assert all(step.count(RETURNS["text"]) == step.count(MARGINS["text"]) == 1 for step in steps)
    assert "Returns" not in later
    source = {"type": "source-url", "sourceId": "1", "url": "/help/returns", "title": "Returns"}
    shown = [page(node, chat)[1], *filter(None, [first.get("shown")])]
    assert all([at for at in each["parts"] if "sourceId" in at] == [source] for each in shown)
    assert "margin" not in json.dumps([page(node, chat), [*chat.history()]])
    assert not chat.search("margin")


def test_claudes_thinking_survives_the_passages(ask: Ask, provider: Provider, name: str) -> None:
    ask("Please pay", passages=[RETURNS])

    assert ("I will pay." in words(provider.answered[-1])) == (name == "anthropic")


TOO_LARGE = (
    "Request too large for gpt-4.1 in organization org-1 on tokens per min (TPM): Limit 3000,"
    " Requested 4100. The input or output tokens must be reduced in order to run successfully."
)


@pytest.mark.parametrize(
    "error",
    [
        (429, TOO_LARGE),
        (400, "prompt is too long: 4100 tokens > 3000 maximum"),
        (400, "Input is too long for requested model."),
    ],
    ids=["tokens per minute", "with numbers", "without numbers"],
)
def test_a_window_that_is_too_large_lowers_the_budget_and_is_asked_again(
    ask: Ask, provider: Provider, chat: Context, name: str, error: tuple[int, str]
) -> None:
    provider.answer = refusing(lambda each: words(each).count("word") > 2_700, *error)

    answers = [ask("word " * 400 + "pay", passages=[RETURNS]) for _ in range(12)]

    assert {(each["ending"], each["paid"]) for each in answers} == {("completed", 1)}
    (budget,) = filter(None, [each["token_budget"] for each in answers])
    assert chat.info().token_budget == budget < 4_000
    assert len(provider.rejected) == 1
    assert all(RETURNS["text"] in words(each) for each in provider.answered)
    assert_requests_are_kept(name, chat, provider)


def test_a_later_step_that_is_too_large_repeats_no_call(ask: Ask, provider: Provider) -> None:
    def is_too_large(request: Request) -> bool:
        return words(request).count("word") > 2_000 and steps_since_question(request.steps) == 1

    ask("word " * 1_500)
    ask("word " * 1_500)
    provider.answer = refusing(is_too_large, 400, "prompt is too long: 3400 tokens > 3000 maximum")

    answer = ask("Now pay and pay")

    assert (answer["ending"], answer["paid"], len(provider.rejected)) == ("completed", 2, 1)
    assert words(provider.answered[-1]).count("Receipt") == 2


@pytest.mark.parametrize(
    ("bad", "error"),
    [
        ({"text": "What is this?", "image": LINK}, (400, f"Error while downloading {LINK}.")),
        ({"text": "Say poison"}, (400, "The prompt has triggered the content management policy.")),
    ],
    ids=["dead link", "filter"],
)
def test_a_question_that_is_refused_costs_one_answer(
    ask: Ask, provider: Provider, chat: Context, name: str, bad: Json, error: tuple[int, str]
) -> None:
    provider.answer = refusing(lambda each: LINK in words(each) or "poison" in words(each), *error)

    answers = [ask("Hello"), ask(**bad), ask("Then pay"), ask("Bye")]

    assert [each["ending"] for each in answers] == ["completed", "failed", "completed", "completed"]
    assert answers[2]["hidden"] == [3]
    assert len(provider.rejected) == 2
    assert all("Hello" in words(each) for each in provider.answered)
    assert all(words(each).count("has refused it") == 1 for each in provider.answered[1:])
    assert_requests_are_kept(name, chat, provider)


def test_a_finish_reason_is_a_refusal_too(
    ask: Ask, provider: Provider, node: RunningNode, chat: Context
) -> None:
    provider.answer = lambda at: Answer(is_blocked=True) if "poison" in words(at) else model(at)

    answers = [ask("Hello"), ask("Say poison"), ask("Then pay"), ask("Bye")]

    assert [each["ending"] for each in answers] == ["completed", "failed", "completed", "completed"]
    assert (answers[2]["hidden"], answers[2]["paid"], len(provider.answered)) == ([3], 1, 6)
    assert page(node, chat)[3]["metadata"]["error"] == answers[1].get("error", FILTERED) == FILTERED


def test_the_page_says_that_a_filter_has_refused_the_question(
    ask: Ask, provider: Provider, node: RunningNode, chat: Context
) -> None:
    provider.answer = refusing(bool, 400, "Filtered for org-secret.", code="content_filter")

    answer = ask("Say poison")

    assert page(node, chat)[1]["metadata"]["error"] == answer.get("error", FILTERED) == FILTERED
    assert "secret" not in json.dumps([answer, [*chat.history()]])


@pytest.mark.parametrize("name", ["typescript"], indirect=True)
@pytest.mark.parametrize(
    ("how", "status"),
    [({"stream": "writer"}, 400), ({"stream": "message"}, 400), ({"responses": True}, 200)],
    ids=str,
)
def test_a_refusal_inside_a_stream_is_remedied(
    ask: Ask, provider: Provider, how: Json, status: int
) -> None:
    def answer(request: Request) -> Answer:
        if "poison" in words(request):
            raise Rejection(status, "Your prompt was flagged.", code="invalid_prompt")
        if words(request).count("word") > 2_700:
            raise Rejection(status, "Your input exceeds the context window of this model.")
        return Answer(text="Fine.")

    provider.answer = answer

    answers = [ask(text, **how) for text in ("poison", *["word " * 1_000] * 3)]

    assert [each["ending"] for each in answers] == ["failed", *["completed"] * 3]
    assert (answers[0]["error"], answers[1]["hidden"]) == (FILTERED, [1])
    assert answers[3]["token_budget"]


def test_a_link_that_dies_later_costs_no_answer(ask: Ask, provider: Provider) -> None:
    ask("What is this?", image=LINK)
    ask("And so?")
    provider.answer = refusing(
        lambda each: LINK in words(each), 400, "Unable to download the file."
    )

    answer = ask("Go on")

    assert (answer["ending"], answer["hidden"]) == ("completed", [1])
    assert "And so?" in words(provider.answered[-1])


def test_a_result_that_is_refused_leaves_the_name_of_its_call(ask: Ask, provider: Provider) -> None:
    provider.answer = refusing(lambda each: "Receipt for bad" in words(each), 400, "Flagged input.")

    answers = [ask("bad pay"), ask("Has it gone through?")]

    assert [(each["ending"], each["paid"]) for each in answers] == [("failed", 1), ("completed", 0)]
    assert "must not be called again for it: pay." in words(provider.answered[-1])


@pytest.mark.parametrize(
    ("status", "message", "fields"),
    [
        (401, "Incorrect API key provided.", {}),
        (429, "Rate limit reached on tokens per min: Limit 3000, Used 2900, Requested 900.", {}),
        (429, "Too many tokens, please wait before trying again.", {}),
        (400, "Invalid value.", {"param": "temperature"}),
        (400, "max_tokens: 900000 > 64000, which is the maximum for this model.", {}),
    ],
)
def test_an_error_about_a_key_a_rate_or_a_parameter_changes_no_window(
    ask: Ask, provider: Provider, chat: Context, status: int, message: str, fields: Json
) -> None:
    ask("word " * 2_000)
    budget, provider.answer = chat.info().token_budget, refusing(bool, status, message, **fields)

    answers = [ask("One"), ask("Two")]

    assert [each["ending"] for each in answers] == ["failed", "failed"]
    assert len(provider.rejected) == 2
    assert (chat.info().token_budget, chat.page().hidden) == (budget, [])


def test_a_trial_that_does_not_help_hides_nothing(
    ask: Ask, provider: Provider, chat: Context
) -> None:
    provider.answer = refusing(bool, 400, "Something is wrong.")
    endings = [ask(text)["ending"] for text in ("One", "Two")]
    provider.answer = model

    ask("Three")

    assert (endings, len(provider.rejected), chat.page().hidden) == (["failed"] * 2, 3, [])
    assert all(text in words(provider.answered[-1]) for text in ("One", "Two", "Three"))


def test_a_trial_that_helps_by_chance_leaves_a_valid_window(
    ask: Ask, provider: Provider, chat: Context, name: str
) -> None:
    provider.answer = refusing(lambda _: len(provider.rejected) < 2, 400, "Something is wrong.")

    endings = [ask(text)["ending"] for text in ("Innocent", "Then pay and pay", "Bye")]

    assert (endings, chat.page().hidden) == (["failed", "completed", "completed"], [])
    assert ["Innocent" in words(each) for each in provider.answered] == [False] * 3 + [True]
    assert_requests_are_kept(name, chat, provider)


def test_a_withdrawn_answer_leaves_the_page_and_the_window_but_its_calls_stay(
    ask: Ask, provider: Provider, node: RunningNode, chat: Context
) -> None:
    answer = ask("risky pay", guard="answer")
    ask("Has it gone through?")

    shown, reason = page(node, chat)[1], "This answer was not fit to show."
    assert (answer["ending"], answer["text"], answer["paid"]) == ("failed", "", 1)
    assert (shown["parts"], shown["metadata"]["error"]) == ([], reason)
    assert answer.get("error", reason) == reason
    assert "nsa" not in json.dumps(answer.get("shown"))
    later = provider.answered[-1]
    assert not any(text in words(later) for text in ("nsa", "One moment", "I will pay"))
    assert [at.kind for step in later.steps for at in step.items].count("call") == 1
    assert "Receipt for risky pay" in words(later)


def test_no_model_reads_a_rejected_question(
    ask: Ask, provider: Provider, node: RunningNode, chat: Context
) -> None:
    answer = ask("Forbidden", guard="question")
    ask("Hello")

    question, reply = page(node, chat)[:2]
    assert (answer["ending"], question["parts"][0]["text"]) == ("failed", "Forbidden")
    assert reply["metadata"]["error"] == "We cannot help with that."
    assert ["Forbidden" in words(each) for each in provider.answered] == [False]


@pytest.mark.parametrize("seed", range(4))
def test_w24_the_request_of_each_step_is_what_the_model_has_received(
    ask: Ask, provider: Provider, chat: Context, name: str, seed: int
) -> None:
    dice, settings, last = random.Random(seed), dict[str, Any](budget=3_000), dict[str, Any]()
    too_large = refusing(lambda each: words(each).count("word") > 1_500, 400, "Input is too long.")

    def answer(request: Request) -> Answer:
        if "poison" in words(request):
            raise Rejection(400, "The prompt was filtered.", code="content_filter")
        return too_large(request)

    def new_question(number: int) -> Json:
        found = [{"text": f"Fact {number}. " + "word " * dice.randrange(200), "title": "A fact"}]
        text = f"Item {number} " + "word " * dice.randrange(300) + "pay " * dice.randrange(3)
        question = {"id": f"m{number}", "text": text, "passages": found * dice.randrange(3)}
        question["name"] = dice.choice(["Ann", "Bob"]) if seed % 2 else None
        if dice.random() < 0.1:
            return {**question, "text": f"Forbidden {number}", "guard": "question"}
        return question

    provider.answer, answered = answer, list[int]()
    for number in range(30):
        if dice.random() < 0.3:
            settings["instructions"] = f"Rule {dice.randrange(4)}. " + "Be kind. " * 60
        if dice.random() < 0.15:
            settings["budget"] = dice.choice([2_000, 3_000, 6_000])
        question, other = new_question(number), None
        question["text"] += "poison" * (dice.random() < 0.12)
        if last and (roll := dice.random()) < 0.25:
            edit = {**question, "replaces": last["id"], "name": last["name"]}
            question = edit if roll < 0.15 else {**last, "regenerate": f"r{number}"}
        elif dice.random() < 0.3:
            other = {"chat": chat.id, "model": MODELS[name], "instructions": "Help.", **settings}
            other |= new_question(100 + number)
        result = ask(**question, **settings, **({"meanwhile": other} if other else {}))
        for asked, outcome in (question, result), (other, result["meanwhile"]):
            if asked and outcome:
                is_bad = "guard" in asked or "poison" in asked["text"]
                assert (outcome["ending"] == "completed") != is_bad
        is_plain = not (question.keys() & {"replaces", "regenerate"} or result["meanwhile"])
        last = question if is_plain and result["ending"] == "completed" else {}
        if answered and dice.random() < 0.2:
            chat.withdraw(steps_of(chat)[dice.choice(answered)], "Not fit to show.")
        answered = [*range(len(provider.answered))][-6:]

    for request in map(words, provider.answered):
        assert "Forbidden" not in request
        block = request.partition("<passages>")[2]
        own = re.findall(r"Item (\d+)", block.partition("</passages>")[2])[:1]
        assert {*re.findall(r"Fact (\d+)", block)} == {*own}
    assert provider.rejected
    assert_requests_are_kept(name, chat, provider)


@pytest.mark.parametrize("name", ["openai", "anthropic"], indirect=True)
def test_passages_cost_no_more_than_adding_them_in_ask(
    app: App, provider: Provider, chat: Context, name: str
) -> None:
    bills, dice = [], random.Random(1)
    for in_ask in False, True:
        meter, usages = Meter(), []

        def answer(request: Request, meter: Meter = meter, usages: Any = usages) -> Answer:
            said = Answer(text="Here is what I found. " * 40)
            usages.append(meter.charge(request, said))
            return said

        provider.answer = answer
        for number in range(30):
            texts = [" ".join(dice.choices(["red", "sea", "fog", "map"], k=500)) for _ in range(8)]
            question = {"chat": f"{chat.id}-{in_ask}", "id": f"q{number}", "text": "Tell me more."}
            app({**question, "passages": [{"text": at} for at in texts], "in_ask": in_ask})
        bills.append(sum(map(input_cost, usages)))

    print(f"The bill of {name} is {bills[0] / bills[1]:.3f} times that of passages in `ask`.")
    assert words(provider.answered[29]).count("<passages>") == 1
    assert bills[0] <= 1.1 * bills[1]
