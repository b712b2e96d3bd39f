"""The terms under which the index of lists has a context, and those that a list looks up.

A term is a 64-bit hash, so the index has no values of metadata. A context has a term for each
scalar top-level field of its metadata, some prefixes of its id, and each problem. They are few,
because a flush moves all entries of a context that has a new message.
"""

import math
import re
from collections.abc import Sequence
from hashlib import blake2b
from typing import Any, Final

import msgspec

EVERY: Final = 0
"""The term of all contexts."""

WIDE: Final = 1
"""The term of contexts with more than `FIELDS_MAX` scalar fields, in place of those of their
metadata. A list by metadata reads these contexts."""

FIELDS_MAX: Final = 32

COLONS_MAX: Final = 3
"""A prefix is indexed if it ends with one of this many first colons, or with the first
separator."""

_SEPARATOR: Final = re.compile(r"[._:~@-]")
_UUID_START: Final = re.compile(r"[0-9a-f]{8}-")
_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)(?P<rest>(\.[0-9]+)?([eE][+-]?[0-9]+)?)")
_NUMBER_CHARS_MAX: Final = 400


def index_terms(context_id: str, metadata: bytes, problems: Sequence[str] = ()) -> frozenset[int]:
    """All terms of a context. `metadata` is a JSON object."""
    terms = [EVERY, *map(prefix_term, indexed_prefixes(context_id)), *map(problem_term, problems)]
    fields = [
        (name, text)
        for name, value in msgspec.json.decode(metadata).items()
        if (text := scalar_text(value)) is not None
    ]
    terms += [WIDE] if len(fields) > FIELDS_MAX else [field_term(*field) for field in fields]
    return frozenset(terms)


def indexed_prefixes(text: str) -> list[str]:
    """The indexed prefixes of all ids that begin with `text`, the shortest first."""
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
    """The text of a JSON value, the same for equal numbers (1 and 1.0). None for an object or an
    array."""
    if isinstance(value, str):
        return value
    if isinstance(value, dict | list):
        return None
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return msgspec.json.encode(value).decode()


def number_text(text: str) -> str:
    """The `scalar_text` of the JSON number `text`; `text` itself if it is no number."""
    found = _NUMBER.fullmatch(text) if len(text) <= _NUMBER_CHARS_MAX else None
    if found is None:
        return text
    if not found["rest"]:
        return str(int(text))
    return scalar_text(float(text)) or text if math.isfinite(float(text)) else text


def field_term(name: str, text: str) -> int:
    """The term of contexts whose field `name` has this `scalar_text`."""
    return _term(f"field {len(name)} {name}{text}")


def prefix_term(prefix: str) -> int:
    """The term of contexts with this one among their `indexed_prefixes`."""
    return _term(f"prefix {prefix}")


def problem_term(problem: str) -> int:
    """The term of contexts that need attention for this reason."""
    return _term(f"problem {problem}")


def _term(text: str) -> int:
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "big", signed=True)
