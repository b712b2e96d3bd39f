"""Windows over HTTP, from a real node: as they are, as they were, and as they would be."""

import random
import threading
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from context_node.service.windows import past_windows, window_reads
from context_node.state.window.fitting import Fitting
from support.api.http_api import appended, text
from support.nodes.in_process import node_api


async def test_w1_a_window_never_exceeds_its_budget_and_keeps_the_system_message(
    tmp_path: Path,
) -> None:
    """W1, W3, and `budget_tokens` for one read."""
    async with node_api(tmp_path) as api:
        await api.call("PUT", "/v1/contexts/c1", {"token_budget": 150})
        await api.call("POST", "/v1/contexts/c1/messages", {"message": text("be brief", "system")})
        await appended(api, "c1", 60)
        for query, budget in (("", 150), ("?budget_tokens=60", 60)):
            window = (await api.get(f"/v1/contexts/c1/context{query}")).json
            assert 0 < window["used_tokens"] <= budget and not window["over_budget"]
            assert (
                window["used_tokens"]
                == window["token_count"]
                == sum(one["token_count"] for one in window["messages"])
            )
            assert window["messages"][0]["role"] == "system"
            assert window["messages"][-1]["parts"][0]["text"] == "message 60"


@pytest.mark.slow
async def test_w4_between_compactions_a_window_changes_only_at_its_end(tmp_path: Path) -> None:
    windows = []
    async with node_api(tmp_path) as api:
        await api.call("PUT", "/v1/contexts/c1", {"token_budget": 200})
        for _ in range(80):
            await appended(api, "c1", 1)
            windows.append((await api.get("/v1/contexts/c1/context")).json)
    rewrites = 0
    for before, after in pairwise(windows):
        if before["stable_through_seq"] == after["stable_through_seq"]:
            assert after["messages"][:-1] == before["messages"]
            assert after["prefix_hash"] == before["prefix_hash"]
        else:
            rewrites += 1
    assert 0 < rewrites < len(windows) / 4


