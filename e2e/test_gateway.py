"""`spec.gateway` serves OpenAI's API, and follows the rules of the nodes."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
import yaml

from conftest import NAMESPACE
from drivers.client_pod import ClientPod, ContextKey
from drivers.environments import ROOT
from drivers.kubernetes_cli import Failed, apply, condition, get, kubectl, until
from drivers.store_cluster import Cluster

KIND = "GatewayHealthy"
MODEL = r"""
import asyncio, json
from aiohttp import web

async def complete(request):
    messages = (await request.json())["messages"]
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    await response.prepare(request)
    while True:
        is_endless = "endless" in str(messages[-1])
        delta, reason = {"content": str(len(messages))}, None if is_endless else "stop"
        chunk = json.dumps({"choices": [{"delta": delta, "finish_reason": reason}]})
        await response.write(f"data: {chunk}\n\n".encode())
        if not is_endless:
            return response
        await asyncio.sleep(1)

app = web.Application()
app.router.add_post("/v1/chat/completions", complete)
web.run_app(app, port=8000)
"""
"""It answers with the number of messages that it got."""
IN_BACKGROUND = """
import subprocess, sys
output = dict.fromkeys(("stdout", "stderr"), open(OUTPUT, "a"))
words = [sys.executable, "-uc", CODE]
subprocess.Popen(words, stdin=subprocess.DEVNULL, start_new_session=True, **output)
"""
CLIENT = """
import os, ssl, httpx2
key = {"Authorization": "Bearer " + os.environ["CONTEXTSTORE_API_KEY"]}
trust = ssl.create_default_context(cadata=AUTHORITY)
http = httpx2.Client(base_url=URL, headers=key, verify=trust, timeout=60)
"""
CHAT = """
last = {}
for question in ("One", "Two"):
    body = {"model": "chat", "input": question, "previous_response_id": last.get("id")}
    last = http.post("/responses", json=body).raise_for_status().json()
print(last["output"][0]["content"][0]["text"])
"""
ENDLESS = """
body = {"model": "chat", "input": "endless", "stream": True}
with http.stream("POST", "/responses", json=body) as response:
    for line in response.iter_lines():
        if line.startswith("event:"):
            print(line)
