"""S5: what each scope and each stream ticket can see, on a real node."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from itertools import combinations
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from context_node.base.config.settings import ClusterOptions, HttpLimits
from context_node.base.security.api_keys import KeyRing, keys_from_environment
from context_node.http.app import all_routes
from context_node.http.openapi import examples_by_name
from context_node.http.routing import Route
from context_node.http.tickets import ACCESS_S
from support.api.http_api import Api
from support.machine.ports import free_port
from support.nodes.clusters import SECRET
from support.nodes.in_process import http_api, life

SCOPES = [
    "+".join(chosen)
    for count in (1, 2, 3)
    for chosen in combinations(("read", "write", "admin"), count)
]
ALL = SCOPES[-1]
CONTENT, CREDENTIAL = "marker-of-content", "marker-of-credential"
EVENTS = {"Accept": "text/event-stream"}
POLICIES = {
    "webhook": {"url": f"https://example.com/{CREDENTIAL}?token={CREDENTIAL}"},
    "summarize": {
        "endpoint": f"https://example.com/v1?key={CREDENTIAL}",
        "model": "m",
        "parameters": {"api_key": CREDENTIAL},
    },
    "manual": {},
}
QUESTION = {"id": "m-1", "role": "user", "content": CONTENT}
MORE_REQUESTS: dict[str, list[tuple[str, Any]]] = {
    "putContext": [("", {})],
    "patchMetadata": [("", {"metadata": {}})],
    "streamUiEvents": [("?duration_s=0.01", None)],
    "appendMessages": [
        ("", {"message": {**QUESTION, "content": "Another text with its id."}}),
        ("", {"message": {"role": "user", "content": "Hi"}, "if_version": 1}),
        ("", {"message": {"role": "user", "content": "Hi"}, "window": {}}),
    ],
    "getWindow": [("?explain=true", None), ("?at_version=1", None)],
    "previewPolicy": [("", {"context": "chat-1", "include_window": True})],
}
"""Query and body of requests that may show more than the examples of the API reference do."""


def key(scopes: str) -> dict[str, str]:
    return {"Authorization": f"Bearer cs_{scopes.replace('+', '-')}_{'k' * 43}"}


class Clock:
    now_s = 1000.0


@asynccontextmanager
async def node_with_keys(
    folder: Path, clock: Clock, heartbeat_s: float = 0.05
) -> AsyncIterator[Api]:
    entries = [f"{key(one)['Authorization'].removeprefix('Bearer ')}={one}" for one in SCOPES]
    cluster = ClusterOptions(
        peer_port=free_port(), cluster_secret=SECRET, cluster_id="0" * 32, raft_tick_s=0.02
    )
    one = life(folder, node_name="n1", shards=1, cluster=cluster)
    await one.start()
    try:
        async with http_api(
            one.node.service,
            admin=one.node.admin,
            overview=one.node.overview,
            keyring=KeyRing(None, keys_from_environment(entries)),
            now=lambda: clock.now_s,
            limits=HttpLimits(heartbeat_s=heartbeat_s),
        ) as api:
            yield api
    finally:
        await one.stop()


async def write(api: Api, method: str, path: str, body: Any = None) -> Any:
    response = await api.call(method, f"/v1{path}", body, key(ALL))
    assert response.status < 300, response.body
    return response.json if response.body else None


async def say(api: Api, text: str) -> None:
    message = {"role": "user", "content": text}
    await write(api, "POST", "/contexts/chat-1/messages?create=true", {"message": message})


async def plant_markers(api: Api) -> None:
    """Creates `chat-1`, whose window needs a compaction, and policies with credentials."""
    for name, config in POLICIES.items():
        await write(api, "PUT", f"/policies/{name}", {"strategy": name, "config": config})
    await api.call("DELETE", "/v1/contexts/chat-1?purge=true", headers=key(ALL))
    settings = {"policy": {"ref": "manual"}, "token_budget": 1125, "metadata": {"title": CONTENT}}
    settings |= {"instructions": CONTENT, "tools": [{"name": CONTENT}]}
    await write(api, "PUT", "/contexts/chat-1", settings)
    turns = [
        {"role": role, "content": f"{CONTENT} {'word ' * 20}", "metadata": {"note": CONTENT}}
        for _ in range(16)
        for role in ("assistant", "user")
    ]
    await write(api, "POST", "/contexts/chat-1/messages", {"messages": [QUESTION, *turns]})


def requests(route: Route) -> Iterator[tuple[str, Any]]:
    """Path and body of each request for a route."""
    bodies = [("", example.body) for example in examples_by_name().get(route.name, [])]
    path = route.path.format(
        id="chat-1",
        token="t-1",
        seq=1,
        message_id="m-1",
        node="n1",
        shard=0,
        sha256="0" * 64,
        name="{name}",
    )
    bodies = [] if route.name == "streamUiEvents" else bodies  # It would last for a minute.
    for query, body in [*MORE_REQUESTS.get(route.name, []), *bodies] or [("", None)]:
        for name in POLICIES if "{name}" in path else [""]:
            yield path.format(name=name) + query, body


async def received(api: Api, method: str, path: str, body: Any, headers: dict[str, str]) -> str:
    """The headers and body of a response; of a stream, up to the end of its replay."""
    url = api.server.url + path
    async with api.session.request(
        method, url, json=body, headers={**headers, **EVENTS}, skip_auto_headers=["Accept-Encoding"]
    ) as response:
        if path.partition("?")[0].endswith("/stream") and response.status == 200:
            return (await response.content.readuntil(b"event: context")).decode()
        return f"{response.headers}{(await response.read()).decode()}"


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("scopes", [*SCOPES, "ticket"])
async def test_s5_no_route_shows_a_key_more_than_its_scopes_allow(
    scopes: str, tmp_path: Path
) -> None:
    shown: dict[str, set[str]] = {CONTENT: set(), CREDENTIAL: set()}
    async with node_with_keys(tmp_path, Clock()) as api:
        for route in all_routes():
            for path, body in requests(route):
                await plant_markers(api)
                headers = {} if scopes == "ticket" else key(scopes)
                if scopes == "ticket":
                    path += f"{'&' if '?' in path else '?'}ticket={await new_ticket(api)}"
                text = await received(api, route.method, path, body, headers)
                for marker in shown:
                    if marker in text:
                        shown[marker].add(route.name)

    if scopes == "ticket":
        assert shown[CONTENT] == {"streamContext"}
    elif scopes == ALL:
        assert shown[CONTENT] >= {"putContext", "getWindow"}
        assert shown[CREDENTIAL] == {"getPolicy", "listPolicies"}
    assert bool(shown[CONTENT]) == ("read" in scopes or scopes == "ticket"), shown
    assert "admin" in scopes or not shown[CREDENTIAL], shown


async def new_ticket(api: Api) -> str:
    return str((await write(api, "POST", "/contexts/chat-1/stream-ticket"))["ticket"])


def open_stream(api: Api, ticket: str, last_id: str = "") -> Any:
    url = f"{api.server.url}/v1/contexts/chat-1/stream?ticket={ticket}"
    return api.session.get(url, headers={**EVENTS, "Last-Event-ID": last_id})


async def next_id(response: aiohttp.ClientResponse) -> str:
    await response.content.readuntil(b"id: ")
    return (await response.content.readline()).decode().strip()


async def test_renewal_does_not_move_the_end_of_a_ticket(tmp_path: Path) -> None:
    clock = Clock()
    async with node_with_keys(tmp_path, clock) as api, asyncio.timeout(60):
        await say(api, "Hi")
        ticket, last_id = await new_ticket(api), ""
        for _ in range(3):
            async with open_stream(api, ticket, last_id) as response:
                last_id = await next_id(response)
                assert last_id.startswith("1~")
            clock.now_s += ACCESS_S * 0.3

        async with open_stream(api, ticket, last_id) as response:
            assert response.status == 200
            clock.now_s += ACCESS_S * 0.1
            assert b"The ticket has ended" in await response.read()
        async with open_stream(api, ticket, last_id) as response:
            assert response.status == 401


async def test_a_websocket_ends_with_its_ticket(tmp_path: Path) -> None:
    clock = Clock()
    async with node_with_keys(tmp_path, clock, heartbeat_s=600) as api, asyncio.timeout(60):
        await say(api, "Hi")
        url = f"{api.server.url}/v1/contexts/chat-1/stream?ticket={await new_ticket(api)}"
        async with api.session.ws_connect(url) as socket:
            clock.now_s += ACCESS_S
            await say(api, CONTENT)
            while (frame := await socket.receive()).type is aiohttp.WSMsgType.TEXT:
                assert CONTENT not in frame.data
        assert "The ticket has ended" in str(frame.extra)


async def test_a_ticket_does_not_open_the_next_context_with_its_id(tmp_path: Path) -> None:
    clock = Clock()
    async with node_with_keys(tmp_path, clock) as api, asyncio.timeout(60):
        early = await new_ticket(api)
        async with open_stream(api, early) as response:
            waiting_id = await next_id(response)
            await say(api, "The first owner")
            while not (bound_id := await next_id(response)).startswith("1~"):
                pass
        clock.now_s += 60
        late = await new_ticket(api)
        await write(api, "DELETE", "/contexts/chat-1?purge=true")

        for _ in ("purged", "reused"):
            renewed = "0~" + bound_id.partition("~")[2]
            for ticket, last_id, status in (
                (late, "", 404),
                (early, bound_id, 404),
                (early, renewed, 404),
                (early, waiting_id, 401),
            ):
                async with open_stream(api, ticket, last_id) as response:
                    assert response.status == status
            await say(api, "The next owner")
