"""Writes a mirror of Rust's downloads into a folder, so that tests of rustup need no internet.

The files have the layout of https://forge.rust-lang.org/infra/channel-layout.html.
"""

import hashlib
import io
import os
import tarfile
from collections.abc import Mapping
from pathlib import Path

from support.machine.project_tools import tool

HOST = f"{os.uname().machine}-unknown-linux-gnu"
MINIMAL = ("rustc", "cargo", "rust-std")
RENAMED = {"clippy": "clippy-preview", "rustfmt": "rustfmt-preview"}
COMPONENTS = (*MINIMAL, *RENAMED.values())


def components_of(toolchain: Path) -> dict[str, list[str]]:
    """The files of each component of a toolchain that rustup has installed."""
    files = {}
    for name in COMPONENTS:
        manifest = toolchain / f"lib/rustlib/manifest-{name}-{HOST}"
        files[name] = [line.partition(":")[2] for line in manifest.read_text().splitlines()]
    return files


def write_mirror(folder: Path, toolchain: Path, files: Mapping[str, list[str]]) -> dict[str, str]:
    """Offer a toolchain's files as the pinned release. Returns the variables that point rustup at
    the mirror."""
    release, dist = tool("programs").RUST, folder / "dist"
    dist.mkdir(parents=True)
    lines = ['manifest-version = "2"', 'date = "2027-01-01"', f"profiles.minimal = {[*MINIMAL]}"]
    lines += [f'renames.{short}.to = "{name}"' for short, name in RENAMED.items()]
    for name in ("rust", *COMPONENTS):
        archive = dist / f"{name}.tar.gz"
        _write_archive(archive, name, toolchain, files.get(name, []))
        lines += [f"[pkg.{name}]", f'version = "{release}"', f"[pkg.{name}.target.{HOST}]"]
        lines += ["available = true", f'url = "{archive.as_uri()}"', f'hash = "{_hash(archive)}"']
    for name in COMPONENTS:
        kind = "components" if name in MINIMAL else "extensions"
        lines += [f"[[pkg.rust.target.{HOST}.{kind}]]", f'pkg = "{name}"', f'target = "{HOST}"']
    manifest = dist / f"channel-rust-{release}.toml"
    manifest.write_text("\n".join(lines))
    manifest.with_suffix(".toml.sha256").write_text(f"{_hash(manifest)}  {manifest.name}\n")
    return {"RUSTUP_DIST_SERVER": folder.as_uri(), "RUSTUP_UPDATE_ROOT": folder.as_uri()}


def _write_archive(archive: Path, name: str, toolchain: Path, files: list[str]) -> None:
    index = {
        "rust-installer-version": "3\n",
        "components": f"{name}\n",
        f"{name}/manifest.in": "".join(f"file:{file}\n" for file in files),
    }
    # Compressing a real toolchain would take most of a minute.
    with tarfile.open(archive, "w:gz", compresslevel=0, dereference=True) as tar:
        for path, text in index.items():
            entry = tarfile.TarInfo(f"package/{path}")
            entry.size = len(text)
            tar.addfile(entry, io.BytesIO(text.encode()))
        for file in files:
            tar.add(toolchain / file, f"package/{name}/{file}")


def _hash(file: Path) -> str:
    with file.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest()
