"""Without a budget, a window for Ollama fits its default context. Any chosen budget wins."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from context_windows import BudgetTooSmallError, fit, model_profile
from contextstore import InvalidRequest, Store
from support.nodes.processes import running_node

pytestmark = pytest.mark.filterwarnings("ignore:.*(Ollama|guess|not known)")

MODEL, BUDGET = "llama3.1:8b", 3_072
CHAT = [
    {"role": role, "content": f"Turn {turn}. " + "word " * 500}
    for turn in range(6)
    for role in ("assistant", "user")
][1:]
LONG_RULES = "Be kind. " * 1_500


@pytest.mark.parametrize(
    "model", [MODEL, "phi4:latest", "ours:latest", "ollama_chat/qwen3", "hf.co/a/Qwen3-8B-GGUF"]
)
def test_a_name_of_ollama_gets_the_budget_of_its_default_context(model: str):
    window = fit(CHAT[:1], model=model)
    assert window.token_budget == BUDGET
    assert any("OLLAMA_CONTEXT_LENGTH" in each for each in window.warnings)


@pytest.mark.parametrize(
    "model",
    [
        "meta-llama/llama-3.3-70b-instruct:free",
        "us.meta.llama3-1-8b-instruct-v1:0",
        "meta-llama/Llama-3.1-8B-Instruct",
        "gpt-oss:120b-cloud",
        "ollama/glm-4.6:cloud",
        "ollama_cloud/gpt-oss:120b",
    ],
)
def test_a_name_that_only_looks_alike_keeps_the_budget_of_its_model(model: str):
    assert fit(CHAT[:1], model=model).token_budget == model_profile(model).budget_tokens > 20_000


def test_a_budget_or_a_profile_of_the_caller_wins_in_the_library():
    longer = replace(model_profile("qwen3:8b"), context_tokens=131_072)
    assert fit(CHAT[:1], model=MODEL, budget=24_000).token_budget == 24_000
    assert fit(CHAT[:1], model="qwen3:8b", model_profile=longer).token_budget > 100_000


@pytest.mark.sampled
@pytest.mark.parametrize(
    "names", [{"model": MODEL}, {"model": "ours:latest", "model_family": "google/gemma-3-27b-it"}]
)
def test_w14_the_store_and_the_library_fit_ollamas_default(store: Store, names: dict[str, Any]):
    chat = store.context(uuid4().hex, **names)
    for message in CHAT:
        chat.append(message)

    stored, own = chat.window("openai"), fit(CHAT, **names)

    assert stored.messages == own.messages
    assert stored.used_tokens <= stored.token_budget == BUDGET
    assert stored.body["warnings"] == [*own.warnings]


@pytest.mark.slow
@pytest.mark.parametrize("budget", [None, 24_000])
def test_a_read_for_ollama_fits_its_default_unless_the_app_has_a_budget(
    store: Store, budget: int | None
):
    chat = store.context(uuid4().hex, model="gpt-4o", budget=budget)
    chat.append(CHAT)

    assert (chat.window("openai", model=MODEL).used_tokens <= BUDGET) == (budget is None)
    assert chat.window("openai", model=MODEL, budget=20_000).messages == CHAT
    assert chat.window("openai").messages == CHAT


@pytest.mark.slow
def test_the_budget_of_a_context_or_a_policy_wins(store: Store):
    name = f"large-{uuid4().hex}"
    store.request("PUT", f"/v1/policies/{name}", {"strategy": "auto", "token_budget": 24_000})
    for settings in {"budget": 24_000}, {"policy": name}:
        chat = store.context(uuid4().hex, model=MODEL, **settings)
        chat.append(CHAT)
        window = chat.window("openai")
        assert (window.messages, window.token_budget) == (CHAT, 24_000)
        assert "warnings" not in window.body


@pytest.mark.slow
@pytest.mark.full
def test_the_default_of_an_operator_wins(tmp_path: Path):
    with running_node(tmp_path, "--default-token-budget", "9000") as node, Store(node.url) as store:
        named, unnamed = store.context("named", model=MODEL), store.context("unnamed")
        named.append(CHAT)
        unnamed.append(CHAT)
        for window in named.window("openai"), unnamed.window("openai", model=MODEL):
            assert (window.messages, window.token_budget) == (CHAT, 9_000)


@pytest.mark.slow
def test_instructions_above_the_guess_get_an_error_with_its_remedy(store: Store):
    with pytest.raises(BudgetTooSmallError, match="OLLAMA_CONTEXT_LENGTH, and set the budget"):
        fit(CHAT, model=MODEL, instructions=LONG_RULES)
    with pytest.raises(InvalidRequest, match="OLLAMA_CONTEXT_LENGTH, and set the budget"):
        store.context(uuid4().hex, model=MODEL, instructions=LONG_RULES).step("openai", CHAT[0])
