"""The gateway takes the items that the library reads. The shapes are those of Codex 0.177.3."""

from typing import Any

import pytest

from context_windows import fit
from contextstore import Store
from support.gateway.gateways import WEATHER, Gateway, context_of, user
from support.gateway.model_server import Json, Model, call, end

pytestmark = pytest.mark.slow

SEARCH = {"type": "tool_search", "execution": "client", "parameters": {"type": "object"}}
SKY = {"type": "namespace", "name": "sky", "tools": [{**WEATHER, "defer_loading": True}]}
ADDED = {"type": "additional_tools", "role": "developer", "tools": [{**SKY, "name": "functions"}]}
UNASKED = {"type": "function_call_output", "namespace": "app", "name": "timer", "output": "Rang"}
YES = {"role": "assistant", "content": "Yes"}


def told(author: str, recipient: str, words: str) -> Json:
    content = [{"type": "input_text", "text": words}]
    return {"type": "agent_message", "author": author, "recipient": recipient, "content": content}


def offered(model: Model) -> list[str]:
    return [tool["function"]["name"] for tool in model.requests[-1].get("tools", ())]


@pytest.mark.parametrize("store", [True, False])
def test_additional_tools_reach_the_model_once(gateway: Gateway, model: Model, store: bool):
    gateway.ask([ADDED, {"role": "developer", "content": "Rule"}, user("Go")], store=store)
    assert offered(model) == ["weather"] and model.said() == [("system", "Rule"), ("user", "Go")]


@pytest.mark.parametrize("store", [True, False])
def test_a_search_loads_tools(gateway: Gateway, model: Model, store: bool):
    model.plays.append([call("tool_search", '{"query":"sky"}'), end("tool_calls")])
    [made] = gateway.ask([user("Go")], tools=[SEARCH], store=store)["output"]
    assert (made["type"], made["arguments"]) == ("tool_search_call", {"query": "sky"})
    found = {"type": "tool_search_output", "call_id": made["call_id"], "tools": [SKY]}
    last = gateway.ask([user("Go"), made, found], tools=[SEARCH], store=store)
    assert offered(model) == ["tool_search", "sky__weather"]
    [sent] = model.requests[-1]["messages"][1]["tool_calls"]
    assert sent["function"] == {"name": "tool_search", "arguments": '{"query":"sky"}'}
    if store:
        gateway.ask("Three", gateway.ask("Two", last))
        assert offered(model) == ["sky__weather"]


def test_a_conversation_has_loaded_tools_until_their_item_is_deleted(
    gateway: Gateway, model: Model
):
    name = gateway.http.post("/conversations", json={"items": [ADDED]}).json()["id"]
    for question in ("One", "Two"):
        gateway.ask(question, conversation=name)
        assert offered(model) == ["weather"]
    item = gateway.http.get(f"/conversations/{name}/items").json()["data"][-1]
    assert item == {**ADDED, "id": item["id"]}
    gateway.http.delete(f"/conversations/{name}/items/{item['id']}").raise_for_status()
    gateway.ask("Three", conversation=name)
    assert not offered(model)


@pytest.mark.parametrize("store", [True, False])
def test_the_model_reads_other_agents_and_outputs_without_a_call(
    gateway: Gateway, model: Model, store: bool
):
    task, report = told("/root", "/root/a", "Task"), told("/root/a/b", "/root/a", "Report")
    gateway.ask([task, YES, report, YES, {**UNASKED, "call_id": None}], store=store)
    expected = ["Task", "Report", "[output of app__timer]\n\nRang"]
    assert model.said()[::2] == [("user", each) for each in expected]


@pytest.mark.parametrize("task", [user("The task"), told("/root", "/root/a", "The task")])
def test_reports_do_not_replace_the_task(task: Json):
    reports = [told("/root/a/b", "/root/a", f"Report {n}. " + "word " * 50) for n in range(30)]
    items = [user("Hi"), YES, task, *[each for report in reports for each in (YES, report)]]
    sent = str(fit(items, model="qwen3", budget=600, format="openai").messages)
    assert "The task" in sent and "Report 29" in sent and "Report 0" not in sent


def test_openai_gets_these_items_as_they_came():
    listed = {**UNASKED, "output": [{"type": "input_text", "text": "Rang"}]}
    items = [
        told("/root", "/root/a", "Task"),
        YES,
        told("/root/b", "/root/a", "Hi"),
        UNASKED,
        listed,
    ]
    assert fit(items, model="gpt-5.5", format="openai-responses").messages == items


def test_no_caller_sets_what_only_the_store_has(gateway: Gateway, model: Model, store: Store):
    own: dict[str, Any] = {"pinned": True, "hidden": True, "token_count": 0, "open": True}
    own |= {"usage": {"input_tokens": 9}, "metadata": {"a": 1}, "data": {"metadata": {"a": 1}}}
    response = gateway.ask([{**user("Go"), **own}, YES, {**UNASKED, **own}])
    first, _, last = [*store.context(context_of(response)).history()][:3]
    for message in (first, last):
        assert message["token_count"] and [*message["metadata"]] == ["gateway:fingerprint"]
        assert not any(message.get(name) for name in ("pinned", "hidden", "open", "usage"))


def labelled_as_encrypted(words: str) -> Json:
    task = told("/root", "/root/a", "Payload:")
    task["content"].append({"type": "encrypted_content", "encrypted_content": words})
    return task


@pytest.mark.parametrize("store", [True, False])
def test_plain_text_that_is_labelled_as_encrypted_reaches_the_model(
    gateway: Gateway, model: Model, store: bool
):
    gateway.ask([labelled_as_encrypted("List the files")], store=store)
    assert model.said() == [("user", "Payload:\n\nList the files")]


def test_a_message_that_only_openai_can_read_is_refused(gateway: Gateway, model: Model):
    sealed = labelled_as_encrypted("gAAAAABpQ2x_c2VhbGVk")
    assert "Only OpenAI" in gateway.post([sealed]).json()["error"]["message"]
    schema = {"properties": {"message": {"type": "string", "encrypted": True}}}
    response = gateway.ask("The weather?", tools=[{**WEATHER, "parameters": schema}], store=False)
    assert response["output"][0]["encrypted_function_args"] == []
