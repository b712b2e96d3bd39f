"""`contextstore archive restore` brings a lost cluster back exactly from its archive."""

import asyncio
import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from context_node.jobs.archive import schema, views
from support.api.cluster_calls import call
from support.archive import archive_rows
from support.archive.archive_calls import query, wait_for_tables
from support.archive.postgres import PostgresServer
from support.disks.filled_nodes import (
    QUICK,
    SDK_MESSAGES,
    ask,
    context_ids,
    fill,
    history,
    shown,
    text,
    wait_archived,
)
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import FAST, RunningNode, run_command, running_node

RESTORE = ("archive", "restore", "--quiet")


def restore(node: RunningNode, dsn: str, *more: str) -> subprocess.CompletedProcess[bytes]:
    return run_command(
        *RESTORE, "--url", node.url, *more, timeout_s=300, CONTEXTSTORE_ARCHIVE_POSTGRES=dsn
    )


@pytest.fixture(scope="module")
def lost(server: PostgresServer, tmp_path_factory: pytest.TempPathFactory) -> Lost:
    """A lost cluster, of which only the archive is left."""
    query(server.dsn, "CREATE DATABASE lost")
    dsn = server.dsn.replace("/postgres?", "/lost?")
    with running_node(
        tmp_path_factory.mktemp("lost"), *QUICK, CONTEXTSTORE_ARCHIVE_POSTGRES=dsn
    ) as node:
        fill(node)
        wait_archived(node, dsn)
        policies = ask(node, "/policies")["policies"]
        return Lost(dsn, {name: shown(node, name) for name in context_ids(node)}, policies)


class Lost:
    def __init__(
        self, dsn: str, contexts: dict[str, dict[str, Any]], policies: list[dict[str, Any]]
    ) -> None:
        self.dsn, self.contexts, self.policies = dsn, contexts, policies


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RunningNode]:
    with running_node(tmp_path / "new", *QUICK) as running:
        yield running


def check_equal(node: RunningNode, lost: Lost) -> None:
    assert context_ids(node) == list(lost.contexts)
    for name, before in lost.contexts.items():
        assert shown(node, name) == before, name


def test_everything_is_restored_exactly(lost: Lost, node: RunningNode) -> None:
    done = restore(node, lost.dsn)
    output = done.stdout.decode()
    assert done.returncode == 0, (output, done.stderr)
    check_equal(node, lost)
    nearest = ask(node, "/contexts/long/context?at_version=1&nearest=earlier")
    assert nearest["version"] == lost.contexts["long"]["version"] > 1
    report = re.search(
        r"Verified ([\d,]+) contexts, ([\d,]+) messages, ([\d,]+) bytes in \S+ s; blake2b of"
        r" everything: ([0-9a-f]{64})",
        output,
    )
    assert report is not None, output
    histories = [
        line for before in lost.contexts.values() for line in before["history"].splitlines()
    ]
    assert [int(number.replace(",", "")) for number in report.groups()[:3]] == [
        len(lost.contexts),
        len(histories),
        sum(map(len, histories)),
    ]
    unnumbered = [
        {
            name: value
            for name, value in one.items()
            if name not in ("generation", "created_at", "updated_at")
        }
        for one in lost.policies
    ]
    for present, before in zip(ask(node, "/policies")["policies"], unnumbered, strict=True):
        assert {name: present[name] for name in before} == before
    assert lost.contexts["odd"]["history"].count(b"\\u0000") == 2
    assert lost.contexts["sdk"]["history"].count(b'"source":') == len(SDK_MESSAGES)
    assert ask(node, "/contexts/sdk/messages?format=openai")["messages"] == SDK_MESSAGES
    assert lost.contexts["deleted"]["status"] == "tombstoned"
    assert lost.contexts["follower"]["policy"] == {"ref": "gone", "deleted": True}
    assert lost.contexts["long"]["window"].count(b'"covers"') == 1
    # With --resume there is nothing left to do.
    again = restore(node, lost.dsn, "--resume")
    assert again.returncode == 0, again.stdout
    assert f"{len(lost.contexts)} contexts already existed" in again.stdout.decode()
    assert report[4] in again.stdout.decode()
    check_equal(node, lost)


