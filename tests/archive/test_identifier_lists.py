"""A list of identifiers and compressed results outlive trimming and both restores, and an erasure
reaches them in the archive."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from context_node.service.transfer import backups
from support.api.http_api import Api
from support.archive.archive_calls import rows_with
from support.archive.archived_nodes import archived_node
from support.backups.backed_up_nodes import back_up
from support.backups.restored_nodes import folder, restore
from support.nodes.clusters import until
from support.nodes.in_process import http_api, life, run
from support.nodes.processes import run_command

pytestmark = pytest.mark.slow

PATH = "/v1/contexts/run"
POLICY = {"strategy": "auto", "config": {"compress": "toon"}, "recall": {"when": "always"}}


async def take_steps(api: Api, numbers: range) -> Any:
    """Returns the window after them."""
    for number in numbers:
        call = {"id": "c", "type": "function", "function": {"name": "next", "arguments": "{}"}}
        order = json.dumps({"order_id": f"ORD-{number}", "late": True}, indent=2)
        messages = [
            {"role": "assistant", "tool_calls": [call]},
            {"role": "tool", "tool_call_id": "c", "content": order},
            {"role": "user", "content": "Go on with the next order."},
        ]
        assert (await api.call("POST", f"{PATH}/messages", {"messages": messages})).status < 300
    return (await api.get(f"{PATH}/context")).json


def test_b3_h8_lists_and_compressed_results_are_restored_and_erased(
    dsn: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backups, "PAUSE_FACTOR", 0.0)

    async def check() -> None:
        async with (
            archived_node(tmp_path / "old", dsn, tail_keep=0) as old,
            http_api(old.service) as old_api,
        ):
            await old_api.call("PUT", PATH, {"token_budget": 600, "policy": POLICY})
            task = {"message": {"role": "user", "content": "Refund."}}
            assert (await old_api.call("POST", f"{PATH}/messages", task)).status < 300
            window = await take_steps(old_api, range(100, 115))
            assert "order_id: ORD-100, ORD-101" in window["messages"][1]["parts"][0]["text"]
            ranges = (await old_api.get(f"{PATH}/context?explain=true")).json["explanation"]
            first = next(each for each in ranges if "identifiers" in each)
            assert first["identifiers"][0] == "ORD-100" and ranges[-1]["saved_tokens"]
            await old.archived()
            destination = folder(tmp_path / "backups")
            manifest = await back_up(old.service, destination)
            for source in ("archive", "backup"):
                new = await life(tmp_path / source).start()
                async with http_api(new.service) as api:
                    if source == "backup":
                        await restore(new.service, destination, manifest)
                    else:
                        words = "archive", "restore", "--url", api.server.url
                        done = await asyncio.to_thread(
                            run_command, *words, CONTEXTSTORE_ARCHIVE_POSTGRES=dsn
                        )
                        assert done.returncode == 0, done.stdout + done.stderr
                    assert await take_steps(api, range(0)) == window
                await new.stop()

            assert {"contexts", "messages"} <= set(await rows_with(dsn, "ORD-101"))
            assert (await old_api.call("DELETE", f"{PATH}/messages/6")).status < 300

            async def is_gone() -> bool:
                return not await rows_with(dsn, "ORD-101")

            await until(is_gone)
            assert "order_id: ORD-100, ORD-102" in str(await take_steps(old_api, range(0)))

    run(check())
