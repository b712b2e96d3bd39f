"""Passages fit all limits before the model is called, and stay for the whole answer. What the model
never reads takes none of its thinking."""

import base64
from pathlib import Path
from typing import Any

import pytest

from support.api.turn_calls import MODEL, Talk
from support.nodes.in_process import served
from support.turns.outputs import Anthropic, Json, ModelCall

READ: Json = {"window": {"format": "openai"}}
LARGE: Json = {"token_budget": 100_000}


def nested(depth: int) -> Json:
    return {"in": nested(depth - 1)} if depth else {}


@pytest.mark.parametrize(
    ("count", "metadata", "fitting"),
    [(300, None, 192), (20, {"page": "word " * 20_000}, 2), (1, nested(60), 1)],
    ids=["many", "large", "deep"],
)
async def test_an_answer_can_begin_with_all_its_sources(
    tmp_path: Path, count: int, metadata: Json | None, fitting: int
) -> None:
    passages = [{"text": "A fact.", "title": "Page", "metadata": metadata}] * count
    async with served(tmp_path) as one:
        await (talk := Talk(one)).ask("A", passages=True, settings=LARGE)
        told = await talk.write("A", passages=[*passages, {"text": "No source."}], **READ)
        parts = [*told["sources"], {"type": "text", "text": "Fine."}]

        ended = await talk.write("A", [{"role": "assistant", "parts": parts}])

    assert ended["state"] == "completed"
    assert len(told["sources"]) == str(told["window"]).count("A fact.") == fitting
    assert "No source." in str(told["window"])


async def test_base64_in_a_passage_stays_as_it_is(tmp_path: Path) -> None:
    image = "data:image/png;base64," + base64.b64encode(bytes(range(256)) * 200).decode()
    async with served(tmp_path) as one:
        await (talk := Talk(one)).ask("A", passages=True)

        told = await talk.write(
            "A", passages=[{"text": "A", "url": "/a", "metadata": {"i": image}}]
        )

    assert told["sources"][0]["providerMetadata"] == {"app": {"i": image}}


async def test_w10_passages_return_after_an_edit_has_made_a_branch(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await (talk := Talk(one)).ask("A", passages=True)
        await talk.ask("B")
        await talk.write("A", passages=[{"text": "A fact."}])
        await talk.ask("C", replaces="B")
        await talk.write("A", MODEL.calls("", ["a"]))

        told = await talk.write("A", MODEL.results({"a": "Paid"}), **READ)

    assert str(told["window"]["messages"]).count("A fact.") == 1


@pytest.mark.sampled
@pytest.mark.parametrize("arrives", ["before the passages", "while it thinks", "during a tool"])
@pytest.mark.parametrize("then", ["waits", "is saved past", "is stopped", "is rejected"])
async def test_a_question_that_waits_takes_no_thinking_from_claude(
    tmp_path: Path, arrives: str, then: str
) -> None:
    claude, settings = Anthropic("answer"), {"model": "claude-opus-5-5"}
    read: Any = {"window": {"format": "anthropic"}, "steer": False}

    async def interrupt(step: int, moment: str) -> None:
        if (step, moment) == (0, arrives):
            for name in "BC":
                await talk.ask(name, name="Cy")
        elif (step, moment, then) == (2, "while it thinks", "is stopped"):
            await talk.call("POST", "/stop", turn="B")
        elif (step, moment, then) == (2, "during a tool", "is rejected"):
            await talk.withdraw("B")

    async with served(tmp_path) as one:
        await one.ask("PUT", "/contexts/chat", {**settings, "metadata": {"user": "ann"}})
        await (talk := Talk(one)).talk("Before", "Fine.", name="Cy")
        await talk.ask("A", name="Di", window=read["window"])
        if arrives == "before the passages":
            await interrupt(0, arrives)
            await talk.write("A", passages=[{"text": "A fact."}], **read)
        for step in range(4):
            await interrupt(step, "while it thinks")
            (message,) = claude.tool_step("So.", [ModelCall(f"c{step}")])
            if then == "is saved past":
                saved = message | {"content": message["content"][:2]}
                await talk.write("A", [saved], open=True, steer=False)
            await talk.write("A", [message], steer=False)
            await interrupt(step, "during a tool")

            told = await talk.write("A", claude.results({f"c{step}": "Paid"}), **read)

            assert str(told["window"]["messages"]).count("Let me see.") == step + 1
