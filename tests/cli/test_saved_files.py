"""`import` reads a file as a spreadsheet, a shell or a database tool saves it, or says why not."""

import csv
import gzip
import io
import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from context_node.cli import main
from context_windows.errors import InvalidFileError
from context_windows.readers.files import Conversation, ConversationFile

NAMES = ["chat_id", "role", "content", "created_at", "catégorie, l'été"]
ROWS = [
    ["1", "user", 'Café; "crème",\tthé | 5 €\nou non ?', "2024-03-04T10:00:00Z", "a"],
    ["2", "user", "NULL", "2024-03-04T10:00:01Z", ""],
    ["1", "assistant", " Oui", "2024-03-04T10:00:02Z", "b"],
]
OBJECTS = [{name: cell for name, cell in zip(NAMES, row, strict=True) if cell} for row in ROWS]
LINES = "".join(json.dumps(each, ensure_ascii=False) + "\r\n" for each in OBJECTS)
HEADER = "chat_id,role,content\n"


def table(names=NAMES, rows=ROWS, **dialect) -> str:
    csv.writer(text := io.StringIO(), **dialect).writerows([names, *rows])
    return text.getvalue()


def read(content: bytes, encoding: str | None = None) -> list[Conversation | str]:
    file = ConversationFile(io.BufferedReader(io.BytesIO(content)), None, encoding=encoding)
    return [entry.conversation or entry.problem for entry in iter(file.next, None)]


def dry_run(folder: Path, content: bytes, *options: str) -> Result:
    (folder / "file").write_bytes(content)
    command = ["import", str(folder / "file"), "--dry-run", *options]
    return CliRunner().invoke(main, command, color=True)


@pytest.fixture(scope="module")
def clean() -> list[Conversation | str]:
    found = read(LINES.encode())
    texts = [[message["content"] for message in chat.messages] for chat in found]
    assert texts == [[ROWS[0][2], " Oui"], ["NULL"]]
    return found


@pytest.mark.parametrize("separator", ",;\t|")
@pytest.mark.parametrize("title", ["", "Chats of May\n\n", "Chats{0}{0}\r\n{0}\r\n", "sep={0}\n"])
def test_each_dialect_reads_like_a_clean_file(clean, separator: str, title: str) -> None:
    for quoting in csv.QUOTE_MINIMAL, csv.QUOTE_ALL:
        content = title.format(separator) + table(delimiter=separator, quoting=quoting)
        assert read(content.encode()) == clean


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_unicode_is_detected(clean, encoding: str) -> None:
    for content in table(delimiter="\t"), LINES, "\n" + json.dumps(OBJECTS, indent=2):
        assert read(content.encode(encoding)) == clean
        assert read(gzip.compress(content.encode(encoding)), "cp1252") == clean


def test_a_long_text_in_utf16_arrives_whole() -> None:
    text = "😀a\u2028\x85" * 50_000
    [chat] = read(f"{HEADER}1,user,{text}\n".encode("utf-16"))
    assert chat.messages[0]["content"] == text


@pytest.mark.parametrize(
    "content",
    [
        table(lineterminator="\r"),
        table(["Chat ID", "Role", " Content ", "Created-At", NAMES[4]]),
        table([*NAMES, "", ""], [[*row, "", ""] for row in ROWS]),
        table([*NAMES, "chat_id"], [[*row, row[0]] for row in ROWS]),
        table([*NAMES, "parent_id", "name"], [[*row, "NULL", "\\N"] for row in ROWS]),
        table() + ",,,,\r\n\r\n",
        table(rows=ROWS[:1]) + "\ufeff" + table(rows=ROWS[1:]),
        table(quoting=csv.QUOTE_ALL).replace('","', '", "'),
        table() + "  \r\n",
        table(rows=[[row[0], row[1].ljust(10), *row[2:]] for row in ROWS]),
    ],
    ids=[
        "mac",
        "words",
        "unnamed",
        "join",
        "nulls",
        "blank",
        "appended",
        "spaces",
        "indent",
        "char",
    ],
)
def test_an_untidy_table_reads_like_a_clean_file(clean, content: str) -> None:
    assert read(content.encode()) == clean


