"""Runs a command with programs that the machine may lack. Needs no root.

    python tools/programs.py rust cargo --version
    python tools/programs.py helm,node COMMAND …
    python tools/programs.py --lock [--upgrade]

The machine's own program is used if it is fit. Otherwise a pinned version from conda-forge is
installed into build/programs/, once. requirements/programs.lock has the files and hashes for
Linux on x86-64. Other platforms get the same versions, with the hashes of the channel's index.

conda-forge's Rust is too old, so Rust comes from the rustup in requirements/rustup.lock.
RUSTUP_DIST_SERVER names a mirror of its downloads.
"""

import asyncio
import fcntl
import importlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

ROOT = Path(__file__).resolve().parent.parent
INSTALLED = (ROOT / "build" / "programs").resolve()  # Clones may share it through a link.
LOCK = ROOT / "requirements" / "programs.lock"
RUSTUP_LOCK = ROOT / "requirements" / "rustup.lock"
RUST = "1.100.1"
"""The release for a machine without a fit one. Cargo.toml names the oldest that is fit."""
CHANNEL = "conda-forge"
LOCKED_PLATFORM = "linux-64"
OLDEST_SYSTEM = {"__unix": "0", "__linux": "4.18", "__glibc": "2.28"}
"""The locked files must run there."""

Files = dict[str, str]
"""The SHA-256 of each package, by its path in the channel."""


class Program(NamedTuple):
    specs: list[str]
    """Its conda packages."""
    is_present: Callable[[], bool]
    """Whether the machine has a version that is fit."""


def version(*command: str) -> tuple[int, ...]:
    """The major and minor version that a command prints; () if it is missing or fails."""
    try:
        output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        return ()
    found = re.search(r"(\d+)\.(\d+)", output)
    return tuple(map(int, found.groups())) if found else ()


def has_rust() -> bool:
    """Whether the machine can compile the Rust extension."""
    crate = tomllib.loads((ROOT / "node/native/Cargo.toml").read_text("utf-8"))
    oldest = tuple(map(int, crate["package"]["rust-version"].split(".")))
    return all(version(name, "-V") >= oldest for name in ("cargo", "rustc"))


def has_postgres() -> bool:
    # Debian has a folder for each version, and none of them on the PATH.
    commands = ["initdb", *map(str, Path("/usr/lib/postgresql").glob("*/bin/initdb"))]
    return any(version(command, "--version") >= (18,) for command in commands)


def on_path(*names: str) -> bool:
    return all(map(shutil.which, names))


PROGRAMS = {
    # Rust links through this command.
    "cc": Program(["gcc=16"], lambda: on_path("cc")),
    "node": Program(["nodejs=26"], lambda: on_path("npm") and version("node", "-v") >= (26,)),
    "postgres": Program(["postgresql=18"], has_postgres),
    # The tests need exactly these, never the machine's.
    "oldest-python": Program(["python 3.14.* *_cp314"], lambda: False),
    "newest-python": Program(["python 3.15.* *_cp315"], lambda: False),
    # For the benchmarks' apps of other teams that run on no newer one.
    "apps-python": Program(["python=3.12"], lambda: False),
    "helm": Program(["kubernetes-helm==4.2.0"], lambda: on_path("helm")),
    "kubectl": Program(["kubernetes-client==1.34.3"], lambda: on_path("kubectl")),
    # For e2e/localkube, whose flags suit these versions.
    "kubernetes": Program(["kubernetes==1.34.3", "etcd==3.4.16", "coredns==1.8.4"], lambda: False),
    "kind": Program(["kubernetes-kind==0.31.0"], lambda: on_path("kind")),
    # An older Go downloads the release that go.mod names.
    "go": Program(["go-nocgo=1.26"], lambda: version("go", "version") >= (1, 27)),
    "minio": Program(["minio-server==2025.01.20.14.49.07"], lambda: on_path("minio")),
    "redis": Program(["redis-server=8"], lambda: on_path("redis-server")),
    "traefik": Program(["traefik==3.7.1"], lambda: on_path("traefik")),
    "compose": Program(["docker-compose==5.5.1"], lambda: on_path("docker-compose")),
    "syft": Program(["syft==1.44.0"], lambda: on_path("syft")),
    "llama.cpp": Program(["llama.cpp ==9222 cpu*"], lambda: on_path("llama-server")),
    "ollama": Program(["ollama ==0.24.0 cpu*"], lambda: on_path("ollama")),
    "actionlint": Program(
        ["actionlint==1.7.12", "shellcheck==0.11.0"], lambda: on_path("actionlint", "shellcheck")
    ),
}
"""The programs from conda-forge."""

