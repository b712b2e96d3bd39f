"""Gets an app's passages into the form that the node takes. This module is pure."""

import math
from collections.abc import Iterable, Mapping
from typing import Any

from contextstore.core.messages import JsonObject, encode, json_value
from contextstore.core.responses import Passage

Passages = Iterable[Passage | Mapping[str, Any] | str]

PASSAGES_MAX = 1_000
"""How many passages the node takes for one answer."""

REQUEST_BYTES_MAX = 3 << 20
"""How much of them to send. By default, a node takes requests of 4 MiB."""


def as_json(given: Passages | None) -> list[JsonObject]:
    """Return those passages that have a text."""
    if isinstance(given, str | Mapping):
        raise TypeError("The function given as passages must return a list.")
    passages = map(_passage, given or ())
    # One without the field is the app's mistake, which the node reports.
    return [each for each in passages if each.get("text", True)]


def for_request(passages: list[JsonObject], bytes_max: int) -> list[JsonObject]:
    """Return those that fit into one request, in their order. The node fits them to all else."""
    kept = list[JsonObject]()
    for number, passage in enumerate(passages[:PASSAGES_MAX], 1):
        if (size := len(encode(passage))) <= bytes_max:
            bytes_max -= size
            # Its number stays the same, although an earlier one is left out.
            is_moved = number > len(kept) + 1 and not passage.get("id")
            kept.append({**passage, "id": str(number)} if is_moved else passage)
    return kept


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
