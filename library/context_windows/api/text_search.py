"""Finds the texts that best match a query, by scanning all of them.

A text is as good as its best passage, and a passage scores for each word of the query in it. Rare
words score more. So a huge tool result does not win merely because it has every word somewhere.
"""

import math
import re
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence

from context_windows.window.sentences import words_in

SNIPPET_CHARS = 200
LEAD_CHARS = 40
"""The number of characters that a snippet shows before its first match."""
REACH_CHARS = 120
"""The maximum distance between the first and the last match of a passage."""
QUERY_CHARS_MAX = 500
"""The rest of a query is ignored, because each word costs a scan of all texts."""

_WITHOUT_ACCENTS = {code: unicodedata.normalize("NFD", chr(code))[0] for code in range(0xC0, 0x250)}
_ENGLISH_ENDING = re.compile(r"(?<=[a-z]{4})(?:es|s|ed|ing)$")

Match = tuple[int, str]
"""The offset of a word in a text, and the word's pattern."""


def best_snippets(texts: Sequence[str], query: str, limit: int) -> list[tuple[int, str]]:
    """Return the index and a one-line snippet of up to `limit` texts, best first. A text needs only
    one word of the query. Among equally good texts, the later ones come first."""
    words = words_in([_folded(query[:QUERY_CHARS_MAX])])
    patterns = {_pattern(word.decode()) for word in words}
    matches = [
        sorted((found.start(), each) for each in patterns for found in re.finditer(each, text))
        for text in map(_folded, texts)
    ]
    counts = Counter(pattern for each in matches for pattern in {pattern for _, pattern in each})
    # Integers make equal passages score exactly the same, in whatever order their words are added.
    weights = {each: round(1000 * math.log(1 + len(texts) / counts[each])) for each in counts}
    ranked = [
        (score, index, start)
        for index, each in enumerate(matches)
        if each
        for score, start in [_best_passage(each, weights)]
    ]
    best = sorted(ranked, reverse=True)[:limit]
    return [(index, _snippet(texts[index], start)) for _, index, start in best]


def _folded(text: str) -> str:
    """Return the text in lower case and without Latin accents. Its length stays the same."""
    return (text if text.isascii() else text.translate(_WITHOUT_ACCENTS)).lower()


def _pattern(word: str) -> str:
    """A short word must stand alone. A longer word also matches inside other words, which finds
    most of its forms."""
    if word.isascii() and len(word) <= 3:
        return rf"(?<![a-z0-9]){word}(?![a-z0-9])"
    return re.escape(_ENGLISH_ENDING.sub("", word))


def _best_passage(matches: Sequence[Match], weights: Mapping[str, int]) -> tuple[int, int]:
    """Return the score and the offset of the first passage with the highest score."""
    inside: Counter[str] = Counter()
    best, score, first = (0, 0), 0, 0
    for offset, pattern in matches:
        if not inside[pattern]:
            score += weights[pattern]
        inside[pattern] += 1
        while matches[first][0] < offset - REACH_CHARS:
            dropped = matches[first][1]
            inside[dropped] -= 1
            if not inside[dropped]:
                score -= weights[dropped]
            first += 1
        if score > best[0]:
            best = score, matches[first][0]
    return best


def _snippet(text: str, match_offset: int) -> str:
    start = max(0, min(match_offset - LEAD_CHARS, len(text) - SNIPPET_CHARS))
    end = start + SNIPPET_CHARS
    # Line breaks are removed, so that a text cannot forge another line of the results.
    line = " ".join(text[start:end].split())
    return f"{'…' if start else ''}{line}{'…' if end < len(text) else ''}"
