"""Builds and installs what benchmarks compare with, into `build/peers/`."""

import shutil
import subprocess
import sys
from pathlib import Path

SOURCES = Path(__file__).resolve().parent
PEERS = SOURCES.parents[1] / "build" / "peers"


def build(*names: str) -> None:
    """Build these Go programs, unless they are up to date. Raises SystemExit if Go is missing."""
    if shutil.which("go") is None:
        raise SystemExit("this benchmark needs Go: https://go.dev/doc/install")
    for name in names:
        if not (PEERS / name).exists():
            print(f"building {name} (only once)", file=sys.stderr, flush=True)
        command = ["go", "build", "-o", str(PEERS / name), f"./{name}"]
        subprocess.run(command, cwd=SOURCES, check=True)


def install(name: str) -> Path:
    """Install the locked Python packages of `bench/peers/NAME`, unless they are there. Returns
    their folder, for PYTHONPATH. Raises subprocess.CalledProcessError."""
    lock, folder = SOURCES / name / "requirements.lock", PEERS / name
    installed = folder / lock.name
    if not installed.exists() or installed.read_bytes() != lock.read_bytes():
        print(f"installing the packages of {name} into build/ (only once)", file=sys.stderr)
        shutil.rmtree(folder, ignore_errors=True)
        command = [sys.executable, "-m", "uv", "pip", "install", "--quiet"]
        command += ["--python", sys.executable, "--target", str(folder)]
        subprocess.run([*command, "--no-deps", "--require-hashes", "-r", str(lock)], check=True)
        shutil.copy(lock, installed)
    return folder


def install_npm(name: str) -> Path:
    """Install the locked npm packages of `bench/peers/NAME`, unless they are there. Returns the
    folder that has their node_modules. Raises subprocess.CalledProcessError."""
    lock, folder = SOURCES / name / "package-lock.json", PEERS / f"{name}-npm"
    installed = folder / "node_modules" / lock.name
    if not installed.exists() or installed.read_bytes() != lock.read_bytes():
        print(f"installing the npm packages of {name} into build/ (only once)", file=sys.stderr)
        folder.mkdir(parents=True, exist_ok=True)
        shutil.copy(lock, folder)
        shutil.copy(lock.with_name("package.json"), folder)
        options = ["--ignore-scripts", "--no-audit", "--no-fund", "--silent"]
        subprocess.run(["npm", "ci", *options], cwd=folder, check=True)
        shutil.copy(lock, installed)
    return folder
