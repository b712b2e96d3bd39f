"""Loads the bundled vocabularies, and provides the counting function for each tokenizer.

A vocabulary is loaded on first use and kept for the life of the process. Its SHA-256 is verified on
loading. Counting uses tiktoken, unless the process has installed other counters with
`use_counters`. Everything here is thread-safe.
"""

import hashlib
import lzma
import threading
from collections.abc import Callable
from importlib import resources
from typing import Final, NamedTuple, NoReturn

import tiktoken

from context_windows.tokens.vocabularies import ESTIMATES, VOCABULARIES

TOKENIZERS: tuple[str, ...] = (
    *(name for name in VOCABULARIES if name != "claude2"),
    *ESTIMATES,
)
"""The names of the available tokenizers. The first is the default."""

DEFAULT_TOKENIZER = TOKENIZERS[0]

PACKED_BYTES_MAX = 16 * 2**20
"""The maximum size of a vocabulary file after decompression. o200k_base needs 1.6 MiB, and gemma3
needs 2.1 MiB."""

_VOCABULARY_OF: Final = {name: name for name in VOCABULARIES} | {
    name: estimate.vocabulary for name, estimate in ESTIMATES.items()
}


class UnknownTokenizer(ValueError):
    """The requested tokenizer does not exist. The error message lists the available ones."""

    def __init__(self, name: str) -> None:
        super().__init__(f"Unknown tokenizer {name!r}; use one of {', '.join(TOKENIZERS)}.")


class Counters(NamedTuple):
    """Two functions that count the tokens of text in one vocabulary. Both must return exactly
    tiktoken's count."""

    any_text: Callable[[str], int]
    """Counts text of any length, and releases the GIL while it counts long text."""
    short_text: Callable[[str], int]
    """Counts short text. It may be faster than `any_text`, and may hold the GIL."""


def tiktoken_counters(vocabulary: str) -> Counters:
    """Build the default counters, which use tiktoken, for a name in `VOCABULARIES`."""
    built = encoding(vocabulary)

    def count(text: str) -> int:
        return len(built.encode_ordinary(text))

    return Counters(count, count)


_build: Callable[[str], Counters] = tiktoken_counters
_counters: dict[str, Counters] = {}
_encodings: dict[str, tiktoken.Encoding] = {}
_loading = threading.RLock()


def use_counters(build: Callable[[str], Counters]) -> None:
    """Replace tiktoken with other token counters for all vocabularies that are loaded from now on.

    `build` is called with a name in `VOCABULARIES`. Vocabularies that are already loaded keep their
    counters.
    """
    global _build
    _build = build


def is_loaded(tokenizer: str) -> bool:
    """Whether the tokenizer's vocabulary is already in memory, so that counting will not have to
    load it. Raises UnknownTokenizer."""
    return (_VOCABULARY_OF.get(tokenizer) or _unknown(tokenizer)) in _counters


def short_counter(tokenizer: str) -> Callable[[str], int]:
    """Return the function that counts the tokens of short text. `tokenizer` may be exact or an
    estimate. Raises UnknownTokenizer."""
    vocabulary = _VOCABULARY_OF.get(tokenizer) or _unknown(tokenizer)
    count = (_counters.get(vocabulary) or _load(vocabulary)).short_text
    if (estimate := ESTIMATES.get(tokenizer)) is None:
        return count
    return lambda text: estimate.of(text, count(text))


def token_counter(vocabulary: str) -> Callable[[str], int]:
    """Return the function that counts the tokens of text of any length, for a name in
    `VOCABULARIES`. Raises UnknownTokenizer."""
    return (_counters.get(vocabulary) or _load(vocabulary)).any_text


def _load(vocabulary: str) -> Counters:
    with _loading:
        if vocabulary not in _counters:
            _counters[vocabulary] = _build(vocabulary)
        return _counters[vocabulary]


def encoding(vocabulary: str) -> tiktoken.Encoding:
    """Return tiktoken's encoding for a name in `VOCABULARIES`. It is built once, and takes 20 to 70
    MiB of memory. Raises UnknownTokenizer."""
    with _loading:
        if vocabulary not in _encodings:
            ranks, pattern = unpack(packed_ranks(vocabulary)), VOCABULARIES[vocabulary].pattern
            _encodings[vocabulary] = tiktoken.Encoding(
                vocabulary, pat_str=pattern, mergeable_ranks=ranks, special_tokens={}
            )
            # The encoding has copied the ranks into Rust and keeps this dictionary only for
            # pickling, which is not used here. Emptying it frees 20 to 40 MiB.
            ranks.clear()
        return _encodings[vocabulary]


def packed_ranks(name: str) -> bytes:
    """Read the token table of a bundled vocabulary, in the binary format that `unpack` parses.
    Raises UnknownTokenizer, or ValueError if the file is damaged."""
    vocabulary = VOCABULARIES.get(name) or _unknown(name)
    file = resources.files("context_windows.tokens") / "ranks" / f"{name}.xz"
    packed = lzma.LZMADecompressor().decompress(file.read_bytes(), max_length=PACKED_BYTES_MAX)
    if hashlib.sha256(packed).hexdigest() != vocabulary.packed_sha256:
        raise ValueError(
            f"the ranks of {name} in this installation are damaged; install the package again"
        )
    return packed


def unpack(packed: bytes) -> dict[bytes, int]:
    """Parse a packed vocabulary into a mapping from token to rank (its id). Raises ValueError if
    the data is truncated or repeats a token.

    The layout is a count `n` (32 bits, little endian), `n` lengths of one byte each, and then the
    bytes of the tokens. A token's rank is its position. This format is a third smaller than the
    published one (a line with base64 and a number per token), and loads three times as fast.
    """
    count = int.from_bytes(packed[:4], "little")
    ranks: dict[bytes, int] = {}
    start = 4 + count
    for rank, length in enumerate(packed[4 : 4 + count]):
        ranks[packed[start : start + length]] = rank
        start += length
    if start != len(packed) or len(ranks) != count:
        raise ValueError("packed ranks are cut short or repeat a token")
    return ranks


def _unknown(name: str) -> NoReturn:
    raise UnknownTokenizer(name)
