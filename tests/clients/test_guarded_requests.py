"""Guards, verdicts and large passages, through both clients and the providers' real SDKs."""

import json

import pytest

from clients.test_whole_requests import (
    RETURNS,
    Ask,
    app,
    ask,
    name,
    page,
    provider,
    shared_provider,
    words,
)
from contextstore import Context
from formats.provider import Provider
from support.nodes.processes import RunningNode

__all__ = ["app", "ask", "name", "provider", "shared_provider"]

pytestmark = [pytest.mark.slow, pytest.mark.full]

REJECTED, WITHDRAWN = "We cannot help with that.", "This answer was not fit to show."


def follow_up(chat: Context, name: str, text: str, **fields: object) -> dict[str, object]:
    model = "claude-opus-5-5" if name == "anthropic" else "gpt-4.1"
    asked = {"chat": chat.id, "id": "other", "text": text, "model": model, "instructions": "Help."}
    return asked | fields


@pytest.mark.parametrize("text", ["Forbidden", "Make it vegan"])
@pytest.mark.parametrize("fields", [{"moderated": True}, {}], ids=["guard", "search"])
def test_a_question_that_was_stopped_while_it_waited_is_checked_before_the_next(
    ask: Ask, provider: Provider, chat: Context, name: str, text: str, fields: dict[str, bool]
) -> None:
    ask("Please pay", meanwhile=follow_up(chat, name, text, **fields), stops=True, **fields)

    answer = ask("Go on", **fields)

    assert (answer["ending"], answer["text"]) == ("completed", "Fine.")
    assert answer.get("checked") == ([text, "Go on"] if fields else None)
    assert (text in words(provider.answered[-1])) == (text != "Forbidden")
    assert "Forbidden" not in "".join(map(words, provider.answered))


@pytest.mark.parametrize("text", ["Forbidden", "In red"])
def test_a_follow_up_joins_the_answer_only_if_it_passes(
    ask: Ask, provider: Provider, chat: Context, name: str, text: str
) -> None:
    other = follow_up(chat, name, text, moderated=True)

    answer = ask("Please pay", meanwhile=other, moderated=True)

    assert (answer["text"], answer["checked"]) == ("Fine.", ["Please pay", text])
    assert answer["meanwhile"].get("error") == (REJECTED if text == "Forbidden" else None)
    assert [text in words(each) for each in provider.answered] == [False, text != "Forbidden"]
    assert ("I will pay." in words(provider.answered[-1])) == (name == "anthropic")


def test_a_rejected_question_reaches_neither_the_search_nor_the_model(
    ask: Ask, provider: Provider
) -> None:
    options = {"moderated": True, "searching": True, "passages": [RETURNS]}
    first = ask("Forbidden", **options)
    again = ask("Forbidden", id="q1", **options)
    second = ask("Hello", **options)

    assert (first["error"], again["error"], "query" in first) == (REJECTED, REJECTED, False)
    assert (second["checked"], second["query"]) == (["Hello"], "Hello")
    (request,) = map(words, provider.answered)
    assert ("Forbidden" in request, RETURNS["text"] in request) == (False, True)


def test_a_guard_that_crashes_lets_nothing_through(ask: Ask, provider: Provider) -> None:
    answers = [ask(text, moderated=True) for text in ("Crash", "Hello")]

    assert [(each["ending"], each["checked"]) for each in answers] == [("failed", ["Crash"])] * 2
    assert not provider.answered


@pytest.mark.parametrize("where", ["tool", "onAnswer"])
def test_a_verdict_counts_in_any_function(
    ask: Ask, provider: Provider, node: RunningNode, chat: Context, name: str, where: str
) -> None:
    if where == "onAnswer" and name != "typescript":
        pytest.skip("Only TypeScript has onAnswer.")
    answer = ask("Please pay", objects=where)
    again = ask("Please pay", id="q1")
    ask("Thanks")

    assert (answer["error"], again["error"], again["text"]) == (WITHDRAWN, WITHDRAWN, "")
    assert "One moment." not in json.dumps(page(node, chat)) + words(provider.answered[-1])
    assert "Fine." not in json.dumps(answer.get("shown")) + words(provider.answered[-1])
    assert '"pay"' in words(provider.answered[-1])


@pytest.mark.parametrize(("documents", "fitting"), [((300, 2), 192), ((50, 20_000), 3)])
def test_any_number_and_size_of_passages_fit(
    ask: Ask,
    provider: Provider,
    node: RunningNode,
    chat: Context,
    documents: tuple[int, int],
    fitting: int,
) -> None:
    answer = ask("Hello", documents=documents, budget=150_000)

    sources = [part for part in page(node, chat)[1]["parts"] if "sourceId" in part]
    assert answer["ending"] == "completed"
    assert len(sources) == words(provider.answered[-1]).count("<passage id") >= fitting


def test_claude_keeps_its_thinking_while_a_question_waits(
    ask: Ask, provider: Provider, chat: Context, name: str
) -> None:
    ask("Please pay and pay and pay", meanwhile=follow_up(chat, name, "And then?"))

    thoughts = [words(each).count("I will pay.") for each in provider.answered[:4]]
    assert thoughts == ([0, 1, 2, 3] if name == "anthropic" else [0] * 4)
