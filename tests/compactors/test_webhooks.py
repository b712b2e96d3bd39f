"""A webhook replaces the oldest turns of a window."""

import base64
import hashlib
import hmac
import time
from pathlib import Path

import pytest
from aiohttp import web

from context_node.jobs.summaries.calls import RunError, route_url
from context_node.jobs.summaries.replacements import decode_secret, signature
from support.compactors.compacting_node import compacting_node
from support.compactors.endpoints import Asked, endpoint, json_responder, silence
from support.machine.waiting import until
from support.media import png

REPLACEMENT = json_responder({"replacement": [{"role": "user", "content": "Before: words."}]})


async def test_a_webhook_replaces_the_range_that_it_gets(tmp_path: Path) -> None:
    async with endpoint(REPLACEMENT) as hook, compacting_node(tmp_path) as node:
        await node.policy("webhook", {"url": f"{hook.url}/compact?team=a"})
        await node.context("c")
        await node.talk("c", 16)
        summary = await node.summarised("c")
        assert summary["parts"] == [{"type": "text", "text": "Before: words."}]
        (asked,) = hook.asked
        data = asked.body["data"]
        assert (asked.body["type"], data["context_id"]) == ("context.compaction.v1", "c")
        assert summary["covers"] == data["covers"]
        assert [message["seq"] for message in data["messages"]] == [
            *range(3, data["covers"][1] + 1)
        ]
        assert data["used_tokens"] == sum(each["token_count"] for each in data["messages"])


async def test_a_request_is_signed_as_standard_webhooks_says(tmp_path: Path) -> None:
    secret = b"a secret of 24 bytes ..."
    keys = tmp_path / "keys"
    keys.mkdir()
    (keys / "hook").write_text(f"whsec_{base64.b64encode(secret).decode()}")
    async with endpoint(REPLACEMENT) as hook, compacting_node(tmp_path / "data", keys) as node:
        await node.policy("webhook", {"url": hook.url, "key": "hook"})
        await node.context("c")
        await node.talk("c", 16)
        await node.summarised("c")
        (asked,) = hook.asked
        headers = asked.headers
        signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + asked.raw
        expected = base64.b64encode(hmac.new(secret, signed, hashlib.sha256).digest()).decode()
        assert headers["webhook-signature"] == f"v1,{expected}"


def test_the_signature_equals_the_published_example() -> None:
    """The test vector of the reference libraries."""
    secret = decode_secret("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw")
    signed = signature(secret, "msg_p5jXN8AQM9LWM0D4loKWxJek", 1614265330, b'{"test": 2432232314}')
    assert signed == "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="


def test_a_key_that_is_no_base64_is_explained() -> None:
    with pytest.raises(RunError, match="openssl rand -base64 32"):
        decode_secret("my password")


async def test_a_webhook_gets_the_files_of_its_range(tmp_path: Path) -> None:
    parts = [{"type": "image", "data": png(8, 8, padding=20_000)}]
    async with endpoint(REPLACEMENT) as hook, compacting_node(tmp_path) as node:
        await node.policy("webhook", {"url": hook.url})
        await node.context("c")
        message = {"role": "user", "parts": parts, "token_count": 10}
        await node.talk("c", 1)
        await node.api.call("POST", "/v1/contexts/c/messages", {"message": message})
        await node.talk("c", 16)
        await node.summarised("c")

    first = hook.asked[0].body["data"]["messages"][0]
    assert first["parts"] == parts and "file_key" not in first


@pytest.mark.slow
async def test_a_deleted_policy_calls_nothing_and_windows_stay_in_their_budget(
    tmp_path: Path,
) -> None:
    async with endpoint(REPLACEMENT) as hook, compacting_node(tmp_path) as node:
        await node.policy("webhook", {"url": hook.url})
        await node.context("c")
        await node.delete_policy("c")
        await node.talk("c", 24)
        assert not hook.asked and (await node.window("c"))["used_tokens"] <= 1000

        await node.policy("webhook", {"url": hook.url})
        await node.talk("c", 8)
        await node.summarised("c")


