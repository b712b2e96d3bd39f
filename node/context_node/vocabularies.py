"""Loads tokenizer vocabularies without blocking the event loop, and keeps them compact in memory.

    await load(tokenizer)
    count = tokens.count_text(tokenizer, text)  # in a thread, if `needs_thread`

By default, OpenAI's tokenizers run on tiktoken, and all others on our native extension. As a side
effect, importing this module makes the `context_windows` library use these tokenizers too.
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
"""Maximum number of words in the cache of per-word token counts, which then takes 2 MiB. The cache
is cleared when full. English text needs only a few thousand entries."""

FILE_TOKENIZER: Final = "o200k_base"
SAMPLES, SAMPLE_BYTES = 16, 4096
"""The number and size of the samples from which a long text file's token count is estimated."""

_POSSESSIVE = re.compile(r"([+?*]|\d})\+")


async def load(tokenizer: str) -> None:
    """Load a tokenizer's vocabulary in a thread, so that its first use does not block the event
    loop. Returns immediately if it is already loaded. Raises `UnknownTokenizer`."""
    if not tokenizers.is_loaded(tokenizer):
        await in_thread(tokenizers.short_counter, tokenizer)


def use_least_memory() -> None:
    """Save about 50 MiB by using our own compact token counter, instead of tiktoken, for OpenAI's
    encodings."""
    tokenizers.use_counters(partial(build_counters, by_tiktoken=()))


def build_counters(
    vocabulary: str, by_tiktoken: tuple[str, ...] = OPENAI_ENCODINGS
) -> tokenizers.Counters:
    """Build the token counting functions for a tokenizer's vocabulary, such as "o200k_base".
    Vocabularies listed in `by_tiktoken` are counted with tiktoken, and the rest with our own
    code."""
    if vocabulary in by_tiktoken:
        count = tokenizers.tiktoken_counters(vocabulary).any_text
    else:
        count = token_table(vocabulary).count
    _release_free_memory()
    by_word = VOCABULARIES[vocabulary].begins_at_blanks
    return tokenizers.Counters(count, word_counter(count) if by_word else count)


def token_table(vocabulary: str) -> TokenTable:
    """Build a memory-efficient token counter for a vocabulary such as `cl100k_base`."""
    alternatives = VOCABULARIES[vocabulary].alternatives
    if vocabulary == "cl100k_base":  # A DFA has no possessive quantifiers. These only save time.
        alternatives = tuple([_POSSESSIVE.sub(r"\1", each) for each in alternatives])
    patterns = _without_look_ahead(alternatives)
    return TokenTable(tokenizers.packed_ranks(vocabulary), list(patterns))


def _without_look_ahead(alternatives: tuple[str, ...]) -> Iterator[tuple[str, bool]]:
    """Rewrite a tokenizer's regular expressions for our regex engine, which does not support
    lookahead.

    For example, `a(?=b)` yields `("a(?:b)", True)`. True tells the engine to drop the last
    character of each match.
    """
    for pattern in alternatives:
        if pattern == r"\s+(?!\S)":
            yield from [(r"\s+$", False), (r"\s+\s", True)]
        else:
            yield pattern.replace("(?=", "(?:"), "(?=" in pattern


def word_counter(count_tokens: Callable[[str], int]) -> Callable[[str], int]:
    """Speed up a token counter by caching its result for each word.

    Most words have been seen before, and a cache lookup is cheaper than tokenizing. The returned
    function is thread-safe and gives exactly the same counts. The cache has a fixed size, and text
    with only new words takes about twice as long as without it.

    Adding up per-word counts is exact because text is split only where the tokenizers always start
    a new token:

    - before the last of a run of spaces, if text follows;
    - after the last line break in white space, if text follows that does not begin with a slash;
    - before ASCII punctuation (except an apostrophe) that follows an ASCII letter or digit.
    """
    return WordCounter(count_tokens, WORDS_MAX).count


def count_text_file(content: bytes) -> int:
    """Estimate a text file's token count from samples, adding a 10% safety margin. Returns 0 if the
    content is not valid UTF-8."""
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
    """Return whether the tokens of this message content should be counted in a thread, to avoid
    blocking the event loop. That is the case if it exceeds `chars_max` characters or may contain a
    file."""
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
