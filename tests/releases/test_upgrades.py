"""Upgrades to a version with another state machine and other tables. Replicas stay identical. The
upgrade can be reverted until it is finalized; after that, nodes of the old version are refused."""

import json
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from context_node.state.shard.commands import NEWEST
from context_node.storage.disk import REAL_DISK
from context_node.storage.migrations import DATA_FORMAT
from context_node.storage.sqlite import connect
from support.api.cluster_calls import call
from support.archive.postgres import postgres_server
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import COMMAND, FAST, RunningNode, run_command, running_process
from support.releases import next_version
from support.releases.frozen import assert_reads, releases

NEXT = (sys.executable, next_version.__file__)
NAMES = ("n1", "n2", "n3")
CONTEXTS = 6


class Fleet:
    """Three nodes. Each can be restarted with the other version on its own data."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.secret = folder / "secret"
        assert run_command("cluster", "init", str(self.secret)).returncode == 0
        self.ports = {name: free_port() for name in NAMES}
        self.nodes: dict[str, RunningNode] = {}
        self._stacks: dict[str, ExitStack] = {}

    def words(self, name: str, port: int, version: tuple[str, ...]) -> list[str]:
        join = [] if name == "n1" else ["--join", f"127.0.0.1:{self.ports['n1']}"]
        known = [
            "--cluster-secret-file",
            str(self.secret),
            "--node-name",
            name,
            "--peer-port",
            str(port),
            *join,
        ]
        return [
            *version,
            "serve",
            "--host",
            "127.0.0.1",
            "--port",
            "0",
            "--data-dir",
            str(self.folder / name),
            *known,
            *FAST,
        ]

    def start(self, name: str, version: tuple[str, ...]) -> None:
        self._stacks[name] = ExitStack()
        self.nodes[name] = self._stacks[name].enter_context(
            running_process(self.words(name, self.ports[name], version))
        )

    def stop(self, name: str) -> None:
        assert self.nodes.pop(name).stop() == 0
        self._stacks.pop(name).close()

    def replace(self, name: str, version: tuple[str, ...]) -> None:
        """Replace a node as an upgrade does: stop it, start the other version on its data, and wait
        until all shards are fully replicated."""
        self.stop(name)
        self.start(name, version)
        self.wait_whole()

    def wait_whole(self) -> None:
        def is_whole() -> bool:
            view = call(f"{self.any.url}/v1/cluster")[1]
            voters = [
                [one for one in shard["replicas"] if one["is_voter"]] for shard in view["shards"]
            ]
            alive = all(node["is_ready"] for node in view["nodes"])
            return bool(
                alive
                and view["shards_healthy"] == view["shards_total"]
                and all(len(each) == 3 for each in voters)
            )

        wait_until(is_whole, "every shard to have three voters", 60.0)

    @property
    def any(self) -> RunningNode:
        return next(iter(self.nodes.values()))

    def run(self, *words: str) -> tuple[int, str]:
        done = run_command("cluster", *words, "--url", self.any.url)
        return done.returncode, (done.stdout + done.stderr).decode()

    def close(self) -> None:
        for stack in self._stacks.values():
            stack.close()


class Writers:
    """Clients that write with retries through the running nodes."""

    def __init__(self, fleet: Fleet) -> None:
        self.acknowledged: dict[str, list[str]] = {f"c{number}": [] for number in range(CONTEXTS)}
        """The texts of acknowledged messages, by context."""
        self._fleet = fleet
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=self._write, args=(name,), daemon=True)
            for name in self.acknowledged
        ]

    def __enter__(self) -> Writers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def end(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _write(self, name: str) -> None:
        number = 0
        while not self._stop.is_set():
            text = f"{name} {number}"
            node = list(self._fleet.nodes.values())[number % max(1, len(self._fleet.nodes))]
            try:
                status, _ = call(
                    f"{node.url}/v1/contexts/{name}/messages?create=true",
                    "POST",
                    {"message": {"role": "user", "content": text, "id": text}},
                )
            except OSError:
                continue
            if status == 201:
                self.acknowledged[name].append(text)
                number += 1

    def wait_for_more(self) -> None:
        before = {name: len(texts) for name, texts in self.acknowledged.items()}
        wait_until(
            lambda: all(len(texts) > before[name] + 3 for name, texts in self.acknowledged.items()),
            "more writes of every client",
            60.0,
        )


@contextmanager
def start_fleet(folder: Path) -> Iterator[Fleet]:
    fleet = Fleet(folder)
    try:
        for name in NAMES:
            fleet.start(name, COMMAND)
        fleet.wait_whole()
        yield fleet
    finally:
        fleet.close()


def assert_identical(fleet: Fleet) -> int:
    """Check that all replicas of each shard have the same bytes after the same entry. Returns the
    number of compared replicas."""
    code, text = fleet.run("compare", "--json")
    assert code == 0, text
    found = [json.loads(line) for line in text.splitlines() if line.startswith("{")]
    assert len(found) == 5  # four shards and the system group
    for one in found:
        assert one["is_equal"], one
        assert len({replica["digest"] for replica in one["replicas"]}) == 1
    return sum(len(one["replicas"]) for one in found)


def read_messages(node: RunningNode, name: str) -> list[dict[str, object]]:
    found: list[dict[str, object]] = []
    while True:
        page = call(f"{node.url}/v1/contexts/{name}/messages?from_seq={len(found) + 1}&limit=500")[
            1
        ]
        found += page["messages"]
        if not page["messages"] or len(page["messages"]) < 500:
            return found


def formats_in(data: Path) -> list[int]:
    """The format of each database of a stopped node, the lowest first. It reads copies."""
    found = []
    with tempfile.TemporaryDirectory() as folder:
        for path in shutil.copytree(data, Path(folder, "data")).rglob("*.db"):
            with closing(connect(str(path), REAL_DISK)) as database:
                found.append(database.execute("SELECT value FROM meta WHERE key='format'").get)
    return sorted(found)


def single_node(version: tuple[str, ...], data: Path) -> list[str]:
    return [*version, "dev", "--port", "0", "--shards", "2", "--data-dir", str(data)]


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("then", [COMMAND, NEXT], ids=["old", "next"])
def test_b5_a_kill_during_a_migration_loses_nothing(then: tuple[str, ...], tmp_path: Path) -> None:
    """The log and three state databases are migrated one by one. Each start gets one further."""
    release = releases()[-1]
    data, old = release.unpack("data", tmp_path), release.json("formats")["data_format"]
    # Without other nodes, the upgrade is finalized just after the log has been migrated.
    kills = (1, 2, 2, 2) if then == NEXT else (1,)
    for done, database in enumerate(kills):
        kill = {next_version.KILL_AT: str(database)}
        with running_process(single_node(NEXT, data), ready=False, cwd=None, **kill) as killed:
            assert killed.wait_end() == -signal.SIGKILL
        assert formats_in(data) == [old] * (4 - done) + [DATA_FORMAT + 1] * done

    with postgres_server() as postgres:
        release.load_archive(postgres.dsn)
        words = single_node(then, data)
        with running_process(words, CONTEXTSTORE_ARCHIVE_POSTGRES=postgres.dsn) as node:
            assert_reads(node.url, release.json("reads"))


@pytest.mark.slow
@pytest.mark.full
def test_b5_the_next_version_restores_the_old_backup(tmp_path: Path) -> None:
    release = releases()[-1]
    backup = str(release.unpack("backup", tmp_path))
    with running_process(single_node(NEXT, tmp_path / "data")) as node:
        subprocess.run([*NEXT, "backup", "restore", backup, "--url", node.url], check=True)

        assert_reads(node.url, release.restored_reads())
        # The old command knows that it cannot read these rows.
        done = run_command("backup", "create", backup, "--url", node.url)
        assert (done.returncode, f"format {DATA_FORMAT + 1}" in done.stderr.decode()) == (2, True)


@pytest.mark.slow
@pytest.mark.full
def test_w5_s4_replicas_stay_identical_during_a_rolling_upgrade(tmp_path: Path) -> None:
    compared = 0
    with start_fleet(tmp_path) as fleet, Writers(fleet) as writers:
        writers.wait_for_more()
        compared += assert_identical(fleet)
        for name in NAMES[:2]:
            fleet.replace(name, NEXT)
            writers.wait_for_more()
            compared += assert_identical(fleet)
        code, text = fleet.run("finalize")
        assert (code, "n3" in text) == (1, True), text
        # The last old node loses its replicas, and gets snapshots of the new format.
        fleet.stop("n3")
        for path in (tmp_path / "n3").glob("state/*"):
            path.unlink()
        fleet.start("n3", COMMAND)
        wait_until(lambda: str(fleet.nodes["n3"].errors).count("migrating") >= 5, "snapshots", 60.0)
        fleet.wait_whole()
        compared += assert_identical(fleet)
        # A node can go back to the old version until the upgrade is finalized.
        fleet.replace("n2", COMMAND)
        writers.wait_for_more()
        compared += assert_identical(fleet)
        for name in NAMES[1:]:
            fleet.replace(name, NEXT)
        writers.wait_for_more()
        compared += assert_identical(fleet)
        assert all(
            next_version.MEMBER not in one
            for name in writers.acknowledged
            for one in read_messages(fleet.any, name)
        )
        assert "`contextstore cluster finalize`" in fleet.run("status")[1]

        code, text = fleet.run("finalize")
        assert (code, f"Feature level {NEWEST} → {NEWEST + 1}" in text) == (0, True), text
        writers.wait_for_more()
        wait_until(
            lambda: all(
                next_version.MEMBER in read_messages(fleet.any, name)[-1]
                for name in writers.acknowledged
            ),
            "the new commands to be used",
        )
        compared += assert_identical(fleet)
        writers.end()
        for node in fleet.nodes.values():
            for name, texts in writers.acknowledged.items():
                history = [one["parts"][0]["text"] for one in read_messages(node, name)]  # type: ignore[index]
                assert [one for one in history if one in set(texts)] == texts
                assert len(set(history)) == len(history)

        # Nodes of the old version are refused now, with their own data and as new nodes.
        fleet.stop("n3")
        assert formats_in(tmp_path / "n3") == [DATA_FORMAT + 1] * 6
        with running_process(fleet.words("n3", fleet.ports["n3"], COMMAND), ready=False) as old:
            assert old.wait_end() == 2
            assert f"(feature level {NEWEST + 1})" in "".join(old.errors)
        with running_process(fleet.words("n4", free_port(), COMMAND), ready=False) as newcomer:
            assert newcomer.wait_end() != 0
            assert f"the cluster is at level {NEWEST + 1}" in "".join(newcomer.errors)
    acknowledged = sum(map(len, writers.acknowledged.values()))
    print(
        f"{acknowledged} messages acknowledged through 5 replacements, none lost; {compared}"
        " digests compared, none differed"
    )
