"""The files that `import` reads: their containers, their shapes, and the errors for others."""

import codecs
import gzip
import io
import json
import zipfile
from pathlib import Path
from typing import Any

import pytest

from context_windows.errors import InvalidFileError
from context_windows.readers import files
from context_windows.readers.files import (
    Conversation,
    ConversationFile,
    Entry,
    open_conversations,
    parse_entry,
    parse_record,
)
from support.formats.said_texts import check_nothing_is_lost

HI = [{"role": "user", "content": "Hi"}]
TWO = [{"id": "a", "messages": HI}, {"id": "b", "messages": HI}]
TWO_LINES = "".join(json.dumps(each) + "\n" for each in TWO).encode()


def read_all(content: bytes) -> list[Entry]:
    file = ConversationFile(io.BufferedReader(io.BytesIO(content)), len(content))
    return list(iter(file.next, None))


def zipped(members: dict[str, Any]) -> bytes:
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, value in members.items():
            archive.writestr(name, json.dumps(value))
    return content.getvalue()


def outline(conversation: Conversation) -> list[tuple[Any, ...]]:
    """Each part as its speaker and its values."""
    return [
        (message["role"], *part.values())
        for message in conversation.messages
        for part in message["parts"]
    ]


@pytest.mark.parametrize(
    "content",
    [
        TWO_LINES,
        codecs.BOM_UTF8 + TWO_LINES,
        gzip.compress(TWO_LINES, mtime=0),
        json.dumps(TWO).encode(),
        b"\n" + json.dumps(TWO, indent=2).encode(),
        zipped({"user.json": {}, "export/conversations.json": TWO}),
        zipped({"conversations-001.json": TWO[1:], "conversations-000.json": TWO[:1]}),
    ],
    ids=["lines", "bom", "gzip", "array", "indented", "zip", "zip-in-pieces"],
)
def test_the_content_decides_how_a_file_is_read(content: bytes) -> None:
    assert [entry.conversation for entry in read_all(content)] == [
        Conversation("a", HI),
        Conversation("b", HI),
    ]


def test_a_file_may_be_one_indented_conversation() -> None:
    (entry,) = read_all(json.dumps(TWO[0], indent=2).encode())
    assert entry.conversation == Conversation("a", HI)


def test_settings_are_read_and_other_fields_become_metadata() -> None:
    found = parse_record(
        {**TWO[0], "token_budget": 4000, "metadata": {"team": 1}, "policy": None}
        | {"label": True, "rejected": "x" * 20_000}
    )
    assert found.config == {"token_budget": 4000, "metadata": {"team": 1, "label": True}}
    assert list(found.left_out) == ["fields 'rejected' that are too large for metadata"]


def test_fields_that_the_store_assigns_are_ignored() -> None:
    kept = {"role": "user", "parts": [{"type": "text", "text": "Hi"}], "token_count": 9}
    kept["inserted_at"] = "2024-01-01T00:00:00.000Z"
    message = {**kept, "seq": 7}
    assert parse_record({"id": "a", "messages": [message]}).messages == [kept]


def test_a_conversation_without_a_usable_id_gets_the_same_one_in_every_run() -> None:
    first, again = parse_record({"messages": HI}), parse_record({"messages": HI})
    assert first.id == again.id != parse_record({"messages": HI * 2}).id
    assert parse_record({"id": 7, "messages": HI}).id == "7"
    path = parse_record({"id": "a/b", "messages": HI})
    assert "/" not in path.id and path.config == {"metadata": {"id": "a/b"}}


def test_an_id_of_the_greatest_length_is_kept() -> None:
    assert parse_record({**TWO[0], "id": "x" * 256}) == Conversation("x" * 256, HI)


def test_equal_conversations_without_ids_stay_apart() -> None:
    found = read_all(json.dumps([{"messages": HI}] * 3).encode())
    assert len({entry.conversation.id for entry in found if entry.conversation}) == 3


def test_half_a_character_does_not_cost_the_file() -> None:
    cut = [{"messages": [{"role": "user", "content": "cut \ud83d"}]}]
    (entry,) = read_all(json.dumps(cut).encode())
    assert entry.conversation and entry.conversation.messages[0]["content"] == "cut \ufffd"