@pytest.mark.slow
@pytest.mark.parametrize(("turns", "unseen_tokens"), [(16, 0), (10, 400)])
async def test_waiting_contexts_are_found_after_a_restart(
    tmp_path: Path, turns: int, unseen_tokens: int
) -> None:
    """Also those that are above their trigger only by what a provider has reported."""
    async with endpoint(silence) as hook:
        async with compacting_node(tmp_path) as node:
            await node.policy("webhook", {"url": hook.url})
            await node.context("c")
            await node.talk("c", turns)
            used = (await node.window("c"))["used_tokens"]
            usage = {"usage": {"input_tokens": used + unseen_tokens}, "used_tokens": used}
            for _ in range(2):
                assert (await node.api.call("POST", "/v1/contexts/c/usage", usage)).status == 200
            if not unseen_tokens:  # A report alone begins no run.
                await until(lambda: bool(hook.asked), "a run")
        hook.respond = REPLACEMENT
        async with compacting_node(tmp_path) as node:
            await node.summarised("c")


async def test_strategies_that_run_outside_need_a_named_policy(tmp_path: Path) -> None:
    async with compacting_node(tmp_path) as node:
        for strategy, config in (
            ("webhook", {"url": "http://127.0.0.1:1/"}),
            ("summarize", {"endpoint": "http://127.0.0.1:1/", "model": "m"}),
        ):
            policy = {"strategy": strategy, "config": config}
            refused = await node.api.call("PUT", "/v1/contexts/c", {"policy": policy})
            assert (refused.status, refused.field) == (422, "policy.strategy")


async def test_messages_that_a_new_option_skips_are_not_sent(tmp_path: Path) -> None:
    thought = {"role": "assistant", "parts": [{"type": "reasoning", "text": " hm" * 330}]}
    question, answer = ({"role": role, "content": "Hi"} for role in ("user", "assistant"))
    async with endpoint(silence) as hook, compacting_node(tmp_path) as node:
        await node.policy("last_n", {})
        await node.policy("webhook", {"url": hook.url, "skip_parts": {"kinds": ["reas"]}}, "hook")
        await node.context("c", 8000)
        await node.talk("c", 1, words=1)
        for message in (question, thought, answer) * 2 + (question, answer, question, thought):
            await node.api.call("POST", "/v1/contexts/c/messages", {"message": message})

        settings = {"policy": {"ref": "hook"}, "token_budget": 1000}
        await node.api.call("PUT", "/v1/contexts/c", settings)

        seqs = [message["seq"] for message in (await node.window("c"))["messages"]]
        assert seqs == [1, 2, 3, 5, 6, 8, 9, 10, 11, 12]
        context = node.node.shards.replica_for("c").context("c")
        assert context is not None and context.meta.window.unsummarized == ()


@pytest.mark.slow
async def test_an_endpoint_gets_no_call_for_as_long_as_it_asks(tmp_path: Path) -> None:
    called_s: list[float] = []

    async def limited(asked: Asked) -> web.StreamResponse:
        called_s.append(time.monotonic())
        if len(called_s) == 1:
            return web.json_response({}, status=429, headers={"Retry-After": "1.5"})
        return await REPLACEMENT(asked)

    async with endpoint(limited) as hook, compacting_node(tmp_path) as node:
        await node.policy("webhook", {"url": hook.url})
        for name in "first", "second":
            await node.context(name)
            await node.talk(name, 16)
            await until(lambda: called_s, "the first call")
        await node.summarised("first")
    assert called_s[1] - called_s[0] >= 1.5


@pytest.mark.parametrize("path", ["", "/", "/embeddings"])
@pytest.mark.parametrize("query", ["", "?api-version=1"])
def test_a_route_goes_between_a_base_url_and_its_query(path: str, query: str) -> None:
    assert route_url(f"http://a/v1{path}{query}", "/embeddings") == f"http://a/v1/embeddings{query}"
