"""Where a tool's need comes from, and what lifts it (H11)."""

from typing import Any

from support.turns.outputs import Json, ModelCall
from support.turns.stories import MODEL, Chat, in_virtual_time


def defined(name: str = "pay", **flags: bool) -> list[Json]:
    return [{"name": name, "parameters": {"type": "object"}, **flags}]


async def guarded(chat: Chat, **fields: Any) -> list[str]:
    """Let a turn pass. Returns the tools of which its writer got no call undecided."""
    await chat.call("POST", "/messages?create=true", message={"role": "user", "content": "Hi"})
    told = await chat.ask(f"Q{len(await chat.page())}", **fields)
    await chat.write(told["token"], MODEL.answer("Done."))
    return list(told.get("needs_approval", ()))


async def put_policy(chat: Chat, tools: list[Json]) -> None:
    await chat.http.send("PUT", "/v1/policies/shop", {"strategy": "auto", "tools": tools}, None)


@in_virtual_time
async def test_h11_only_a_definition_that_says_so_lifts_a_need(chat: Chat) -> None:
    assert await guarded(chat, settings={"tools": defined(needs_approval=True)}) == ["pay"]
    assert await guarded(chat, settings={"tools": defined()}) == ["pay"]
    assert await guarded(chat, may_need_approval=["pay", "ship"]) == ["pay"]
    assert await guarded(chat, may_need_approval=True) == ["pay"]
    assert await guarded(chat) == ["pay", "ship"]

    assert await guarded(chat, settings={"tools": defined(needs_approval=False)}) == ["ship"]
    assert await guarded(chat, settings={"tools": defined("ship", needs_approval=False)}) == []


@in_virtual_time
async def test_h11_a_request_cannot_lift_the_need_of_a_policy(chat: Chat) -> None:
    await put_policy(chat, defined(needs_approval=True))
    await chat.call("PUT", "", policy={"ref": "shop"})

    own = {"tools": defined(needs_approval=False), "policy": {"strategy": "auto"}}

    assert await guarded(chat, settings=own) == ["pay"]


@in_virtual_time
async def test_h11_a_policy_does_not_lift_the_need_of_a_definition(chat: Chat) -> None:
    await put_policy(chat, defined(needs_approval=False))
    await chat.call("PUT", "", policy={"ref": "shop"}, tools=defined(needs_approval=True))

    assert await guarded(chat) == ["pay"]


@in_virtual_time
async def test_h11_a_requests_own_tools_keep_the_need_of_the_permanent_ones(chat: Chat) -> None:
    await chat.call("PUT", "", tools=defined(needs_approval=True))

    assert await guarded(chat, settings={"tools": defined("look")}) == ["pay"]


@in_virtual_time
async def test_h11_a_need_holds_under_each_name_of_its_tool(chat: Chat) -> None:
    for id, name in ("a", "shop.pay"), ("b", "shop_pay"):
        each = Chat(chat.http, chat.node, id)
        assert await guarded(each, may_need_approval=["shop.pay"]) == []
        await each.ask("A", needs_approval=["shop.pay"])

        told = await each.write("A", MODEL.tool_step("", [ModelCall("c", name)]))

        assert told["state"] == "paused"


@in_virtual_time
async def test_only_the_definitions_in_force_say_that_a_tool_only_reads(chat: Chat) -> None:
    await put_policy(chat, defined("work", read_only=True))
    await chat.call("PUT", "", policy={"ref": "shop"})
    found = []
    for token, fields in ("A", {}), ("B", {"settings": {"tools": defined("work")}}):
        await chat.ask(token, if_busy="stop", **fields)
        (call,) = (await chat.write(token, MODEL.calls("", [token]), **fields))["calls"]
        found.append(bool(call.get("read_only")))

    assert found == [True, False]


@in_virtual_time
async def test_h11_a_window_lists_no_undecided_call_as_waiting(chat: Chat) -> None:
    async def waiting() -> list[str]:
        window = await chat.call("GET", "/context?format=openai")
        return [call["id"] for call in window.get("waiting_calls", ())]

    await chat.ask("A", may_need_approval=["pay"])
    await chat.write("A", MODEL.tool_step("", [ModelCall("c", "pay")]), pause=["c"])
    assert await waiting() == []

    await chat.call("POST", "/turns", decisions=[{"call_id": "c", "approved": True}])

    assert await waiting() == ["c"]


@in_virtual_time
async def test_too_many_needs_are_refused(chat: Chat) -> None:
    await chat.call("PUT", "", needs_approval=[f"tool-{number}" for number in range(1_000)])
    body = {"message": {"id": "A", "role": "user", "content": "A"}, "may_need_approval": ["pay"]}

    status, told = await chat.http.send("POST", f"/v1/contexts/{chat.id}/turns", body, None)

    assert (status, told["details"]["field"], await chat.page()) == (422, "needs_approval", [])
