"""A page follows a chat by typed events, or by the same as server-sent events."""

from collections.abc import Iterator
from contextlib import closing
from queue import Queue

import pytest

from contextstore import Context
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
def words(chat: Context) -> Iterator[Queue[str | None]]:
    """What the model says to `QUESTION`. None ends its answer."""
    words: Queue[str | None] = Queue()
    reply = chat.respond(QUESTION, lambda window: iter(words.get, None))
    yield words
    words.put(None)
    reply.result()


def test_the_pieces_add_up_to_the_stored_text(chat: Context, words: Queue[str | None]) -> None:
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
