"""`contextstore import` and `export` against a real node."""

import gzip
import json
import signal
import subprocess
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest

from context_windows import fit
from contextstore import Store
from support.api.cluster_calls import download, send
from support.archive.archive_calls import metric
from support.machine.waiting import wait_until
from support.media import png
from support.nodes.processes import (
    COMMAND,
    RunningNode,
    clean_environment,
    run_command,
    running_node,
)

LOOKUP = {
    "id": "call_1",
    "type": "function",
    "function": {"name": "find", "arguments": '{"title": "Stoner"}'},
}


def conversation(number: int, turns: int = 3) -> dict[str, Any]:
    """A conversation in OpenAI's format, with tool calls."""
    messages: list[dict[str, Any]] = [{"role": "system", "content": "Be brief."}]
    for turn in range(turns):
        messages += [
            {"role": "user", "content": f"Question {number}.{turn}"},
            {"role": "assistant", "content": None, "tool_calls": [LOOKUP]},
            {"role": "tool", "tool_call_id": "call_1", "name": "find", "content": "Shelf W 9"},
            {"role": "assistant", "content": f"Answer {number}.{turn}"},
        ]
    return {"id": f"chat-{number:03}", "messages": messages}


def write_lines(path: Path, conversations: list[dict[str, Any]]) -> str:
    text = "".join(json.dumps(one) + "\n" for one in conversations)
    path.write_bytes(gzip.compress(text.encode()) if path.suffix == ".gz" else text.encode())
    return str(path)


def get(node: RunningNode, path: str) -> Any:
    return send(node.url + path)


def imported(
    node: RunningNode, *arguments: str, stdin: bytes = b""
) -> subprocess.CompletedProcess[bytes]:
    return run_command("import", *arguments, "--url", node.url, stdin=stdin)


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RunningNode]:
    with running_node(tmp_path / "data", "--shards", "4") as running:
        yield running


def test_import_keeps_all_messages_in_order(node: RunningNode, tmp_path: Path) -> None:
    """H2."""
    given = [conversation(number) for number in range(20)]
    result = imported(
        node,
        write_lines(tmp_path / "chats.jsonl.gz", given),
        "--batch",
        "5",
        "--budget",
        "3000",
    )
    assert result.returncode == 0, result.stderr
    assert (
        "Imported 20 contexts: 260 messages appended, 0 already existed" in result.stdout.decode()
    )
    for one in given:
        page = get(node, f"/v1/contexts/{one['id']}/messages?limit=1000")
        assert [message["seq"] for message in page["messages"]] == list(range(1, 14))
        assert [message["role"] for message in page["messages"]] == [
            message["role"] for message in one["messages"]
        ]
        assert page["messages"][1]["parts"] == [
            {"type": "text", "text": one["messages"][1]["content"]}
        ]
    assert get(node, "/v1/contexts/chat-000")["token_budget"] == 3000


@pytest.mark.slow
def test_h4_a_second_import_writes_nothing(node: RunningNode, tmp_path: Path) -> None:
    """H4."""
    file = write_lines(tmp_path / "chats.jsonl", [conversation(number) for number in range(10)])
    imported(node, file)
    before = metric(node, "entries_applied_total")
    result = imported(node, file)
    assert result.returncode == 0
    assert "0 messages appended, 130 already existed" in result.stdout.decode()
    assert metric(node, "entries_applied_total") == before > 0


@pytest.mark.slow
def test_h4_an_import_continues_after_a_kill(node: RunningNode, tmp_path: Path) -> None:
    """H4."""
    given = [conversation(number, turns=40) for number in range(30)]
    file = write_lines(tmp_path / "chats.jsonl", given)
    command = [*COMMAND, "import", file, "--url", node.url, "--batch", "3", "--concurrency", "3"]
    process = subprocess.Popen(
        command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env=clean_environment()
    )
    wait_until(lambda: len(get(node, "/v1/contexts")["contexts"]) > 5, "some conversations", 60)
    process.send_signal(signal.SIGKILL)
    process.wait(30)
    result = imported(node, file)
    assert result.returncode == 0, result.stderr
    assert " 0 already existed" not in result.stdout.decode()
    for one in given:
        page = get(node, f"/v1/contexts/{one['id']}/messages?limit=1000")
        questions = [
            message["parts"][0]["text"] for message in page["messages"] if message["role"] == "user"
        ]
        assert questions == [
            message["content"] for message in one["messages"] if message["role"] == "user"
        ]
        assert page["last_seq"] == len(one["messages"])


