"""Claude's `compaction` block and OpenAI's `compaction` item stand for all that came before."""

import json
from pathlib import Path
from typing import Any

import pytest

from support.api.http_api import Api
from support.nodes.in_process import node_api

PATH = "/v1/contexts/c"
SUMMARY = "The user has lost a red bag."
OLD = [
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": "old " * 600},
    {"role": "assistant", "content": "Go on."},
    {"role": "user", "content": "older " * 600},
]
CLAUDE = {"role": "assistant", "content": [{"type": "compaction", "content": SUMMARY}]}
OPENAI = {"type": "compaction", "id": "cmp_1", "encrypted_content": SUMMARY}
UI_TEXT = {
    "type": "text",
    "text": SUMMARY,
    "providerMetadata": {"anthropic": {"type": "compaction"}},
}
UI = {"id": "a", "role": "assistant", "parts": [UI_TEXT]}
QUESTION = {"role": "user", "content": "And now?"}


async def append(api: Api, *messages: Any) -> None:
    response = await api.call("POST", f"{PATH}/messages", {"messages": messages})
    assert response.status in (200, 201), response.body


async def read(api: Api, query: str) -> dict[str, Any]:
    window: dict[str, Any] = (await api.get(f"{PATH}/context?{query}")).json
    return window


@pytest.mark.slow
@pytest.mark.parametrize(
    ("format", "block"), [("anthropic", CLAUDE), ("openai-responses", OPENAI), ("ai-sdk", UI)]
)
async def test_what_stands_before_the_block_is_not_counted_and_the_block_stays(
    tmp_path: Path, format: str, block: dict[str, Any]
) -> None:
    async with node_api(tmp_path) as api:
        await api.call("PUT", PATH, {"token_budget": 2_000})
        await append(api, *OLD)
        await append(api, block, QUESTION)
        window = await read(api, f"format={format}")
        is_free = block is not OPENAI  # OpenAI still reads what precedes its item.
        assert (window["used_tokens"] < 150) == is_free and "older older" in json.dumps(window)
        await api.call("PUT", PATH, {"recount": True})
        await api.call("POST", f"{PATH}/compact", {"rebuild": True})
        assert (await read(api, f"format={format}"))["used_tokens"] == window["used_tokens"]
        for _ in range(12):
            await append(api, {"role": "assistant", "content": "new " * 300}, QUESTION)
    async with node_api(tmp_path) as api:
        window = await read(api, f"format={format}")
        assert SUMMARY in json.dumps(window) and not (
            is_free and "older older" in json.dumps(window)
        )
        assert window["used_tokens"] <= 2_000


async def test_a_rebuild_keeps_a_block_that_is_older_than_what_it_restores(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await api.call("PUT", PATH, {"token_budget": 2_000})
        await append(api, *OLD, CLAUDE, QUESTION)
        await append(api, *[{"role": "assistant", "content": "new " * 300}, QUESTION] * 30)
        await api.call("POST", f"{PATH}/compact", {"rebuild": True})
        assert SUMMARY in json.dumps(await read(api, "format=anthropic"))


async def test_another_model_gets_claudes_summary_in_place_of_what_is_not_counted(
    tmp_path: Path,
) -> None:
    async with node_api(tmp_path) as api:
        await api.call("PUT", PATH, {})
        await append(api, *OLD, CLAUDE, QUESTION)
        window = await read(api, "format=openai&model=gpt-5.2")
        said = [message["content"] for message in window["messages"]]
        assert said == ["Be brief.", SUMMARY, "And now?"]
        assert {entry["seq"] for entry in window["omitted"]} == {2, 3, 4, 5}


async def test_an_open_model_reads_no_block_even_in_its_format(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await api.call("PUT", PATH, {})
        await append(api, *OLD, CLAUDE, QUESTION)
        sent = json.dumps((await read(api, "format=anthropic&model=qwen3:8b"))["messages"])
        assert SUMMARY in sent and "older older" not in sent and '"compaction"' not in sent


async def test_a_new_model_that_cannot_read_openais_item_gets_the_earlier_messages_again(
    tmp_path: Path,
) -> None:
    async with node_api(tmp_path) as api:
        await api.call("PUT", PATH, {"model": "gpt-5.2"})
        await append(api, *OLD, OPENAI, QUESTION)
        await api.call("PUT", PATH, {"model": "claude-opus-4-5"})
        window = await read(api, "format=anthropic")
        assert window["used_tokens"] > 1_200 and "older older" in json.dumps(window)


async def test_a_compaction_that_failed_stands_for_nothing(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await api.call("PUT", PATH, {})
        failed = {"role": "assistant", "content": [{"type": "compaction", "content": None}]}
        await append(api, *OLD, failed, QUESTION)
        assert (await read(api, "format=anthropic"))["used_tokens"] > 1_200