@pytest.mark.parametrize("content", [table(delimiter=";"), LINES, f"{HEADER}1,user,é"])
def test_a_code_page_is_named_and_never_guessed(tmp_path: Path, content: str) -> None:
    saved = content.encode("cp1252")

    refused = dry_run(tmp_path, saved)

    assert refused.exit_code and "It is not UTF-8" in refused.stderr
    assert dry_run(tmp_path, saved, "--encoding", "cp1252").exit_code == 0
    assert read(saved, "cp1252") == read(content.encode())


@pytest.mark.parametrize("name", ["ansi-7", "base64", ""])
def test_an_unknown_encoding_is_refused(tmp_path: Path, name: str) -> None:
    assert "use a name such as" in dry_run(tmp_path, LINES.encode(), "--encoding", name).stderr


@pytest.mark.parametrize("missing", ["NULL", "\\N", "", " ", "None", "nan", "#N/A", "1.2E+17"])
def test_rows_without_a_chat_never_become_one(missing: str) -> None:
    rows = [[chat, "user", "Hi"] for chat in ("1", missing, missing)]
    objects = [dict(zip(NAMES, row, strict=False)) for row in rows]

    for content in table(NAMES[:3], rows), json.dumps(objects):
        with pytest.raises(InvalidFileError, match=r"In (line 3|conversation 2): `chat_id` is"):
            read(content.encode())


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (b"chat_id,role,content,ts,ts\n1,user,Hi,1,2\n", "line 2: The column `ts` is there twice"),
        (b"chat_id,role,content,Content\n1,user,Hi,\n", "`Content` is there twice"),
        (b'{"chat_id":1,"role":"user","content":"Hi","chat_id":2}', "`chat_id` is there twice"),
        (f"\n1,user,Hi\n{HEADER}2,user,Hi\n".encode(), "line 2: It comes before the header"),
        (f"Title\n{HEADER}1;user;Hi\n".encode(), "line 3: .* separator ',': 1 values for 3"),
        (b"role;content\nuser;Hi\n", "names no chat"),
        (b"Nr;Rolle;Inhalt\n1;user;Hi\n", "nor the header of a table"),
        (table().encode("utf-16")[:-1], "not text in UTF-16 or UTF-32: truncated"),
    ],
)
def test_an_ambiguous_file_is_refused_with_its_cause(content: bytes, cause: str) -> None:
    with pytest.raises(InvalidFileError, match=cause):
        read(content)


def test_columns_with_similar_names_are_both_kept() -> None:
    row = {"_id": "x", "id": "m", "chat_id": 1, "chatId": None, "role": "user", "content": "Hi"}

    [chat] = read(json.dumps(row).encode())

    assert (chat.messages[0]["id"], chat.messages[0]["metadata"]) == ("m", {"_id": "x"})


def test_the_command_says_what_it_has_skipped(tmp_path: Path) -> None:
    done = dry_run(tmp_path, b"Title\nchat_id,role,content,ip\n1,user,Hi,NULL\n2,user,Hi,NULL\n")

    assert "Lines before the header, skipped: 1\n" in done.stderr
    assert "Values NULL read as missing: 2\n" in done.stderr


@pytest.mark.parametrize(
    "content",
    [
        f'{HEADER}"@",robot,Hi\n',
        f'{HEADER}1,"@",Hi\n',
        'chat_id,role,content,"a\x1b[2J","a\x1b[2J"\n1,user,Hi,1,2\n',
        '{"@": 1}',
        '{"user": {"@": 1}, "messages": [{"role": "user", "content": "Hi"}]}',
        '{"uuid": "c", "@": 1, "chat_messages": [{"sender": "human", "content": [{"type": "@"}]}]}',
    ],
)
def test_no_control_character_of_the_file_is_printed(tmp_path: Path, content: str) -> None:
    controls = "\x1b[2J\x07\x9b\u202e\r\nImported"
    written = json.dumps(controls)[1:-1] if content.startswith("{") else controls

    output = dry_run(tmp_path, content.replace("@", written).encode()).output

    assert "\\x1b[2J" in output
    assert output.replace("\n", "").isprintable() and "\nImported" not in output
