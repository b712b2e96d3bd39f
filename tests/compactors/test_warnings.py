"""Summaries never fail in silence: the policy is refused, or the windows have a warning."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from context_node.base.backoff import Backoff
from context_node.control.admin.client import AdminClient
from context_node.jobs.summaries import runner
from support.compactors.compacting_node import compacting_node
from support.compactors.endpoints import Asked, chat, endpoint, json_responder
from support.machine.waiting import until

SECRET = "sk-not base64"
SUMMARIZE = {"endpoint": "http://127.0.0.1:9", "model": "m", "key": "key"}
WEBHOOK = {"url": "http://127.0.0.1:9", "key": "key"}
WARNING = (
    "The policy 'p' fails to summarize, so old messages leave the window without a summary."
    " The endpoint responded with status 401; check the policy's `key`."
)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("strategy", "config", "content", "reason"),
    [
        ("summarize", SUMMARIZE, None, "this node has no folder with keys"),
        ("summarize", {**SUMMARIZE, "key": "other"}, SECRET, "has no file 'other' with a key"),
        ("summarize", SUMMARIZE, "\n", "has no file 'key' with a key"),
        ("webhook", WEBHOOK, SECRET, "must be `whsec_` and base64"),
    ],
)
async def test_a_policy_with_an_unusable_key_is_refused_unless_the_key_comes_later(
    tmp_path: Path, strategy: str, config: dict[str, Any], content: str | None, reason: str
) -> None:
    (tmp_path / "key").write_text(content or "")
    body = {"strategy": strategy, "config": config}
    async with compacting_node(tmp_path / "data", tmp_path if content else None) as node:
        refused = await node.api.call("PUT", "/v1/policies/p", body)

        assert (refused.status, refused.error) == (422, "invalid_policy")
        assert refused.json["details"]["field"] == "config.key"
        assert reason in refused.json["message"] and SECRET not in refused.json["message"]
        assert (await node.api.get("/v1/policies/p")).status == 404
        async with AdminClient(node.api.server.url, None) as operator:  # sends check_key=false
            assert (await operator.put_policy("p", body))["generation"] == 1


@pytest.mark.slow
async def test_each_window_has_a_warning_until_a_summary_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "FAILURES_MAX", 10**6)
    path = "/v1/contexts/c/context?format=openai"
    (tmp_path / "key").write_text(SECRET)
    may_respond = asyncio.Event()

    async def refuse(_: Asked) -> web.StreamResponse:
        await may_respond.wait()
        return web.json_response({"error": {"message": SECRET}}, status=401)

    async with endpoint(refuse) as model, compacting_node(tmp_path / "data", tmp_path) as node:
        await node.policy("summarize", {**SUMMARIZE, "endpoint": model.url})
        await node.context("c")
        await node.talk("c", 16)
        first = await node.api.get(f"{path}&base=none")
        assert "warnings" not in first.json
        may_respond.set()
        await node.failed("c")

        held = {"If-None-Match": first.headers["ETag"]}
        for query in ("", f"&base={first.json['base']}", "&model=gpt-5.2", "&budget_tokens=500"):
            assert (await node.api.get(path + query, held)).json["warnings"] == [WARNING]
        unknown = (await node.api.get(f"{path}&model=mine")).json["warnings"]
        assert "'mine' is unknown" in unknown[0] and unknown[-1] == WARNING

        model.respond = json_responder(chat("They talked."))
        await node.summarised("c")
        assert "warnings" not in await node.window("c")


@pytest.mark.slow
async def test_the_windows_of_a_paused_policy_have_the_warning_without_a_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "CIRCUIT_BACKOFF", Backoff(600, 600))
    async with (
        endpoint(json_responder({}, 401)) as model,
        compacting_node(tmp_path, backoff_s=0.001) as node,
    ):
        await node.policy("summarize", {"endpoint": model.url, "model": "m"})
        await node.context("c")
        await node.talk("c", 16)
        await until(lambda: node.compactors.paused_count() == 1, "the policy to be paused")

        await node.context("later")
        await node.talk("later", 16)
        await node.failed("later")

        assert (await node.window("later"))["warnings"] == [WARNING]
        assert len(model.asked) == runner.FAILURES_MAX
        await node.policy("manual", {})
        assert "warnings" not in await node.window("later")


@pytest.mark.slow
async def test_a_window_warns_if_its_summary_waits_for_the_next_hour(tmp_path: Path) -> None:
    async with (
        endpoint(json_responder(chat("They talked."))) as model,
        compacting_node(tmp_path) as node,
    ):
        await node.policy("summarize", {"endpoint": model.url, "model": "m", "runs_per_hour": 1})
        await node.context("c")
        await node.talk("c", 16)
        await node.summarised("c")
        assert "warnings" not in await node.window("c")

        await node.talk("c", 60)

        (warning,) = (await node.window("c"))["warnings"]
        assert warning.startswith("The policy 'p' has used its 1 runs_per_hour, so old messages")
