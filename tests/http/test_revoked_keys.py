"""S5: revoking a key ends its streams."""

from pathlib import Path

import aiohttp

from context_node.base.security.api_keys import CreatedKey, KeyRing, create_key, revoke_key
from support.api.http_api import Api
from support.machine.waiting import until
from support.nodes.in_process import http_api

SSE = {"Accept": "text/event-stream"}


def bearer(key: CreatedKey) -> dict[str, str]:
    return {"Authorization": f"Bearer {key.plain}"}


async def websocket(
    api: Api, headers: dict[str, str], query: str = ""
) -> aiohttp.ClientWebSocketResponse:
    return await api.session.ws_connect(
        api.server.url + "/v1/contexts/c1/stream" + query, headers=headers
    )


async def test_s5_revoking_a_key_ends_only_its_own_streams(tmp_path: Path) -> None:
    """S5: WebSockets, Server-Sent Events, and streams with a ticket that the key created."""
    path = tmp_path / "keys.jsonl"
    lost, good = create_key(path, "lost"), create_key(path, "good")
    ring = KeyRing(path)
    async with http_api(keyring=ring) as api:
        await api.call("PUT", "/v1/contexts/c1", {}, bearer(lost))
        ticket = (
            await api.call("POST", "/v1/contexts/c1/stream-ticket", headers=bearer(lost))
        ).json["ticket"]
        ended = [await websocket(api, bearer(lost)), await websocket(api, {}, f"?ticket={ticket}")]
        other = await websocket(api, bearer(good))
        events = await api.session.get(
            api.server.url + "/v1/contexts/c1/stream", headers={**SSE, **bearer(lost)}
        )
        for socket in (*ended, other):
            await socket.receive_str()
        assert api.server.environment.metrics.streams == 4

        create_key(path, "new")
        assert ring.reload_if_changed()
        assert not any(slot.stop_reason for slot in api.server.environment.streams), (
            "a reload ends no streams of valid keys"
        )
        revoke_key(path, lost.stored.id)
        assert ring.reload_if_changed()

        for socket in ended:
            closing = await socket.receive()
            assert (closing.type, socket.close_code, closing.extra) == (
                aiohttp.WSMsgType.CLOSE,
                1008,
                "key revoked",
            )
        assert b'{"reason":"key revoked"}' in await events.content.read()
        await until(
            lambda: api.server.environment.metrics.streams == 1,
            "only the other key's stream to be open",
        )
        message = {"message": {"role": "user", "parts": [{"type": "text", "text": "on"}]}}
        assert (
            await api.call("POST", "/v1/contexts/c1/messages", message, bearer(good))
        ).status == 201
        assert '"event":"message"' in await other.receive_str()
        assert (await api.get(f"/v1/contexts/c1/stream?ticket={ticket}", SSE)).status == 401, (
            "its tickets are invalid too"
        )
        await other.close()
