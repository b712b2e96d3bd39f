"""A host that refuses large windows in words that no list has."""

import asyncio
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

import pytest

from context_node.service.answers.refusals import refusals
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.state.shard.learned_limits import LEARNED_MS
from support.api.turn_calls import MODEL, Talk
from support.backups.moves import previous_level
from support.nodes.in_process import served

pytestmark = pytest.mark.slow

BUDGET = 400_000
WINDOW = {"format": "openai"}
UNKNOWN = {"status": 400, "body": "Diese Anfrage können wir nicht annehmen."}


@dataclass
class App:
    """Answers questions through a host with a `limit`, and keeps the windows that it has sent."""

    talk: Talk
    limit: int = 10_000
    may_ask_again: bool = True
    refusal: dict[str, Any] = field(default_factory=lambda: UNKNOWN)
    windows: list[Any] = field(default_factory=list)
    count: int = 0

    async def fill(self, tokens: int) -> None:
        await self.talk.call("PUT", "", token_budget=BUDGET, metadata={"user": "ann"})
        for _ in range(tokens // 1_000):
            await self.talk.append(
                *[{"role": role, "content": "word " * 500} for role in ("user", "assistant")]
            )

    async def answer(self, words: int = 1, retries: bool = False) -> Any:
        """Return the response to the turn's last write."""
        self.count += not retries
        token = f"t{len(self.windows)}"
        text = f"q{self.count} " + "word " * words
        told = await self.talk.ask(text, token=token, window=WINDOW)
        while True:
            self.windows.append(told["window"])
            if told["window"]["used_tokens"] <= self.limit:
                return await self.talk.write(token, MODEL.answer("Fine."))
            if self.may_ask_again:
                told = await self.talk.write(token, refusal=self.refusal, window=WINDOW)
            if "ask_again" not in told:
                return await self.talk.write(token, ending="failed", refusal=self.refusal)

    async def failures(self, count: int, words: int = 1, retries: bool = False) -> int:
        """Ask so many questions, or with `retries` repeat a failed one. Returns how many failed."""
        states = ["completed"]
        for _ in range(count):
            told = await self.answer(words, retries and states[-1] == "failed")
            states.append(told["state"])
        assert states[-1] == "completed"
        return states.count("failed")

    async def budget(self) -> int:
        return int((await self.talk.call("GET", ""))["token_budget"])


@pytest.mark.full
@pytest.mark.parametrize("seed", range(24))
async def test_a_hidden_limit_costs_a_chat_at_most_three_answers(tmp_path: Path, seed: int) -> None:
    dice = Random(seed)
    may_ask_again, retries = bool(seed % 2), bool(seed % 4 // 2)
    tokens = [7_000, 9_000, 12_000, 30_000, 120_000, 9_000][seed // 4]
    words = dice.choice([150, 300, 500] if seed < 20 else [1_500, 2_500])
    async with served(tmp_path) as one:
        app = App(Talk(one), may_ask_again=may_ask_again)
        await app.fill(tokens)

        failures = await app.failures(25, words, retries)

        assert 1 <= failures <= (2 if may_ask_again else 3)
        assert 1_500 <= await app.budget() <= app.limit
        assert not (await app.talk.call("GET", "/messages")).get("hidden")


async def test_after_its_hour_a_limit_that_has_helped_costs_no_answer(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        app = App(Talk(one))
        await app.fill(12_000)
        await app.failures(3)
        budget = await app.budget()
        one.clock.now_ms += LEARNED_MS

        failures = await app.failures(1)

        assert [window["token_budget"] for window in app.windows[-2:]] == [BUDGET, budget]
        assert (failures, await app.budget()) == (0, budget)


@pytest.mark.parametrize("may_ask_again", [True, False])
async def test_a_lower_budget_that_has_not_helped_is_taken_back(
    tmp_path: Path, may_ask_again: bool
) -> None:
    async with served(tmp_path) as one:
        app = App(Talk(one), limit=0, may_ask_again=may_ask_again)
        await app.fill(12_000)
        told = [await app.answer() for _ in range(6)]
        app.limit = BUDGET

        await app.failures(2)

        assert min(window["token_budget"] for window in app.windows) < 6_000
        assert 0 in [response.get("token_budget") for response in told]
        assert [window["token_budget"] for window in app.windows[-2:]] == [BUDGET] * 2
        assert str(app.windows[-1]["messages"]).count("word") == 12_008


async def test_an_outage_during_the_trial_leaves_the_budget_as_it_was(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        app = App(Talk(one))
        await app.fill(12_000)
        await app.answer()
        await app.talk.ask("next", window=WINDOW)
        for _ in range(2):
            told = await app.talk.write("next", refusal=UNKNOWN, window=WINDOW)

        await app.talk.write("next", ending="failed", refusal={"status": 503, "body": "Busy."})

        assert told["token_budget"] < app.limit
        assert await app.budget() == BUDGET


async def test_one_error_in_unknown_words_changes_no_window(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        app = App(Talk(one))
        await app.fill(12_000)

        told = await app.answer()

        assert (told["state"], len(app.windows), await app.budget()) == ("failed", 1, BUDGET)


@pytest.mark.parametrize("fault", ["delay", "error"])
async def test_a_remedy_that_cannot_be_computed_fails_its_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    async def read(*_: Any) -> None:
        if fault == "error":
            raise OSError("The disk has failed.")
        await asyncio.Event().wait()

    async with served(tmp_path) as one:
        app = App(Talk(one))
        await app.fill(12_000)
        monkeypatch.setattr(StoredAnswers, "within", read)
        monkeypatch.setattr(refusals, "READ_S", 0.05)

        told = [await app.answer() for _ in range(2)]

        assert ([response["state"] for response in told], len(app.windows)) == (["failed"] * 2, 2)


async def test_no_budget_is_guessed_before_the_upgrade_is_finalized(tmp_path: Path) -> None:
    with previous_level():
        async with served(tmp_path) as one:
            app = App(Talk(one))
            await app.fill(12_000)
            for _ in range(3):
                await app.answer()
            unknown_budget = await app.budget()
            app.refusal = {"status": 400, "body": "Input is too long."}

            failures = await app.failures(1)

            assert (unknown_budget, failures) == (BUDGET, 0)
            learned = one.node.node.shards.replica_for("chat").context("chat").meta.config.learned
            assert [limit.kind for limit in learned] == ["limit"]
