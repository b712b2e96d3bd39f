"""The available tokenizers, built from the ranks in this package without network access.

Invariants: an encoding is built at most once per process, at its first use, under a lock; the
SHA-256 of the ranks is checked at each load. Text is never read as a special token: `<|endoftext|>`
from a user is ordinary text.
"""

import ctypes
import hashlib
import threading
from collections.abc import Callable
from importlib import resources

import tiktoken
import zstandard

from context_node.tokens.vocabularies import ESTIMATES, VOCABULARIES
from context_node.tokens.words import word_counter

PACKED_BYTES_MAX = 16 * 2**20
"""Maximum size of unpacked ranks; o200k_base needs 1.6 MiB, gemma3 2.1."""


class UnknownTokenizer(ValueError):
    """The package has no such tokenizer. The message lists the available ones."""

    def __init__(self, name: str) -> None:
        super().__init__(f"Unknown tokenizer {name!r}; use one of {', '.join(TOKENIZERS)}.")
        self.name = name
        self.known = TOKENIZERS


TOKENIZERS: tuple[str, ...] = (
    *(name for name in VOCABULARIES if name != "claude2"),
    *ESTIMATES,
)
"""The names of the available tokenizers. The first is the default."""

_loaded: dict[str, tiktoken.Encoding] = {}
_counters: dict[str, Callable[[str], int]] = {}
_loading = threading.Lock()


def encoding(name: str) -> tiktoken.Encoding:
    """The encoding `name`, built at its first use (about 0.3 s). Safe from any thread. Raises
    UnknownTokenizer."""
    found = _loaded.get(name)
    if found is not None:
        return found
    with _loading:
        if name not in _loaded:
            _loaded[name] = _build(name)
            _release_free_memory()
        return _loaded[name]


def short_counter(name: str) -> Callable[[str], int]:
    """The function that counts short texts for a tokenizer or an estimate. Loads the encoding at
    its first use. Safe from any thread. Raises UnknownTokenizer."""
    found = _counters.get(name)
    if found is None:
        # Two threads may both make one. The first is kept, so that there is one table.
        found = _counters.setdefault(name, _short_counter(name))
    return found


def _short_counter(name: str) -> Callable[[str], int]:
    if name in ESTIMATES:
        estimate = ESTIMATES[name]
        count = short_counter(estimate.vocabulary)
        return lambda text: estimate.of(text, count(text))
    count_tokens = token_counter(name)
    return word_counter(count_tokens) if VOCABULARIES[name].begins_at_blanks else count_tokens


def token_counter(name: str) -> Callable[[str], int]:
    """tiktoken's own count of a text. Raises UnknownTokenizer."""
    encode = encoding(name).encode_ordinary
    return lambda text: len(encode(text))


def is_loaded(name: str) -> bool:
    """Whether counting with this tokenizer starts at once. Loading it takes up to 0.5 s."""
    return name in _counters


def packed_ranks(name: str) -> bytes:
    """The packed ranks of a tokenizer. Raises UnknownTokenizer, or ValueError if they are
    damaged."""
    if name not in VOCABULARIES:
        raise UnknownTokenizer(name)
    file = resources.files("context_node.tokens") / "ranks" / f"{name}.zst"
    packed = zstandard.ZstdDecompressor().decompress(
        file.read_bytes(), max_output_size=PACKED_BYTES_MAX
    )
    if hashlib.sha256(packed).hexdigest() != VOCABULARIES[name].packed_sha256:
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


def _build(name: str) -> tiktoken.Encoding:
    ranks = unpack(packed_ranks(name))
    vocabulary = VOCABULARIES[name]
    built = tiktoken.Encoding(
        name=name,
        pat_str=vocabulary.pattern,
        mergeable_ranks=ranks,
        special_tokens=dict(vocabulary.special_tokens),
    )
    # The encoding has copied the ranks into Rust and keeps this dictionary only for pickling, which
    # is not used here. Emptying it frees 20 to 40 MiB.
    ranks.clear()
    return built


def _release_free_memory() -> None:
    """Building an encoding leaves about 15 MiB of freed blocks, which glibc would keep. Other C
    libraries have no `malloc_trim`."""
    library = ctypes.CDLL(None)
    if hasattr(library, "malloc_trim"):
        library.malloc_trim(0)
