"""A ContextPolicy governs live chats: their summaries, their budget and their retention."""

from collections.abc import Iterator
from typing import Any

import pytest

from conftest import NAMESPACE
from drivers.kubernetes_cli import apply, condition, get, kubectl, until
from drivers.model_pod import ModelPod
from drivers.store_cluster import Cluster

BUDGET = 1000
STORY = "/contexts/story"


@pytest.fixture
def model(operator: str, image: str) -> Iterator[ModelPod]:
    made = ModelPod(NAMESPACE, image)
    try:
        made.start()
        yield made
    finally:
        made.delete()


def give_key(value: str) -> None:
    labels = {"contextstore.dev/for-policies": "true"}
    body = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "model", "labels": labels}}
    apply({**body, "stringData": {"key": value}}, namespace=NAMESPACE)


def wish(cluster: Cluster, **summarize: str) -> None:
    """Create or change the policy."""
    endpoint = {**summarize, "secretRef": {"name": "model"}}
    apply_policy(cluster, "recap", strategy="summarize", summarize=endpoint, tokenBudget=BUDGET)


def working() -> dict[str, Any]:
    return condition(get("ctxp", "recap", NAMESPACE), "Working")


def go_on(cluster: Cluster) -> dict[str, Any]:
    """Append a question and an answer. Returns the window, which always is within its budget."""
    words = " word" * 50
    messages = [{"role": role, "content": words} for role in ("user", "assistant")]
    status, response = cluster.ask("POST", f"{STORY}/messages", {"messages": messages})
    assert status == 201, response
    window: dict[str, Any] = cluster.ask("GET", f"{STORY}/context")[1]
    assert window["used_tokens"] <= BUDGET
    assert not window["over_budget"]
    return window


def summary(window: dict[str, Any]) -> str:
    """The summary in a window, or an empty text."""
    return "".join(one["parts"][0]["text"] for one in window["messages"] if "covers" in one)


def gap(window: dict[str, Any]) -> int:
    """The number of messages after the summary that have left the window."""
    first, second = window["messages"][:2]
    return int(second["seq"] - first["covers"][1] - 1)


def test_summaries_follow_a_policy_and_return_after_an_outage(
    cluster: Cluster, model: ModelPod
) -> None:
    pods = cluster.pods()
    give_key("sk-first")
    wish(cluster, endpoint=model.endpoint, model="one", prompt="Be brief.")
    assert cluster.ask("PUT", STORY, {"policy": {"ref": "recap"}})[0] == 201
    until("the model summarises", lambda: "says one" in summary(go_on(cluster)))
    assert model.asked()[-1] == {"key": "sk-first", "model": "one", "prompt": "Be brief."}
    until("the status says so", lambda: working()["status"] == "True", 60)

    # Other instructions, another model and another key, without a restart.
    wish(cluster, endpoint=model.endpoint, model="two", prompt="Write a poem.")
    until("the other model summarises", lambda: "says two" in summary(go_on(cluster)))
    assert model.asked()[-1] == {"key": "sk-first", "model": "two", "prompt": "Write a poem."}
    give_key("sk-second")
    until(
        "the new key is used",
        lambda: go_on(cluster) and model.asked()[-1]["key"] == "sk-second",
        90,
    )

    # Without the model, the oldest turns leave the window.
    model.kill()
    until("the window shrinks without it", lambda: gap(go_on(cluster)) > 0)
    until("the status has the reason", lambda: working()["status"] == "False", 90)
    assert "endpoint" in working()["message"]
    model.start()
    until("there is a summary again", lambda: gap(go_on(cluster)) == 0)
    assert model.asked()
    until("the status says so too", lambda: working()["status"] == "True", 90)
    assert cluster.pods() == pods

    kubectl("-n", NAMESPACE, "delete", "ctxp/recap", "secret/model")


def apply_policy(cluster: Cluster, name: str, **settings: object) -> None:
    """Create or change a policy, and wait until every node follows it."""
    spec = {"clusterRef": {"name": cluster.name}, "strategy": "auto", **settings}
    body = {"apiVersion": "contextstore.dev/v1alpha1", "kind": "ContextPolicy"}
    apply({**body, "metadata": {"name": name}, "spec": spec}, namespace=NAMESPACE)
    generation = get("ctxp", name, NAMESPACE)["metadata"]["generation"]
    until(
        "every node follows the policy",
        lambda: get("ctxp", name, NAMESPACE)["status"]["loadedGeneration"] == generation,
    )


@pytest.mark.core
def test_a_changed_budget_reaches_a_live_chat(cluster: Cluster) -> None:
    def window_after(*texts: str) -> Any:
        messages = [{"role": "user", "content": text} for text in texts]
        assert cluster.ask("POST", "/contexts/live/messages", {"messages": messages})[0] == 201
        return cluster.ask("GET", "/contexts/live/context")[1]

    apply_policy(cluster, "budget", tokenBudget=32_000)
    assert cluster.ask("PUT", "/contexts/live", {"policy": {"ref": "budget"}})[0] == 201
    assert window_after(*(f"{n}:" + " a" * 500 for n in range(40)))["used_tokens"] > 20_000

    apply_policy(cluster, "budget", tokenBudget=8_000)
    assert cluster.ask("GET", "/contexts/live/context")[1]["used_tokens"] <= 8_000
    assert window_after("And then?")["used_tokens"] <= 8_000

    apply_policy(cluster, "budget", tokenBudget=32_000)
    assert len(window_after("And now?")["messages"]) == 42
    kubectl("-n", NAMESPACE, "delete", "ctxp/budget")


@pytest.mark.core
def test_a_deleted_policy_stops_purging(cluster: Cluster) -> None:
    def expires(chat: str) -> bool:
        status, context = cluster.ask("GET", f"/contexts/{chat}")
        assert status == 200, context
        return bool(context.get("expires_at"))

    # Chats that are created under a retention have no day of grace.
    for name in "wrong", "right":
        apply_policy(cluster, name, retention="1min")
        assert "begins to purge" in condition(get("ctxp", name, NAMESPACE), "Ready")["message"]
    for name in "wrong", "right":
        assert cluster.ask("PUT", f"/contexts/{name}", {"policy": {"ref": name}})[0] == 201
        assert expires(name)

    kubectl("-n", NAMESPACE, "delete", "ctxp/wrong")

    until("the chat of the deleted policy has no expiry", lambda: not expires("wrong"))
    until(
        "the younger chat is purged", lambda: cluster.ask("GET", "/contexts/right")[0] == 404, 180
    )
    assert not expires("wrong")
    kubectl("-n", NAMESPACE, "delete", "ctxp/right")
