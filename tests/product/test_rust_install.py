"""tools/programs.py uses the machine's Rust, or installs the pinned one with rustup."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path

import pytest

from support.machine.project_tools import tool
from support.machine.rust_mirror import write_mirror
from support.nodes.processes import clean_environment

ROOT = Path(__file__).resolve().parents[2]
COMMANDS = {
    "rustc": ["bin/rustc"],
    "cargo": ["bin/cargo"],
    "clippy-preview": ["bin/cargo-clippy"],
    "rustfmt-preview": ["bin/cargo-fmt"],
}


@dataclass(frozen=True, slots=True)
class OldMachine:
    """A clone on a machine whose Rust is too old, with a mirror of a toolchain of scripts."""

    clone: Path
    home: Path
    mirror: Path
    environment: dict[str, str]

    def with_rust(self, *command: str) -> subprocess.CompletedProcess[str]:
        words = [sys.executable, str(self.clone / "tools/programs.py"), "rust", *command]
        return subprocess.run(words, env=self.environment, capture_output=True, text=True)

    def installed(self) -> set[str]:
        return {path.name for path in (self.clone / "build/programs").iterdir()} - {".lock"}


def write_script(file: Path, script: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"#!/bin/sh\n{script}\n")
    file.chmod(0o755)


@pytest.fixture
def machine(tmp_path: Path) -> OldMachine:
    if sys.platform != "linux":
        pytest.skip("the mirror has only a toolchain for Linux")
    clone, home, mirror = tmp_path / "a clone", tmp_path / "home", tmp_path / "mirror"
    for name in ("tools/programs.py", "requirements/rustup.lock", "node/native/Cargo.toml"):
        (clone / name).parent.mkdir(parents=True)
        shutil.copy(ROOT / name, clone / name)
    home.mkdir()
    for name in ("cargo", "rustc", "cc"):
        write_script(tmp_path / "bin" / name, "echo 1.96.0")
    for (file,) in COMMANDS.values():
        write_script(tmp_path / "toolchain" / file, f"echo {file} of the mirror")
    environment = clean_environment(
        **write_mirror(mirror, tmp_path / "toolchain", COMMANDS),
        PATH=str(tmp_path / "bin"),
        HOME=str(home),
        RUSTUP_HOME=str(home / ".rustup"),
        CARGO_HOME=str(home / ".cargo"),
        # The user's settings may name the registry that has rustup.
        XDG_CONFIG_HOME=os.environ.get("XDG_CONFIG_HOME", str(Path.home() / ".config")),
    )
    return OldMachine(clone, home, mirror, environment)


@pytest.mark.parametrize(
    ("script", "names", "is_fit"),
    [
        ("echo rustc 1.100.0", "cargo rustc", True),
        ("echo rustc 1.102.0-nightly", "cargo rustc", True),
        ("echo rustc 1.99.0", "cargo rustc", False),
        ("echo rustc 1.100.0", "rustc", False),
        ("echo rustup 1.199.0 has no default toolchain; exit 1", "cargo rustc", False),
    ],
)
def test_the_machines_rust_is_used_only_if_it_can_build(
    script: str, names: str, is_fit: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in names.split():
        write_script(tmp_path / name, script)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert tool("programs").has_rust() == is_fit


def test_the_pinned_rust_and_the_manual_agree_with_the_crate() -> None:
    crate = tomllib.loads((ROOT / "node/native/Cargo.toml").read_text("utf-8"))
    oldest = crate["package"]["rust-version"]
    assert tool("programs").RUST.startswith(f"{oldest}.")
    for name in ("CONTRIBUTING.md", "Dockerfile", "docs/using/quickstart.md"):
        assert f"Rust {oldest}" in (ROOT / name).read_text("utf-8"), name


@pytest.mark.slow
def test_rust_is_installed_once_and_only_into_the_clone(machine: OldMachine) -> None:
    first = machine.with_rust("cargo")
    assert first.stdout == "bin/cargo of the mirror\n", first.stderr
    assert machine.installed() == {f"rust-{tool('programs').RUST}"}
    assert list(machine.home.iterdir()) == []

    shutil.rmtree(machine.mirror)
    for (file,) in COMMANDS.values():
        later = machine.with_rust(Path(file).name)
        assert (later.stdout, later.stderr) == (f"{file} of the mirror\n", "")


@pytest.mark.slow
def test_a_damaged_download_installs_nothing_and_can_be_repeated(machine: OldMachine) -> None:
    archive = machine.mirror / "dist/rustc.tar.gz"
    content = archive.read_bytes()
    archive.write_bytes(content + b"\0")

    failed = machine.with_rust("cargo")
    assert failed.returncode == 1 and "rust could not be installed" in failed.stderr
    assert "checksum" in failed.stderr, "the cause is shown"
    assert machine.installed() == set()

    archive.write_bytes(content)
    assert machine.with_rust("cargo").stdout == "bin/cargo of the mirror\n"


@pytest.mark.slow
def test_a_rustup_with_another_hash_is_not_run(machine: OldMachine) -> None:
    lock = machine.clone / "requirements/rustup.lock"
    lock.write_text(re.sub("[0-9a-f]{64}", "0" * 64, lock.read_text()))

    failed = machine.with_rust("cargo")
    assert failed.returncode == 1 and "rust could not be installed" in failed.stderr
    assert "0" * 64 in failed.stderr, "the cause is shown"
    assert machine.installed() == set()
