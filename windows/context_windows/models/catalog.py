"""The context size, the tokenizer and the rules of a model, from models.toml."""

import re
import tomllib
from collections.abc import Mapping
from fnmatch import fnmatchcase
from functools import lru_cache
from importlib import resources
from typing import Any, NamedTuple, TypeVar

from context_windows.models.names import (
    NAME_CHARACTERS_MAX,
    Name,
    read_name,
)

T = TypeVar("T")


UNKNOWN_RULES = ("unique-ids", "template", "one-call", "may-be-hosted", "reasoning-content")
"""For a name of no known family: any chat template may be behind it."""


class Model(NamedTuple):
    """What models.toml knows of a model."""

    rules: tuple[str, ...]
    """Names in `BY_MODEL`."""
    context_tokens: int = 0
    """Most tokens of a request, 0 if unknown."""
    answer_tokens: int = 0
    """Most tokens of an answer."""
    tokenizer: str = ""
    """What counts its tokens, by its name in `context_windows.tokens`."""
    is_known: bool = False
    """Whether the table has the name. If not, its size is that of the smallest similar model."""
    is_open: bool = False
    """Whether the name is one of open weights, whose server decides the size."""
    price_step_tokens: int = 0
    """A larger request has a higher price for each of its tokens. 0 if there is no such size."""

    @property
    def window_tokens_max(self) -> int:
        """What is left for a window if the answer gets its room, at most a quarter."""
        return self.context_tokens - min(self.answer_tokens, self.context_tokens // 4)

    @property
    def budget_tokens(self) -> int:
        """The default budget. It ends 2 % below a price step, as a provider counts a few tokens
        that no window has."""
        return min(
            self.window_tokens_max, self.price_step_tokens * 98 // 100 or self.context_tokens
        )


def model_named(name: str) -> Model:
    """What is known of a model, by any of its names."""
    return _model_named(name[:NAME_CHARACTERS_MAX])


@lru_cache(maxsize=1024)
def _model_named(given: str) -> Model:
    table = model_table()
    model = find_model(given, table)
    limit = table["hosts"].get(given.lower())
    return (
        model if limit is None else model._replace(context_tokens=limit[0], answer_tokens=limit[1])
    )


def find_model(given: str, table: Mapping[str, Any]) -> Model:
    """The model of this name in a table like models.toml, as its maker offers it."""
    name = read_name(given)
    rules = _by_pattern(name.plain, table["rules"])
    tokenizer = _by_pattern(name.plain, table["tokenizers"]) or ""
    size = table["tokens"].get(name.dated)
    weights = _by_pattern(name.dated, table["open"])
    if weights and (size is None or name.is_weights):
        context = _size_in_name(name, weights["tokens"])
        rules = ("unique-ids", *(rules or ()), "template", *weights["rules"])
        return Model(rules, context, context // 4, tokenizer, is_known=True, is_open=True)
    is_known = size is not None or (name.plain in table["tokens"] and not name.is_weights)
    context, answer = size or ((0, 0) if name.is_weights else _smallest_like(name, table))
    if not context:
        rules = ("unique-ids", *rules, "template") if rules else UNKNOWN_RULES
    step = table["price_steps"].get(name.dated) or table["price_steps"].get(name.plain, 0)
    return Model(tuple(rules or ()), context, answer, tokenizer, is_known, False, step)


def media_of(plain: str, table: Mapping[str, list[str]]) -> frozenset[str] | None:
    """The kinds of media that a model reads, by the first pattern that fits. None if none does."""
    fitting = (kinds for pattern, kinds in table.items() if fnmatchcase(plain, pattern))
    return next(map(frozenset, fitting), None)


def _size_in_name(name: Name, tokens: int) -> int:
    """The size of a family, or the lower one that a name such as `phi-3-mini-4k` states."""
    stated = re.search(r"-(\d{1,3})k(?:-|$)", name.plain)
    return min(tokens, max(1, int(stated[1])) * 1024) if stated else tokens


def _smallest_like(name: Name, table: Mapping[str, Any]) -> tuple[int, int]:
    """The size for a name that the table lacks: the smallest of the names that have the most words
    in common with it, at least two, and of the patterns that fit it. (0, 0) if there are none."""
    similar: list[list[int]] = []
    beginning = name.dated
    while "-" in beginning and not similar:
        similar = [
            size for each, size in table["tokens"].items() if f"{each}-".startswith(f"{beginning}-")
        ]
        beginning = beginning.rpartition("-")[0]
    similar += [size for each, size in table["newer"].items() if fnmatchcase(name.plain, each)]
    context, answer = min(similar, key=lambda size: (size[0], -size[1]), default=(0, 0))
    return context, answer


def _by_pattern(name: str, table: Mapping[str, T]) -> T | None:
    """The entry with the longest pattern that fits."""
    patterns = [pattern for pattern in table if fnmatchcase(name, pattern)]
    return table[max(patterns, key=len)] if patterns else None


@lru_cache(maxsize=1)
def model_table() -> dict[str, Any]:
    """The content of models.toml. Callers must not change it."""
    return tomllib.loads(resources.files(__package__).joinpath("models.toml").read_text("utf-8"))
