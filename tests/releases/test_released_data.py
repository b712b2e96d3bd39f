"""This version opens the volumes, archives and exports of 0.4 and of every later release, and the
backups of all releases. It refuses other data.

Each folder here has the data of a release, and never changes. CONTRIBUTING.md says how to add one.
"""

import gzip
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from context_node import __version__
from context_node.state.shard.commands import NEWEST
from context_node.storage.databases.state_store import StateStore
from context_node.storage.disk import REAL_DISK
from context_node.storage.migrations import DATA_FORMAT, FIRST_FORMAT
from context_node.storage.sqlite import connect
from context_windows.compaction.revisions import PREVIOUS_REVISION
from support.api.cluster_calls import send
from support.archive.archive_calls import query
from support.archive.postgres import postgres_server
from support.gateway.gateways import recordings, running_gateway
from support.gateway.model_server import running_model
from support.machine.waiting import wait_until
from support.nodes.processes import run_command, running_node
from support.releases import next_version
from support.releases.builds import COMMITS
from support.releases.clusters import release_cluster
from support.releases.formats import broken_rules
from support.releases.frozen import (
    OF_0_1,
    OF_ONE_CLUSTER,
    RECORDED_CHAT,
    RELEASES,
    Release,
    assert_reads,
    files_in,
    gateway_secret,
    releases,
)
from support.releases.long_chats import KINDS

FIRST = Release(RELEASES / "0.4")
TRANSIENT = {"pending_deletions", "pending_file_deletions"}
ONLY_WITH_A_BUCKET = {"file_objects"}
IMPORTED = "own_settings", "metadata", "instructions", "tools", "retention", "usage", "head_seq"
"""The fields of a context that an import gives it again."""
OF_ONE_CONTEXT = frozenset({"revision", "window_version"})
"""The fields of a message that count the writes to its context."""


@pytest.fixture(params=releases(), ids=lambda release: release.folder.name)
def release(request: pytest.FixtureRequest) -> Release:
    assert isinstance(request.param, Release)
    return request.param


@pytest.fixture
def dsn(release: Release) -> Iterator[str]:
    with postgres_server() as postgres:
        release.load_archive(postgres.dsn)
        yield postgres.dsn


def write_manifest(path: Path, versions: dict[str, object], shards: str) -> None:
    manifest = json.dumps({"versions": versions, "shards": shards})
    digest = sha256(f"7:{manifest}".encode()).hexdigest()
    path.write_text(f'{{"format": 7, "sha256": "{digest}", "manifest": {manifest}}}')


def test_the_data_of_this_release_is_frozen() -> None:
    assert (RELEASES / ".".join(__version__.split(".")[:2])).is_dir()


def test_b5_each_release_since_0_4_has_each_kind_of_data(release: Release) -> None:
    kinds = {"data", "cluster", "backup", "archive", "export", "logs"}
    assert kinds <= {path.name.partition(".")[0] for path in release.folder.iterdir()}
    assert releases()[0] == FIRST


@pytest.mark.slow
def test_b5_a_volume_opens_with_its_archive(release: Release, dsn: str, tmp_path: Path) -> None:
    data = release.unpack("data", tmp_path)
    with running_node(data, "--shards", "2", CONTEXTSTORE_ARCHIVE_POSTGRES=dsn) as node:
        assert_reads(node.url, release.json("reads"))
        grown = {"id": "growing", "role": "assistant", "content": "It ends here."}
        send(f"{node.url}/v1/contexts/edited/messages", "POST", {"message": grown})
        with running_model() as model, running_gateway(node.url, model.url) as gateway:
            assert_reads(gateway.url, shown := release.json("gateway"))
            last = next(iter(shown.values()))["id"]
            assert gateway.post("And now?", previous_response_id=last, user="ana").is_success
            assert model.said()[0] == ("user", "My name is Ana.")
        assert node.stop() == 0

    filled = set()
    for path in data.glob("state/*.db"):
        with closing(connect(str(path), REAL_DISK)) as database:
            tables = set(database.execute("SELECT name FROM sqlite_schema WHERE type='table'").get)
            filled |= {name for name in tables if database.execute(f"SELECT 1 FROM {name}").get}
    released = {name for name in tables if f"TABLE {name}(" in str(release.json("formats"))}
    assert released - filled <= TRANSIENT | ONLY_WITH_A_BUCKET


