"""The chats of one tenant neither pause nor starve the summaries of another."""

import asyncio
from pathlib import Path

import pytest
from aiohttp import web

from context_node.base.backoff import Backoff
from context_node.base.security.api_keys import create_key
from context_node.base.security.key_format import Scope
from context_node.jobs.summaries import runner
from support.api.cluster_calls import call
from support.compactors.compacting_node import CompactingNode, compacting_node
from support.compactors.endpoints import Asked, Responder, chat, endpoint, json_responder
from support.machine.waiting import until
from support.nodes.processes import running_node


def failing_for(word: bytes, failure: Responder) -> Responder:
    async def respond(asked: Asked) -> web.StreamResponse:
        return await (failure if word in asked.raw else json_responder(chat("They talked.")))(asked)

    return respond


async def fill(node: CompactingNode, context_id: str, word: str) -> None:
    """Create a context that needs a summary."""
    await node.context(context_id)
    await node.talk(context_id, 6, words=60, word=word)


@pytest.mark.slow
@pytest.mark.parametrize(("status", "chats"), [(400, 30), (413, 5), (422, 5)])
async def test_refused_chats_back_off_alone(tmp_path: Path, status: int, chats: int) -> None:
    refusal = json_responder({"error": {"code": "content_policy"}}, status)
    async with (
        endpoint(failing_for(b" bad bad", refusal)) as model,
        compacting_node(tmp_path, backoff_s=600) as node,
    ):
        await node.policy("summarize", {"endpoint": model.url, "model": "m"})
        counters = node.compactors.counters
        for number in range(chats):
            await fill(node, f"acme:{number}", "bad")
        await until(
            lambda: node.compactors.health.failures == {"status": chats},
            "one refusal for each chat",
        )
        assert not node.compactors.paused_count()
        assert "p" in node.node.runs.errors(), "no run has succeeded, so the policy may be wrong"

        await fill(node, "globex:1", "good")
        await until(lambda: counters.done, "the other tenant's summary")
        await fill(node, "acme:last", "bad")
        shown = await node.failed("acme:last")

        assert await node.summaries("globex:1") and len(model.asked) == chats + 2
        assert shown["state"] == "failed" and f"{status} (content_policy)" in shown["last_error"]
        assert not node.node.runs.errors()


@pytest.mark.slow
async def test_a_refusal_ends_the_pause_after_an_outage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise refused chats could use up every attempt, and keep the others waiting."""
    monkeypatch.setattr(runner, "CIRCUIT_BACKOFF", Backoff(0.01, 0.01))
    monkeypatch.setattr(runner, "PAUSED_MS", 1)
    async with (
        endpoint(json_responder({}, 503)) as model,
        compacting_node(tmp_path, backoff_s=0.001) as node,
    ):
        await node.policy("summarize", {"endpoint": model.url, "model": "m"})
        for number in range(5):
            await fill(node, f"c{number}", "bad")
        await until(node.compactors.paused_count, "the pause")
        model.respond = json_responder({}, 400)
        await until(lambda: not node.compactors.paused_count(), "the end of the pause")


@pytest.mark.slow
async def test_other_failures_pause_only_the_tenant_that_has_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "CIRCUIT_BACKOFF", Backoff(600, 600))
    async with (
        endpoint(failing_for(b" bad bad", json_responder(chat("They", "length")))) as model,
        compacting_node(tmp_path, tenant_of=lambda name: name.partition(":")[0]) as node,
    ):
        await node.policy("summarize", {"endpoint": model.url, "model": "m"})
        for number in range(5):
            await fill(node, f"acme:{number}", "bad")
        await until(node.compactors.paused_count, "the pause")
        await fill(node, "globex:1", "good")
        await until(lambda: node.compactors.counters.done, "the other tenant's summary")
        assert node.compactors.paused_count() == 1


@pytest.mark.slow
@pytest.mark.parametrize(("slots", "runs"), [(2, 1), (4, 3)])
async def test_a_free_slot_goes_to_the_tenant_with_the_fewest_runs(
    tmp_path: Path, slots: int, runs: int
) -> None:
    """In a real process, whose keys say who the tenants are. With one run they take turns."""
    answers, keys = asyncio.Semaphore(0), tmp_path / "keys.jsonl"
    admin = create_key(keys, "admin", Scope).plain
    for prefix in ("app:", "app:red:", "app:blue:"):
        create_key(keys, prefix, prefix=prefix)

    async def respond(_: Asked) -> web.StreamResponse:
        await answers.acquire()
        return web.json_response(chat("They talked."))

    def talk(url: str, model_url: str) -> None:
        policy = {"strategy": "summarize", "config": {"endpoint": model_url, "model": "m"}}
        assert call(f"{url}/v1/policies/p", "PUT", policy, key=admin)[0] == 200
        for number, tenant in enumerate(["red"] * 8 + ["blue"]):
            context = f"{url}/v1/contexts/app:{tenant}:{number}"
            call(context, "PUT", {"token_budget": 1000, "policy": {"ref": "p"}}, key=admin)
            for role in ("user", "assistant") * 6:
                message = {"role": role, "content": f" {tenant}" * 60}
                assert (
                    call(f"{context}/messages", "POST", {"message": message}, key=admin)[0] == 201
                )

    arguments = ("--shards", "2", "--api-keys-file", str(keys), "--compactions-max", str(slots))
    async with endpoint(respond) as model:
        with running_node(tmp_path / "data", *arguments) as node:
            await asyncio.to_thread(talk, node.url, model.url)
            await until(lambda: len(model.asked) == runs, "the endpoint's slots to be in use")
            for count in (runs + 1, runs + 2):
                answers.release()
                await until(lambda count=count: len(model.asked) == count, "the next run")

    assert [b" blue blue" in one.raw for one in model.asked] == [False] * runs + [True, False]


@pytest.mark.slow
async def test_a_new_key_ends_the_pause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "CIRCUIT_BACKOFF", Backoff(600, 600))
    monkeypatch.setattr(runner, "PAUSED_MS", 10)
    monkeypatch.setattr(runner, "REVIEW_S", 0.01)
    (tmp_path / "key").write_text("wrong")
    async with (
        endpoint(json_responder({}, 401)) as model,
        compacting_node(tmp_path / "data", keys_dir=tmp_path, backoff_s=0.001) as node,
    ):
        await node.policy("summarize", {"endpoint": model.url, "model": "m", "key": "key"})
        await fill(node, "c", "word")
        health = node.compactors.health
        await until(lambda: health.view.cause == "login", "the refused key to be reported")
        model.respond = json_responder(chat("They talked."))
        (tmp_path / "key").write_text("the right one")
        await until(lambda: node.compactors.counters.done and health.view.is_healthy, "a summary")


async def test_an_endpoint_that_refuses_every_chat_is_reported_until_its_policy_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "WORKING_S", 0)
    monkeypatch.setattr(runner, "REVIEW_S", 0.01)
    async with endpoint(json_responder({}, 400)) as model, compacting_node(tmp_path) as node:
        await node.policy("summarize", {"endpoint": model.url, "model": "m"})
        health = node.compactors.health
        for number in range(runner.REFUSED_CONTEXTS_MIN):
            assert health.view.is_healthy
            await fill(node, f"c{number}", "word")
            await node.failed(f"c{number}")
        await until(lambda: "status 400" in health.view.reason, "the refusals to be reported")
        await node.policy("last_n", {"limit": 10})
        await until(lambda: health.view.is_healthy, "the old settings to be forgotten")
