"""Stores the volumes of three nodes that a release has left at different points of their log.

    PYTHONPATH=tests .venv/bin/python -m support.releases.freeze_cluster RELEASE

A node stores a shard's state only now and then, and applies the rest of the log again after a kill.
So a later release applies entries on one replica that this release has applied on another.
"""

import json
import shutil
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.raft import EntryKind
from context_node.state.shard.commands import AppendMessages, Command, decode_command
from context_node.storage.databases.tables import read_applied
from context_node.storage.disk import REAL_DISK
from context_node.storage.log.log_store import read_log
from context_node.storage.log.records import RAFT_RECORDS, read_entries
from context_node.storage.sqlite import connect
from support.releases.builds import COMMITS, program_of
from support.releases.clusters import NAMES, ReleaseCluster, release_cluster
from support.releases.freeze import (
    Ask,
    append,
    asking,
    begin_turn,
    contexts,
    keep_requests,
    record_relations,
    run_tools,
    said,
    take_turns,
    tool_turn,
    without_machine,
)
from support.releases.frozen import RELEASES, read
from support.releases.long_chats import KINDS, chat_messages

PEER_HOST = "127.0.84.1"
"""The volumes keep their peers' addresses. No other test listens on this one."""

NO_FLUSHES = (
    "--constant=maintenance.dirty_age_s_max=3600",
    f"--constant=maintenance.flush_bytes={32 << 20}",
)
MESSAGES_PER_PHASE = 12


class Point(NamedTuple):
    """How far a replica's files have come."""

    applied: int
    last: int
    unapplied: list[Command]


def main(release: str) -> None:
    path = RELEASES / release / "cluster.tar.xz"
    if path.exists():
        raise SystemExit(f"{path} exists. The data of a release never changes.")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        with release_cluster(folder, *NO_FLUSHES, peer_host=PEER_HOST) as cluster:
            reads = write_and_kill(cluster, release)
        check_points([points_of(folder / node) for node in NAMES])
        (folder / "reads.json").write_text(json.dumps(reads), "utf-8")
        with tarfile.open(path, "w:xz") as packed:
            for part in (*NAMES, "reads.json"):
                packed.add(folder / part, f"cluster/{part}", filter=without_machine)
    print(f"Wrote {path}. Commit it.")


def write_and_kill(cluster: ReleaseCluster, release: str) -> dict[str, Any]:
    """Write in four phases. Each node stores its state after another one, by a restart, and the
    third misses the last phase. Returns what the release then reads, by path."""
    program = program_of(release) if release in COMMITS else ()  # A new release is this checkout.
    first, second, third = cluster.nodes
    cluster.found(program)
    ask = asking(first.url)
    chats = {kind: chat_messages(Random(kind), kind) for kind in KINDS}
    for kind in KINDS:
        ask("PUT", f"/contexts/{kind}", {"token_budget": 900})
    for phase, node in enumerate((third, second, first)):
        # A fork makes its leader store its state. The second node is about to do so anyway.
        if node is second and release not in ("0.4", "0.5", "0.6"):
            record_relations(ask)
        converse(ask, chats, phase)
        cluster.replace(node, program)
    third.kill()
    converse(ask, chats, 3)
    take_turns(ask)
    if release != "0.4":
        run_tools(ask)
    if release not in ("0.4", "0.5"):
        keep_requests(ask)
    reads = {path: read(first.url, path) for path in readable(first.url)}
    cluster.kill()
    return reads


def converse(ask: Ask, chats: dict[str, Iterator[dict[str, Any]]], phase: int) -> None:
    """Continue each chat until its window is compacted, and take a turn in it."""
    for kind, messages in chats.items():
        before = seqs_in_window(ask, kind)
        for message in islice(messages, MESSAGES_PER_PHASE):
            append(ask, kind, message)
        question, *answer = tool_turn(phase)
        turn = begin_turn(
            ask, kind, f"turn-of-phase-{phase}", message=question | {"id": f"q{phase}"}
        )
        for message in answer:
            ask("POST", turn, {"messages": [message]})
        append(ask, kind, said("user", f"Is that all? The code is {phase}711. Please keep it."))
        assert not phase or before - seqs_in_window(ask, kind), f"{kind} was not compacted"


def seqs_in_window(ask: Ask, context_id: str) -> set[int | None]:
    return {each["seq"] for each in ask("GET", f"/contexts/{context_id}/context")["messages"]}


def readable(url: str) -> Iterator[str]:
    for context in contexts(url):
        base = f"/v1/contexts/{context['id']}"
        yield from (base, f"{base}/messages?limit=500&branch=all", f"{base}/context")
        for version in range(1, context["version"], 5):
            yield f"{base}/context?at_version={version}"


def points_of(data: Path) -> dict[int, Point]:
    """Return the point of each data shard. It reads a copy, because opening a file changes it."""
    points = {}
    with tempfile.TemporaryDirectory() as name:
        copy = shutil.copytree(data, Path(name, "data"))
        with closing(connect(str(copy / "log.db"), REAL_DISK)) as log:
            shards = read_log(log, "log.db", RAFT_RECORDS).shards
        for shard in shards.keys() - {SYSTEM_SHARD}:
            (path,) = copy.glob(f"state/{shard:05}-*.db")
            with closing(connect(str(path), REAL_DISK)) as state:
                applied = read_applied(state).index
            entries = [each for each in read_entries(shards[shard]) if each[0] > applied]
            commands = [
                decode_command(command)
                for _, _, kind, command, _ in entries
                if kind == EntryKind.NORMAL and command
            ]
            points[shard] = Point(applied, applied + len(entries), commands)
    return points


def check_points(nodes: list[dict[int, Point]]) -> None:
    for shard in nodes[0]:
        first, second, third = points = [node[shard] for node in nodes]
        print(f"Shard {shard}, (applied, last):", *[point[:2] for point in points])
        assert first.applied > second.applied > third.applied
        assert min(first.last, second.last) > third.last
        for point in second, third:  # Reads of past windows may have made the first store all.
            appends = [each for each in point.unapplied if type(each) is AppendMessages]
            assert {each.context_id for each in appends if each.turn} & set(KINDS)


if __name__ == "__main__":
    main(sys.argv[1])
