"""Counts the steps that a backtracking matcher takes, so that a test needs no clock.

    Matcher(parse(r"a*b"), "search").run("aaaa").steps

The matcher walks the syntax tree of Python's own parser in the order in which `re` does. Single
characters and anchors are tested by `re` itself.
"""

import importlib
import math
import re
import sys
from collections.abc import Callable, Iterable
from itertools import groupby
from typing import Any, NamedTuple

_parser: Any = importlib.import_module("re._parser")
_compiler: Any = importlib.import_module("re._compiler")

CHARACTERS = ("LITERAL", "NOT_LITERAL", "IN", "ANY")
REPEATS = ("MAX_REPEAT", "MIN_REPEAT", "POSSESSIVE_REPEAT")

COUNT_MAX = 8
"""Larger counts, as in `{1,200}`, are lowered to this, so that short texts exceed them."""
UNLIMITED_COUNT = 4096
"""A larger count is as good as no limit."""

Tree = Any
"""A sequence of `(operator, argument)` from `re._parser`."""
Step = Callable[[int], int]
"""Matches the rest of a pattern from a position. Returns the end of the match, or -1."""


class TooManySteps(Exception):
    """A run has exceeded its `steps_max`."""


class Run(NamedTuple):
    steps: int
    spans: list[tuple[int, int]]


def parse(pattern: str | bytes, flags: int = 0) -> Tree:
    """The tree of a pattern, with lowered counts. A pattern for bytes becomes one for text."""
    if isinstance(pattern, bytes):
        pattern, flags = pattern.decode("latin-1"), flags | re.ASCII
    tree = _parser.parse(pattern, int(flags))
    _lower_counts(tree)
    return tree


def compiled(nodes: Iterable[Any], flags: int) -> re.Pattern[str]:
    """Nodes without groups as a pattern of `re`."""
    return compiled_tree(_parser.SubPattern(_parser.State(), list(nodes)), flags)


def compiled_tree(tree: Tree, flags: int = 0) -> re.Pattern[str]:
    pattern: re.Pattern[str] = _compiler.compile(tree, flags)
    return pattern


def subtrees(operator: Any, argument: Any) -> list[Tree]:
    if operator.name == "BRANCH":
        return list(argument[1])
    if operator.name == "ATOMIC_GROUP":
        return [argument]
    has_body = operator.name in (*REPEATS, "SUBPATTERN", "ASSERT", "ASSERT_NOT")
    return [argument[-1]] if has_body else []


def _lower_counts(tree: Tree) -> None:
    for index, (operator, argument) in enumerate(tree):
        if operator.name in REPEATS:
            low, high, body = argument
            high = _parser.MAXREPEAT if high > UNLIMITED_COUNT else min(high, COUNT_MAX)
            tree[index] = operator, (min(low, COUNT_MAX), high, body)
        for subtree in subtrees(operator, argument):
            _lower_counts(subtree)
    tree.width = None


