"""Which calls a writer gets, and which wait for a person (H11)."""

from typing import Any

from support.turns.outputs import AiSdk, Json, ModelCall
from support.turns.stories import MODEL, Chat, in_virtual_time

HOLDS = {"hold_calls": True}
PAY = {"name": "pay", "parameters": {"type": "object"}, "needs_approval": True}


def calling(*ids: str) -> list[Json]:
    """An id is its tool's name, with any number after it."""
    return MODEL.tool_step("", [ModelCall(id, id.rstrip("12")) for id in ids])


def listed(told: Json) -> tuple[str, list[str], list[str]]:
    """The turn's state, the calls that are handed out, and those that wait for a decision."""
    calls, undecided = ([at["id"] for at in told.get(name, ())] for name in ("calls", "undecided"))
    return told["state"], calls, undecided


async def decide(chat: Chat, id: str, approved: bool = True, **fields: Any) -> Any:
    decisions = [{"call_id": id, "approved": approved, "reason": fields.pop("reason", None)}]
    return await chat.call("POST", "/turns", decisions=decisions, **{"token": "click"} | fields)


async def refused_calls(chat: Chat, token: str, **body: Any) -> list[str]:
    path = f"/v1/contexts/{chat.id}/turns/{token}/messages"
    status, told = await chat.http.send("POST", path, body, None)
    assert status == 422, told
    return list(told["details"]["undecided"])


@in_virtual_time
async def test_h11_a_call_after_an_undecided_one_waits_for_that_decision(chat: Chat) -> None:
    await chat.ask("A", needs_approval=["pay"])

    told = await chat.write("A", calling("look", "pay", "ship"))

    assert listed(told) == ("running", ["look"], ["pay"])
    assert listed(await chat.write("A", MODEL.results({"look": "Found"}))) == (
        "paused",
        [],
        ["pay"],
    )
    assert listed(await decide(chat, "pay")) == ("running", ["pay", "ship"], [])


@in_virtual_time
async def test_h11_a_pause_lasts_until_each_call_has_its_own_decision(chat: Chat) -> None:
    await chat.ask("A", needs_approval=["pay"])
    assert listed(await chat.write("A", calling("pay1", "pay2")))[2] == ["pay1", "pay2"]

    assert listed(await decide(chat, "pay1")) == ("paused", [], ["pay2"])
    assert (await decide(chat, "pay1", False, token="other"))["error"] == "version_conflict"

    told = await decide(chat, "pay2", False, token="last", reason="Too dear")
    assert listed(told) == ("running", ["pay1"], [])
    assert "Their reason: Too dear" in str(await chat.call("GET", "/messages"))


@in_virtual_time
async def test_h11_a_retry_keeps_an_approval_and_makes_up_none(chat: Chat) -> None:
    await chat.ask("A", **HOLDS)
    await chat.write("A", calling("pay1", "pay2"), pause=["pay1"])
    await decide(chat, "pay1", **HOLDS)
    await chat.write("click", ending="failed")

    told = await chat.ask("A", token="B", needs_approval=["pay"], **HOLDS)

    assert listed(told) == ("running", ["pay1"], ["pay2"])
    assert await refused_calls(chat, "B", start=["pay1", "pay2"]) == ["pay2"]


@in_virtual_time
async def test_a_tool_part_gets_the_reason_for_its_denial(chat: Chat) -> None:
    answer = AiSdk("answer")
    await chat.ask("A", answer=answer.first_form())
    step = answer.tool_step("", [ModelCall("c", "pay", needs_approval=True)])
    await chat.write("A", step, pause=["c"])

    told = await decide(chat, "for-c", False, reason="Too dear")

    approval = told["draft"]["parts"][-1]["approval"]
    assert approval == {"id": "for-c", "approved": False, "reason": "Too dear"}


@in_virtual_time
async def test_h11_a_need_holds_for_the_running_turn_wherever_it_comes_from(chat: Chat) -> None:
    policy = {"strategy": "auto", "tools": [{**PAY, "needs_approval": False}]}
    await chat.http.send("PUT", "/v1/policies/shop", policy, None)
    chats = [Chat(chat.http, chat.node, id) for id in "abcde"]
    await chats[4].call("PUT", "", policy={"ref": "shop"})
    for each in chats:
        await each.ask("A")

    await chats[0].call("PUT", "", tools=[PAY])
    await chats[1].ask("B", needs_approval=["pay"])
    await chats[2].ask("B", may_need_approval=["pay"])
    await chats[3].ask("B", settings={"tools": [PAY]})
    await chat.http.send("PUT", "/v1/policies/shop", {**policy, "tools": [PAY]}, None)

    for each in chats:
        assert listed(await each.write("A", calling("look", "pay"))) == (
            "running",
            ["look"],
            ["pay"],
        )


