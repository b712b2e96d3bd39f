"""Python environments in build/, for tests that need other packages or another Python."""

import fcntl
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from support.machine.project_tools import tool
from support.nodes.processes import clean_environment

ROOT = Path(__file__).resolve().parents[3]
SOURCES = ("clients/python", "gateway", "node", "operator", "tests", "library")


class Environment(NamedTuple):
    """A virtual environment with the packages of a lock file. The product comes from this clone."""

    name: str
    lock: str
    """Relative to the root of the clone."""
    program: str = ""
    """Its Python in tools/programs.py; by default the one that runs the tests."""
    sources: tuple[str, ...] = SOURCES

    @property
    def folder(self) -> Path:
        return ROOT / "build" / self.name

    def install(self) -> None:
        """Install the environment, unless it is there. Raises `subprocess.CalledProcessError`."""
        base = tool("programs").install(self.program) / "python" if self.program else sys.executable
        done, locked = self.folder / "requirements.lock", (ROOT / self.lock).read_bytes()
        self.folder.parent.mkdir(exist_ok=True)
        with self.folder.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # the tests may run in several processes
            if done.exists() and done.read_bytes() == locked:
                return
            uv = [sys.executable, "-m", "uv", "--quiet"]
            subprocess.run([*uv, "venv", "--clear", "-p", base, self.folder], check=True)
            packages = ["--no-deps", "--require-hashes", "-r", str(ROOT / self.lock)]
            subprocess.run([*uv, "pip", "install", "-p", self.folder, *packages], check=True)
            done.write_bytes(locked)

    def run(self, *arguments: str | Path, environment: Mapping[str, str] | None = None) -> str:
        """Run Python with these arguments. Returns what it prints; fails if it does."""
        path = ":".join(str(ROOT / folder) for folder in self.sources)
        done = subprocess.run(
            [self.folder / "bin/python", *arguments],
            env=clean_environment(PYTHONPATH=path, **(environment or {})),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout
        return done.stdout


PYTHON_SDKS = Environment(
    "frameworks",
    "tests/clients/frameworks/requirements.lock",
    sources=("clients/python", "library"),
)
"""Real SDKs and frameworks for the Python client (400 MB)."""

WEB_APPS = Environment("web", "tests/examples/web/requirements.lock", sources=("clients/python",))
"""Web frameworks with their servers, for apps that use the Python client."""

OTHER_PYTHONS = [
    Environment(name, "requirements/dev.lock", name) for name in ("oldest-python", "newest-python")
]
