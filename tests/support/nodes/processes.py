"""Runs the command `contextstore` in processes: nodes, clusters, and commands that end."""

import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

from support.api.cluster_calls import call
from support.machine.forked_commands import ForkedCommand
from support.machine.ports import free_port
from support.machine.waiting import wait_until

COMMAND = (sys.executable, "-m", "context_node")
START_DEADLINE_S = 60.0
STOP_DEADLINE_S = 60.0
SMALL = ("--shards", "4", "--drain-s", "0")
FAST = ("--constant=cluster.raft_tick_s=0.05", *SMALL)


OF_MAKE = frozenset({"ARGS", "MAKEFLAGS", "MAKELEVEL", "MAKEOVERRIDES", "MFLAGS"})
"""Variables that `make test ARGS=…` hands on; a `make run` inside a test would obey them."""
GATEWAY_SECRET = Path(__file__).with_name("gateway_secret.txt")
"""So that no test writes one into the home folder."""


def clean_environment(**extra: str) -> dict[str, str]:
    """The environment without `CONTEXTSTORE_` and `OTEL_` variables and those of make, so that
    neither a developer's settings nor the call of the tests can change a test."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("CONTEXTSTORE_", "OTEL_")) and name not in OF_MAKE
    }
    own = {"PYTHONUNBUFFERED": "1", "CONTEXTSTORE_GATEWAY_SECRET_FILE": str(GATEWAY_SECRET)}
    return kept | own | extra


def run_command(
    *arguments: str,
    stdin: bytes = b"",
    timeout_s: float = 120.0,
    fresh: bool = False,
    **environment: str,
) -> subprocess.CompletedProcess[bytes]:
    """Run `contextstore ARGUMENTS` to its end. `fresh`: in a new interpreter, for variables that
    libraries read when they are imported."""
    if fresh:
        return subprocess.run(
            [*COMMAND, *arguments],
            input=stdin,
            capture_output=True,
            timeout=timeout_s,
            env=clean_environment(**environment),
            check=False,
        )
    with TemporaryFile() as given, TemporaryFile() as said, TemporaryFile() as errors:
        given.write(stdin)
        given.seek(0)
        files = (given.fileno(), said.fileno(), errors.fileno())
        command = ForkedCommand(arguments, files, clean_environment(**environment))
        try:
            code = command.wait(timeout_s)
        finally:
            command.kill()
        said.seek(0)
        errors.seek(0)
        return subprocess.CompletedProcess(list(arguments), code, said.read(), errors.read())


@dataclass(slots=True)
class RunningNode:
    """A node's process. `said` has its lines on standard output so far, `errors` those on standard
    error."""

    process: subprocess.Popen[str] | ForkedCommand
    said: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    readers: list[threading.Thread] = field(default_factory=list)

    @property
    def url(self) -> str:
        """The node's URL according to its log, or an empty string."""
        found = [
            match[0]
            for line in [*self.errors]
            if "listening" in line and (match := re.search(r"https?://[^\s\"/]+:\d+", line))
        ]
        return found[0] if found else ""

    @property
    def is_ready(self) -> bool:
        return any(re.search(r'"event":"ready"|info +ready ', line) for line in [*self.errors])

    def wait_ready(self) -> RunningNode:
        wait_until(
            lambda: self.is_ready or self.process.poll() is not None,
            "the node to be ready or to end",
            START_DEADLINE_S,
        )
        assert self.process.poll() is None, f"the node ended: {self.errors}"
        return self

    def send(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    def wait_end(self) -> int:
        """Wait until the process has ended and its output is read. Returns the exit code."""
        code = self.process.wait(STOP_DEADLINE_S)
        for reader in self.readers:
            reader.join(STOP_DEADLINE_S)
        return code

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        self.send(number)
        return self.wait_end()


@contextmanager
def running_node(
    data_dir: Path,
    *arguments: str,
    command: str = "dev",
    ready: bool = True,
    fresh: bool = False,
    **environment: str,
) -> Iterator[RunningNode]:
    """Run a node on a free loopback port. It is ready when the block starts, unless `ready` is
    False, and is killed at the end if it still runs. `fresh`: in a new interpreter, so that it
    looks to other programs like any node."""
    words = [command, "--host", "127.0.0.1", "--port", "0", "--data-dir", str(data_dir), *arguments]
    with running_command(words, ready=ready, fresh=fresh, **environment) as node:
        yield node


@contextmanager
def running_command(
    words: Sequence[str], *, ready: bool = True, fresh: bool = False, **environment: str
) -> Iterator[RunningNode]:
    """As `running_node`, for any `contextstore WORDS` that keeps running."""
    if fresh:
        with running_process([*COMMAND, *words], ready=ready, cwd=None, **environment) as node:
            yield node
        return
    from_node, to_lines = zip(os.pipe(), os.pipe(), strict=True)
    with open(os.devnull) as nothing:
        files = (nothing.fileno(), *to_lines)
        process = ForkedCommand(words, files, clean_environment(**environment))
    for file in to_lines:
        os.close(file)
    with _followed(process, [open(file) for file in from_node], ready) as node:
        yield node


@contextmanager
def running_process(
    words: Sequence[str], *, ready: bool = True, cwd: Path | None = None, **environment: str
) -> Iterator[RunningNode]:
    """As `running_node`, for any command that runs a node, also as a child process."""
    process = subprocess.Popen(
        words,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=clean_environment(**environment),
        cwd=cwd,
        start_new_session=True,
    )
    assert process.stdout is not None and process.stderr is not None
    with _followed(process, [process.stdout, process.stderr], ready) as node:
        yield node


@contextmanager
def _followed(
    process: subprocess.Popen[str] | ForkedCommand, streams: Sequence[IO[str]], ready: bool
) -> Iterator[RunningNode]:
    """The node of a process, whose output and errors are read from `streams`."""
    node = RunningNode(process)
    for stream, lines in zip(streams, (node.said, node.errors), strict=True):
        reader = threading.Thread(target=collect, args=(stream, lines), daemon=True)
        reader.start()
        node.readers.append(reader)
    try:
        yield node.wait_ready() if ready else node
    finally:
        if process.poll() is None:
            with suppress(ProcessLookupError):  # A fork has no group at its very beginning.
                os.killpg(process.pid, signal.SIGKILL)
            process.kill()
        node.wait_end()
        for stream in streams:
            stream.close()


def collect(stream: IO[str], lines: list[str]) -> None:
    for line in stream:
        lines.append(line)


class PlainNode:
    """A node of a cluster that keeps its ports when it starts again. `log` is the file with the
    lines of its present run."""

    def __init__(
        self,
        folder: Path,
        name: str,
        join: str,
        flags: Sequence[str],
        *,
        fresh: bool,
        environment: Mapping[str, str],
    ) -> None:
        self.name = name
        self.port = free_port()
        self.peer_port = free_port()
        self.data = folder / name
        self.log = folder / f"{name}.log"
        self.flags = (
            *("--cluster-secret-file", str(folder / "secret"), "--node-name", name),
            *("--port", str(self.port), "--peer-port", str(self.peer_port)),
            *(("--join", join) if join else ()),
            *flags,
        )
        self.program: Sequence[str] = ()
        """The `contextstore` command of another build, if the next start is to run that."""
        self._fresh, self._environment = fresh, environment
        self._life = ExitStack()
        self._process: RunningNode | None = None

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    @property
    def process(self) -> RunningNode:
        assert self._process is not None
        return self._process

    def begin(self, *more: str) -> PlainNode:
        """Start the process, without waiting until it is ready."""
        words = (*self.flags, *more)
        words = ("serve", "--host", "127.0.0.1", "--data-dir", str(self.data), *words)
        if self.program:
            command = (*self.program, *words)
            run = running_process(command, ready=False, cwd=None, **self._environment)
        else:
            run = running_command(words, ready=False, fresh=self._fresh, **self._environment)
        self._process = self._life.enter_context(run)
        return self

    def start(self, *more: str) -> None:
        """Start the process and wait until it is ready."""
        self.begin(*more).process.wait_ready()

    def stop(self) -> None:
        """Stop the process in order."""
        assert self.process.stop() == 0
        self._life.close()

    def kill(self) -> None:
        """Kill the process. Does nothing if it has ended."""
        if self._process is not None and self.process.process.poll() is None:
            self.process.send(signal.SIGKILL)
        self._life.close()

    def restart(self, *more: str) -> None:
        """Stop the process in order and start it again."""
        self.stop()
        self.start(*more)

    def wipe(self) -> None:
        """Empty the data directory of a stopped node."""
        for path in self.data.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    def status(self, *options: str) -> subprocess.CompletedProcess[bytes]:
        """Run `contextstore cluster status` against this node."""
        return run_command("cluster", "status", "--url", self.url, *options)


@contextmanager
def plain_cluster(
    folder: Path,
    *flags: str,
    key: str = "",
    trust: str = "",
    own: Callable[[str], Sequence[str]] = lambda name: (),
    fresh: bool = True,
    **environment: str,
) -> Iterator[list[PlainNode]]:
    """Start three nodes, or those of an earlier call again. All shards are fully replicated when
    the block starts. At its end the nodes are killed. `key` is an admin key, if they need one,
    and `trust` their CA certificate. `own` gives further flags by a node's name."""
    if not (folder / "secret").exists():
        assert run_command("cluster", "init", str(folder / "secret")).returncode == 0
    nodes: list[PlainNode] = []
    with ExitStack() as stack:
        for name in ("n1", "n2", "n3"):
            join = f"127.0.0.1:{nodes[0].peer_port}" if nodes else ""
            words = (*SMALL, *flags, *own(name))
            node = PlainNode(folder, name, join, words, fresh=fresh, environment=environment)
            nodes.append(node)
            stack.callback(node.kill)
            # New nodes join in order, so that n2 gets the number 2. Old ones need each other.
            is_old = node.data.exists() and any(node.data.iterdir())
            node.begin() if is_old else node.start()
        for node in nodes:
            node.process.wait_ready()
        wait_until(
            lambda: is_replicated(nodes[1].process, key, trust),
            "every shard to have three voters",
            START_DEADLINE_S,
            every_s=0.02,
        )
        yield nodes


@contextmanager
def three_nodes(folder: Path, *flags: str, **options: Any) -> Iterator[list[RunningNode]]:
    """The processes of a `plain_cluster` that starts and elects quickly."""
    with plain_cluster(folder, *FAST, *flags, fresh=False, **options) as nodes:
        yield [node.process for node in nodes]


def is_replicated(node: RunningNode, key: str = "", trust: str = "") -> bool:
    view = call(f"{node.url}/v1/cluster", trust=trust, key=key)[1]
    return bool(
        view["shards_healthy"] == 4
        and all(sum(one["is_voter"] for one in shard["replicas"]) == 3 for shard in view["shards"])
    )