def test_sharegpt_has_calls_and_results_without_ids() -> None:
    said = [
        ("human", "Weather?"),
        ("function_call", '{"name": "weather", "arguments": {"city": "Oslo"}}'),
        ("observation", "rain"),
        ("gpt", "It rains."),
        ("tool", "no call asked for this"),
    ]
    record = {"system": "Be brief.", "conversations": [{"from": a, "value": b} for a, b in said]}
    found = parse_record(record)
    assert found.messages.pop(0) == {"role": "system", "content": "Be brief."}
    assert outline(found) == [
        ("user", "text", "Weather?"),
        ("assistant", "tool_call", "call_1", "weather", {"city": "Oslo"}),
        ("tool", "tool_result", "call_1", "rain"),
        ("assistant", "text", "It rains."),
        ("user", "text", "no call asked for this"),
    ]


def gpt_node(parent: str, role: str, content: dict[str, Any], **more: Any) -> dict[str, Any]:
    return {"parent": parent, "message": {"author": {"role": role}, "content": content, **more}}


def test_a_chatgpt_export_has_all_branches_and_the_shown_one_is_active() -> None:
    photo = {"content_type": "image_asset_pointer", "asset_pointer": "sediment://1"}
    thoughts = {"content_type": "thoughts", "thoughts": [{"content": "Add them."}]}
    facts = {"create_time": 1700000000.5, "metadata": {"model_slug": "gpt-4o"}}
    mapping = {
        "last": gpt_node("result", "assistant", {"parts": ["2"]}, recipient="all", **facts),
        "root": {"message": None, "parent": None},
        "hidden": gpt_node("root", "system", {"parts": [""]}),
        "question": gpt_node("hidden", "user", {"parts": [photo, "Sum?"]}),
        "thought": gpt_node("question", "assistant", thoughts),
        "call": gpt_node("thought", "assistant", {"text": "1+1"}, recipient="python"),
        "result": gpt_node("call", "tool", {"text": "2"}),
        "regenerated": gpt_node("question", "assistant", {"parts": ["3"]}, create_time=1.8e9),
    }
    found = parse_record({"id": "g", "title": "Sums", "mapping": mapping, "current_node": "last"})
    check_nothing_is_lost(mapping, found)
    assert outline(found) == [
        ("user", "text", "[file not imported: sediment://1]\n\nSum?"),
        ("assistant", "reasoning", "Add them."),
        ("assistant", "tool_call", "call_1", "python", {"input": "1+1"}),
        ("tool", "tool_result", "call_1", "2"),
        ("assistant", "text", "2"),
        ("assistant", "text", "3"),
    ]
    assert found.messages[4]["metadata"] == {"model": "gpt-4o"}
    assert found.messages[4]["inserted_at"] == "2023-11-14T22:13:20.500Z"
    assert found.config == {"metadata": {"title": "Sums"}}
    assert [each.get("parent") for each in found.messages] == [*[None] * 5, 1]
    assert found.head_seq == 5


def test_an_answer_of_claude_is_split_at_its_results() -> None:
    notes = {"file_name": "notes.txt", "extracted_content": "milk"}
    blocks = [
        {"type": "thinking", "thinking": "Search.", "signature": "abc"},
        {"type": "tool_use", "id": None, "name": "search", "input": {"q": "milk"}},
        {"type": "tool_result", "tool_use_id": None, "content": [{"title": "Shop", "text": "1 €"}]},
        {"type": "text", "text": "One euro."},
    ]
    answer = {"sender": "assistant", "parent_message_uuid": "q"}
    messages = [
        {"uuid": "q", "sender": "human", "text": "Price?", "attachments": [notes]},
        {**answer, "uuid": "new", "created_at": "2026-02-02", "content": blocks, "text": "partial"},
        {**answer, "uuid": "old", "created_at": "2026-01-01", "text": "No idea."},
    ]
    found = parse_record({"uuid": "c", "chat_messages": messages})
    check_nothing_is_lost(messages, found)
    assert outline(found) == [
        ("user", "text", "[file: notes.txt]\nmilk"),
        ("user", "text", "Price?"),
        ("assistant", "text", "No idea."),
        ("assistant", "reasoning", "Search."),
        ("assistant", "tool_call", "call_1", "search", {"q": "milk"}),
        ("tool", "tool_result", "call_1", "Shop\n1 €"),
        ("assistant", "text", "One euro."),
    ]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (b"{", "not JSON"),
        (b"[]", "not an object"),
        (b'{"id":"a","mesages":[]}', "no `messages`, but id, mesages"),
        (b'{"id":"a","messages":["Hi"]}', "`messages` must be a list"),
        (b'{"id":"a","messages":[{"text":"Hi"}]}', "Message 1: The message has no role"),
        (b'{"conversations":[{"from":"human"}]}', "missing required field `value`"),
        (b'{"id":"a","messages":[],"head_seq":1}', "`head_seq` must be"),
        (b'{"messages":[{"role":"user","parts":[],"parent":1}]}', "an earlier message"),
        (b'{"mapping":[]}', "`$.mapping`"),
        (b'{"id":"\xff","messages":[]}', "not UTF-8"),
        pytest.param(b"[" * 100_000, "not JSON", id="deep"),
    ],
)
def test_an_invalid_conversation_has_a_problem(text: bytes, said: str) -> None:
    entry = parse_entry("line 5", text)
    assert entry.conversation is None and said in entry.problem


