"""The client hides messages from the model, and clears a context."""

import pytest

from contextstore import Conflict, Context, NotFound
from contextstore.events import HiddenEvent


@pytest.fixture
def told(chat: Context) -> Context:
    chat.append(*[{"id": word, "role": "user", "content": word} for word in ("red", "tea", "sun")])
    return chat


def seen(chat: Context) -> list[int]:
    return [message["seq"] for message in chat.window("parts").messages]


def test_a_message_is_hidden_by_its_id_and_shown_by_its_seq(told: Context) -> None:
    assert told.hide("tea") == told.info().version
    assert seen(told) == told.page(branch="visible").seqs == [1, 3]
    assert told.page().hidden == told.page(format="openai").hidden == [2]
    assert told.search("tea") and not told.search("tea", branch="visible")
    told.unhide(2)
    assert (seen(told), told.page().hidden) == ([1, 2, 3], [])
    with pytest.raises(NotFound):
        told.hide("rain")


def test_a_note_among_the_staff_is_no_answer_to_a_hidden_question(told: Context) -> None:
    told.hide("sun")
    told.append({"role": "assistant", "content": "Call them.", "metadata": {"audience": "none"}})

    assert told.withdraw("sun", "No.") == [3]


def test_a_model_cannot_look_up_cleared_messages_until_that_is_undone(told: Context) -> None:
    told.clear(through="tea")
    assert (seen(told), told.info().cleared_seq) == ([3], 2)
    assert "no match" in told.run_history_tool("search_history", {"query": "tea"})
    assert "no message #2" in told.run_history_tool("read_message", {"seq": 2})
    told.clear()
    assert seen(told) == []
    told.unclear()
    assert (seen(told), told.info().cleared_seq) == ([1, 2, 3], 0)
    assert told.run_history_tool("read_message", {"seq": 2}).endswith("tea")


@pytest.mark.parametrize("is_cleared", [False, True])
def test_a_hidden_question_gets_no_further_answer(chat: Context, is_cleared: bool) -> None:
    question = {"id": "q", "role": "user", "content": "Why?"}
    with chat.turn(question) as turn:
        turn.write("So.")
    version = chat.clear() if is_cleared else chat.hide("q")

    for name in ("q", question, 2):
        with pytest.raises(Conflict, match="unhide"), chat.turn(name, regenerate="again"):
            pass

    assert (chat.info().version, chat.page().seqs) == (version, [1, 2])
    with chat.turn(question) as repeated:
        assert repeated.answer == "So."


def test_a_stream_reports_what_is_hidden(told: Context) -> None:
    told.hide(3)
    hidings = (each for each in told.events(after_seq=3) if isinstance(each, HiddenEvent))

    assert next(hidings) == HiddenEvent([[3, 3]], 0)
    told.clear(through=1)
    assert next(hidings) == HiddenEvent([[1, 1], [3, 3]], 1)