NAMES = ["rust", *PROGRAMS]


def provide(*names: str) -> None:
    """Put these programs on the PATH of this process. Raises `SystemExit` with advice."""
    for name in names:
        if name == "rust":
            provide("cc")
            if not has_rust():
                _put_on_path(install_rust())
        elif not PROGRAMS[name].is_present():
            _put_on_path(install(name))


def install(name: str) -> Path:
    """Install the pinned version of a program from conda-forge, unless it is there. Returns the
    folder of its commands. Raises `SystemExit` with advice."""
    locked = json.loads(LOCK.read_text())[name]
    prefix = INSTALLED / name
    # Packages have their prefix written into them, so a moved clone needs them again.
    stamp, wanted = prefix / ".installed", json.dumps([str(prefix), locked])
    with _only_installer():
        if stamp.exists() and stamp.read_text() == wanted:
            return prefix / "bin"
        print(
            f"This machine has no suitable {name}. Installing {', '.join(locked['specs'])}"
            f" from {CHANNEL} into build/programs/{name} (only once).",
            file=sys.stderr,
        )
        shutil.rmtree(prefix, ignore_errors=True)
        if subprocess.run([sys.executable, __file__, "--download", name], check=False).returncode:
            raise SystemExit(
                f"{name} could not be installed. Check the connection to {CHANNEL} and try again,"
                f" or install {name} yourself."
            )
        for specs in prefix.glob("lib/gcc/*/*/*specs"):  # GCC splits a path there at its spaces
            escaped = str(prefix).replace(" ", "\\ ")
            specs.write_text(specs.read_text().replace(str(prefix), escaped))
        stamp.write_text(wanted)
    return prefix / "bin"


def install_rust() -> Path:
    """Install the pinned Rust, unless it is there. Returns the folder of its commands. Raises
    `SystemExit` with advice."""
    prefix = INSTALLED / f"rust-{RUST}"
    with _only_installer():
        if prefix.exists():
            return prefix / "bin"
        print(
            f"This machine has no suitable rust. Installing Rust {RUST}"
            f" with rustup into build/programs/{prefix.name} (only once).",
            file=sys.stderr,
        )
        # Only a complete toolchain is moved into place, so an interrupted download leaves none.
        with tempfile.TemporaryDirectory(prefix=".rustup-", dir=INSTALLED) as scratch:
            try:
                toolchain = _download_rust(Path(scratch))
            except subprocess.CalledProcessError:
                raise SystemExit(
                    "rust could not be installed. Check the connection and try again, name a mirror"
                    f" in RUSTUP_DIST_SERVER, or install Rust {RUST} yourself."
                ) from None
            toolchain.rename(prefix)
    return prefix / "bin"


def write_lock(*, upgrade: bool) -> None:
    """Resolve the programs whose specs have changed, or all with `upgrade`."""
    before = json.loads(LOCK.read_text()) if LOCK.exists() and not upgrade else {}
    locked = {
        name: before[name]
        if before.get(name, {}).get("specs") == specs
        else {"specs": specs, "files": asyncio.run(_resolve(specs))}
        for name, (specs, _) in PROGRAMS.items()
    }
    LOCK.write_text(json.dumps(locked, indent=2, sort_keys=True) + "\n")


