"""The TypeScript client, built from the checkout with npm."""

import fcntl
import os
import shutil
import subprocess
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path

CLIENT = Path(__file__).resolve().parents[3] / "clients/typescript"
INSTALLED = CLIENT / "node_modules"
SCRIPTS = CLIENT / "scripts"
"""Its packages include TypeScript 5, whose compiler API the client's TypeScript lacks."""


def npm(
    *arguments: str, folder: Path = CLIENT, stdin: str = "", **environment: str
) -> subprocess.CompletedProcess[str]:
    """Run npm in a folder. The output has both streams."""
    return subprocess.run(
        ["npm", *arguments],
        cwd=folder,
        input=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env={**os.environ, **environment},
        timeout=1100,
        check=False,
    )


def install(folder: Path) -> str:
    """Install the locked packages of a folder if they have changed. Returns what is missing, "" if
    nothing is."""
    locked = (folder / "package-lock.json").read_bytes()
    done = folder / "node_modules/.installed"
    with (folder / ".install.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # the tests may run in several processes
        if done.exists() and done.read_bytes() == locked:
            return ""
        result = npm("ci", "--ignore-scripts", "--no-audit", "--no-fund", folder=folder)
        if result.returncode:
            return f"the packages could not be installed from npm: {result.stdout[-500:]}"
        done.write_bytes(locked)
    return ""


def build_client() -> str:
    """Install the client's packages, and build it if its code has changed: other tests may use it
    at the same time. Returns what is missing, "" if nothing is."""
    if shutil.which("npm") is None:
        return "Node.js 26 or later, with npm, is not installed"
    with (CLIENT / ".build.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        missing = install(CLIENT)
        if missing:
            return missing
        built, digest = CLIENT / "node_modules/.built", _digest_of_code()
        is_built = built.exists() and built.read_text() == digest and (CLIENT / "dist").exists()
        if is_built:
            return ""
        result = npm("run", "build")
        assert result.returncode == 0, result.stdout
        built.write_text(digest)
        return ""


def create_app(folder: Path, packages: Iterable[Path]) -> None:
    """Make the folder that of an app, which can import the client and these installed packages."""
    modules = folder / "node_modules"
    modules.mkdir(parents=True)
    (modules / "contextstore-client").symlink_to(CLIENT)
    for package in packages:
        (modules / package.name).symlink_to(package)
    (folder / "package.json").write_text('{"type": "module"}')


def write_module(file: Path, code: str) -> None:
    """Write TypeScript as JavaScript."""
    command = [str(INSTALLED / ".bin/esbuild"), "--loader=ts", "--log-level=error"]
    with file.open("w") as written:
        subprocess.run(command, input=code, stdout=written, text=True, check=True)


def _digest_of_code() -> str:
    digest = sha256()
    for path in [*sorted(CLIENT.glob("src/**/*.ts")), *sorted(CLIENT.glob("*.json"))]:
        digest.update(path.read_bytes())
    return digest.hexdigest()
