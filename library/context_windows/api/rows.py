"""Reads the times of database rows that are passed as messages, and warns about common mistakes.

Unknown fields are not removed. Like the store, `fit` passes them on, because providers keep adding
new fields.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import pairwise
from types import NoneType
from typing import Any

from context_windows.errors import InvalidInputError
from context_windows.formats.reading.hints import call_ids
from context_windows.formats.reading.message_fields import (
    CALL_FIELDS,
    KNOWN_FIELDS,
    STRUCTURED_FIELDS,
)
from context_windows.preparation.new_messages import ROLES, MessageBody
from context_windows.readers.rows import TIMES, column, column_time

_FIELDS = KNOWN_FIELDS | {*MessageBody.__struct_fields__}
_ROLES = (*ROLES, "function", "model", "human", None)
_USUAL_FIELDS = frozenset({"role", "content", "name", "inserted_at", *CALL_FIELDS})
_ORDERED_COLUMNS = ("seq", "id", "inserted_at", "created_at", "timestamp")

ORDER_ROWS_MAX = 32
"""The number of leading rows that are inspected to detect a history in reverse order."""


def with_times(messages: Sequence[Any]) -> list[Any]:
    """Return the messages with each row's time column, such as `created_at`, as `inserted_at`.
    Raises `InvalidInputError` if such a column holds no time."""
    return [_with_time(row, position) for position, row in enumerate(messages)]


def row_warnings(messages: Sequence[Any]) -> list[str]:
    """Return warnings about messages that look like mishandled database rows.

    There is one warning if the order seems reversed, and one for the first row with each kind of
    problem. Raises `InvalidInputError` for a column that is still bytes or unparsed JSON.
    """
    warnings: dict[str, str] = {}
    for position, row in enumerate(messages):
        is_row = isinstance(row, dict) and "role" in row
        if is_row and not _is_usual(row):
            _check_types(row, f"messages[{position}]")
            for kind, text in _problems(row):
                warnings.setdefault(kind, f"messages[{position}] {text}")
    if sign := _sign_of_reversal(messages):
        warnings["order"] = (
            f"The messages seem to be in reverse order: {sign}. Pass the oldest first, for example"
            " with ORDER BY id ASC."
        )
    return list(warnings.values())


def _with_time(row: Any, position: int) -> Any:
    is_row = isinstance(row, dict) and ("role" in row or "type" in row)
    if not is_row or _USUAL_FIELDS.issuperset(row):
        return row
    name = column({str(name): value for name, value in row.items()}, TIMES)
    if name in ("", "inserted_at"):
        return row
    value = row[name]
    if (time := value if isinstance(value, datetime) else column_time(value)) is None:
        field = f"messages[{position}].{name}"
        raise InvalidInputError(
            f"{field} is {value!r:.40}, which is no time. Give a datetime, a text such as"
            " 2024-05-01T12:00:00Z, or Unix seconds or milliseconds, or leave the column out.",
            field=field,
        )
    return {key: each for key, each in row.items() if key != name} | {"inserted_at": time}


def _is_usual(row: dict[str, Any]) -> bool:
    """Whether a row is an ordinary message that needs no further checks. This must be fast, because
    every call checks the whole history."""
    return (
        _USUAL_FIELDS.issuperset(row)
        and row["role"] in _ROLES
        and type(row.get("content")) in (str, list, NoneType)
    )


def _check_types(row: dict[str, Any], path: str) -> None:
    if isinstance(row.get("content"), bytes | bytearray | memoryview):
        field = f"{path}.content"
        raise InvalidInputError(f"{field} is bytes; decode it to a text.", field=field)
    for name in STRUCTURED_FIELDS:
        if isinstance(value := row.get(name), str) and value.lstrip().startswith(("[", "{")):
            field = f"{path}.{name}"
            raise InvalidInputError(f"{field} is JSON text; parse it with json.loads.", field=field)


def _problems(row: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the kind and the description of each problem in a row."""
    if row["role"] not in _ROLES:
        text = (
            f"has the role {row['role']!r}, so it is not sent. The roles are user,"
            " assistant, system, developer and tool."
        )
        yield "role", text
    if row.get("token_count") == 0 and row.get("content"):
        text = (
            "has a token_count of 0, which replaces our count, so the window may be too large."
            " Leave that column out, or give None."
        )
        yield "count", text
    if names := [str(name) for name in row if name not in _FIELDS and row[name] is not None]:
        text = (
            f"has fields that no format has: {', '.join(names)}. They are counted, and the provider"
            ' may get them. Leave such columns out, or put them into "metadata".'
        )
        yield "fields", text


def _sign_of_reversal(messages: Sequence[Any]) -> str:
    """Describe the evidence that the messages are ordered newest first; "" if there is none."""
    rows = [each for each in messages[:ORDER_ROWS_MAX] if isinstance(each, dict)]
    if len(rows) < 2:
        return ""
    for name in _ORDERED_COLUMNS:
        if _is_descending([row.get(name) for row in rows], name):
            return f"their {name} goes down"
    called: set[str] = set()
    answered: set[str] = set()
    for calls, results in map(call_ids, rows):
        if not answered.isdisjoint(calls - called):
            return "a tool's result comes before its call"
        called |= calls
        answered |= results
    last = messages[-1] if isinstance(messages[-1], dict) else {}
    if last.get("role") == "system" and rows[0].get("role") == "assistant":
        return "they begin with an answer, and end with a system message"
    return ""


def _is_descending(values: Sequence[Any], column: str) -> bool:
    # String ids are usually random, but timestamp strings sort chronologically.
    kinds = (int,) if column == "id" else (int, float, str, datetime)
    if not all(type(value) is type(values[0]) and isinstance(value, kinds) for value in values):
        return False
    try:
        return bool(values[0] != values[-1]) and all(a >= b for a, b in pairwise(values))
    except TypeError:  # Only some of the times have a time zone.
        return False