@pytest.mark.slow
def test_only_new_messages_of_a_longer_conversation_are_appended(
    node: RunningNode, tmp_path: Path
) -> None:
    imported(node, write_lines(tmp_path / "one.jsonl", [conversation(1, turns=2)]))
    result = imported(node, write_lines(tmp_path / "two.jsonl", [conversation(1, turns=5)]))
    assert "12 messages appended, 9 already existed" in result.stdout.decode()


@pytest.mark.slow
def test_a_context_with_newer_messages_is_not_changed(node: RunningNode, tmp_path: Path) -> None:
    file = write_lines(tmp_path / "one.jsonl", [conversation(1)])
    imported(node, file)
    send(
        f"{node.url}/v1/contexts/chat-001/messages",
        "POST",
        {"message": {"role": "user", "content": "And another thing"}},
    )
    result = imported(node, file)
    assert result.returncode == 0
    assert get(node, "/v1/contexts/chat-001")["last_seq"] == 14


@pytest.mark.slow
def test_invalid_lines_are_reported_and_the_others_imported(
    node: RunningNode, tmp_path: Path
) -> None:
    wrong_role = {"id": "bad-role", "messages": [{"role": "User!", "content": "Hi"}]}
    wrong_budget = {**conversation(3), "token_budget": -1}
    lines = [conversation(1), wrong_role, wrong_budget, conversation(2)]
    file = Path(write_lines(tmp_path / "chats.jsonl", lines))
    file.write_bytes(file.read_bytes() + b"{broken\n")
    result = imported(node, str(file))
    said = result.stderr.decode()
    assert result.returncode == 1
    assert "line 2: Message 1: " in said
    assert "role" in next(line for line in said.splitlines() if line.startswith("line 2"))
    assert "line 3 (chat-003): " in said
    assert "line 5: It is not JSON" in said
    assert "3 conversations failed" in said
    assert "Imported 2 contexts: 26 messages" in result.stdout.decode()
    assert len(get(node, "/v1/contexts")["contexts"]) == 2, "no empty context is left"


@pytest.mark.slow
def test_the_export_of_a_chat_app_is_imported_and_another_file_is_not(
    node: RunningNode, tmp_path: Path
) -> None:
    other = imported(node, "-", stdin=b'{"id": "a", "messages": [{"text": "Hi"}]}\n' * 100)
    assert other.returncode == 2 and other.stderr.count(b"no role") == 1
    question = {"sender": "human", "text": "What is this?", "files": [{"file_name": "cat.png"}]}
    chats = [
        {"uuid": "c-1", "name": "Pets", "chat_messages": [question]},
        {"uuid": "c-2", "chat_messages": []},
    ]
    with zipfile.ZipFile(tmp_path / "export.zip", "w") as archive:
        archive.writestr("conversations.json", json.dumps(chats))
    result = imported(node, str(tmp_path / "export.zip"))
    assert result.returncode == 0, result.stderr
    assert b"Left out empty conversations: 1" in result.stderr
    assert [each["id"] for each in get(node, "/v1/contexts")["contexts"]] == ["c-1"]
    assert get(node, "/v1/contexts/c-1")["metadata"] == {"title": "Pets"}


@pytest.mark.slow
def test_a_different_conversation_with_the_same_id_is_rejected(
    node: RunningNode, tmp_path: Path
) -> None:
    """H1."""
    imported(node, write_lines(tmp_path / "one.jsonl", [conversation(1)]))
    result = imported(
        node, write_lines(tmp_path / "two.jsonl", [{**conversation(2), "id": "chat-001"}])
    )
    assert result.returncode == 1
    assert (
        "contains another conversation" in result.stderr.decode()
        and "--prefix" in result.stderr.decode()
    )
    assert get(node, "/v1/contexts/chat-001")["last_seq"] == 13


