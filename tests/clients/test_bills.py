"""What the Python client says of an answer's usage is what the store has booked."""

import time
from collections.abc import Iterator
from typing import Any

import pytest

from contextstore import Answer, Context, Decision, Store, Usage, Window

pytestmark = pytest.mark.slow

QUESTION = {"id": "q", "role": "user", "content": "Where is my order?"}
BILLED = {"model": "gpt-5.2", "input_tokens": 1000, "output_tokens": 100}
CALL = {"id": "c1", "type": "function", "function": {"name": "track", "arguments": "{}"}}
CALLING = {"role": "assistant", "content": None, "tool_calls": [CALL], "usage": BILLED}
FINAL = {"role": "assistant", "content": "On its way.", "usage": BILLED}

ARGUMENTS = '{"order": "' + "word " * 1000
CUT_IN_ARGUMENTS: dict[str, list[dict[str, Any]]] = {
    "openai": [
        {"choices": [{"delta": {"role": "assistant", "tool_calls": [{"index": 0, **call}]}}]}
        for call in (
            {"id": "c1", "function": {"name": "track"}},
            {"function": {"arguments": ARGUMENTS}},
        )
    ],
    "anthropic": [
        {"type": "message_start", "message": {"role": "assistant", "content": []}},
        {
            "type": "content_block_start",
            "index": 0,
            "content_block": {"type": "tool_use", "id": "c1", "name": "track", "input": {}},
        },
        {
            "type": "content_block_delta",
            "index": 0,
            "delta": {"type": "input_json_delta", "partial_json": ARGUMENTS},
        },
    ],
    "openai-responses": [
        {
            "type": "response.output_item.added",
            "output_index": 0,
            "item": {"type": "function_call", "call_id": "c1", "name": "track", "arguments": ""},
        },
        {"type": "response.function_call_arguments.delta", "output_index": 0, "delta": ARGUMENTS},
    ],
}


def billed(*answers: Answer) -> int:
    """Follow the manual's rule: the newest entry for each seq counts."""
    ledger = {seq: usage for answer in answers for seq, usage in answer.usage_by_seq.items()}
    return sum(usage.input_tokens + usage.output_tokens for usage in ledger.values())


def booked(store: Store, chat: Context) -> int:
    return store.usage(account=chat.id).total.tokens


@pytest.mark.parametrize("ending", ["failed", "stopped"])
@pytest.mark.parametrize("format", CUT_IN_ARGUMENTS)
def test_arguments_that_break_off_count_and_do_not_run(
    store: Store, chat: Context, format: Any, ending: str
) -> None:
    def ask(_: Window[Any]) -> Iterator[object]:
        yield from CUT_IN_ARGUMENTS[format]
        if ending == "failed":
            raise ConnectionError
        chat.stop()
        deadline = time.monotonic() + 30
        while time.monotonic() < deadline:  # The client ends this stream when it hears of the stop.
            yield None
            time.sleep(0.01)

    ran: list[object] = []
    options: dict[str, Any] = {"account": chat.id, "run_tool": ran.append}
    answer = chat.respond(QUESTION, ask, format=format, **options).result()

    assert (answer.ending, answer.usage_estimated) == (ending, True)
    assert answer.usage.input_tokens > 0 and answer.usage.output_tokens > 900
    assert billed(answer) == booked(store, chat)
    again = QUESTION if ending == "failed" else {**QUESTION, "id": "next"}
    assert chat.respond(again, lambda _: FINAL, **options).result().text == "On its way."
    assert ran == []


CACHED = {"input_tokens": 200, "cache_read_input_tokens": 800, "output_tokens": 1}
FIRST_EVENTS = {
    "openai": {"model": "other", "choices": [{"delta": {"role": "assistant", "content": ""}}]},
    "anthropic": {"type": "message_start", "message": {"model": "other", "usage": CACHED}},
    "openai-responses": {"type": "response.created", "response": {"model": "other"}},
}


@pytest.mark.parametrize("format", FIRST_EVENTS)
def test_a_stream_that_breaks_before_its_first_word_counts_its_input(
    store: Store, chat: Context, format: Any
) -> None:
    sizes = []

    def ask(window: Window[Any]) -> Iterator[object]:
        sizes.append(window.used_tokens)
        yield FIRST_EVENTS[format]
        raise ConnectionError

    answer = chat.respond(QUESTION, ask, format=format, account=chat.id).result()

    usage = Usage(1000, 0, "other", 800) if format == "anthropic" else Usage(sizes[0], 0, "other")
    assert (answer.ending, answer.usage, answer.usage_estimated) == ("failed", usage, True)
    assert store.usage(account=chat.id).total.estimated_input_tokens == usage.input_tokens
    assert chat.window(format).used_tokens == sizes[0]
    assert chat.respond(QUESTION, lambda _: FINAL).result().text == "On its way."


@pytest.mark.parametrize("events", [[], [FIRST_EVENTS["openai"], {"error": {"message": "Busy"}}]])
def test_a_request_that_is_lost_or_refused_counts_nothing(
    store: Store, chat: Context, events: list[object]
) -> None:
    def ask(_: Window[Any]) -> Iterator[object]:
        yield from events
        raise ConnectionError

    assert chat.respond(QUESTION, ask, account=chat.id).result().ending == "failed"
    assert booked(store, chat) == 0


def test_a_withdrawn_answer_has_its_id_and_its_usage(store: Store, chat: Context) -> None:
    def ask(_: Window[Any]) -> Iterator[str]:
        yield "It is on its way."
        chat.withdraw(2, "No.")

    answer = chat.respond(QUESTION, ask, owner="ann", account=chat.id).result()

    assert (answer.id, answer.text) == ("seq-2", "")
    assert billed(answer) == booked(store, chat) > 0


def test_the_sender_is_the_user_who_is_billed(store: Store, chat: Context) -> None:
    def sender(question: Any, **options: Any) -> object:
        reply = store.context(chat.id).respond(question, lambda _: FINAL, account="a", **options)
        return reply.result().sender

    assert sender(QUESTION, owner=7) == 7
    assert sender({**QUESTION, "id": "plain"}) == "7"
    chat.add_member("bob")
    assert sender({**QUESTION, "id": "bobs"}, owner="bob") == "bob"
    assert sender("bobs", regenerate="again") == "bob"


@pytest.mark.parametrize("needs_approval", [[], ["track"]])
def test_the_steps_of_all_attempts_add_up_to_the_stores_sums(
    store: Store, chat: Context, needs_approval: list[str]
) -> None:
    responses = [CALLING, None, FINAL]

    def ask(_: Window[Any]) -> Iterator[object]:
        if (response := responses.pop(0)) is None:
            yield "It is on"
            raise ConnectionError
        yield response

    def respond(question: Any) -> Answer:
        options: dict[str, Any] = {"account": chat.id, "needs_approval": needs_approval}
        return chat.respond(question, ask, run_tool=lambda _: "Sent.", **options).result()

    answers = [respond(QUESTION)]
    if needs_approval:
        answers.append(respond(Decision("c1", True)))
    answers += [respond(QUESTION), respond(QUESTION)]

    assert answers[-1].usage == Usage(2000, 200, "gpt-5.2")
    assert billed(*answers) == booked(store, chat) > 2200
