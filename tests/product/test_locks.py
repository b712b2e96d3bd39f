"""Most lock files are installed only by a benchmark or a long test, so check all of them here."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
TOPS = "bench", "tests", "tools"
SOURCES = [path for top in TOPS for path in (ROOT / top).rglob("requirements.in")]


@pytest.mark.parametrize("source", sorted(SOURCES), ids=lambda path: path.parent.name)
def test_each_locked_package_has_a_version_and_a_hash(source: Path) -> None:
    lines = source.with_suffix(".lock").read_text("utf-8").replace("\\\n", "").splitlines()
    packages = [line for line in lines if line.strip() and not line.startswith("#")]

    assert packages
    assert [line for line in packages if not re.match(r"\S+==.* --hash=sha256:", line)] == []
