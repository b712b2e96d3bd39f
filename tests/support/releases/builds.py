"""Builds earlier releases from their commits, with their own locks and Makefile."""

import fcntl
import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.clients.typescript_client import SCRIPTS, install
from support.machine.missing import skip_outside_ci
from support.machine.project_tools import tool
from support.nodes.processes import clean_environment

ROOT = Path(__file__).resolve().parents[3]
COMMITS = {
    "0.2": "802e0222",
    "0.3": "c4bf7215",
    "0.4": "bd5bd744",
    "0.5": "ef1784ac",
    "0.6": "dd520e89",
}
OLDEST, PREVIOUS = "0.4", "0.6"
"""The oldest release whose volumes open, and the one from which a cluster rolls without a stop."""

OPENED = tuple(release for release in COMMITS if release >= OLDEST)
"""The releases whose volumes open, the oldest first."""


def source_of(release: str) -> Path:
    """Return a folder with the unchanged source of a release."""
    commit = COMMITS[release]
    folder = ROOT / "build/releases" / commit
    folder.mkdir(parents=True, exist_ok=True)
    with _locked(folder):
        if not (folder / ".unpacked").exists():
            source = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True)
            if source.returncode:
                skip_outside_ci(f"this clone lacks commit {commit}: run `git fetch --unshallow`")
            subprocess.run(["tar", "-x", "--touch", "-C", folder], input=source.stdout, check=True)
            (folder / ".unpacked").touch()
    return folder


def built_release(release: str, target: str = ".venv/.node") -> Path:
    """Return a folder with the unchanged source of a release, in which `make TARGET` has run."""
    folder = source_of(release)
    with _locked(folder):
        # Its own folder, so that cargo never takes an old extension for that of this clone.
        crates = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "build/cargo")) / "releases"
        environment = clean_environment(CARGO_TARGET_DIR=str(crates), MAKEFLAGS="")
        # Up to 0.6, a wheel that a newer Python has built does not run in the release's image.
        python = tool("programs").install("oldest-python") / "python"
        command = ["make", "--silent", target, f"PYTHON={python}"]
        subprocess.run(command, cwd=folder, env=environment, check=True)
    return folder


def python_of(release: str) -> str:
    """The Python of an environment in which a release is installed."""
    return str(built_release(release) / ".venv/bin/python")


def program_of(release: str) -> tuple[str, ...]:
    """The `contextstore` command of a release."""
    return python_of(release), "-m", "context_node"


def typescript_of(release: str) -> Path:
    """The folder of a release's TypeScript client, built with this checkout's packages."""
    client = built_release(release) / "clients/typescript"
    if not (client / "dist/cjs/package.json").exists():
        if not (client / "node_modules").exists():
            (client / "node_modules").symlink_to(ROOT / "clients/typescript/node_modules")
        # Up to 0.6, the client has options that TypeScript 7 refuses. `npm run` would choose that.
        missing = install(SCRIPTS)
        assert not missing, missing
        build = json.loads((client / "package.json").read_bytes())["scripts"]["build"]
        path = f"{SCRIPTS / 'node_modules/.bin'}{os.pathsep}{os.environ['PATH']}"
        environment = clean_environment(PATH=path)
        subprocess.run(["sh", "-c", build], cwd=client, env=environment, check=True)
    return client


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Keep other processes out of a folder. The tests may run in several."""
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
