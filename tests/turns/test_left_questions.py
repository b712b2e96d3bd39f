"""A question that has lost its place in the queue, or its ending, gets no answer out of order, and
nobody's regeneration stops another person's question (H10)."""

from typing import Any

from support.turns.outputs import Json
from support.turns.stories import MODEL, Chat, in_virtual_time

READ: Json = {"window": {"format": "openai"}}
POLL: Json = {"token": "poll", "wait_s": 0.1}


def texts(told: Json) -> list[str]:
    return [each.get("content") or "call" for each in told["window"]["messages"]]


async def begin(chat: Chat, question: str, **fields: Any) -> Any:
    return await chat.call("POST", "/turns", question=question, **fields)


async def ask_as(chat: Chat, user: str, text: str, **fields: Any) -> Any:
    message = {"id": text, "role": "user", "content": text}
    path = f"/turns?create=true&user={user}"
    return await chat.call("POST", path, message=message, token=text, **fields)


async def append_question(chat: Chat, text: str) -> None:
    await chat.call("POST", "/messages", message={"id": text, "role": "user", "content": text})


async def queue_two(chat: Chat) -> None:
    """A's turn is running, and B waits for a turn of its own. Both stand before A's draft."""
    await chat.ask("X")
    await chat.ask("A", passages=True)
    await chat.ask("B")
    await chat.write("X", MODEL.answer("To X"))
    await begin(chat, "A", token="A")


async def regenerate_a(chat: Chat, **fields: Any) -> None:
    await begin(chat, "A", regenerate="again", token="again")
    await chat.write("again", MODEL.answer("Again"), **fields)


@in_virtual_time
async def test_h10_a_question_stays_stopped_if_a_regeneration_leaves_its_ending(chat: Chat) -> None:
    await queue_two(chat)
    await chat.call("POST", "/stop", turn="B")
    await regenerate_a(chat, steer=False)
    assert await chat.page() == ["X", "To X", "A", "B", "Again"]

    polled, repeated = await begin(chat, "B", **POLL), await chat.ask("B")

    assert (polled["state"], repeated["state"]) == ("stopped", "stopped")
    told = await begin(chat, "B", regenerate="once more", token="t", **READ)
    assert texts(told)[-2:] == ["Again", "B"]


@in_virtual_time
async def test_h10_only_a_retry_replaces_an_answer_that_was_left_behind(chat: Chat) -> None:
    await queue_two(chat)
    await chat.write("A", MODEL.answer("To A"))
    await chat.talk("B", "To B")
    await regenerate_a(chat, steer=False)

    polled = await begin(chat, "B", **POLL)

    assert (polled["state"], polled["answer"]) == ("completed", "To B")
    assert texts(await chat.ask("B", token="t", **READ))[-2:] == ["Again", "B"]


@in_virtual_time
async def test_a_switch_to_before_a_stopped_answer_lets_its_question_begin(chat: Chat) -> None:
    await chat.ask("A")
    await chat.call("POST", "/stop", turn="A")
    await chat.call("PUT", "/branch", before=2)

    assert texts(await chat.ask("A", token="t", **READ)) == ["A"]


@in_virtual_time
async def test_h10_a_question_that_an_earlier_turn_has_read_gets_no_turn(chat: Chat) -> None:
    await chat.ask("A")
    await chat.write("A", MODEL.calls("", ["c"]))
    await append_question(chat, "B")
    assert texts(await chat.write("A", MODEL.results({"c": "Paid"}), **READ))[-1] == "B"
    await chat.write("A", MODEL.answer("To both"))

    told = await begin(chat, "B", token="t", **READ)

    assert (told["state"], told.get("token")) == ("stopped", None)


@in_virtual_time
async def test_h10_a_question_that_an_earlier_turn_has_not_read_gets_its_turn(chat: Chat) -> None:
    await chat.ask("A")
    await chat.write("A", MODEL.calls("", ["c"]))
    await append_question(chat, "B")
    await chat.write("A", MODEL.results({"c": "Paid"}), steer=False)
    await chat.write("A", MODEL.answer("To A"), steer=False)

    assert texts(await begin(chat, "B", token="t", **READ))[-2:] == ["To A", "B"]