@pytest.mark.slow
def test_a_second_import_tells_what_it_does_not_change(node: RunningNode) -> None:
    url = "data:image/png;base64," + png(300, 300, padding=300_000)
    picture = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}
    messages = [picture, *conversation(1, turns=260)["messages"], picture]

    def said(messages: list[dict[str, Any]]) -> bytes:
        result = imported(node, "-", stdin=json.dumps({"id": "a", "messages": messages}).encode())
        assert result.returncode == 0, result.stderr
        return result.stderr

    said(messages)
    assert b"Left out" not in said(messages)
    for at in (2, 1_002):  # on two pages
        messages[at] = {"role": "user", "content": "Edited"}
    assert b"Left out changes of messages that the store has already: 2\n" in said(messages)
    assert b"Contexts with more messages than the file, which stay: 1\n" in said(messages[:2])


@pytest.mark.slow
def test_with_its_model_an_imported_chat_is_counted_as_by_fit(node: RunningNode) -> None:
    given = conversation(1)
    imported(node, "-", "--model", "gpt-5.2", stdin=json.dumps(given).encode())
    window = get(node, "/v1/contexts/chat-001/context?format=openai")
    assert window["used_tokens"] == fit(given["messages"], model="gpt-5.2").used_tokens


@pytest.mark.slow
def test_import_does_not_restore_a_deleted_context(node: RunningNode, tmp_path: Path) -> None:
    file = write_lines(tmp_path / "one.jsonl", [conversation(1)])
    imported(node, file)
    send(f"{node.url}/v1/contexts/chat-001", "DELETE")
    result = imported(node, file)
    assert result.returncode == 1 and "was deleted" in result.stderr.decode()
    assert get(node, "/v1/contexts/chat-001")["status"] == "tombstoned"


@pytest.mark.slow
def test_lines_with_the_same_id_are_imported_in_order(node: RunningNode, tmp_path: Path) -> None:
    result = imported(
        node,
        write_lines(
            tmp_path / "twice.jsonl", [conversation(1, turns=2), conversation(1, turns=4)] * 4
        ),
    )
    assert result.returncode == 0, result.stderr
    assert get(node, "/v1/contexts/chat-001")["last_seq"] == 17


@pytest.mark.slow
def test_import_reads_standard_input_and_adds_a_prefix(node: RunningNode) -> None:
    result = imported(node, "-", "--prefix", "old:", stdin=json.dumps(conversation(1)).encode())
    assert result.returncode == 0, result.stderr
    assert get(node, "/v1/contexts/old:chat-001")["last_seq"] == 13


@pytest.mark.slow
def test_a_batch_that_is_too_large_for_the_node_is_split(tmp_path: Path) -> None:
    with running_node(
        tmp_path / "data",
        "--shards",
        "1",
        "--batch-bytes-max",
        "64KiB",
        "--message-bytes-max",
        "64KiB",
    ) as node:
        messages = [
            {"role": "user", "content": f"{number} " + "x" * 10_000} for number in range(20)
        ]
        result = imported(
            node, write_lines(tmp_path / "long.jsonl", [{"id": "long", "messages": messages}])
        )
        assert result.returncode == 0, result.stderr
        assert get(node, "/v1/contexts/long")["last_seq"] == 20


def exported_lines(content: bytes) -> list[dict[str, Any]]:
    return [json.loads(line) for line in content.splitlines()]


def without_times(line: dict[str, Any]) -> dict[str, Any]:
    messages = [
        {name: value for name, value in message.items() if name != "inserted_at"}
        for message in line["messages"]
    ]
    return {**line, "messages": messages}


