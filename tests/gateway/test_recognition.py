"""A history of the Responses API whose answers have lost their ids, as Open WebUI sends it."""

import pytest

from contextstore import Store
from support.gateway.gateways import Gateway, context_of, user
from support.gateway.model_server import Json, Model

pytestmark = pytest.mark.slow


def answer(response: Json) -> Json:
    return {"role": "assistant", "content": response["output"][0]["content"][0]["text"]}


def test_a_history_without_ids_is_stored_once(gateway: Gateway, model: Model, store: Store):
    history, responses = list[Json](), list[Json]()
    for turn in range(5):
        clock = {"role": "system", "content": f"It is {turn} o'clock."}
        responses.append(gateway.ask([clock, *history, user(f"Question {turn}, with a file")]))
        history += [user(f"Question {turn}"), answer(responses[-1])]
        said = [each["content"] for each in (clock, *history[:-2])]
        assert [text for _, text in model.said()[:-1]] == said
    edited = gateway.ask([*history[:6], user("Another question")])

    [name] = {context_of(each) for each in (*responses[1:], edited)}
    stored = [each for each in store.context(name).history(branch="all") if each["role"] == "user"]
    assert len(stored) == 6
    listed = gateway.http.get(f"/responses/{edited['id']}/input_items").text
    assert "Question 2" in listed and "Question 3" not in listed


def test_equal_answers_do_not_join_other_users_or_other_questions(gateway: Gateway):
    history = [user("Good film"), {"role": "assistant", "content": "positive"}, user("Bad film")]
    first = gateway.ask(history, user="ana")
    history += [answer(first), user("Long film")]
    others = (
        gateway.ask(history, user="ben"),
        gateway.ask([user("Good book"), *history[1:]], user="ana"),
    )
    assert context_of(first) not in map(context_of, others)
    assert context_of(gateway.ask(history, user="ana")) == context_of(first)
