"""Makes long texts from a pattern's own literals and character classes, and finds one for which
the work grows faster than the text."""

import random
import string
from collections.abc import Iterator
from typing import Any, NamedTuple

from support.patterns.steps import (
    CHARACTERS,
    REPEATS,
    Matcher,
    TooManySteps,
    Tree,
    compiled,
    subtrees,
)

REPETITIONS = 150
"""A suspect text is measured with this many units, and with four times as many."""

STEPS_PER_CHARACTER_MAX = 1000
"""A run with more fails at once. An exponential one would never end."""

_COMMON_CHARACTERS = "a0A \n\0é中" + string.printable


class Text(NamedTuple):
    """A prefix that leads into the pattern, a unit to repeat, and a suffix that may fail."""

    prefix: str
    unit: str
    suffix: str

    def of(self, repetitions: int) -> str:
        return self.prefix + self.unit * repetitions + self.suffix


def costly_text(tree: Tree, method: str, effort: int) -> Text | None:
    """A text for which four times the input takes more than eight times the steps, if any."""
    matcher = Matcher(tree, method)
    for text in texts(tree, effort):
        try:
            # Most texts cost the same for each further unit. They need no long run.
            if _accelerates(matcher, text, 4) and _accelerates(matcher, text, 16):
                matcher.run(text.of(4 * REPETITIONS), 8 * _steps(matcher, text.of(REPETITIONS)))
        except TooManySteps:
            return text
    return None


def texts(tree: Tree, effort: int) -> list[Text]:
    """Up to `effort` texts for the pattern and for each repeat in it, the same at each call.

    Each comes from a random path through the pattern. A stretch of the path is the unit, at times
    with one more character, and the part of the path before it is the prefix."""
    paths = _Paths(tree)
    choose = paths.random.choice
    found = []
    for _ in range(effort * (1 + sum(operator.name in REPEATS for operator, _ in _nodes(tree)))):
        pieces = list(paths.walk(tree)) or [""]
        start = choose([0, choose(range(len(pieces)))])
        end = choose([start + 1, 1 + choose(range(start, len(pieces)))])
        unit = "".join(pieces[start:end]) + choose(["", "", choose(paths.alphabet)])
        suffix = choose(["", "\0\n\0", choose(paths.alphabet), "".join(pieces[end:]) + "\0"])
        found.append(Text("".join(pieces[:start]), unit, suffix))
    return list(dict.fromkeys(found))


def _accelerates(matcher: Matcher, text: Text, count: int) -> bool:
    """Whether the third `count` units take more steps than the second."""
    first, second, third = (_steps(matcher, text.of(times * count)) for times in (1, 2, 3))
    return third - second > second - first


def _steps(matcher: Matcher, text: str) -> int:
    return matcher.run(text, STEPS_PER_CHARACTER_MAX * (len(text) + 1)).steps


class _Paths:
    def __init__(self, tree: Tree) -> None:
        self.random = random.Random(0)
        classes = {str(node): node for node in _nodes(tree) if node[0].name in CHARACTERS}
        named = [chr(code) for node in classes.values() for code in _codes(*node)]
        tests = {
            name: compiled([node], tree.state.flags).match
            for name, node in classes.items()
            if node[0].name != "LITERAL"
        }
        # Characters that all classes treat alike are of one kind. One of each kind is enough.
        kinds: dict[tuple[bool, ...], str] = {}
        for character in (*_COMMON_CHARACTERS, *named):
            kinds.setdefault(tuple(bool(test(character)) for test in tests.values()), character)
        literals = [chr(code) for operator, code in classes.values() if operator.name == "LITERAL"]
        signs = [each for each in literals if not each.isalpha()]
        self.alphabet = list(dict.fromkeys([*kinds.values(), *signs]))
        self._members = {name: list(filter(test, self.alphabet)) for name, test in tests.items()}

    def walk(self, tree: Tree) -> Iterator[str]:
        """The pieces of a text that the tree is likely to match. A literal word is one piece."""
        word = ""
        for operator, argument in tree:
            if operator.name == "LITERAL":
                word += chr(argument)
                continue
            if word:
                yield word
                word = ""
            if operator.name in CHARACTERS:
                yield self.random.choice(self._members[str((operator, argument))] or self.alphabet)
            elif bodies := subtrees(operator, argument):
                for _ in range(self._times(operator.name, argument)):
                    yield from self.walk(self.random.choice(bodies))
        if word:
            yield word

    def _times(self, name: str, argument: Any) -> int:
        if name in REPEATS:
            return int(min(argument[1], argument[0] + self.random.choice([0, 1, 1, 2])))
        return self.random.choice([0, 0, 1]) if name.startswith("ASSERT") else 1


def _nodes(tree: Tree) -> Iterator[tuple[Any, Any]]:
    for node in tree:
        yield node
        for subtree in subtrees(*node):
            yield from _nodes(subtree)


def _codes(operator: Any, argument: Any) -> list[int]:
    """The code points that a character class names."""
    if operator.name == "IN":
        return [code for member in argument for code in _codes(*member)]
    if operator.name == "RANGE":
        return list(argument)
    return [argument] if operator.name.endswith("LITERAL") else []
