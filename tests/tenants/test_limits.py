"""The rate limit and the storage limit of a key, on three nodes and through the clients."""

import asyncio
import gzip
import itertools
import json
import re
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

import contextstore
from context_node.admission.storage_limits import StorageLimits
from context_node.state.api.views import Totals
from support.api.tenant_cluster import Caller, TenantCluster, tenant_cluster
from support.machine.waiting import wait_until
from support.nodes.clusters import TestCluster
from support.nodes.processes import run_command

pytestmark = pytest.mark.slow

LIMIT = 100_000
TEXT = "word " * 1000
FULL = "storage_limit_exceeded"


def used(tenant: Caller) -> int:
    return int(tenant.call("GET", "/v1/key")["usage"]["storage_bytes"])


def fill(tenant: Caller, name: str = "c") -> None:
    """Append to many contexts until not even a short message fits."""
    for text in (TEXT, "Hi"):
        ids = (f"{tenant.prefix}{name}{number % 8}" for number in range(200))
        assert any(tenant.say(one, text).status_code == 429 for one in ids)


def metric(cluster: TenantCluster, series: str) -> float:
    """The sum over all nodes."""
    text = "".join(cluster.http.get(f"{url}/metrics").text for url in cluster.urls)
    return sum(map(float, re.findall(rf"^{re.escape(series)} (\S+)$", text, re.MULTILINE)))


def test_all_nodes_share_the_rate_of_a_key(cluster: TenantCluster) -> None:
    slow, other = cluster.tenant("slow:", requests_per_second=0.01), cluster.tenant("slow:")
    first, second, third = (f"{url}/v1/key" for url in cluster.urls)

    def rate_limited(url: str) -> int:
        keys = cluster.http.get(f"{url}s", headers=cluster.admin.headers).json()["keys"]
        return int(next(key["refused"]["rate_limited"] for key in keys if key["id"] == slow.id))

    assert [cluster.http.get(first, headers=slow.headers).status_code for _ in "12"] == [200, 429]
    wait_until(
        lambda: rate_limited(second) == rate_limited(third) == 1, "the report of the first node"
    )

    for _ in cluster.urls:
        refused = slow.say("slow:chat", "Hi")
        assert (refused.status_code, refused.json()["error"]) == (429, "rate_limited")
        assert 1 <= int(refused.headers["Retry-After"]) <= 100
    assert other.send("GET", "/v1/contexts/slow:chat").status_code == 404
    assert metric(cluster, f'contextstore_key_refused_total{{key="{slow.id}",limit="rate"}}') == 4
    assert slow.send("GET", "/v1/contexts/slow:chat/stream", Last_Event_ID="1").status_code == 200
    with (
        contextstore.Store(cluster.urls, slow.key, retry_s=1) as store,
        pytest.raises(contextstore.RateLimited),
    ):
        store.key()


def test_a_full_tenant_adds_nothing_but_reads_retries_and_purges(cluster: TenantCluster) -> None:
    tenant, chat = cluster.tenant("full:", storage_bytes=LIMIT), "/v1/contexts/full:chat"
    first = tenant.say("full:chat", TEXT, Idempotency_Key="first").json()
    answer = {"message": {"id": "a", "role": "assistant", "content": "It", "open": True}}
    version = tenant.call("POST", f"{chat}/messages", answer)["version"]
    fill(tenant)
    size = used(tenant)
    assert LIMIT - 1024 < size < LIMIT + 1024

    message = {"role": "user", "content": TEXT}
    for method, path, body in (
        ("POST", f"{chat}/messages", {"messages": [message], "window": {}}),
        ("POST", f"{chat}/messages", {"message": {**answer["message"], "content": TEXT}}),
        ("POST", f"{chat}/compact", {"replacement": [message]}),
        ("POST", f"{chat}/fork", {}),
        ("PATCH", f"{chat}/metadata", {"metadata": {"note": TEXT}}),
        ("PUT", chat, {"instructions": TEXT}),
        ("POST", "/v1/contexts", {"metadata": {"note": TEXT}}),
    ):
        for _ in cluster.urls:
            refused = tenant.send(method, path, body)
            assert (refused.status_code, refused.json()["error"]) == (429, FULL), path
            assert refused.json()["details"] == {"storage_bytes": LIMIT, "used_bytes": size}
            assert "Retry-After" not in refused.headers
    assert tenant.say("full:chat", TEXT, Idempotency_Key="first").json() == first
    assert tenant.call("POST", f"{chat}/messages", answer)["version"] == version
    assert tenant.call("GET", f"{chat}/context")["version"] == version
    assert cluster.tenant("full2:", storage_bytes=LIMIT).say("full2:chat", TEXT).is_success
    assert (
        used(tenant)
        == size
        == metric(cluster, f'contextstore_key_storage_bytes{{key="{tenant.id}"}}')
    )

    tenant.call("DELETE", chat)
    assert used(tenant) == size
    tenant.call("DELETE", f"{chat}?purge=true")
    assert all(tenant.say("full:c0", TEXT[:1000]).is_success for _ in cluster.urls)


