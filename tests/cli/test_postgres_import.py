"""The quick start's commands bring a Postgres table into a node, with the real psql.

The table has the conversations of the file `$TEST_CONVERSATIONS`, or those of the small sample.
"""

import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from itertools import zip_longest
from pathlib import Path
from typing import Any
from uuid import NAMESPACE_OID, uuid5

import pytest

from context_windows.formats import as_it_came
from support.api.cluster_calls import send
from support.archive.postgres import postgres_server, programs
from support.formats.datasets import ROOT, SAMPLE, read_conversations
from support.nodes.processes import (
    COMMAND,
    RunningNode,
    clean_environment,
    run_command,
    running_node,
)

ESCAPES = {"id": "escapes", "messages": [{"role": "user", "content": 'C:\\new\t"ü",\r\n\\.\n🙂'}]}
CHATS = [*read_conversations(Path(os.environ.get("TEST_CONVERSATIONS") or SAMPLE)), ESCAPES]
IP = "203.0.113.77"

ROWS_COMMANDS, CHATS_COMMANDS = re.findall(
    r"```sh\n(psql .*?)```", (ROOT / "docs/using/moving.md").read_text("utf-8"), re.DOTALL
)
CSV_COMMANDS = """
psql "$DATABASE_URL" -Xc "\\copy (SELECT * FROM messages ORDER BY created_at) TO m.csv CSV HEADER"
.venv/bin/contextstore import m.csv
"""

TABLES = """
CREATE TABLE messages (id uuid PRIMARY KEY, chat_id text, role text, content text,
    tool_calls jsonb, tool_call_id text, name text, ip inet, created_at timestamptz, user_id int);
INSERT INTO messages SELECT * FROM jsonb_populate_recordset(NULL::messages, $rows$%s$rows$);
CREATE TABLE chats AS SELECT DISTINCT chat_id AS id, 42 AS user_id FROM messages;
"""


def time_of(position: int) -> datetime:
    return datetime(2024, 3, 31, 0, 59, tzinfo=UTC) + position * timedelta(seconds=7.001)


def user_of(message: dict[str, Any]) -> int:
    return 42 if message["role"] == "user" else 1


@pytest.fixture(scope="module")
def database() -> Iterator[str]:
    """The URL of a database whose chats took place at once, so that their rows are interleaved."""
    rows: list[dict[str, Any]] = []
    for position, messages in enumerate(zip_longest(*(chat["messages"] for chat in CHATS))):
        for chat, message in zip(CHATS, messages, strict=True):
            if message:
                row = {
                    **message,
                    "id": str(uuid5(NAMESPACE_OID, str(len(rows)))),
                    "chat_id": chat["id"],
                    "ip": IP,
                }
                role = message["role"].replace("assistant", "bot")
                row["user_id"] = user_of(message)
                rows.append({**row, "role": role, "created_at": time_of(position).isoformat()})
    with postgres_server("fsync=off", "timezone=CET-1CEST,M3.5.0,M10.5.0/3") as server:
        psql = [programs() / "psql", server.dsn, "-Xq", "-v", "ON_ERROR_STOP=1"]
        subprocess.run(psql, input=(TABLES % json.dumps(rows[::-1])).encode(), check=True)
        yield server.dsn


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RunningNode]:
    with running_node(tmp_path / "data", "--shards", "2") as running:
        yield running


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize(
    "commands",
    [
        pytest.param(ROWS_COMMANDS, id="rows"),
        pytest.param(CHATS_COMMANDS, id="chats", marks=pytest.mark.slow),
        pytest.param(CSV_COMMANDS, id="csv", marks=pytest.mark.slow),
    ],
)
def test_a_table_comes_in_and_goes_out_equal_with_its_times(
    commands: str, database: str, node: RunningNode, tmp_path: Path
) -> None:
    path = f"{programs()}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-ec", commands.replace(".venv/bin/contextstore", shlex.join(COMMAND))],
        cwd=tmp_path,
        env=clean_environment(DATABASE_URL=database, CONTEXTSTORE_URL=node.url, PATH=path),
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 0, done.stderr
    count = sum(len(chat["messages"]) for chat in CHATS)
    assert f"Imported {len(CHATS)} contexts: {count:,} messages appended" in done.stdout
    assert f"Fields 'ip' kept as message metadata: {count:,}" in done.stderr
    lines = run_command("export", "--where", "user_id=42", "--url", node.url).stdout.splitlines()
    exported = {line["id"]: line["messages"] for line in map(json.loads, lines)}
    for chat in CHATS:
        pairs = zip(exported[chat["id"]], chat["messages"], strict=True)
        for position, (stored, given) in enumerate(pairs):
            assert in_openai_format(stored) == without_blanks(given)
            assert datetime.fromisoformat(stored["inserted_at"]) == time_of(position)
            assert int(stored["metadata"].pop("user_id")) == user_of(given)
            assert stored["metadata"] == {"ip": IP}
        created_at = send(f"{node.url}/v1/contexts/{chat['id']}")["created_at"]
        assert datetime.fromisoformat(created_at) == time_of(0)
        window = send(f"{node.url}/v1/contexts/{chat['id']}/context?format=openai")
        assert window["messages"] and IP not in json.dumps(window)