@pytest.mark.slow
def test_a_restored_cluster_continues_like_the_old_one(lost: Lost, node: RunningNode) -> None:
    assert restore(node, lost.dsn, "--no-verify").returncode == 0
    # H4: message ids are still known.
    known = ask(
        node,
        "/contexts/long/messages",
        "POST",
        {"message": text("message 3 " + "x" * 111, id="m3")},
    )
    assert known["seq"] == 4
    assert ask(node, "/contexts/long")["last_seq"] == 300
    assert (
        ask(node, "/contexts/long/messages", "POST", {"message": text("new", id="m300")})["seq"]
        == 301
    )
    assert ask(node, "/contexts/long")["version"] == lost.contexts["long"]["version"] + 1
    ask(node, "/contexts/long/messages/290/pin", "DELETE")
    ask(node, "/contexts/long/compact", "POST", {"rebuild": True})
    ask(node, "/contexts/deleted", "PUT", {})
    assert ask(node, "/contexts/deleted/messages", "POST", {"message": text("back")})["seq"] == 2
    # Its policy had changed after its last command. It takes effect now.
    ask(node, "/contexts/talk-1/messages", "POST", {"message": text("and now?")})


@pytest.mark.slow
def test_a_cluster_that_is_not_empty_is_refused_and_conflicts_are_listed(
    lost: Lost, node: RunningNode
) -> None:
    ask(node, "/contexts/long/messages?create=true", "POST", {"message": text("another")})
    refused = restore(node, lost.dsn)
    assert refused.returncode == 2
    assert b"--resume" in refused.stderr
    assert context_ids(node) == ["long"]
    done = restore(node, lost.dsn, "--resume")
    assert done.returncode == 1
    assert b"long: A different context with this id exists" in done.stderr
    assert b"\n  long\n" in done.stdout
    assert b"  odd\n" not in done.stdout
    assert len(history(node, "long").splitlines()) == 1
    for name, before in lost.contexts.items():
        if name != "long":
            assert shown(node, name) == before
    # Without the conflict, the context is restored.
    ask(node, "/contexts/long?purge=true", "DELETE")
    assert restore(node, lost.dsn, "--resume").returncode == 0
    check_equal(node, lost)


@pytest.mark.slow
@pytest.mark.full
def test_a_context_with_a_missing_message_is_left_out_until_the_archive_is_repaired(
    dsn: str, lost: Lost, node: RunningNode
) -> None:
    copy_of_archive(lost.dsn, dsn)
    hole = query(
        dsn,
        "DELETE FROM contextstore.messages WHERE context_id = 'long' AND seq = 280 RETURNING raw,"
        " node_data",
    )
    done = restore(node, dsn)
    assert done.returncode == 1
    assert b"lacks message 280" in done.stderr
    assert "long" not in context_ids(node)
    raw, data = hole[0]
    query(
        dsn,
        "INSERT INTO contextstore.messages SELECT context_id, incarnation, 280, role, token_count,"
        " inserted_at, NULL, $1, $2 FROM contextstore.messages WHERE context_id = 'long' AND seq"
        " = 281",
        raw,
        data,
    )
    assert restore(node, dsn, "--resume").returncode == 0
    check_equal(node, lost)


def copy_of_archive(source: str, target: str) -> None:
    """Copy all tables of an archive to another database."""
    tables = [
        "meta",
        "messages",
        "contexts",
        "patched_metadata",
        "files",
        "file_chunks",
        "policies",
        "erasures",
    ]
    query(target, "CREATE SCHEMA contextstore")
    for statement in (schema.MAKE_META, *schema.MIGRATIONS, *views.STEPS):
        asyncio.run(archive_rows.execute(target, statement.format(schema="contextstore")))
    for table in tables:
        rows = query(source, f"SELECT * FROM contextstore.{table}")
        for row in rows:
            parameters = ", ".join(f"${index}" for index in range(1, len(row) + 1))
            query(target, f"INSERT INTO contextstore.{table} VALUES ({parameters})", *row)


