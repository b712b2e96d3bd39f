"""Splits a message into sentences, and scores which are worth keeping after it is evicted.

    find_sentences({"type": "text", "text": "Hello! I am allergic to peanuts."}, "user")
    # ["I am allergic to peanuts."]

A note is a sentence that a window keeps, word for word, after the sentence's message was removed.

Invariants: no result depends on the version of Unicode; a sentence contains no markup, and its
continuation lines are indented; the time to split a part is bounded.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from context_windows.messages.file_stubs import SIGN
from context_windows.messages.parts import TEXT, part_kind, without_thoughts

ROLES = ("user", "assistant")
"""The roles whose sentences may stay in the window after their message is evicted."""

TEXT_CHARS_MAX = 16_384
"""Maximum number of characters at the beginning of a text part that are searched for sentences."""
SENTENCE_CHARS_MAX, SENTENCE_WORDS_MIN = 500, 2
SENTENCES_MAX = 100
"""Maximum number of sentences that are taken from one message part."""

# Scores are integers, so that all replicas compute the same result.
WORD_WEIGHT = 1 << 16
"""The points that a sentence earns for each word that appears in no earlier message. Sentences with
the most points per token stay in the window after their message is evicted."""
WORD_BYTES = 4
"""The length in UTF-8 bytes from which a word counts fully when sentences are ranked by their new
information. Shorter words count less, because they are mostly function words such as "a" or
"of"."""
QUESTION_DIVISOR = 4
"""When sentences are ranked to decide which to keep from evicted messages, a question's score is
divided by this number, because questions state few facts."""
SENTENCE_TOKENS = 5
"""A smoothing constant for ranking sentences by their new words per token. It is added to each
sentence's token count, so that a short fragment does not outrank a full statement."""
USER_WEIGHT = 1 << 20
"""The bonus that a user's sentence gets when sentences from evicted messages are ranked for
keeping. It exceeds any other score, so the user's sentences always outrank the model's."""

_UNSPACED = "\u0e00-\u0eff\u3040-\u30ff\u3400-\u9fff"
"""The character ranges of scripts without spaces: Thai, Lao, kana and Han. In these scripts, two
characters count as a word."""
_WORD = re.compile(
    f"[{_UNSPACED}]{{1,2}}|[0-9A-Za-z\xc0-\u0dff\u0f00-\u1fff\uac00-\ud7af]+", re.ASCII
)
_BREAK = re.compile(
    r"""(?<=[\u3002\uff01\uff1f]) | (?<![:\n]) \n\n+
    | (?: (?<=[!?\u061f\u0964]) | (?<=[.!?]["')\u201d]) ) [\ \n]+
    | (?<=\.) (?<!\b\w\.) (?<!\b[A-Z][a-z]\.) (?<!\b[A-Z][a-z]{2}\.) (?<!\b[A-Z][a-z]{3}\.)
      [\ \n]++ (?![a-z0-9]) | (?<=[a-z]\.) \n+""",
    re.ASCII | re.VERBOSE,
)
"""Matches the gap between two sentences. Doubtful gaps do not match, such as after `1.`, `e.g.`,
`Prof.` or a line without a full stop, because half a sentence may mean the opposite."""
_QUESTION_MARKS = "?", "\uff1f", "\u061f"
_THAI_QUESTION = re.compile(
    r"(?:ไหม|มั้ย|หรือ(?:เปล่า|ไม่|ยัง)?|เหรอ|อะไร|ไหน|ไง|ใคร|บ้าง|เท่าไ(?:หร่|ร)|เมื่อไ(?:หร่|ร))"
    r"(?:ดี)?\ ?(?:ครับ|คะ|ค่ะ|นะ|จ๊ะ)*$|ทำไม|อย่างไร|กี่"
)
"""Matches the words that mark a question in Thai, which has no question mark."""
_NEGATING_WORD = re.compile(
    r"[\ \n(](?:[Nn](?:o|ot|ever|icht|ie|iet|ão|on|unca|e)|[Kk]ein\w*|[Нн]е"
    r"|stopped|quit|off|sold|left|moved|broke|ended|divorced|cancell?ed|gave)(?![^\ \n,.!])",
    re.ASCII,
)
"""Matches a word that negates or retracts, with the character before it. A lookbehind would make
the search several times slower."""
_NEGATIONS = "n't", "n\u2019t", " n'", " n\u2019", "不", "没", "ない", "ません", "ไม่", "않", "नहीं"
"""Negations that need not be a word of their own."""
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
    found = [each.strip(" \n").replace("\n", "\n ") for each in _BREAK.split(prose)]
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


def words_in(sentences: Iterable[str]) -> set[bytes]:
    """Return the distinct words of the sentences as UTF-8, with ASCII letters in lower case."""
    return {word.encode().lower() for each in sentences for word in _WORD.findall(each)}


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


def may_retract(sentence: str) -> bool:
    """Whether the sentence may take back an earlier statement. That is assumed if it is not a
    question, and contains a negation in one of a dozen languages or an English word such as
    "cancelled"."""
    negates = any(each in sentence for each in _NEGATIONS) or _NEGATING_WORD.search(f" {sentence}")
    return bool(negates) and not is_question(sentence)


def is_question(sentence: str) -> bool:
    return sentence.endswith(_QUESTION_MARKS) or bool(_THAI_QUESTION.search(sentence))


def _may_be_note(sentence: str) -> bool:
    return (
        len(sentence) <= SENTENCE_CHARS_MAX
        and len(_WORD.findall(sentence)) >= SENTENCE_WORDS_MIN
        and not (SIGN in sentence or _MARKUP.search(sentence))
    )