@pytest.mark.slow
def test_export_and_import_reproduce_the_contexts(node: RunningNode, tmp_path: Path) -> None:
    imported(
        node,
        write_lines(
            tmp_path / "chats.jsonl", [conversation(number, turns=30) for number in range(12)]
        ),
        "--budget",
        "700",
    )
    policy = {"strategy": "last_n", "config": {"clear_tool_results": {"keep_last": 1}}}
    send(
        f"{node.url}/v1/contexts/chat-003", "PUT", {"metadata": {"team": "blue"}, "policy": policy}
    )
    first = run_command("export", "--url", node.url)
    assert first.returncode == 0, first.stderr
    assert [line["id"] for line in exported_lines(first.stdout)] == [
        f"chat-{number:03}" for number in range(12)
    ]
    with running_node(tmp_path / "other", "--shards", "2") as other:
        assert imported(other, "-", stdin=first.stdout).returncode == 0
        second = run_command("export", "--url", other.url)
        used = [
            get(where, "/v1/contexts/chat-003")["used_tokens"] <= 700 for where in (node, other)
        ]
    assert used == [True, True]
    new_uid = {"ancestry": ANY}
    assert [without_times(line) for line in exported_lines(second.stdout)] == [
        without_times(line) | new_uid for line in exported_lines(first.stdout)
    ]


@pytest.mark.slow
def test_an_import_creates_the_named_policies_of_an_export(
    node: RunningNode, tmp_path: Path
) -> None:
    policies = {
        "short": {"strategy": "last_n", "config": {"limit": 2}, "instructions": "Be brief."},
        "hook": {"strategy": "webhook", "config": {"url": "http://127.0.0.1:9/compact"}},
        "gone": {"strategy": "last_n"},
    }
    for name, settings in policies.items():
        send(f"{node.url}/v1/policies/{name}", "PUT", settings)
    lines = [conversation(0) | {"id": name, "policy": {"ref": name}} for name in policies]
    assert imported(node, write_lines(tmp_path / "chats.jsonl", lines)).returncode == 0
    send(f"{node.url}/v1/policies/gone", "DELETE")
    exported = run_command("export", "--url", node.url)
    assert b"gone is deleted" in exported.stderr

    with running_node(tmp_path / "other", "--shards", "2") as other:
        careful = imported(other, "-", stdin=exported.stdout)
        assert careful.returncode == 1 and b"--trust-policies" in careful.stderr
        assert [one["name"] for one in get(other, "/v1/policies")["policies"]] == ["short"]
        assert imported(other, "-", "--trust-policies", stdin=exported.stdout).returncode == 0

        path = "/v1/contexts/short/context?format=openai"
        assert get(other, path)["messages"] == get(node, path)["messages"]
        assert get(other, "/v1/contexts/hook")["policy"]["ref"] == "hook"
        assert get(other, "/v1/contexts/gone")["metadata"] == {}


