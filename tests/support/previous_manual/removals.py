"""Finds the names that a manual shows and that a later release lacks.

A name counts as shown if the manual's code has its word, and the words of the names above it.
That also finds the names in fragments and tables, whose types no checker could know.
"""

import re
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from support.previous_manual.blocks import Manual
from support.previous_manual.names import KINDS, metric_words
from support.previous_manual.python_names import Schema

EXPORT_DEPTH = 2
"""A program gets objects of exported types without naming those, so their members always count."""


def removals(manual: Manual, old: dict[str, Schema], new: dict[str, Schema]) -> dict[str, str]:
    """Each name that has gone or is now required, with some places that show its word."""
    found: dict[str, str] = {}
    for kind, pattern in KINDS.items():
        places = _places_of_words(manual, pattern)
        if kind == "command":  # The reference of the command line is built from `--help`.
            places = _words_of_help(old[kind]) | places
        if kind == "word":  # It is the last kind, and repeats what others have found.
            for name in found:
                places.pop(_word(name.rpartition(" ")[2]), None)
        for path, word in _changes(old[kind], new[kind], set(places)):
            found[" ".join((kind, *path))] = "see " + ", ".join(places[word][:4])
    return found


class Members(NamedTuple):
    """The union of some schemas."""

    properties: dict[str, list[Schema]]
    values: list[str]
    required: set[str]
    identity: frozenset[int]


def _changes(old: Schema, new: Schema, shown: set[str]) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield each path with its last word. A type with several uses is reported at the shortest."""
    pending = deque([(tuple[str, ...](), "", [old], [new])])
    seen = set()
    while pending:
        path, parent, old_schemas, new_schemas = pending.popleft()
        before, after = _members(old_schemas, old), _members(new_schemas, new)
        pair, is_input = (before.identity, after.identity), "(result)" not in path
        if (pair, is_input) in seen:
            continue
        seen.add((pair, is_input))
        if (pair, not is_input) not in seen:
            for name in _missing(before, after):
                if (word := _word(name) or parent) in shown:
                    yield (*path, name), word
        if is_input and parent in shown:
            for name in sorted(after.required - before.required):
                yield (*path, name, "(now required)"), parent
        for name, schemas in before.properties.items():
            word = _word(name) or parent
            if name in after.properties and (word in shown or len(path) < EXPORT_DEPTH):
                pending.append(((*path, name), word, schemas, after.properties[name]))


def _missing(before: Members, after: Members) -> list[str]:
    names = [name for name in before.properties if name not in after.properties]
    if after.values:  # Without a list of values, every value is allowed.
        names += [value for value in before.values if value not in after.values]
    return names


def _members(schemas: list[Schema], document: Schema) -> Members:
    parts = _parts(schemas, document)
    objects = [part for part in parts if part.get("properties")]
    enums = [part for part in parts if part.get("enum")]
    properties: dict[str, list[Schema]] = {}
    for part in objects:
        for name, schema in part["properties"].items():
            properties.setdefault(name, []).append(schema)
    values = [value for part in enums for value in part["enum"] if isinstance(value, str)]
    # Each overload of a function, or form of a body, has a list. One that lacks a name is enough.
    lists = [set(part["required"]) for part in objects if "required" in part]
    required = set.intersection(*lists) if lists else set()
    return Members(properties, values, required, frozenset(map(id, objects + enums)))


def _parts(schemas: list[Schema], document: Schema) -> list[Schema]:
    """The schemas, with all their alternatives and the schemas of their items."""
    parts: dict[int, Schema] = {}
    pending = deque[Schema | bool](schemas)
    while pending:
        schema = pending.popleft()
        if isinstance(schema, bool) or id(schema) in parts:
            continue
        parts[id(schema)] = schema
        pending += [each for key in ("anyOf", "allOf", "oneOf") for each in schema.get(key, ())]
        pending += [schema[key] for key in ("items", "additionalProperties") if key in schema]
        if reference := schema.get("$ref"):
            target = document
            for key in reference.split("/")[1:]:
                target = target[key]
            pending.append(target)
    return list(parts.values())


def _word(name: str) -> str:
    """The word by which a manual shows a name, such as `turns` for `POST /v1/contexts/{}/turns`.
    A step such as `(result)` has none."""
    words: list[str] = re.findall(r"\w[\w-]*\(?", name)
    return words[-1] if words and not name.startswith("(") else ""


def _places_of_words(manual: Manual, pattern: str) -> dict[str, list[str]]:
    texts = {block.place: block.code for block in manual.blocks if block.matches(pattern)}
    places: dict[str, list[str]] = {}
    for place, text in (texts | manual.inline_code).items():
        for word in _words(text):
            places.setdefault(word, []).append(place)
    return places


def _words(text: str) -> set[str]:
    words = {
        word for pattern in (r"\w+", r"\w[\w-]*", r"\w+\(") for word in re.findall(pattern, text)
    }
    return words | metric_words(text)


def _words_of_help(command: Schema) -> dict[str, list[str]]:
    words: dict[str, list[str]] = {}
    for name, inner in command.get("properties", {}).items():
        words |= {_word(name): ["its help"]} | _words_of_help(inner)
    return words
