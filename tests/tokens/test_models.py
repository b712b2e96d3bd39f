"""Tokens as the models count them, in ten languages, Python and JSON.

`make bench NAME=tokens ARGS=--record` has counted the same texts with the original tokenizers.
"""

import json
import tomllib
from itertools import product
from pathlib import Path

import pytest

from context_windows.models.catalog import model_profile
from context_windows.tokens import count_parts, count_text
from context_windows.tokens.rates import INSERTED_ANSWER_TOKENS
from context_windows.tokens.vocabularies import ESTIMATES

HERE = Path(__file__).parent
TEXTS = tomllib.loads((HERE / "texts.toml").read_text("utf-8"))
REAL = json.loads((HERE / "real_counts.json").read_text("utf-8"))

EXACT = {
    "GPT": "gpt-5.2",
    "gpt-oss": "openai/gpt-oss-120b",
    "GPT-4": "gpt-4-turbo",
    "Gemini": "gemini-3-pro",
    "Mistral": "mistral-large-latest",
    "DeepSeek": "deepseek-chat",
    "Qwen 3": "qwen3-max",
    "Qwen 3.6": "qwen3.6-27b",
}
BY_TEXT = pytest.mark.parametrize("name", TEXTS)


@pytest.mark.sampled
@BY_TEXT
@pytest.mark.parametrize("family", EXACT)
def test_counts_equal_those_of_the_original_tokenizer(family: str, name: str) -> None:
    tokenizer = model_profile(EXACT[family]).tokenizer
    assert count_text(tokenizer, TEXTS[name]) == REAL[family][name]


@BY_TEXT
@pytest.mark.parametrize("tokenizer", ["claude-3-estimate", "claude-4.7-estimate"])
def test_estimates_for_claude_are_at_most_3_percent_below_its_public_tokenizer(
    tokenizer: str, name: str
) -> None:
    assert count_text(tokenizer, TEXTS[name]) >= 0.97 * REAL["Claude 2"][name]


@BY_TEXT
def test_the_estimate_for_other_models_is_at_most_3_percent_below_any_open_tokenizer(
    name: str,
) -> None:
    highest = max(REAL[family][name] for family in (*EXACT, "Llama 3"))
    assert count_text("other-estimate", TEXTS[name]) >= 0.97 * highest


def test_an_estimate_adds_its_surcharge_only_to_the_tokens_of_ascii() -> None:
    estimate = ESTIMATES["other-estimate"]
    assert estimate.of("abcd" * 100, 100) == 125
    assert estimate.of("аб" * 100, 100) == 100
    assert estimate.of("ab" * 100 + "вг" * 50, 100) == 113


@pytest.mark.parametrize("tokenizer", ESTIMATES)
def test_w1_an_estimate_of_two_lines_is_at_most_the_sum_of_theirs(tokenizer: str) -> None:
    for lines in product([f"{text.strip()}\n" for text in TEXTS.values()], repeat=2):
        separate = sum(count_text(tokenizer, line) for line in lines)
        assert count_text(tokenizer, "".join(lines)) <= separate


def test_the_markup_of_a_template_counts() -> None:
    """DeepSeek V4.1 prints 83 tokens for this call and its result. The result also pays for an
    answer that may have to be inserted after it."""
    arguments = {"x": "a", "y": "a", "z": "a"}
    call = {"type": "tool_call", "tool_call_id": "c", "name": "move", "input": arguments}
    result = {"type": "tool_result", "tool_call_id": "c", "output": "ok"}

    counts = [count_parts("deepseek", [part], "DeepSeek-V4.1-Flash") for part in (call, result)]

    assert 83 <= sum(4 + count for (count,) in counts) - INSERTED_ANSWER_TOKENS <= 90


@pytest.mark.parametrize(("model", "is_sent"), [("qwen3.8:27b", True), ("llama3.1:8b", False)])
def test_reasoning_counts_only_if_the_model_gets_it(model: str, is_sent: bool) -> None:
    parts = [{"type": "reasoning", "text": "Hm, hm."}, {"type": "text", "text": "Yes."}]
    assert (count_parts("o200k_base", parts, model)[0] > 0) is is_sent


RECONSTRUCTED = {
    "claude-opus-4-5": {"English": 129, "German": 228, "Python": 356, "JSON": 295},
    "claude-opus-4-7": {"English": 178, "German": 309, "Python": 459, "JSON": 395},
}
"""Claude's counts by ctok 1.3.0, which agrees with the bills."""


@pytest.mark.parametrize("model", RECONSTRUCTED)
def test_estimates_for_claude_are_near_its_counts(model: str) -> None:
    for name, real in RECONSTRUCTED[model].items():
        assert 0.96 <= count_text(model_profile(model).tokenizer, TEXTS[name]) / real <= 1.15


def test_claude_on_code_is_within_a_fifth_of_its_bill() -> None:
    """In `bench/tokens/sessions.py`, a step with one argument is billed 63 more than its texts."""
    call = {"type": "tool_use", "id": "toolu_01A", "name": "read", "input": {"path": "a.py"}}
    result = {"type": "tool_result", "tool_use_id": "toolu_01A", "content": TEXTS["Python"]}
    counted = 2 * 4 + sum(count_parts("claude-3-estimate", [call, result], "claude-opus-4-5"))
    assert 1 <= counted / (RECONSTRUCTED["claude-opus-4-5"]["Python"] + 3 + 63) <= 1.2
