"""The model of a context decides its budget and how its tokens are counted."""

from pathlib import Path
from typing import Any

import pytest

from context_windows import tokens
from context_windows.models.catalog import model_profile
from support.api.http_api import Api
from support.media import wav
from support.nodes.in_process import node_api

PATH = "/v1/contexts/c"
TEXT = "Добрый день! Сколько стоит изменить оба билета, и где моя сумка 4711?"


async def configured(api: Api, **fields: Any) -> dict[str, Any]:
    response = await api.call("PUT", PATH, fields)
    assert response.status in (200, 201), response.body
    config: dict[str, Any] = response.json
    return config


async def appended(api: Api, query: str = "") -> dict[str, Any]:
    message = {"role": "user", "content": TEXT}
    response = await api.call("POST", f"{PATH}/messages{query}", {"message": message})
    assert response.status == 201, response.body
    result: dict[str, Any] = response.json
    return result


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("model", "tokenizer", "budget"),
    [
        ("gpt-4o", "o200k_base", 128_000 - 16_384),
        ("gpt-4-turbo", "cl100k_base", 128_000 - 4_096),
        ("openai/gpt-oss-120b", "o200k_base", 131_072 - 32_768),
        ("gpt-5.1-codex", "o200k_base", 272_000 - 68_000),
        ("anthropic/claude-sonnet-4.5", "claude-3-estimate", 200_000 - 50_000),
        ("us.anthropic.claude-opus-4-5-20251101-v1:0", "claude-3-estimate", 200_000 - 50_000),
        ("claude-sonnet-5", "claude-4.7-estimate", 1_000_000 - 128_000),
        ("gemini-3-pro", "gemma3", 1_048_576 - 65_536),
        ("mistral-large-latest", "mistral", 1_048_576 - 262_144),
        ("deepseek-chat", "deepseek", 131_072 - 8_192),
        ("qwen3-max", "qwen", 32_000 - 640),  # The price rises there.
        ("qwen3.7-plus", "qwen3.5", 256_000 - 5_120),
        ("my-own-model", "other-estimate", 8_192),
    ],
)
async def test_a_model_gives_a_context_its_budget_and_its_tokenizer(
    tmp_path: Path, model: str, tokenizer: str, budget: int
) -> None:
    async with node_api(tmp_path) as api:
        config = await configured(api, model=model)
        assert (config["model"], config["tokenizer"]) == (model, tokenizer)
        assert config["token_budget"] == budget
        template = model_profile(model).rates.template
        cost = 4 + template.message + tokens.count_text(tokenizer, TEXT)
        assert (await appended(api))["token_estimate"] == cost
        window = (await api.get(f"{PATH}/context")).json
        assert (window["used_tokens"], window["tokenizer"]) == (template.opening + cost, tokenizer)


def test_the_table_of_models_names_existing_tokenizers() -> None:
    names = ("gpt-3.5-turbo", "o3", "claude-2.1", "claude-opus-4-6", "claude-opus-4-7", "llama-4")
    found = [model_profile(name).tokenizer for name in names]
    assert set(found) <= set(tokens.TOKENIZERS)
    assert found[2:5] == ["claude-3-estimate", "claude-3-estimate", "claude-4.7-estimate"]