@pytest.mark.parametrize(
    "content",
    [
        b"role,content\nuser,Hi\n",
        b"%PDF-1.7\n\xff\xfe\n" * 100,
        b'{"instruction": "Add", "output": "2"}\n' * 1000,
        b'{\n  "name": "a package"\n}',
        json.dumps(TWO).encode()[:-9],
        zipped({"photo.json": {}}),
        zipped({"conversations.json": TWO})[:-30],
    ],
    ids=["csv", "pdf", "lines", "object", "cut-array", "zip", "cut-zip"],
)
def test_another_file_gets_one_error(content: bytes) -> None:
    with pytest.raises(InvalidFileError, match=r"(?s)No conversation was found.*ShareGPT"):
        read_all(content)


def test_blank_and_invalid_lines_are_counted_and_the_others_read() -> None:
    found = read_all(b"\n{broken\n  \n" + TWO_LINES)
    assert [(entry.location, bool(entry.problem)) for entry in found] == [
        ("line 2", True),
        ("line 4", False),
        ("line 5", False),
    ]


def test_a_damaged_gzip_file_ends_with_a_problem() -> None:
    content = "".join(
        json.dumps({"id": f"c-{n}", "messages": [{"role": "user", "content": str(n) * n}]}) + "\n"
        for n in range(500)
    )
    found = read_all(gzip.compress(content.encode())[:-2000])
    assert found[-1].conversation is None and "damaged" in found[-1].problem
    assert found[0].conversation is not None


def test_a_line_that_is_too_long_is_reported_and_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "LINE_BYTES_MAX", 100)
    found = read_all(b'{"id":"' + b"a" * 5000 + b'"}\n{"id":"b","messages":[]}\n')
    assert "longer than" in found[0].problem
    assert found[1].conversation is not None and found[1].location == "line 2"


def test_a_missing_file_is_reported_without_a_traceback() -> None:
    with (
        pytest.raises(InvalidFileError, match="cannot be read: No such file"),
        open_conversations("nowhere.jsonl"),
    ):
        pass


def test_the_position_equals_the_size_at_the_end(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text('{"id":"a","messages":[]}\n')
    with open_conversations(str(tmp_path / "a.jsonl")) as file:
        file.next()
        assert file.next() is None
        assert file.position == file.size


def test_a_message_without_a_valid_time_has_that_of_the_one_before_or_of_its_chat() -> None:
    times = [None, "2024-05-02T12:00:00.123456+02:00", "yesterday"]
    messages = [{"sender": "human", "text": "Hi", "created_at": time} for time in times]
    found = parse_record({"created_at": "2024-05-01", "chat_messages": messages})
    assert [each["inserted_at"] for each in found.messages] == [
        "2024-05-01T00:00:00.000Z",
        *["2024-05-02T10:00:00.123Z"] * 2,
    ]


def test_chatgpts_markup_becomes_the_words_and_links_that_the_app_shows() -> None:
    cited = "\ue200cite\ue202turn0search1\ue201"
    said = (
        f'\ue203\ue200entity\ue202["city","Oslo",0]\ue201 is warm.\ue204 {cited}'
        "\ue200filecite\ue202turn0file0\ue201【3†source】 \ue200url\ue202More\ue202turn0\ue201"
        "\ue200cite\ue202tur"
    )
    facts = {"content_references": [{"matched_text": cited, "alt": "([Yr](https://yr.no))"}]}
    mapping = {"a": gpt_node("", "assistant", {"parts": [said]}, metadata=facts)}
    assert outline(parse_record({"mapping": mapping})) == [
        ("assistant", "text", "Oslo is warm. ([Yr](https://yr.no)) More")
    ]
