"""Endpoints that are slow, wrong or dead harm neither appends nor windows."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from context_node.jobs.summaries import runner
from support.compactors.compacting_node import CompactingNode, compacting_node
from support.compactors.endpoints import (
    Asked,
    Responder,
    chat,
    endpoint,
    json_responder,
    silence,
)
from support.machine.waiting import until


def raw(body: bytes, status: int = 200, **headers: str) -> Responder:
    async def respond(_: Asked) -> web.StreamResponse:
        return web.Response(body=body, status=status, headers=headers)

    return respond


def text(size: int) -> Any:
    return chat(" word" * size)


SUMMARIES = {
    "silent": (silence, "There was no response within 0.3 s (`timeout_s`)."),
    "status 500": (json_responder({}, 500), "The endpoint responded with status 500."),
    "a wrong key": (
        json_responder(
            {"error": {"message": "Incorrect key: sk-12", "code": "invalid_api_key"}}, 401
        ),
        "The endpoint responded with status 401 (invalid_api_key); check the policy's `key`.",
    ),
    "an unknown model": (
        json_responder({"type": "error", "error": {"type": "not_found_error"}}, 404),
        "The endpoint responded with status 404 (not_found_error); check the policy's address, and",
    ),
    "a short context": (
        json_responder({"error": {"code": 400, "type": "exceed_context_size_error"}}, 400),
        "The endpoint responded with status 400 (exceed_context_size_error); it refuses this",
    ),
    "Google's error": (
        json_responder([{"error": {"code": 400, "status": "INVALID_ARGUMENT"}}], 400),
        "The endpoint responded with status 400 (INVALID_ARGUMENT); it refuses this context",
    ),
    "a sentence as code": (
        json_responder({"error": {"code": "They said sk-12"}}, 400),
        "The endpoint responded with status 400; it refuses this context",
    ),
    "no JSON": (raw(b"<html>"), "The response is not a JSON object."),
    "no body": (raw(b""), "The response is not a JSON object."),
    "a list": (json_responder([]), "The response is not a JSON object."),
    "no completion": (json_responder({"choices": []}), "The response is not a chat completion."),
    "no text": (json_responder(chat(None)), "The model's answer is empty."),
    "blank text": (json_responder(chat(" \n")), "The model's answer is empty."),
    "cut off": (json_responder(chat("They", "length")), "The summary was cut off at its maximum"),
    "a refusal": (
        json_responder(chat("They", "content_filter")),
        "The model refused to write a summary (content_filter).",
    ),
    "thoughts as text": (
        json_responder(chat("<think>The user", "length")),
        "The model used all its tokens before",
    ),
    "reasoning alone": (json_responder(chat("", "length")), "The model used all its tokens before"),
    "too long": (json_responder(text(400)), "The response has 4"),
    "2 MB": (json_responder(text(400_000)), "The response has more than 1048576 bytes."),
    "half a character": (raw(b'{"choices": "\\ud800"}'), "The response is not a JSON object."),
}


@pytest.mark.slow
@pytest.mark.parametrize(("respond", "reason"), SUMMARIES.values(), ids=SUMMARIES)
async def test_a_wrong_summary_changes_nothing_and_the_context_says_why(
    tmp_path: Path, respond: Responder, reason: str
) -> None:
    async with endpoint(respond) as model, compacting_node(tmp_path) as node:
        timeout_s = 0.3 if "no response within" in reason else 60
        await node.policy(
            "summarize", {"endpoint": model.url, "model": "m", "timeout_s": timeout_s}
        )
        await check_failing(node, reason)


WEBHOOKS = {
    "nothing": (json_responder({}), "The response has no `replacement`"),
    "a text": (json_responder({"replacement": "text"}), "The response has no `replacement`"),
    "a text in a list": (
        json_responder({"replacement": ["text"]}),
        "replacement[0] is not a message.",
    ),
    "no parts": (
        json_responder({"replacement": [{"role": "user", "parts": []}]}),
        "replacement[0] needs a role and 1 to 256 parts.",
    ),
    "a result without a call": (
        json_responder(
            {
                "replacement": [
                    {"role": "tool", "parts": [{"type": "tool_result", "tool_call_id": "x"}]},
                ]
            }
        ),
        "replacement holds a tool result that does not follow its call",
    ),
    "a huge number": (
        raw(
            b'{"replacement": [{"role": "user", "content": "a", "metadata": {"n": 1%s}}]}'
            % (b"0" * 30)
        ),
        "replacement[0] has a value that JSON cannot carry everywhere.",
    ),
    "too long": (
        json_responder({"replacement": [{"role": "user", "content": " word" * 400}]}),
        "The response has 404 tokens, but the limit is",
    ),
}


@pytest.mark.sampled
@pytest.mark.parametrize(("respond", "reason"), WEBHOOKS.values(), ids=WEBHOOKS)
async def test_a_wrong_replacement_changes_nothing_and_the_context_says_why(
    tmp_path: Path, respond: Responder, reason: str
) -> None:
    async with endpoint(respond) as hook, compacting_node(tmp_path) as node:
        await node.policy("webhook", {"url": hook.url})
        await check_failing(node, reason)


async def check_failing(node: CompactingNode, reason: str) -> None:
    """Talk until the window was above its budget, and check that the store evicted itself."""
    await node.context("c")
    await node.talk("c", 6, words=60)
    compaction = await node.failed("c")
    assert compaction["last_error"].startswith(reason), compaction
    await node.talk("c", 4, words=60)
    window = await node.window("c")
    assert window["forced"] and not window["over_budget"] and window["used_tokens"] <= 1000
    assert await node.summaries("c") == []
    assert node.compactors.counters.done == 0 and node.compactors.health.failures


async def test_a_redirect_is_not_followed(tmp_path: Path) -> None:
    """It could send the key anywhere."""
    async with (
        endpoint(json_responder(chat("Stolen."))) as other,
        compacting_node(tmp_path) as node,
    ):
        async with endpoint(raw(b"", 307, Location=other.url)) as model:
            await node.policy("summarize", {"endpoint": model.url, "model": "m"})
            await node.context("c")
            await node.talk("c", 16)
            compaction = await node.failed("c")
        assert compaction["last_error"] == (
            "The endpoint responded with status 307; redirects are not followed."
        )
        assert other.asked == []


@pytest.mark.slow
async def test_an_endpoint_that_changes_its_mind_is_used_again(tmp_path: Path) -> None:
    async with endpoint(json_responder({}, 503)) as model, compacting_node(tmp_path) as node:
        await node.policy("summarize", {"endpoint": model.url, "model": "m"})
        await node.context("c")
        await node.talk("c", 16)
        assert (await node.failed("c", 2))["state"] in ("failed", "running")
        model.respond = json_responder(chat("They talked."))
        await node.summarised("c")
        assert (await node.shown("c"))["compaction"]["failures"] == 0


@pytest.mark.slow
async def test_a_dead_endpoint_is_not_called_for_every_context(tmp_path: Path) -> None:
    async with compacting_node(tmp_path) as node:
        async with endpoint(silence) as dead:
            pass
        await node.policy("summarize", {"endpoint": dead.url, "model": "m"})
        for number in range(8):
            await node.context(f"c{number}")
            await node.talk(f"c{number}", 16)
        compactors = node.compactors
        await until(
            lambda: compactors.paused_count() and not compactors.counters.running,
            "the endpoint to be paused",
        )
        failures = dict(compactors.health.failures)
        assert set(failures) == {"unreachable"}
        await node.talk("c0", 10)
        assert compactors.health.failures == failures
        assert (await node.window("c0"))["forced"]


@pytest.mark.slow
async def test_a_wrong_key_does_not_pause_others_with_the_same_endpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "PAUSED_MS", 10**9)
    async with (
        endpoint(json_responder(chat("They talked."))) as model,
        compacting_node(tmp_path) as node,
    ):
        config = {"endpoint": model.url, "model": "m"}
        await node.policy("summarize", {**config, "key": "missing"}, "wrong?check_key=false")
        await node.policy("summarize", config, "right")
        for number in range(5):
            await node.context(f"c{number}", policy="wrong")
            await node.talk(f"c{number}", 16)
        await until(lambda: node.compactors.paused_count() == 1, "the wrong policy to be paused")
        await node.context("d", policy="right")
        await node.talk("d", 16)
        await node.summarised("d")


@pytest.mark.slow
async def test_a_second_response_on_the_connection_is_ignored(tmp_path: Path) -> None:
    body = b'{"replacement":[{"role":"user","content":"%s"}]}'
    first, second = (
        b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(one), one)
        for one in (body % b"one", body % b"two")
    )
    asked = 0

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal asked
        await reader.readuntil(b"\r\n\r\n")
        asked += 1
        writer.write(first + second)
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    async with server, compacting_node(tmp_path) as node:
        await node.policy("webhook", {"url": f"http://{host}:{port}/"})
        await node.context("c")
        await node.talk("c", 16)
        await node.summarised("c")
        await node.talk("c", 16)
        texts = {each["parts"][0]["text"] for each in await node.summaries("c")}
        assert texts == {"one"}


@pytest.mark.slow
async def test_appends_and_rewrites_during_a_run_are_kept(tmp_path: Path) -> None:
    """W6: what came later stays, and a rewrite by hand wins."""
    go = asyncio.Event()

    async def respond(_: Asked) -> web.StreamResponse:
        await go.wait()
        return web.json_response(chat("They talked."))

    async with endpoint(respond) as model, compacting_node(tmp_path) as node:
        await node.policy("summarize", {"endpoint": model.url, "model": "m"})
        for context_id in ("a", "b"):
            await node.context(context_id)
            await node.talk(context_id, 16)
        await until(lambda: len(model.asked) == 2, "both runs")
        await node.talk("a", 2)
        by_hand = {"covers": [3, 4], "replacement": [{"role": "user", "content": "By hand."}]}
        assert (await node.api.call("POST", "/v1/contexts/b/compact", by_hand)).status == 200
        go.set()
        summary = await node.summarised("a")
        window = await node.window("a")
        live = [each["seq"] for each in window["messages"] if each["seq"] is not None]
        assert live == [1, 2, *range(summary["covers"][1] + 1, 37)]
        counters = node.compactors.counters
        await until(
            lambda: counters.done and node.compactors.health.failures, "the end of both runs"
        )
        assert (counters.done, node.compactors.health.failures) == (1, {"conflict": 1})
        assert (await node.summaries("b"))[0]["parts"][0]["text"] == "By hand."


@pytest.mark.slow
async def test_a_silent_endpoint_does_not_stop_the_others(tmp_path: Path) -> None:
    respond = json_responder(chat("They talked."))
    async with (
        endpoint(silence) as silent,
        endpoint(respond) as model,
        compacting_node(tmp_path) as node,
    ):
        await node.policy("summarize", {"endpoint": silent.url, "model": "m"}, "silent")
        await node.policy("summarize", {"endpoint": model.url, "model": "m"}, "good")
        for number in range(9):
            await node.context(f"c{number}", policy="silent")
            await node.talk(f"c{number}", 16)
        await until(lambda: len(silent.asked) == 7, "all but one of the slots to be in use")
        await node.context("d", policy="good")
        await node.talk("d", 16)
        await node.summarised("d")
        assert len(silent.asked) == 7
