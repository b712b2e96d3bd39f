"""Runs a real Postgres for a test, in a temporary directory on a free port.

It uses the Postgres on the PATH, or else Debian's. Postgres refuses to run as root, so root starts
it as the user `nobody`.
"""

import atexit
import os
import shutil
import signal
import stat
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

from support.machine.missing import skip_outside_ci
from support.machine.ports import free_port
from support.machine.waiting import wait_until

USER, PASSWORD = "contextstore", "a password of a test"
NOBODY = 65534
START_DEADLINE_S = 60.0

NOT_DURABLE = ("fsync=off",)
"""Settings for speed: tests with a real Postgres cut no power, and CI has slow disks."""


def programs() -> Path:
    """The folder of `initdb` and `postgres`. Skips the test without one. Debian has a folder for
    each version, and none of them on PATH."""
    on_path = shutil.which("initdb")
    folders = [Path(on_path).resolve().parent] if on_path else []
    folders += sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)
    found = [folder for folder in folders if (folder / "postgres").exists()]
    if not found:
        skip_outside_ci("Postgres is not installed: apt-get install postgresql")
    for folder in found:
        if os.geteuid() != 0 or all(each.stat().st_mode & stat.S_IXOTH for each in folder.parents):
            return folder
    skip_outside_ci(f"Postgres refuses root, and only root can run {found[0]}: install postgresql")


def _identity() -> dict[str, Any]:
    """The arguments of `subprocess` for a program of Postgres."""
    return {"user": NOBODY, "group": NOBODY, "extra_groups": []} if os.geteuid() == 0 else {}


def _give_to_postgres(path: Path) -> None:
    if os.geteuid() == 0:
        os.chown(path, NOBODY, NOBODY)


@cache
def _template() -> tempfile.TemporaryDirectory[str]:
    """A folder with a new data directory. To copy it takes a tenth of the time of `initdb`."""
    initdb, made = programs() / "initdb", tempfile.TemporaryDirectory(prefix="contextstore-pg-")
    atexit.register(made.cleanup)
    folder = Path(made.name)
    (folder / "password").write_text(PASSWORD)
    _give_to_postgres(folder)
    _give_to_postgres(folder / "password")
    login = ["-U", USER, "-A", "scram-sha-256", f"--pwfile={folder / 'password'}"]
    words = [
        str(initdb),
        "-D",
        str(folder / "data"),
        *login,
        "--no-sync",
        "-E",
        "UTF8",
        "--locale=C",
    ]
    done = subprocess.run(words, capture_output=True, text=True, check=False, **_identity())
    assert done.returncode == 0, done.stderr
    return made


class PostgresServer:
    """A server with its data directory. It can be stopped and started again; committed data
    stays."""

    def __init__(self, folder: Path, settings: Sequence[str] = NOT_DURABLE) -> None:
        self._settings = settings
        self._folder = folder
        self.data = folder / "data"
        self._process: subprocess.Popen[bytes] | None = None
        self._bin = programs()
        _give_to_postgres(folder)
        subprocess.run(["cp", "-a", Path(_template().name) / "data", self.data], check=True)
        self.port = free_port()

    @property
    def dsn(self) -> str:
        password = PASSWORD.replace(" ", "%20")
        address = f"127.0.0.1:{self.port}"
        return f"postgresql://{USER}:{password}@{address}/postgres?sslmode=disable"

    def start(self) -> PostgresServer:
        words = [
            str(self._bin / "postgres"),
            "-D",
            str(self.data),
            "-p",
            str(self.port),
            "-h",
            "127.0.0.1",
            "-k",
            str(self._folder),
        ]
        log = (self._folder / "log").open("ab")
        self._process = subprocess.Popen(
            [*words, *(word for one in self._settings for word in ("-c", one))],
            stdout=log,
            stderr=log,
            **_identity(),
        )
        log.close()
        wait_until(self._responds, "Postgres to respond", START_DEADLINE_S, every_s=0.02)
        return self

    def follow(self, primary: PostgresServer) -> None:
        """Become a streaming standby of another server, with a copy of its data."""
        self.stop(signal.SIGQUIT)
        shutil.rmtree(self.data)
        words = ["-d", primary.dsn, "-D", str(self.data), "-R", "--no-sync", "-c", "fast"]
        subprocess.run([self._bin / "pg_basebackup", *words], check=True, **_identity())
        self.start()

    def take_over(self, primary: PostgresServer) -> None:
        """Crash the primary, and promote this stopped standby at its address."""
        primary.stop(signal.SIGQUIT)
        self.port = primary.port
        self.start()
        subprocess.run(
            [self._bin / "pg_ctl", "promote", "-D", self.data], check=True, **_identity()
        )

    def _responds(self) -> bool:
        words = [str(self._bin / "pg_isready"), "-h", "127.0.0.1", "-p", str(self.port), "-q"]
        return subprocess.run(words, check=False, capture_output=True).returncode == 0

    def stop(self, number: signal.Signals = signal.SIGINT) -> None:
        """Stop the server. SIGINT rolls back open transactions; SIGQUIT is a crash."""
        process, self._process = self._process, None
        if process is not None:
            process.send_signal(number)
            process.wait(60)

    @property
    def pid(self) -> int:
        """Id of the server's main process, the parent of all others. Raises AssertionError if the
        server does not run."""
        assert self._process is not None
        return self._process.pid


@contextmanager
def postgres_server(*settings: str, where: str | None = None) -> Iterator[PostgresServer]:
    """Run a server until the block ends. `settings` are `NAME=VALUE` and replace `NOT_DURABLE`.
    `where` is the parent folder of the data."""
    # Other users have no access to pytest's temporary folder.
    with tempfile.TemporaryDirectory(prefix="contextstore-pg-", dir=where) as name:
        Path(name).chmod(0o755)
        server = PostgresServer(Path(name), settings or NOT_DURABLE)
        try:
            yield server.start()
        finally:
            server.stop(signal.SIGQUIT)
