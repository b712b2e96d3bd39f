"""`spec.gateway` serves the Responses API, and reports the model's server."""

from collections.abc import Callable

import pytest

from conftest import NAMESPACE
from drivers.client_pod import ClientPod, ContextKey
from drivers.kubernetes_cli import kubectl
from drivers.store_cluster import Cluster

KIND = "GatewayHealthy"
MODEL = r"""
import json
from aiohttp import web

async def complete(request):
    delta = {"content": str(len((await request.json())["messages"]))}
    chunk = json.dumps({"choices": [{"delta": delta, "finish_reason": "stop"}]})
    return web.Response(text=f"data: {chunk}\n\n", content_type="text/event-stream")

app = web.Application()
app.router.add_post("/v1/chat/completions", complete)
web.run_app(app, port=8000)
"""
"""It answers with the number of messages that it got."""
START = f"""
import subprocess, sys
quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
subprocess.Popen([sys.executable, "-c", {MODEL!r}], start_new_session=True, **quiet)
"""
CHAT = """
import os, httpx2
headers, last = {"Authorization": "Bearer " + os.environ["CONTEXTSTORE_API_KEY"]}, {}
for question in ("One", "Two"):
    body = {"model": "chat", "input": question, "previous_response_id": last.get("id")}
    last = httpx2.post(URL + "/responses", json=body, headers=headers, timeout=60).json()
print(last["output"][0]["content"][0]["text"])
"""


def test_an_app_continues_a_chat_through_the_gateway(
    another: Callable[..., Cluster], request: pytest.FixtureRequest
) -> None:
    cluster = another("fronted", replicas=1, tls={"mode": "SelfSigned"})
    key = ContextKey(cluster, "fronted-app", scopes=["read", "write"])
    request.addfinalizer(key.delete)
    app = ClientPod(cluster, "fronted-app", key)
    request.addfinalizer(app.delete)
    cluster.wait_ready(1)
    assert app.run("print(1)") == "1"
    address = kubectl("-n", NAMESPACE, "get", "pod", "fronted-app", "-o=jsonpath={.status.podIP}")

    cluster.apply(gateway={"upstream": f"http://{address}:8000", "secretRef": {"name": "none"}})
    assert "unreachable" in cluster.wait_condition(KIND, "False")["message"]
    app.run(START)
    cluster.wait_condition(KIND, "True")
    kubectl("-n", NAMESPACE, "rollout", "status", "deployment/fronted-gateway")

    url = cluster.get()["status"]["endpoints"]["gateway"]
    assert app.run(f"URL = {url!r}{CHAT}") == "3"
