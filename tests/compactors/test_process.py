"""Compactors in a real process: settings, metrics and the end."""

import asyncio
from pathlib import Path

from support.api.cluster_calls import download, send
from support.compactors.endpoints import endpoint, silence
from support.machine.waiting import until
from support.nodes.processes import running_node


def talk(url: str, endpoint_url: str) -> None:
    """Fill a window above its trigger."""
    config = {"endpoint": endpoint_url, "model": "m", "key": "model"}
    send(f"{url}/v1/policies/p", "PUT", {"strategy": "summarize", "config": config})
    send(f"{url}/v1/contexts/c", "PUT", {"token_budget": 1000, "policy": {"ref": "p"}})
    for _ in range(20):
        message = {"role": "user", "content": " word" * 40}
        send(f"{url}/v1/contexts/c/messages", "POST", {"message": message})


async def test_a_node_stops_cleanly_while_a_model_is_silent(tmp_path: Path) -> None:
    (tmp_path / "model").write_text("sk-secret")
    arguments = ("--shards", "2", "--drain-s", "0", "--compactor-keys-dir", str(tmp_path))
    async with endpoint(silence) as model:
        with running_node(tmp_path / "data", *arguments) as node:
            await asyncio.to_thread(talk, node.url, model.url)
            await until(lambda: model.asked, "the model to be asked")
            assert model.asked[0].headers["authorization"] == "Bearer sk-secret"
            metrics = await asyncio.to_thread(download, f"{node.url}/metrics")
            assert b"contextstore_compactions_running 1.0" in metrics
            assert await asyncio.to_thread(node.stop) == 0
            assert "sk-secret" not in "".join(node.errors)
            assert not any("rror" in line or "arning" in line for line in node.errors), node.errors
        with running_node(tmp_path / "data", *arguments):
            await until(
                lambda: len(model.asked) == 2, "the next run, before the first one's deadline"
            )
