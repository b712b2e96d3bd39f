"""Gets an app's passages into the form that the node takes. This module is pure."""

import math
from collections.abc import Iterable, Mapping
from typing import Any

from contextstore.core.messages import JsonObject, json_value
from contextstore.core.responses import Passage

Passages = Iterable[Passage | Mapping[str, Any] | str]

PASSAGES_MAX = 1_000
"""How many passages the node takes for one answer."""


def as_json(given: Passages | None) -> list[JsonObject]:
    """Return those passages that have a text."""
    if isinstance(given, str | Mapping):
        raise TypeError("The function given as passages must return a list.")
    passages = map(_passage, given or ())
    # One without the field is the app's mistake, which the node reports.
    return [each for each in passages if each.get("text", True)]


def _passage(given: Passage | Mapping[str, Any] | str) -> JsonObject:
    if isinstance(given, str):
        return {"text": given}
    fields = _plain(given if isinstance(given, Mapping) else vars(given))
    names = [name for name in ("id", "title", "url") if fields.get(name) is not None]
    return {**fields, **{name: str(fields[name]) for name in names}}


def _plain(value: Any) -> Any:
    """Return a value as JSON. A database's row may have any type, such as `Decimal`, and that must
    not cost the answer."""
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if value is None or isinstance(value, str | int):
        return value
    if isinstance(value, Mapping):
        return {str(_plain(name)): _plain(each) for name, each in value.items()}
    if isinstance(value, list):
        return [*map(_plain, value)]
    if callable(to_list := getattr(value, "tolist", None)):  # NumPy's arrays and numbers
        return _plain(to_list())
    try:
        return _plain(json_value(value))
    except TypeError:
        return str(value)
