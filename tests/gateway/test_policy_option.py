"""`--policy` means what `policy` means in the clients."""

import pytest
from click.testing import CliRunner

from context_gateway.server.process import gateway as command
from contextstore import Store
from support.gateway.gateways import context_of, recordings, running_gateway
from support.gateway.model_server import Json, Model
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode

UPSTREAM = ["--upstream", "http://127.0.0.1:8080"]


@pytest.mark.parametrize(
    ("text", "policy"),
    [
        ("auto", {"strategy": "auto"}),
        ("manual", {"strategy": "manual"}),
        ("support", {"ref": "support"}),
        ('{"ref": "agent"}', {"ref": "agent"}),
    ],
)
def test_a_name_is_a_strategy_or_else_a_stored_policy(text: str, policy: Json):
    assert command.make_context("", [*UPSTREAM, "--policy", text]).params["policy"] == policy


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("skip_parts", "needs a stored policy"),
        ('{"ref": "agent"}', "Without --url"),
        ('{"ref": "agent", "config": {}}', '{"ref": "NAME"}'),
        ("{ref", '{"ref": "NAME"}'),
    ],
)
def test_a_policy_that_cannot_work_stops_the_start(text: str, advice: str):
    result = CliRunner().invoke(
        command, [*UPSTREAM, "--policy", text], env={"CONTEXTSTORE_URL": ""}
    )
    assert result.exit_code == 2 and advice in result.output


@pytest.mark.slow
def test_a_stored_chat_gets_the_strategy(
    model: Model, node: RunningNode, keys: dict[str, str], store: Store
):
    with running_gateway(node.url, model.url, "--policy", "last_n", key=keys["acme"]) as gateway:
        policy = store.context(context_of(gateway.ask("Hello"))).info().policy
    assert policy["strategy"] == "last_n" and "ref" not in policy


@pytest.mark.slow
def test_a_strategy_without_its_config_gets_an_error_that_says_what_to_do(
    model: Model, node: RunningNode, keys: dict[str, str]
):
    with running_gateway(node.url, model.url, "--policy", "webhook", key=keys["acme"]) as gateway:
        response = gateway.http.post("/responses", json={"model": "chat", "input": "Hello"})
    assert "PUT /v1/policies/NAME" in response.json()["error"]["message"]


@pytest.mark.slow
def test_both_apis_give_the_model_the_instructions_of_the_policy(
    model: Model, node: RunningNode, keys: dict[str, str]
):
    with Store(node.url, keys["admin"]) as admin:
        admin.request(
            "PUT", "/v1/policies/brief", {"strategy": "auto", "instructions": "Be brief."}
        )
    with running_gateway(node.url, model.url, "--policy", "brief", key=keys["admin"]) as gateway:
        gateway.ask("Hello")
        gateway.chat([{"role": "user", "content": "Hello"}])
    assert model.said(-2) == model.said(-1) == [("system", "Be brief."), ("user", "Hello")]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["auto", "webhook"])
def test_a_recorded_chat_follows_the_retention_of_its_policy(
    model: Model, node: RunningNode, keys: dict[str, str], strategy: str
):
    name, config = f"short-{strategy}", {"url": model.url} if strategy == "webhook" else {}
    chat = [{"role": role, "content": name} for role in ("user", "assistant", "user")]
    with Store(node.url, keys["admin"]) as admin:
        policy = {"strategy": strategy, "config": config, "retention": "1h"}
        admin.request("PUT", f"/v1/policies/{name}", policy)
        with running_gateway(node.url, model.url, "--policy", name, key=keys["admin"]) as gateway:
            gateway.chat(chat, user=name)
            wait_until(lambda: recordings(gateway) == 1, "the recording")
        (found,) = admin.request("GET", "/v1/contexts", query={"metadata.user": name})["contexts"]
        assert found["expires_at"] and ("ref" in found["policy"]) == (strategy == "auto")

        admin.request("DELETE", f"/v1/policies/{name}")
        assert "expires_at" not in admin.request("GET", f"/v1/contexts/{found['id']}")
