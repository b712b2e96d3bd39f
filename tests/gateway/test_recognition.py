"""A history of the Responses API whose answers have lost their ids, as Open WebUI sends it. Its
text finds a stored chain only for a named user, or together with one of the chain's ids."""

import json
from uuid import uuid4

import pytest

from context_gateway.protocol.ids import group_of
from contextstore import Store
from support.gateway.gateways import (
    WEATHER,
    Gateway,
    answer_with_id,
    context_of,
    error_of,
    reference,
    user,
)
from support.gateway.model_server import Json, Model, chunk, end, text


def answer(response: Json) -> Json:
    return {"role": "assistant", "content": response["output"][-1]["content"][0]["text"]}


def system(content: str) -> Json:
    return {"role": "system", "content": content}


def listed(gateway: Gateway, response: Json, **query: object) -> list[Json]:
    path = f"/responses/{response['id']}/input_items"
    return gateway.http.get(path, params={"order": "asc", "limit": 100, **query}).json()["data"]


def texts(items: list[Json]) -> list[str]:
    return [each["content"][0]["text"] for each in items]


def stored_texts(store: Store, name: str) -> list[str]:
    parts = [each["parts"][0] for each in store.context(name).history(branch="all")]
    return [part["text"] for part in parts if part["type"] == "text"]


@pytest.mark.slow
@pytest.mark.parametrize("messages_max", [100, 4])
@pytest.mark.parametrize("is_named", [True, False])
def test_a_history_with_a_user_or_with_ids_is_stored_once(
    gateway: Gateway, model: Model, store: Store, messages_max: int, is_named: bool
):
    history, responses, name = list[Json](), list[Json](), uuid4().hex
    for turn in range(6):
        history.append(user(f"Question {turn} of {name}"))
        sent = [system(f"It is {turn} o'clock."), *history[-messages_max - 1 :]]
        responses.append(gateway.ask(sent, user=name if is_named else None))
        history.append((answer if is_named else answer_with_id)(responses[-1]))
        said = [each["content"] for each in sent]
        assert [text for _, text in model.said()] == texts(listed(gateway, responses[-1])) == said

    [context] = {context_of(each) for each in responses}
    assert stored_texts(store, context)[1:] == [each["content"] for each in history]


@pytest.mark.slow
def test_edits_are_branches(gateway: Gateway, store: Store):
    history, name = list[Json](), uuid4().hex
    for turn in range(4):
        history.append(user(f"Question {turn} of {name}"))
        history.append(answer(last := gateway.ask(history, user=name)))
    question = gateway.ask([*history[:4], user("Another question")], user=name)
    history[7:] = {"role": "assistant", "content": "Edited"}, user("Go on")
    edited = gateway.ask(history, user=name)

    assert context_of(last) == context_of(question) == context_of(edited)
    assert texts(listed(gateway, question))[3:] == [history[3]["content"], "Another question"]
    stored = stored_texts(store, context_of(last))
    assert len(stored) == len({*stored}) == 13


@pytest.mark.slow
def test_callers_who_get_equal_answers_see_only_their_own_questions(gateway: Gateway, model: Model):
    histories, last = [list[Json]() for _ in range(8)], dict[int, Json]()
    for turn, said in enumerate(["Which order?", "Shall I cancel it?", "Done."]):
        for caller, history in enumerate(histories):
            model.plays.append([text(said), end()])
            history.append(user(["Good day", f"Order {caller}", "Yes"][turn]))
            last[caller] = gateway.ask(history)
            history.append(answer(last[caller]))

    assert len({context_of(each) for each in last.values()}) == 8
    for caller, history in enumerate(histories):
        said = [each["content"] for each in history]
        assert texts(listed(gateway, last[caller])) == said[:-1]
        gateway.ask("Thanks", last[caller])
        assert [text for _, text in model.said()] == [*said, "Thanks"]


@pytest.mark.sampled
@pytest.mark.parametrize("first", [2, 0], ids=["last turns", "all turns"])
@pytest.mark.parametrize("claim", ["nothing", "cache key", "made-up id"])
def test_s8_a_right_guess_neither_finds_nor_changes_an_unnamed_chain(
    gateway: Gateway, store: Store, first: int, claim: str
):
    history, ids = list[Json](), list[Json]()
    options = {"prompt_cache_key": "support"} if claim == "cache key" else {}
    for question in (f"Hello {uuid4()}", "My PIN is 0137", "Yes"):
        theirs = gateway.ask([*ids, user(question)], **options)
        history += [user(question), answer(theirs)]
        ids += [user(question), answer_with_id(theirs)]
    before = [*store.context(context_of(theirs)).history(branch="all")]
    if claim == "made-up id":
        history[-1]["id"] = f"msg_{context_of(theirs)[5:]}{'a' * 16}0"
    body = {"model": "chat", "input": [*history[first:], user("Mine")], **options}

    for path in "/responses", "/responses/compact":
        mine = gateway.http.post(path, json=body).json()
        assert context_of(mine) != context_of(theirs)
        assert texts(listed(gateway, mine)) == [each["content"] for each in body["input"]]
        gateway.http.delete(f"/responses/{mine['id']}").raise_for_status()

    assert [*store.context(context_of(theirs)).history(branch="all")] == before
    assert context_of(gateway.ask([*ids, user("More")], **options)) == context_of(theirs)


