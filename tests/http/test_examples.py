"""The examples of the API reference, sent to a node. REWRITE_EXAMPLES=1 stores the new
responses."""

import os
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

import msgspec
import pytest

from context_node.base.config.settings import ClusterOptions
from context_node.http.app import all_routes
from context_node.http.openapi import EXAMPLES, Example, load_examples
from context_node.http.routing import Route
from support.api.http_api import Api
from support.machine.ports import free_port
from support.nodes.clusters import SECRET
from support.nodes.in_process import http_api, life

ROUTES = {route.name: route for route in all_routes()}
BINARY = {
    "beginRestore",
    "readBackupPage",
    "restoreContext",
    "restorePart",
    "restoreAudit",
    "restoreUsage",
    "repeatErasures",
    "repeatSavedErasures",
    "getFile",
}
"""Only the commands of `contextstore` can write their bodies, and a file is too long."""
LONG = {"getMetrics", "getOpenapi", "getDocs", "getConsole", "getRunbook"}
NOW_MS = 1_777_800_600_000


def test_every_route_has_an_example() -> None:
    assert {example.name for example in load_examples()} == ROUTES.keys() - BINARY


@pytest.mark.slow
async def test_every_example_works(tmp_path: Path) -> None:
    cluster = ClusterOptions(
        peer_port=free_port(),
        cluster_secret=SECRET,
        cluster_id="0123456789abcdef0123456789abcdef",
        raft_tick_s=0.02,
    )
    one = life(tmp_path, node_name="n1", shards=1, cluster=cluster, version="1.0.0")
    one.clock = lambda: NOW_MS
    await one.start()
    found = []
    try:
        node = one.node
        async with http_api(node.service, admin=node.admin, overview=node.overview) as api:
            for example in load_examples():
                status, response = await send_example(api, example)
                assert status == example.status, (example.name, response)
                found.append(msgspec.structs.replace(example, response=response))
    finally:
        await one.stop()
    if os.environ.get("REWRITE_EXAMPLES"):
        text = msgspec.json.format(msgspec.json.encode(found), indent=1)
        EXAMPLES.write_bytes(text + b"\n")
    for example, now in zip(load_examples(), found, strict=True):
        assert shape(now.response) == shape(example.response), example.name


async def send_example(api: Api, example: Example) -> tuple[int, Any]:
    """Send an example. Returns the status and the response as `Example.response` has it."""
    route = ROUTES[example.name]
    path = build_url(route, example.parameters)
    if example.name == "streamContext":
        accept = {"Accept": "text/event-stream"}
        async with api.session.get(api.server.url + path, headers=accept) as stream:
            events = b""
            while b"event: message" not in events:
                events += await stream.content.readuntil(b"\n\n")
            return stream.status, events.decode()
    response = await api.call(route.method, path, example.body)
    if "{id}" in route.path and response.status < 400:
        assert response.headers["X-Context-Leader"] == "n1", example.name
    if example.name in LONG or not response.body:
        return response.status, None
    if response.headers["Content-Type"].startswith("application/json"):
        return response.status, response.json
    return response.status, response.body.decode()


def build_url(route: Route, parameters: dict[str, Any]) -> str:
    rest = dict(parameters)
    path = "/".join(
        quote(str(rest.pop(segment[1:-1]))) if segment.startswith("{") else segment
        for segment in route.path.split("/")
    )
    query = urlencode(rest, doseq=True)
    return f"{path}?{query}" if query else path


def shape(value: Any) -> Any:
    """The fields and their types, because times and ids differ in each run."""
    if isinstance(value, dict):
        return {name: shape(field) for name, field in value.items()}
    if isinstance(value, list):
        return [shape(one) for one in value]
    return float if isinstance(value, int | float) else type(value)