@pytest.mark.slow
def test_b5_a_recorded_chat_continues(release: Release, dsn: str, tmp_path: Path) -> None:
    data = release.unpack("data", tmp_path)
    with (
        running_node(data, "--shards", "2", CONTEXTSTORE_ARCHIVE_POSTGRES=dsn) as node,
        running_model() as model,
        running_gateway(node.url, model.url, *gateway_secret(tmp_path)) as gateway,
    ):
        chats = f"{node.url}/v1/contexts?metadata.user=cleo"
        (before,) = send(chats)["contexts"]

        gateway.chat(RECORDED_CHAT[:5], user="cleo").raise_for_status()
        wait_until(lambda: recordings(gateway) == 1, "the recording")

        (after,) = send(chats)["contexts"]
        assert (before["last_seq"], after["last_seq"]) == (4, 6)


# Otherwise a slow machine closes the drafts of the killed writers before the test has read them.
WITH_LONG_LEASES = """
from context_node.state.api import answers
answers.LEASE_S = 3_600
from context_node.cli import main
main()
"""


@pytest.mark.slow
def test_b5_a_killed_cluster_opens_and_its_replicas_agree(release: Release, tmp_path: Path) -> None:
    folder = release.unpack("cluster", tmp_path)
    reads = Release(folder).json("reads")
    with release_cluster(folder) as cluster:
        cluster.start((sys.executable, "-c", WITH_LONG_LEASES))
        level = max(release.json("formats")["feature_level"], PREVIOUS_REVISION)
        cluster.wait_for_level(level)
        assert cluster.differing_shards() == []
        for node in cluster.nodes:
            assert_reads(node.url, reads)

        for is_finalized in (False, True):
            if is_finalized:
                assert cluster.level() == level
                cluster.finalize(NEWEST)
            for kind in KINDS:
                message = {"role": "user", "content": "And then? " * 150}
                send(f"{node.url}/v1/contexts/{kind}/messages", "POST", {"message": message})
            assert cluster.differing_shards() == []


WITHOUT_OLD_RULES = """
from context_node.cli import main
from context_windows.compaction import previous_rules
previous_rules.apply_to = lambda revision, up_to: False
main()
"""


@pytest.mark.slow
@pytest.mark.full
def test_the_replicas_of_a_killed_cluster_differ_without_its_rules(tmp_path: Path) -> None:
    with release_cluster(FIRST.unpack("cluster", tmp_path)) as cluster:
        cluster.start((sys.executable, "-c", WITHOUT_OLD_RULES))
        assert cluster.differing_shards()


@pytest.mark.sampled
def test_b5_an_export_is_imported(release: Release, tmp_path: Path) -> None:
    reads = release.json("reads")
    lines = [json.loads(line) for line in gzip.decompress(release.export.read_bytes()).splitlines()]
    active = [each for path, each in reads.items() if is_active_context(path, each)]
    assert {line["id"] for line in lines} == {each["id"] for each in active}

    with running_node(tmp_path, "--shards", "3") as node:
        done = run_command("import", str(release.export), "--url", node.url)

        assert done.returncode == 0, done.stderr
        for context in active:
            base = f"/v1/contexts/{context['id']}"
            kept = {name: context[name] for name in IMPORTED if name in context}
            pages = {path: reads[path] for path in reads if path.startswith(f"{base}/messages")}
            assert_reads(node.url, {base: kept} | pages, ignored=OF_ONE_CONTEXT)
        assert_reads(node.url, {path: reads[path] for path in reads if "/files/" in path})


def is_active_context(path: str, response: Any) -> bool:
    return path.rpartition("/")[0] == "/v1/contexts" and response["status"] == "active"


@pytest.mark.slow
@pytest.mark.parametrize("release", releases("backup.tar.xz"), ids=lambda each: each.folder.name)
def test_b5_a_backup_is_restored(release: Release, tmp_path: Path) -> None:
    backup = release.unpack("backup", tmp_path)
    with running_node(tmp_path / "data", "--shards", "3") as node:
        done = run_command("backup", "restore", str(backup), "--url", node.url)

        assert done.returncode == 0, done.stderr
        changed = OF_0_1 if release.folder.name == "0.1" else frozenset[str]()
        assert_reads(node.url, release.restored_reads(), OF_ONE_CLUSTER | changed)


