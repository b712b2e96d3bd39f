"""`AsyncStore` without an HTTP client of the app: event loops, and the environment's proxies."""

import asyncio
import gc

import pytest

from contextstore import AsyncStore, Unavailable
from support.machine.ports import free_port
from support.nodes.processes import RunningNode


def test_a_store_that_is_never_closed_serves_several_loops_without_a_warning(node: RunningNode):
    store = AsyncStore(node.url)

    async def with_own_store() -> None:
        await AsyncStore(node.url).key()
        gc.collect()
        await asyncio.sleep(0.01)

    assert asyncio.run(store.key()) == asyncio.run(store.key())
    asyncio.run(with_own_store())
    del store
    gc.collect()


@pytest.mark.parametrize(
    "exempt", ["127.0.0.1", "a.example, 127.0.0.0/8", "http://127.0.0.1", "a,*"]
)
async def test_requests_go_through_the_proxy_unless_their_host_is_exempt(
    node: RunningNode, monkeypatch: pytest.MonkeyPatch, exempt: str
) -> None:
    nowhere = f"http://127.0.0.1:{free_port()}"
    monkeypatch.setenv("http_proxy", node.url)  # A node also takes a request that names a host.
    monkeypatch.setenv("no_proxy", "example.com")
    async with AsyncStore(nowhere, retry_s=0) as store:
        assert await store.key()

    monkeypatch.setenv("no_proxy", exempt)
    async with AsyncStore(nowhere, retry_s=0) as store:
        with pytest.raises(Unavailable):
            await store.key()