@in_virtual_time
async def test_h11_a_new_need_leaves_a_writer_the_calls_that_it_judges(chat: Chat) -> None:
    await chat.ask("A", may_need_approval=["pay"])
    await chat.ask("B", may_need_approval=["pay", "refund"])

    told = await chat.write("A", calling("pay", "refund"))

    assert listed(told) == ("running", ["pay"], ["refund"])


@in_virtual_time
async def test_h11_a_new_need_does_not_ask_about_a_call_that_was_handed_out(chat: Chat) -> None:
    await chat.ask("A")
    await chat.write("A", calling("look", "pay1"))
    await chat.call("PUT", "", needs_approval=["pay"])

    told = await chat.write("A", MODEL.results({"look": "Found"}))

    assert listed(told) == ("running", ["pay1"], [])
    told = await chat.write("A", [*MODEL.results({"pay1": "Paid"}), *calling("pay2")])
    assert listed(told) == ("paused", [], ["pay2"])


@in_virtual_time
async def test_h11_a_new_need_holds_back_a_listed_call_that_has_not_started(chat: Chat) -> None:
    await chat.ask("A", **HOLDS)
    await chat.write("A", calling("pay1", "pay2"), start=["pay1"])
    await chat.call("PUT", "", needs_approval=["pay"])

    assert await refused_calls(chat, "A", start=["pay2"]) == ["pay2"]

    assert listed(await chat.write("A")) == ("running", ["pay1"], ["pay2"])
    assert listed(await chat.write("A", MODEL.results({"pay1": "Paid"}))) == (
        "paused",
        [],
        ["pay2"],
    )


@in_virtual_time
async def test_h11_a_need_that_is_lifted_holds_until_the_writer_leaves(chat: Chat) -> None:
    await chat.ask("A", needs_approval=["pay"])
    await chat.call("PUT", "", needs_approval=["refund"])

    assert listed(await chat.write("A", calling("pay"))) == ("paused", [], ["pay"])


@in_virtual_time
async def test_h11_the_worker_that_gets_a_decision_has_its_own_guard_and_app(chat: Chat) -> None:
    await chat.ask("A", may_need_approval=["pay", "ship"])
    await chat.write("A", calling("pay1", "pay2", "ship"), pause=["pay1", "pay2"])
    await decide(chat, "pay2", False, token="first")

    own = {"may_need_approval": ["ship"], "recovery": {"app": "shop"}}
    told = await decide(chat, "pay1", **own, **HOLDS)

    assert (told["needs_approval"], listed(told)) == (["pay"], ("running", ["pay1", "ship"], []))
    assert listed(await chat.write("click", MODEL.results({"pay1": "Paid"})))[1] == ["ship"]
    assert "error" in await decide(chat, "pay2", token="contrary")
    _, claimed = await chat.http.send("POST", "/v1/takeovers", {"app": "shop", "wait_s": 20}, None)
    assert len(claimed["takeovers"]) == 1, "`ship` has not started, so the turn is safe"


@in_virtual_time
async def test_h11_a_denial_is_no_approval(chat: Chat) -> None:
    await chat.ask("A", needs_approval=["pay"])
    await chat.write("A", calling("pay1", "pay2"))
    await decide(chat, "pay1", False)

    assert "error" in await decide(chat, "pay1", token="contrary")
    assert (await decide(chat, "pay1", False, token="again"))["state"] == "paused"


@in_virtual_time
async def test_h11_a_decision_reaches_only_its_own_tool_part(chat: Chat) -> None:
    answer = AiSdk("answer")
    await chat.ask("A", answer=answer.first_form())
    calls = [ModelCall(id, "pay", needs_approval=True) for id in "ab"]
    await chat.write("A", answer.tool_step("", calls), pause=[*"ab"])

    assert (await decide(chat, "for-a"))["state"] == "paused"
    told = await decide(chat, "for-b", False, token="last")

    assert [part["approval"]["approved"] for part in told["draft"]["parts"][-2:]] == [True, False]


@in_virtual_time
async def test_h11_a_writer_that_judges_all_tools_gets_the_conditional_ones(chat: Chat) -> None:
    await chat.call("PUT", "", needs_approval=["ship"], may_need_approval=["pay"])
    await chat.ask("A", may_need_approval=True)

    assert listed(await chat.write("A", calling("pay", "ship"))) == ("running", ["pay"], ["ship"])