class Matcher:
    """Runs a pattern as `match`, `fullmatch` or `search`. A search finds all matches, as `finditer`
    and `sub` do."""

    def __init__(self, tree: Tree, method: str) -> None:
        self._method = method
        self._text = ""
        self._steps = 0
        self._steps_max = math.inf
        self._no_end = -1
        """The position of an empty match, which a search must not find twice."""
        self._groups: dict[int, tuple[int, int]] = {}
        self._first = self._sequence(tree, tree.state.flags, self._end)

    def run(self, text: str, steps_max: float = math.inf) -> Run:
        """Raises TooManySteps."""
        self._text, self._steps, self._steps_max, self._no_end = text, 0, steps_max, -1
        spans, start = [], 0
        last_start = len(text) if self._method == "search" else 0
        depth_max = sys.getrecursionlimit()
        sys.setrecursionlimit(depth_max + 20 * len(text))
        try:
            while start <= last_start:
                if (end := self._first(start)) < 0:
                    start += 1
                    continue
                spans.append((start, end))
                if self._method != "search":
                    break
                start, self._no_end = end, end if end == start else -1
        finally:
            sys.setrecursionlimit(depth_max)
        self._count(1)
        return Run(self._steps, spans)

    def _count(self, steps: int) -> None:
        self._steps += steps
        if self._steps > self._steps_max:
            raise TooManySteps

    def _end(self, at: int) -> int:
        is_early = self._method == "fullmatch" and at < len(self._text)
        return -1 if is_early or at == self._no_end else at

    def _sequence(self, tree: Tree, flags: int, then: Step = int) -> Step:
        runs = groupby(tree, lambda node: node[0].name in (*CHARACTERS, "AT", "FAILURE"))
        for is_plain, nodes in reversed([(key, list(nodes)) for key, nodes in runs]):
            if is_plain:
                then = self._plain(compiled(nodes, flags), then)
            else:
                for operator, argument in reversed(nodes):
                    then = self._node(operator.name, argument, flags, then)
        return then

    def _node(self, name: str, argument: Any, flags: int, then: Step) -> Step:
        match name:
            case "BRANCH":
                return self._branch([self._sequence(each, flags, then) for each in argument[1]])
            case "SUBPATTERN":
                number, added, removed, body = argument
                return self._group(number, body, (flags | added) & ~removed, then)
            case "ATOMIC_GROUP":
                return self._atomic(self._sequence(argument, flags), then)
            case "POSSESSIVE_REPEAT":
                return self._atomic(self._node("MAX_REPEAT", argument, flags, int), then)
            case "MAX_REPEAT" | "MIN_REPEAT":
                body = argument[2]
                is_greedy = name == "MAX_REPEAT"
                if len(body) == 1 and body[0][0].name in CHARACTERS:
                    return (self._longest if is_greedy else self._shortest)(argument, flags, then)
                return self._repeat(argument, is_greedy, flags, then)
            case "ASSERT" | "ASSERT_NOT":
                direction, body = argument
                back = body.getwidth()[0] if direction < 0 else 0
                look, is_wanted = self._sequence(body, flags), name == "ASSERT"
                return lambda at: (
                    then(at) if (at >= back and look(at - back) >= 0) == is_wanted else -1
                )
            case "GROUPREF":
                return self._reference(argument, then)
        raise NotImplementedError(f"Teach the matcher {name}.")

    def _plain(self, pattern: re.Pattern[str], then: Step) -> Step:
        def step(at: int) -> int:
            self._steps += 1
            found = pattern.match(self._text, at)
            return then(found.end()) if found else -1

        return step

    def _branch(self, alternatives: list[Step]) -> Step:
        def step(at: int) -> int:
            for alternative in alternatives:
                if (end := alternative(at)) >= 0:
                    return end
            return -1

        return step

    def _group(self, number: int | None, body: Tree, flags: int, then: Step) -> Step:
        if number is None:
            return self._sequence(body, flags, then)
        start = 0

        def leave(at: int) -> int:
            self._groups[number] = start, at
            return then(at)

        def enter(at: int) -> int:
            nonlocal start
            start = at
            return inside(at)

        inside = self._sequence(body, flags, leave)
        return enter

    def _reference(self, number: int, then: Step) -> Step:
        def step(at: int) -> int:
            earlier = self._text[slice(*self._groups[number])]
            self._count(len(earlier))
            return then(at + len(earlier)) if self._text.startswith(earlier, at) else -1

        return step

    def _atomic(self, body: Step, then: Step) -> Step:
        return lambda at: -1 if (end := body(at)) < 0 else then(end)

    def _longest(self, argument: Any, flags: int, then: Step) -> Step:
        low, high, body = argument
        longest = compiled([(_parser.MAX_REPEAT, (0, high, body))], flags)

        def step(at: int) -> int:
            found = longest.match(self._text, at)
            assert found
            self._count(1 + found.end() - at)
            for after in range(found.end(), at + low - 1, -1):
                if (end := then(after)) >= 0:
                    return end
            return -1

        return step

    def _shortest(self, argument: Any, flags: int, then: Step) -> Step:
        low, high, body = argument
        character = compiled(body, flags)

        def step(at: int) -> int:
            for after in range(at, at + high + 1):
                self._count(1)
                if after >= at + low and (end := then(after)) >= 0:
                    return end
                if not character.match(self._text, after):
                    break
            return -1

        return step

    def _repeat(self, argument: Any, is_greedy: bool, flags: int, then: Step) -> Step:
        low, high, body = argument
        state = 0, -1  # The number of repetitions, and the start of the last one.

        def attempt(at: int, count: int, last_start: int) -> int:
            nonlocal state
            self._count(1)
            if count >= low and not is_greedy and (end := then(at)) >= 0:
                return end
            if count < low or (count < high and at != last_start):
                outer, state = state, (count + 1, at)
                end, state = once(at), outer
                if end >= 0:
                    return end
            return then(at) if count >= low and is_greedy else -1

        once = self._sequence(body, flags, lambda at: attempt(at, *state))
        return lambda at: attempt(at, 0, -1)
