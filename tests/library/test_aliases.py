"""A model that answers under another name keeps its reasoning and its hosted searches."""

from typing import Any

import pytest

from context_windows import count, fit, model_profile
from context_windows.models.aliases import are_known_to_differ

QUESTION = {"role": "user", "content": "What is new?"}
# The first four pairs are from the recordings in pydantic-ai's repository.
SAME = """
    gpt-5.6 gpt-5.6-sol
    claude-sonnet-4-0 claude-sonnet-4-20250514
    deepseek-reasoner deepseek-v4-flash
    compound-beta groq/compound
    gpt-7 gpt-7-nova
    gpt-5-eastus2 gpt-5-2025-08-07
    claude-opus-4-6[1m] claude-opus-4-6
    support-bot gpt-5.2-2025-12-11
    gemini-flash-latest gemini-3.5-flash
    gemini-2.5-flash models/gemini-2.5-flash-preview-09-2025
    gemini-3-pro-preview gemini-3.1-pro-preview
    grok-4 grok-4-0709
    magistral-medium-latest magistral-medium-2509
    qwen3 Qwen/Qwen3-8B
"""
DIFFERENT = """
    gpt-5 gpt-5-mini
    gpt-5.6 gpt-5.6-luna
    gpt-5.6-sol gpt-5.6-terra
    gpt-4 gpt-4o
    o3 o4-mini
    claude-sonnet-4-0 claude-sonnet-4-5
    claude-opus-4-5 claude-sonnet-4-5
    gemini-pro-latest gemini-3.5-flash
    chat-latest claude-opus-5
    deepseek-reasoner gpt-5.2
"""


@pytest.mark.parametrize(
    ("pairs", "differ"), [(SAME, False), (DIFFERENT, True)], ids=["same", "not"]
)
def test_names_differ_only_if_that_is_known(pairs: str, differ: bool) -> None:
    for pair in pairs.strip().splitlines():
        one, other = map(model_profile, pair.split())
        assert are_known_to_differ(one, other) == are_known_to_differ(other, one) == differ, pair


@pytest.mark.parametrize("model", ["gpt-5.6", "support-bot", "gpt-5.2"])
def test_openai_gets_its_items_back(model: str) -> None:
    text = {"type": "output_text", "text": "Rain.", "annotations": []}
    output: list[Any] = [
        {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "c2VjcmV0"},
        {"type": "web_search_call", "id": "ws_1", "status": "completed"},
        {"type": "message", "id": "msg_1", "role": "assistant", "content": [text]},
    ]
    history = [
        QUESTION,
        [each | {"metadata": {"model": "gpt-5.6-sol"}} for each in output],
        QUESTION,
    ]
    window = fit(history, model=model, budget=9_000, format="openai-responses", warn=False)
    assert (window.messages[1:-1] == output) == (model != "gpt-5.2")


@pytest.mark.parametrize("model", ["claude-sonnet-4-0", "support-bot", "claude-opus-4-0"])
def test_claude_gets_its_thinking_back(model: str) -> None:
    thinking = {"type": "thinking", "thinking": "Hm.", "signature": "c2ln"}
    answer = {"type": "message", "role": "assistant", "model": "claude-sonnet-4-20250514"}
    history = [QUESTION, answer | {"content": [thinking, {"type": "text", "text": "Rain."}]}]
    window = fit([*history, QUESTION], model=model, budget=9_000, format="anthropic", warn=False)
    assert (thinking in window.messages[1]["content"]) == ("opus" not in model)


@pytest.mark.slow
def test_a_window_with_inserted_answers_counts_as_much_as_it_says() -> None:
    call = {"id": "a", "type": "function", "function": {"name": "look", "arguments": "{}"}}
    result = {"role": "tool", "tool_call_id": "a", "content": "Rain."}
    history = [QUESTION, {"role": "assistant", "tool_calls": [call]}, result] * 20
    window = fit(history, model="Qwen/Qwen3-8B", budget=3_000)
    assert len(window.messages) > len(history)
    assert count(window.messages, model="Qwen/Qwen3-8B") == window.used_tokens
