"""Chains of responses: what the model gets, and what is stored."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from contextstore import Store
from support.gateway.gateways import (
    WEATHER,
    Gateway,
    context_of,
    error_of,
    reference,
    running_gateway,
    user,
)
from support.gateway.model_server import Json, Model, call, chunk, end, running_model, text
from support.nodes.processes import RunningNode

PDF = {
    "type": "input_file",
    "filename": "a.pdf",
    "file_data": "data:application/pdf;base64,JVBERi0xLjQK",
}
EXPIRED = {"type": "input_image", "image_url": "https://a.test/a.png?Expires=1&Signature=s"}
STRAY = {"type": "function_call_output", "call_id": "unknown", "output": "rain"}


def texts(store: Store, response: Json) -> list[str]:
    """Of all branches of its context."""
    history = store.context(context_of(response)).history(branch="all")
    return [part["text"] for each in history for part in each["parts"] if part["type"] == "text"]


def result(response: Json, output: str = "rain") -> Json:
    call_id = response["output"][-1]["call_id"]
    return {"type": "function_call_output", "call_id": call_id, "output": output}


@pytest.mark.slow
def test_a_chain_has_its_history_but_only_the_newest_instructions(gateway: Gateway, model: Model):
    first = gateway.ask("One", instructions="Be brief.", temperature=0.2)
    assert model.said() == [("system", "Be brief."), ("user", "One")]
    assert model.requests[-1]["temperature"] == 0.2 and first["truncation"] == "auto"
    second = gateway.ask("Two", first)
    assert model.said() == [("user", "One"), ("assistant", "Re: One"), ("user", "Two")]
    gateway.ask("Other", first)
    assert model.said()[2:] == [("user", "Other")]
    gateway.ask("Three", second)
    assert model.said()[2:] == [("user", "Two"), ("assistant", "Re: Two"), ("user", "Three")]
    assert gateway.http.get(f"/responses/{second['id']}").json() == second


@pytest.mark.slow
def test_parallel_children_on_two_gateways_each_get_their_own_input(
    gateway: Gateway, model: Model, node: RunningNode, keys: dict[str, str]
):
    root = gateway.ask("Root")
    with (
        running_gateway(node.url, model.url, key=keys["acme"]) as other,
        ThreadPoolExecutor(20) as pool,
    ):

        def child(n: int) -> Json:
            settings = {"instructions": f"Rule {n}", "tools": [{**WEATHER, "name": f"tool{n}"}]}
            return (gateway, other)[n % 2].ask(f"Child {n // 2}", root, seed=n, **settings)

        children = [*pool.map(child, range(20))]
    assert len(model.requests) == 21
    for at, request in enumerate(model.requests[1:], 1):
        n, earlier = request["seed"], [("user", "Root"), ("assistant", "Re: Root")]
        assert model.said(at) == [("system", f"Rule {n}"), *earlier, ("user", f"Child {n // 2}")]
        assert [tool["function"]["name"] for tool in request["tools"]] == [f"tool{n}"]
    for n, each in enumerate(children):
        gateway.ask("Next", each)
        assert [said for _, said in model.said()[2:]] == [
            f"Child {n // 2}",
            f"Re: Child {n // 2}",
            "Next",
        ]


@pytest.mark.slow
def test_references_select_a_branch_and_only_what_follows_is_stored(
    gateway: Gateway, model: Model, store: Store
):
    history = [{"role": "system", "content": "Be brief."}, user("One")]
    first = gateway.ask(history)
    history += [reference(first["output"][0]), user("Two")]
    second = gateway.ask(history)
    edited = gateway.ask([*history[:-1], user("Deux")])
    assert model.said()[1:] == [("user", "One"), ("assistant", "Re: One"), ("user", "Deux")]
    third = gateway.ask([*history, reference(second["output"][0]), user("Three")])
    assert [said for _, said in model.said()[3:]] == ["Two", "Re: Two", "Three"]
    assert context_of(first) == context_of(edited) == context_of(third)
    assert len(texts(store, first)) == 9 == len(set(texts(store, first)))


def test_a_whole_history_goes_on_behind_a_call_without_an_id(gateway: Gateway, store: Store):
    first = gateway.ask([user("The weather?")], tools=[WEATHER])
    sent = {**first["output"][0], "id": None, "arguments": '{"city":"Paris"}'}
    second = gateway.ask([user("The weather?"), sent, result(first)], tools=[WEATHER])
    assert texts(store, second) == ["The weather?", "Re: rain"]
    assert context_of(second) == context_of(first)


@pytest.mark.sampled
@pytest.mark.parametrize("changed", range(4))
def test_the_model_gets_a_history_as_it_was_changed(gateway: Gateway, model: Model, changed: int):
    history = [user("One")]
    for question in ("Two", "Three"):
        history += [*gateway.ask(history)["output"], user(question)]
    history[changed] = {**history[changed], "content": "Changed"}
    gateway.ask(history)
    expected = ["One", "Re: One", "Two", "Re: Two", "Three"]
    expected[changed] = "Changed"
    assert [said for _, said in model.said()] == expected


@pytest.mark.slow
def test_a_history_of_more_than_one_batch_is_stored_whole(
    gateway: Gateway, model: Model, store: Store
):
    history = [{"role": ("user", "assistant")[n % 2], "content": f"n{n}"} for n in range(1_201)]
    assert len(texts(store, gateway.ask(history))) == 1_202
    assert model.said()[-1] == ("user", "n1200")
    gateway.ask(history, store=False)
    assert model.said()[-1] == ("user", "n1200")


def test_nothing_is_stored_with_store_false(gateway: Gateway, model: Model, store: Store):
    first = gateway.ask("One")
    before = store.key()
    history = [user("word " * 400), {"role": "assistant", "content": "Yes"}] * 20
    lost = gateway.ask([*history, user("Last")], store=False, instructions="Rule", tools=[WEATHER])
    assert model.said()[0] == ("system", "Rule") and model.said()[-1] == ("user", "Last")
    assert model.requests[-1]["tools"] and len(model.said()) < 20
    gateway.ask("Two", first, store=False)
    assert model.said() == [("user", "One"), ("assistant", "Re: One"), ("user", "Two")]
    assert store.key() == before
    assert error_of(gateway.http.get(f"/responses/{lost['id']}")) == (404, "not_found")


def test_another_tenant_finds_nothing(gateway: Gateway, model: Model, keys: dict[str, str]):
    first, other = gateway.ask("Secret"), {"Authorization": f"Bearer {keys['other']}"}

    def post(headers: dict[str, str] = other, **body: Any) -> tuple[int, str]:
        body = {"model": "chat", "input": "Tell me", **body}
        return error_of(gateway.http.post("/responses", json=body, headers=headers))

    for name in (first["id"], "resp_123", first["output"][0]["id"]):
        assert post(previous_response_id=name) == (400, "previous_response_not_found")
    assert post(input=[user("Secret"), reference(first["output"][0])]) == (404, "not_found")
    assert post(conversation=context_of(first)) == (404, "not_found")
    assert gateway.http.delete(f"/responses/{first['id']}", headers=other).status_code == 404
    assert post({"Authorization": "Bearer wrong"}) == (401, "invalid_api_key")
    assert post({"Origin": "https://example.com"}) == (403, "browser_refused")
    assert gateway.http.get("/models", headers={"Authorization": ""}).status_code == 401
    assert len(model.requests) == 1


@pytest.mark.slow
def test_a_deleted_response_is_erased(gateway: Gateway, model: Model, store: Store):
    first = gateway.ask("One")
    second, twin = gateway.ask("Secret", first), gateway.ask("Secret", first)
    third = gateway.ask("Three", second)
    assert gateway.http.delete(f"/responses/{second['id']}").json()["deleted"]
    gateway.ask("Four", twin)
    assert ("user", "Secret") in model.said()
    gateway.http.delete(f"/responses/{twin['id']}").raise_for_status()
    gateway.ask("Five", third)
    assert "Secret" not in f"{model.said()} {texts(store, first)}"
    gone = gateway.post("Again", previous_response_id=second["id"])
    assert error_of(gone) == (400, "previous_response_not_found")
    newest = gateway.ask("Secret", first)
    assert model.said()[-1] == ("user", "Secret")
    store.context(context_of(first)).erase_message(newest["id"])
    assert error_of(gateway.post("Again", previous_response_id=newest["id"])) == error_of(gone)
    alone = gateway.ask("Alone")
    model.plays.append((500, "broken"))
    assert gateway.post("Unanswered", previous_response_id=alone["id"]).status_code == 502
    gateway.http.delete(f"/responses/{alone['id']}").raise_for_status()
    assert not [*store.list(context_of(alone), status="any")]


@pytest.mark.slow
def test_input_items_have_pages_and_are_counted(gateway: Gateway):
    last = gateway.ask("Three", gateway.ask("Two", first := gateway.ask("One")))
    gateway.ask("Other", first)
    for order, step in (("asc", 1), ("desc", -1)):
        found, page = [], {"has_more": True, "last_id": ""}
        while page["has_more"]:
            query = {"order": order, "limit": 2, "after": page["last_id"]}
            page = gateway.http.get(f"/responses/{last['id']}/input_items", params=query).json()
            found += [item["content"][0]["text"] for item in page["data"]]
        assert found[::step] == ["One", "Re: One", "Two", "Re: Two", "Three"]

    def count(**body: Any) -> int:
        body = {"model": "chat", "input": "Hi", **body}
        return gateway.http.post("/responses/input_tokens", json=body).json()["input_tokens"]

    assert count() < count(previous_response_id=last["id"]) < count(instructions="word " * 200)


def test_large_logprobs_are_returned_but_not_stored(gateway: Gateway, model: Model):
    piece, token = text("Yes"), {"token": "x" * 2_000_000, "logprob": 0.0}
    piece["choices"][0]["logprobs"] = {"content": [token]}
    model.plays.append([piece, end()])
    assert gateway.ask("Hi", top_logprobs=1)["output"][0]["content"][0]["logprobs"] == [token]


def test_a_compacted_chat_has_its_user_and_gets_new_rules(
    gateway: Gateway, model: Model, store: Store
):
    compacted = gateway.http.post(
        "/responses/compact", json={"model": "chat", "input": "One", "user": "bo"}
    ).json()
    assert [each.id for each in store.list(metadata={"user": "bo"})] == [context_of(compacted)]
    gateway.ask([{"role": "developer", "content": "Rule"}, *compacted["output"], user("Two")])
    assert model.said() == [("user", "One\n\nRule\n\nTwo")]


def test_a_compaction_item_stands_for_its_history(gateway: Gateway, model: Model):
    body = {"model": "gpt-4.1", "previous_response_id": gateway.ask("One")["id"]}
    history = [*gateway.http.post("/responses/compact", json=body).json()["output"], user("Two")]
    history += [*gateway.ask(history)["output"], user("Three")]
    gateway.ask(history)
    assert [said for _, said in model.said()] == ["One", "Re: One", "Two", "Re: Two", "Three"]


@pytest.mark.slow
@pytest.mark.full
def test_the_store_erases_and_recalls_these_chats(
    model: Model, node: RunningNode, keys: dict[str, str], store: Store
):
    recall = {"recall": {"when": "always", "scope": "user"}}
    with Store(node.url, keys["admin"]) as admin:
        admin.request("PUT", "/v1/policies/memory", {"strategy": "last_n", **recall})
    with running_gateway(node.url, model.url, "--policy", "memory", key=keys["acme"]) as gateway:
        first = gateway.ask("My parrot is called Kiwi.", user="ana")
        second = gateway.ask("What is my parrot called?", user="ana")
        assert "Kiwi" in str(model.said())
        assert store.context(context_of(first)).info().expires_at is None
        assert {each.context_id for each in store.search("parrot")} == {
            *map(context_of, (first, second))
        }
        store.context(context_of(first)).erase_message(first["output"][0]["id"])
        assert gateway.http.get(f"/responses/{first['id']}").json()["output"] == []
        store.erase(metadata={"user": "ana"})
        gone = gateway.post("And now?", previous_response_id=second["id"])
    assert error_of(gone) == (400, "previous_response_not_found")
    assert not [*store.list(context_of(second), status="any")]


def test_custom_and_namespaced_tools_are_functions_for_the_model(gateway: Gateway, model: Model):
    tools = [
        {"type": "custom", "name": "patch"},
        {"type": "namespace", "name": "sky", "tools": [WEATHER]},
        {"type": "web_search", "external_web_access": False},
    ]
    calls = [call("patch", '{"input":'), call("weather", "{}", 1), call(None, '"+x"}')]
    model.plays.append([chunk({"reasoning": "Hm"}), text("Wait"), *calls, end("tool_calls")])
    first = gateway.ask("Go", tools=tools, tool_choice="required")
    assert [tool["function"]["name"] for tool in model.requests[0]["tools"]] == [
        "patch",
        "sky__weather",
    ]
    thought, _, patch, weather = first["output"]
    assert thought["summary"][0]["text"] == "Hm"
    assert (patch["type"], patch["input"], weather["namespace"]) == (
        "custom_tool_call",
        "+x",
        "sky",
    )
    missing = gateway.post([result(first)], previous_response_id=first["id"], tools=tools)
    assert patch["call_id"] in missing.json()["error"]["message"]
    done = {"type": "custom_tool_call_output", "call_id": patch["call_id"], "output": "ok"}
    gateway.ask([result(first), done], first, tools=tools)
    assert [said for role, said in model.said() if role == "tool"] == ["ok", "rain"]


@pytest.mark.parametrize(
    ("body", "param"),
    [
        ({"background": True}, "background"),
        ({"prompt": {"id": "p"}}, "prompt"),
        ({"tools": [{"type": "web_search"}]}, "tools[0]"),
        ({"input": [{"role": "user", "content": [{**PDF, "file_id": "f"}]}]}, "input[0].content"),
        ({"input": [{**STRAY, "output": None}]}, "input[0].output"),
        ({"input": [{"type": "next_year"}]}, "input[0]"),
        ({"input": [{"role": "robot", "content": "Hi"}]}, "input[0].role"),
        ({"input": None}, "input"),
        ({"input": [{"role": "user", "content": [PDF]}]}, "input"),
        ({"input": [{"role": "user", "content": [PDF]}], "store": False}, "input"),
        ({"input": [user("Hi"), {"role": "assistant", "content": "Yes"}, STRAY]}, "input"),
        ({"model": None}, "model"),
        ({"temperature": "warm"}, "temperature"),
        ({"conversation": "c", "previous_response_id": "r"}, "conversation"),
    ],
)
def test_an_invalid_request_names_its_field(gateway: Gateway, model: Model, body: Json, param: str):
    response = gateway.post(**{"input": "Hi", **body})
    assert (response.status_code, response.json()["error"]["param"]) == (400, param)
    assert not model.requests


def test_a_question_whose_picture_has_expired_is_refused(gateway: Gateway, model: Model):
    response = gateway.post([{"role": "user", "content": [EXPIRED]}])
    assert response.status_code == 400 and "has expired" in response.json()["error"]["message"]
    assert not model.requests


@pytest.mark.slow
@pytest.mark.full
def test_the_servers_limit_wins_over_the_default_budget_for_ollama(
    node: RunningNode, keys: dict[str, str]
):
    rules, question = "Be kind. " * 1_200, "word " * 4_000
    with Store(node.url, keys["admin"]) as admin:
        admin.request("PUT", "/v1/policies/kind", {"strategy": "auto", "instructions": rules})
    options = "--model-family", "qwen3:8b", "--policy", "kind"
    with (
        running_model(32_000) as model,
        running_gateway(node.url, model.url, *options, key=keys["acme"]) as gateway,
    ):
        gateway.ask("More", gateway.ask(question))
        assert [text for _, text in model.said()][:2] == [rules, question]
