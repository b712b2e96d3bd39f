"""The packages carry their licence, and NOTICE names the works of others in them."""

import json
import re
import tomllib
from pathlib import Path

from context_windows.tokens.vocabularies import VOCABULARIES

ROOT = Path(__file__).resolve().parents[2]

BUILD_CRATES = {
    *("aho-corasick", "anyhow", "bitflags", "getset", "heck", "proc-macro2", "protobuf-build"),
    *("protobuf-codegen", "pyo3-build-config", "pyo3-macros", "pyo3-macros-backend", "quote"),
    *("regex", "rustversion", "serde_derive", "syn"),
    *("target-lexicon", "thiserror-impl", "unicode-ident", "zerocopy-derive"),
    *("pkg-config", "prettyplease", "vcpkg"),
}
"""Crates that are not linked: `cargo tree --target all -e normal,no-proc-macro` omits them."""


def named_in(section: str, notice: str = "NOTICE") -> set[str]:
    """The names in lines such as `- a, b: MIT.` in a section of NOTICE."""
    text = (ROOT / notice).read_text("utf-8").split(f"\n## {section}\n")[1].split("\n## ")[0]
    return {name for names in re.findall(r"^- (.+?): ", text, re.M) for name in names.split(", ")}


def test_the_notice_names_each_crate_npm_package_and_vocabulary() -> None:
    cargo = tomllib.loads((ROOT / "node/native/Cargo.lock").read_text("utf-8"))
    crates = {crate["name"] for crate in cargo["package"] if "source" in crate}
    npm = json.loads((ROOT / "console/package-lock.json").read_text("utf-8"))
    # With versions, because a new one may bundle other packages, which no lock file shows.
    bundled = {
        f"{path.rpartition('node_modules/')[2]} {package['version']}"
        for path, package in npm["packages"].items()
        if path and not package.get("dev") and "/@types/" not in path
    }

    assert crates - BUILD_CRATES <= named_in("Rust crates")
    assert bundled <= named_in("Web pages")
    assert set(VOCABULARIES) == named_in("Vocabularies", "library/NOTICE")


def test_each_package_has_a_copy_of_the_licence() -> None:
    for package in ("clients/python", "clients/typescript", "library"):
        copy = ROOT / package / "LICENSE"
        assert copy.read_bytes() == (ROOT / "LICENSE").read_bytes()