def test_neither_compression_nor_forks_nor_many_writers_get_far_beyond_the_limit(
    cluster: TenantCluster,
) -> None:
    tenant = cluster.tenant("sly:", storage_bytes=LIMIT)
    body = json.dumps({"message": {"role": "user", "content": TEXT * 30}}).encode()
    url = f"{cluster.urls[0]}/v1/contexts/sly:chat/messages?create=true"
    headers = {**tenant.headers, "Content-Encoding": "gzip"}
    assert cluster.http.post(url, content=gzip.compress(body), headers=headers).status_code == 429

    assert tenant.say("sly:chat", TEXT * 6).is_success
    forks = [tenant.send("POST", "/v1/contexts/sly:chat/fork").status_code for _ in range(9)]
    assert forks == [201] * 2 + [429] * 7

    many, writers = cluster.tenant("many:", storage_bytes=LIMIT), 12
    with ThreadPoolExecutor(writers) as pool:
        list(pool.map(lambda number: many.say(f"many:{number % 8}", TEXT), range(120)))
    assert LIMIT / 2 < used(many) < 1.03 * LIMIT + writers * len(TEXT)


@pytest.mark.parametrize("padding", [0, LIMIT])
def test_requests_that_hold_back_their_bodies_do_not_all_get_the_same_room(
    cluster: TenantCluster, padding: int
) -> None:
    tenant, count = cluster.tenant(f"late{padding}:", storage_bytes=LIMIT), 10
    url = f"{cluster.urls[0]}/v1/contexts/{tenant.prefix}chat/messages?create=true"
    body = json.dumps({"message": {"role": "user", "content": TEXT * 12}}) + " " * padding
    may_send = threading.Event()

    def chunks() -> Iterator[bytes]:
        yield b" "
        may_send.wait()
        yield body.encode()

    series = f'contextstore_key_requests_total{{key="{tenant.id}"}}'
    with ThreadPoolExecutor(count) as pool:
        for _ in range(count):
            pool.submit(cluster.http.post, url, content=chunks(), headers=tenant.headers)
        try:
            wait_until(lambda: metric(cluster, series) == count, "all requests to begin")
        finally:
            may_send.set()

    assert used(tenant) < LIMIT
    assert tenant.say(f"{tenant.prefix}chat", TEXT).is_success


async def test_a_write_that_is_stored_but_not_finished_does_not_count_twice() -> None:
    measured = asyncio.Event()
    stored = 0

    async def measure(_prefix: str) -> int:
        measured.set()
        return stored

    async def room_for(size: int) -> int:
        request = SimpleNamespace(body_bytes=size)
        async with limits.write(request, "acme:", 100_000, size):
            return request.room_bytes

    limits = StorageLimits(measure, time.monotonic)
    async with limits.write(SimpleNamespace(body_bytes=40_000), "acme:", 100_000, 40_000):
        stored = 40_000
        limits.expire("acme:")
        measured.clear()
        second = asyncio.create_task(room_for(40_000))
        await measured.wait()
    assert await second == 60_000


