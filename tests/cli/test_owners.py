"""An import names each chat's owner as `user`, and `set-user` does so for earlier imports."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from context_node.cli import main
from context_windows.messages.audience import AUDIENCE
from contextstore import Store
from support.nodes.processes import RunningNode, running_node
from support.pages.questions import asked, say, shown

HI = {"role": "user", "content": "Hi"}
WEBUI = {"history": {"messages": {"m": {"id": "m", "parentId": None, **HI}}, "currentId": "m"}}
LIBRECHAT = {"messageId": "m", "isCreatedByUser": True, "text": "Hi", "user": "42"}
CLAUDE = [{"uuid": "m", "sender": "human", "text": "Hi"}]
CHATGPT = {"m": {"message": {"author": {"role": "user"}, "content": {"parts": ["Hi"]}}}}


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with running_node(tmp_path_factory.mktemp("data"), "--shards", "1") as running:
        yield running


@pytest.fixture
def store(node: RunningNode) -> Iterator[Store]:
    with Store(node.url) as store:
        yield store
        for each in [*store.list(status="any")]:
            store.context(each.id).delete(purge=True)


@pytest.fixture
def run(node: RunningNode, tmp_path: Path) -> Any:
    """Run a command. The first argument of `import` is the content of its file."""

    def run(command: str, *arguments: Any) -> Result:
        if command == "import":
            content, *rest = arguments
            (file := tmp_path / "chats").write_text(
                content if isinstance(content, str) else json.dumps(content)
            )
            arguments = str(file), *rest
        return CliRunner().invoke(main, [command, *arguments, "--url", node.url])

    return run


def line(id: str = "c", **fields: Any) -> str:
    return json.dumps({"id": id, "messages": [HI], **fields}) + "\n"


def metadata(store: Store) -> dict[str, Any]:
    return {each.id: each.metadata for each in store.list(status="any")}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("content", "options", "kept"),
    [
        ("chat_id,user_id,role,content\nc,42,user,Hi\nc,1,bot,Hello\n", [], {"user_id": "42"}),
        ("chat_id,User,role,content\nc,42,user,Hi\n", [], {"User": "42"}),
        (line(user=42), [], {}),
        (line(userId=42), [], {"userId": 42}),
        (line(metadata={"customer_id": 42}), [], {"customer_id": 42}),
        (
            line(user_id=42, messages=[{**HI, "owner_id": "42"}]),
            [],
            {"user_id": 42, "owner_id": "42"},
        ),
        ([{"id": "c", "user_id": "42", "chat": WEBUI}], [], {"user_id": "42"}),
        ({"conversationId": "c", "messagesTree": [LIBRECHAT]}, [], {"user_id": "42"}),
        (
            [{"uuid": "c", "account": {"uuid": "42"}, "chat_messages": CLAUDE}],
            [],
            {"user_id": "42"},
        ),
        ([{"id": "c", "owner": None, "mapping": CHATGPT}], ["--user", "42"], {}),
        (line(user_id=7), ["--user", "42"], {"user_id": 7}),
        (line(user="Ann", by=42), ["--user-field", "by"], {"original_user": "Ann", "by": 42}),
        (line(user={"id": 42}), ["--user-field", "user.id"], {"original_user": {"id": 42}}),
        (
            "chat_id,owner_id,user_id,role,content\nc,42,1,user,Hi\nc,42,2,user,Hi\n",
            ["--user-field", "owner_id"],
            {"owner_id": "42"},
        ),
    ],
)
def test_an_imported_chat_opens_for_its_owner_and_is_erased_with_them(
    run: Any, store: Store, content: Any, options: list[str], kept: dict[str, Any]
) -> None:
    for _ in range(2):
        done = run("import", content, *options)
        assert done.exit_code == 0, done.output
        assert metadata(store) == {"c": {"user": "42", **kept}}

    assert store.open_chat("c", user="42").info().last_seq
    assert store.erase(metadata={"user": "42"}).ids == ["c"]


@pytest.mark.parametrize(
    "content",
    [
        line(user_id=1, customer_id=2),
        line(user_id=None, customer_id=2),
        line(user_id=1, messages=[{**HI, "customer_id": 2}]),
        "chat_id,user_id,customer_id,role,content\na,42,,user,Hi\nb,,42,user,Hi\n",
        [{"chat_id": "a", "user_id": 42, **HI}, {"chat_id": "b", "customer_id": 42, **HI}],
    ],
)
def test_an_import_asks_if_several_fields_could_be_the_owner(
    run: Any, store: Store, content: Any
) -> None:
    done = run("import", content)

    assert done.exit_code == 2 and "`user_id` or `customer_id`? Say it with" in done.stderr
    assert not metadata(store)


def test_user_42_never_gets_the_chats_of_customer_42(run: Any, store: Store) -> None:
    content = line("a", user_id=42) + line("b", customer_id=42) + line("c", user=42)
    assert run("import", content).exit_code == 2

    assert run("import", content, "--user-field", "user_id").exit_code == 0
    assert metadata(store) == {
        "a": {"user": "42", "user_id": 42},
        "b": {"customer_id": 42},
        "c": {"original_user": 42},
    }


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (line(user={"$oid": "65f1"}), "is written like user.$oid"),
        (line(user=True), "`user` is True, but an owner must be a text or a whole number"),
        (line(user=42.0), "`user` is 42.0, but"),
        (line(user=["ann"]), "`user` is ['ann'], but"),
        (line(user="None"), "stands for a missing value"),
        ("chat_id,user_id,role,content\nc,42.0,user,Hi\n", "has made a decimal number"),
        ("chat_id,user_id,role,content\nc,1.23457E+17,user,Hi\n", "may have rounded it"),
        ("chat_id,user_id,role,content\nc,ana,user,Hi\nc,ben,user,Hi\n", "'ana' and 'ben'"),
        (line(userId="ana", messages=[{**HI, "user_id": "ben"}]), "'ana' and 'ben'"),
    ],
)
def test_a_chat_without_one_comparable_owner_is_refused(
    run: Any, store: Store, content: str, said: str
) -> None:
    done = run("import", content)

    assert done.exit_code == 1 and said in done.stderr
    assert not metadata(store)


def test_wrong_options_for_the_owner_are_reported(run: Any, store: Store) -> None:
    content = line("a", user_id=1) + line("b", user_id=2)

    assert "names '1' and '2'" in run("import", content, "--user", "42", "--dry-run").stderr
    assert run("import", content, "--user", "").exit_code == 2
    typo = run("import", content, "--user-field", "usr_id")
    assert typo.exit_code == 1 and "No conversation has the field `usr_id`" in typo.stderr
    assert run("import", content, "--user-field", "user_id").exit_code == 0
    assert [each["user"] for each in metadata(store).values()] == ["1", "2"]


def test_an_import_leaves_the_chat_of_another_owner_alone(run: Any, store: Store) -> None:
    store.context("c", metadata={"user": "ann"}).append([HI])

    assert "two users, `user` 'ann' and '42'" in run("import", line(user_id=42)).stderr
    assert metadata(store) == {"c": {"user": "ann"}}


def test_open_webuis_copy_of_a_shared_chat_does_not_outlive_its_user(
    run: Any, store: Store
) -> None:
    chats = [{"id": id, "user_id": user, "chat": WEBUI} for id, user in ("c7", ("d", "shared-c"))]

    assert "Left out copies that were made to share a chat: 1" in run("import", chats).stderr
    assert [*metadata(store)] == ["c"]


def test_an_export_arrives_with_the_metadata_that_it_had(
    run: Any, store: Store, tmp_path: Path
) -> None:
    given = {"a": {"customer_id": 42}, "b": {"user": {"id": 1}}, "c": {"user": 1, "user_id": 2}}
    for name, fields in given.items():
        store.context(name, metadata=fields).append([{**HI, "metadata": {"user_id": 3}}])
    assert run("export", str(tmp_path / "export")).exit_code == 0

    assert run("import", (tmp_path / "export").read_text(), "--prefix", "new-").exit_code == 0
    assert metadata(store) == given | {f"new-{name}": given[name] for name in given}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("options", "has_note"),
    [("--where user=42", False), ("--prefix c", False), ("--prefix c --notes", True), ("", True)],
)
def test_an_export_for_one_user_omits_the_notes_of_the_staff(
    run: Any, store: Store, tmp_path: Path, options: str, has_note: bool
) -> None:
    note = {"role": "assistant", "content": "A fraud?", "metadata": {AUDIENCE: "none"}}
    store.context("c", metadata={"user": "42"}).append([HI, note, {**HI, "content": "Bye"}])

    assert run("export", str(tmp_path / "export"), *options.split()).exit_code == 0

    exported = (tmp_path / "export").read_text()
    assert ("A fraud?" in exported) == has_note
    assert run("import", exported, "--prefix", "new-").exit_code == 0
    first, _, last = store.context("new-c").history()
    assert [each["parts"][0]["text"] for each in (first, last)] == ["Hi", "Bye"]


def test_an_export_has_what_its_user_has_said_in_the_chats_of_others(
    run: Any, store: Store, tmp_path: Path
) -> None:
    ann = store.open_chat("team", "ann", "create")
    ann.add_member("bob")
    say(ann, asked("Of Ann"), "For Ann")
    say(store.open_chat("team", "bob"), asked("Of Bob"), "For Bob")
    ann.remove_member("bob")
    say(ann, asked("Later"))

    (line,) = store.export(metadata={"user": "bob"})
    assert run("export", str(tmp_path / "bob.jsonl"), "--where", "user=bob").exit_code == 0

    texts = [[part["text"] for part in each["parts"]] for each in line["messages"]]
    assert texts == [[], [], ["Of Bob"], ["For Bob"]]
    assert line["metadata"] == {"user": "bob", "shared_chat": "team"}
    assert json.loads(saved := (tmp_path / "bob.jsonl").read_text()) == line
    assert [each["id"] for each in store.export(metadata={"user": "ann"})] == ["team"]
    assert run("import", saved).exit_code == 0
    assert shown(store.open_chat(line["id"], "bob")) == [["Of Bob"], ["For Bob"]]
    assert len(shown(ann)) == 6


def test_set_user_fills_only_missing_owners(run: Any, store: Store) -> None:
    before = {
        "a": {"user_id": 42},
        "b": {"user_id": 42, "user": "ann"},
        "c": {"customer_id": 42},
        "other": {"user_id": "7"},
    }
    for name, fields in before.items():
        store.context(name, metadata=fields).append([HI])

    planned = run("set-user", "--from", "user_id", "--dry-run")
    assert sorted(planned.stdout.splitlines()) == [
        *("Would give 2 contexts an owner.", "a '42'", "other '7'")
    ]
    assert "another owner, which stays: 1" in planned.stderr and metadata(store) == before

    assert run("set-user", "--from", "user_id", "--prefix", "a").exit_code == 0
    assert metadata(store) == before | {"a": {"user_id": 42, "user": "42"}}
    assert "Gave 1 contexts" in run("set-user", "--from", "user_id").stdout
    assert store.erase(metadata={"user": "42"}).ids == ["a"]


def test_set_user_reports_the_contexts_that_it_cannot_change(run: Any, store: Store) -> None:
    for name, user_id in ("deleted", 1), ("odd", 1.5):
        store.context(name, metadata={"user_id": user_id}).append([HI])
    store.context("deleted").delete()

    done = run("set-user", "--from", "user_id")

    assert done.exit_code == 1
    assert "deleted: It is deleted" in done.stderr and "odd: `user_id` is 1.5" in done.stderr
    assert [each.id for each in store.list()] == ["odd"]
    assert not any("user" in each for each in metadata(store).values())
