"""Counting by words gives the same result as tiktoken, with bounded memory and work."""

import json

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from context_node._native import WordCounter
from context_node.vocabularies import word_counter
from context_windows.tokens.tokenizers import encoding
from context_windows.tokens.vocabularies import VOCABULARIES
from support.machine.effort import examples

pytestmark = pytest.mark.generated

NEW_WORDS_MAX = 16
"""Words that are learned from a text that has too many new ones, as in `words.rs`."""


def whole(name: str, text: str) -> int:
    return len(encoding(name).encode_ordinary(text))


each_encoding = pytest.mark.parametrize(
    "name", [name for name, vocabulary in VOCABULARIES.items() if vocabulary.begins_at_blanks]
)


# Blanks next to every kind of neighbour: other white space (including characters that only Python
# or only the pattern treats as such), line breaks, marks, digits, letters with and without case,
# combining marks, and the beginnings of contractions.
NEIGHBOURS = st.sampled_from(
    [
        *"    \n\r\t\x0b\x1c\x85\u00a0\u3000",
        *"aA1'/._-",
        '{"',
        '":',
        "'s",
        "'LL",
        "é",
        "\u0301",
        "漢",
        "ǅ",
        "ʰ",
        "٣",
        "😀",
    ]
)
BREAKS = [
    "",
    " ",
    "  ",
    " a",
    "a ",
    "a  b",
    "a\n b",
    "a \nb",
    "a\t b",
    "foo\n\t bar",
    "\n a",
    "a\n\n\n b",
    "a\n/b",
    ".\n/\nb",
    "a  \n- b",
    "a.b_c-d'e/f",
    '{"a":1,"b":"c"}',
    "a\r\t b",
    "a\x1c b",
]
# Words that end with white space occur alone first, and then before a blank, where they must not be
# recognized.
ENDS = [
    "x b",
    "a\n\t",
    "a\n\t b",
    "a\t",
    "a\t b",
    "a\r",
    "a\r b",
    "a\n",
    "a\n \rb",
    "a\n  b",
    "  a",
    "   a\n\n   b",
    "a\n  ",
    "   ",
    "a \nb \n",
]
TEXTS = st.lists(NEIGHBOURS, max_size=40).map("".join) | st.text(max_size=60)


@pytest.mark.slow
@pytest.mark.full
@each_encoding
@settings(max_examples=examples(1500))
@given(texts=st.lists(TEXTS, max_size=6))
@example(texts=BREAKS)
@example(texts=ENDS)
def test_any_text_costs_the_same_as_in_tiktoken_in_any_order(name: str, texts: list[str]) -> None:
    count = word_counter(lambda text: whole(name, text))
    for text in (*texts, *texts):
        assert count(text) == whole(name, text), repr(text)


@pytest.mark.sampled
@each_encoding
def test_known_words_are_counted_without_tiktoken(name: str) -> None:
    asked: list[str] = []

    def count_tokens(text: str) -> int:
        asked.append(text)
        return whole(name, text)

    count = word_counter(count_tokens)
    text = "Is there an earlier flight, and is there a seat?"
    count(text)
    asked.clear()
    assert count(text) == whole(name, text)
    assert count("Is there a seat?") == whole(name, "Is there a seat?")
    assert asked == []


@pytest.mark.sampled
@each_encoding
def test_known_words_are_found_in_lines_and_before_trailing_blanks(name: str) -> None:
    asked: list[str] = []

    def count_tokens(text: str) -> int:
        asked.append(text)
        return whole(name, text)

    count = word_counter(count_tokens)
    text = (
        "Your options:\n\n- the early flight,\n- the late one. \n\n"
        "    seats = 2\n    price = 3\n\nWhich of them? "
    )
    for _ in range(3):
        assert count(text) == whole(name, text)
    asked.clear()
    assert count(text) == whole(name, text)
    assert count("- the early flight,\n\nWhich of them? ") == whole(
        name, "- the early flight,\n\nWhich of them? "
    )
    assert asked == [",\n\n"], "the only new word"


@pytest.mark.slow
@each_encoding
def test_code_and_indented_json_are_counted_by_known_words(name: str) -> None:
    asked: list[str] = []

    def count_tokens(text: str) -> int:
        asked.append(text)
        return whole(name, text)

    count = word_counter(count_tokens)
    data = json.dumps(
        [
            {"id": number, "seats": ["a", "b"], "price": {"value": number * 10}}
            for number in range(9)
        ],
        indent=4,
    )
    code = "def count(text):\n    if not text:\n        return 0\n\n    return len(text)\n"
    for text in (data, code):
        for _ in range(20):
            assert count(text) == whole(name, text)
        asked.clear()
        assert count(text) == whole(name, text)
        assert asked == []


@each_encoding
def test_a_new_word_in_a_known_text_is_counted_alone(name: str) -> None:
    asked: list[str] = []

    def count_tokens(text: str) -> int:
        asked.append(text)
        return whole(name, text)

    count = word_counter(count_tokens)
    long = "x" * 3000
    for text in ("Is there a seat on that flight?", f"Is there a {long} on that plane?"):
        for _ in range(2):
            asked.clear()
            assert count(text) == whole(name, text)
    assert asked == [f" {long}"], "it is too long for the table"


@pytest.mark.sampled
@each_encoding
def test_a_text_with_many_new_words_is_counted_as_a_whole(name: str) -> None:
    asked: list[str] = []

    def count_tokens(text: str) -> int:
        asked.append(text)
        return whole(name, text)

    text = " ".join(f"w{position}" for position in range(1000))
    count = word_counter(count_tokens)
    assert count(text) == whole(name, text)
    assert len(asked) == NEW_WORDS_MAX + 1
    assert asked[-1] == text
    for _ in range(1000 // NEW_WORDS_MAX):
        count(text)
    asked.clear()
    assert count(text) == whole(name, text)
    assert asked == [], "its words are known by now"


@each_encoding
def test_a_table_has_a_limit_of_words(name: str) -> None:
    counter = WordCounter(lambda text: whole(name, text), 10)
    for position in range(200):
        text = f"n{position} is new, as are n{position + 1} and {position}"
        assert counter.count(text) == whole(name, text)
        assert len(counter) <= 10


@each_encoding
def test_lone_surrogates_are_counted_as_in_tiktoken(name: str) -> None:
    text = "half of a pair: \ud83d"
    assert word_counter(lambda text: whole(name, text))(text) == whole(name, text)
