"""The node processes of a test cluster, on loopback or on simulated hosts."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.machine.netns import Hosts
from support.machine.ports import free_port
from support.nodes.processes import clean_environment

SECRET = "a secret of the nodes of a chaos run"
TICK_S = 0.1
SHARDS = 8
DISK_BYTES = 512 << 20
"""Size of the disk of a node on its own host, a file system in memory."""


class Machine:
    """A node's process, and the options to start it again."""

    def __init__(
        self,
        folder: Path,
        name: str,
        first_peer_port: int,
        *,
        is_first: bool,
        hosts: Hosts | None = None,
        host: int = 0,
    ) -> None:
        self.folder = folder
        self.name = name
        self.port = free_port() if hosts is None else 4000
        self.peer_port = (first_peer_port if is_first else free_port()) if hosts is None else 4001
        self.data = name
        self.host = host
        self.address = "127.0.0.1" if hosts is None else hosts.address(host)
        self._inside = [] if hosts is None else hosts.inside(host)
        self._first = (
            f"127.0.0.1:{first_peer_port}" if hosts is None else f"{hosts.address(0)}:4001"
        )
        self._is_first = is_first
        self.launcher: list[str] = []
        """The words before the node's command."""
        self.python = sys.executable
        """It decides which release runs."""
        self.settings: list[str] = []
        self.environment: dict[str, str] = {}
        self.process: asyncio.subprocess.Process | None = None

    @property
    def url(self) -> str:
        return f"http://{self.address}:{self.port}"

    @property
    def peer(self) -> str:
        return f"{self.address}:{self.peer_port}"

    async def start(self, join: str | None = None, *, is_dev: bool = False) -> None:
        data = self.folder / self.data
        if self._inside and not data.is_mount():
            self._mount(data)
        words = [
            *self.launcher,
            *self._inside,
            self.python,
            "-m",
            "context_node",
            "dev" if is_dev else "serve",
            "--data-dir",
            str(data),
        ]
        words += [
            "--node-name",
            self.name,
            "--port",
            str(self.port),
            "--shards",
            str(SHARDS),
            f"--constant=maintenance.shard_log_bytes_max={256 << 10}",
        ]
        if not is_dev:
            words += [
                "--peer-port",
                str(self.peer_port),
                f"--constant=cluster.raft_tick_s={TICK_S}",
                "--drain-s",
                "0",
            ]
        if join is not None or not self._is_first:
            words += ["--join", join or self._first]
        if self._inside:
            words += ["--host", self.address, "--peer-host", self.address, "--open"]
        words += self.settings
        log = os.open(self.folder / f"{self.name}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        try:
            environment = clean_environment(
                **({} if is_dev else {"CONTEXTSTORE_CLUSTER_SECRET": SECRET}), **self.environment
            )
            self.process = await asyncio.create_subprocess_exec(
                *words, stdout=log, stderr=log, env=environment
            )
        finally:
            os.close(log)

    def _mount(self, data: Path) -> None:
        data.mkdir(exist_ok=True)
        subprocess.run(
            ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", str(data)], check=True
        )

    def unmount(self) -> None:
        """Unmount the node's disks, if it has its own."""
        for path in self.folder.glob(f"{self.name}*"):
            if path.is_mount():
                subprocess.run(["umount", "--lazy", str(path)], check=False)

    def send(self, number: signal.Signals) -> None:
        if self.process is not None and self.process.returncode is None:
            self.process.send_signal(number)

    async def kill(self) -> None:
        self.send(signal.SIGKILL)
        if self.process is not None:
            await self.process.wait()

    async def stop(self) -> None:
        self.send(signal.SIGTERM)
        if self.process is not None:
            await self.process.wait()


@contextmanager
def logs_on_error(folder: Path, lines: int = 5) -> Iterator[None]:
    """Add the last lines of every node's log to an error of the block."""
    try:
        yield
    except Exception as error:
        for path in sorted(folder.glob("*.log")):
            tail = path.read_text(errors="replace").splitlines()[-lines:]
            error.add_note("\n".join([f"--- {path.name}", *tail]))
        raise