def download_and_exit(name: str) -> NoReturn:
    """Download a program in a process of its own, which ends without finalizing Python. The threads
    of py-rattler outlive its calls, and can crash an interpreter that is shutting down."""
    locked = json.loads(LOCK.read_text())[name]
    try:
        asyncio.run(_download(locked["specs"], locked["files"], INSTALLED / name))
    except Exception as error:  # py-rattler's errors have no common base
        print(error, file=sys.stderr, flush=True)
        os._exit(1)
    os._exit(0)


def _put_on_path(folder: Path) -> None:
    os.environ["PATH"] = f"{folder}{os.pathsep}{os.environ['PATH']}"


@contextmanager
def _only_installer() -> Iterator[None]:
    """Keep other processes from installing. The steps of a set-up run side by side."""
    INSTALLED.mkdir(parents=True, exist_ok=True)
    with (INSTALLED / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _download_rust(scratch: Path) -> Path:
    """Returns the folder of the toolchain, whose commands need no rustup. Writes only into
    `scratch`, so the user's own rustup and its default stay as they are."""
    _install_wheels(RUSTUP_LOCK, scratch, "--no-cache")
    homes = {"RUSTUP_HOME": str(scratch / "home"), "CARGO_HOME": str(scratch / "cargo")}
    command = [str(scratch / "bin/rustup"), "toolchain", "install", RUST, "--no-self-update"]
    parts = ["--profile=minimal", "--component=clippy,rustfmt"]
    # Standard output belongs to the command that the caller runs next.
    subprocess.run([*command, *parts], env=os.environ | homes, stdout=sys.stderr, check=True)
    (toolchain,) = (scratch / "home/toolchains").iterdir()
    return toolchain


async def _download(specs: list[str], files: Files, prefix: Path) -> None:
    rattler = _rattler()
    if str(rattler.Subdir.current()) == LOCKED_PLATFORM:
        records = [_record(rattler, path, digest) for path, digest in files.items()]
    else:
        system = rattler.VirtualPackage.detect()
        records = await rattler.solve([CHANNEL], specs, virtual_packages=system)
    await rattler.install(records, prefix, cache_dir=INSTALLED / ".cache", show_progress=True)


def _record(rattler: Any, path: str, digest: str) -> Any:
    subdir, file = path.split("/")
    name, number, build = file.removesuffix(".conda").removesuffix(".tar.bz2").rsplit("-", 2)
    package = rattler.PackageRecord(
        name, number, rattler.BuildString(build), 0, subdir, sha256=bytes.fromhex(digest)
    )
    url = rattler.Channel(CHANNEL).base_url
    return rattler.RepoDataRecord(package, file, url + path, url)


async def _resolve(specs: list[str]) -> Files:
    rattler = _rattler()
    system = [
        rattler.GenericVirtualPackage(
            rattler.PackageName(name), rattler.Version(number), rattler.BuildString("0")
        )
        for name, number in OLDEST_SYSTEM.items()
    ]
    records = await rattler.solve(
        [CHANNEL], specs, platforms=[LOCKED_PLATFORM, "noarch"], virtual_packages=system
    )
    return {f"{record.subdir}/{record.file_name}": record.sha256.hex() for record in records}


def _rattler() -> Any:
    """py-rattler, the installer of conda packages. It stays out of the node's environment."""
    folder = INSTALLED / ".rattler"
    _install_wheels(ROOT / "requirements" / "rattler.lock", folder)
    sys.path.append(str(folder))
    return importlib.import_module("rattler")


def _install_wheels(lock: Path, folder: Path, *options: str) -> None:
    uv = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--python", sys.executable]
    subprocess.run([*uv, *options, "--target", folder, "--require-hashes", "-r", lock], check=True)


def main() -> None:
    match sys.argv[1:]:
        case ["--lock", *options]:
            write_lock(upgrade="--upgrade" in options)
        case ["--download", name]:
            download_and_exit(name)
        case [names, command, *arguments] if set(names.split(",")) <= set(NAMES):
            provide(*names.split(","))
            os.execvp(command, [command, *arguments])
        case _:
            sys.exit(f"{__doc__}\nPrograms: {', '.join(NAMES)}")


if __name__ == "__main__":
    main()
