"""Splits text into the words of the index, in any script.

    stems("Cafés in 東京")    # ["cafe", "in", "東京", "東", "京"]

`folded` removes case, accents and punctuation outside ASCII, and splits scripts without spaces into
pairs. SQLite's tokenizer does the rest, with Porter's stemmer for English. Stored messages, pending
ones and queries pass the same two steps.
"""

import re
import threading
import unicodedata
from collections.abc import Iterable
from itertools import chain
from operator import add
from typing import Final, cast

import apsw

TOKENIZER: Final = "porter ascii"
"""https://sqlite.org/fts5.html#tokenizers. It takes every character outside ASCII as a letter."""

QUERY_WORDS_MAX: Final = 64
QUERY_CHARS_MAX: Final = 4_000
"""Of a longer query, or one with more words, the beginning and the end count."""

_HAN: Final = "\u3005-\u3007\u3400-\u9fff\uf900-\ufaff\U00020000-\U000323af"
_HANGUL: Final = "\uac00-\ud7af"
UNSPACED: Final = (
    f"{_HAN}{_HANGUL}\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\uff66-\uff9f"
)
"""Also Thai, Lao, Myanmar, Khmer and kana; as the content of a character class."""

SINGLE: Final = re.compile(
    f"[{_HAN}]|(?<![{UNSPACED}])(?:[{_HANGUL}]|[{UNSPACED}](?![{UNSPACED}]))"
)
"""A character of these that is a word itself: Han, the first syllable of a Korean word, or one
that stands alone."""

_OTHER_THAN_ASCII: Final = re.compile(r"[^\x00-\x7f]+(?: [^\x00-\x7f]+)*")
_PIECE_CHARS: Final = 256
_PIECE: Final = re.compile(rf".{{1,{_PIECE_CHARS}}}(?: |$)|.{{1,{_PIECE_CHARS}}}")
"""The unit of normalisation, whose time is quadratic in a run of combining marks. It ends between
two words if there are any."""
_SIGN: Final = re.compile("[™℠№]")
"""Normalisation would make them letters of the word that they touch."""
_UNSPACED_RUN: Final = re.compile(f"[{UNSPACED}]+")
_ACCENT: Final = re.compile(
    "[\xad\u0300-\u036f\u0591-\u05bd\u05bf-\u05c7\u0610-\u061a\u0640\u064b-\u065f\u0670\u200d"
    "\ufe00-\ufe0f]"
)
"""Marks that writers may leave out: accents, vowel points of Hebrew and Arabic, invisible ones."""
_PLAIN: Final = str.maketrans(
    dict(zip("\u0131łøđħæœ\u06cc\u06a9", [*"ilodh", "ae", "oe", *"\u064a\u0643"], strict=True))
)
"""Letters that Unicode does not decompose, and the two that Persian and Arabic keyboards write
with different code points."""
_REMEMBERED_MAX: Final = 0x10000
_TOKENIZED_BYTES: Final = 64 << 10
_TOKENIZED: Final = re.compile(rb"(?s).{1,%d}[0-9A-Za-z\x80-\xff]*" % _TOKENIZED_BYTES)
"""A piece of a long text. It ends between two words."""


def folded(text: str) -> str:
    """The text as `TOKENIZER` gets it. ASCII stays as it is."""
    return text if text.isascii() else _OTHER_THAN_ASCII.sub(_fold_run, text)


def stems(text: str) -> list[str]:
    """The words of a text in their order, as the index has them."""
    return list(iter_stems(text))


def iter_stems(text: str) -> Iterable[str]:
    """As `stems`, without a list of all words of a long text."""
    data = folded(text).encode()
    if len(data) <= _TOKENIZED_BYTES:
        return _stems(data)
    return chain.from_iterable(_stems(piece[0]) for piece in _TOKENIZED.finditer(data))


def stems_with_offsets(data: bytes) -> list[tuple[int, int, str]]:
    """(start, end, stem) of the words of a `folded` text in UTF-8."""
    found = _sqlite.tokenize(data, apsw.FTS5_TOKENIZE_DOCUMENT, None, include_colocated=False)
    return cast(list[tuple[int, int, str]], found)


def query_words(text: str) -> list[str]:
    """The different stems of a query, in their order."""
    if len(text) > QUERY_CHARS_MAX:
        text = f"{text[: QUERY_CHARS_MAX // 2]} {text[-QUERY_CHARS_MAX // 2 :]}"
    found = list(dict.fromkeys(stems(text)))
    if len(found) <= QUERY_WORDS_MAX:
        return found
    return found[: QUERY_WORDS_MAX // 2] + found[-QUERY_WORDS_MAX // 2 :]


def _stems(data: bytes) -> list[str]:
    found = _sqlite.tokenize(
        data, apsw.FTS5_TOKENIZE_DOCUMENT, None, include_offsets=False, include_colocated=False
    )
    return cast(list[str], found)


def _fold_run(run: re.Match[str]) -> str:
    text = _SIGN.sub(" ", run[0])
    pieces = _PIECE.findall(text) if len(text) > _PIECE_CHARS else [text]
    plain = "".join([unicodedata.normalize("NFKC", each).translate(_letters) for each in pieces])
    return _UNSPACED_RUN.sub(_pairs, plain)


def _pairs(found: re.Match[str]) -> str:
    run = found[0]
    words = [*map(add, run, run[1:]), *SINGLE.findall(run)]
    return f" {' '.join(words)} "


class _Letters(dict[int, str]):
    """The table of `str.translate`, filled as characters occur."""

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
    """Two threads must not use the same connection at once."""

    def __init__(self) -> None:
        name, *arguments = TOKENIZER.split()
        self._connection = apsw.Connection(":memory:")
        self.tokenize = self._connection.fts5_tokenizer(name, arguments)


_letters = _Letters()
_sqlite = _Sqlite()
