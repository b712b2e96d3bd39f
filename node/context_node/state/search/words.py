"""Splits messages and search queries, in any language, into searchable words.

Case and accents are ignored, and words are reduced to their English stems by SQLite's Porter
stemmer. Text without spaces is split into character pairs, and code identifiers into their parts:

    stems("Cafés in 東京")          # ["cafe", "in", "東京", "東", "京"]
    stems("getUser")               # ["getus", "get", "user", "get_user"]

A query can also match the start of a word, which is marked with `*`:

    query_terms("Häuser")          # ["hauser", "haus*"]
"""

import re
import threading
import unicodedata
from collections.abc import Iterable
from itertools import chain
from operator import add
from typing import Final, cast

import apsw

from context_node._native import code_words

TOKENIZER: Final = "porter ascii"
"""The SQLite FTS5 tokenizer that splits text into words for search and reduces them to their
English stems. It treats all non-ASCII characters as letters
(https://sqlite.org/fts5.html#tokenizers)."""

QUERY_WORDS_MAX: Final = 64
QUERY_CHARS_MAX: Final = 4_000
"""The maximum length of a search query, in characters. A longer query is shortened by cutting out
its middle."""

PREFIX_LETTERS_MIN, PREFIX_LETTERS_MAX, ENDING_LETTERS = 4, 6, 2
"""A query word is also searched as a prefix, to find its inflected forms in any language: "hauser"
becomes "haus*". The prefix drops the last 2 letters, but is always 4 to 6 letters long (McNamee et
al.: Addressing morphological variation, 2009)."""

_HAN: Final = "\u3005-\u3007\u3400-\u9fff\uf900-\ufaff\U00020000-\U000323af"
_HANGUL: Final = "\uac00-\ud7af"
UNSPACED: Final = (
    f"{_HAN}{_HANGUL}\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\uff66-\uff9f"
)
"""Regex character ranges for the scripts that search splits into pairs of characters instead of
words: Han, Hangul, Thai, Lao, Myanmar, Khmer and kana. Most of them put no spaces between words."""

SINGLE: Final = re.compile(
    f"[{_HAN}]|(?<![{UNSPACED}])(?:[{_HANGUL}]|[{UNSPACED}](?![{UNSPACED}]))"
)
"""Matches the characters to index as one-character words in languages such as Chinese, Japanese and
Korean. Such text is otherwise indexed as pairs of characters.

It matches every Han character, the first syllable of a Korean word, and a character that stands
alone.
"""