@pytest.mark.slow
def test_b5_an_archive_is_restored(release: Release, dsn: str, tmp_path: Path) -> None:
    tables = query(dsn, "SELECT tablename FROM pg_tables WHERE schemaname='contextstore'")
    assert all(query(dsn, f"SELECT FROM contextstore.{name} LIMIT 1") for (name,) in tables)
    reads = release.restored_reads()
    for path in [path for path in reads if re.search("at_version|for_seq|explain", path)]:
        del reads[path]  # The archive has no earlier windows.
    with running_node(tmp_path / "data", "--shards", "3") as node:
        done = run_command(
            "archive", "restore", "--url", node.url, CONTEXTSTORE_ARCHIVE_POSTGRES=dsn
        )

        assert done.returncode == 0, done.stderr
        assert_reads(node.url, reads)


@pytest.mark.slow
def test_b5_an_archive_is_recovered_to_a_time(release: Release, dsn: str, tmp_path: Path) -> None:
    # In the middle of the longest history, so that at least this one is cut.
    ((longest, seq, target),) = query(
        dsn,
        "SELECT context_id, seq, inserted_at FROM contextstore.messages"
        " JOIN contextstore.contexts USING (context_id, incarnation)"
        " WHERE seq = archived_seq / 2 ORDER BY archived_seq DESC LIMIT 1",
    )
    with running_node(tmp_path / "data", "--shards", "3") as node:
        words = "backup", "restore", "--target-time", target.isoformat(), "--url", node.url
        done = run_command(*words, CONTEXTSTORE_ARCHIVE_POSTGRES=dsn)

        assert done.returncode == 0, done.stderr
        assert send(f"{node.url}/v1/contexts/{longest}")["last_seq"] >= seq
        for context in send(f"{node.url}/v1/contexts")["contexts"]:
            for read in "messages", "context":
                messages = send(f"{node.url}/v1/contexts/{context['id']}/{read}")["messages"]
                times = [one["inserted_at"] for one in messages if "inserted_at" in one]
                assert all(datetime.fromisoformat(time) <= target for time in times)


def test_b5_every_change_of_a_table_or_record_has_a_migration(release: Release) -> None:
    assert broken_rules(release.json("formats")) == []


TABLES, ROWS = "context_node.storage.databases.tables", "context_node.storage.databases.rows"
NEW_COLUMN = (
    TABLES,
    "pending_deletions(ordinal INTEGER PRIMARY KEY)",
    "pending_deletions(ordinal)",
)
NEW_FIELD = (ROWS, "\n\n\n_machines = ", "\n    more: int = 0\n\n\n_machines = ")
FIELD_BETWEEN = (ROWS, "    reached_ms: int = 0\n", "    more: int = 0\n    reached_ms: int = 0\n")
RELEASED_FORMAT = (
    "context_node.storage.migrations",
    "FIRST_FORMAT + len(MIGRATIONS)",
    str(releases()[-1].json("formats")["data_format"]),
)
"""One migration covers all changes of records since the last release, so this takes it away."""
NEXT = next_version.NEXT_VERSION.edits
NO_DOWN = [(module, old, new.replace("DROP COLUMN", "ADD COLUMN x")) for module, old, new in NEXT]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edits", "problem"),
    [
        ([NEW_COLUMN], "No migration gives pending_deletions of the state database this shape"),
        ([RELEASED_FORMAT, NEW_FIELD], "The record MachineRecord next_ordinal… has changed"),
        ([*NEXT, NEW_COLUMN], "No migration gives pending_deletions"),
        ([*NEXT, FIELD_BETWEEN], "may only gain fields, at its end"),
        (NO_DOWN, "The `down` scripts do not restore"),
        ([*NEXT, NEW_FIELD], None),
    ],
)
def test_a_change_without_a_migration_is_found(edits: list[object], problem: str | None) -> None:
    code = f"""if True:
        from support.contexts.planted import Mutant, plant
        plant(Mutant("", "", {edits!r}))
        from support.releases import formats, frozen
        print(*formats.broken_rules(frozen.releases()[-1].json("formats")), end="")"""

    said = subprocess.check_output([sys.executable, "-c", code], cwd=RELEASES.parent, text=True)

    assert problem in said if problem else not said


