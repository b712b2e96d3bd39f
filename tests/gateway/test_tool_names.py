"""A tool in a namespace has one name for the model, in its definition and in its calls."""

import pytest

from context_windows import fit
from support.gateway.gateways import Gateway, user
from support.gateway.model_server import Json, Model, call, end

pytestmark = pytest.mark.slow

QUERY = {"type": "function", "name": "query", "parameters": {"type": "object"}}


def servers(*names: str) -> list[Json]:
    return [{"type": "namespace", "name": name, "tools": [QUERY]} for name in names]


def offered(request: Json) -> list[str]:
    return [tool["function"]["name"] for tool in request["tools"]]


@pytest.mark.parametrize("store", [True, False])
@pytest.mark.parametrize("prefix", ["", "a long.name" * 9])
def test_the_model_reads_the_call_that_it_made(
    gateway: Gateway, model: Model, store: bool, prefix: str
):
    tools = servers(f"production{prefix}", f"staging{prefix}")
    gateway.ask("Hi", tools=tools, store=False)
    production, staging = offered(model.requests[-1])
    assert production != staging and len(staging) <= 64 and (prefix or staging == "staging__query")
    model.plays.append([call(staging, "{}"), end("tool_calls")])
    [made] = gateway.ask([user("Go")], tools=tools, store=store)["output"]
    assert (made["namespace"], made["name"]) == (f"staging{prefix}", "query")
    done = {"type": "function_call_output", "call_id": made["call_id"], "output": "ok"}
    gateway.ask([user("Go"), made, done], tools=tools, store=store)
    assert model.requests[-1]["messages"][1]["tool_calls"][0]["function"]["name"] == staging


def test_a_choice_names_one_tool(gateway: Gateway, model: Model):
    tools, bare = servers("production", "staging"), {"type": "function", "name": "query"}
    staging = {**bare, "namespace": "staging"}
    gateway.ask("Go", tools=tools, tool_choice=staging)
    assert model.requests[-1]["tool_choice"]["function"] == {"name": "staging__query"}
    gateway.ask("Go", tools=tools, tool_choice={"type": "allowed_tools", "tools": [staging]})
    assert offered(model.requests[-1]) == ["staging__query"]
    assert "Add the namespace" in gateway.post("Go", tools=tools, tool_choice=bare).text
    assert (
        "Rename one" in gateway.post("Go", tools=[*tools, {**QUERY, "name": "staging__query"}]).text
    )


def test_the_library_has_the_same_names():
    made = {"type": "function_call", "call_id": "a", "name": "query", "namespace": "staging"}
    done = {"type": "function_call_output", "call_id": "a", "output": "ok"}
    items, tools = [user("Go"), {**made, "arguments": "{}"}, done], servers("production", "staging")
    window = fit(items, model="gpt-5.5", tools=tools, format="openai", warn=False)
    assert offered(window.request) == ["production__query", "staging__query"]
    assert window.messages[1]["tool_calls"][0]["function"]["name"] == "staging__query"


def test_a_custom_tool_is_a_function_also_under_a_name_of_openai(gateway: Gateway, model: Model):
    made = {"type": "custom_tool_call", "call_id": "a", "name": "exec", "input": "1"}
    done = {"type": "custom_tool_call_output", "call_id": "a", "output": "ok"}
    tools = [{"type": "custom", "name": "exec"}]
    gateway.ask([user("Go"), made, done], tools=tools, model="gpt-5.5", store=False)
    [sent] = model.requests[-1]["messages"][1]["tool_calls"]
    assert sent["function"] == {"name": "exec", "arguments": '{"input":"1"}'}


def test_chat_completions_renames_neither_a_tool_nor_its_calls(gateway: Gateway, model: Model):
    tools = [{"type": "function", "function": {"name": name}} for name in ("fs.read", "fs_read")]
    made = {"id": "a", "type": "function", "function": {"name": "fs.read", "arguments": "{}"}}
    done = {"role": "tool", "tool_call_id": "a", "content": "ok"}
    history = [user("Go"), {"role": "assistant", "tool_calls": [made]}, done]
    response = gateway.chat(history, tools=tools, model="gpt-4o").raise_for_status()
    assert "Contextstore-Not-Fitted" not in response.headers
    assert (model.requests[-1]["messages"], model.requests[-1]["tools"]) == (history, tools)
