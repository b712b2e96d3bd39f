"""Three different loads on real nodes, and what the calculator says about them."""

import contextlib
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from calculator import use
from conversations import ANSWER
from costs import MIB, PROSE, WINDOW_READ, batch, count_tokens, message, names, window_tokens
from loads import TEXT as QUESTION
from nodes import Nodes, Step, running
from support.archive.postgres import postgres_server
from systems import until_ready

BATCH = 10
TOOL_RESULT = PROSE[:1_500]


@dataclass(frozen=True, slots=True)
class Workload:
    """Chats that get messages and whose windows are read, at a fixed rate."""

    name: str
    text: str
    """The text of each message."""
    steps: Sequence[Step]
    """A run: some appends of one message, and some windows."""
    rate: float
    """Runs per second on all nodes together."""
    chats: int
    """Number of chats on each node."""
    batches: int
    """Number of batches that fill each chat before the load."""
    nodes: int = 1
    keep: int = 0
    """Messages of a chat that stay on the nodes; 0 for all, without an archive."""


def talk(text: str, messages: int) -> Sequence[Step]:
    return (*[message(text)] * messages, WINDOW_READ)


WORKLOADS = (
    Workload("chats on one node", QUESTION, talk(QUESTION, 2), rate=200, chats=1_000, batches=4),
    Workload(
        "agents on three nodes",
        TOOL_RESULT,
        talk(TOOL_RESULT, 1),
        rate=200,
        chats=200,
        batches=2,
        nodes=3,
    ),
    Workload(
        "an archive that keeps 20 messages",
        ANSWER,
        talk(ANSWER, 8),
        rate=50,
        chats=500,
        batches=10,
        keep=20,
    ),
)


@dataclass(frozen=True, slots=True)
class Comparison:
    """A figure of the calculator, and what a node really used."""

    workload: str
    what: str
    unit: str
    expected: float
    measured: float

    @property
    def ratio(self) -> float:
        return self.measured / self.expected


def compare(folder: Path, workload: Workload, seconds: float, speed: float) -> Iterator[Comparison]:
    """Run a workload, and compare what a node used with the calculator. `speed`: CPU time of an
    append on this machine, relative to that of the calculator."""
    with (
        _archive(workload) as settings,
        running(folder, workload.nodes, workload.nodes, *settings) as cluster,
    ):
        chats = names("chat", workload.chats, workload.nodes)
        begun = time.monotonic()
        for number in range(workload.batches):
            cluster.play(chats, [batch(BATCH, workload.text)], once=True)
            if workload.keep:
                _wait_until_trimmed(cluster, workload, BATCH * (number + 1))
        played = cluster.play(chats, workload.steps, rate=workload.rate, seconds=seconds)
        appends = sum(step["method"] == "POST" for step in workload.steps)
        windows = len(workload.steps) - appends
        contexts = workload.chats * workload.nodes
        messages = contexts * workload.batches * BATCH + played.runs * appends
        passed = time.monotonic() - begun
        load = {
            "peak": played.runs * appends / played.seconds,
            "average": messages / passed,
            "days": passed / 86_400,
            "tokens": count_tokens(cluster, workload.text),
            "windows": played.runs * windows / played.seconds,
            "windowTokens": window_tokens(cluster, chats[0][0]),
            "contexts": contexts,
            "keep": workload.keep,
            "replicas": workload.nodes,
        }
        expected = use(load, workload.nodes)
        cores = played.cpu_s / played.seconds / workload.nodes
        memory, disk = cluster.memory_bytes() / MIB, cluster.disk_bytes() / MIB
        history = sum(cluster.stored_bytes().values()) / workload.nodes / MIB
    expected_cores = speed * expected["cores"]
    yield Comparison(workload.name, "CPU", "% of a core", 100 * expected_cores, 100 * cores)
    yield Comparison(workload.name, "memory", "MiB", expected["memory"] / MIB, memory)
    yield Comparison(workload.name, "disk", "MiB", expected["disk"] / MIB, disk)
    yield Comparison(workload.name, "history", "MiB", expected["history"] / MIB, history)


def _wait_until_trimmed(cluster: Nodes, workload: Workload, messages: int) -> None:
    """Wait until only the newest messages of each chat are on the node."""
    (node,) = cluster.servers
    expected = workload.chats * max(0, messages - workload.keep)
    until_ready(
        lambda: node.metrics()["contextstore_archive_trimmed_messages_total"] >= expected,
        "the archive",
    )


@contextlib.contextmanager
def _archive(workload: Workload) -> Iterator[Sequence[str]]:
    """The settings of the nodes, with a running Postgres if they have an archive."""
    if not workload.keep:
        yield ()
        return
    with (
        postgres_server("shared_buffers=128MB") as postgres,
        tempfile.NamedTemporaryFile("w") as uri,
    ):
        uri.write(postgres.dsn)
        uri.flush()
        keep = ("--archive-tail-keep", str(workload.keep), "--archive-flush-s", "0.5")
        yield ("--archive-postgres-file", uri.name, *keep)
