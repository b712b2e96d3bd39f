"""A restored cluster leaves its original's archive, files and backups alone until it replaces it.

The nodes take any silence for long enough here, so only the record protects the original.
"""

import asyncio
import json
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from context_node.jobs.archive import archiver, owners
from context_node.jobs.backup.destination import VERSIONS_PROBE, open_destination
from context_node.state.api.errors import Unavailable
from context_node.state.api.requests import Append, PatchMetadata
from context_node.state.shard.accounts import QUARTER_MS, Counts, UsageRow
from context_node.state.shard.audit import Actor
from context_windows.window.items import timestamp
from support.api.http_api import Api
from support.api.service_calls import append, history, message, message_texts
from support.archive.archive_calls import rows_with
from support.archive.archive_rows import query
from support.archive.archived_nodes import ArchivedNode, archived_node
from support.archive.postgres import PostgresServer
from support.backups.moves import new_database
from support.files.stored_files import attach, content, readable, stored_bytes
from support.machine.minio import BUCKET, running_minio
from support.machine.ports import free_port
from support.machine.waiting import until
from support.nodes.in_process import http_api, now_ms, running
from support.nodes.processes import run_command

pytestmark = [pytest.mark.slow, pytest.mark.full]

TEXTS = [f"message {number} of the chat" for number in range(1, 61)]
TABLES = "messages", "contexts", "files", "file_chunks", "erasures", "policies", "fences", "meta"


@pytest.fixture(autouse=True)
def quick_takeovers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archiver, "PING_S", 0.05)
    monkeypatch.setattr(owners, "SILENT_MS", 0)


