"""Commands that may wait join the commits of requests, which then need no further fsync."""

import asyncio
import math
from pathlib import Path

import pytest

from context_node.cluster.replication import engine
from context_node.server.options import NodeOptions
from support.api.service_calls import append
from support.nodes.in_process import NodeLife, run


async def joined(node: NodeLife, context_id: str) -> None:
    await node.node.store.next_batch(60)
    await append(node.service, context_id, "deferrable")


def test_each_batch_takes_one_deferrable_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Only quiet turns close a batch, however slow the machine is.
    monkeypatch.setattr(engine, "GATHER_S", math.inf)

    async def check() -> None:
        node = await NodeLife(NodeOptions(data_dir=tmp_path, shards=4)).start()
        for name in ("chat", "deferrable-0", "deferrable-1"):
            await append(node.service, name, "first")
        deferrable = [
            asyncio.create_task(joined(node, f"deferrable-{number}")) for number in range(2)
        ]
        await asyncio.sleep(0)
        for count in (1, 2):
            before = node.engine.writer.commits
            await append(node.service, "chat", "urgent")
            await asyncio.wait(deferrable, return_when=asyncio.FIRST_COMPLETED)
            deferrable = [task for task in deferrable if not task.done()]
            assert len(deferrable) == 2 - count
            assert node.engine.writer.commits == before + 1
        await node.node.stop()

    run(check())


def test_a_deferrable_command_goes_alone_after_its_timeout(tmp_path: Path) -> None:
    async def check() -> None:
        node = await NodeLife(NodeOptions(data_dir=tmp_path, shards=4)).start()
        await node.node.store.next_batch(0.001)
        await append(node.service, "chat", "alone")
        await node.node.stop()

    run(check())