async def test_what_a_request_names_wins_and_stays_when_the_model_changes(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await configured(api, model="gpt-4o", token_budget=4_000)
        config = await configured(api, model="deepseek-chat")
        assert (config["token_budget"], config["tokenizer"]) == (4_000, "deepseek")
        config = await configured(api, tokenizer="o200k_base")
        config = await configured(api, model="gemini-3-pro")
        assert (config["token_budget"], config["tokenizer"]) == (4_000, "o200k_base")


async def test_a_context_without_a_model_gets_one_later_and_recounts_its_window(
    tmp_path: Path,
) -> None:
    async with node_api(tmp_path) as api:
        response = await appended(api, "?create=true")
        assert (response["token_budget"], response["tokenizer"]) == (8_192, "o200k_base")
        config = await configured(api, model="claude-opus-4-5")
        assert config["token_budget"] == 150_000
        assert config["used_tokens"] == 4 + tokens.count_text("claude-3-estimate", TEXT)


@pytest.mark.slow
async def test_a_new_model_counts_media_at_its_rate_and_keeps_given_counts(tmp_path: Path) -> None:
    sound = {"type": "input_audio", "input_audio": {"data": wav(10), "format": "wav"}}
    messages = [
        {"role": "user", "content": [sound]},
        {"role": "user", "parts": [{"type": "text", "text": "x"}], "token_count": 1_000},
    ]
    async with node_api(tmp_path) as api:
        await api.call("POST", f"{PATH}/messages?create=true", {"messages": messages})
        for model, cost in (("gemini-3-pro", 320), ("claude-opus-4-5", 10), ("gpt-audio", 100)):
            assert (await configured(api, model=model))["used_tokens"] == 1_004 + cost
        assert (await configured(api, recount=True))["used_tokens"] == 109


@pytest.mark.slow
async def test_an_append_creates_a_context_for_a_model(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        response = await appended(api, "?create=true&model=mistral-large-latest")
        assert (response["token_budget"], response["tokenizer"]) == (786_432, "mistral")
        again = await appended(api, "?create=true&model=gpt-4o")
        assert again["tokenizer"] == "mistral", "the context exists already"


@pytest.mark.slow
async def test_a_window_is_written_for_the_model_of_its_context(tmp_path: Path) -> None:
    """Mistral takes call ids of nine characters only."""
    call = {"id": "call_1", "type": "function", "function": {"name": "f", "arguments": "{}"}}
    messages = [
        {"role": "user", "content": "Go."},
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "call_1", "content": "done"},
    ]
    async with node_api(tmp_path) as api:
        await configured(api, model="mistral-large-latest")
        await api.call("POST", f"{PATH}/messages", {"messages": messages})
        ids = []
        for query in ("", "&model=mistral-large-latest", "&model=gpt-5.2"):
            window = (await api.get(f"{PATH}/context?format=openai{query}")).json
            ids.append(window["messages"][1]["tool_calls"][0]["id"])
        assert ids[0] == ids[1] != "call_1" == ids[2]


async def reported(api: Api, usage: dict[str, Any], **fields: Any) -> dict[str, Any]:
    response = await api.call("POST", f"{PATH}/usage", {"usage": usage, **fields})
    assert response.status == 200, response.body
    context: dict[str, Any] = response.json
    return context


@pytest.mark.sampled
@pytest.mark.parametrize(
    "usage",
    [
        {"input_tokens": 900},
        {"prompt_tokens": 900, "completion_tokens": 7, "prompt_tokens_details": {"cached": 9}},
        {"input_tokens": 100, "cache_creation_input_tokens": 300, "cache_read_input_tokens": 500},
        {"prompt_token_count": 900, "cached_content_token_count": 400},
        {"inputTokens": 900, "cachedInputTokens": 400},
        {"inputTokens": 100, "cacheReadInputTokens": 500, "cacheReadInputTokenCount": 500,
         "cacheWriteInputTokens": 300, "serverToolUsage": {}},
        {"prompt_tokens": 900, "cache_read_input_tokens": 500},
        {"input_tokens": 900, "server_tool_use": {"web_search_requests": 0}, "iterations": [{}]},
        {"prompt_eval_count": 900},
    ],
    ids=["responses", "openai", "anthropic", "gemini", "ai-sdk", "bedrock", "litellm", "one pass",
         "ollama"],
)  # fmt: skip
async def test_reports_of_a_provider_correct_the_size_of_later_windows(
    tmp_path: Path, usage: dict[str, Any]
) -> None:
    """The provider also counts tools, which no window has. One report alone changes nothing."""
    async with node_api(tmp_path) as api:
        await appended(api, "?create=true")
        used = (await api.get(f"{PATH}/context")).json["used_tokens"]
        assert (await reported(api, usage, used_tokens=used))["used_tokens"] == used
        assert (await reported(api, usage, used_tokens=used))["used_tokens"] == 900
        added = (await appended(api))["token_estimate"]
        window = (await api.get(f"{PATH}/context")).json
        assert (window["used_tokens"], window["token_budget"]) == (900 + added, 8_192)
    async with node_api(tmp_path) as api:
        assert (await api.get(f"{PATH}/context")).json["used_tokens"] == 900 + added


@pytest.mark.slow
async def test_w1_the_budget_holds_as_the_provider_counts(tmp_path: Path) -> None:
    """W1: tools of 500 tokens leave half as much room."""
    async with node_api(tmp_path) as api:
        await configured(api, token_budget=1_000)
        for _ in range(60):
            await appended(api)
            window = (await api.get(f"{PATH}/context")).json
            own = sum(message["token_count"] for message in window["messages"])
            await reported(api, {"input_tokens": own + 500}, used_tokens=window["used_tokens"])
        window = (await api.get(f"{PATH}/context")).json
        own = sum(message["token_count"] for message in window["messages"])
        assert window["used_tokens"] == own + 500 <= 1_000
        assert own > 200


SEARCH = {"type": "web_search_call", "id": "ws_1", "status": "completed"}
RAN_CODE = [
    {"type": "server_tool_use", "id": "srv_1", "name": "code_execution", "input": {}},
    {"type": "code_execution_tool_result", "tool_use_id": "srv_1", "content": {}},
]
STEP = {"type": "tool-find", "toolCallId": "c", "state": "output-available", "output": "found"}


async def test_summed_passes_calibrate_nothing(tmp_path: Path) -> None:
    """Each of these would evict messages if it were taken for the count of the window."""
    chat = [{"role": role, "content": "word " * 200} for role in ("user", "assistant") * 15]
    reports: list[tuple[dict[str, Any], list[dict[str, Any]]]] = [
        ({"input_tokens": 9_000, "server_tool_use": {"web_search_requests": 2}}, []),
        ({"input_tokens": 9_000, "iterations": [{"input_tokens": 4_500}] * 2}, []),
        ({"promptTokenCount": 9_000, "toolUsePromptTokenCount": 86}, []),
        ({"prompt_tokens": 9_000, "server_tool_use_details": {"tool_calls_executed": 1}}, []),
        ({"inputTokens": 9_000, "raw": {"server_tool_use": {"web_fetch_requests": 1}}}, []),
        ({"input_tokens": 9_000, "requests": 2}, []),
        ({"input_tokens": 40_000}, []),
        ({"input_tokens": 9_000}, [SEARCH]),
        ({"input_tokens": 9_000}, [{"role": "assistant", "content": RAN_CODE}]),
    ]
    async with node_api(tmp_path) as api:
        await api.call("POST", f"{PATH}/messages?create=true", {"messages": chat})
        for usage, answer in reports:
            question = {"role": "user", "content": "And now?"}
            await api.call("POST", f"{PATH}/messages", {"messages": [question, *answer]})
            before = (await api.get(PATH)).json
            assert 6_000 < before["used_tokens"] < 7_000
            assert [await reported(api, usage) for _ in range(2)] == [before, before], usage


async def test_the_total_of_an_agents_steps_calibrates_nothing_but_one_step_does(
    tmp_path: Path,
) -> None:
    messages = [
        {"role": "user", "content": "word " * 2_000},
        {"id": "a", "role": "assistant", "parts": [STEP]},
    ]
    async with node_api(tmp_path) as api:
        await api.call("POST", f"{PATH}/messages?create=true", {"messages": messages})
        used = (await api.get(PATH)).json["used_tokens"]
        for counted, expected in ((2 * used + 100, used), (used + 300, used + 300)):
            for _ in range(2):
                context = await reported(api, {"inputTokens": counted}, used_tokens=used)
            assert context["used_tokens"] == expected


async def test_a_report_that_says_nothing_new_writes_nothing(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await appended(api, "?create=true")
        before = (await api.get(PATH)).json
        assert await reported(api, {"input_tokens": before["used_tokens"] + 20}) == before


async def test_a_report_without_a_count_is_refused(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await appended(api, "?create=true")
        for usage in ({}, {"output_tokens": 3}, {"input_tokens": -1}, {"input_tokens": "9"}):
            response = await api.call("POST", f"{PATH}/usage", {"usage": usage})
            assert (response.status, response.error) == (400, "invalid_request")


async def converse(api: Api, factor: float, writer: str, **usage: Any) -> list[tuple[int, int]]:
    """Answer with a model that counts `factor` times the store's tokens. Returns `used_tokens` and
    the bill of each window."""
    sizes = []
    for _ in range(16):
        question = {"role": "user", "content": "word " * 100}
        body: dict[str, Any] = {"message": question, "window": {}}
        window = (await api.call("POST", f"{PATH}/messages", body)).json["window"]
        billed = round(factor * sum(each["token_count"] for each in window["messages"]))
        counts = {"prompt_tokens": billed, "model": writer, **usage}
        body = {"message": {"role": "assistant", "content": "word " * 100, "usage": counts}}
        assert (await api.call("POST", f"{PATH}/messages", body)).status == 201
        sizes.append((window["used_tokens"], billed))
    return sizes


@pytest.mark.sampled
@pytest.mark.parametrize("factor", [0.75, 1.25])
async def test_the_usage_of_appended_answers_calibrates(tmp_path: Path, factor: float) -> None:
    async with node_api(tmp_path) as api:
        await configured(api, model="our-own", token_budget=8_000)

        used, billed = (await converse(api, factor, "our-own"))[-1]

        assert used == pytest.approx(billed, rel=0.05)
        fitted = (await api.get(f"{PATH}/context?budget_tokens=1000")).json
        assert sum(each["token_count"] for each in fitted["messages"]) <= 1_000


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("model", "factor", "writer", "usage"),
    [
        ("our-own", 1.25, "gpt-5.2", {}),
        ("our-own", 1.25, "our-own", {"requests": 2}),
        ("our-own", 0.3, "our-own", {}),
        ("gpt-5.2", 0.75, "gpt-5.2-2025-12-11", {}),
    ],
    ids=["another model", "a sum", "a part of the window", "below an exact count"],
)
async def test_the_usage_of_another_request_calibrates_nothing(
    tmp_path: Path, model: str, factor: float, writer: str, usage: dict[str, Any]
) -> None:
    async with node_api(tmp_path) as api:
        await configured(api, model=model, token_budget=8_000)

        used, billed = (await converse(api, factor, writer, **usage))[-1]

        assert billed == round(factor * used)


async def test_the_default_budget_ends_below_a_price_step_and_an_own_one_stays(
    tmp_path: Path,
) -> None:
    async with node_api(tmp_path) as api:
        assert (await configured(api, model="gpt-5.6"))["token_budget"] == 266_560
        await configured(api, model="gpt-5.2", token_budget=500_000)
        asked = await api.call("POST", f"{PATH}/context", {"settings": {"model": "gpt-5.6"}})
        assert asked.json["token_budget"] == 500_000
