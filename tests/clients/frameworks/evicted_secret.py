"""A conversation whose first question has left the window, for tests of recall."""

from typing import Any

POLICY: Any = {"strategy": "last_n", "recall": {"when": "auto"}}
BUDGET = 400
QUESTIONS = [
    "My locker has the code 4711.",
    *["Rain again. " * 30] * 5,
    "Which code has my locker?",
]


def check_recalled(inputs: list[Any], history: list[Any]) -> None:
    """The model's inputs for the last question have one block before it, and the history has
    none."""
    for text in map(str, inputs):
        assert text.count("<recalled>") == 1
        assert text.index("<recalled>") < text.index("4711") < text.index(QUESTIONS[-1])
    assert "<recalled>" not in str(history)
