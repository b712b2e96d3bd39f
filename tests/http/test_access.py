"""S5: access with keys, and the access of web pages of other origins."""

from collections.abc import Mapping

import aiohttp
import msgspec
import pytest

from context_node.base.config.settings import HttpLimits
from context_node.base.security.api_keys import KeyRing, keys_from_environment
from context_node.base.security.key_format import Scope
from context_node.http.app import all_routes, build_app
from context_node.http.auth import Hosts
from context_node.service.contexts.writes import derived_id
from context_node.state.api.errors import Unavailable
from support.api.controlled_service import ControlledService
from support.api.http_api import Api
from support.nodes.in_process import http_api

SECRETS = {name: f"cs_{name}_" + name * 12 for name in ("reader", "writer", "admin")}
ENTRIES = [
    f"{SECRETS['reader']}=read",
    f"{SECRETS['writer']}=read+write",
    f"{SECRETS['admin']}=admin",
]
TEXT = {"role": "user", "parts": [{"type": "text", "text": "hi"}]}


def ring() -> KeyRing:
    return KeyRing(None, keys_from_environment(ENTRIES))


def bearer(name: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {SECRETS[name]}"}


@pytest.mark.slow
async def test_s5_every_route_except_the_open_ones_needs_a_key() -> None:
    """S5, for all routes."""
    async with http_api(keyring=ring()) as api:
        for route in all_routes():
            path = route.path.replace("{id}", "c1").replace("{name}", "p").replace("{seq}", "1")
            for headers in (
                {},
                {"Authorization": "Bearer cs_reader_" + "x" * 43},
                {"Authorization": "Basic eDp5"},
            ):
                response = await api.call(route.method, path, headers=headers)
                if route.scope is None:
                    assert response.status == 200, path
                else:
                    assert (response.status, response.error) == (401, "unauthenticated"), (
                        route.method,
                        path,
                    )
                    assert response.headers["WWW-Authenticate"].startswith("Bearer")


@pytest.mark.slow
async def test_s5_a_key_gives_access_only_to_its_scopes() -> None:
    """S5, for all routes and each kind of key."""
    scopes: Mapping[str, set[Scope]] = {
        "reader": {Scope.READ},
        "writer": {Scope.READ, Scope.WRITE},
        "admin": {Scope.ADMIN},
    }
    async with http_api(keyring=ring()) as api:
        for route in all_routes():
            path = route.path.replace("{id}", "c1").replace("{name}", "p").replace("{seq}", "1")
            for name, held in scopes.items():
                response = await api.call(route.method, path, headers=bearer(name))
                forbidden = route.scope is not None and route.scope not in held
                assert (response.status == 403) == forbidden, (route.method, path, name)
                if forbidden:
                    assert response.error == "forbidden"


async def test_missing_or_contradictory_options_never_open_a_node() -> None:
    for options in ({}, {"open_mode": True, "keyring": ring()}):
        with pytest.raises(ValueError, match="either a keyring or open_mode"):
            build_app(ControlledService(), version="0", **options)
    with pytest.raises(ValueError, match="exact cors_origins"):
        build_app(ControlledService(), version="0", open_mode=True, cors_origins=["*"])


async def test_responses_never_contain_the_key() -> None:
    async with http_api(keyring=ring()) as api:
        for path in ("/v1/contexts/nope", "/v1/contexts/!"):
            response = await api.get(path, bearer("reader"))
            assert SECRETS["reader"].encode() not in response.body
            assert SECRETS["reader"] not in str(response.headers)


async def test_generated_ids_depend_on_the_api_key() -> None:
    async with http_api(keyring=ring()) as api:
        made = await api.call(
            "POST", "/v1/contexts", headers={**bearer("writer"), "Idempotency-Key": "k1"}
        )
        assert made.json["id"] == derived_id("writer", "k1")


async def opened(api: Api, **options: object) -> aiohttp.ClientWebSocketResponse:
    return await api.session.ws_connect(api.server.url + "/v1/contexts/c1/stream", **options)


async def test_a_browser_authenticates_a_websocket_by_subprotocol() -> None:
    async with http_api(keyring=ring()) as api:
        await api.call("PUT", "/v1/contexts/c1", {}, bearer("writer"))
        key = "contextstore.bearer." + SECRETS["reader"]
        async with await opened(api, protocols=("contextstore.v1", key)) as socket:
            assert socket.protocol == "contextstore.v1", "the response does not contain the key"
            assert b"context" in (await socket.receive_str()).encode()
        async with await opened(api, protocols=(key,)) as socket:
            assert socket.protocol == key, "browsers require one of the protocols that they offered"
        for protocols in ((), ("contextstore.v1",), ("contextstore.bearer.cs_reader_" + "x" * 43,)):
            with pytest.raises(aiohttp.WSServerHandshakeError) as error:
                await opened(api, protocols=protocols)
            assert error.value.status == 401


async def test_a_ticket_opens_the_stream_of_one_context_until_it_expires() -> None:
    now = [1000.0]
    sse = {"Accept": "text/event-stream"}
    async with http_api(keyring=ring(), now=lambda: now[0]) as api:
        for name in ("c1", "c2"):
            await api.call("PUT", f"/v1/contexts/{name}", {}, bearer("writer"))
        made = await api.call("POST", "/v1/contexts/c1/stream-ticket", headers=bearer("reader"))
        assert (made.status, made.json["expires_in_s"]) == (201, 60.0)
        ticket = made.json["ticket"]

        async def status(context_id: str, given: str) -> int:
            url = f"{api.server.url}/v1/contexts/{context_id}/stream?ticket={given}"
            async with api.session.get(url, headers=sse) as response:
                return response.status

        assert await status("c1", ticket) == 200
        assert await status("c2", ticket) == 401
        for bad in ("", "x", ticket[:-2], ticket[:-2] + "AA", "%00", "é", "A" * 500):
            assert await status("c1", bad) == 401, bad
        assert (await api.get(f"/v1/contexts/c1?ticket={ticket}")).status == 401, "for streams only"
        now[0] += 60.0
        assert await status("c1", ticket) == 401


async def test_a_user_gets_neither_ticket_nor_stream_for_a_chat_that_is_not_theirs() -> None:
    async with http_api() as api:

        async def statuses(user: str) -> tuple[int, int]:
            made = await api.call("POST", f"/v1/contexts/c1/stream-ticket?user={user}")
            url = f"{api.server.url}/v1/contexts/c1/stream?user={user}"
            async with api.session.get(url, headers={"Accept": "text/event-stream"}) as response:
                return made.status, response.status

        assert await statuses("ada") == (404, 404)
        await api.call("PUT", "/v1/contexts/c1?user=bob", {})
        assert [await statuses(user) for user in ("ada", "bob")] == [(404, 404), (201, 200)]


async def test_a_browser_opens_a_lost_stream_again_after_its_ticket_has_expired() -> None:
    """`EventSource` has only the old URL and the id of the last event."""
    now = [1000.0]
    limits = HttpLimits(heartbeat_s=0.05)
    async with http_api(keyring=ring(), now=lambda: now[0], limits=limits) as api:
        made = await api.call("POST", "/v1/contexts/c1/stream-ticket", headers=bearer("reader"))
        url = f"{api.server.url}/v1/contexts/c1/stream?ticket={made.json['ticket']}"
        message = {"message": {"role": "user", "content": "Hi"}}
        path = "/v1/contexts/c1/messages?create=true"
        sse = {"Accept": "text/event-stream"}
        async with api.session.get(url, headers=sse) as response:
            await api.call("POST", path, message, bearer("writer"))
            await response.content.readuntil(b"event: message")
            await response.content.readuntil(b": heartbeat")
            line = await response.content.readuntil(b"\n\n")
        last = line.decode().partition("id: ")[2].strip()
        assert last.startswith("1~")
        now[0] += 1800.0
        await api.call("POST", path, message, bearer("writer"))

        async with api.session.get(url, headers=sse) as response:
            assert response.status == 401
        again = {**sse, "Last-Event-ID": last}
        async with api.session.get(url, headers=again) as response:
            assert response.status == 200
            assert b"id: 2~" in await response.content.readuntil(b"event: message")
        async with api.session.get(url.replace("/c1/", "/c2/"), headers=again) as response:
            assert response.status == 401, "the ticket is for one context"
        async with api.session.get(url.partition("?")[0], headers=again) as response:
            assert response.status == 401, "the id alone opens nothing"


async def test_a_lost_stream_of_a_browser_ends_instead_of_failing_while_the_node_starts() -> None:
    """`EventSource` gives up at an error, but opens a stream again that has ended."""
    service = ControlledService()

    async def refuse() -> None:
        raise Unavailable("The node is starting.", retry_after_s=1)

    service.before = refuse
    async with http_api(service, keyring=ring()) as api:
        url = f"{api.server.url}/v1/contexts/c1/stream"
        headers = {"Accept": "text/event-stream", **bearer("reader")}
        async with api.session.get(url, headers=headers) as response:
            assert response.status == 503, "other clients can try another node"
        async with api.session.get(url, headers={**headers, "Last-Event-ID": "7"}) as response:
            assert (response.status, response.content_type) == (200, "text/event-stream")
            assert b"event" not in await response.read()


@pytest.mark.slow
async def test_in_open_mode_a_page_of_another_origin_cannot_write_or_stream() -> None:
    """Any page that a user visits can reach a node on loopback through the user's browser."""
    async with http_api() as api:
        evil = {"Origin": "https://evil.example"}
        for route in all_routes():
            path = route.path.replace("{id}", "c1").replace("{name}", "p").replace("{seq}", "1")
            response = await api.call(route.method, path, headers=evil)
            harmless = route.method == "GET" and not route.is_stream
            assert (response.status == 403) != harmless, (route.method, path, response.status)
        assert (await api.get("/v1/contexts")).json["contexts"] == []
        body = msgspec.json.encode({"message": TEXT})
        own = {"Origin": api.server.url, "Content-Type": "application/json"}
        assert (
            await api.call("POST", "/v1/contexts/c1/messages?create=true", data=body, headers=own)
        ).status == 201
        with pytest.raises(aiohttp.WSServerHandshakeError) as error:
            await opened(api, headers=evil)
        assert error.value.status == 403


async def test_in_open_mode_unknown_host_names_are_rejected() -> None:
    """With DNS rebinding a page has the same origin as the node. Only its name in `Host` reveals
    it."""
    async with http_api() as api:
        paths = [route.path for route in all_routes() if route.method == "GET"]
        for path in (
            "/nowhere",
            *(path.replace("{id}", "c1").replace("{name}", "p") for path in paths),
        ):
            response = await api.get(
                path, {"Host": "evil.example:4000", "Origin": "http://evil.example:4000"}
            )
            assert (response.status, response.error) == (403, "forbidden"), path
            assert b"allowed_hosts" in response.body
        assert (await api.raw(b"GET /health/live HTTP/1.0\r\n\r\n")).startswith(b"HTTP/1.0 200 "), (
            "requests without Host do not come from browsers"
        )
    async with http_api(keyring=ring()) as api:
        assert (await api.get("/health/live", {"Host": "store.example"})).status == 200, (
            "with keys, the host name does not matter"
        )


@pytest.mark.parametrize(
    ("configured", "header", "is_allowed"),
    [
        ("127.0.0.1", "127.0.0.1:4000", True), ("127.0.0.1", "127.8.8.8", True),
        ("127.0.0.1", "[::1]:4000", True),
        ("127.0.0.1", "LocalHost.:4000", True), ("127.0.0.1", "app.localhost", True),
        ("127.0.0.1", "evil.example", False),
        ("127.0.0.1", "localhost.evil.example", False),
        ("127.0.0.1", "127.0.0.1.evil.example", False),
        ("127.0.0.1", "evillocalhost", False), ("127.0.0.1", "10.0.0.7:4000", False),
        ("localhost", "10.0.0.7", False),
        ("0.0.0.0", "10.0.0.7:4000", True), ("::", "[fd00::7]:4000", True),
        ("0.0.0.0", "evil.example", False),
        ("node-1.lan", "node-1.lan:4000", True), ("127.0.0.1", "store:4000", True),
        ("127.0.0.1", "a.b.example", True),
        ("127.0.0.1", "b.example", True), ("127.0.0.1", "ab.example", False),
    ],
)  # fmt: skip
def test_allowed_hosts(configured: str, header: str, is_allowed: bool) -> None:
    hosts = Hosts(configured, ["Store", ".b.example"])
    assert [hosts.allows(header), hosts.allows(header)] == [is_allowed] * 2


async def test_cors_is_off_unless_origins_are_configured() -> None:
    origin = {"Origin": "https://app.example"}
    preflight = {**origin, "Access-Control-Request-Method": "POST"}
    async with http_api() as api:
        assert "Access-Control-Allow-Origin" not in (await api.get("/health/live", origin)).headers
        assert (await api.call("OPTIONS", "/v1/contexts", headers=preflight)).status == 405
    async with http_api(cors_origins=["https://app.example"]) as api:
        response = await api.get("/v1/contexts/nope", origin)
        assert (response.status, response.headers["Access-Control-Allow-Origin"]) == (
            404,
            "https://app.example",
        )
        assert response.headers["Vary"] == "Origin"
        asked = await api.call("OPTIONS", "/v1/contexts/c1/messages", headers=preflight)
        assert asked.status == 204
        assert "POST" in asked.headers["Access-Control-Allow-Methods"]
        assert "Idempotency-Key" in asked.headers["Access-Control-Allow-Headers"]
        assert asked.headers["Access-Control-Allow-Origin"] == "https://app.example"
        other = await api.get("/health/live", {"Origin": "https://evil.example"})
        assert "Access-Control-Allow-Origin" not in other.headers
        assert (await api.call("OPTIONS", "/nowhere", headers=preflight)).status == 404
        allowed = await api.call("POST", "/v1/contexts", {}, origin)
        assert allowed.status == 201