@pytest.mark.slow
def test_a_window_is_built_again_if_its_newest_messages_are_missing(
    dsn: str, node: RunningNode, tmp_path: Path
) -> None:
    """The cluster was lost during a burst: the archive has the context's record, but not its newest
    messages."""
    with running_node(tmp_path / "old", *QUICK, CONTEXTSTORE_ARCHIVE_POSTGRES=dsn) as old:
        for number in range(30):
            ask(
                old,
                "/contexts/burst/messages?create=true",
                "POST",
                {"message": text(f"message {number}", id=f"m{number}")},
            )
        wait_archived(old, dsn)
        before = history(old, "burst").splitlines()
        version = ask(old, "/contexts/burst")["version"]
    query(dsn, "DELETE FROM contextstore.messages WHERE seq > 21")
    query(dsn, "UPDATE contextstore.contexts SET archived_seq = 20")
    done = restore(node, dsn)
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert b"1 contexts lack their newest messages" in done.stdout
    assert history(node, "burst").splitlines() == before[:21]
    view = ask(node, "/contexts/burst")
    assert (view["status"], view["version"], view["last_seq"]) == ("active", version + 1, 21)
    assert [message["seq"] for message in ask(node, "/contexts/burst/context")["messages"]] == list(
        range(1, 22)
    )
    assert restore(node, dsn, "--resume").returncode == 0
    assert (
        ask(node, "/contexts/burst/messages", "POST", {"message": text("message 21", id="m21")})[
            "seq"
        ]
        == 22
    )


@pytest.mark.slow
@pytest.mark.full
def test_of_a_purged_context_only_the_newer_one_is_restored(
    dsn: str, lost: Lost, node: RunningNode
) -> None:
    copy_of_archive(lost.dsn, dsn)
    query(
        dsn,
        "INSERT INTO contextstore.contexts SELECT context_id, 0, shard, 1, revision, status,"
        " metadata, created_at, updated_at, archived_at, node_data FROM contextstore.contexts WHERE"
        " context_id = 'odd'",
    )
    done = restore(node, dsn)
    assert done.returncode == 0, done.stderr
    assert b"1 purged contexts were skipped" in done.stdout
    check_equal(node, lost)


@pytest.mark.slow
@pytest.mark.full
def test_the_new_cluster_archives_into_its_own_schema(lost: Lost, dsn: str, tmp_path: Path) -> None:
    copy_of_archive(lost.dsn, dsn)
    with running_node(
        tmp_path / "new", *QUICK, "--archive-schema", "second", CONTEXTSTORE_ARCHIVE_POSTGRES=dsn
    ) as node:
        assert restore(node, dsn).returncode == 0
        wait_for_tables(dsn, "second")
        wait_until(
            lambda: query(dsn, "SELECT count(*) FROM second.contexts") == [(len(lost.contexts),)],
            "it to be archived again",
        )
        for name in lost.contexts:
            wait_until(
                lambda name=name: query(dsn, SAME, name) == [(0,)], "the same messages to be there"
            )
        check_equal(node, lost)


SAME = (
    "SELECT count(*) FROM (SELECT seq, raw FROM contextstore.messages WHERE context_id = $1 EXCEPT"
    " SELECT seq, raw FROM second.messages WHERE context_id = $1) AS missing"
)


@pytest.mark.slow
def test_a_restore_that_cannot_start_says_why(
    lost: Lost, dsn: str, node: RunningNode, tmp_path: Path
) -> None:
    wrong = restore(node, lost.dsn.replace("a%20password%20of%20a%20test", "wrong"))
    assert wrong.returncode == 2
    assert b"password authentication failed" in wrong.stderr
    missing = restore(node, dsn)
    assert missing.returncode == 2
    assert b"there is no archive in schema contextstore" in missing.stderr
    nothing = run_command(*RESTORE, "--url", node.url)
    assert nothing.returncode == 2
    assert b"CONTEXTSTORE_ARCHIVE_POSTGRES" in nothing.stderr
    file = tmp_path / "uri"
    file.write_text(lost.dsn.replace("/lost?", "/nowhere?"))
    nowhere = run_command(*RESTORE, "--url", node.url, "--archive-postgres-file", str(file))
    assert nowhere.returncode == 2
    for done in (wrong, missing, nowhere):
        assert b"wrong@" not in done.stderr + done.stdout
        assert b"a%20password" not in done.stderr + done.stdout


