"""The routes of conversations, and responses in them."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from contextstore import Store
from support.gateway.gateways import WEATHER, Gateway, context_of, error_of, user
from support.gateway.model_server import Model, end, text
from support.machine.waiting import wait_until


def create(gateway: Gateway, *said: str) -> str:
    body = {"items": [*map(user, said)], "metadata": {"topic": "sky"}}
    return gateway.http.post("/conversations", json=body).json()["id"]


def listed(gateway: Gateway, name: str) -> list[str]:
    page = gateway.http.get(f"/conversations/{name}/items", params={"order": "asc"}).json()
    return [
        item["content"][0]["text"] if "content" in item else item["type"] for item in page["data"]
    ]


@pytest.mark.slow
def test_added_items_reach_the_model_and_deleted_ones_do_not(gateway: Gateway, model: Model):
    http, name = gateway.http, create(gateway, "One")
    path = f"/conversations/{name}"
    assert gateway.ask([], conversation=name)["conversation"] == {"id": name}
    added = http.post(f"{path}/items", json={"items": [user("Secret"), user("Two")]}).json()["data"]
    assert http.get(f"{path}/items/{added[0]['id']}").json() == added[0]
    gateway.ask("Three", conversation={"id": name})
    assert model.said()[2] == ("user", "Secret\n\nTwo\n\nThree")
    assert http.delete(f"{path}/items/{added[0]['id']}").json()["id"] == name
    assert http.get(f"{path}/items/{added[0]['id']}").status_code == 404
    gateway.ask("Four", conversation=name)
    assert model.said()[2] == ("user", "Two\n\nThree")
    assert listed(gateway, name)[:4] == ["One", "Re: One", "Two", "Three"]
    assert http.get(path).json()["metadata"] == {"topic": "sky"}
    assert http.post(path, json={"metadata": {"a": "b"}}).json()["metadata"] == {"a": "b"}
    assert http.delete(path).json()["deleted"]
    assert error_of(http.get(path)) == error_of(gateway.post("Hi", conversation=name))


@pytest.mark.slow
def test_a_failed_response_adds_nothing(gateway: Gateway, model: Model):
    name = create(gateway)
    model.plays.extend([(500, "broken")] * 2)
    assert gateway.post("Lost", conversation=name).status_code == 502
    assert gateway.post("One", conversation=name).status_code == 502
    assert listed(gateway, name) == []
    gateway.ask("One", conversation=name)
    assert model.said() == [("user", "One")]
    assert listed(gateway, name) == ["One", "Re: One"]


def test_responses_at_the_same_time_both_stay(gateway: Gateway, model: Model, store: Store):
    name, go = create(gateway), threading.Event()
    model.plays.append([text("Late"), go, end()])
    with ThreadPoolExecutor(1) as pool:
        slow = pool.submit(gateway.ask, "Slow", conversation=name)
        wait_until(lambda: not model.plays, "the model is asked")
        gateway.ask("Fast", conversation=name)
        go.set()
        inputs = gateway.http.get(f"/responses/{slow.result()['id']}/input_items").json()["data"]
    assert listed(gateway, name) == ["Fast", "Re: Fast", "Slow", "Late"]
    assert inputs[0]["content"][0]["text"] == "Slow"
    gateway.http.delete(f"/conversations/{name}/items/{inputs[0]['id']}").raise_for_status()
    assert "Slow" not in str([*store.context(name).history(branch="all")])


@pytest.mark.slow
def test_a_conversation_loses_nothing_that_parallel_requests_have_added(
    gateway: Gateway, model: Model
):
    name = create(gateway)
    path = f"/conversations/{name}/items"

    def add(number: int) -> list[str]:
        said = f"No. {number}"
        if number % 3:
            answer = gateway.ask(said, conversation=name, instructions=f"Rule {number % 2}")
            return [said, answer["output"][0]["content"][0]["text"]]
        gateway.http.post(path, json={"items": [user(said)]}).raise_for_status()
        return [said]

    with ThreadPoolExecutor(6) as pool:
        added = [said for some in pool.map(add, range(18)) for said in some]

    items = gateway.http.get(path, params={"limit": 100}).json()["data"]
    assert sorted(item["content"][0]["text"] for item in items) == sorted(added)
    gateway.ask("Last", conversation=name)
    given = "".join(content for _, content in model.said())
    assert all(said in given for said in added)


@pytest.mark.slow
def test_a_question_that_is_repeated_with_its_result_is_stored_once(gateway: Gateway):
    name, asked = create(gateway), [user("The weather?")]
    called = gateway.ask(asked, conversation=name, tools=[WEATHER])["output"][0]
    asked.append({"type": "function_call_output", "call_id": called["call_id"], "output": "rain"})
    gateway.ask(asked, conversation=name, tools=[WEATHER])
    assert listed(gateway, name) == [
        "The weather?",
        "function_call",
        "function_call_output",
        "Re: rain",
    ]


def test_a_child_of_one_of_its_responses_leaves_a_conversation_as_it_is(
    gateway: Gateway, model: Model
):
    name = create(gateway)
    first = gateway.ask("One", conversation=name)
    gateway.ask("Two", conversation=name)
    child = gateway.ask("Other", first)
    assert [said for _, said in model.said()] == ["One", "Re: One", "Other"]
    assert context_of(child) != name
    assert listed(gateway, name) == ["One", "Re: One", "Two", "Re: Two"]


@pytest.mark.slow
def test_deletions_and_the_erasure_of_a_user_reach_the_forks_of_a_conversation(
    gateway: Gateway, model: Model, store: Store
):
    http, name = gateway.http, create(gateway)
    path = f"/conversations/{name}"
    child = gateway.ask("Other", gateway.ask("Secret", conversation=name))
    gateway.ask("Two", conversation=name)
    items = http.get(f"{path}/items", params={"order": "asc"}).json()["data"]

    for item in items[:3]:  # The fork has a message of its own with the seq of "Two".
        http.delete(f"{path}/items/{item['id']}").raise_for_status()
    gateway.ask("More", child)
    assert [said for _, said in model.said()] == ["Other", "Re: Other", "More"]

    http.post(path, json={"metadata": {"user": name}}).raise_for_status()
    assert store.erase(metadata={"user": name}).ids == sorted([name, context_of(child)])
