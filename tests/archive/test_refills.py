"""W12 for a window whose older messages are only in the archive."""

import asyncio
from pathlib import Path
from typing import Any

from support.archive.archived_nodes import archived_node
from support.archive.postgres import PostgresServer
from support.nodes.in_process import http_api, run


def test_w12_a_refill_waits_for_the_archive_with_a_warning(
    own: PostgresServer, tmp_path: Path
) -> None:
    async def check() -> None:
        async with (
            archived_node(tmp_path, own.dsn, tail_keep=2, cache_bytes=0) as node,
            http_api(node.service) as api,
        ):
            windows: list[Any] = []

            async def read_large() -> bool:
                body = {"settings": {"token_budget": 4_000}}
                windows.append((await api.call("POST", "/v1/contexts/c/context", body)).json)
                return "warnings" not in windows[-1]

            for number in range(30):
                await api.append("c", f"Message {number}", settings={"token_budget": 60})
            await node.archived()
            own.stop()

            assert not await read_large() and len(windows[0]["messages"]) < 10
            assert windows[0]["token_budget"] == 4_000
            assert (await api.append("c")).status == 201
            own.start()
            async with asyncio.timeout(30):
                while not await read_large():  # noqa: ASYNC110 - only a read shows it
                    await asyncio.sleep(0.1)
            assert len(windows[-1]["messages"]) == 31

    run(check())
