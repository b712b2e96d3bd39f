"""Reads all code in the manual of a release: its blocks, its example files and its inline code."""

import re
import textwrap
from dataclasses import dataclass
from pathlib import Path

PAGES = "README.md", "docs/**/*.md", "*/README.md", "clients/*/README.md", "examples/*/README.md"
ABOUT_THE_SOURCE = "docs/design/", "docs/internals/"
"""The inline code of these pages names internals, which no program may use."""

EXAMPLES = "examples/**/*", "docs/**/*.y*ml"
LANGUAGES = {
    ".py": "python",
    ".ts": "ts",
    ".tsx": "tsx",
    ".js": "js",
    ".yaml": "yaml",
    ".yml": "yaml",
    ".sh": "sh",
    ".service": "systemd",
    ".timer": "systemd",
}
"""The files of the examples that are code."""
NOT_COPIED = {"test", "node_modules", ".next"}

FENCE = re.compile(r"^ *```(\w*)[^\n]*\n(.*?)^ *```", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True, slots=True)
class Block:
    """A code block of a page, or a whole file of an example."""

    file: str
    line: int
    language: str
    code: str
    span: tuple[int, int]
    """Where the code is in the text of the file, as `[lo, hi)`."""

    @property
    def place(self) -> str:
        return f"{self.file}:{self.line}"

    def matches(self, pattern: str) -> bool:
        """Search the text `FILE LANGUAGE`, a line break, and the code."""
        return bool(re.search(pattern, f"{self.file} {self.language}\n{self.code}"))


@dataclass(frozen=True, slots=True)
class Manual:
    blocks: list[Block]
    inline_code: dict[str, str]
    """By page."""


def read_manual(source: Path) -> Manual:
    blocks: list[Block] = []
    inline_code = {}
    for file in _files(source, PAGES):
        text = (source / file).read_text("utf-8")
        for found in FENCE.finditer(text):
            line = text.count("\n", 0, found.start()) + 1
            blocks.append(Block(file, line, found[1], textwrap.dedent(found[2]), found.span(2)))
        if not file.startswith(ABOUT_THE_SOURCE):
            inline_code[file] = "\n".join(re.findall("`([^`]+)`", FENCE.sub("", text)))
    for file in _files(source, EXAMPLES):
        if language := LANGUAGES.get(Path(file).suffix):
            text = (source / file).read_text("utf-8")
            blocks.append(Block(file, 1, language, text, (0, len(text))))
    return Manual(blocks, inline_code)


def _files(source: Path, patterns: tuple[str, ...]) -> list[str]:
    paths = {path.relative_to(source) for pattern in patterns for path in source.glob(pattern)}
    return sorted(str(path) for path in paths if NOT_COPIED.isdisjoint(path.parts))
