"""Real shapes of files that an import used to accept and misread, or to refuse as a whole."""

import io
import json
from collections.abc import Callable
from typing import Any

import pytest

from context_node.cli.conversations.alignment import align
from context_node.cli.conversations.owners import OwnerFinder
from context_windows.errors import InvalidFileError
from context_windows.formats import write_window
from context_windows.readers.files import Conversation, ConversationFile, parse_record
from context_windows.readers.rows import InvalidRecord, stored_form
from context_windows.readers.transcripts import GOES_BACKWARDS
from support.formats.program_outputs import OUTPUTS
from support.formats.said_texts import check_nothing_is_lost


def table(*rows: dict[str, Any]) -> Conversation:
    lines = "\n".join(map(json.dumps, rows)).encode()
    entry = ConversationFile(io.BufferedReader(io.BytesIO(lines)), None).next()
    assert entry and entry.conversation, entry
    return entry.conversation


def active(messages: list[dict[str, Any]], head_seq: int | None = None) -> list[str]:
    texts, seq = [], head_seq or len(messages)
    while seq:
        texts.append(stored_form(messages[seq - 1])["parts"][0]["text"])
        seq = messages[seq - 1].get("parent", seq - 1)
    return texts[::-1]


def row(text: str, parent: str | None = None, **more: Any) -> dict[str, Any]:
    role = "user" if text[0] == "q" else "assistant"
    return {"chat_id": "c", "id": text, "role": role, "content": text, "parent_id": parent, **more}


def dated(listed: str, minutes: str) -> dict[str, str]:
    pairs = zip(listed.split(), minutes, strict=True)
    return {text: f"2024-10-17T03:2{minute}:55Z" for text, minute in pairs}


def of_claude(times: dict[str, str]) -> Conversation:
    senders = {"q": "human", "a": "assistant"}
    messages = [
        {"uuid": text, "text": text, "sender": senders[text[0]], "created_at": time}
        for text, time in times.items()
    ]
    return parse_record({"uuid": "c", "chat_messages": messages})


def of_librechat(times: dict[str, str]) -> Conversation:
    messages = [
        {"messageId": text, "text": text, "isCreatedByUser": text[0] == "q", "createdAt": time}
        for text, time in times.items()
    ]
    return parse_record({"conversationId": "c", "messages": messages})


def of_table(times: dict[str, str]) -> Conversation:
    return table(*[row(text, created_at=time) for text, time in times.items()])


def test_an_export_without_parents_is_read_in_the_order_of_time() -> None:
    """Claude's export of October 2024, as tests/artifacts.json in simonw/claude-to-sqlite has it:
    the list is out of order, and a question has the time of its answer."""
    messages = [
        {
            "uuid": text,
            "text": text,
            "sender": sender,
            "created_at": f"2024-10-17T03:2{text[1]}:55Z",
        }
        for text, sender in (
            ("a2", "assistant"),
            ("q2", "human"),
            ("q1", "human"),
            ("a1", "assistant"),
        )
    ]
    chat = parse_record({"uuid": "c", "account": {"uuid": "u"}, "chat_messages": messages})

    check_nothing_is_lost(messages, chat)
    assert active(chat.messages, chat.head_seq) == ["q1", "a1", "q2", "a2"]
    assert [*chat.notes] == ["Conversations whose messages were put into the order of their times"]


@pytest.mark.parametrize(
    ("listed", "minutes"),
    [
        ("q1 a1 a2 q2", "1122"),
        ("a1 q1 a2 q2", "1122"),
        ("q1 a1 q2 a2", "1111"),
        ("q1 a1 q2 a2", "1223"),
    ],
)
@pytest.mark.parametrize("read", [of_claude, of_librechat, of_table])
def test_an_answer_follows_the_question_whose_time_it_has(
    listed: str, minutes: str, read: Callable[[dict[str, str]], Conversation]
) -> None:
    chat = read(dated(listed, minutes))

    assert active(chat.messages, chat.head_seq) == ["q1", "a1", "q2", "a2"]


