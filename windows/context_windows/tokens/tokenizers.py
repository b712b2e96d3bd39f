"""Builds the function that counts tokens for each tokenizer, from the ranks in this package.

A vocabulary is built at its first use, and stays for the life of the process. It counts with
tiktoken, unless the process has passed its own counters to `use_counters`. Everything here is safe
from any thread. The SHA-256 of the ranks is checked at each load.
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
"""Maximum size of unpacked ranks; o200k_base needs 1.6 MiB, gemma3 2.1."""

_VOCABULARY_OF: Final = {name: name for name in VOCABULARIES} | {
    name: estimate.vocabulary for name, estimate in ESTIMATES.items()
}


class UnknownTokenizer(ValueError):
    """The package has no such tokenizer. The message lists the available ones."""

    def __init__(self, name: str) -> None:
        super().__init__(f"Unknown tokenizer {name!r}; use one of {', '.join(TOKENIZERS)}.")


class Counters(NamedTuple):
    """The functions that count a text in one vocabulary. Both return exactly tiktoken's count."""

    any_text: Callable[[str], int]
    """Releases the GIL while it counts a long text."""
    short_text: Callable[[str], int]
    """May be faster, and may hold the GIL."""


def tiktoken_counters(vocabulary: str) -> Counters:
    """The default counters of one of `VOCABULARIES`."""
    built = encoding(vocabulary)

    def count(text: str) -> int:
        return len(built.encode_ordinary(text))

    return Counters(count, count)


_build: Callable[[str], Counters] = tiktoken_counters
_counters: dict[str, Counters] = {}
_encodings: dict[str, tiktoken.Encoding] = {}
_loading = threading.RLock()


def use_counters(build: Callable[[str], Counters]) -> None:
    """From now on, load a vocabulary by calling `build` with its name in `VOCABULARIES`.
    Vocabularies that are already loaded keep their counters."""
    global _build
    _build = build


def is_loaded(tokenizer: str) -> bool:
    """Whether a count can start without loading a vocabulary. Raises UnknownTokenizer."""
    return (_VOCABULARY_OF.get(tokenizer) or _unknown(tokenizer)) in _counters


def short_counter(tokenizer: str) -> Callable[[str], int]:
    """The function that counts short texts, also for an estimate. Raises UnknownTokenizer."""
    vocabulary = _VOCABULARY_OF.get(tokenizer) or _unknown(tokenizer)
    count = (_counters.get(vocabulary) or _load(vocabulary)).short_text
    if (estimate := ESTIMATES.get(tokenizer)) is None:
        return count
    return lambda text: estimate.of(text, count(text))


def token_counter(vocabulary: str) -> Callable[[str], int]:
    """The function that counts any text in one of `VOCABULARIES`. Raises UnknownTokenizer."""
    return (_counters.get(vocabulary) or _load(vocabulary)).any_text


def _load(vocabulary: str) -> Counters:
    with _loading:
        if vocabulary not in _counters:
            _counters[vocabulary] = _build(vocabulary)
        return _counters[vocabulary]


def encoding(vocabulary: str) -> tiktoken.Encoding:
    """tiktoken's encoding of one of `VOCABULARIES`, which takes 20 to 70 MiB. Raises
    UnknownTokenizer."""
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
    """The packed ranks of one of `VOCABULARIES`. Raises UnknownTokenizer, and ValueError if they
    are damaged."""
    vocabulary = VOCABULARIES.get(name) or _unknown(name)
    file = resources.files("context_windows.tokens") / "ranks" / f"{name}.xz"
    packed = lzma.LZMADecompressor().decompress(file.read_bytes(), max_length=PACKED_BYTES_MAX)
    if hashlib.sha256(packed).hexdigest() != vocabulary.packed_sha256:
        raise ValueError(
            f"the ranks of {name} in this installation are damaged; install the package again"
        )
    return packed


def unpack(packed: bytes) -> dict[bytes, int]:
    """Token → rank. Raises ValueError if the lengths do not add up.

    Layout: a count `n` (32 bits, little endian), `n` lengths of one byte each, then the bytes of
    the tokens. The rank of a token is its position. The format is a third smaller than the
    published text (a line with base64 and a number per token) and loads three times as fast.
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
