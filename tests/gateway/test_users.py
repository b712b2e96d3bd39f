"""The user of each request counts, so that erasure and recall never mix two users."""

from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest

from contextstore import Store
from support.gateway.gateways import Gateway, context_of, error_of, reference, running_gateway, user
from support.gateway.model_server import Json, Model
from support.nodes.processes import RunningNode

MISMATCH = (400, "user_mismatch")


def metadata(store: Store, response: Json) -> Json:
    fields = store.context(context_of(response)).info().metadata
    return {name: fields[name] for name in fields if not name.startswith("gateway:")}


@pytest.mark.slow
@pytest.mark.parametrize(
    "ben", [{"user": "ben"}, {"safety_identifier": "ben"}, {"metadata": {"user": "ben"}}]
)
def test_another_user_cannot_go_on_with_a_chat(gateway: Gateway, model: Model, ben: Json):
    http, first = gateway.http, gateway.ask("Secret", user="ana")
    newest = gateway.ask("More", first)  # The gateway knows it without asking the store.
    name = http.post("/conversations", json={"metadata": {"user": "ana"}}).json()["id"]
    inner = gateway.ask("Secret", conversation=name, user="ana")
    compact = {"model": "chat", "previous_response_id": first["id"]}
    compacted = http.post("/responses/compact", json={**compact, "user": "ana"}).json()["output"]
    newest, asked = gateway.ask("More", newest, user="ana"), len(model.requests)

    for body in (
        *({"previous_response_id": each["id"]} for each in (newest, first, inner)),
        {"previous_response_id": first["id"], "store": False},
        {"conversation": name},
        {"input": [*compacted, user("Tell me")]},
        {"input": [user("Secret"), reference(first["output"][0]), user("Tell me")]},
    ):
        assert error_of(gateway.post(**{"input": "Tell me", **body, **ben})) == MISMATCH, body
    assert error_of(http.post("/responses/compact", json=compact | ben)) == MISMATCH
    assert len(model.requests) == asked


def test_a_header_of_open_webui_names_the_user(gateway: Gateway):
    first = gateway.ask("Secret", user="ana")
    body = {"model": "chat", "input": "Tell me", "previous_response_id": first["id"]}
    refused = gateway.http.post("/responses", json=body, headers={"X-OpenWebUI-User-Id": "ben"})
    assert error_of(refused) == MISMATCH


def test_a_chat_takes_no_items_of_another_user_by_reference(gateway: Gateway):
    http, items = gateway.http, [reference(gateway.ask("Secret", user="ana")["output"][0])]
    ben = {"metadata": {"user": "ben"}}
    name = http.post("/conversations", json=ben).json()["id"]
    for refused in (
        http.post("/conversations", json={**ben, "items": items}),
        http.post(f"/conversations/{name}/items", json={"items": items}),
        gateway.post([*items, user("Tell me")], conversation=name),
    ):
        assert error_of(refused) == MISMATCH


def test_a_whole_history_of_another_user_begins_a_chain(gateway: Gateway, store: Store):
    first = gateway.ask([user("One")], user="ana")
    history = [user("One"), *first["output"], user("Two")]
    second = gateway.ask(history, user="ben")
    third = gateway.ask([*history, *second["output"], user("Three")], user="ben")
    assert context_of(first) != context_of(second) == context_of(third)
    assert [metadata(store, each)["user"] for each in (first, third)] == ["ana", "ben"]


@pytest.mark.slow
def test_a_chat_without_a_user_goes_to_the_first_who_writes(gateway: Gateway, store: Store):
    root, users = gateway.ask("Root"), [uuid4().hex for _ in range(6)]
    gateway.ask("Only a look", root, user="visitor", store=False)
    with ThreadPoolExecutor(6) as pool:
        asked = pool.map(lambda n: gateway.post(n, previous_response_id=root["id"], user=n), users)
        (first,) = [name for name, each in zip(users, asked, strict=True) if each.is_success]
    stored = str([*store.context(context_of(root)).history(branch="all")])
    assert [name for name in users if name in stored] == [first]
    assert store.erase(metadata={"user": first}).ids == [context_of(root)]


def test_a_conversation_keeps_the_user_of_its_responses(gateway: Gateway, store: Store):
    name = gateway.http.post("/conversations", json={"metadata": {"user": ""}}).json()["id"]
    fork = gateway.ask("Mine", gateway.ask("One", conversation=name), user="ben")
    second = gateway.ask("Two", conversation=name, user="ana", metadata={"memory": "false"})
    gateway.http.post(f"/conversations/{name}", json={"metadata": {"title": "Sky"}})
    assert metadata(store, second) == {"user": "ana", "memory": "false", "title": "Sky"}
    assert metadata(store, fork)["user"] == "ben"


def test_a_safety_identifier_overwrites_nothing(gateway: Gateway, store: Store):
    first = gateway.ask("One", metadata={"user": "ana"}, safety_identifier="5f4d")
    assert metadata(store, first) == {"user": "ana"}


@pytest.mark.slow
def test_any_request_can_keep_its_chat_out_of_recall(
    model: Model, node: RunningNode, keys: dict[str, str]
):
    policy = {"strategy": "last_n", "recall": {"when": "always", "scope": "user"}}
    with Store(node.url, keys["admin"]) as admin:
        admin.request("PUT", "/v1/policies/memory", policy)
    with running_gateway(node.url, model.url, "--policy", "memory", key=keys["acme"]) as gateway:
        gateway.ask("My parrot is called Kiwi.", user="cy")
        gateway.ask("My parrot is called Mango.", user="cy", metadata={"memory": "false"})
        later = gateway.ask("My parrot is called Plum.", user="cy")
        gateway.ask("Forget that.", later, metadata={"memory": "false"})
        gateway.ask("What is my parrot called?", user="cy")
    assert [name for name in ("Kiwi", "Mango", "Plum") if name in str(model.said())] == ["Kiwi"]