async def test_an_etag_is_valid_until_the_context_changes(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await appended(api, "c1", 3)
        tag = (await api.get("/v1/contexts/c1/context")).headers["ETag"]
        assert (await api.get("/v1/contexts/c1/context", {"If-None-Match": tag})).status == 304
        assert (
            await api.get("/v1/contexts/c1/context?budget_tokens=50", {"If-None-Match": tag})
        ).status == 200
        await appended(api, "c1", 1)
        assert (await api.get("/v1/contexts/c1/context", {"If-None-Match": tag})).status == 200


async def test_compact_replaces_a_range_but_never_splits_a_unit(
    tmp_path: Path,
) -> None:
    async with node_api(tmp_path) as api:
        await appended(api, "c1", 4)
        call = {
            "role": "assistant",
            "tool_calls": [
                {"id": "t", "type": "function", "function": {"name": "f", "arguments": "{}"}}
            ],
        }
        result = {"role": "tool", "tool_call_id": "t", "content": "42"}
        assert (
            await api.call("POST", "/v1/contexts/c1/messages", {"messages": [call, result]})
        ).status == 201
        split = await api.call(
            "POST", "/v1/contexts/c1/compact", {"covers": [1, 5], "replacement": [text("summary")]}
        )
        assert (split.status, split.error) == (422, "unprocessable"), split.json
        done = await api.call(
            "POST", "/v1/contexts/c1/compact", {"covers": [1, 4], "replacement": [text("summary")]}
        )
        assert (done.status, done.json) == (200, {"version": 3}), done.json
        window = (await api.get("/v1/contexts/c1/context")).json
        assert [one["parts"][0]["type"] for one in window["messages"]] == [
            "text",
            "tool_call",
            "tool_result",
        ]
        assert window["segments"][0] == {"type": "summary", "from_seq": 1, "to_seq": 4}
        assert len((await api.get("/v1/contexts/c1/messages")).json["messages"]) == 6, (
            "history is untouched (W6)"
        )


async def test_compact_accepts_the_messages_of_a_window_unchanged(tmp_path: Path) -> None:
    """Some apps, such as the TypeScript client, read the window, change parts of it, and send it
    back."""
    async with node_api(tmp_path) as api:
        await appended(api, "c1", 4)
        await api.call(
            "POST",
            "/v1/contexts/c1/messages",
            {"message": text("with id", id="m-5", metadata={"a": 1})},
        )
        for version in (3, 4):
            window = (await api.get("/v1/contexts/c1/context")).json
            kept = [text("what was said"), *window["messages"][-2:]]
            done = await api.call(
                "POST",
                "/v1/contexts/c1/compact",
                {"replacement": kept, "if_version": window["version"]},
            )
            assert (done.status, done.json) == (200, {"version": version}), done.json
        window = (await api.get("/v1/contexts/c1/context")).json
        assert [one["parts"][0]["text"] for one in window["messages"]] == [
            "what was said",
            "message 4",
            "with id",
        ]


async def test_w5_old_calls_lose_their_results_and_keep_their_arguments(tmp_path: Path) -> None:
    text = "All work and no play makes Jack a dull boy. " * 40
    written = {"path": "novel.txt", "lines": [text, "The end."]}
    call = {"type": "tool_call", "tool_call_id": "a", "name": "write", "input": written}
    saved = {"type": "tool_result", "tool_call_id": "a", "output": "Saved."}
    drawn = {"type": "tool-draw", "toolCallId": "b", "state": "output-available"}
    searched = {**drawn, "type": "tool-search", "toolCallId": "c", "providerExecuted": True}
    said = [
        {"role": "user", "content": "Write a novel."},
        {"role": "assistant", "parts": [call]},
        {"role": "tool", "parts": [saved]},
        {"role": "assistant", "parts": [{**drawn, "input": {"svg": text}, "output": text}]},
        {"role": "assistant", "parts": [{**searched, "input": {}, "output": text}]},
        {"role": "user", "content": "Is it good?"},
    ]
    config = {"keep_last": 0}
    policy = {"strategy": "last_n", "config": {"clear_tool_results": config}}
    async with node_api(tmp_path) as api:
        await api.call(
            "PUT", "/v1/contexts/c1", {"token_budget": 1750, "target_ratio": 0.95, "policy": policy}
        )
        await api.call("POST", "/v1/contexts/c1/messages", {"messages": said})
        window = (await api.get("/v1/contexts/c1/context")).json
        history = (await api.get("/v1/contexts/c1/messages")).json["messages"]
    async with node_api(tmp_path) as api:
        again = (await api.get("/v1/contexts/c1/context")).json

    assert again == window
    assert [message["seq"] for message in window["messages"]] == [1, 2, 3, 4, 5, 6]
    parts = [message["parts"][0] for message in window["messages"]]
    assert parts[1]["input"] == written
    assert parts[2] == saved, "the placeholder would be longer"
    assert parts[3]["input"] == {"svg": text} and len(parts[3]["output"]) < 100
    assert parts[4]["output"] == text, "the provider accepts only its own result"
    assert history[1]["parts"][0]["input"] == written


async def test_a_window_is_read_as_it_was_when_the_model_answered(tmp_path: Path) -> None:
    path = "/v1/contexts/c1/context"
    served = []
    async with node_api(tmp_path) as api:
        await api.call("PUT", "/v1/contexts/c1", {"token_budget": 200})
        for _ in range(6):
            await appended(api, "c1", 5)
            served.append((await api.get(path)).json)
        summary = {"covers": [1, 28], "replacement": [{"role": "user", "content": "We talked."}]}
        assert (await api.call("POST", f"{path[:-8]}/compact", summary)).status == 200
        served.append((await api.get(path)).json)
    async with node_api(tmp_path) as api:
        for window in served:
            past = await api.get(f"{path}?at_version={window['version']}")
            assert past.json == window
        again = await api.get(f"{path}?at_version=1", {"If-None-Match": past.headers["ETag"]})
        assert again.status == 200
        tag = {"If-None-Match": again.headers["ETag"]}
        assert (await api.get(f"{path}?at_version=1", tag)).status == 304
        converted = await api.get(f"{path}?at_version=1&format=openai")
        assert len(converted.json["messages"]) == len(served[0]["messages"])
        ahead = await api.get(f"{path}?at_version=99")
        assert (ahead.status, ahead.error) == (409, "version_conflict")


async def test_a_large_window_is_fitted_beside_other_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads = []

    def fitted(*arguments: Any) -> Any:
        threads.append(threading.current_thread())
        return Fitting(*arguments)

    monkeypatch.setattr(window_reads, "Fitting", fitted)
    async with node_api(tmp_path) as api:
        await appended(api, "c1", 100)
        path = "/v1/contexts/c1/context?budget_tokens=300"
        small = await api.get(path)
        assert (await api.get(path)).body == small.body, "from the last read"
        await api.get(f"{path}1")
        monkeypatch.setattr(window_reads, "FITTED_HERE_MAX", 99)
        large = await api.get(path)
        assert large.status == 200 and large.body == small.body
        assert large.headers["ETag"] == small.headers["ETag"]
        here = threading.current_thread()
        assert [thread is here for thread in threads] == [True, True, False]


async def test_an_earlier_window_is_built_beside_other_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads = []

    def noted(work: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            threads.append(threading.current_thread())
            return work(*arguments, **options)

        return call

    monkeypatch.setattr(past_windows, "past_window", noted(past_windows.past_window))
    monkeypatch.setattr(window_reads, "FITTED_HERE_MAX", 0)
    for module, name in (
        (window_reads, "Fitting"),
        (window_reads, "window_metadata"),
        (window_reads, "Explanation"),
    ):
        monkeypatch.setattr(module, name, noted(getattr(module, name)))
    async with node_api(tmp_path) as api:
        await appended(api, "c1", 200)
        path = "/v1/contexts/c1/context?at_version=1&explain=true&budget_tokens=300"
        assert (await api.get(path)).json["last_seq"] == 100
    assert len(threads) == 4
    assert threading.current_thread() not in threads


async def test_a_window_explains_what_became_of_each_message(tmp_path: Path) -> None:
    path = "/v1/contexts/c1/context"
    async with node_api(tmp_path) as api:
        await api.call(
            "PUT", "/v1/contexts/c1", {"token_budget": 200, "policy": {"strategy": "last_n"}}
        )
        for _ in range(6):
            await appended(api, "c1", 5)
        summary = {"covers": [20, 28], "replacement": [{"role": "user", "content": "We talked."}]}
        version = (await api.call("POST", f"{path[:-8]}/compact", summary)).json["version"]

        now = (await api.get(f"{path}?explain=true")).json["explanation"]
        evicted, *_, summarized, here = now
        assert (evicted["from_seq"], evicted["state"], evicted["reason"]) == (
            1,
            "evicted",
            "trigger",
        )
        assert summarized == {
            "from_seq": 20,
            "to_seq": 28,
            "state": "summarized",
            "version": version,
            "reason": "compact",
        }
        assert here == {"from_seq": 29, "to_seq": 30, "state": "here"}
        before = (await api.get(f"{path}?explain=true&at_version=1&format=openai")).json
        assert before["explanation"] == [{"from_seq": 1, "to_seq": 5, "state": "here"}]
        smaller = (await api.get(f"{path}?explain=true&budget_tokens=20")).json["explanation"]
        assert {"state": "evicted", "reason": "read"}.items() <= smaller[-2].items()
        refused = await api.get(f"{path}?explain=true&if_version=1")
        assert (refused.status, refused.json["details"]["field"]) == (400, "explain")


async def test_a_version_is_read_although_its_open_message_grows_during_the_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, words = "/v1/contexts/c1", list[str]()
    async with node_api(tmp_path) as api:

        async def save() -> Any:
            words.append("word")
            answer = {**text(" ".join(words), "assistant"), "id": "a", "open": True}
            return (await api.call("POST", f"{path}/messages", {"message": answer})).json

        await appended(api, "c1", past_windows.MESSAGES_PER_READ)
        version = (await save())["version"]
        monkeypatch.setattr(past_windows, "next_slice", save)

        window = (await api.get(f"{path}/context?at_version={version}")).json

        assert len(words) > 1 and window["messages"][-1]["parts"][0]["text"] == "word"


@pytest.mark.slow
async def test_nearest_gives_the_next_version_that_is_not_gone(tmp_path: Path) -> None:
    path, rng = "/v1/contexts/c1", random.Random(0)
    async with node_api(tmp_path) as api:
        await api.call("PUT", path, {"token_budget": 120})
        for turn in range(7):
            question = [text(f"Question {turn}")]
            if turn % 3:  # otherwise in one batch with the beginning of its answer
                await api.call("POST", f"{path}/messages", {"message": question.pop()})
                await api.call("PUT", path, {"token_budget": 110 + turn})
            for words in range(1, rng.randint(2, 6)):
                answer = {**text("word " * 9 * words, "assistant"), "id": f"a{turn}", "open": True}
                await api.call("POST", f"{path}/messages", {"messages": [*question, answer]})
                question = []
        versions = range(1, (await api.get(path)).json["version"] + 1)
        read = f"{path}/context?at_version="
        kept = [one for one in versions if (await api.get(f"{read}{one}")).status == 200]
        assert kept[0] > 1 and 10 < len(kept) < len(versions) - 8

        for version in versions:
            later = min(one for one in kept if one >= version)
            earlier = max((one for one in kept if one <= version), default=later)
            for side, nearest in (("earlier", earlier), ("later", later)):
                window = (await api.get(f"{read}{version}&nearest={side}")).json
                assert window["version"] == nearest, (version, side)
        assert (await api.get(f"{path}/context?nearest=later")).status == 400
