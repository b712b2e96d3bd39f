"""Summaries by a model replace the oldest turns of a window."""

import asyncio
import logging
import re
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web

from context_node.jobs.summaries.replacements import to_transcript
from support.compactors.compacting_node import compacting_node
from support.compactors.endpoints import Asked, chat, endpoint, json_responder
from support.disks.stored_text import files_with
from support.machine.waiting import until

SECRET = "sk-a-secret-of-the-model"


@pytest.fixture
def keys_dir(tmp_path: Path) -> Path:
    folder = tmp_path / "keys"
    folder.mkdir()
    (folder / "model").write_text(f"{SECRET}\n")
    return folder


async def test_a_model_summarises_the_oldest_turns(tmp_path: Path, keys_dir: Path) -> None:
    async with (
        endpoint(json_responder(chat("They talked about words."))) as model,
        compacting_node(tmp_path / "data", keys_dir) as node,
    ):
        await node.policy(
            "summarize", {"endpoint": f"{model.url}/v1/", "model": "small", "key": "model"}
        )
        await node.context("c")
        await node.talk("c", 16)
        summary = await node.summarised("c")
        last = summary["covers"][1]
        assert (summary["role"], summary["parts"][0]["text"]) == (
            "user",
            f"[Summary of the earlier messages 3 to {last}, written by small]\n\n"
            "They talked about words.",
        )
        assert summary["metadata"] == {"summary": {"policy": "p", "model": "small"}}
        window = await node.window("c")
        assert not window["needs_compaction"] and "forced" not in window
        (asked,) = model.asked
        assert asked.path == "/v1/chat/completions"
        assert asked.headers["authorization"] == f"Bearer {SECRET}"
        assert asked.body["model"] == "small" and asked.body["max_tokens"] < 250
        transcript = asked.body["messages"][1]["content"]
        assert transcript.count("[assistant]") == last // 2 - 1, "the opening stays"
        assert transcript.endswith("Do not go on with the conversation.")


@pytest.mark.slow
async def test_the_next_summary_contains_the_last_one(tmp_path: Path) -> None:
    async with (
        endpoint(json_responder(chat("The first summary."))) as model,
        compacting_node(tmp_path) as node,
    ):
        await node.policy("summarize", {"endpoint": model.url, "model": "m"})
        await node.context("c")
        await node.talk("c", 16)
        first = await node.summarised("c")
        model.respond = json_responder(chat("The second summary."))
        await node.talk("c", 10)
        while (second := await node.summarised("c")) == first:
            pass
        assert len(await node.summaries("c")) == 1
        assert second["covers"][0] == 3 and second["covers"][1] > first["covers"][1]
        transcript = model.asked[1].body["messages"][1]["content"]
        assert "[earlier summary]\n[Summary of the earlier" in transcript
        assert "The first summary." in transcript


@pytest.mark.slow
@pytest.mark.parametrize("is_hidden", [False, True])
async def test_turns_that_leave_while_a_summary_is_written_get_into_a_later_one(
    tmp_path: Path, is_hidden: bool
) -> None:
    released = asyncio.Event()

    async def respond(asked: Asked) -> web.StreamResponse:
        await released.wait()
        topics = re.findall(r"t\d+", asked.body["messages"][1]["content"])
        return web.json_response(chat(" ".join(dict.fromkeys(topics))))

    async with endpoint(respond) as model, compacting_node(tmp_path) as node:
        await node.policy("summarize", {"endpoint": model.url, "model": "m"})
        await node.context("c")
        for topic in range(30):
            await node.talk("c", 1, word=f"t{topic}")
            if topic == 8:
                await until(lambda: model.asked, "the first run")
        removal = {"covers": [25, 26], "replacement": []}  # t12, which is evicted by now
        assert (await node.api.call("POST", "/v1/contexts/c/compact", removal)).status == 200
        released.set()
        (context,) = [found for one in node.node.shards.all() if (found := one.context("c"))]
        await until(lambda: not context.meta.window.unsummarized, "the last summary")
        for seq in (3, 4) if is_hidden else ():  # t1, which the summary has by now
            await node.api.call("PUT", f"/v1/contexts/c/messages/{seq}/hidden")
        await until(lambda: not context.meta.window.unsummarized, "the new summary")
        topics = set(re.findall(r"t\d+", str(await node.window("c"))))
        gone = {"t1", "t12"} if is_hidden else {"t12"}
        assert topics == {f"t{topic}" for topic in range(30)} - gone
        assert node.compactors.health.failures == {}
        assert all(len(str(asked.body)) < 4_000 for asked in model.asked)


