"""Sends more concurrent questions to a cluster than a limit allows."""

import asyncio
from collections.abc import Sequence
from typing import Any, Final

from support.api.account_calls import EVER, limit, question
from support.api.memory_http import MemoryHttp
from support.nodes.in_process import NodeLife

QUESTIONS: Final = 20
ALLOWED: Final = 5


async def burst(nodes: Sequence[MemoryHttp], account: str, *, shared: bool = False) -> int:
    """Return how many questions have passed. Each goes to a chat of its own."""

    async def passes(number: int) -> bool:
        user = f"user-{number}" if shared else "ann"
        path = f"/v1/contexts/{account}-{number}/turns?create=true&user={user}"
        limits = [limit(answers=ALLOWED, shared=shared)]
        body = {"token": "t", "message": question("q"), "account": account, "limits": limits}
        status, _ = await _post(nodes[number % len(nodes)], path, body)
        assert status in (200, 403), status
        return status == 200

    return sum(await asyncio.gather(*map(passes, range(QUESTIONS))))


async def counted(node: MemoryHttp, account: str) -> int:
    """Return the answers of an account, as soon as all shards respond."""
    _, usage = await _post(node, "/v1/accounts/usage", {"account": account, "since": EVER})
    return int(usage["total"]["answers"])


async def kill_gate(gate: NodeLife, asking: asyncio.Task[int], after_s: float = 0) -> None:
    """Kill the node with the gate of a burst, once it has let a first question through."""
    while not asking.done():
        if gate.service.limit_gate._permits:
            break
        await asyncio.sleep(0)
    await asyncio.sleep(after_s)
    await gate.kill()


async def _post(node: MemoryHttp, path: str, body: Any) -> tuple[int, Any]:
    """Send a request again after each 503, as a client does."""
    while True:
        status, response = await node.send("POST", path, body, None)
        if status != 503:
            return status, response
        await asyncio.sleep(0.05)