@pytest.mark.slow
def test_an_interrupted_export_continues_after_the_last_complete_line(
    node: RunningNode, tmp_path: Path
) -> None:
    imported(
        node, write_lines(tmp_path / "chats.jsonl", [conversation(number) for number in range(9)])
    )
    file = tmp_path / "out.jsonl"
    assert run_command("export", str(file), "--url", node.url).returncode == 0
    whole = file.read_bytes()
    for cut in (len(whole) // 2, whole.index(b"\n") + 1, 40, 0):
        file.write_bytes(whole[:cut])
        result = run_command("export", str(file), "--resume", "--url", node.url)
        assert result.returncode == 0, result.stderr
        assert file.read_bytes() == whole


@pytest.mark.slow
def test_export_never_overwrites_a_file(node: RunningNode, tmp_path: Path) -> None:
    (tmp_path / "out.jsonl").write_text("precious\n")
    result = run_command("export", str(tmp_path / "out.jsonl"), "--url", node.url)
    assert result.returncode == 2 and "already exists" in result.stderr.decode()
    assert (tmp_path / "out.jsonl").read_text() == "precious\n"
    for text in "precious\n", "precious", "two\nlines":
        (tmp_path / "out.jsonl").write_text(text)
        result = run_command("export", str(tmp_path / "out.jsonl"), "--resume", "--url", node.url)
        assert result.returncode == 2 and "is not an export" in result.stderr.decode()
        assert (tmp_path / "out.jsonl").read_text() == text


@pytest.mark.slow
def test_export_filters_by_prefix_and_writes_gzip(node: RunningNode, tmp_path: Path) -> None:
    imported(
        node, write_lines(tmp_path / "chats.jsonl", [conversation(number) for number in range(12)])
    )
    file = tmp_path / "some.jsonl.gz"
    assert (
        run_command("export", str(file), "--prefix", "chat-00", "--url", node.url).returncode == 0
    )
    assert len(exported_lines(gzip.decompress(file.read_bytes()))) == 10
    assert run_command("export", str(file), "--resume", "--url", node.url).returncode == 2


@pytest.mark.slow
def test_export_omits_deleted_contexts(node: RunningNode, tmp_path: Path) -> None:
    imported(node, write_lines(tmp_path / "chats.jsonl", [conversation(1), conversation(2)]))
    send(f"{node.url}/v1/contexts/chat-001", "DELETE")
    assert [
        line["id"] for line in exported_lines(run_command("export", "--url", node.url).stdout)
    ] == ["chat-002"]


@pytest.mark.slow
def test_checkpoints_are_exported_but_not_listed(node: RunningNode, tmp_path: Path) -> None:
    ids = [f"a~langgraph:{number}" for number in range(3)] + ["b"]
    lines = [{**conversation(1), "id": id} for id in ids]
    imported(node, write_lines(tmp_path / "chats.jsonl", lines))

    exported = exported_lines(run_command("export", "--url", node.url).stdout)

    assert [line["id"] for line in exported] == ids
    with Store(node.url) as store:
        assert [each.id for each in store.list_page(limit=1).contexts] == ["b"]
        assert [each.id for each in store.list("a~langgraph:")] == ids[:3]


@pytest.mark.slow
def test_an_unreachable_node_causes_exit_code_2_without_a_traceback(tmp_path: Path) -> None:
    file = write_lines(tmp_path / "chats.jsonl", [conversation(1)])
    for command in (("import", file), ("export",)):
        result = run_command(*command, "--url", "http://127.0.0.1:9")
        assert (
            result.returncode == 2
            and b"No node responds" in result.stderr
            and b"Traceback" not in result.stderr
        )


@pytest.mark.slow
@pytest.mark.full
def test_an_interrupted_import_explains_how_to_continue(node: RunningNode, tmp_path: Path) -> None:
    # Large enough that the import cannot finish before the signal, even if this test is slow.
    file = write_lines(
        tmp_path / "chats.jsonl", [conversation(number, turns=50) for number in range(2_000)]
    )
    command = [*COMMAND, "import", file, "--url", node.url, "--batch", "1"]
    process = subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=clean_environment(),
        # If a shell runs the tests in the background, child processes inherit an ignored SIGINT.
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )
    wait_until(lambda: get(node, "/v1/contexts")["contexts"], "the first conversation", 60)
    process.send_signal(signal.SIGINT)
    _, errors = process.communicate(timeout=60)
    assert process.returncode == 130
    assert b"Run the same command again" in errors and b"Traceback" not in errors


@pytest.mark.slow
def test_instructions_and_tools_are_imported_and_exported(
    node: RunningNode, tmp_path: Path
) -> None:
    settings = {"instructions": "Be brief.", "tools": [{"name": "find"}]}
    lines = [{**conversation(0, 1), **settings}, {**conversation(1, 1), "tools": "a hammer"}]
    assert imported(node, write_lines(tmp_path / "in.jsonl", lines)).returncode == 0
    result = run_command("export", str(tmp_path / "out.jsonl"), "--url", node.url)
    assert result.returncode == 0, result.stderr
    first, second = map(json.loads, (tmp_path / "out.jsonl").read_text().splitlines())
    assert settings.items() <= first.items()
    assert "tools" not in second and second["metadata"] == {"tools": "a hammer"}


@pytest.mark.slow
def test_branches_and_tombstones_survive_an_export_and_an_import(node: RunningNode) -> None:
    path = "/v1/contexts/a"
    for text, parent in (("Hi", 0), ("One", 1), ("Two", 1), ("More", 2), ("Oops", 4)):
        body = {"message": {"role": "user", "content": text}, "parent": parent}
        send(f"{node.url}{path}/messages?create=true", "POST", body)
    send(f"{node.url}{path}/branch", "PUT", {"head": 3})
    send(f"{node.url}{path}/messages/5", "DELETE")
    exported = run_command("export", "--url", node.url).stdout

    for _ in range(2):
        assert imported(node, "-", "--prefix", "b", stdin=exported).returncode == 0

    page = get(node, "/v1/contexts/ba/messages?branch=all")
    assert [each.get("parent") for each in page["messages"]] == [None, None, 1, 2, None]
    assert page["head_seq"] == 3 and page["messages"][4]["erased"]
    shown = run_command("show", "ba", "--through", "2", "--url", node.url).stdout.decode()
    assert "1 of 2 (#2, #3)" in shown and "More" in shown and "Two" not in shown


