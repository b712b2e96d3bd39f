"""Rebuilds the original of a stored message: the message exactly as the client sent it.

The stored parts contain nearly all of the original. The message's `source` field holds the rest:
the format, the client's style of writing it (see the dialect's `detect_style`), and the difference
between the original and the message that the parts alone would produce.

Invariant: applying the difference never restores content that compaction has removed from a part.
The difference still applies to the other parts.
"""

from collections.abc import Callable, Container, Sequence
from typing import Any
from zlib import crc32

import msgspec

from context_windows.messages.file_stubs import by_digests
from context_windows.messages.shapes import Message

Rebuild = Callable[[Message, str | None], dict[str, Any]]
"""A dialect's `build_message`, which builds an SDK's message from stored parts and a style."""

_encode_sorted = msgspec.json.Encoder(order="sorted").encode


def build_source(
    format: str, style: str | None, original: dict[str, Any], rebuilt: dict[str, Any]
) -> dict[str, Any]:
    """Return the `source` field that `rebuild_original` needs to reproduce `original`. `rebuilt` is
    the message that the stored parts alone produce."""
    source: dict[str, Any] = {"format": format}
    if style is not None:
        source["style"] = style
    if rebuilt != original:
        source.update(_difference(rebuilt, original))
    return source


def rebuild_original(message: Message, rebuild: Rebuild) -> dict[str, Any]:
    """Rebuild the message that the client sent, from its stored parts and its `source`. If
    compaction has changed the parts, the result contains those changes."""
    source = message["source"]
    rebuilt = rebuild(message, source.get("style"))
    has_difference = len(source) != (2 if "style" in source else 1)
    return _apply_difference(rebuilt, source) if has_difference else rebuilt


def added_fields(difference: dict[str, Any], skipped: Container[str]) -> list[tuple[str, Any]]:
    """Return the fields, at any depth, that a message's `source` adds to those that its parts
    produce. Does not search inside objects whose field name is in `skipped`."""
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
    """Return a message's `source` with its `metadata` field replaced, also inside LangChain's
    `data`. If there is no such field, one is added only if `is_added` is true."""
    fields, inside = difference.get("members", {}), difference.get("inside", {})
    if is_added or "metadata" in fields:
        return {**difference, "members": {**fields, "metadata": metadata}}
    if "data" in inside:
        data = with_source_metadata(inside["data"], metadata, False)
        return {**difference, "inside": {**inside, "data": data}}
    return difference


def _difference(rebuilt: dict[str, Any], original: dict[str, Any]) -> dict[str, Any]:
    """Describe how `_apply_difference` can turn `rebuilt` into `original`. Empty keys are left out.

    - `members`: the fields to set.
    - `absent`: the names of the fields to remove.
    - `was`: checksums of the values that are replaced or removed, to detect later compaction.
    - `inside`: the differences of nested objects.
    - `each`: the differences of the objects in lists.
    """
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
    """Return the fields to remove and the fields to set, without the changes that would undo a
    compaction. A value whose checksum differs from the recorded one has been compacted."""
    absent, fields = difference.get("absent", ()), difference.get("members", {})
    checksums = difference["was"]
    edited = [name for name in checksums if checksum(rebuilt.get(name)) != checksums[name]]
    if not edited:
        return absent, fields
    if any(name in absent for name in edited):
        return (), {}  # Any field to set may hold the old value under another name.
    return absent, {name: fields[name] for name in fields if name not in edited}


def _element_difference(rebuilt: dict[str, Any], original: dict[str, Any]) -> list[Any]:
    """Describe one object in a list by its `_key`, a checksum of its field names, and its
    difference from the original."""
    return [_key(rebuilt), checksum(sorted(rebuilt)), _difference(rebuilt, original)]


def _apply_to_list(rebuilt: list[dict[str, Any]], elements: list[Any]) -> list[dict[str, Any]]:
    if len(rebuilt) != len(elements):
        by_key: dict[int, list[Any]] = {}
        for element in reversed(elements):
            by_key.setdefault(element[0], []).append(element)
        elements = [(by_key.get(_key(item)) or [(0, 0, {})]).pop() for item in rebuilt]
    # An object with different field names was replaced, for example a file by a placeholder.
    return [
        _apply_difference(item, inner) if inner and checksum(sorted(item)) == names else item
        for item, (_, names, inner) in zip(rebuilt, elements, strict=True)
    ]


def _key(element: dict[str, Any]) -> int:
    """Return a hash that identifies an object in a list from which others may have been removed.
    Tool calls and results are identified by id or name, because compaction changes the rest."""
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
    """Return a 32-bit checksum of a JSON value. It ignores the order of fields, and identifies a
    stored file by the digest of its content instead of its storage key."""
    return crc32(by_digests(_encode_sorted(value)))