@in_virtual_time
async def test_h10_a_step_stays_after_a_question_that_is_asked_again_meanwhile(chat: Chat) -> None:
    await chat.ask("A")
    await chat.write("A", MODEL.calls("", ["c"]))
    await append_question(chat, "B")
    assert texts(await chat.write("A", MODEL.results({"c": "Paid"}), **READ))[-1] == "B"

    assert (await begin(chat, "B", token="t"))["state"] == "waiting"
    await chat.write("A", MODEL.answer("To both"))

    window = await chat.call("GET", "/context?format=openai")
    assert texts({"window": window})[-2:] == ["B", "To both"]


@in_virtual_time
async def test_h10_a_model_reads_no_question_behind_one_that_waits(chat: Chat) -> None:
    await chat.ask("A")
    await chat.write("A", MODEL.calls("", ["c"]))
    await chat.ask("B", passages=True)
    await append_question(chat, "C")

    told = await chat.write("A", MODEL.results({"c": "Paid"}), **READ)

    assert texts(told) == ["A", "call", "Paid"]


@in_virtual_time
async def test_h10_a_model_reads_no_later_question_of_another_person_after_a_switch(
    chat: Chat,
) -> None:
    await ask_as(chat, "ann", "A")
    await chat.call("PUT", "/members", add=["bob"])
    await chat.write("A", MODEL.calls("", ["c"]))
    await ask_as(chat, "bob", "B")
    await chat.call("POST", "/stop?user=bob", turn="B")
    await chat.write("A", MODEL.results({"c": "Paid"}))
    await chat.call("PUT", "/branch", before=2)

    assert texts(await chat.write("A", **READ))[1:] == ["call", "Paid"]


@in_virtual_time
async def test_h10_a_retry_follows_its_question_behind_withdrawn_calls(chat: Chat) -> None:
    await chat.ask("A")
    await chat.write("A", MODEL.calls("", ["a"]), pause=["a"])
    await chat.talk("B", "To B")
    await chat.call("POST", "/withdraw", message=2, reason="No.")
    again = {"regenerate": "again"}
    await begin(chat, "B", token="again", **again)
    await chat.write("again", MODEL.calls("", ["b"]), finish_reason="content_filter")
    failed_seq = (await chat.call("GET", ""))["last_seq"]
    await begin(chat, "B", token="t", **again)
    await chat.call("PUT", "/branch", through=failed_seq)

    messages = (await chat.write("t", **READ))["window"]["messages"]

    order = [each.get("tool_call_id", each["role"]) for each in messages]
    assert [each for each in order if each not in ("assistant", "system")] == [
        "user",
        "a",
        "user",
        "b",
    ]


@in_virtual_time
async def test_h10_a_regeneration_stops_no_waiting_question_of_another_person(chat: Chat) -> None:
    await ask_as(chat, "ann", "A")
    await chat.call("PUT", "/members", add=["bob"])
    await chat.write("A", MODEL.answer("First"))
    regenerate = {"question": "A", "regenerate": "again", "token": "again"}
    await chat.call("POST", "/turns?user=ann", **regenerate)
    await ask_as(chat, "bob", "B")

    # The first answer is on another branch, from which B cannot be copied.
    told = await chat.call("POST", "/turns?user=ann", question=2, regenerate="third", token="t")

    assert "Somebody else's" in told.get("message", "")
    await chat.write("again", MODEL.answer("Second"))
    assert await chat.page() == ["A", "Second", "B"]
    assert "token" in await ask_as(chat, "bob", "B")


@in_virtual_time
async def test_a_waiting_question_counts_once_if_its_user_goes_back_a_branch(chat: Chat) -> None:
    await chat.ask("A", account="org")
    await chat.ask("B", account="org")
    await begin(chat, "A", regenerate="again", token="again", account="org")
    await chat.write("again", MODEL.answer("Again"))
    await chat.call("PUT", "/branch", through=3)

    assert "token" in await begin(chat, "B", account="org", **POLL)

    query = {"account": "org", "since": "2020-01-01T00:00:00Z"}
    _, usage = await chat.http.send("POST", "/v1/accounts/usage", query, None)
    assert usage["total"]["answers"] == 3
