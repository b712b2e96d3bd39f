"""Rebuilds a message as it came, its original, from the stored message.

The parts tell nearly all of it. `source` holds the rest: the format, the style in which the client
writes it (`detect_style` of the dialect), and how the message differs from what the parts give.

Invariant: a difference never brings back what compaction has taken from the parts, and still holds
for the other parts.
"""

from collections.abc import Callable, Container
from typing import Any
from zlib import crc32

import msgspec

from context_windows.messages.file_stubs import by_digests
from context_windows.messages.shapes import Message

Rebuild = Callable[[Message, str | None], dict[str, Any]]

_encode_sorted = msgspec.json.Encoder(order="sorted").encode


def build_source(
    format: str, style: str | None, original: dict[str, Any], made: dict[str, Any]
) -> dict[str, Any]:
    """What `rebuild_original` needs to give the original, where the parts alone give `made`."""
    source: dict[str, Any] = {"format": format}
    if style is not None:
        source["style"] = style
    if made != original:
        source.update(_difference(made, original))
    return source


def rebuild_original(message: Message, rebuild: Rebuild) -> dict[str, Any]:
    """The message as it came, from its parts and its source. If compaction has changed parts, the
    message has these changes."""
    source = message["source"]
    made = rebuild(message, source.get("style"))
    return made if len(source) == 1 + ("style" in source) else _changed(made, source)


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


def _difference(made: dict[str, Any], original: dict[str, Any]) -> dict[str, Any]:
    """What `_changed` needs to make the one into the other: `fields` to set, `absent` ones to take
    away, checksums of what `was` in their place, and the differences `inside` members that are
    objects and of `each` object in a list."""
    fields: dict[str, Any] = {}
    inside: dict[str, Any] = {}
    each: dict[str, Any] = {}
    for name, value in original.items():
        mine = made.get(name)
        if name in made and mine == value:
            continue
        if isinstance(value, dict) and isinstance(mine, dict):
            inside[name] = _difference(mine, value)
        elif _are_objects(value) and _are_objects(mine) and len(made[name]) == len(value):
            each[name] = [_element(a, b) for a, b in zip(made[name], value, strict=True)]
        else:
            fields[name] = value
    absent = [name for name in made if name not in original]
    was = {name: checksum(made[name]) for name in (*fields, *absent) if made.get(name)}
    found = {"members": fields, "absent": absent, "was": was, "inside": inside, "each": each}
    return {name: value for name, value in found.items() if value}


def _changed(made: dict[str, Any], difference: dict[str, Any]) -> dict[str, Any]:
    if not difference:
        return made
    absent, fields = difference.get("absent", ()), difference.get("members", {})
    was = difference.get("was")
    if was and (edited := [name for name in was if checksum(made.get(name)) != was[name]]):
        # A new member may be an absent one under another name.
        is_renamed = any(name in absent for name in edited)
        fields = {} if is_renamed else {n: fields[n] for n in fields if n not in edited}
        absent = () if is_renamed else absent
    changed = dict(made)
    for name in absent:
        changed.pop(name, None)
    changed.update(fields)
    if "inside" in difference:
        for name, inner in difference["inside"].items():
            if isinstance(made.get(name), dict):
                changed[name] = _changed(made[name], inner)
    if "each" in difference:
        for name, elements in difference["each"].items():
            if _are_objects(made.get(name)):
                changed[name] = _changed_list(made[name], elements)
    return changed


def _element(made: dict[str, Any], original: dict[str, Any]) -> list[Any]:
    """The key of an element of a list, a checksum of its members' names, and its difference."""
    return [_key(made), checksum(sorted(made)), _difference(made, original)]


def _changed_list(made: list[dict[str, Any]], elements: list[Any]) -> list[dict[str, Any]]:
    if len(made) != len(elements):
        by_key: dict[int, list[Any]] = {}
        for element in reversed(elements):
            by_key.setdefault(element[0], []).append(element)
        elements = [(by_key.get(_key(one)) or [(0, 0, {})]).pop() for one in made]
    # An element with other members is of another kind, such as a note in place of a file.
    return [
        _changed(one, inner) if inner and checksum(sorted(one)) == names else one
        for one, (_, names, inner) in zip(made, elements, strict=True)
    ]


def _key(element: dict[str, Any]) -> int:
    """Finds an element in a list that has lost others. Calls and results are found by their id or
    name, because compaction changes the rest."""
    for holder in (element, *element.values()):
        if isinstance(holder, dict) and (name := holder.get("id") or holder.get("name")):
            return checksum(name)
    return checksum(element)


def _are_objects(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(one, dict) for one in value)


def checksum(value: Any) -> int:
    """32 bits that depend neither on the order of members nor on the keys of stubs."""
    return crc32(by_digests(_encode_sorted(value)))
