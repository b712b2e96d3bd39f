"""How release 0.3 found and scored the sentences that its strategy `semantic` kept.

Only `compaction.previous_rules` and a leader that follows them use this. The next release deletes
it.
"""

import re
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from context_windows.messages.file_stubs import SIGN
from context_windows.messages.parts import TEXT, part_kind, without_thoughts
from context_windows.window.sentences import (
    SENTENCE_BREAK,
    SENTENCE_CHARS_MAX,
    SENTENCES_MAX,
    TEXT_CHARS_MAX,
    WORD_BYTES,
    WORD_WEIGHT,
    count_words,
    is_question,
    words_in,
)

SENTENCE_WORDS_MIN = 2
ROLES = ("user", "assistant")
"""The roles whose sentences may stay in the window after their message is evicted."""

QUESTION_DIVISOR = 4
"""When sentences are ranked to decide which to keep from evicted messages, a question's score is
divided by this number, because questions state few facts."""
SENTENCE_TOKENS = 5
"""A smoothing constant for ranking sentences by their new words per token. It is added to each
sentence's token count, so that a short fragment does not outrank a full statement."""
USER_WEIGHT = 1 << 20
"""The bonus that a user's sentence gets when sentences from evicted messages are ranked for
keeping. It exceeds any other score, so the user's sentences always outrank the model's."""

_FENCE = re.compile("```|~~~")
_MARKUP = re.compile(r"<[^\s\d=]|\[/?[A-Z_]{4,}\]", re.ASCII)
"""Matches a tag, or a special token of a chat template."""


def find_sentences(part: Mapping[str, Any], role: str) -> list[str]:
    """Return the sentences of a user's or a model's text that are candidates for staying in the
    window after their message is evicted. Code blocks and reasoning are ignored."""
    if role not in ROLES or part_kind(part) != TEXT:
        return []
    text = without_thoughts(part["text"]).partition("<think>")[0]
    prose = "\n\n".join(_FENCE.split(text[:TEXT_CHARS_MAX])[::2])
    prose = "\n".join([line.strip(" \t") for line in prose.splitlines()])
    found = [each.strip(" \n").replace("\n", "\n ") for each in SENTENCE_BREAK.split(prose)]
    if len(text) > TEXT_CHARS_MAX:
        del found[-1:]  # The truncation may have split the last sentence.
    return list(filter(_may_be_note, found))[:SENTENCES_MAX]


def count_sentences(part: Mapping[str, Any], role: str, count: Callable[[str], int]) -> bytes:
    """Count the tokens of each sentence in a message part, so that compaction can later keep single
    sentences without running a tokenizer.

    Returns one byte per sentence: its token count, or 0 for a count above 255. `count` returns the
    number of tokens in a string.
    """
    costs = [count(f" {each}") for each in find_sentences(part, role)]
    return bytes([cost if cost < 256 else 0 for cost in costs])


def note_weight(sentence: str, role: str, tokens: int, earlier: Counter[bytes]) -> int:
    """Score how much a sentence is worth keeping, by its new words per token. `earlier` maps each
    word to the number of earlier messages that contain it."""
    novelty = sum(
        WORD_WEIGHT * min(len(word), WORD_BYTES) // (WORD_BYTES * (1 + earlier[word]))
        for word in words_in([sentence])
    )
    if is_question(sentence):
        novelty //= QUESTION_DIVISOR
    weight = novelty // (tokens + SENTENCE_TOKENS)
    return weight + USER_WEIGHT if role == "user" else weight


def _may_be_note(sentence: str) -> bool:
    return (
        len(sentence) <= SENTENCE_CHARS_MAX
        and count_words(sentence) >= SENTENCE_WORDS_MIN
        and not (SIGN in sentence or _MARKUP.search(sentence))
    )