@pytest.mark.slow
def test_an_empty_archive_restores_an_empty_cluster(
    dsn: str, node: RunningNode, tmp_path: Path
) -> None:
    with running_node(tmp_path / "old", *QUICK, CONTEXTSTORE_ARCHIVE_POSTGRES=dsn):
        wait_for_tables(dsn)
    done = restore(node, dsn)
    assert done.returncode == 0, done.stderr
    assert b"Restored 0 contexts" in done.stdout


@pytest.mark.slow
def test_a_key_without_the_scope_admin_is_refused(lost: Lost, tmp_path: Path) -> None:
    keys = tmp_path / "keys.jsonl"
    made = run_command(
        "keys",
        "create",
        "--name",
        "writer",
        "--scope",
        "read",
        "--scope",
        "write",
        "--api-keys-file",
        str(keys),
    )
    assert made.returncode == 0, made.stderr
    with running_node(tmp_path / "new", *QUICK, "--api-keys-file", str(keys)) as node:
        done = run_command(
            *RESTORE,
            "--url",
            node.url,
            CONTEXTSTORE_ARCHIVE_POSTGRES=lost.dsn,
            CONTEXTSTORE_API_KEY=made.stdout.decode().strip(),
        )
    assert done.returncode == 1
    assert b"admin" in done.stderr


@pytest.mark.slow
def test_a_restore_through_any_node_gives_equal_replicas(lost: Lost, tmp_path: Path) -> None:
    """Three nodes, restored through one that leads few shards (W5)."""
    secret = tmp_path / "secret"
    assert run_command("cluster", "init", str(secret)).returncode == 0
    first = free_port()

    def words(name: str) -> list[str]:
        where = (
            ["--peer-port", str(first)]
            if name == "n1"
            else ["--peer-port", "0", "--join", f"127.0.0.1:{first}"]
        )
        return ["--cluster-secret-file", str(secret), "--node-name", name, *where, *FAST]

    with ExitStack() as stack:
        nodes = [
            stack.enter_context(running_node(tmp_path / name, *words(name), command="serve"))
            for name in ("n1", "n2", "n3")
        ]

        def is_whole() -> bool:
            view = call(f"{nodes[2].url}/v1/cluster")[1]
            return all(
                sum(one["is_voter"] for one in shard["replicas"]) == 3 for shard in view["shards"]
            )

        wait_until(is_whole, "every shard to have three voters", 60.0)
        done = restore(nodes[2], lost.dsn)
        assert done.returncode == 0, (done.stdout, done.stderr)
        for node in nodes:
            check_equal(node, lost)
        for shard in range(4):
            wait_until(
                lambda shard=shard: is_equal(nodes[0], shard), "the replicas to be equal", 30.0
            )


def is_equal(node: RunningNode, shard: int) -> bool:
    return bool(ask(node, f"/cluster/shards/{shard}/compare", "POST")["is_equal"])


@pytest.mark.slow
@pytest.mark.full
def test_damaged_and_different_contexts_are_listed(lost: Lost, dsn: str, node: RunningNode) -> None:
    copy_of_archive(lost.dsn, dsn)
    query(
        dsn,
        "UPDATE contextstore.contexts SET node_data = substr(node_data, 1, 20) WHERE context_id ="
        " 'empty'",
    )
    query(
        dsn,
        "UPDATE contextstore.messages SET node_data = '\\x92c40190c0' WHERE context_id = 'odd' AND"
        " seq = 2",
    )
    query(
        dsn,
        "UPDATE contextstore.messages SET raw = replace(raw, 'user', 'tool') WHERE context_id ="
        " 'deleted'",
    )
    done = restore(node, dsn)
    assert done.returncode == 1
    errors = done.stderr.decode()
    assert "empty: Its row in the archive is damaged" in errors
    assert "odd: Message 2 is damaged" in errors
    assert "deleted: Message 1 is damaged" in errors
    assert done.stdout.decode().count("\n  ") == 3
    for name, before in lost.contexts.items():
        if name not in ("empty", "odd", "deleted"):
            assert shown(node, name) == before
    # The comparison at the end finds rows that were changed after the restore.
    query(
        dsn,
        "UPDATE contextstore.messages SET raw = replace(raw, 'xx', 'xy') WHERE context_id = 'long'"
        " AND seq = 200",
    )
    again = restore(node, dsn, "--resume")
    assert again.returncode == 1
    assert "long: Its history differs from the archive: 300 messages" in again.stderr.decode()
