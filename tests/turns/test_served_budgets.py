"""A self-hosted model's responses lower or raise a budget that nobody has chosen."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from contextstore import Store
from support.api.turn_calls import Talk
from support.backups.moves import after_restore, previous_level
from support.nodes.in_process import Served, served
from support.nodes.processes import running_node

pytestmark = pytest.mark.slow

ALLERGY = {"role": "user", "content": "I am allergic to nuts.", "pinned": True}
OLLAMA = {"system_fingerprint": "fp_ollama"}


@dataclass
class Server:
    """Counts `ratio` tokens for a word, and drops the oldest messages above its `limit`."""

    talk: Talk
    limit: int = 4_096
    marks: dict[str, Any] = field(default_factory=lambda: OLLAMA)
    ratio: float = 1.0
    losses: int = 0
    """How many requests have lost the pinned message."""
    count: int = 0

    async def begin(self, **settings: Any) -> None:
        await self.talk.call("PUT", "", metadata={"user": "ann"}, **settings)
        await self.talk.append(ALLERGY, {"role": "assistant", "content": "Noted."})

    async def answer(self, count: int, words: int = 300) -> int:
        """Answer so many questions. Returns the budget afterwards."""
        for _ in range(count):
            self.count += 1
            token = f"q{self.count}"
            told = await self.talk.ask(f"{token} " + "word " * words, window={"format": "openai"})
            messages = told["window"]["messages"]
            while (tokens := self._tokens(messages)) > self.limit:
                messages = messages[1:]
            self.losses += "allergic" not in str(messages)
            usage = {"prompt_tokens": tokens, "completion_tokens": 2, **self.marks}
            await self.talk.write(
                token, [{"role": "assistant", "content": "Fine.", "usage": usage}]
            )
        return int((await self.talk.call("GET", ""))["token_budget"])

    def _tokens(self, messages: list[Any]) -> int:
        return int(
            self.ratio * sum(len(str(message["content"]).split()) + 4 for message in messages)
        )


@pytest.mark.parametrize(
    "names", [{"model": "llama3.2"}, {"model": "qwen3"}, {"model": "ours"}, {}]
)
async def test_ollama_loses_no_pin_whatever_the_models_name(tmp_path: Path, names: Any) -> None:
    async with served(tmp_path) as one:
        server = Server(Talk(one))
        await server.begin(**names)

        budget = await server.answer(20)

        assert (budget, server.losses) == (3_072, 0)


@pytest.mark.parametrize(
    ("model", "limit", "marks", "budget"),
    [
        ("llama3.2", 4_096, {}, 3_072),
        ("qwen3", 4_096, {}, 3_072),
        ("qwen3", 8_192, {}, pytest.approx(6_100, abs=100)),
        ("qwen3:8b", 2_048, OLLAMA, 1_536),
    ],
)
async def test_a_count_that_has_stopped_growing_lowers_the_budget(
    tmp_path: Path, model: str, limit: int, marks: Any, budget: Any
) -> None:
    async with served(tmp_path) as one:
        server = Server(Talk(one), limit, marks)
        await server.begin(model=model)

        assert await server.answer(35) == budget
        assert 1 <= server.losses <= 2


@pytest.mark.parametrize("ratio", [0.5, 0.8, 1.3])
async def test_a_server_that_counts_in_another_way_keeps_its_budget(
    tmp_path: Path, ratio: float
) -> None:
    async with served(tmp_path) as one:
        server = Server(Talk(one), limit=100_000, marks={}, ratio=ratio)
        await server.begin(model="llama-3.3-70b-versatile")

        assert await server.answer(25, words=500) == 96_000


async def test_a_large_request_that_ollama_has_taken_raises_the_budget(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        server = Server(Talk(one), limit=32_768)
        await server.begin(model="llama3.2")

        budgets = [await server.answer(1, words) for words in (14_000, 10)]

        assert budgets == [12_288] * 2


async def test_long_instructions_keep_room_for_messages(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        server = Server(Talk(one), limit=32_768)
        await server.begin(model="qwen3", instructions="word " * 5_000)

        assert await server.answer(1, words=1) > 6_000


async def test_another_server_lifts_the_guess_of_a_name_with_a_tag(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        server = Server(Talk(one), 100_000, {"system_fingerprint": "b6123-79c1160b"})
        await server.begin(model="llama3.1:8b")

        assert await server.answer(1) == 32_000


@pytest.mark.parametrize(
    "settings",
    [
        {"model": "llama3.2", "token_budget": 24_000},
        {"model": "llama3.2", "policy": {"ref": "wide"}},
    ],
)
async def test_a_chosen_budget_stays(tmp_path: Path, settings: Any) -> None:
    async with served(tmp_path) as one:
        await one.ask("PUT", "/policies/wide", {"strategy": "auto", "token_budget": 24_000})
        server = Server(Talk(one))
        await server.begin(**settings)

        assert await server.answer(3) == 24_000


async def test_a_budget_that_is_chosen_later_wins_and_another_model_has_its_own(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        server = Server(talk := Talk(one))
        await server.begin(model="llama3.2")
        await server.answer(1)
        warnings = (await talk.call("GET", "/context"))["warnings"]

        other = await talk.call("PUT", "", model="gpt-4o")
        back = await talk.call("PUT", "", model="llama3.2")
        await talk.call("PUT", "", token_budget=9_000)

        assert any("OLLAMA_CONTEXT_LENGTH" in warning for warning in warnings)
        assert (other["token_budget"], back["token_budget"]) == (111_616, 3_072)
        assert await server.answer(1) == 9_000


def test_the_operators_default_takes_the_place_of_the_guess(tmp_path: Path) -> None:
    with (
        running_node(tmp_path, "--default-token-budget", "20000") as node,
        Store(node.url) as store,
    ):
        chat = store.context("chat", model="llama3.2")
        choice = {"message": {"role": "assistant", "content": "Hi."}, "finish_reason": "stop"}

        chat.append({"role": "user", "content": "Hello"}, {"choices": [choice], **OLLAMA})

        assert chat.info().token_budget == 20_000


async def test_a_learned_budget_survives_a_backup(tmp_path: Path) -> None:
    async def learn(one: Served) -> None:
        server = Server(Talk(one))
        await server.begin(model="llama3.2")
        await server.answer(1)

    async with after_restore(tmp_path, learn) as one:
        assert (await Talk(one).call("PUT", "", model="llama3.2"))["token_budget"] == 3_072


async def test_ollamas_cloud_keeps_its_budget(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        server = Server(Talk(one), limit=131_072)
        await server.begin(model="gpt-oss:120b-cloud")

        assert await server.answer(1) > 90_000


async def test_nothing_is_learned_before_the_upgrade_is_finalized(tmp_path: Path) -> None:
    with previous_level():
        async with served(tmp_path) as one:
            server = Server(Talk(one))
            await server.begin(model="llama3.2")

            assert await server.answer(1) == 96_000
