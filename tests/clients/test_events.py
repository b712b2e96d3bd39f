"""A page follows a chat by typed events, or by the same as server-sent events."""

import json
from collections.abc import Iterator
from contextlib import closing
from queue import Queue
from typing import Any

import pytest

from contextstore import Context, InvalidRequest
from contextstore.core.following import Lines
from contextstore.events import (
    DeletedEvent,
    ErasedEvent,
    HiddenEvent,
    MessageEvent,
    MetadataEvent,
    TextEvent,
    TurnEvent,
)

QUESTION = {"id": "q", "role": "user", "content": "Oslo?"}


@pytest.fixture
def words(chat: Context) -> "Iterator[Queue[str | None]]":
    """What the model says to `QUESTION`. None ends its answer."""
    words: Queue[str | None] = Queue()
    reply = chat.respond(QUESTION, lambda window: iter(words.get, None))
    yield words
    words.put(None)
    reply.result()


def read_until(body: Iterator[bytes], end: str) -> tuple[list[tuple[str, Any]], str]:
    """Return the events up to the one that has `end`, and the last id."""
    text = b""
    while end.encode() not in text:
        text += next(body)
    ids = [line[4:] for line in text.decode().splitlines() if line.startswith("id: ")]
    return [(name, json.loads(data)) for name, data in Lines().events(text)], ids[-1]


def test_the_pieces_add_up_to_the_stored_text(chat: Context, words: "Queue[str | None]") -> None:
    pieces: list[TextEvent] = []
    words.put("Cold 🥶")
    with closing(chat.events()) as events:
        for event in events:
            if isinstance(event, TextEvent):
                pieces.append(event)
                words.put(" and wet.")
                words.put(None)
            elif isinstance(event, MessageEvent) and event.message.ending:
                break

    assert pieces == [TextEvent(2, 0, "Cold 🥶"), TextEvent(2, 6, " and wet.")]
    assert event == MessageEvent(chat.message(2)) and event.message.text == "Cold 🥶 and wet."


@pytest.mark.parametrize("ends_meanwhile", [False, True])
def test_a_browser_resumes_in_the_middle_of_an_answer(
    chat: Context, words: "Queue[str | None]", ends_meanwhile: bool
) -> None:
    words.put("Cold")
    with closing(chat.sse()) as body:
        _, last_id = read_until(body, "Cold")
    words.put(" and wet.")
    if ends_meanwhile:
        words.put(None)
        chat.respond("q", str).result()

    with closing(chat.sse(last_id)) as body:
        events, _ = read_until(body, "wet")

    shown = {2: "Cold"}
    for name, data in events:
        if name == "message":
            shown[data["message"]["seq"]] = data["message"]["text"]
        elif name == "text":
            shown[data["seq"]] = shown[data["seq"]][: data["offset"]] + data["text"]
    assert shown == {2: "Cold and wet."}


def test_changes_of_stored_messages_are_events_and_a_deletion_is_the_last(chat: Context) -> None:
    chat.append(QUESTION)
    events = chat.events(after_seq=1)
    assert [next(events), next(events)] == [HiddenEvent([], 0), TurnEvent(None)]

    chat.patch_message_metadata("q", {"rating": "up"})
    assert next(events) == MetadataEvent(1, {"rating": "up"})
    chat.erase_message("q")
    assert ErasedEvent(1) in events
    chat.delete()
    assert list(events)[-1] == DeletedEvent()


def test_a_body_ends_after_its_duration_and_a_foreign_id_is_refused(chat: Context) -> None:
    chat.append(QUESTION)

    assert b"".join(chat.sse(duration_s=0)).startswith(b"retry: 250\n\n")
    with pytest.raises(InvalidRequest):
        chat.sse("1&format=x")