@pytest.mark.sampled
@pytest.mark.parametrize("first", [chat("They", "length"), chat(" word" * 400)])
async def test_after_a_summary_that_is_too_long_a_shorter_one_is_asked_for(
    tmp_path: Path, first: Any
) -> None:
    words: list[int] = []

    async def respond(asked: Asked) -> web.StreamResponse:
        words.append(int(asked.body["messages"][0]["content"].split()[-2]))
        return web.json_response(first if len(words) < 3 else chat("They talked."))

    async with endpoint(respond) as model, compacting_node(tmp_path) as node:
        await node.policy("summarize", {"endpoint": model.url, "model": "m"})
        await node.context("c")
        await node.talk("c", 16)
        await node.summarised("c")
        assert words == [words[0], words[0] // 2, words[0] // 4]
        assert node.compactors.health.failures == {}


async def test_calls_use_the_proxy_of_the_environment_and_their_own_key(
    tmp_path: Path, keys_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    netrc = tmp_path / "netrc"
    netrc.write_text("machine model.invalid login someone password else")
    async with endpoint(json_responder(chat("They talked."))) as proxy:
        monkeypatch.setenv("HTTP_PROXY", proxy.url)
        monkeypatch.setenv("NETRC", str(netrc))
        async with compacting_node(tmp_path / "data", keys_dir) as node:
            config = {"endpoint": "http://model.invalid/v1", "model": "small", "key": "model"}
            await node.policy("summarize", config)
            await node.context("c")
            await node.talk("c", 16)
            await node.summarised("c")
        (asked,) = proxy.asked
        assert asked.headers["host"] == "model.invalid"
        assert asked.headers["authorization"] == f"Bearer {SECRET}"


async def test_a_policy_that_is_deleted_while_a_run_begins_sends_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        endpoint(json_responder(chat("They talked."))) as model,
        compacting_node(tmp_path) as node,
    ):
        await node.policy("summarize", {"endpoint": model.url, "model": "m"})
        await node.context("c")
        deleted = asyncio.Event()

        async def delete() -> None:
            await node.delete_policy("c")
            deleted.set()

        monkeypatch.setattr(node.node.runs, "turn", delete)
        await node.talk("c", 16)
        await deleted.wait()
        await until(lambda: not node.compactors._busy, "the end of the run")
        assert model.asked == []


async def test_anthropics_api(tmp_path: Path, keys_dir: Path) -> None:
    body = {"content": [{"type": "text", "text": "They talked."}], "stop_reason": "end_turn"}
    async with (
        endpoint(json_responder(body)) as model,
        compacting_node(tmp_path / "data", keys_dir) as node,
    ):
        config = {
            "endpoint": model.url,
            "api": "anthropic",
            "model": "claude",
            "key": "model",
            "prompt": "Write a haiku.",
            "parameters": {"temperature": 0, "stream": True},
        }
        await node.policy("summarize", config)
        await node.context("c")
        await node.talk("c", 16)
        await node.summarised("c")
        (asked,) = model.asked
        assert (asked.path, asked.headers["x-api-key"]) == ("/v1/messages", SECRET)
        assert asked.headers["anthropic-version"] and asked.body["temperature"] == 0
        assert asked.body["stream"] is False
        assert asked.body["system"].startswith("Write a haiku.\n\nWrite at most ")


@pytest.mark.sampled
@pytest.mark.parametrize(
    "content",
    [
        "<think>\nWhat did they say?\n</think>\n\nThey talked.",
        "What did they say?</think>They talked.",  # The template of some models opens the tag.
        [{"type": "thinking", "thinking": []}, {"type": "text", "text": "They talked."}],
    ],
)
async def test_a_summary_has_nothing_of_the_models_thoughts(tmp_path: Path, content: Any) -> None:
    async with endpoint(json_responder(chat(content))) as model, compacting_node(tmp_path) as node:
        whole_address = f"{model.url}/v1/chat/completions"
        await node.policy("summarize", {"endpoint": whole_address, "model": "m"})
        await node.context("c")
        await node.talk("c", 16)
        summary = await node.summarised("c")
        assert summary["parts"][0]["text"].endswith("written by m]\n\nThey talked.")
        assert model.asked[0].path == "/v1/chat/completions"


async def test_a_model_that_refuses_max_tokens_gets_the_new_name(tmp_path: Path) -> None:
    async def respond(asked: Asked) -> web.StreamResponse:
        if "max_tokens" in asked.body:
            text = "Unsupported parameter: use 'max_completion_tokens' instead."
            return web.json_response({"error": {"message": text}}, status=400)
        assert asked.body["max_completion_tokens"] > 8000, "the model's thoughts count too"
        return web.json_response(chat("They talked."))

    async with endpoint(respond) as model, compacting_node(tmp_path) as node:
        await node.policy("summarize", {"endpoint": model.url, "model": "m"})
        await node.context("c")
        await node.talk("c", 16)
        await node.summarised("c")
        assert node.compactors.health.failures == {}


@pytest.mark.slow
async def test_no_key_appears_in_logs_responses_or_files(
    tmp_path: Path, keys_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)

    async def echo(asked: Asked) -> web.StreamResponse:
        return web.Response(text=asked.headers["authorization"], status=401)

    data = tmp_path / "data"
    async with endpoint(echo) as model, compacting_node(data, keys_dir) as node:
        await node.policy("summarize", {"endpoint": model.url, "model": "m", "key": "model"})
        await node.context("c")
        await node.talk("c", 16)
        await node.failed("c")
        for path in ("/v1/contexts/c", "/v1/policies/p", "/v1/policies"):
            assert SECRET.encode() not in (await node.api.get(path)).body
        (keys_dir / "model").unlink()
        while (await node.failed("c", 2))["last_error"] != (
            "compactor_keys_dir has no file 'model' with a key."
        ):
            pass
    assert SECRET not in caplog.text
    assert caplog.records, "the failures are logged"
    assert files_with(data, b'"role":"user"') and not files_with(data, SECRET.encode())


def test_a_transcript_has_calls_and_results_whole_with_ids_and_names() -> None:
    def message(role: str, *parts: dict[str, Any], **more: Any) -> dict[str, Any]:
        return {"seq": 1, "role": role, "parts": list(parts), "metadata": {}, **more}

    call = {"type": "tool_call", "tool_call_id": "c1", "name": "find", "input": {"q": "tyre"}}
    result = {"type": "tool_result", "tool_call_id": "c1", "output": "7 in stock"}
    compaction = {"anthropic": {"type": "compaction"}}
    messages = [
        message("user", {"type": "text", "text": "The red bicycle."}, covers=[1, 8]),
        message("user", {"type": "text", "text": "Tyres?"}, {"type": "image", "url": "a.png"}),
        message("assistant", {"type": "reasoning", "text": "Let me see."}, call),
        message("assistant", {"type": "text", "text": "In Oslo.", "providerMetadata": compaction}),
        message("assistant", {"type": "compaction", "content": "By bike."}),
        message("tool", result),
    ]
    assert to_transcript(msgspec.json.encode(messages)) == (
        "[earlier summary]\nThe red bicycle.\n\n"
        "[user]\nTyres?\n[image]\n\n"
        '[assistant]\n[called find, id c1] {"q":"tyre"}\n\n'
        "[assistant]\nIn Oslo.\n\n[assistant]\nBy bike.\n\n"
        "[tool]\n[result, id c1] 7 in stock"
    )


async def test_no_summarizer_reads_a_question_that_lacks_its_guard(tmp_path: Path) -> None:
    async with (
        endpoint(json_responder(chat("A summary."))) as model,
        compacting_node(tmp_path) as node,
    ):
        await node.policy("summarize", {"endpoint": model.url, "model": "m"})
        for id, has_guard in ("guarded", True), ("plain", False):
            path, question = f"/v1/contexts/{id}", {"id": "q", "role": "user", "content": id}
            await node.context(id)
            await node.talk(id, 2)
            await node.api.call("POST", f"{path}/turns", {"message": question, "guard": has_guard})
            await node.api.call("POST", f"{path}/stop", {})
            await node.talk(id, 16)

        await node.summarised("plain")

        transcripts = " ".join(asked.body["messages"][1]["content"] for asked in model.asked)
        assert ("plain" in transcripts, "guarded" in transcripts) == (True, False)
