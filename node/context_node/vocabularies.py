"""Loads tokenizer vocabularies in a thread, in a form compact enough to keep them all in memory.

    await load(tokenizer)
    cost = tokens.count_text(tokenizer, text)    # in a thread, if `needs_thread` says so

OpenAI's encodings are counted by tiktoken, which defines them. The others use the native
`TokenTable`. Importing this module makes the library use these counters in the whole process.
"""

import codecs
import ctypes
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final

from context_node._native import TokenTable, WordCounter
from context_node.admission.scheduler import in_thread
from context_windows.messages.media import DATA_FIELDS
from context_windows.messages.outputs import may_hold_media
from context_windows.tokens import tokenizers
from context_windows.tokens.counting import THREAD_CHARS_MIN
from context_windows.tokens.tokenizers import token_counter
from context_windows.tokens.vocabularies import VOCABULARIES

OPENAI_ENCODINGS: Final = ("o200k_base", "cl100k_base")

WORDS_MAX: Final = 56 * 1024
"""Maximum number of words whose token counts are cached, which takes 2 MiB. English needs a few
thousand. A full cache is cleared."""

FILE_TOKENIZER: Final = "o200k_base"
SAMPLES, SAMPLE_BYTES = 16, 4096
"""The number and size of the samples from which a long text file's token count is estimated."""

_POSSESSIVE = re.compile(r"([+?*]|\d})\+")


async def load(tokenizer: str) -> None:
    """Load a tokenizer in a thread; call this before counting on the event loop. Does not pause if
    it is loaded. Raises UnknownTokenizer."""
    if not tokenizers.is_loaded(tokenizer):
        await in_thread(tokenizers.short_counter, tokenizer)


def use_least_memory() -> None:
    """Count OpenAI's encodings with the native tables instead of tiktoken, which saves about 50
    MiB."""
    tokenizers.use_counters(partial(build_counters, by_tiktoken=()))


def build_counters(
    vocabulary: str, by_tiktoken: tuple[str, ...] = OPENAI_ENCODINGS
) -> tokenizers.Counters:
    """Build the functions that count tokens for one of `VOCABULARIES`."""
    if vocabulary in by_tiktoken:
        count = tokenizers.tiktoken_counters(vocabulary).any_text
    else:
        count = token_table(vocabulary).count
    _release_free_memory()
    by_word = VOCABULARIES[vocabulary].begins_at_blanks
    return tokenizers.Counters(count, word_counter(count) if by_word else count)


def token_table(vocabulary: str) -> TokenTable:
    """Build the compact native token counter for one of `VOCABULARIES`."""
    alternatives = VOCABULARIES[vocabulary].alternatives
    if vocabulary == "cl100k_base":  # A DFA has no possessive quantifiers. These only save time.
        alternatives = tuple([_POSSESSIVE.sub(r"\1", each) for each in alternatives])
    patterns = _without_look_ahead(alternatives)
    return TokenTable(tokenizers.packed_ranks(vocabulary), list(patterns))


def _without_look_ahead(alternatives: tuple[str, ...]) -> Iterator[tuple[str, bool]]:
    """Rewrite a tokenizer's patterns without lookahead, which a DFA does not support. Such a
    pattern consumes the next character instead, and is paired with True so that the table gives it
    back."""
    for pattern in alternatives:
        if pattern == r"\s+(?!\S)":
            yield from [(r"\s+$", False), (r"\s+\s", True)]
        else:
            yield pattern.replace("(?=", "(?:"), "(?=" in pattern


def word_counter(count_tokens: Callable[[str], int]) -> Callable[[str], int]:
    """Wrap a token counter with a cache of counts per word. The result is thread-safe.

    A tokenizer spends its time on splitting a text, and on tables of several megabytes that leave
    the CPU cache between requests. Most texts consist of words that have occurred before. Their
    counts can be added up, because the tokenizers always start a new piece

    - at the last of several blanks, if text follows,
    - after the last line break in white space, if text follows that does not begin with a slash,
    - at ASCII punctuation after an ASCII letter or digit, except an apostrophe.

    A word here is the text between two such boundaries, so JSON and code have known words too.

    Invariants: the sum is exactly the tokenizer's count of the whole text; the cache has a fixed
    size; a text of unknown words costs little more than counting it twice.
    """
    return WordCounter(count_tokens, WORDS_MAX).count


def count_text_file(content: bytes) -> int:
    """Estimate a text file's token count from samples, with a 10 % margin. 0 unless it is UTF-8."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        for start in range(0, len(content), 1 << 16):  # In slices, which release the GIL.
            decoder.decode(content[start : start + (1 << 16)])
        decoder.decode(b"", final=True)
    except UnicodeDecodeError:
        return 0
    starts = range(0, len(content), max(SAMPLE_BYTES, len(content) // SAMPLES))
    samples = [content[start : start + SAMPLE_BYTES] for start in starts]
    count = token_counter(FILE_TOKENIZER)
    tokens = sum(count(sample.decode(errors="ignore")) for sample in samples)
    return round(1.1 * tokens * len(content) / sum(map(len, samples)))


def needs_thread(parts: Sequence[Mapping[str, Any]], chars_max: int = THREAD_CHARS_MIN) -> bool:
    """Return whether counting these message parts could block the event loop for too long, because
    they exceed `chars_max` characters or may contain a file."""
    left = chars_max
    pending: list[Any] = list(parts)
    while pending:
        value = pending.pop()
        if isinstance(value, str):
            left -= len(value)
            if left >= 0 and may_hold_media(value):
                return True
        else:
            left -= 8
            if isinstance(value, Mapping):
                if any(isinstance(value.get(name), str) for name in DATA_FIELDS):
                    return True
                pending.extend(value.values())
            elif isinstance(value, (list, tuple)):
                pending.extend(value)
        if left < 0:
            return True
    return False


def _release_free_memory() -> None:
    """Return freed memory to the operating system, because glibc would otherwise keep it. Does
    nothing with other C libraries."""
    library = ctypes.CDLL(None)
    if hasattr(library, "malloc_trim"):
        library.malloc_trim(0)


tokenizers.use_counters(build_counters)