def test_a_migration_can_add_tables_to_an_empty_database(tmp_path: Path) -> None:
    path = str(tmp_path / "state.db")
    script = "".join(f"CREATE TABLE more_{number}(name UNIQUE);" for number in range(40))
    StateStore(path, 0).close()
    with closing(connect(path, REAL_DISK)) as database:
        later = {"format": DATA_FORMAT + 1, f"down/{DATA_FORMAT + 1}": script}
        database.executemany("INSERT OR REPLACE INTO meta VALUES(?,?)", later.items())

    with closing(StateStore(path, 0)) as store:
        assert store.query("SELECT name FROM more_39") == []
        assert store.checkpoint() and store.scrub(0, 1 << 32)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("changes", "writer"),
    [
        ({"format": 99, "release": "9.0.0"}, "release 9.0.0 (data format 99)"),
        ({"level": 99, "release": "9.0.0"}, "release 9.0.0 (feature level 99)"),
        ({"format": 4, "release": "0.3.0"}, "release 0.3.0 (data format 4)"),
        ({"format": 1, "release": None}, "a development version before 0.1 (data format 1)"),
    ],
)
def test_b6_a_volume_of_another_release_is_refused_and_left_unchanged(
    changes: dict[str, object], writer: str, tmp_path: Path
) -> None:
    data = FIRST.unpack("data", tmp_path)
    with closing(connect(str(data / "log.db"), REAL_DISK)) as log:
        log.executemany("INSERT OR REPLACE INTO meta VALUES(?,?)", changes.items())
    before = files_in(data)

    started = run_command("dev", "--data-dir", str(data), "--shards", "2", "--port", "0")
    rescued = run_command("backup", "create", str(tmp_path / "b"), "--from-data-dir", str(data))

    for done in (started, rescued):
        assert done.returncode == 2
        assert f"was written by {writer}, and this is {__version__} (" in done.stderr.decode()
        is_too_old = changes.get("format", DATA_FORMAT) in range(FIRST_FORMAT)
        assert (f"git checkout {COMMITS['0.4']}" in done.stderr.decode()) == is_too_old
    assert files_in(data) == before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("versions", "writer"),
    [
        ({"release": "9.0.0", "data_format": 99}, "release 9.0.0 (data format 99)"),
        ({"state_format": 1}, "a development version before 0.1 (data format 1)"),
    ],
)
def test_b6_a_backup_of_another_release_is_unsupported_and_never_pruned(
    versions: dict[str, object], writer: str, tmp_path: Path
) -> None:
    backup = FIRST.unpack("backup", tmp_path)
    for path in backup.glob("manifests/*"):
        write_manifest(path, versions, "in another shape")
    before = files_in(backup)

    listed = run_command("backup", "list", str(backup)).stdout.decode()
    pruned = run_command("backup", "prune", str(backup), "--keep-last", "1")

    assert listed.count(" unsupported ") == 2
    assert f"by {writer}, and this is {__version__} (data format {DATA_FORMAT})" in listed
    assert (pruned.returncode, files_in(backup)) == (0, before)


def test_an_unsupported_backup_keeps_only_the_objects_that_it_may_need(tmp_path: Path) -> None:
    backup = FIRST.unpack("backup", tmp_path)
    earlier, own, named, later = (f"2020010{day}T000000Z-0123abcd" for day in range(1, 5))
    for writer in (earlier, own, named, later):
        (backup / "objects" / writer).mkdir()
        (backup / "objects" / writer / "rows").write_text("rows")
    versions = {"release": "9.0.0", "data_format": 99}
    write_manifest(backup / f"manifests/{own}.json", versions, f"objects/{named}/rows")

    pruned = run_command("backup", "prune", str(backup), "--keep-last", "1", "--json")

    assert pruned.returncode == 0, pruned.stderr
    assert len(json.loads(pruned.stdout)["removed"]) == 1
    assert f"remove it with --name {own}" in pruned.stderr.decode()
    assert {path.parent.name for path in backup.glob("objects/*/rows")} == {earlier, own, named}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "writer"),
    [
        ("UPDATE {meta} SET value='99' WHERE key='version'", "(archive version 99)"),
        ("DELETE FROM {meta} WHERE key='release'", "before 0.1 (archive version 1)"),
    ],
)
def test_b6_an_archive_of_another_release_is_refused(dsn: str, statement: str, writer: str) -> None:
    query(dsn, statement.format(meta="contextstore.meta"))

    done = run_command("archive", "verify", CONTEXTSTORE_ARCHIVE_POSTGRES=dsn)

    assert f"{writer}, and this is {__version__} (" in done.stderr.decode()
