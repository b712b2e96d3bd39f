"""The usage of responses, and its sums by model."""

from pathlib import Path
from typing import Any

import pytest

from context_node.state.api.usage import MODELS_MAX, Sums, add_usage
from context_windows.formats.reading.usage import TokenUsage, read_usage
from contextstore.core.messages import extract_messages
from support.nodes.in_process import node_api

PATH = "/v1/contexts/c1"

# Each has 100 tokens in, 60 of them from the cache, and 30 out, 20 of them for reasoning.
OPENAI = {
    "prompt_tokens": 100,
    "completion_tokens": 30,
    "prompt_tokens_details": {"cached_tokens": 60},
    "completion_tokens_details": {"reasoning_tokens": 20},
}
RESPONSES = {
    "input_tokens": 100,
    "output_tokens": 30,
    "input_tokens_details": {"cached_tokens": 60},
    "output_tokens_details": {"reasoning_tokens": 20},
}
CLAUDE = {
    "input_tokens": 40,
    "cache_read_input_tokens": 60,
    "output_tokens": 30,
    "output_tokens_details": {"thinking_tokens": 20},
}
GEMINI = {
    "promptTokenCount": 90,
    "toolUsePromptTokenCount": 10,
    "cachedContentTokenCount": 60,
    "candidatesTokenCount": 10,
    "thoughtsTokenCount": 20,
}
XAI = {**OPENAI, "completion_tokens": 10, "total_tokens": 130}
COMPACTED = {
    **CLAUDE,
    "input_tokens": 5,
    "output_tokens": 25,
    "iterations": [
        {"type": "compaction", "input_tokens": 35, "output_tokens": 5},
        {"type": "message", "input_tokens": 5, "output_tokens": 25},
    ],
}
AI_SDK = {
    "inputTokens": 100,
    "inputTokenDetails": {"noCacheTokens": 40, "cacheReadTokens": 60},
    "outputTokens": 30,
    "outputTokenDetails": {"textTokens": 10, "reasoningTokens": 20},
}
LANGCHAIN = {
    "input_tokens": 100,
    "output_tokens": 30,
    "input_token_details": {"cache_read": 60},
    "output_token_details": {"reasoning": 20},
}
COUNTS = {
    "input_tokens": 100,
    "output_tokens": 30,
    "cache_read_tokens": 60,
    "cache_write_tokens": 0,
    "reasoning_tokens": 20,
}


@pytest.mark.parametrize(
    "usage", [OPENAI, RESPONSES, CLAUDE, GEMINI, XAI, COMPACTED, AI_SDK, LANGCHAIN, COUNTS]
)
def test_counts_mean_the_same_for_all_providers(usage: dict[str, Any]) -> None:
    assert read_usage(usage) == tuple(COUNTS.values())


def test_models_beyond_the_limit_are_summed_together_and_can_be_taken_back() -> None:
    sums: Sums = ()
    for number in range(MODELS_MAX + 5):
        sums = add_usage(sums, TokenUsage(f"m{number}", 1))

    assert (len(sums), sums[-1]) == (MODELS_MAX + 1, TokenUsage("other", 5))
    for model in ("m0", "new"):
        assert add_usage(add_usage(sums, TokenUsage(model, 7)), TokenUsage(model, 7), -1) == sums


async def test_a_context_sums_whole_responses_by_model(tmp_path: Path) -> None:
    said = {"role": "assistant", "content": "Yes."}
    item = {**said, "type": "message", "id": "i", "status": "completed"}
    blocks = {"role": "assistant", "content": [{"type": "text", "text": "Yes."}]}
    claude = {**blocks, "type": "message", "model": "b", "stop_reason": "end_turn", "usage": CLAUDE}
    content = {"role": "model", "parts": [{"text": "Yes."}]}
    chain = {"content": "Yes.", "usage_metadata": LANGCHAIN, "response_metadata": {"model": "d"}}
    responses = [
        {"model": "a", "choices": [{"message": said}], "usage": OPENAI},
        {"model": "a", "object": "response", "output": [item], "usage": RESPONSES},
        claude,
        {"modelVersion": "c", "candidates": [{"content": content}], "usageMetadata": GEMINI},
        {"type": "ai", "data": chain},
        {
            "stopReason": "end_turn",
            "output": {"message": {"role": "assistant", "content": [{"text": "Yes."}]}},
            "usage": {"inputTokens": 4, "cacheWriteInputTokens": 6, "outputTokens": 3},
        },
        {**said, "usage": {"characters": 4}},
    ]
    async with node_api(tmp_path) as api:
        await api.call("PUT", PATH, {"model": "nova-pro"})
        body = {"messages": extract_messages(responses)}
        for _ in range(2):
            await api.call("POST", f"{PATH}/messages", body, {"Idempotency-Key": "k"})

        usage = (await api.get(PATH)).json["usage"]
        bedrock = {"input_tokens": 10, "output_tokens": 3, "cache_write_tokens": 6}
        assert usage == {
            "a": {name: 2 * count for name, count in COUNTS.items()},
            **dict.fromkeys("bcd", COUNTS),
            "nova-pro": dict.fromkeys(COUNTS, 0) | bedrock,
        }
        page = (await api.get(f"{PATH}/messages")).json["messages"]
        assert page[0]["usage"] == {"model": "a", **COUNTS}
        assert "usage" not in page[-1]
        for format in ("openai", "openai-responses", "gemini", "bedrock"):
            for read in ("messages", "context"):
                text = str((await api.get(f"{PATH}/{read}?format={format}")).json)
                assert "'usage'" not in text
        assert (await api.get(f"{PATH}/messages?format=anthropic")).json["messages"][2] == claude

        await api.call("POST", "/v1/contexts/copy/messages?create=true", {"messages": page})
        assert (await api.get("/v1/contexts/copy")).json["usage"] == usage
        fork = (await api.call("POST", f"{PATH}/fork", {})).json
        assert fork["usage"] == {}
        for wrong in ("many", {"input_tokens": 10**12}):
            refused = await api.call(
                "POST", f"{PATH}/messages", {"message": said | {"usage": wrong}}
            )
            assert (refused.status, refused.json["details"]["field"]) == (400, "message.usage")


async def test_a_growing_message_counts_once_with_its_last_usage(tmp_path: Path) -> None:
    def form(text: str, tokens: int | None, is_open: bool = True) -> dict[str, Any]:
        usage = {"usage": {"model": "a", "output_tokens": tokens}} if tokens else {}
        said = {"id": "m", "role": "assistant", "content": text, "open": is_open}
        return {"message": said | usage}

    async def output_tokens(api: Any) -> tuple[int, int]:
        message = (await api.get(f"{PATH}/messages/by-id/m")).json
        usage = (await api.get(PATH)).json["usage"]
        return message["usage"]["output_tokens"], usage["a"]["output_tokens"]

    async with node_api(tmp_path) as api:
        for body in (form("A", None), form("A", 1), form("A b", 2), form("A", 1)):
            await api.call("POST", f"{PATH}/messages?create=true", body)
        assert await output_tokens(api) == (2, 2)
    async with node_api(tmp_path) as api:
        assert (await api.call("POST", f"{PATH}/messages", form("A b c", None))).status == 201
        assert await output_tokens(api) == (2, 2)
        for body in (form("A b c d", 4, False), form("A b c d", None, False)):
            assert (await api.call("POST", f"{PATH}/messages", body)).status == 201
        await api.call("POST", f"{PATH}/messages", {"message": {"role": "user", "content": "Hi"}})
        assert await output_tokens(api) == (4, 4)
