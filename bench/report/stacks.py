"""Starts the systems of `make bench NAME=step`: nodes of Context Store, and Postgres.

Each has its own servers, with data on the same disk. A write is acknowledged when it is synced. A
stack is stopped by signals while another one is measured, so none works on the time of the others.
"""

import contextlib
import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from processes import cpu_of_tree_s, node_server, signal_tree
from support.archive.postgres import postgres_server
from systems import our_nodes

TABLE = "Postgres table"
KEPT_ROWS = "a table whose app keeps its rows"

POSTGRES_SETTINGS = ("shared_buffers=512MB", "max_wal_size=4GB")
"""Postgres' own advice for a machine with a few GB of memory. Every commit is synced."""


@dataclass(frozen=True, slots=True)
class Stack:
    """A running system."""

    url: str
    pids: tuple[int, ...] = ()
    """The servers, without their children."""
    may_pause: bool = True
    """A cluster would elect other leaders after a pause."""

    def cpu_s(self) -> float:
        return sum(map(cpu_of_tree_s, self.pids))

    def signal(self, number: signal.Signals) -> None:
        for pid in self.pids if self.may_pause else ():
            signal_tree(pid, number)

    @contextlib.contextmanager
    def awake(self) -> Iterator[None]:
        """Let the servers run until the block ends."""
        self.signal(signal.SIGCONT)
        try:
            yield
        finally:
            self.signal(signal.SIGSTOP)


Start = Callable[..., contextlib.AbstractContextManager[Stack]]
"""Runs a system, given a folder and the token budget. Ours take further settings."""


@contextlib.contextmanager
def asleep(stack: Stack) -> Iterator[Stack]:
    """Stop the servers, except while they are `awake`. They continue at the end, to end well."""
    stack.signal(signal.SIGSTOP)
    try:
        yield stack
    finally:
        stack.signal(signal.SIGCONT)


@contextlib.contextmanager
def context_store(folder: Path, budget: int, *settings: str) -> Iterator[Stack]:
    data = folder / "context-store"
    settings += ("--log-level", "warning")
    with node_server(data, "--default-token-budget", str(budget), *settings) as node:
        yield Stack(node.url, (node.process.pid,))


@contextlib.contextmanager
def three_nodes(folder: Path, budget: int, *settings: str) -> Iterator[Stack]:
    with our_nodes(folder, "--default-token-budget", str(budget), *settings) as (ports, nodes):
        pids = tuple(node.pid for node in nodes)
        yield Stack(f"http://127.0.0.1:{ports[0]}", pids, may_pause=False)


@contextlib.contextmanager
def postgres_only(_folder: Path, _budget: int) -> Iterator[Stack]:
    """Postgres without an HTTP service. The stack's URL is that of the database."""
    with postgres_server(*POSTGRES_SETTINGS) as postgres:
        yield Stack(postgres.dsn, (postgres.pid,))
