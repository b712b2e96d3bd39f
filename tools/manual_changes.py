"""Shows what the manual has lost since a commit, so that a rewrite drops no fact by accident.

    .venv/bin/python tools/manual_changes.py ef1784ac [PAGE …]

It prints the pages and words then and now. For each earlier page, it then lists the code terms and
the numbers of its prose that the page no longer has, by where they stand today.
"""

import argparse
import re
import subprocess
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path

ROOT = Path(__file__).parent.parent
GENERATED = ("docs/reference/", "docs/figures/", "docs/changelog.md")
PRODUCT = ("node", "library", "clients", "gateway", "operator", "crds", "helm", "bench", "examples")
NOWHERE = "nowhere"

_BLOCK = re.compile(r"^ *```.*?^ *```", re.DOTALL | re.MULTILINE)
_TARGET = re.compile(r"\]\([^)]{1,300}\)")
_TERM = re.compile(r"`([^`]{1,400})`")
_NUMBER = re.compile(r"(?<![\w.,#-])\d[\d,.]{0,20}(?<=\d)(?: (?:[kKMG]i?B|ms|%|[a-z]{1,12}s\b))?")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    parser.add_argument("pages", nargs="*", help="such as docs/api/turns.md; by default all")
    options = parser.parse_args()
    names = git("ls-tree", "-r", "--name-only", options.commit, "README.md", "docs").splitlines()
    before = {at: git("show", f"{options.commit}:{at}") for at in names if at.endswith(".md")}
    after = present_files("*.md")
    manual = {name: text for name, text in after.items() if is_manual(name)}
    print_sizes(options.commit, before)
    print_sizes("now", manual)

    sources = present_files(*(f"{at}/*.{end}" for at in PRODUCT for end in ("py", "ts", "yaml")))
    # A fact is looked for in the manual first.
    places = {name: flat(text) for name, text in (manual | after | sources).items()}
    for page in options.pages or before:
        if not page.startswith(GENERATED):
            print_moves(page, before[page], places)


def print_sizes(label: str, pages: Mapping[str, str]) -> None:
    words = {name: len(text.split()) for name, text in pages.items()}
    readme = words.pop("README.md")
    written = [count for name, count in words.items() if not name.startswith(GENERATED)]
    print(
        f"{label}: {len(written)} written pages with {sum(written):,} words;"
        f" {len(words)} with {sum(words.values()):,} in all; README has {readme:,}"
    )


def print_moves(page: str, old_text: str, places: Mapping[str, str]) -> None:
    moved: defaultdict[str, list[str]] = defaultdict(list)
    for fact in dict.fromkeys(facts_of(old_text)):
        if fact not in places.get(page, ""):
            place = next((name for name, text in places.items() if fact in text), NOWHERE)
            moved[place].append(fact)
    if moved:
        print(f"\n{page}")
    for place, facts in sorted(moved.items()):
        print(f"  {place}: {' | '.join(facts)}")


def facts_of(text: str) -> Iterator[str]:
    prose = flat(_TARGET.sub("]", _BLOCK.sub("", text)))
    yield from _TERM.findall(prose)
    yield from _NUMBER.findall(_TERM.sub("", prose))


def is_manual(name: str) -> bool:
    return name == "README.md" or name.startswith("docs/")


def present_files(*patterns: str) -> dict[str, str]:
    paths = [ROOT / name for name in git("ls-files", *patterns).splitlines()]
    return {str(at.relative_to(ROOT)): at.read_text("utf-8") for at in paths if at.exists()}


def flat(text: str) -> str:
    return " ".join(text.split())


def git(*words: str) -> str:
    return subprocess.check_output(["git", *words], cwd=ROOT, text=True)


if __name__ == "__main__":
    main()