@pytest.mark.parametrize("read", [of_claude, of_librechat])
def test_a_question_without_an_answer_takes_no_later_one(
    read: Callable[[dict[str, str]], Conversation],
) -> None:
    chat = read(dated("a0 q0 q1 a2 q2 a3 q3", "0012233"))

    assert active(chat.messages, chat.head_seq) == ["q0", "a0", "q1", "q2", "a2", "q3", "a3"]
    assert not chat.notes[GOES_BACKWARDS]


@pytest.mark.parametrize("read", [of_claude, of_librechat, of_table])
def test_an_import_asks_if_nothing_tells_which_question_has_no_answer(
    read: Callable[[dict[str, str]], Conversation],
) -> None:
    chat = read(dated("q1 a1 q2 a2 q3", "12233"))

    assert active(chat.messages, chat.head_seq) == ["q1", "a1", "q2", "a2", "q3"]
    assert chat.notes[GOES_BACKWARDS]


@pytest.mark.parametrize("read", [of_claude, of_librechat, of_table])
def test_answers_keep_their_place_if_each_has_the_time_of_the_next_question(
    read: Callable[[dict[str, str]], Conversation],
) -> None:
    chat = read(dated("q1 a1 q2 a2 q3 a3", "122334"))

    assert active(chat.messages, chat.head_seq) == ["q1", "a1", "q2", "a2", "q3", "a3"]
    assert not chat.notes[GOES_BACKWARDS]


@pytest.mark.parametrize(
    ("listed", "minutes"),
    [("a0 q1 a1", "112"), ("a0 a00 q1 a1", "1112"), ("a0 q1 a1 q2 a2", "11111")],
)
def test_a_greeting_that_is_stored_with_the_first_question_stays_before_it(
    listed: str, minutes: str
) -> None:
    chat = of_table(dated(listed, minutes))

    assert active(chat.messages) == listed.split()
    assert not chat.notes[GOES_BACKWARDS]


@pytest.mark.parametrize(
    ("listed", "minutes"),
    [("a2 q1 a1", "111"), ("a1 q1 a2 q2", "1111")],
)
def test_rows_whose_order_nothing_tells_count_as_shuffled(listed: str, minutes: str) -> None:
    assert of_table(dated(listed, minutes)).notes[GOES_BACKWARDS]


def test_an_import_asks_if_the_messages_of_a_line_name_two_chats() -> None:
    def line(*threads: str | None) -> dict[str, Any]:
        messages = [{"role": "user", "content": "Hi", "thread_id": each} for each in threads]
        return {"id": "s", "messages": messages}

    with pytest.raises(InvalidRecord, match="differ in their `thread_id`"):
        parse_record(line(None, "t1", "t2"))
    assert len(parse_record(line("t1", None, "t1")).messages) == 3


@pytest.mark.parametrize("topics", [("t1", "t2"), (None, "t2"), ("t1", None)])
def test_an_import_asks_if_another_column_divides_a_chat(topics: tuple[str | None, ...]) -> None:
    """In LobeChat's table, `session_id` names the assistant, and `topic_id` the chat."""
    rows = [
        {"role": "user", "content": "Hello", "session_id": "s", "topic_id": topic}
        for topic in topics
    ]

    with pytest.raises(InvalidFileError, match="names the chat: `session_id` or `topic_id`"):
        table(*rows)
    assert len(table(rows[0], rows[0]).messages) == 2

    of_default_assistant = [{**each, "session_id": None} for each in rows]
    for record in of_default_assistant, {"id": "s", "messages": rows}:
        with pytest.raises(InvalidRecord, match="differ in their `topic_id`"):
            parse_record(record)
    with pytest.raises(InvalidFileError, match="names no chat"):
        table(*of_default_assistant)


