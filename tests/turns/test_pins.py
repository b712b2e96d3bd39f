"""A pinned message stays in the window through refusals, regenerations and forks (W3)."""

import json

from support.turns.stories import MODEL, Chat, in_virtual_time

READ = {"window": {"format": "openai"}}
FILTERED = {"status": 400, "body": '{"error": {"code": "content_filter"}}'}


async def pinned_texts(chat: Chat) -> list[str]:
    """The texts of the messages that are both pinned and in the window."""
    exported = b"".join([chunk async for chunk in chat.node.service.reads.export(chat.id)])
    pins = [row["seq"] for row in map(json.loads, exported.splitlines()) if row.get("pinned")]
    window = (await chat.call("GET", "/context"))["messages"]
    return [message["parts"][0]["text"] for message in window if message["seq"] in pins]


async def refuse_first_question(chat: Chat) -> None:
    await chat.ask("Rude")
    await chat.write("Rude", ending="failed", refusal=FILTERED)


@in_virtual_time
async def test_w3_a_refusal_does_not_leave_out_a_pinned_message(chat: Chat):
    await refuse_first_question(chat)
    await chat.call("PUT", "/messages/1/pin")
    await chat.ask("Kind")

    told = await chat.write("Kind", refusal=FILTERED, **READ)

    assert not told.get("ask_again")
    assert await pinned_texts(chat) == ["Rude"]


@in_virtual_time
async def test_w3_a_message_that_is_pinned_during_its_trial_stays(chat: Chat):
    await refuse_first_question(chat)
    await chat.ask("Kind")
    assert (await chat.write("Kind", refusal=FILTERED, **READ))["ask_again"]

    await chat.call("PUT", "/messages/1/pin")
    read = await chat.write("Kind", **READ)
    await chat.write("Kind", MODEL.answer("Hello."))

    assert read["window"]["messages"][0]["content"] == "Rude"
    assert await pinned_texts(chat) == ["Rude"]


@in_virtual_time
async def test_w3_a_regeneration_keeps_the_pin_of_a_message_that_it_copies(chat: Chat):
    await chat.talk("A", "One.")
    note = {"role": "system", "content": "Be brief.", "pinned": True}
    await chat.call("POST", "/messages", messages=[note])

    await chat.ask("A", regenerate="again", token="again")
    await chat.write("again", MODEL.answer("Two."))

    assert await pinned_texts(chat) == ["Be brief."]


@in_virtual_time
async def test_w3_a_fork_of_a_cleared_chat_has_its_pins_once_the_clear_is_undone(chat: Chat):
    await chat.talk("A", "One.")
    await chat.call("PUT", "/messages/1/pin")
    await chat.call("PUT", "/cleared", through=2)

    await chat.call("POST", "/fork", id="copy")
    fork = Chat(chat.http, chat.node, "copy")
    await fork.call("PUT", "/cleared", through=0)

    assert await pinned_texts(fork) == ["A"]
