"""What an API key may do in a gateway, and what happens when it changes."""

import asyncio
import socket
import ssl
import threading
from pathlib import Path

import httpx
import msgspec
import pytest

from context_gateway.protocol.ids import Hasher
from context_gateway.recording import tenants
from context_gateway.recording.tenants import Tenants
from context_node.base.security.api_keys import Scope, create_key, read_keys, revoke_key, write_keys
from contextstore import AccessDenied, RateLimited, Unavailable
from support.gateway.gateways import Gateway, context_of, error_of, running_gateway
from support.gateway.model_server import Model, end, text
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode, running_node

HI = {"model": "chat", "input": "Hi"}


def bearer(key: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {key}"}


def described(node: RunningNode, key: str) -> httpx.Response:
    return httpx.get(f"{node.url}/v1/key?usage=false", headers=bearer(key), trust_env=False)


@pytest.mark.slow
def test_a_key_is_checked_before_each_body_is_read(
    gateway: Gateway, node: RunningNode, key_file: Path
):
    key = create_key(key_file, "moving", prefix="old:").plain
    wait_until(lambda: described(node, key).is_success, "the node has the key")
    assert "usage" not in described(node, key).json()
    old = gateway.http.post("/responses", json=HI, headers=bearer(key)).json()

    *others, own = read_keys(key_file)
    write_keys(key_file, [*others, msgspec.structs.replace(own, prefix="new:")])
    wait_until(lambda: described(node, key).json()["prefix"] == "new:", "the prefix has changed")
    new = gateway.http.post("/responses", json=HI, headers=bearer(key)).json()
    assert httpx.get(
        f"{node.url}/v1/contexts/new:{context_of(new)}", headers=bearer(key)
    ).is_success
    later = {**HI, "previous_response_id": old["id"]}
    refused = gateway.http.post("/responses", json=later, headers=bearer(key))
    assert error_of(refused) == (400, "previous_response_not_found")

    revoke_key(key_file, own.id)
    wait_until(lambda: described(node, key).status_code == 401, "the key is revoked")
    url = httpx.URL(gateway.url)
    with socket.create_connection((url.host, url.port), timeout=30) as connection:
        headers = f"Host: localhost\r\nAuthorization: Bearer {key}\r\nContent-Length: 1000"
        connection.sendall(f"POST /v1/responses HTTP/1.1\r\n{headers}\r\n\r\n".encode())
        assert connection.recv(12) == b"HTTP/1.1 401"


@pytest.mark.slow
def test_an_answer_needs_the_scope_write_and_a_free_stream(model: Model, tmp_path: Path):
    file = tmp_path / "keys.jsonl"
    busy, other = (create_key(file, name).plain for name in ("busy", "other"))
    reader = bearer(create_key(file, "reader", [Scope.READ]).plain)
    with (
        running_node(tmp_path, "--api-keys-file", str(file), "--key-streams-max", "1") as node,
        running_gateway(node.url, model.url, key=busy) as gateway,
    ):
        refused = gateway.http.post("/responses", json={**HI, "store": False}, headers=reader)
        assert error_of(refused) == (403, "forbidden") and not model.requests
        assert gateway.http.post("/responses/input_tokens", json=HI, headers=reader).is_success

        model.plays.append([text("Half"), go := threading.Event(), end()])
        with gateway.streaming("One") as events:
            next(events)
            assert error_of(gateway.post("Two", store=False)) == (429, "rate_limit_exceeded")
            assert gateway.http.post("/responses", json=HI, headers=bearer(other)).is_success
            go.set()
            list(events)
        wait_until(lambda: gateway.post("Two").is_success, "the stream is free")


@pytest.mark.slow
def test_a_recent_check_counts_while_the_store_is_unavailable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(tenants, "RETRY_S", 0.0)
    file, now_s = tmp_path / "keys.jsonl", [0.0]
    key, slow = (
        create_key(file, "one").plain,
        create_key(file, "slow", requests_per_second=0.1).plain,
    )

    async def check(node: RunningNode) -> None:
        known = Tenants(
            node.url, ssl.create_default_context(), Hasher(b"secret"), 0, lambda: now_s[0]
        )
        tenant = await known.check(key)
        with pytest.raises(AccessDenied):
            await known.check("wrong", needs_store=False)
        await known.check(slow)
        with pytest.raises(RateLimited):
            for _ in range(5):
                await known.check(slow, needs_store=False)
        node.process.kill()
        node.process.wait()

        assert await known.check(key, needs_store=False) is tenant
        with pytest.raises(Unavailable):
            await known.check(key)
        now_s[0] += tenants.VERIFIED_S + 1
        with pytest.raises(Unavailable):
            await known.check(key, needs_store=False)
        await known.close()

    with running_node(tmp_path, "--api-keys-file", str(file)) as node:
        asyncio.run(check(node))


def test_the_windows_of_all_keys_have_one_bound(node: RunningNode, keys: dict[str, str]):
    async def cached_bytes() -> int:
        known = Tenants(node.url, ssl.create_default_context(), Hasher(b"secret"), 15_000)
        caches = set()
        for name in ("acme", "other"):
            store, said = (await known.check(keys[name])).store, f"{name} " * 2_000
            window = await store.context("same").step("openai", {"role": "user", "content": said})
            assert set(window.messages[0]["content"].split()) == {name}
            caches.add(store._shared.windows)
        await known.close()
        return sum(cache.size_bytes for cache in caches)

    assert 0 < asyncio.run(cached_bytes()) <= 15_000
