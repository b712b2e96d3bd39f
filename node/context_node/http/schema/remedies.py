"""Adds hints such as "Did you mean …?" to validation errors."""

import re
from difflib import get_close_matches
from functools import cache
from typing import Any

from msgspec import inspect

from context_node import __version__
from context_node.state.api.errors import InvalidRequest
from context_windows.preparation.invalid_values import invalid_value

_SYNONYMS = {
    "budget": ("token_budget", "budget_tokens"),
    "max_tokens": ("token_budget", "budget_tokens"),
    "trigger": ("trigger_ratio",),
    "system": ("instructions",),
    "before": ("before_seq",),
    "after": ("after_seq",),
    "query": ("q",),
}
"""Maps field names that users often send by mistake to the names that the HTTP API expects, for
"Did you mean …?" hints."""

_shape_of = cache(inspect.type_info)


def with_remedy(problem: str, expected: Any, what: str = "field") -> InvalidRequest:
    """Turn a msgspec validation error into an `InvalidRequest` with a helpful hint, such as "Did
    you mean token_budget?".

    `problem` is msgspec's message, and `expected` is the type that was being decoded. `what` is the
    word to use for the invalid input: "field" or "parameter".
    """
    error = invalid_value(problem, what=what)
    path = str(error.details["field"])
    *outer, name = re.sub(r"\[\d+\]", "", path).split(".")
    fields = _fields(_shape_of(expected))
    for step in outer:
        fields = _fields(fields.get(step))
    if problem.startswith("Invalid enum value") and (values := _values(fields.get(name))):
        return InvalidRequest(f"{path} must be one of {', '.join(values)}.", field=path)
    if problem.startswith("Object contains unknown field") and fields:
        remedy = _remedy(name, fields, what)
        # The release tells the user of a newer client that the nodes need an upgrade first.
        text = f"{path} is not a {what} of this request in release {__version__}. {remedy}"
        return InvalidRequest(text, field=path)
    return error


def _remedy(name: str, fields: dict[str, inspect.Type], what: str) -> str:
    if name in ("role", "content", "parts", "id") and "message" in fields:
        return 'Wrap the message: {"message": {"role": "user", "content": "Hello"}}.'
    names = name, *_SYNONYMS.get(name, ())
    if nested := [each for each in names if each in _fields(fields.get("settings"))]:
        return f'Send it as {{"settings": {{"{nested[0]}": …}}}}.'
    meant = [each for each in names if each in fields] or get_close_matches(name, fields, 1, 0.75)
    if meant:
        return f"Did you mean {meant[0]}?"
    if "metadata" in fields:
        return f'Your own fields go into the metadata: {{"metadata": {{"{name}": …}}}}.'
    if "settings" in fields:
        return f'Your own fields go into {{"settings": {{"default_metadata": {{"{name}": …}}}}}}.'
    if what == "parameter" and "prefix" in fields:
        return f"To select contexts by their metadata, use metadata.{name}=VALUE."
    return f"It takes {', '.join(fields)}."


def _fields(shape: inspect.Type | None) -> dict[str, inspect.Type]:
    structs = [each for each in _options(shape) if isinstance(each, inspect.StructType)]
    return {field.encode_name: field.type for each in structs for field in each.fields}


def _values(shape: inspect.Type | None) -> list[str]:
    literals = [each for each in _options(shape) if isinstance(each, inspect.LiteralType)]
    return [str(value) for each in literals for value in each.values]


def _options(shape: inspect.Type | None) -> list[inspect.Type | None]:
    """Unwrap the unions and collections in a msgspec type. For example, `list[A] | B` gives `[A,
    B]`."""
    if isinstance(shape, inspect.Metadata):
        return _options(shape.type)
    if isinstance(shape, inspect.CollectionType):
        return _options(shape.item_type)
    if isinstance(shape, inspect.UnionType):
        return [option for each in shape.types for option in _options(each)]
    return [shape]
