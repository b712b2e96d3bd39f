"""A tally counts a growing text as if it were counted whole, by little more than what is new."""

from random import Random

import pytest

from context_windows import tokens
from context_windows.messages.shapes import compact
from context_windows.tokens import counting
from support.machine.effort import EFFORT

PIECES = [
    *(
        " word",
        "s",
        "'s",
        " 1234",
        "5",
        ".",
        "/",
        "\n",
        "  ",
        '"',
        "\\",
        "e",
        "\u0301",
        "漢字",
        "。",
    ),
    *("👩", "\u200d", "²", ",", " A long sentence, with some words in it." * 9),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "tokenizer", tokens.TOKENIZERS if EFFORT >= 1 else ["o200k_base", "other-estimate"]
)
def test_the_counts_are_those_of_the_whole_text(tokenizer: str) -> None:
    rng, tally, text = Random(tokenizer), tokens.Tally(), ""
    for number in range(150):
        # Once, there is no end of a token for more than a slice.
        is_endless = 60 <= number < 75
        text += "ab" * 333 if is_endless else "".join(rng.choices(PIECES, k=rng.randint(0, 6)))
        value = {"text": text, "then": "more words " * 9}
        with tally.round():
            counts = (
                tokens.count_text(tokenizer, text),
                tokens.count_text(tokenizer, compact(value)),
            )
        assert counts == (
            tokens.count_text(tokenizer, text),
            tokens.count_text(tokenizer, compact(value)),
        )


def test_a_round_counts_little_more_than_the_new_text(monkeypatch: pytest.MonkeyPatch) -> None:
    count, counted = counting.short_counter("o200k_base"), []

    def watched(text: str) -> int:
        counted.append(len(text))
        return count(text)

    monkeypatch.setattr(counting, "short_counter", lambda _: watched)
    tally, text = tokens.Tally(), ""
    for number in range(400):
        text += f" This is the sentence {number} of an answer that is saved very often, bit by bit."
        with tally.round():
            tokens.count_text("o200k_base", text)
    assert sum(counted) < 3 * len(text)
