"""Reads the examples of the manual. A page is named by its path in the repository."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]


def blocks(page: str, language: str, section: str | None = None) -> list[str]:
    """The code blocks in this language of a page, or of its section with this `##` heading."""
    text = (ROOT / page).read_text(encoding="utf-8")
    if section is not None:
        text = text.split(f"\n## {section}\n")[1].split("\n## ")[0]
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def recipe_file(name: str) -> str:
    """The text of a recipe that the manual leaves to `examples/recipes`."""
    return (ROOT / "examples/recipes" / name).read_text(encoding="utf-8")


def block_with(words: str, page: str, language: str = "ts") -> str:
    """The first code block that has these words. Raises `LookupError` if there is none."""
    for block in blocks(page, language):
        if words in block:
            return block
    raise LookupError(f"No {language} block of {page} has {words!r}.")
