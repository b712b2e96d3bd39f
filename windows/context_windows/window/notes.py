"""Splits a message into the sentences that may become notes, and weighs them.

    find_sentences({"type": "text", "text": "Hello! I am allergic to peanuts."}, "user")
    # ["I am allergic to peanuts."]

A note is a sentence that a window keeps, word for word, of a message that has left it.

Invariants: no result depends on the version of Unicode; a sentence has no markup, and its
further lines are indented; the time for a part is bounded.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from context_windows.messages.file_stubs import SIGN
from context_windows.messages.parts import TEXT, part_kind, without_thoughts

ROLES = ("user", "assistant")
"""Tools' outputs give identifiers instead."""

TEXT_CHARS_MAX = 16_384
"""Of a longer text only the beginning counts."""
SENTENCE_CHARS_MAX, SENTENCE_WORDS_MIN = 500, 2
SENTENCES_MAX = 100
"""Maximum number of sentences that one part gives."""

WORD_WEIGHT = 1 << 16
"""Of a word that no earlier message has. Weights are integers, so that replicas agree."""
WORD_BYTES = 4
"""A shorter word counts less: in most languages it is there for the grammar."""
QUESTION_DIVISOR = 4
"""A question says little about its speaker, however new its words are."""
SENTENCE_TOKENS = 5
"""Added to the cost of each sentence, so that a few rare words do not beat a statement."""
USER_WEIGHT = 1 << 20
"""Added for a user's sentence, and more than any other has: a model can say its own again."""

_UNSPACED = "\u0e00-\u0eff\u3040-\u30ff\u3400-\u9fff"
"""Thai, Lao, kana and Han, in which two characters count as a word."""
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
"""Between two sentences. In doubt they stay together, as behind `1.`, `e.g.`, `Prof.` or a line
without a full stop: half a sentence may say the opposite."""
_QUESTION_MARKS = "?", "\uff1f", "\u061f"
_THAI_QUESTION = re.compile(
    r"(?:ไหม|มั้ย|หรือ(?:เปล่า|ไม่|ยัง)?|เหรอ|อะไร|ไหน|ไง|ใคร|บ้าง|เท่าไ(?:หร่|ร)|เมื่อไ(?:หร่|ร))"
    r"(?:ดี)?\ ?(?:ครับ|คะ|ค่ะ|นะ|จ๊ะ)*$|ทำไม|อย่างไร|กี่"
)
"""Thai has no question mark, but these words."""
_NEGATION = re.compile(
    r"(?<![^\ \n(])(?:[Nn](?:o|ot|ever|icht|ie|iet|ão|on|unca|e)|[Kk]ein\w*|[Нн]е"
    r"|stopped|quit|off|sold|left|moved|broke|ended|divorced|cancell?ed|gave)"
    r"(?![^\ \n,.!])|n['\u2019]t|\ n['\u2019]|不|没|ない|ません|ไม่|않|नहीं",
    re.ASCII,
)
_FENCE = re.compile("```|~~~")
_MARKUP = re.compile(r"<[^\s\d=]|\[/?[A-Z_]{4,}\]", re.ASCII)
"""A tag, or a special token of a chat template."""


def find_sentences(part: Mapping[str, Any], role: str) -> list[str]:
    """The sentences of a user's or a model's text, in order, without code and reasoning."""
    if role not in ROLES or part_kind(part) != TEXT:
        return []
    text = without_thoughts(part["text"]).partition("<think>")[0]
    prose = "\n\n".join(_FENCE.split(text[:TEXT_CHARS_MAX])[::2])
    prose = "\n".join([line.strip(" \t") for line in prose.splitlines()])
    found = [each.strip(" \n").replace("\n", "\n ") for each in _BREAK.split(prose)]
    if len(text) > TEXT_CHARS_MAX:
        del found[-1:]  # The cut may have split it.
    return list(filter(_may_be_note, found))[:SENTENCES_MAX]


def count_sentences(part: Mapping[str, Any], role: str, count: Callable[[str], int]) -> bytes:
    """`PartInfo.sentence_tokens`: the cost in a list of each of `find_sentences`, in one byte. 0
    stands for a cost that a byte does not hold."""
    costs = [count(f" {each}") for each in find_sentences(part, role)]
    return bytes([cost if cost < 256 else 0 for cost in costs])


def words_in(sentences: Iterable[str]) -> set[bytes]:
    """Their different words, with ASCII letters in lower case."""
    return {word.encode().lower() for each in sentences for word in _WORD.findall(each)}


def note_weight(sentence: str, role: str, tokens: int, earlier: Counter[bytes]) -> int:
    """How much a sentence is worth for each of its tokens: by its new words. `earlier` has, for
    each word, the number of earlier messages with it."""
    novelty = sum(
        WORD_WEIGHT * min(len(word), WORD_BYTES) // (WORD_BYTES * (1 + earlier[word]))
        for word in words_in([sentence])
    )
    if _is_question(sentence):
        novelty //= QUESTION_DIVISOR
    weight = novelty // (tokens + SENTENCE_TOKENS)
    return weight + USER_WEIGHT if role == "user" else weight


def may_retract(sentence: str) -> bool:
    """Whether it denies something in one of a dozen languages, or ends it in English."""
    return bool(_NEGATION.search(sentence)) and not _is_question(sentence)


def _is_question(sentence: str) -> bool:
    return sentence.endswith(_QUESTION_MARKS) or bool(_THAI_QUESTION.search(sentence))


def _may_be_note(sentence: str) -> bool:
    return (
        len(sentence) <= SENTENCE_CHARS_MAX
        and len(_WORD.findall(sentence)) >= SENTENCE_WORDS_MIN
        and not (SIGN in sentence or _MARKUP.search(sentence))
    )