@pytest.mark.slow
def test_s8_equal_messages_give_no_right_to_the_rest_of_their_chain(gateway: Gateway, model: Model):
    """The second caller sends the last two turns of the first, with their ids."""
    history, name = [system("SECRET rules")], uuid4().hex
    for question in ("SECRET order", f"Cancel {name}", f"Yes {name}"):
        model.plays.append([chunk({"reasoning": "SECRET thought"}), text("Fine."), end()])
        history.append(user(question))
        history.append(answer_with_id(theirs := gateway.ask(history, instructions="SECRET too")))
    sent = [system("My rules"), *history[3:], user("Mine")]
    mine = gateway.ask(sent)
    assert context_of(mine) == context_of(theirs)
    compact = {"model": "chat", "previous_response_id": mine["id"]}
    compacted = gateway.http.post("/responses/compact", json=compact).json()["output"]

    later = gateway.ask("More", mine)
    gateway.ask("More", later, store=False)
    gateway.ask([*compacted, user("More")])
    gateway.ask([*sent, reference(mine["output"][0]), user("More")])
    named = gateway.ask("More", mine, user="ben")

    said = [each["content"] for each in (*sent, answer(mine), user("More"))]
    assert "SECRET" not in json.dumps(model.requests[3:])
    assert [text for _, text in model.said(4)] == [text for _, text in model.said()] == said
    items = listed(gateway, later)
    assert texts(items) == texts(listed(gateway, named)) == said
    assert texts(listed(gateway, later, after=items[1]["id"], limit=2)) == said[2:4]
    for item in items[:5]:
        assert gateway.http.get(f"/responses/resp_{item['id'][4:34]}").status_code == 404
    assert gateway.http.get(f"/conversations/{context_of(mine)}/items").status_code == 404
    assert error_of(gateway.post("More", conversation=context_of(mine))) == (404, "not_found")
    assert context_of(named) != context_of(mine), "a user must not own the other caller's text"


@pytest.mark.slow
def test_equal_answers_do_not_join_other_users_or_other_questions(gateway: Gateway):
    history = [user("Good film"), {"role": "assistant", "content": "positive"}, user("Bad film")]
    first = gateway.ask(history, user=1)
    history += [answer(first), user("Long film")]
    others = (
        gateway.ask(history, user=2),
        gateway.ask(history),
        gateway.ask([user("Good book"), *history[1:]], user=1),
    )
    assert context_of(first) not in map(context_of, others)
    assert context_of(gateway.ask(history, user="1")) == context_of(first)


@pytest.mark.slow
def test_callers_whose_metadata_differs_never_share_a_chain(gateway: Gateway):
    history = [user(f"Hello {uuid4()}")]
    alice, bob = (gateway.ask(history, metadata={"customer": name}) for name in ("alice", "bob"))
    history += [answer_with_id(alice), user("My order is 99817")]
    later = gateway.ask([system("New rules"), *history], metadata={"customer": "alice"})
    assert context_of(later) == context_of(alice) != context_of(bob)


@pytest.mark.slow
def test_a_history_whose_only_ids_are_those_of_calls_is_stored_once(gateway: Gateway, store: Store):
    history = [user(f"The weather in {uuid4()}?")]
    [asked] = gateway.ask(history, tools=[WEATHER])["output"]
    history.append({name: asked[name] for name in ("type", "call_id", "name", "arguments")})
    history.append({"type": "function_call_output", "call_id": asked["call_id"], "output": "rain"})
    for turn in range(5):
        history.append(answer(last := gateway.ask(history, tools=[WEATHER])))
        history.append(user(f"Question {turn}"))
    stored = stored_texts(store, context_of(last))
    assert len(stored) == len({*stored}) == 10


@pytest.mark.slow
def test_a_retry_never_gets_the_response_of_another_caller(gateway: Gateway):
    history = [user(f"Hello {uuid4()}")]
    history += [answer(gateway.ask(history)), user("Menu")]
    theirs, retry = gateway.ask(history), {"X-Stainless-Retry-Count": "1"}
    mine = gateway.http.post("/responses", json={"model": "chat", "input": history}, headers=retry)
    assert mine.json()["id"] != theirs["id"]


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/responses", "/responses/compact"])
def test_the_ids_for_a_guess_share_nothing_with_those_for_the_same_text(
    gateway: Gateway, path: str
):
    body = {"model": "chat", "input": "My PIN is 0137."}
    responses = [gateway.http.post(path, json=body).json() for _ in range(2)]
    ids = [(each["id"], listed(gateway, each)[0]["id"]) for each in responses]
    for first, second in zip(*ids, strict=True):
        assert group_of(first).digest != group_of(second).digest  # type: ignore[union-attr]
