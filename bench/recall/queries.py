"""`make bench NAME=recall ARGS=queries DATA=CHECKOUT`: how often five results include a right one.

CHECKOUT is github.com/google-deepmind/xquad. Each sentence of a language is a message of one
context, and the right one for a question has its answer.

For code, the messages are pieces of the files in `--code`, and some lines of a Git log. Each query
is in at most three of them, and these are right.
"""

import argparse
import hashlib
import json
import random
import re
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))

from recall_windows import Windows, node

ROOT = Path(__file__).resolve().parents[2]
LANGUAGES = ("en", "de", "tr", "ar", "ru", "es", "el", "hi")
RESULTS, RIGHT_MAX, QUERIES = 5, 3, 300
PIECES, PIECE_LINES, COMMITS = 3_000, 25, 300
SENTENCE = re.compile(r".+?(?:[.!?\u061f\u0964](?=\s|$)|$)", re.DOTALL)

Query = tuple[str, set[int]]
"""A text, and the positions of its right messages."""


def found_by(pattern: str, length: int | None = None) -> Callable[[str], Iterable[str]]:
    """What gives the queries of a text: the matches of a pattern, up to a length."""
    return lambda text: [each[:length] for each in re.findall(pattern, text)]


CODE_QUERIES = {
    "a path": found_by(r"[\w-]+(?:/[\w.-]+)+\.[a-z]{1,4}\b"),
    "a snake_case name": found_by(r"\b[a-z]+(?:_[a-z]+)+\b"),
    "a camelCase name without its first word": found_by(r"\b[a-z]+((?:[A-Z][a-z]+)+)\b"),
    "the first 7 digits of a hash": found_by(r"\b[0-9a-f]{40}\b", 7),
}
TYPED = {
    f"the first {n} letters of a word": found_by(rf"\b[a-z]{{{n + 1},}}", n) for n in (3, 5, 7)
}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, required=True, help="make passes DATA")
    parser.add_argument("--languages", nargs="*", default=LANGUAGES)
    parser.add_argument("--code", type=Path, nargs="+", default=[ROOT / "clients", ROOT / "docs"])
    options = parser.parse_args()
    print("| query | found among five results |\n| --- | --- |")
    for language in options.languages:
        texts, questions = xquad(options.data / f"xquad.{language}.json")
        typed = rare_queries(texts, TYPED) if language == "en" else {}
        report(texts, {f"XQuAD, `{language}`": questions, **typed})
    texts = code(options.code)
    report(texts, rare_queries(texts, CODE_QUERIES))


def report(texts: Sequence[str], rows: dict[str, list[Query]]) -> None:
    with node() as api:
        windows = Windows(api, [texts])
        path = windows.load({"strategy": "last_n"}, 8_000, 0)
        for name, queries in rows.items():
            found = sum(
                any(
                    hit["seq"] - 1 in right
                    for hit in windows.search(path, text, RESULTS)["results"]
                )
                for text, right in queries
            )
            print(f"| {name} | {found / len(queries):.1%} of {len(queries):,} |", flush=True)


def xquad(path: Path) -> tuple[list[str], list[Query]]:
    """Raises SystemExit if the file is missing."""
    try:
        articles = json.loads(path.read_bytes())["data"]
    except OSError as error:
        raise SystemExit(f"{error}\n\n{__doc__}") from error
    texts: list[str] = []
    queries: list[Query] = []
    for paragraph in (each for article in articles for each in article["paragraphs"]):
        sentences = list(SENTENCE.finditer(paragraph["context"]))
        for asked in paragraph["qas"]:
            before = sum(each.end() <= asked["answers"][0]["answer_start"] for each in sentences)
            queries.append((asked["question"], {len(texts) + before}))
        texts += [each[0] for each in sentences]
    return texts, queries


def code(folders: Iterable[Path]) -> list[str]:
    rng = random.Random(0)
    pieces = [piece for folder in folders for piece in _pieces(folder)]
    hashes = [hashlib.sha1(b"%d" % number).hexdigest() for number in range(COMMITS)]
    texts = [*rng.sample(pieces, min(PIECES, len(pieces))), *[f"commit {each}" for each in hashes]]
    return rng.sample(texts, len(texts))


def _pieces(folder: Path) -> Iterator[str]:
    for path in sorted(folder.rglob("*")):
        if path.suffix in (".py", ".ts", ".md") and {"node_modules", "dist"}.isdisjoint(path.parts):
            lines = path.read_text("utf-8").splitlines()
            for start in range(0, len(lines), PIECE_LINES):
                if piece := "\n".join(lines[start : start + PIECE_LINES]).strip():
                    yield piece


def rare_queries(
    texts: Sequence[str], kinds: dict[str, Callable[[str], Iterable[str]]]
) -> dict[str, list[Query]]:
    """For each kind, a sample of the queries that few texts have, in any case of their letters."""
    lowered, rows = [text.lower() for text in texts], defaultdict[str, list[Query]](list)
    for name, queries_of in kinds.items():
        queries = sorted({query for text in texts for query in queries_of(text)})
        for query in random.Random(0).sample(queries, len(queries)):
            right = {at for at, text in enumerate(lowered) if query.lower() in text}
            if len(right) <= RIGHT_MAX and len(rows[name]) < QUERIES:
                rows[name].append((query, right))
    return rows


if __name__ == "__main__":
    main()
