"""Recall with trimmed messages, and its blocks in the archive and in backups."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from support.api.http_api import Api
from support.archive.archive_calls import rows_with
from support.archive.archived_nodes import archived_node
from support.backups.backed_up_nodes import back_up
from support.backups.restored_nodes import folder, restore
from support.nodes.in_process import http_api, life, run
from support.nodes.processes import run_command

pytestmark = pytest.mark.slow

MARKER = "zebra4711"


async def call(api: Api, method: str, path: str = "", body: Any = None) -> Any:
    response = await api.call(method, f"/v1/contexts/chat{path}", body)
    assert response.status < 300, response.body
    return response.json


async def say(api: Api, *texts: str) -> Any:
    messages = [{"role": "user", "content": text} for text in texts]
    return await call(api, "POST", "/messages", {"messages": messages})


def test_h8_a_trimmed_message_is_recalled_restored_and_erased_with_its_block(
    dsn: str, tmp_path: Path
) -> None:
    async def check() -> None:
        destination = folder(tmp_path / "backups")
        async with (
            archived_node(tmp_path / "old", dsn, tail_keep=0) as old,
            http_api(old.service) as old_api,
        ):
            await call(
                old_api,
                "PUT",
                "",
                {"token_budget": 400, "policy": {"strategy": "last_n", "recall": {}}},
            )
            await say(old_api, f"My locker has the code {MARKER}.", *["Rain again. " * 9] * 20)
            await old.archived()

            asked = await say(old_api, "Which code has my locker?")

            assert 1 in asked["recall"]["seqs"]
            window = await call(old_api, "GET", "/context")
            await old.archived()
            assert set(await rows_with(dsn, MARKER)) == {"contexts", "messages"}
            manifest = await back_up(old.service, destination)
            for way in ("backup", "archive"):
                new = await life(tmp_path / way, shards=3).start()
                async with http_api(new.service) as api:
                    if way == "backup":
                        await restore(new.service, destination, manifest)
                    else:
                        words = "archive", "restore", "--url", api.server.url
                        await asyncio.to_thread(
                            run_command, *words, CONTEXTSTORE_ARCHIVE_POSTGRES=dsn
                        )
                    await say(api, "Thanks.")
                    past = f"/context?at_version={asked['version']}"
                    assert await call(api, "GET", past) == window
                    await call(api, "DELETE", "/messages/1")
                    assert MARKER not in str(await call(api, "GET", past))
                await new.stop()

            await call(old_api, "DELETE", "/messages/1")
            await old.archived()
            assert not await rows_with(dsn, MARKER)

    run(check())