_OTHER_THAN_ASCII: Final = re.compile(r"[^\x00-\x7f]+(?: [^\x00-\x7f]+)*")
_PIECE_CHARS: Final = 256
_PIECE: Final = re.compile(rf".{{1,{_PIECE_CHARS}}}(?: |$)|.{{1,{_PIECE_CHARS}}}")
"""Splits text into short pieces, at spaces where possible, because Unicode normalization takes
quadratic time on a run of combining marks."""
_SIGN: Final = re.compile("[™℠№]")
"""Matches symbols such as ™, which are replaced by a space before indexing. Unicode normalization
would otherwise turn "Acme™" into the single word "AcmeTM"."""
_UNSPACED_RUN: Final = re.compile(f"[{UNSPACED}]+")
_ACCENT: Final = re.compile(
    "[\xad\u0300-\u036f\u0591-\u05bd\u05bf-\u05c7\u0610-\u061a\u0640\u064b-\u065f\u0670\u200d"
    "\ufe00-\ufe0f]"
)
"""Matches the characters that search ignores because people often omit them: accents, Hebrew and
Arabic vowel points, and invisible characters such as the soft hyphen."""
_PLAIN: Final = str.maketrans(
    "\u0131łøđħ\u06cc\u06a9\u0649\u0629", "ilodh\u064a\u0643\u064a\u0647"
) | {ord("æ"): "ae", ord("œ"): "oe"}
"""A translation table for letters that search treats as equal although Unicode normalization does
not, such as "ø" and "o", or Arabic spelling variants."""
_ARABIC_WORD: Final = re.compile("[\u0621-\u064a]{3,}")
_ARABIC_STEM: Final = re.compile(
    "(?:\u0648(?=...))?(?:(?:[\u0628\u0643\u0641]?\u0627\u0644|\u0644\u0644)(?=..))?"
    "(.{2,}?)(?:\u0647\u0627|\u0627[\u0646\u062a]|[\u0648\u064a]\u0646|[\u0647\u064a]){0,2}"
)
"""Captures the stem of an Arabic word, without "and", the article and suffixes (Larkey et al.:
Light stemming for Arabic information retrieval, 2007)."""
_LETTERS: Final = re.compile(r"[a-z\x80-\U0010ffff]{3,}")
_LAST_WORD: Final = re.compile(r"(?<![0-9a-z\x80-\U0010ffff])[0-9a-z\x80-\U0010ffff]++\Z")
_SUFFIXES: Final = ("ing", "ation", "ity", "ive", "ous", "ance", "ence", "ment", "ness")
"""Common English suffixes, used to complete a half-typed search word before stemming it: "shippin"
becomes "shipping"."""
_HASH_DIGITS, _TYPED_CHARS_MAX = 7, 200
_REMEMBERED_MAX: Final = 0x10000
_TOKENIZED_BYTES: Final = 64 << 10
_TOKENIZED: Final = re.compile(rb"(?s).{1,%d}[0-9A-Za-z\x80-\xff]*" % _TOKENIZED_BYTES)
"""Splits a long text between words, so that SQLite's full-text tokenizer gets about 64 KiB at a
time."""


def folded(text: str) -> str:
    """Normalize the case, accents and punctuation of non-ASCII text for the search tokenizer. ASCII
    is unchanged."""
    return text if text.isascii() else _OTHER_THAN_ASCII.sub(_fold_run, text)


def stems(text: str) -> list[str]:
    """Return the word stems under which a text is indexed for search, in order. The components of
    code identifiers, such as "get" and "user" for `getUser`, come last."""
    return list(iter_stems(text))


def iter_stems(text: str) -> Iterable[str]:
    """Iterate over the word stems under which a text is indexed, without building a list of them
    all."""
    camel_parts, others = code_words(text)
    return chain(_tokenized(f"{folded(text)} {camel_parts}".encode()), others)


def stems_with_offsets(data: bytes) -> list[tuple[int, int, str]]:
    """Return (start, end, stem) for each word of a UTF-8 text, with offsets in bytes. The text must
    already be normalized by `folded`."""
    found = _sqlite.tokenize(data, apsw.FTS5_TOKENIZE_DOCUMENT, None, include_colocated=False)
    return cast(list[tuple[int, int, str]], found)


