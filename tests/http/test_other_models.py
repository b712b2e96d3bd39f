"""Aliases, what responses say about a model's name, and reads for another model."""

from pathlib import Path
from typing import Any

import pytest

from context_node.service.preparation import defaults_for
from context_node.state.shard.commands import Defaults
from context_windows import tokens
from support.api.http_api import Api
from support.nodes.in_process import node_api

PATH = "/v1/contexts/c"
QUESTIONS = [{"role": "user", "content": "A"}, {"role": "user", "content": "B"}]


async def configured(api: Api, **fields: Any) -> dict[str, Any]:
    response = await api.call("PUT", PATH, fields)
    assert response.status in (200, 201), response.body
    config: dict[str, Any] = response.json
    return config


async def append(api: Api, messages: list[dict[str, Any]], query: str = "") -> None:
    response = await api.call("POST", f"{PATH}/messages{query}", {"messages": messages})
    assert response.status == 201, response.body


async def window(api: Api, query: str = "") -> dict[str, Any]:
    found: dict[str, Any] = (await api.get(f"{PATH}/context?{query}")).json
    return found


def chat(turns: int, text: str) -> list[dict[str, Any]]:
    return [{"role": role, "content": text} for role in ("user", "assistant") * turns]


async def test_an_alias_gets_the_size_and_the_rules_of_its_family(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        unknown = await configured(api, model="chat-prod")
        assert (unknown["model_known"], unknown["token_budget"]) == (False, 8_192)
        assert "model_family" in unknown["warnings"][0]
        await append(api, QUESTIONS)
        assert len((await window(api, "format=openai"))["messages"]) == 1

        await configured(api, model="chat-prod", model_family="gpt-4o")
        again = await configured(api, model="chat-prod")
        assert (again["model"], again["model_family"]) == ("chat-prod", "gpt-4o")
        assert (again["model_known"], again["token_budget"]) == (True, 111_616)
        for query in ("", "&model=chat-prod"):
            read = await window(api, f"format=openai{query}")
            assert (read["messages"], read["model_known"]) == (QUESTIONS, True)
            assert "warnings" not in read

        assert "model_family" not in await configured(api, model="gpt-5.2")


async def test_appends_and_reads_name_a_family_too(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await append(api, QUESTIONS, "?create=true&model=a&model_family=gpt-4o")
        assert (await api.get(PATH)).json["token_budget"] == 111_616

        assert (await window(api, "format=openai&model=b"))["model_known"] is False
        read = await window(api, "format=openai&model=b&model_family=gemma3:27b")
        assert (len(read["messages"]), read["model_known"]) == (1, True)
        assert "OLLAMA_CONTEXT_LENGTH" in read["warnings"][0]


async def test_thinking_that_an_alias_wrote_goes_back_to_it(tmp_path: Path) -> None:
    thinking = {"type": "thinking", "thinking": "Hm.", "signature": "c2ln"}
    answer = {"role": "assistant", "content": [thinking, {"type": "text", "text": "B"}]}
    async with node_api(tmp_path) as api:
        await configured(api, model="chat", model_family="claude-opus-4-5")
        await append(api, [QUESTIONS[0], {**answer, "metadata": {"model": "chat"}}, QUESTIONS[1]])
        assert thinking in (await window(api, "format=anthropic"))["messages"][1]["content"]


async def test_a_family_needs_a_model(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        response = await api.call("PUT", PATH, {"model_family": "gpt-4o"})
        assert (response.status, response.error) == (400, "invalid_request")


def test_an_unknown_model_does_not_inherit_the_budget_of_the_default_model() -> None:
    cluster = defaults_for("gpt-5.2", Defaults())
    assert defaults_for("chat-prod", cluster).token_budget == 8_192


async def test_an_own_budget_above_the_models_size_holds_with_a_warning(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await configured(api, model="gpt-4", token_budget=20_000)
        await append(api, chat(30, "word " * 200))
        read = await window(api, "format=openai&model=gpt-4")
        assert len(read["messages"]) == 60
        assert "8,192" in read["warnings"][0]


@pytest.mark.sampled
@pytest.mark.parametrize("query", ["format=openai", "format=parts", "explain=true"])
async def test_a_read_for_a_smaller_model_is_fitted_by_that_models_counts(
    tmp_path: Path, query: str
) -> None:
    """The window has 5,000 tokens for GPT-4o, and twice as many for GPT-4, which takes 6,144."""
    text = "Καλημέρα, πόσο κοστίζει η αλλαγή και των δύο εισιτηρίων; " * 4
    async with node_api(tmp_path) as api:
        await configured(api, model="gpt-4o", policy={"strategy": "last_n"})
        await append(api, chat(28, text))
        whole = await window(api, query)
        assert whole["used_tokens"] < 6_144

        fitted = await window(api, f"{query}&model=gpt-4")

        size = len(fitted["messages"]) * (4 + tokens.count_text("cl100k_base", text))
        assert 3_000 < size == fitted["used_tokens"] <= fitted["token_budget"] == 6_144
        assert (fitted["tokenizer"], fitted["over_budget"]) == ("cl100k_base", False)
        assert await window(api, query) == whole
        assert (await window(api, f"{query}&model=gpt-4-32k"))["messages"] == whole["messages"]


async def test_a_fitted_window_grows_at_its_end(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await configured(api, model="gpt-4o")
        await append(api, chat(17, "word " * 200))
        before = (await window(api, "model=gpt-4"))["messages"]
        await append(api, QUESTIONS)
        assert (await window(api, "model=gpt-4"))["messages"][:-2] == before
        assert len(before) < 34


async def test_a_window_that_cannot_be_fitted_is_flagged(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        await configured(api, model="gpt-4o")
        await append(api, [{"role": "system", "content": "word " * 7_000}, QUESTIONS[0]])
        assert (await window(api, "format=openai&model=gpt-4"))["over_budget"] is True


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("model", "stale", "breakpoints"),
    [
        ("claude-opus-5-5", [2], "anthropic"),
        ("claude-opus-5", None, "anthropic"),
        ("gpt-5.2", None, None),
    ],
)
async def test_an_explanation_names_the_thinking_that_its_model_would_reject(
    model: str, stale: list[int] | None, breakpoints: str | None, tmp_path: Path
) -> None:
    turn = [QUESTIONS[0], {"role": "assistant", "content": "Yes."}]
    async with node_api(tmp_path) as api:
        await configured(api, model=model)
        await append(api, turn)
        assert "stale_thinking" not in await window(api, "explain=true")
        await configured(api, instructions="Be brief.")
        await append(api, turn)
        read = await window(api, "explain=true")
        assert (read.get("stale_thinking"), read.get("cache_breakpoints")) == (stale, breakpoints)