@pytest.mark.parametrize("encode", [json.dumps, dict])
def test_mastras_table_is_read_as_messages_of_its_user(encode: Any) -> None:
    """A column of text has the content as a string, and one of jsonb as an object."""
    rows = OUTPUTS["mastra_rows"]
    chat = table(*[{**each, "content": encode(json.loads(each["content"]))} for each in rows])

    stored = [
        {"seq": at, "metadata": {}, **stored_form(each)} for at, each in enumerate(chat.messages, 1)
    ]
    sent = write_window(stored, "openai").body["messages"]
    assert [each["content"] for each in sent[:4]] == ["Weather?", None, "Sun", "Fine."]
    assert sent[4]["content"][1]["image_url"] == {"url": "https://example.com/a.png"}
    owned = OwnerFinder(None, None).with_owner(chat)
    assert owned.config["default_metadata"] == {"resourceId": "ana", "user": "ana"}
    assert "Conversations by the column 'thread_id', in the file's order" in chat.notes


@pytest.mark.parametrize(
    ("rows", "shown"),
    [
        ([row("q1"), row("a1", "q1"), row("a2", "q1"), row("q2", "a2")], "q1 a2 q2"),
        ([row("q1"), row("a1", "q1"), row("a2", "q1"), row("q2")], "q1 a2 q2"),
        ([row("q1"), row("a1", "q1"), row("q2", "a1"), row("q3"), row("a3", "q3")], "q3 a3"),
        # The column is younger than the chat, a parent is missing, or the user quotes a message.
        ([row("q1"), row("a1"), row("q2"), row("a2", "q2"), row("q3", "a2")], "q1 a1 q2 a2 q3"),
        ([row("q1"), row("a1", "q1"), row("q2", "x"), row("q3", "q2")], "q1 a1 q2 q3"),
        ([row("q1"), row("q2"), row("q3"), row("q4", "q1")], "q1 q2 q3 q4"),
    ],
)
def test_a_parent_id_makes_a_branch(rows: list[dict[str, Any]], shown: str) -> None:
    chat = table(*rows)

    assert active(chat.messages) == shown.split() and len(chat.messages) == len(rows)


@pytest.mark.parametrize(
    "columns",
    [{"session_id": "s"}, {"sent_at": 1.7e9, "created_at": 1.6e9}],
)
def test_an_import_asks_if_two_columns_could_be_meant(columns: dict[str, Any]) -> None:
    with pytest.raises(InvalidFileError, match=f"Which column.*{[*columns][-1]}"):
        table(row("q1", **columns))


@pytest.mark.parametrize("id", ["a2", "a1"], ids=["a new row", "the same row"])
def test_an_answer_that_the_old_app_has_replaced_becomes_a_branch(id: str) -> None:
    def numbered(messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
        return [{**stored_form(each), "seq": seq} for seq, each in enumerate(messages, 1)]

    first = table(row("q1"), row("a1")).messages
    second = table(row("q1"), row("a2", id=id), row("q2")).messages
    both = [*first, *align(numbered(first), second, 2).new]

    assert active(both) == ["q1", "a2", "q2"] and len({each["id"] for each in both}) == 4
    assert align(numbered(both), second, 4).new == []
    assert not align(numbered(first), table(row("q2")).messages, 2).is_same_chat


def test_two_chats_that_begin_alike_are_not_merged() -> None:
    one, other = (
        [{"role": "assistant", "content": "Hi"}, {"role": "user", "content": at}] for at in "ab"
    )
    stored = [{**stored_form(each), "seq": seq} for seq, each in enumerate(one, 1)]

    assert not align(stored, other, 2).is_same_chat


@pytest.mark.parametrize("text", ["[1, 2]", '["a"]', '{"parts": [{"type": "bolt"}]}', "[]"])
def test_json_that_a_user_has_pasted_stays_text(text: str) -> None:
    assert active(table(row("q1", content=text)).messages) == [text]


def test_a_node_without_a_role_is_named_and_the_rest_is_imported() -> None:
    """Open WebUI creates such a node when it updates a message that the chat lacks."""
    nodes = {
        "q1": {"role": "user", "content": "q1", "childrenIds": ["lost"]},
        "lost": {"done": True},
        "q2": {"role": "user", "content": "q2", "parentId": "lost"},
    }
    chat = parse_record({"id": "c", "chat": {"history": {"messages": nodes, "currentId": "q2"}}})

    assert active(chat.messages, chat.head_seq) == ["q1", "q2"]
    assert ["'lost'" in each and "role" in each for each in chat.left_out] == [True]
