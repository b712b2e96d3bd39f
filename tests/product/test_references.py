"""The files and the make targets that the documentation names exist."""

import os
import re
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from support.nodes.processes import clean_environment

ROOT = Path(__file__).resolve().parents[2]
BUILT = {"build", "dist", "site", "data", "node_modules", "target", ".venv", ".git"}
SOURCE_FILE = r"\.(py|rs|tsx?|mjs|go|sh|md|mk|lock|toml|ya?ml|html)$"
NOT_OURS = {
    "install.yaml",
    "demo.yaml",
    "prometheus.yml",
    "start-node.ts",
    "chat.test.ts",
    "lib/chat.ts",
}
"""Files of a release, and of the reader."""


@cache
def paths() -> list[Path]:
    """All files and folders of the repository."""
    found = []
    for folder, folders, files in os.walk(ROOT):
        folders[:] = [name for name in folders if name not in BUILT and "cache" not in name]
        found += [Path(folder, name) for name in (*folders, *files)]
    return found


def pages() -> Iterator[tuple[Path, str]]:
    return ((path, path.read_text("utf-8")) for path in paths() if path.suffix == ".md")


def code(page: str) -> list[str]:
    """The inline code of a page, and the lines of its shell blocks without comments."""
    inline = re.findall(r"`([^`]+)`", re.sub(r"(?s)```.*?```", "", page))
    shell = "".join(re.findall(r"(?s)```sh\n(.*?)```", page))
    return [*inline, *re.sub(r"#.*", "", shell).splitlines()]


@cache
def endings() -> set[str]:
    """Pages leave out the beginning of a path, as in `http/app.py`."""
    parts = [path.relative_to(ROOT).parts for path in paths()]
    return {"/".join(each[start:]) for each in parts for start in range(len(each))}


def missing_paths(page: str) -> set[str]:
    """A word is a path if it ends like a source file or a folder, or begins with a top folder."""
    missing = set()
    for word in re.split(r"""[\s"'=]+|::""", " ".join(code(page))):
        word = word.removeprefix("./")
        first, slash, _ = word.partition("/")
        if re.fullmatch(r"\.?\w[\w./-]*", word) and first not in BUILT:
            is_path = re.search(f"{SOURCE_FILE}|/$", word) or (slash and (ROOT / first).is_dir())
            if is_path and word.rstrip("/") not in endings():
                missing.add(word)
    return missing - NOT_OURS


def test_every_path_in_the_docs_exists() -> None:
    wrong = "`http/edge/edge.py` `http/app.py` `gone/`\n```sh\nhelm lint helm/other\n```"
    assert missing_paths(wrong) == {"http/edge/edge.py", "gone/", "helm/other"}
    assert {path: found for path, page in pages() if (found := missing_paths(page))} == {}


def test_every_link_in_the_docs_leads_to_a_file() -> None:
    links = [
        path.parent / link
        for path, page in pages()
        for link in re.findall(r"""(?:\]\(|src=")(?!\w+:)([^)#"]+)""", page)
    ]
    assert links and [link for link in links if not link.exists()] == []


def test_every_make_target_in_the_docs_exists() -> None:
    rules = (ROOT / "Makefile").read_text("utf-8") + (ROOT / "bench/targets.mk").read_text("utf-8")
    named = {
        "-".join(filter(None, found.groups()))
        for _, page in pages()
        for command in code(page)
        if (found := re.match(r"make\s+([a-z0-9-]+)(?:\s+NAME=([a-z-]+))?", command))
    }
    assert {"run", "bench-step"} <= named <= set(re.findall(r"(?m)^([a-z0-9-]+):", rules))


def test_an_unknown_benchmark_fails_and_lists_the_others() -> None:
    command = ["make", "bench", "NAME=spoons"]
    done = subprocess.run(
        command, cwd=ROOT, env=clean_environment(), capture_output=True, text=True
    )
    assert done.returncode != 0 and "make bench NAME=step" in done.stdout
