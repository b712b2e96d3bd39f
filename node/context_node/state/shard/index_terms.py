"""Computes the index keys, called *terms*, that make it fast to filter a list of contexts.

A term is a 64-bit hash of one property of a context, such as the metadata `user=42` or the id
prefix `acme:`. Hashing keeps the metadata itself out of the index.

Add terms sparingly, because every append updates all of the context's index entries.
"""

import math
import re
from collections.abc import Sequence
from hashlib import blake2b
from typing import Any, Final

import msgspec

EVERY: Final = 0
"""The key under which every context is filed in the index for listing contexts. A list request with
no filter looks up this key."""

WIDE: Final = 1
"""The key that a context has in place of those of its fields, if it has more than `FIELDS_MAX`, as
a chat with many members does. Its fields are in another index, which an append does not update."""

FIELDS_MAX: Final = 32

COLONS_MAX: Final = 3
"""How many colon-separated prefixes of a context id are indexed, to speed up lists by prefix. For
"a:b:c:d:e" these are "a:", "a:b:" and "a:b:c:"."""

_SEPARATOR: Final = re.compile(r"[._:~@-]")
_UUID_START: Final = re.compile(r"[0-9a-f]{8}-")
_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)(?P<rest>(\.[0-9]+)?([eE][+-]?[0-9]+)?)")
_NUMBER_CHARS_MAX: Final = 400


def index_terms(context_id: str, metadata: bytes, problems: Sequence[str] = ()) -> frozenset[int]:
    """Return the keys under which to index a context, so that lists of contexts can be filtered
    quickly.

    The keys are hashes of id prefixes, metadata fields and `problems` (such as "over_budget").
    """
    terms = [EVERY, *map(prefix_term, indexed_prefixes(context_id)), *map(problem_term, problems)]
    fields = [
        (name, text)
        for name, value in msgspec.json.decode(metadata).items()
        if (text := scalar_text(value)) is not None
    ]
    terms += [WIDE] if len(fields) > FIELDS_MAX else [field_term(*field) for field in fields]
    return frozenset(terms)


def indexed_prefixes(text: str) -> list[str]:
    """Return the prefixes of `text` by which contexts can be looked up in the index, shortest
    first. For example, the id "acme:ann:chat" gives "acme:" and "acme:ann:"."""
    first = _SEPARATOR.search(text)
    if first is None:
        return []
    # No other context shares the start of a UUID, and its entry would cost a page at each flush.
    ends, end = set() if _UUID_START.match(text) else {first.end()}, 0
    for _ in range(COLONS_MAX):
        if not (end := text.find(":", end) + 1):
            break
        ends.add(end)
    return [text[:end] for end in sorted(ends)]


def scalar_text(value: Any) -> str | None:
    """Convert a scalar JSON value to the text by which metadata filters compare it. Equal numbers,
    such as 1 and 1.0, give the same text. Return None for an object or an array."""
    if isinstance(value, str):
        return value
    if isinstance(value, dict | list):
        return None
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return msgspec.json.encode(value).decode()


def number_text(text: str) -> str:
    """Normalize the spelling of a JSON number, such as "1.0" to "1". Other text is returned
    unchanged."""
    found = _NUMBER.fullmatch(text) if len(text) <= _NUMBER_CHARS_MAX else None
    if found is None:
        return text
    if not found["rest"]:
        return str(int(text))
    return scalar_text(float(text)) or text if math.isfinite(float(text)) else text


def field_term(name: str, text: str) -> int:
    """Return the index key for finding the contexts whose metadata field `name` has the value
    `text`."""
    # The length keeps ("ab", "c") apart from ("a", "bc").
    return _term(f"field {len(name)} {name}{text}")


def prefix_term(prefix: str) -> int:
    """Return the index key for finding the contexts whose id begins with `prefix`."""
    return _term(f"prefix {prefix}")


def problem_term(problem: str) -> int:
    """Return the index key for finding the contexts that have this problem, such as
    "over_budget"."""
    return _term(f"problem {problem}")


def _term(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "big", signed=True)