@pytest.mark.slow
def test_times_that_go_backwards_are_refused_unless_asked(node: RunningNode) -> None:
    rows = b"chat_id,role,content,created_at\na,bot,Hello,2024-05-02\na,user,Hi,2024-05-01\n"
    command = ["import", "-", "--url", node.url]
    for options in [], ["--dry-run"]:
        done = run_command(*command, *options, stdin=rows)
        assert done.returncode == 1 and b"--keep-order" in done.stderr
    assert not send(f"{node.url}/v1/contexts")["contexts"]
    assert run_command(*command, "--keep-order", stdin=rows).returncode == 0
    assert send(f"{node.url}/v1/contexts/a")["created_at"].startswith("2024-05")


@pytest.mark.slow
def test_a_second_import_keeps_the_metadata_that_an_app_has_added(node: RunningNode) -> None:
    rows = b"chat_id,user_id,role,content\na,42,user,Hi\n"
    command, url = ["import", "-", "--url", node.url], f"{node.url}/v1/contexts/a"
    assert run_command(*command, stdin=rows).returncode == 0
    send(f"{url}/metadata", "PATCH", {"metadata": {"title": "Pets"}})
    assert run_command(*command, stdin=rows + b"a,,assistant,Hello\n").returncode == 0
    assert send(url)["metadata"] == {"user_id": "42", "user": "42", "title": "Pets"}


@pytest.mark.slow
def test_a_second_import_neither_extends_nor_takes_the_chat_of_another_user(
    node: RunningNode,
) -> None:
    command, url = ["import", "-", "--url", node.url], f"{node.url}/v1/contexts"
    header = b"session_id,user_id,role,content\n"
    assert run_command(*command, stdin=header + b"a,42,user,Hi\nb,,user,Hi\n").returncode == 0

    rows = b"a,43,user,Hi\na,43,user,My PIN is 1234\nb,43,user,Hello\n"
    done = run_command(*command, stdin=header + rows)

    assert done.returncode == 1 and b"two users, `user_id` '42' and '43'" in done.stderr
    found = [send(f"{url}/{name}") for name in "ab"]
    assert [each["last_seq"] for each in found] == [1, 1]
    assert [each["metadata"] for each in found] == [{"user_id": "42", "user": "42"}, {}]


def in_openai_format(stored: dict[str, Any]) -> dict[str, Any]:
    if "source" not in stored:
        (part,) = stored["parts"]
        return without_blanks({"role": stored["role"], "content": part["text"]})
    return without_blanks(as_it_came(stored) | {"id": None, "metadata": None})


def without_blanks(message: dict[str, Any]) -> dict[str, Any]:
    """A table has no absent fields, and CSV has an empty text in place of NULL."""
    return {name: value for name, value in message.items() if value}


def test_a_database_url_gets_the_command_that_writes_its_rows() -> None:
    done = run_command("import", "postgresql://app:hunter2@db/chats", "--dry-run")

    assert done.returncode == 2
    assert ROWS_COMMANDS.splitlines()[0] in done.stderr.decode()
    assert b"hunter2" not in done.stdout + done.stderr
