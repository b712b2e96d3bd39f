"""The metrics tell the store's own latency and errors from the time that models take."""

import asyncio
from typing import Any
from unittest.mock import patch

import pytest

from context_node.state.api.errors import TooLarge, Unavailable
from support.turns.stories import MODEL, Chat, in_virtual_time

TURNS, LIVE = "/v1/contexts/{id}/turns", "/v1/live"
EVENTS = "/v1/contexts/{id}/ui/events"


def sample(chat: Chat, name: str, **labels: str) -> float | None:
    return chat.http.environment.registry.get_sample_value(f"contextstore_http_{name}", labels)


def failures(chat: Chat, route: str) -> float | None:
    return sample(chat, "requests_total", route=route, status="5xx")


def first_words(chat: Chat) -> tuple[float, float]:
    """How many were timed, and their seconds in all."""
    (family,) = chat.node.service.answers.first_words.collect()
    values = {each.name.rpartition("_")[2]: each.value for each in family.samples}
    return values["count"], pytest.approx(values["sum"], abs=0.2)


async def report(chat: Chat, token: str, text: str = "") -> Any:
    body = {"turns": [{"context_id": chat.id, "token": token, "text": text}]}
    status, told = await chat.http.send("POST", LIVE, body, None)
    assert status == 200
    return told["turns"][0]


@in_virtual_time
async def test_a_waiting_question_is_counted_and_is_no_latency(chat: Chat) -> None:
    answers = chat.node.service.answers
    chat.http.environment.clock = asyncio.get_running_loop().time
    await chat.ask("A")
    second = asyncio.create_task(chat.ask("B", wait_s=10))
    await asyncio.sleep(5)
    assert answers.count_waiting() == 1

    await chat.write("A", MODEL.answer("One"))

    assert (await second)["token"] == "B" and answers.count_waiting() == 0
    assert sample(chat, "request_duration_seconds_bucket", route=TURNS, le="0.5") == 2


@in_virtual_time
async def test_the_first_word_of_each_turn_is_timed_once(chat: Chat) -> None:
    await chat.ask("A")
    await asyncio.sleep(1)
    await report(chat, "A")
    await chat.ask("A")  # A repeat does not start the time again.
    await asyncio.sleep(2)
    assert first_words(chat) == (0, 0)
    await report(chat, "A", "It")
    await asyncio.sleep(2)
    await chat.write("A", MODEL.answer("It is"))
    assert first_words(chat) == (1, 3)

    await chat.ask("B")
    await asyncio.sleep(4)
    await chat.write("B", MODEL.answer("Not streamed"))
    await chat.ask("C")
    await chat.write("C", ending="failed")
    assert first_words(chat) == (2, 7)


@in_virtual_time
async def test_a_report_that_the_node_fails_counts_despite_its_status(chat: Chat) -> None:
    await chat.ask("A")
    for error, count in ((TooLarge("The app's mistake."), 0), (Unavailable("No leader."), 1)):
        with patch.object(chat.node.service.drafts, "report_progress", side_effect=error):
            assert (await report(chat, "A", "It"))["state"] == "unknown"
        assert failures(chat, LIVE) == count


@in_virtual_time
async def test_waiting_routes_are_not_timed_but_a_broken_stream_counts(chat: Chat) -> None:
    await chat.talk("A", "One")
    await chat.http.send("POST", "/v1/takeovers", {"app": "shop", "wait_s": 5}, None)
    assert failures(chat, "/v1/takeovers") == failures(chat, EVENTS) == 0

    broken = Unavailable("No leader.")
    with patch("context_node.http.handlers.page_streams.PageSource.next", side_effect=broken):
        received = await chat.http.exchange("GET", EVENTS.format(id=chat.id), None, None)

    assert received.startswith(b"HTTP/1.1 200")
    assert failures(chat, EVENTS) == 1
    for route in ("/v1/takeovers", EVENTS):
        assert sample(chat, "request_duration_seconds_count", route=route) is None


@in_virtual_time
async def test_the_copy_of_a_draft_in_a_fork_is_no_bad_ending(chat: Chat) -> None:
    await chat.ask("A")
    await chat.write("A", MODEL.answer("It is"), open=True)
    await chat.call("POST", "/fork", id="fork")
    await chat.write("A", MODEL.answer("It is here."))
    fork = Chat(chat.http, chat.node, "fork")
    await fork.call("POST", "/turns", question="A")

    await asyncio.sleep(20)

    assert (await fork.page())[-1] == "[abandoned]"
    assert chat.node.service.answers.endings["abandoned"] == 0