def query_words(text: str) -> list[str]:
    """Return the distinct word stems of a search query, in order. The middle of a very long query
    is ignored."""
    if len(text) > QUERY_CHARS_MAX:
        text = f"{text[: QUERY_CHARS_MAX // 2]} {text[-QUERY_CHARS_MAX // 2 :]}"
    plain = _stems(folded(text).encode())
    found, code = list(dict.fromkeys(plain)), list(dict.fromkeys(stems(text)[len(plain) :]))
    if len(found) > QUERY_WORDS_MAX:
        found = found[: QUERY_WORDS_MAX // 2] + found[-QUERY_WORDS_MAX // 2 :]
    return list(dict.fromkeys(found + code[-QUERY_WORDS_MAX // 2 :]))


def query_terms(text: str, *, is_typed: bool = False) -> list[str]:
    """Turn a search query into the distinct terms to look up in the index.

    Prefixes are added to match other forms of a word: "Häuser" gives ["hauser", "haus*"]. Set
    `is_typed` if the user is still typing, so the last word may be incomplete.
    """
    terms = [term for stem in query_words(text) for term in (stem, _prefix(stem)) if term]
    last = _LAST_WORD.search(folded(text[-_TYPED_CHARS_MAX:]).lower()) if is_typed else None
    if last and _LETTERS.fullmatch(word := last[0]):
        # "shippin" is longer than the stem of the word that it begins.
        endings = [
            each[n:] for each in _SUFFIXES for n in range(1, len(each)) if word.endswith(each[:n])
        ]
        whole = _stems(" ".join([word + each for each in ("ing", *endings)]).encode())
        terms += [f"{word[:PREFIX_LETTERS_MAX]}*", min(whole, key=len)]
    return list(dict.fromkeys(terms))


def term_share(term: str) -> float:
    """Return the factor, 0.5 or 1, by which to scale a search term's score.

    A long word in a query becomes two terms: its stem, and a wildcard prefix. Each gets 0.5, so
    that the word does not count double.
    """
    return 0.5 if term.endswith("*") or _prefix(term) else 1.0


def terms_of(stem: str) -> list[str]:
    """Return all query terms that would find a word stem, longest first. For "train" these are
    "train", "train*", "trai*" and "tra*"."""
    if not _LETTERS.fullmatch(stem):
        return [stem]
    return [stem, *[f"{stem[:n]}*" for n in range(min(len(stem), PREFIX_LETTERS_MAX), 2, -1)]]


def _prefix(stem: str) -> str | None:
    if len(stem) == _HASH_DIGITS and stem.isdigit():
        return f"{stem}*"
    if len(stem) < PREFIX_LETTERS_MIN or not _LETTERS.fullmatch(stem):
        return None
    count = min(PREFIX_LETTERS_MAX, max(PREFIX_LETTERS_MIN, len(stem) - ENDING_LETTERS))
    return f"{stem[:count]}*"


def _tokenized(data: bytes) -> Iterable[str]:
    if len(data) <= _TOKENIZED_BYTES:
        return _stems(data)
    return chain.from_iterable(_stems(piece[0]) for piece in _TOKENIZED.finditer(data))


def _stems(data: bytes) -> list[str]:
    found = _sqlite.tokenize(
        data, apsw.FTS5_TOKENIZE_DOCUMENT, None, include_offsets=False, include_colocated=False
    )
    return cast(list[str], found)


def _fold_run(run: re.Match[str]) -> str:
    text = _SIGN.sub(" ", run[0])
    pieces = _PIECE.findall(text) if len(text) > _PIECE_CHARS else [text]
    plain = "".join([unicodedata.normalize("NFKC", each).translate(_letters) for each in pieces])
    return _ARABIC_WORD.sub(_arabic_stem, _UNSPACED_RUN.sub(_pairs, plain))


def _arabic_stem(word: re.Match[str]) -> str:
    return found[1] if (found := _ARABIC_STEM.fullmatch(word[0])) else word[0]


def _pairs(found: re.Match[str]) -> str:
    run = found[0]
    words = [*map(add, run, run[1:], strict=False), *SINGLE.findall(run)]
    return f" {' '.join(words)} "


class _Letters(dict[int, str]):
    """A lazily filled `str.translate` table that removes case, accents and punctuation."""

    def __missing__(self, code: int) -> str:
        character = chr(code)
        if _ACCENT.match(character):
            plain = ""
        elif unicodedata.category(character)[0] not in "LMN":
            plain = " "
        elif character.isdecimal():
            plain = str(int(character))
        else:
            bare = _ACCENT.sub("", unicodedata.normalize("NFD", character.casefold()))
            plain = unicodedata.normalize("NFC", bare).translate(_PLAIN)
        if code < _REMEMBERED_MAX:
            self[code] = plain
        return plain


class _Sqlite(threading.local):
    """A SQLite tokenizer for each thread, because threads must not use one connection at the same
    time."""

    def __init__(self) -> None:
        name, *arguments = TOKENIZER.split()
        self._connection = apsw.Connection(":memory:")
        self.tokenize = self._connection.fts5_tokenizer(name, arguments)


_letters = _Letters()
_sqlite = _Sqlite()
