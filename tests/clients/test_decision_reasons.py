"""A guard gets the reason that a user types for a denial. `guards.test.mjs` has TypeScript's."""

import pytest

from contextstore import AsyncStore, ChatRequest, Decision, Rejected
from support.pages.tabs import read_page
from support.requests.scripts import Model, call, question, seen_in

pytestmark = pytest.mark.slow

TOOLS = {"run_tool": lambda _: "Receipt 7", "needs_approval": ["pay"]}


def guard(message):
    if "Forbidden" in message.text:
        raise Rejected("No.")
    if "Outage" in message.text:
        raise OSError("The moderation is down.")


def pause(chat):
    chat.respond(question(1), Model(call(1)), guard=guard, **TOOLS).result()


def posted(chat, reason, state="approval-responded"):
    message = read_page(chat)["messages"][-1]
    (part,) = [part for part in message["parts"] if "approval" in part]
    part |= {"state": state, "approval": part["approval"] | {"approved": False, "reason": reason}}
    return ChatRequest({"messages": [message]})


@pytest.mark.parametrize("reason", ["Too dear", "Forbidden words"])
@pytest.mark.parametrize("from_page", [True, False])
def test_a_rejected_reason_is_left_out_and_the_denial_stands(chat, reason, from_page):
    pause(chat)
    denial = posted(chat, reason) if from_page else Decision("c1", False, reason)

    answer = chat.respond(denial, model := Model(), guard=guard, **TOOLS).result()

    seen = seen_in(model.windows[0])
    assert answer.ending == "completed" and "denied" in seen and "Receipt" not in seen
    assert (reason in seen) == (reason in str([*chat.history()])) == (reason == "Too dear")


def test_a_reason_in_a_part_of_another_state_is_left_out(chat):
    pause(chat)
    denial = posted(chat, "Forbidden words", "output-denied")

    chat.respond(denial, model := Model(), guard=guard, **TOOLS).result()

    assert "Forbidden" not in seen_in(model.windows[0])


def test_the_call_still_waits_if_the_guard_fails(chat):
    pause(chat)

    with pytest.raises(OSError, match="moderation"):
        chat.respond(Decision("c1", False, "Outage"), Model(), guard=guard, **TOOLS)

    assert chat.info().turn.state == "paused"


async def test_an_async_guard_gets_the_reason(node, chat):
    async def async_guard(message):
        guard(message)

    pause(chat)
    denial, model = Decision("c1", False, "Forbidden words"), Model()

    async with AsyncStore(node.url) as store:
        reply = await store.context(chat.id).respond(denial, model, guard=async_guard, **TOOLS)
        assert (await reply.result()).ending == "completed"

    assert "Forbidden" not in seen_in(model.windows[0])