def write_long_chat(chat: str) -> None:
    """A system prompt and 30 messages, of which a window holds about six."""
    send(chat, "PUT", {"token_budget": 400, "policy": {"strategy": "last_n"}})
    send(f"{chat}/messages", "POST", {"message": {"role": "system", "content": "Be brief."}})
    for seq in range(2, 32):
        role = "assistant" if seq % 2 else "user"
        message = {"id": f"m{seq}", "role": role, "content": "word " * 30, "pinned": seq in (2, 4)}
        send(f"{chat}/messages", "POST", {"message": message})


def window_seqs(chat: str) -> set[int]:
    return {each["seq"] for each in send(f"{chat}/context")["messages"]}


@pytest.mark.slow
@pytest.mark.parametrize("selector", [(), ("--prefix", "a")], ids=["all", "selected"])
def test_w3_pins_survive_an_export_and_an_import(
    node: RunningNode, selector: tuple[str, ...]
) -> None:
    chat, copy = f"{node.url}/v1/contexts/a", f"{node.url}/v1/contexts/ba"
    write_long_chat(chat)
    send(f"{chat}/messages/4/pin", "DELETE")
    send(f"{chat}/messages/6/pin", "PUT")
    send(f"{chat}/messages/14/pin", "PUT")
    send(f"{chat}/messages", "POST", {"message": {"role": "user", "content": "Or?"}, "parent": 11})
    exported = run_command("export", *selector, "--url", node.url).stdout

    assert imported(node, "-", "--prefix", "b", "--batch", "7", stdin=exported).returncode == 0

    for each in chat, copy:
        lines = [json.loads(line) for line in download(f"{each}/export").splitlines()]
        assert [line["seq"] for line in lines if line.get("pinned")] == [2, 6, 14]
    send(f"{copy}/branch", "PUT", {"head": 31})
    assert window_seqs(copy) & {2, 4, 6, 8, 14} == {2, 6, 14}


@pytest.mark.slow
@pytest.mark.parametrize("through", [20, 31])
def test_w11_a_cleared_chat_stays_cleared_after_an_import_until_that_is_undone(
    node: RunningNode, through: int
) -> None:
    chat, copy = f"{node.url}/v1/contexts/a", f"{node.url}/v1/contexts/ba"
    write_long_chat(chat)
    send(f"{chat}/messages/19/hidden", "PUT")
    send(f"{chat}/cleared", "PUT", {"through": through})
    exported = run_command("export", "--url", node.url).stdout

    def hidden(chat: str) -> list[int]:
        return [each["seq"] for each in send(f"{chat}/messages")["messages"] if each.get("hidden")]

    for _ in range(2):
        assert imported(node, "-", "--prefix", "b", "--batch", "7", stdin=exported).returncode == 0
        assert (send(copy)["cleared_seq"], send(copy)["metadata"]) == (through, {})
        assert hidden(copy) == hidden(chat) == [*range(2, through + 1)]
        assert not window_seqs(copy) & set(hidden(chat))

    # An app that appends the lines of an export itself must not show them to the model.
    lines = [json.loads(line) for line in download(f"{chat}/export").splitlines()]
    send(f"{node.url}/v1/contexts/c/messages?create=true", "POST", {"messages": lines})
    assert hidden(f"{node.url}/v1/contexts/c") == hidden(chat)

    send(f"{copy}/cleared", "PUT", {"through": 0})
    assert hidden(copy) == [19]
    assert window_seqs(copy) >= {1, 2, 4}


