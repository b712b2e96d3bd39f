"""After a deletion, no export, search or window of the store has the text."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest

from context_gateway.recording.writes import BATCH_ITEMS
from contextstore import Store
from support.gateway.gateways import WEATHER, Gateway, context_of, error_of, user
from support.gateway.model_server import Model, end, text
from support.machine.waiting import wait_until

REFUSAL = (400, {"error": {"message": "temperature must be below 2"}})


@pytest.fixture
def secret() -> str:
    return f"secret{uuid4().hex[:12]}"


def is_stored(store: Store, secret: str, *chats: str) -> bool:
    """`chats` are those whose present and past windows are read too."""
    found: list[object] = [*store.export("conv_"), *store.search(secret)]
    for name in chats:
        found += [store.request("GET", f"/v1/contexts/acme:{name}")]
        found += [store.request("GET", f"/v1/contexts/acme:{name}/context")]
    return secret in str(found)


def conversation(gateway: Gateway) -> str:
    return gateway.http.post("/conversations", json={}).json()["id"]


@pytest.mark.slow
def test_the_forks_of_a_conversation_go_with_it(gateway: Gateway, store: Store, secret: str):
    name = conversation(gateway)
    first = gateway.ask(secret, conversation=name)
    deleted, kept = gateway.ask("Two", first), gateway.ask("Other", first)

    gateway.http.delete(f"/responses/{deleted['id']}").raise_for_status()
    assert not [*store.list(context_of(deleted), status="any")] and is_stored(store, secret)
    gateway.http.delete(f"/conversations/{name}").raise_for_status()

    assert not is_stored(store, secret)
    assert gateway.http.get(f"/responses/{kept['id']}").status_code == 404


@pytest.mark.slow
@pytest.mark.parametrize("by_model", [True, False])
@pytest.mark.parametrize("in_conversation", [False, True])
def test_a_refused_question_is_erased_at_once(
    gateway: Gateway, model: Model, store: Store, secret: str, in_conversation: bool, by_model: bool
):
    place = {"conversation": conversation(gateway)} if in_conversation else {}
    first = gateway.ask("One", **place)
    place = place or {"previous_response_id": first["id"]}
    model.plays.extend([REFUSAL] * 2 * by_model)

    asked = f"{secret} " * (1 if by_model else 3_000)
    assert gateway.post(asked, instructions=secret, **place).status_code == 400

    assert not is_stored(store, secret, context_of(first))
    model.plays.clear()
    gateway.ask(secret, instructions=secret, **place)
    assert [said for _, said in model.said()] == [secret, "One", "Re: One", secret]


@pytest.mark.slow
def test_retries_after_a_refusal_leave_no_copy(
    gateway: Gateway, model: Model, store: Store, secret: str
):
    first = gateway.ask("One")
    for status in (400, 500, 500):
        model.plays.extend([(status, REFUSAL[1])] * 2)
        assert gateway.post(secret, previous_response_id=first["id"]).is_error
        model.plays.clear()

    gateway.http.delete(f"/responses/{gateway.ask(secret, first)['id']}").raise_for_status()

    assert secret not in str([*store.context(context_of(first)).history(branch="all")])


@pytest.mark.slow
@pytest.mark.parametrize("erased", [0, BATCH_ITEMS + 1])
def test_the_retry_of_a_long_input_restores_an_item_that_was_erased(
    gateway: Gateway, model: Model, store: Store, erased: int
):
    first, texts = gateway.ask("One"), [f"Item {number}" for number in range(BATCH_ITEMS + 3)]
    items, chat = [*map(user, texts)], store.context(context_of(first))
    start_seq = chat.page(limit=100).messages[-1]["seq"] + 1
    model.plays.append((500, {"error": {"message": "Try again."}}))
    assert gateway.post(items, previous_response_id=first["id"]).is_server_error
    chat.erase_message(start_seq + erased)

    gateway.ask(items, first)

    asked = [each for each in chat.page(limit=1000).messages if each["role"] == "user"]
    stored = re.findall(r"Item \d+", str(asked))
    assert stored == texts


@pytest.mark.slow
def test_a_refusal_takes_no_question_from_an_equal_request(gateway: Gateway, model: Model):
    first = gateway.ask("One")
    answered, after = gateway.ask("Two", first), {"previous_response_id": first["id"]}
    model.plays.extend([REFUSAL] * 2)
    assert gateway.post("Two", temperature=9, **after).status_code == 400
    model.plays.clear()
    gateway.ask("Three", answered)
    assert ("user", "Two") in model.said()

    model.plays.append([text("Late"), go := threading.Event(), end()])
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(gateway.post, "Other", **after)
        wait_until(lambda: not model.plays, "the model is asked")
        model.plays.extend([REFUSAL] * 2)
        assert gateway.post("Other", temperature=9, **after).status_code == 400
        go.set()
    assert error_of(running.result()) == (409, "input_erased")


@pytest.mark.slow
def test_unanswered_questions_go_with_the_last_item(
    gateway: Gateway, model: Model, store: Store, secret: str
):
    path = f"/conversations/{(name := conversation(gateway))}/items"
    gateway.ask("One", conversation=name)
    model.plays.append((500, "broken"))
    assert gateway.post(secret, conversation=name).status_code == 502
    assert is_stored(store, secret)

    for item in gateway.http.get(path).json()["data"]:
        gateway.http.delete(f"{path}/{item['id']}").raise_for_status()

    assert not is_stored(store, secret, name)


@pytest.mark.sampled
@pytest.mark.parametrize("position", [0, 1])
@pytest.mark.parametrize("in_conversation", [False, True])
def test_instructions_and_tools_go_with_their_response(
    gateway: Gateway, store: Store, secret: str, in_conversation: bool, position: int
):
    own = {"instructions": secret, "tools": [{**WEATHER, "description": secret}]}
    place = {"conversation": conversation(gateway)} if in_conversation else {}
    first = gateway.ask("One", **place, **(own if position == 0 else {}))
    second = gateway.ask("Two", None if place else first, **place, **(own if position else {}))
    budget = store.context(context_of(first)).info().token_budget

    gateway.http.delete(f"/responses/{(first, second)[position]['id']}").raise_for_status()

    assert not is_stored(store, secret, context_of(first))
    assert store.context(context_of(first)).info().token_budget == budget