@pytest.mark.full
def test_the_storage_limit_holds_after_the_death_of_a_node_and_a_restart(tmp_path: Path) -> None:
    with tenant_cluster(tmp_path) as cluster:
        tenant = cluster.tenant("kept:", storage_bytes=LIMIT)
        fill(tenant)
        size = used(tenant)
        cluster.nodes[0].stop(signal.SIGKILL)
        tenant.urls = itertools.cycle(cluster.urls)
        for number in range(8):
            assert tenant.say(f"kept:c{number}", TEXT).status_code in (429, 503)
        assert used(tenant) == size
    with tenant_cluster(tmp_path) as cluster:
        tenant.http, tenant.urls = cluster.http, itertools.cycle(cluster.urls)
        assert [used(tenant) for _ in cluster.urls] == [size] * 3
        assert tenant.say("kept:new", TEXT).json()["error"] == FULL


async def test_a_node_without_replicas_gets_the_totals_and_keeps_them(tmp_path: Path) -> None:
    cluster = await TestCluster(tmp_path, shards=2).start(1)
    outside = await cluster.add()
    for number in range(6):
        await cluster.append(f"a:{number}", "Hi", index=1)

    found, nothing = await outside.service.lists.totals(["a:", "b:"])
    await cluster.nodes[0].kill()

    assert (found.contexts, found.messages, nothing) == (6, 6, Totals())
    assert await outside.service.lists.totals(["a:"]) == [found]
    await outside.stop()


def test_the_python_client_adds_the_prefix_and_names_the_limit(
    cluster: TenantCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    tenant = cluster.tenant("py:", storage_bytes=LIMIT)
    message = {"role": "user", "content": TEXT}
    with (
        contextstore.Store(cluster.urls, tenant.key) as store,
        pytest.raises(contextstore.AccessDenied, match=r"'py:'.*CONTEXTSTORE_PREFIX"),
    ):
        store.context("chat").append(message)

    monkeypatch.setenv("CONTEXTSTORE_PREFIX", "py:app:")
    with contextstore.Store(cluster.urls, tenant.key) as store:
        chat = store.context("chat")
        chat.append(message)
        fork = chat.fork()
        chat.preview_policy(budget=9000)
        assert [info.id for info in store.list()] == [chat.info().id, fork.update().id]
        assert [info.id for info in store.list("ch")] == ["chat"]
        assert tenant.call("GET", f"/v1/contexts/py:app:{fork.id}")["last_seq"] == 1
        with pytest.raises(contextstore.StorageLimitExceeded):
            chat.append([message] * 30)
        key = store.key()
        assert (key.prefix, key.storage_bytes, key.used_bytes) == ("py:", LIMIT, used(tenant))
    series = f'contextstore_key_refused_total{{key="{tenant.id}",limit="storage"}}'
    assert metric(cluster, series) == 1


def test_a_tenant_imports_exports_and_sees_its_usage(
    cluster: TenantCluster, tmp_path: Path
) -> None:
    tenant = cluster.tenant("cli:", requests_per_second=5, storage_bytes=LIMIT)
    lines = [{"id": f"c{n}", "messages": [{"role": "user", "content": TEXT * 4}]} for n in range(4)]
    (file := tmp_path / "chats.jsonl").write_text("\n".join(map(json.dumps, lines)))

    def run(*words: str, key: str = tenant.key) -> tuple[int, str]:
        result = run_command(*words, CONTEXTSTORE_URL=cluster.urls[0], CONTEXTSTORE_API_KEY=key)
        return result.returncode, (result.stderr if result.returncode else result.stdout).decode()

    assert "--prefix" in run("import", str(file))[1]
    assert run("import", str(file), "--prefix", "cli:")[0] == 0
    exported = [json.loads(line)["id"] for line in run("export")[1].splitlines()]
    assert exported == [f"cli:c{number}" for number in range(4)]
    assert "Purge contexts" in run("import", str(file), "--prefix", "cli:again:")[1]
    assert [row.split()[1] for row in run("keys", "usage")[1].splitlines()] == ["PREFIX", "cli:"]
    assert {"admin", "cli:"} <= set(run("keys", "usage", key=cluster.admin.key)[1].split())
