"""Boots a real systemd on a disposable copy of this machine's files. Needs root.

The machine has its own processes, mounts, cgroups and network. All its processes end with systemd,
and systemd ends with the process that booted it.
"""

import ctypes
import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from support.machine.netns import CLONE_NEWNET
from support.machine.waiting import wait_until
from support.nodes.processes import clean_environment

BOOT = Path(__file__).with_name("boot.sh")
NAMESPACES = ("--mount", "--pid", "--uts", "--ipc", "--cgroup")
SCRIPT_DEADLINE_S = 900


@dataclass(frozen=True, slots=True)
class Machine:
    pid: int
    """The id of systemd's process on the host."""
    cgroup: Path
    folder: Path
    """The working directory of scripts."""

    def path(self, name: str) -> Path:
        """The path through which the host reaches a file of the machine."""
        return Path(f"/proc/{self.pid}/root{name}")

    def shell(self, script: str, *, online: bool = False) -> str:
        """Run a script as root, and return its output. Raises AssertionError if it fails.

        An `online` script keeps the caller's network to download packages. The units that it starts
        still use the machine's network."""
        network = () if online else ("--net",)
        enter = ("nsenter", f"--target={self.pid}", *NAMESPACES, *network)
        shell = ("env", f"--chdir={self.folder}", "bash", "-euc", script)
        done = subprocess.run(
            [*_in_cgroup(self.cgroup / "init.scope"), *enter, *shell],
            env=clean_environment(PATH=f"/run/bin:{os.environ['PATH']}", TMPDIR="/tmp"),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=SCRIPT_DEADLINE_S,
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    @contextmanager
    def network(self) -> Iterator[None]:
        """Move this thread, and those that it starts, into the machine's network."""
        libc = ctypes.CDLL(None)
        with open("/proc/thread-self/ns/net") as old, open(f"/proc/{self.pid}/ns/net") as new:
            assert libc.setns(new.fileno(), CLONE_NEWNET) == 0
            try:
                yield
            finally:
                assert libc.setns(old.fileno(), CLONE_NEWNET) == 0


@contextmanager
def booted(folder: Path, shared: Mapping[Path, Path]) -> Iterator[Machine]:
    """`shared` maps the only folders of the host that the machine can change to their mount points.
    Scripts run in `folder`, and find the programs in /run/bin first."""
    with ExitStack() as stack:
        scratch = stack.enter_context(tempfile.TemporaryDirectory())
        cgroup = stack.enter_context(_new_cgroup())
        unshare = ("setpriv", "--pdeathsig=KILL", "unshare", "--kill-child", "--net", *NAMESPACES)
        mounts = [str(path) for pair in shared.items() for path in pair]
        command = [*_in_cgroup(cgroup), *unshare, str(BOOT), scratch, *mounts]
        parent = stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL))
        stack.callback(parent.kill)
        members = cgroup / "init.scope/cgroup.procs"

        def has_booted() -> bool:
            assert parent.poll() is None, "systemd has ended"
            listens = Path(f"/proc/{parent.pid}/root/run/systemd/private")
            return members.exists() and listens.exists()

        wait_until(has_booted, "systemd", 120, 0.05)
        # systemd cannot see this process to move it, and a cgroup with children should have none.
        members.write_text(str(parent.pid))
        pid = int(subprocess.check_output(["pgrep", f"-P{parent.pid}"]))
        machine = Machine(pid, cgroup, folder)
        stack.callback(parent.wait, 120)
        stack.callback(os.kill, machine.pid, signal.SIGKILL)
        machine.shell("mkdir /run/bin; systemctl start multi-user.target")
        yield machine


@contextmanager
def _new_cgroup() -> Iterator[Path]:
    """A cgroup of version 2 below that of this process."""
    top = subprocess.check_output(["findmnt", "-fnt", "cgroup2", "-o", "TARGET"], text=True).strip()
    own = Path("/proc/self/cgroup").read_text().rpartition("0::/")[2].strip()
    cgroup = Path(top, own, f"contextstore-{os.getpid()}-systemd")
    cgroup.mkdir()
    try:
        yield cgroup
    finally:
        events = cgroup / "cgroup.events"
        wait_until(lambda: "populated 0" in events.read_text(), "all processes to end", 120, 0.05)
        for each, _, _ in os.walk(cgroup, topdown=False):
            os.rmdir(each)


def _in_cgroup(cgroup: Path) -> list[str]:
    return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(cgroup / "cgroup.procs")]
