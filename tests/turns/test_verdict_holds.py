"""No model reads an answer while its writer judges it, or goes on after its withdrawal."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from context_node.service.answers.shared.verdict_holds import VERDICT_S, VerdictHold
from context_node.state.shard.turns import Question, Turn
from support.api.turn_calls import MODEL, Talk
from support.nodes.in_process import served
from support.turns.outputs import Json

READ: Json = {"window": {"format": "openai"}}
WITHDRAW: Json = {"ending": "failed", "error": "No.", "withdraw": "answer", "withdraw_seq": 2}


@asynccontextmanager
async def talking(tmp_path: Path) -> AsyncIterator[Talk]:
    async with served(tmp_path) as node:
        yield Talk(node)


async def held_question(talk: Talk) -> asyncio.Task[Json]:
    """Ask B, and return its request once the node holds it back."""
    asking = asyncio.create_task(talk.ask("B", **READ))
    live = talk.one.node.service.answers.contexts[talk.id]
    async with asyncio.timeout(2):
        while not live._waiters:
            assert not asking.done(), asking.result()
            await talk.window()
    return asking


@pytest.mark.parametrize("is_waiting", [True, False], ids=["waiting", "new"])
@pytest.mark.parametrize("verdict", [WITHDRAW, {"verdict": "passed"}], ids=["withdrawn", "passed"])
async def test_the_next_window_waits_for_the_verdict(
    tmp_path: Path, is_waiting: bool, verdict: Json
) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask("A")
        if is_waiting:
            await talk.ask("B")
        await talk.write("A", MODEL.answer("Rude."), verdict="pending")
        asking = await held_question(talk)

        await talk.write("A", **verdict)

        begun = await asyncio.wait_for(asking, VERDICT_S - 1)
        assert ("Rude." in str(begun["window"])) == (verdict is not WITHDRAW)
        assert (await talk.write("B", MODEL.answer("Fine.")))["state"] == "completed"


async def test_the_text_of_a_stopped_answer_waits_for_its_verdict_too(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask("A")
        await talk.write("A", MODEL.answer("Rude."), open=True, verdict="pending")
        await talk.call("POST", "/stop")
        asking = await held_question(talk)

        await talk.write("A", **WITHDRAW)

        assert "Rude." not in str((await asking)["window"])


async def test_a_stop_does_not_overtake_a_question_that_is_held_back(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask("A")
        await talk.write("A", MODEL.answer("Fine."), verdict="pending")
        asking = await held_question(talk)
        stopping = asyncio.create_task(talk.call("POST", "/stop"))
        await talk.window()

        await talk.write("A", verdict="passed")

        await asking
        assert (await stopping)["stopped"] == 1


async def test_a_pass_comes_alone(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        await talk.ask("A")
        body = {"verdict": "passed", "messages": MODEL.answer("Fine.")}

        refused = await talk.one.api.call("POST", "/v1/contexts/chat/turns/A/messages", body)

        assert (refused.status, refused.json["details"]["field"]) == (400, "verdict")


def test_a_hold_expires_and_only_its_writer_ends_it_earlier() -> None:
    hold, question = VerdictHold(), Question(1, "q")
    hold.announce("A")
    hold.note_turn(Turn(question, question, token="A", state="paused"))
    assert not hold.is_active

    hold.note_turn(Turn(question, question, token="A", state="completed"))
    hold.release("B")
    for _ in range(VERDICT_S):
        hold.tick()
    assert hold.holds_back("B") and not hold.holds_back("A")

    hold.tick()
    hold.note_turn(Turn(question, question, token="A", state="completed"))
    assert not hold.is_active


@pytest.mark.parametrize("by_writer", [True, False])
async def test_a_late_withdrawal_stops_the_turn_that_has_read_it(
    tmp_path: Path, by_writer: bool
) -> None:
    async with talking(tmp_path) as talk:
        await talk.talk("A", "Rude.")
        await talk.ask("B", **READ)

        await (talk.write("A", **WITHDRAW) if by_writer else talk.withdraw(2))

        assert (await talk.call("GET", ""))["turn"]["state"] == "stopped"
        assert "Rude." not in str((await talk.ask("C", **READ))["window"])
        await talk.withdraw(2)  # No model has read it since the first time.
        assert (await talk.write("C", MODEL.answer("Fine.")))["state"] == "completed"


async def test_a_withdrawal_spares_a_turn_on_another_branch(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        await talk.talk("A", "Rude.")
        await talk.call("POST", "/turns", question="A", regenerate="again", token="B", **READ)

        await talk.withdraw(2)

        assert (await talk.write("B", MODEL.answer("Fine.")))["state"] == "completed"


async def test_a_withdrawal_spares_a_turn_that_has_no_window_yet(tmp_path: Path) -> None:
    async with talking(tmp_path) as talk:
        await talk.talk("A", "Rude.")
        begun = await talk.ask("B", guard=True, **READ)

        await talk.withdraw(2)

        told = await talk.write(
            "B", passed=[listed["key"] for listed in begun["unchecked"]], **READ
        )
        assert told["state"] == "running" and "Rude." not in str(told["window"])
