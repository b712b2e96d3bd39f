"""Runs servers as child processes on free loopback ports, each until its `with` block ends. Also
stops and continues a server with its children, and measures their CPU time."""

import contextlib
import ctypes
import os
import random
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

READY_S = 120.0
OUR_COMMAND = Path(sys.executable).parent / "contextstore"


@dataclass(frozen=True, slots=True)
class Server:
    """A running server."""

    url: str
    process: subprocess.Popen[bytes]

    def rss_bytes(self) -> int:
        """Current resident memory."""
        return _status_bytes(self.process.pid, "VmRSS")

    def peak_bytes(self) -> int:
        """Peak of the resident memory."""
        return _status_bytes(self.process.pid, "VmHWM")

    def cpu_s(self) -> float:
        """CPU time that the process has used."""
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def threads_cpu_s(pid: int) -> float:
    """CPU time of the present threads of a process. /proc/…/stat counts only hundredths."""
    total_ns = 0
    for file in Path(f"/proc/{pid}/task").glob("*/schedstat"):
        with contextlib.suppress(OSError):  # The thread has ended.
            total_ns += int(file.read_text().split()[0])
    return total_ns / 1e9


def _status_bytes(pid: int, name: str) -> int:
    text = Path(f"/proc/{pid}/status").read_text()
    line = next(line for line in text.splitlines() if line.startswith(name))
    return int(line.split()[1]) * 1024


def free_port() -> int:
    """A free port below the range of outgoing connections, which could take it while the server
    still starts."""
    while True:
        port = random.randrange(20_000, 30_000)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def tree(pid: int) -> Iterator[tuple[int, list[str]]]:
    """A process and its children, each with its id and the fields of /proc/…/stat after its
    name."""
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            number, rest = int(path.parent.name), path.read_text().rsplit(")", 1)[1].split()
            if pid in (number, int(rest[1])):
                yield number, rest


def cpu_of_tree_s(pid: int) -> float:
    """CPU seconds of a server and its children, including dead ones."""
    total_s = 0.0
    for number, fields in tree(pid):
        with contextlib.suppress(OSError):  # The child has ended since it was listed.
            total_s += _process_cpu_s(number)
        if number == pid:
            dead_children_ticks = int(fields[13]) + int(fields[14])
            total_s += dead_children_ticks / os.sysconf("SC_CLK_TCK")
    return total_s


def _process_cpu_s(pid: int) -> float:
    """Read the CPU clock of a process. /proc/…/stat counts only hundredths of a second, which is
    too coarse for the many small processes of Postgres. Raises OSError."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, os.strerror(error))
    return time.clock_gettime(clock.value)


def signal_tree(pid: int, number: signal.Signals) -> None:
    """Signal a server, then its children: a stopped server starts no more of them."""
    os.kill(pid, number)
    for child, _ in tree(pid):
        # A child may have ended since it was listed.
        with contextlib.suppress(ProcessLookupError):
            os.kill(child, number)


def node_server(
    data_dir: Path, *arguments: str, command: Path = OUR_COMMAND
) -> contextlib.AbstractContextManager[Server]:
    """Run `contextstore dev` on `data_dir`. `command` is the `contextstore` of another version."""
    line = [str(command), "dev", "--data-dir", str(data_dir)]
    return server([*line, *arguments], "/health/ready")


@contextlib.contextmanager
def server(
    command: list[str], ready_path: str, environment: Mapping[str, str] | None = None
) -> Iterator[Server]:
    """Run a server that takes `--port`, until the block ends. Yields it when it responds at
    `ready_path`. Raises RuntimeError if it ends before or takes too long."""
    port = free_port()
    process = subprocess.Popen(
        [*command, "--port", str(port)],
        stdout=subprocess.DEVNULL,
        env={**os.environ, **(environment or {})},
    )
    try:
        url = f"http://127.0.0.1:{port}"
        _wait(url + ready_path, process)
        yield Server(url, process)
    finally:
        process.send_signal(signal.SIGTERM)
        try:
            process.wait(60)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _wait(url: str, process: subprocess.Popen[bytes]) -> None:
    deadline = time.monotonic() + READY_S
    while time.monotonic() < deadline:
        if process.poll() is not None:
            raise RuntimeError(
                f"{process.args!r} exited with {process.returncode} before it was ready"
            )
        with contextlib.suppress(OSError):
            urllib.request.urlopen(url, timeout=1).read()
            return
        time.sleep(0.02)
    raise RuntimeError(f"{url} was not ready after {READY_S:g} s")