@pytest.fixture
def bucket_url(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    with running_minio(tmp_path / "minio") as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        yield f"s3://{BUCKET}"


@dataclass
class Cluster:
    node: ArchivedNode
    api: Api
    dsn: str
    id: str

    @property
    def service(self) -> Any:
        return self.node.service

    async def run(self, *words: object, code: int = 0) -> Any:
        """Run a command. Returns its JSON if it prints any, and otherwise all its output."""
        variables: dict[str, Any] = {
            name: text for name, text in os.environ.items() if name.startswith("AWS_")
        }
        variables |= {"CONTEXTSTORE_ARCHIVE_POSTGRES": self.dsn}
        variables |= {"CONTEXTSTORE_URL": self.api.server.url}
        done = await asyncio.to_thread(run_command, *map(str, words), **variables)
        assert done.returncode == code, done.stderr.decode()
        return (
            json.loads(done.stdout) if "--json" in words else (done.stdout + done.stderr).decode()
        )

    async def status(self) -> Any:
        return (await self.api.get("/v1/cluster")).json

    async def set_site(self, site: str) -> None:
        assert (await self.api.call("PUT", "/v1/cluster/site", {"site": site})).status == 204

    async def erase(self, prefix: str) -> Any:
        return (await self.api.call("POST", "/v1/erasures", {"prefix": prefix})).json

    async def texts(self, context_id: str) -> list[str]:
        return message_texts(await history(self.service, context_id))

    async def refused(self, cause: str) -> None:
        """Wait until the archiver has tried again, and was refused for this cause."""
        failures = self.node.archiver.health.failures
        before = failures[cause]
        await until(lambda: failures[cause] > before + 1, f"the archive's cause {cause}")

    async def archived(self) -> None:
        began_ms, led = now_ms(), self.node.archiver._led
        shards = [replica.shard for replica in self.node.life.node.shards.replicas()]
        await until(
            lambda: all(shard in led and led[shard].complete_ms > began_ms for shard in shards),
            "the archive to have every write",
        )
        await self.node.archived()

    async def add_long_chat(self, context_id: str) -> None:
        """Add a chat whose first messages only the archive has."""
        settings = {"policy": {"strategy": "last_n", "config": {"limit": 2}}}
        put = await self.api.call("PUT", f"/v1/contexts/{context_id}", settings)
        assert put.status < 300, put.json
        await append(self.service, context_id, *[f"{text} {context_id}" for text in TEXTS])
        await self.archived()
        assert self.node.trimmed_seq(context_id) == 56


def long_chat(context_id: str) -> list[str]:
    return [f"{text} {context_id}" for text in TEXTS]


@asynccontextmanager
async def cluster(folder: Path, dsn: str, **options: Any) -> AsyncIterator[Cluster]:
    options = {"shards": 2, "tail_keep": 4, "clock": now_ms, **options}
    async with archived_node(folder, dsn, **options) as node:
        overview = node.life.node.overview
        async with http_api(node.service, overview=overview) as api:
            yield Cluster(node, api, dsn, node.life.node.store.cluster_id)


async def all_rows(dsn: str) -> list[Any]:
    statement = "SELECT found::text FROM contextstore.{} AS found ORDER BY 1"
    return [await query(dsn, statement.format(table)) for table in TABLES]


async def all_objects(url: str) -> dict[str, bytes | None]:
    bucket = open_destination(url, os.environ)
    paths = [file.path async for file in bucket.files("")]
    return {path: await bucket.get(path) for path in paths if not path.endswith(VERSIONS_PROBE)}


async def move_files(one: Cluster) -> None:
    await stored_bytes(one.node.life)
    assert one.node.life.node.file_mover is not None
    assert await one.node.life.node.file_mover.round()


async def test_h6_a_copy_changes_nothing_of_an_original_that_sleeps(
    tmp_path: Path, dsn: str, bucket_url: str
) -> None:
    backups, photo = f"{bucket_url}/backups", content()
    bucket = open_destination(f"{bucket_url}/files", os.environ)
    async with cluster(tmp_path / "production", dsn, bucket=bucket) as production:
        await production.set_site("k8s/production/chats")
        for name in "ana:chat", "bo:chat":
            await production.add_long_chat(name)
        await attach(production.node.life, "ana:photos", photo)
        await move_files(production)
        await production.archived()
        for _ in range(2):
            await production.run("backup", "create", backups)
    rows, objects = await all_rows(dsn), await all_objects(bucket_url)

    async with cluster(tmp_path / "staging", dsn, bucket=bucket) as copy:
        result = await copy.run("backup", "restore", backups, "--site=k8s/staging/chats", "--json")
        assert result["copy_of"] == [production.id]
        assert await copy.texts("ana:chat") == long_chat("ana:chat")
        await move_files(copy)
        receipt = await copy.erase("ana:")
        assert not receipt["complete"] and "stays in SQL" in receipt["advice"]
        assert "Leave that folder alone" in receipt["advice"]
        erased = await copy.api.call("DELETE", "/v1/contexts/bo:chat/messages/1")
        assert "stays in SQL" in erased.json["advice"]
        await move_files(copy)
        await copy.refused("copy")

    async with cluster(tmp_path / "staging", dsn, bucket=bucket) as copy:
        await copy.refused("copy")
        assert copy.node.trimmed_seq("bo:chat") == 0
        status = await copy.status()
        assert status["copy_of"] == [production.id] and "is a copy" in status["headline"]
        assert "no backups" in status["copy_warning"] and "miss SQL" in status["copy_warning"]
        assert status["runbook"] == ["the-cluster-is-a-copy"]
        for command in "create", "erasures":
            assert (await copy.run("backup", command, backups, "--json", code=2))["is_copy"]
        words = "backup", "prune", backups, f"--cluster={copy.id}", "--keep-for=0s", "--json"
        assert (await copy.run(*words))["removed"] == []
    assert "is a copy" in await copy.run(
        "backup", "erasures", backups, f"--from-data-dir={tmp_path / 'staging'}", code=2
    )
    assert (await all_rows(dsn), await all_objects(bucket_url)) == (rows, objects)

    async with cluster(tmp_path / "production", dsn, bucket=bucket) as production:
        await append(production.service, "bo:chat", "Awake")
        await production.archived()
        assert await production.texts("ana:chat") == long_chat("ana:chat")
        assert await production.texts("bo:chat") == [*long_chat("bo:chat"), "Awake"]
        assert await readable(production.service, "ana:photos", photo) == [photo]
        assert (await production.erase("ana:"))["complete"]
        await production.archived()
        assert await rows_with(dsn, "chat ana:chat") == []


async def test_the_erasures_of_a_copy_reach_the_archive_once_it_replaces_the_original(
    tmp_path: Path, dsn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    backups = tmp_path / "backups"
    async with cluster(tmp_path / "old", dsn) as old:
        for name in "early", "user:chat", "edited", "kept":
            await append(old.service, name, f"secret of {name}", "Hello")
        await old.archived()
        await old.run("backup", "create", backups)

    # At first it does not even have the archive's settings.
    async with running(tmp_path / "new", now_ms, shards=2) as bare, http_api(bare.service) as api:
        words = "backup", "restore", str(backups), "--url", api.server.url
        assert (await asyncio.to_thread(run_command, *words)).returncode == 0
        await bare.service.writes.purge_context("early")

    down = f"postgresql://nobody@127.0.0.1:{free_port()}/none"
    async with cluster(tmp_path / "new", down) as new:
        assert not (await new.erase("user:"))["complete"]

    async with cluster(tmp_path / "new", dsn) as new:
        await new.service.erasures.erase_message("edited", 1)
        assert old.id in await new.run("cluster", "replace", "0" * 32, code=1)
        await new.refused("copy")

        monkeypatch.setattr(owners, "SILENT_MS", 3_600_000)
        await new.run("cluster", "replace", old.id[:8])
        await new.refused("takeover")
        monkeypatch.setattr(owners, "SILENT_MS", 0)
        await new.archived()

        for name in "early", "user:chat", "edited":
            assert await rows_with(dsn, f"secret of {name}") == []
        assert await rows_with(dsn, "secret of kept")
        assert (await new.erase("user:"))["complete"]
        status = await new.status()
        assert (status["replaces"], status["copy_of"], status["copy_warning"]) == ([old.id], [], "")
        await new.run("backup", "create", backups)
        pruned = await new.run("backup", "prune", backups, "--keep-for=0s", "--json")
        assert (len(pruned["removed"]), pruned["kept"]) == (1, 1)


@pytest.mark.parametrize("source", ["backup", "archive"])
async def test_a_late_replacement_repeats_what_the_original_has_erased_since_the_restore(
    tmp_path: Path, dsn: str, source: str
) -> None:
    backups = tmp_path / "backups"
    async with cluster(tmp_path / "old", dsn) as old:
        for name in "purged", "edited", "reused", "diverged", "shared", "expired", "in-use":
            await append(old.service, name, f"secret of {name}", "Hello")
        await old.service.writes.patch_metadata("edited", PatchMetadata({"user": "ann"}))
        await old.service.memberships.change("shared", ["bob", "eve"], [])
        await old.archived()
        await old.run("backup", "create", backups)

        async with cluster(tmp_path / "new", dsn, shards=3) as new:
            await new.run(source, "restore", *([backups] if source == "backup" else []))
            await append(old.service, "diverged", "secret of the original")
            for name in "purged", "reused":
                await old.service.writes.purge_context(name)
            for name in "expired", "in-use":
                await old.service.writes.purge_context(name, Actor(cause="retention"))
            await old.service.erasures.erase_message("edited", 1)
            await old.service.erasures.erase_message("diverged", 3)
            await old.api.call("POST", "/v1/erasures", {"metadata": {"user": "bob"}})
            await old.archived()

            await new.service.writes.purge_context("reused")
            for name in "purged", "edited", "reused", "diverged", "in-use":
                await append(new.service, name, "Mine")
            forked = await new.api.call("POST", "/v1/contexts/edited/fork", {"id": "fork"})
            assert forked.status < 300, forked.json

    # The first attempt fails halfway, and the node stops.
    async with cluster(tmp_path / "new", dsn, shards=3) as new:
        failed = asyncio.Event()

        async def fail(*_: object) -> None:
            failed.set()
            raise Unavailable("The shard has no leader.")

        new.service.withholdings.withhold_restored = fail
        await new.run("cluster", "replace", old.id)
        await until(failed.is_set, "the erasure of a message")
        copied = "SELECT FROM contextstore.contexts WHERE context_id = 'edited' AND shard >= 100000"
        assert await query(dsn, copied) == []

    async with cluster(tmp_path / "new", dsn, shards=3) as new:
        await new.archived()
        for name in "purged", "expired":
            assert (await new.api.get(f"/v1/contexts/{name}")).status == 404
        for name in "edited", "fork":
            messages = await history(new.service, name)
            assert (messages[0]["parts"], message_texts(messages[1:])) == ([], ["Hello", "Mine"])
        assert await new.texts("reused") == ["Mine"]
        for name in "diverged", "in-use":
            assert await new.texts(name) == [f"secret of {name}", "Hello", "Mine"]
        assert (await new.service.reads.get_context("shared")).members == ["eve"]
        for name in "purged", "edited", "reused", "expired":
            assert await rows_with(dsn, f"secret of {name}") == []
        await new.service.memberships.change("shared", ["bob"], [])

    async with cluster(tmp_path / "new", dsn, shards=3) as new:
        await new.archived()
        assert (await new.service.reads.get_context("shared")).members == ["eve", "bob"]


async def test_a_late_replacement_erases_the_usage_that_the_original_has_erased(
    tmp_path: Path, dsn: str
) -> None:
    async def book(one: Cluster, user: str, quarter: int) -> None:
        row = UsageRow(0, 1, "", user, "acme", quarter, "m", Counts(1))
        await one.service.account_sums.restore_usage(0, [row], False)

    present = now_ms() // QUARTER_MS
    async with cluster(tmp_path / "old", dsn) as old:
        for user in "ann", "bob":
            await book(old, user, present - 1)
        await old.run("backup", "create", tmp_path / "backups")
        await old.archived()
        async with cluster(tmp_path / "new", dsn) as new:
            await new.run("backup", "restore", tmp_path / "backups")
            await book(new, "ann", present + 2)
        await old.api.call("POST", "/v1/erasures", {"metadata": {"user": "ann"}})
        await old.archived()

    async with cluster(tmp_path / "new", dsn) as new:
        await new.run("cluster", "replace", old.id)
        await new.archived()
        quarters = [row.quarter async for row in new.service.account_sums.of_user("", "ann")]
        assert quarters == [present + 2]
    found = await query(dsn, "SELECT DISTINCT user_id, quarter FROM contextstore.account_ledger")
    assert sorted(map(tuple, found)) == [("ann", present + 2), ("bob", present - 1)]


async def test_a_copy_that_finds_the_originals_destination_empty_spoils_no_recovery(
    tmp_path: Path, dsn: str
) -> None:
    backups = tmp_path / "backups"
    async with cluster(tmp_path / "production", dsn) as production:
        await production.set_site("production")
        await append(production.service, "chat", "Hello")
        await production.archived()

    async with cluster(tmp_path / "copy", dsn) as copy:
        await copy.run("backup", "restore", "--site=staging")
        await copy.service.writes.purge_context("chat")
        await copy.run("backup", "create", backups)

        async with cluster(tmp_path / "new", dsn) as new:
            assert "only a copy" in await new.run("backup", "restore", backups, code=2)
            await new.run("backup", "restore", backups, "--site=production")
            assert await new.texts("chat") == ["Hello"]
            await new.run("backup", "erasures", backups)

        assert (await copy.run("backup", "create", backups, "--json", code=2))["is_copy"]


async def test_a_replacement_repeats_the_erasures_that_its_restore_could_not_see(
    tmp_path: Path, dsn: str
) -> None:
    def answer(text: str, *, is_open: bool) -> Append:
        return Append([message(text, "assistant", id="answer", open=is_open)], create=True)

    async with cluster(tmp_path / "old", dsn) as old:
        await append(old.service, "chat", "a secret")
        await old.service.appends.append("streamed", answer("a secret", is_open=True))
        await old.run("backup", "create", tmp_path / "backups")
        await old.service.writes.purge_context("chat")
        await old.service.appends.append("streamed", answer("a secret, whole", is_open=False))
        await old.service.erasures.erase_message("streamed", 1)
        await old.archived()

    async with running(tmp_path / "new", now_ms, shards=2) as bare, http_api(bare.service) as api:
        words = "backup", "restore", str(tmp_path / "backups"), "--url", api.server.url
        assert (await asyncio.to_thread(run_command, *words)).returncode == 0
        assert message_texts(await history(bare.service, "chat")) == ["a secret"]
        await bare.service.appends.append("streamed", answer("a secret, cut", is_open=False))

    async with cluster(tmp_path / "new", dsn) as new:
        await new.run("cluster", "replace", old.id)
        await new.archived()
        assert (await new.api.get("/v1/contexts/chat")).status == 404
        assert await rows_with(dsn, "a secret") == []


async def test_a_replacement_leaves_the_erasures_that_its_restore_has_undone(
    tmp_path: Path, dsn: str
) -> None:
    backups = tmp_path / "backups"
    async with cluster(tmp_path / "old", dsn) as old:
        for name in "undone", "later":
            await append(old.service, name, f"text of {name}")
        await old.run("backup", "create", backups)
        target_ms = now_ms()
        await until(lambda: now_ms() > target_ms + 2, "the clock to move")
        await old.service.writes.purge_context("undone")
        await old.archived()

        async with cluster(tmp_path / "new", dsn) as new:
            target = f"--target-time={timestamp(target_ms + 1)}"
            await new.run("backup", "restore", backups, target, "--no-erasures")
            assert await new.texts("undone") == ["text of undone"]
        await old.service.writes.purge_context("later")
        await old.archived()

    async with cluster(tmp_path / "new", dsn) as new:
        await new.run("cluster", "replace", old.id)
        await new.archived()
        assert await new.texts("undone") == ["text of undone"]
        assert (await new.api.get("/v1/contexts/later")).status == 404


@pytest.mark.parametrize(
    ("predecessors", "source", "turns"),
    [("", "a", []), ("a b", "a", [0, 1]), ("a b a", "a", [0, 2]), ("a b a", "b", [0, 1, 2])],
)
def test_erasures_that_a_reclaim_has_overruled_bind_only_the_copies_of_their_cluster(
    predecessors: str, source: str, turns: list[int]
) -> None:
    meta = {"predecessors": predecessors, "cluster_id": "new"}
    assert owners.binding_turns(meta, source) == turns


async def test_a_repeated_restore_says_that_it_has_replaced_the_original(
    tmp_path: Path, dsn: str
) -> None:
    async with cluster(tmp_path / "old", dsn) as old:
        await append(old.service, "chat", "Hello")
        await old.archived()

    async with cluster(tmp_path / "new", dsn) as new:
        assert "replaces cluster" not in await new.run("backup", "restore")
        said = await new.run("backup", "restore", f"--replaces={old.id[:8]}")
        assert f"replaces cluster {old.id}" in said
        assert "nothing was changed" not in said


async def test_a_copy_of_a_copy_replaces_only_that_copy(
    tmp_path: Path, dsn: str, server: PostgresServer
) -> None:
    real, own = tmp_path / "real", tmp_path / "own"
    async with cluster(tmp_path / "production", dsn) as production:
        await production.add_long_chat("chat")
        await production.run("backup", "create", real)
    rows = await all_rows(dsn)

    async with cluster(tmp_path / "first", await new_database(server)) as first:
        await first.run("backup", "restore", real, "--site=staging")
        await first.archived()
        await first.run("backup", "create", own)
        assert first.node.trimmed_seq("chat") == 56
        assert (await first.erase("nobody:"))["complete"]
        assert (await first.status())["copy_warning"] == ""

    async with cluster(tmp_path / "second", dsn) as second:
        result = await second.run("backup", "restore", own, "--site=staging", "--json")
        assert result["copy_of"] == [production.id]
        assert (await second.status())["replaces"] == [first.id]
        await second.service.writes.purge_context("chat")
        await second.refused("copy")
        await second.run("backup", "create", real, code=2)
        await second.run("backup", "create", own)
    assert await all_rows(dsn) == rows


async def test_only_the_same_site_goes_on_by_itself_even_from_a_backup_without_one(
    tmp_path: Path, dsn: str
) -> None:
    backups = tmp_path / "backups"
    async with cluster(tmp_path / "old", dsn) as old:
        await old.add_long_chat("chat")
        await old.run("backup", "create", backups)
        await old.run("backup", "erasures", backups, "--site=east/production/chats")

    for folder, site in ("west", "west/production/chats"), ("nowhere", ""):
        async with cluster(tmp_path / folder, dsn) as copy:
            result = await copy.run("backup", "restore", backups, f"--site={site}", "--json")
            assert result["copy_of"] == [old.id]
            await copy.refused("copy")

    async with cluster(tmp_path / "new", dsn) as new:
        said = await new.run("backup", "restore", backups, "--site=east/production/chats")
        assert f"replaces cluster {old.id}" in said
        await append(new.service, "chat", "Later")
        await new.archived()

    # It is lost before its first backup. A manifest that names the first cluster is out of date.
    async with cluster(tmp_path / "third", dsn) as third:
        said = await third.run("backup", "restore", backups, f"--replaces={old.id}", code=2)
        assert f"has been replaced by cluster {new.id}" in said
        await third.run("backup", "restore", backups, "--site=east/production/chats")
        await third.archived()
        assert await third.texts("chat") == [*long_chat("chat"), "Later"]


async def test_a_restore_from_the_archive_alone_is_a_copy_or_goes_on_in_the_schema(
    tmp_path: Path, dsn: str
) -> None:
    async with cluster(tmp_path / "old", dsn, shards=1) as old:
        names = [f"chat-{number}" for number in range(12)]
        await asyncio.gather(*(append(old.service, name, f"old {name}.") for name in names))
        await old.add_long_chat("long")
    rows = await all_rows(dsn)

    async with cluster(tmp_path / "copy", dsn) as copy:
        assert f"is a copy of cluster {old.id}" in await copy.run("archive", "restore")
        said = await copy.run("archive", "verify", code=2)
        assert f"belongs to cluster {old.id}" in said
        assert "left over" not in said
        assert not (await copy.erase("long"))["complete"]
        await copy.refused("copy")
    assert await all_rows(dsn) == rows

    async with cluster(tmp_path / "new", dsn, shards=1) as new:
        await new.run("archive", "restore", f"--replaces={old.id}")
        await new.service.writes.purge_context("chat-1")
        await new.archived()
        assert await new.texts("long") == long_chat("long")
        assert await rows_with(dsn, "old chat-1.") == []
        shared = "SELECT FROM contextstore.contexts WHERE shard > 0 AND incarnation < 1000000"
        assert await query(dsn, shared) == []
        await new.run("archive", "verify", "--strict")


async def test_h6_an_owner_that_returns_reclaims_its_archive_with_its_history(
    tmp_path: Path, dsn: str
) -> None:
    backups, photo = tmp_path / "backups", content()
    async with cluster(tmp_path / "old", dsn) as old:
        for name in "quiet", "grown", "edited", "purged":
            await old.add_long_chat(name)
        await attach(old.node.life, "photos", photo)
        await append(old.service, "user:chat", "a secret")
        await old.archived()
        await old.run("backup", "create", backups)

    async with cluster(tmp_path / "new", dsn, shards=3) as new:
        await new.run("backup", "restore", backups, f"--replaces={old.id}")
        for name in "grown", "added":
            await append(new.service, name, "Meanwhile")
        await new.service.erasures.erase_message("edited", 2)
        await new.service.writes.purge_context("purged")
        await new.archived()
        await new.run("backup", "create", backups)

    async with cluster(tmp_path / "old", dsn) as old:
        await old.refused("replaced")
        assert await old.texts("quiet") == long_chat("quiet")
        assert "archive reclaim" in (await old.status())["services"]["archive"]["reason"]
        assert not (await old.erase("user:"))["complete"]
        assert "has replaced" in await old.run("backup", "create", backups, code=2)
        await append(old.service, "grown", "Back")

        assert "still runs" in await old.run("archive", "reclaim", "--yes", code=1)
        # The command has the real limit, so half a minute must seem to have passed.
        old.node.life.node.service.backups.now_ms = lambda: now_ms() + 30_000
        rows = await all_rows(dsn)
        assert await old.run("archive", "reclaim", "--dry-run", "--json") == {
            "replaced_by": [new.id],
            "is_running": False,
            "added_contexts": ["added"],
            "changed_contexts": ["edited", "grown"],
            "purged_contexts": ["purged"],
            "erased_messages": {"edited": [2]},
            "other_erasures": 0,
            "is_reclaimed": False,
        }
        assert await all_rows(dsn) == rows
        said = await old.run("archive", "reclaim", "--yes")
        assert "purged 1 contexts: purged" in said
        old.node.life.node.service.backups.now_ms = now_ms

        await until(lambda: old.node.archiver.health.view.cause == "hole", "the purge to show")
        assert "purge them here too" in old.node.archiver.health.view.reason
        await old.service.writes.purge_context("purged")
        await old.archived()
        assert await old.texts("quiet") == long_chat("quiet")
        assert await old.texts("grown") == [*long_chat("grown"), "Back"]
        edited = await history(old.service, "edited")
        assert message_texts([edited[0], *edited[2:]]) == [
            text for seq, text in enumerate(long_chat("edited"), 1) if seq != 2
        ]
        assert await rows_with(dsn, "a secret") == []
        assert await rows_with(dsn, "message 2 of the chat edited") == []
        await old.run("archive", "verify", "--strict")
        assert "nothing was changed" in await old.run("archive", "reclaim")
        await old.run("backup", "create", backups, "--name=reclaimed")
        await append(old.service, "edited", "Later")
        await old.archived()

    async with cluster(tmp_path / "new", dsn, shards=3) as new:
        await new.refused("replaced")
        assert await new.texts("grown") == [*long_chat("grown"), "Meanwhile"]
        assert "has replaced" in await new.run("backup", "erasures", backups, code=2)

    async with cluster(tmp_path / "third", dsn) as third:
        result = await third.run("backup", "restore", backups, "--json")
        assert (result["name"], result["copy_of"]) == ("reclaimed", [old.id])
        assert await third.texts("grown") == [*long_chat("grown"), "Back"]
        assert await readable(third.service, "photos", photo) == [photo]
        edited = await history(third.service, "edited")
        assert (edited[1]["parts"], message_texts(edited[60:])) == ([], ["Later"])
