"""The data of each release in `tests/releases`, and all that clients read of it."""

import json
import subprocess
import tarfile
from dataclasses import dataclass
from difflib import unified_diff
from hashlib import sha256
from pathlib import Path
from typing import Any

from support.api.cluster_calls import call, download, send
from support.archive.postgres import programs

RELEASES = Path(__file__).parents[2] / "releases"

OF_ONE_CLUSTER = frozenset({"incarnation", "archived_seq"})
"""Fields that a restore changes."""

OF_0_1 = frozenset({"earlier_sources", "strategy"})
"""Fields of 0.1 that 0.2 has changed. The first became a part of `sources`, and a context without a
policy of its own got another default strategy."""

QUOTING = "quoting"
"""The context whose window quotes other chats. Backups and the archive leave such quotes out."""

RECORDED_CHAT = [
    {"role": role, "content": prefix + question}
    for question in ("One", "Two", "Three")
    for role, prefix in (("user", ""), ("assistant", "Re: "))
]
"""A chat of the user `cleo`. The data has its first two turns, recorded by a gateway."""


@dataclass(frozen=True)
class Release:
    """A folder with what a release has stored."""

    folder: Path

    @property
    def export(self) -> Path:
        return self.folder / "export.jsonl.gz"

    def json(self, name: str) -> Any:
        return json.loads((self.folder / f"{name}.json").read_text("utf-8"))

    def restored_reads(self) -> dict[str, Any]:
        """By path: the responses that a restore must give again."""
        reads = self.json("reads").items()
        for _, each in reads:
            if isinstance(each, dict) and each.get("turn"):
                each["turn"].pop("approved", None)  # The call may have run since, so none stays.
        return {path: each for path, each in reads if QUOTING not in path or "/messages" in path}

    def unpack(self, name: str, parent: Path) -> Path:
        """Unpack the data directory `data`, the destination `backup`, or `cluster`, which has the
        data directories of three nodes and their `reads.json`."""
        with tarfile.open(self.folder / f"{name}.tar.xz") as packed:
            packed.extractall(parent)
        return parent / name

    def load_archive(self, dsn: str) -> None:
        words = [str(programs() / "psql"), dsn, "-Xq", "-v", "ON_ERROR_STOP=1"]
        subprocess.run([*words, "-f", self.folder / "archive.sql"], check=True, capture_output=True)


def releases(having: str = "formats.json") -> list[Release]:
    """The releases whose folder has this file, the oldest first. Those before 0.4 have only a
    backup and its reads."""
    found = [Release(path.parent) for path in RELEASES.glob(f"*/{having}")]
    return sorted(found, key=lambda each: [*map(int, each.folder.name.split("."))])


def files_in(folder: Path) -> dict[Path, bytes]:
    found = {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    return {path: content for path, content in found.items() if content}


def gateway_secret(folder: Path) -> tuple[str, str]:
    """Write the secret with which a gateway recognises `RECORDED_CHAT`, and return its option."""
    (folder / "secret").write_text("0123456789abcdef" * 4)
    return "--secret-file", str(folder / "secret")


def read(url: str, path: str) -> Any:
    """The response to a GET, as JSON, or to a POST if its body follows the path after a space. A
    file is given by its hash."""
    path, _, body = path.partition(" ")
    if body:  # A list's token of changes is valid only until the node restarts.
        return {**send(url + path, "POST", json.loads(body)), "since": None}
    if "/files/" in path:
        return sha256(download(url + path)).hexdigest()
    status, response = call(url + path)
    return response if status == 200 else {"status": status}


def assert_reads(
    url: str, expected: dict[str, Any], ignored: frozenset[str] = OF_ONE_CLUSTER
) -> None:
    """Check the response for each path, except for the `ignored` fields. A later release may add
    fields."""
    for path, response in expected.items():
        both = read(url, path), response
        now, then = (_lines(_within(each, response, ignored)) for each in both)
        assert now == then, "\n".join(unified_diff(then, now, path, "now", lineterm=""))


def _lines(value: Any) -> list[str]:
    return json.dumps(value, indent=1, sort_keys=True).splitlines()


def _within(value: Any, shape: Any, ignored: frozenset[str]) -> Any:
    """`value` without the fields that `shape` lacks, and without the `ignored` ones."""
    if isinstance(value, dict) and isinstance(shape, dict):
        names = shape.keys() - ignored
        return {name: _within(value.get(name, "missing"), shape[name], ignored) for name in names}
    if isinstance(value, list) and isinstance(shape, list) and len(value) == len(shape):
        return [_within(*pair, ignored) for pair in zip(value, shape, strict=True)]
    return value