@pytest.mark.slow
def test_an_imported_fork_has_only_its_own_branches(node: RunningNode) -> None:
    def append(context_id: str, text: str, parent: int) -> None:
        body = {"message": {"role": "user", "content": text}, "parent": parent}
        send(f"{node.url}/v1/contexts/{context_id}/messages?create=true", "POST", body)

    for text, parent in (("Hi", 0), ("Left out", 1), ("Copied", 1)):
        append("a", text, parent)
    send(f"{node.url}/v1/contexts/a/fork", "POST", {"id": "f"})
    append("f", "One", 3)
    append("f", "Two", 3)
    send(f"{node.url}/v1/contexts/f/branch", "PUT", {"head": 4})

    exported = run_command("export", "--url", node.url).stdout
    done = imported(node, "-", "--prefix", "b", stdin=exported)

    assert done.returncode == 0 and b"other seqs" not in done.stderr
    assert get(node, "/v1/contexts/bf")["metadata"]["forked_from"] == "ba"
    page = get(node, "/v1/contexts/bf/messages")
    assert [each["parts"][0]["text"] for each in page["messages"]] == ["Hi", "Copied", "One"]
    assert page["siblings"] == {"4": [4, 5]}
    for prefix in "b", "":  # Neither the import nor the original gains a message.
        again = imported(node, "-", "--prefix", prefix, stdin=exported)
        assert again.returncode == 0 and get(node, f"/v1/contexts/{prefix}f")["last_seq"] == 5


@pytest.mark.slow
def test_a_large_photo_survives_an_import_and_an_export(node: RunningNode, tmp_path: Path) -> None:
    url = f"data:image/png;base64,{png(800, 600, padding=1_200_000)}"
    message = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}
    imported(node, write_lines(tmp_path / "chats.jsonl", [{"id": "c", "messages": [message]}]))

    exported = run_command("export", "--url", node.url)
    imported(node, "-", "--prefix", "copy-", stdin=exported.stdout)

    assert get(node, "/v1/contexts/copy-c/messages?format=openai")["messages"] == [message]


def test_a_dry_run_needs_no_node_and_reports_what_would_fail() -> None:
    rows = b"chat_id,sender,text,ip\n1,human,Hi,::1\n1,Support,Hello,\n2,human,Hi,\n"
    command = ["import", "-", "--dry-run", "--url", "http://127.0.0.1:1"]

    refused = run_command(*command, stdin=rows)
    explained = run_command(*command, "--role", "support=assistant", stdin=rows)

    assert refused.returncode == 1 and b"chat_id 1: Message 2: The role 'Support'" in refused.stderr
    assert explained.returncode == 0, explained.stderr
    assert explained.stdout == b"Would import 2 contexts with 3 messages.\n"
    assert b"Roles 'Support' read as assistant: 1\n" in explained.stderr
    assert b"Fields 'ip' kept as message metadata: 1\n" in explained.stderr


@pytest.mark.slow
def test_h11_an_imported_chat_remembers_which_tools_need_an_approval(node: RunningNode) -> None:
    send(f"{node.url}/v1/contexts/a", "PUT", {"needs_approval": [], "may_need_approval": ["pay"]})
    exported = run_command("export", "--url", node.url, "--prefix", "a").stdout

    assert imported(node, "-", "--prefix", "b", stdin=exported).returncode == 0

    assert json.loads(download(f"{node.url}/v1/contexts/ba"))["may_need_approval"] == ["pay"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", ["export a.jsonl", "export a.jsonl.gz", "export --resume old", "backup create ."]
)
def test_other_users_cannot_read_the_chats_that_a_command_writes(
    node: RunningNode, tmp_path: Path, command: str
) -> None:
    imported(node, write_lines(tmp_path / "chats.jsonl", [conversation(1)]))
    (folder := tmp_path / "open").mkdir()
    *words, name = command.split()
    if name == "old":
        (folder / name).touch()
        (folder / name).chmod(0o644)

    subprocess.run(
        [*COMMAND, *words, folder / name, "--url", node.url],
        env=clean_environment(),
        umask=0o022,
        check=True,
    )

    written = {*folder.iterdir()} - {folder / "latest"}  # That file has only a backup's name.
    mode = 0o600 if "export" in words else 0o750
    assert {each.stat().st_mode & 0o777 for each in written} == {mode}
