"""Rebuilds a stored message exactly as the client sent it.

The store keeps a message as a list of parts, which contain nearly all that the client sent. The
message's `source` field holds the rest: the name of the format, a label for the way it was written
(such as "list" for list content), and a patch for any remaining differences.

Invariant: applying the patch never restores content that compaction has removed from a part. The
patch still applies to the other parts.
"""

from collections.abc import Callable, Container, Sequence
from typing import Any
from zlib import crc32

import msgspec

from context_windows.messages.file_stubs import by_digests
from context_windows.messages.shapes import Message

Rebuild = Callable[[Message, str | None], dict[str, Any]]
"""A function that converts a stored message back into an SDK's message. Its second argument is a
label for the way the client wrote the message, such as "list" for list content."""

_encode_sorted = msgspec.json.Encoder(order="sorted").encode


def build_source(
    format: str, style: str | None, original: dict[str, Any], rebuilt: dict[str, Any]
) -> dict[str, Any]:
    """Return the `source` field to store with a message, so that the client's version, `original`,
    can be reproduced exactly.

    `rebuilt` is the result of converting the stored parts back into `format`. The field records the
    format, the style, and how `original` differs from `rebuilt`.
    """
    source: dict[str, Any] = {"format": format}
    if style is not None:
        source["style"] = style
    if rebuilt != original:
        source.update(_difference(rebuilt, original))
    return source


def rebuild_original(message: Message, rebuild: Rebuild) -> dict[str, Any]:
    """Rebuild a stored message as the client sent it. `rebuild` converts the stored parts into the
    client's format. If compaction has changed the parts, the result contains those changes."""
    source = message["source"]
    rebuilt = rebuild(message, source.get("style"))
    has_difference = len(source) != (2 if "style" in source else 1)
    return _apply_difference(rebuilt, source) if has_difference else rebuilt


def added_fields(difference: dict[str, Any], skipped: Container[str]) -> list[tuple[str, Any]]:
    """Return the names and values of the fields that the client sent, but that the message's stored
    parts do not contain.

    `difference` is the message's `source` field, which records such fields. Nested objects are
    searched too, except those whose field name is in `skipped`.
    """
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
    """Replace the `metadata` that a message has when it is returned in its client's format.

    `difference` is the message's `source` field, which records the client's extra fields; the
    result is the updated `source`. A message without `metadata` gets it only if `is_added` is true.
    """
    # LangChain nests a message's fields in `data`, so the metadata may be there.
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
    """Return the names to remove from `rebuilt` and the fields to set in it, to restore the message
    that the client sent. Changes that would bring back compacted content are left out."""
    # A value whose checksum differs from the recorded one has been compacted.
    absent, fields = difference.get("absent", ()), difference.get("members", {})
    checksums = difference["was"]
    edited = [name for name in checksums if checksum(rebuilt.get(name)) != checksums[name]]
    if not edited:
        return absent, fields
    if any(name in absent for name in edited):
        return (), {}  # Any field to set may hold the old value under another name.
    return absent, {name: fields[name] for name in fields if name not in edited}


def _element_difference(rebuilt: dict[str, Any], original: dict[str, Any]) -> list[Any]:
    """Record how one object of a list differs from the client's version, as
    `[key, names, difference]`. `key` and `names` are checksums by which the object is recognized
    later."""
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
