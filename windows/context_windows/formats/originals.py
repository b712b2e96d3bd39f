"""Rebuilds a message as it came, its original, from the stored message.

The parts tell nearly all of it. `source` holds the rest: the format, the style in which the client
writes it (`detect_style` of the dialect), and how the message differs from what the parts give.

Invariant: a difference never brings back what compaction has taken from the parts, and still holds
for the other parts.
"""

from collections.abc import Callable, Container, Sequence
from typing import Any
from zlib import crc32

import msgspec

from context_windows.messages.file_stubs import by_digests
from context_windows.messages.shapes import Message

Rebuild = Callable[[Message, str | None], dict[str, Any]]

_encode_sorted = msgspec.json.Encoder(order="sorted").encode


def build_source(
    format: str, style: str | None, original: dict[str, Any], rebuilt: dict[str, Any]
) -> dict[str, Any]:
    """What `rebuild_original` needs to give the original, where the parts alone give `made`."""
    source: dict[str, Any] = {"format": format}
    if style is not None:
        source["style"] = style
    if rebuilt != original:
        source.update(_difference(rebuilt, original))
    return source


def rebuild_original(message: Message, rebuild: Rebuild) -> dict[str, Any]:
    """The message as it came, from its parts and its source. If compaction has changed parts, the
    message has these changes."""
    source = message["source"]
    rebuilt = rebuild(message, source.get("style"))
    has_difference = len(source) != (2 if "style" in source else 1)
    return _apply_difference(rebuilt, source) if has_difference else rebuilt


def added_fields(difference: dict[str, Any], skipped: Container[str]) -> list[tuple[str, Any]]:
    """The members of a message, at any depth, that its source has and its parts have not. None
    that are inside `skipped` ones."""
    found: list[tuple[str, Any]] = []
    if "members" in difference:
        replaced = difference.get("was", ())
        found += [each for each in difference["members"].items() if each[0] not in replaced]
    if "inside" in difference:
        for name, inner in difference["inside"].items():
            if name not in skipped:
                found += added_fields(inner, skipped)
    if "each" in difference:
        for elements in difference["each"].values():
            for element in elements:
                found += added_fields(element[-1], skipped)
    return found


def with_source_metadata(
    difference: dict[str, Any], metadata: Any, is_added: bool
) -> dict[str, Any]:
    """A source, or its part for LangChain's `data`, with this metadata in place of the old."""
    fields, inside = difference.get("members", {}), difference.get("inside", {})
    if is_added or "metadata" in fields:
        return {**difference, "members": {**fields, "metadata": metadata}}
    if "data" in inside:
        data = with_source_metadata(inside["data"], metadata, False)
        return {**difference, "inside": {**inside, "data": data}}
    return difference


def _difference(rebuilt: dict[str, Any], original: dict[str, Any]) -> dict[str, Any]:
    """What `_changed` needs to make the one into the other: `fields` to set, `absent` ones to take
    away, checksums of what `was` in their place, and the differences `inside` members that are
    objects and of `each` object in a list."""
    fields: dict[str, Any] = {}
    inside: dict[str, Any] = {}
    each: dict[str, Any] = {}
    for name, value in original.items():
        rebuilt_value = rebuilt.get(name)
        if name in rebuilt and rebuilt_value == value:
            continue
        if isinstance(value, dict) and isinstance(rebuilt_value, dict):
            inside[name] = _difference(rebuilt_value, value)
        elif _are_parallel_lists(value, rebuilt_value):
            each[name] = [
                _element_difference(a, b) for a, b in zip(rebuilt[name], value, strict=True)
            ]
        else:
            fields[name] = value
    absent = [name for name in rebuilt if name not in original]
    was = {name: checksum(rebuilt[name]) for name in (*fields, *absent) if rebuilt.get(name)}
    found = {"members": fields, "absent": absent, "was": was, "inside": inside, "each": each}
    return {name: value for name, value in found.items() if value}


def _apply_difference(rebuilt: dict[str, Any], difference: dict[str, Any]) -> dict[str, Any]:
    if not difference:
        return rebuilt
    absent, fields = difference.get("absent", ()), difference.get("members", {})
    if difference.get("was"):
        absent, fields = _applicable_changes(rebuilt, difference)
    changed = dict(rebuilt)
    for name in absent:
        changed.pop(name, None)
    changed.update(fields)
    if "inside" in difference:
        for name, inner in difference["inside"].items():
            if isinstance(rebuilt.get(name), dict):
                changed[name] = _apply_difference(rebuilt[name], inner)
    if "each" in difference:
        for name, elements in difference["each"].items():
            if _are_objects(rebuilt.get(name)):
                changed[name] = _apply_to_list(rebuilt[name], elements)
    return changed


def _applicable_changes(
    rebuilt: dict[str, Any], difference: dict[str, Any]
) -> tuple[Sequence[str], dict[str, Any]]:
    """The fields to remove and the fields to set, except for changes that would undo compaction."""
    absent, fields = difference.get("absent", ()), difference.get("members", {})
    checksums = difference["was"]
    edited = [name for name in checksums if checksum(rebuilt.get(name)) != checksums[name]]
    if not edited:
        return absent, fields
    if any(name in absent for name in edited):
        return (), {}  # Any field to set may hold the old value under another name.
    return absent, {name: fields[name] for name in fields if name not in edited}


def _element_difference(rebuilt: dict[str, Any], original: dict[str, Any]) -> list[Any]:
    """The key of an element of a list, a checksum of its members' names, and its difference."""
    return [_key(rebuilt), checksum(sorted(rebuilt)), _difference(rebuilt, original)]


def _apply_to_list(rebuilt: list[dict[str, Any]], elements: list[Any]) -> list[dict[str, Any]]:
    if len(rebuilt) != len(elements):
        by_key: dict[int, list[Any]] = {}
        for element in reversed(elements):
            by_key.setdefault(element[0], []).append(element)
        elements = [(by_key.get(_key(item)) or [(0, 0, {})]).pop() for item in rebuilt]
    # An element with other members is of another kind, such as a note in place of a file.
    return [
        _apply_difference(item, inner) if inner and checksum(sorted(item)) == names else item
        for item, (_, names, inner) in zip(rebuilt, elements, strict=True)
    ]


def _key(element: dict[str, Any]) -> int:
    """Finds an element in a list that has lost others. Calls and results are found by their id or
    name, because compaction changes the rest."""
    for holder in (element, *element.values()):
        if isinstance(holder, dict) and (name := holder.get("id") or holder.get("name")):
            return checksum(name)
    return checksum(element)


def _are_parallel_lists(first: Any, second: Any) -> bool:
    """Whether both values are lists of objects, and have the same length."""
    return _are_objects(first) and _are_objects(second) and len(first) == len(second)


def _are_objects(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(item, dict) for item in value)


def checksum(value: Any) -> int:
    """32 bits that depend neither on the order of members nor on the keys of stubs."""
    return crc32(by_digests(_encode_sorted(value)))