print("the stream has ended")
"""


@dataclass
class Fronted:
    """A cluster with TLS and a gateway, and the pod of an app, in which the model runs too."""

    cluster: Cluster
    app: ClientPod

    @property
    def name(self) -> str:
        return f"{self.cluster.name}-gateway"

    def authorities(self) -> str:
        return str(get("configmap", f"{self.cluster.name}-ca", NAMESPACE)["data"]["ca.crt"])

    def client(self) -> str:
        url = self.cluster.get()["status"]["endpoints"]["gateway"]
        return f"URL, AUTHORITY = {url!r}, {self.authorities()!r}{CLIENT}"

    def chat(self) -> str:
        return self.app.run(self.client() + CHAT)

    def start(self, code: str, output: str = "/dev/null") -> None:
        self.app.run(f"CODE, OUTPUT = {code!r}, {output!r}{IN_BACKGROUND}")

    def pods(self) -> list[dict[str, Any]]:
        labels = (
            f"app.kubernetes.io/instance={self.cluster.name},app.kubernetes.io/component=gateway"
        )
        return list(
            json.loads(kubectl("-n", NAMESPACE, "get", "pods", "-l", labels, "-o=json"))["items"]
        )

    def deployment(self) -> dict[str, Any]:
        return get("deployment", self.name, NAMESPACE)


@pytest.fixture
def fronted(another: Callable[..., Cluster], request: pytest.FixtureRequest) -> Fronted:
    name = f"fronted-{request.session.items.index(request.node)}"
    template = {"annotations": {"team": "ai"}, "env": [{"name": "NO_PROXY", "value": "*"}]}
    cluster = another(name, replicas=1, tls={"mode": "SelfSigned"}, podTemplate=template)
    key = ContextKey(cluster, f"{name}-app", scopes=["read", "write"])
    request.addfinalizer(key.delete)
    app = ClientPod(cluster, f"{name}-app", key)
    request.addfinalizer(app.delete)
    cluster.wait_ready(1)
    assert app.run("print(1)") == "1"
    address = get("pod", f"{name}-app", NAMESPACE)["status"]["podIP"]

    cluster.apply(gateway={"upstream": f"http://{address}:8000"})
    assert "unreachable" in cluster.wait_condition(KIND, "False")["message"]
    made = Fronted(cluster, app)
    made.start(MODEL)
    cluster.wait_condition(KIND, "True")
    cluster.wait_ready(1)
    return made


def test_the_gateway_has_the_tls_the_template_and_the_protection_of_the_nodes(
    fronted: Fronted,
) -> None:
    assert fronted.cluster.get()["status"]["endpoints"]["gateway"].startswith("https://")
    assert fronted.chat() == "3"
    first, second = fronted.pods()
    assert first["metadata"]["annotations"]["team"] == "ai"
    assert {"name": "NO_PROXY", "value": "*"} in first["spec"]["containers"][0]["env"]

    def evict(pod: dict[str, Any]) -> None:
        name = pod["metadata"]["name"]
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        path = f"/api/v1/namespaces/{NAMESPACE}/pods/{name}/eviction"
        kubectl("create", "--raw", path, "-f", "-", stdin=json.dumps(body))

    # No machine takes the replacement, so it cannot be ready before the second eviction.
    machines = kubectl("get", "nodes", "-o=name").split()
    until("the budget", lambda: get("pdb", fronted.name, NAMESPACE)["status"]["disruptionsAllowed"])
    kubectl("cordon", *machines)
    try:
        evict(first)
        with pytest.raises(Failed, match="disruption budget"):
            evict(second)
    finally:
        kubectl("uncordon", *machines)


def test_a_gateway_can_be_autoscaled_and_counts_in_ready(fronted: Fronted) -> None:
    cluster = fronted.cluster

    def replicas_after_a_change(tokens: int) -> int:
        cluster.apply(gateway={**cluster.spec["gateway"], "contextTokens": tokens})
        option = f"--context-tokens={tokens}"
        until("the operator applies it", lambda: option in str(fronted.deployment()["spec"]))
        return int(fronted.deployment()["spec"]["replicas"])

    kubectl("-n", NAMESPACE, "scale", "deployment", fronted.name, "--replicas=0")
    assert cluster.wait_condition("Ready", "False")["reason"] == "GatewayDown"
    assert condition(cluster.get(), KIND)["status"] == "False"
    assert replicas_after_a_change(2048) == 0
    kubectl("-n", NAMESPACE, "scale", "deployment", fronted.name, "--replicas=1")
    cluster.wait_ready(1)

    page = (ROOT / "docs/using/gateway.md").read_text()
    scaler = yaml.safe_load(page[page.index("apiVersion: autoscaling") :].partition("```")[0])
    scaler["metadata"]["name"] = scaler["spec"]["scaleTargetRef"]["name"] = fronted.name
    scaler["spec"]["minReplicas"] = 3
    apply(scaler, namespace=NAMESPACE)
    try:
        until("three pods", lambda: fronted.deployment()["status"].get("readyReplicas") == 3)
    finally:
        kubectl("-n", NAMESPACE, "delete", "hpa", fronted.name)
    assert replicas_after_a_change(4096) == 3
    cluster.wait_ready(1)


def test_the_gateway_follows_a_new_authority(fronted: Fronted) -> None:
    old, pods = fronted.authorities(), {pod["metadata"]["uid"] for pod in fronted.pods()}

    kubectl("-n", NAMESPACE, "delete", "secret", f"{fronted.cluster.name}-ca-key")

    def is_replaced() -> bool:
        assert fronted.chat() == "3"
        return old.strip() not in fronted.authorities()

    until("only the new authority is trusted", is_replaced, 600)
    assert fronted.chat() == "3"
    assert condition(fronted.cluster.get(), KIND)["reason"] == "Working"
    assert {pod["metadata"]["uid"] for pod in fronted.pods()} == pods


def test_an_answer_that_outlasts_its_pod_ends_with_response_failed(fronted: Fronted) -> None:
    def output() -> str:
        return fronted.app.run("print(open('/tmp/output').read())")

    fronted.start(fronted.client() + ENDLESS, "/tmp/output")
    until("the answer streams", lambda: "output_text.delta" in output())

    names = [pod["metadata"]["name"] for pod in fronted.pods()]
    kubectl("-n", NAMESPACE, "delete", "pods", *names, "--wait=false")

    until("the stream ends", lambda: "has ended" in output() or "Traceback" in output(), 240)
    assert output().splitlines()[-2:] == ["event: response.failed", "the stream has ended"]
