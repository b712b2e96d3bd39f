"""Computes a context's metadata after a PUT or a patch, as its readers will see it.

Only `AddMembers` lets somebody join a context that exists. A write of metadata may have been read
long before, and must not bring back a member who was removed or erased since.
"""

import re
from typing import Final

import msgspec

from context_node.state.api.errors import TooLarge, Unprocessable
from context_node.state.api.patched_metadata import merged
from context_node.state.api.requests import FORKED_AT_SEQ, FORKED_FROM
from context_node.state.shard.commands import PutConfig, Rules
from context_node.state.shard.context import ContextMeta
from context_node.state.shard.members import (
    MEMBER,
    MEMBERS_LEVEL,
    check_members,
    members_of,
    names_members,
    split_members,
)
from context_node.state.shard.metadata_limits import OF_CONTEXT, OwnFields, check_metadata
from context_windows.messages.parts import encode_json

OWNER_FIELDS: Final = re.compile(
    rf"(?i)(adk_)?user|(user|owner|customer|resource)_?id|{FORKED_FROM}|{FORKED_AT_SEQ}|{MEMBER}.*"
)
"""The fields of metadata by which an erasure finds a context, as clients and imports name them.
They leave only if a request sets them to null."""


def records_members(meta: ContextMeta | None, rules: Rules) -> bool:
    """Whether a write keeps the members apart. `meta` is None for a new context."""
    return rules.compaction_revision >= MEMBERS_LEVEL or bool(meta and meta.members)


def changed_metadata(meta: ContextMeta | None, command: PutConfig) -> bytes:
    """Return the metadata after a PUT. `meta` is None if that creates the context.

    `command.metadata`, if given, replaces the old metadata, except for the `OWNER_FIELDS` that it
    lacks. Then `command.default_metadata` fills in any missing fields. Raises `TooLarge` if these
    additions push the result over the size limit.
    """
    old = b"{}" if meta is None else meta.shown_metadata
    metadata = old if command.metadata is None else command.metadata
    if command.default_metadata is None and command.metadata is None:
        return metadata
    present = msgspec.json.decode(metadata)
    defaults = msgspec.json.decode(command.default_metadata or b"{}")
    before = msgspec.json.decode(old)
    defaults |= {name: value for name, value in before.items() if OWNER_FIELDS.fullmatch(name)}
    if missing := {name: value for name, value in defaults.items() if name not in present}:
        metadata = encode_json(present | missing)
        check_size(metadata, old, command.rules)
    if not records_members(meta, command.rules):
        return metadata
    if meta is None and names_members(metadata):  # An import brings the members along.
        fields, members = split_members(metadata)
        check_members(members)
        return encode_json(fields | members)
    return _without_new_members(metadata, old)


def patched_metadata(meta: ContextMeta, patch: bytes, rules: Rules) -> bytes:
    """Return the metadata after a JSON merge patch. Raises `TooLarge` and `Unprocessable`."""
    old = meta.shown_metadata
    metadata = merge_patch(old, patch)
    check_size(metadata, old, rules)
    if not records_members(meta, rules):
        return metadata
    if names_members(patch):
        joining = {*members_of(msgspec.json.decode(patch))}
        if not joining <= {*members_of(msgspec.json.decode(old))}:
            raise Unprocessable(
                f"The fields {MEMBER}… only show who is a member. Leave them out of the patch, and"
                " add members with PUT /contexts/{id}/members.",
                field="metadata",
            )
    return _without_new_members(metadata, old)


def check_size(metadata: bytes, old: bytes, rules: Rules, own: OwnFields = OF_CONTEXT) -> None:
    """Raise `TooLarge` if a write would take metadata beyond its limit."""
    if len(metadata) <= rules.metadata_bytes_max:
        return
    if rules.compaction_revision < MEMBERS_LEVEL:
        raise TooLarge(
            f"metadata would be {len(metadata)} bytes; at most {rules.metadata_bytes_max} are"
            " allowed.",
            field="metadata",
            bytes=len(metadata),
        )
    fields, before = msgspec.json.decode(metadata), msgspec.json.decode(old)
    check_metadata(fields, "metadata", rules.metadata_bytes_max, own, before)


def _without_new_members(metadata: bytes, old: bytes) -> bytes:
    """Return the metadata with the members of `old`. One whose field it has changed has left."""
    if not (names_members(metadata) or names_members(old)):
        return metadata
    (fields, written), (old_fields, old_members) = split_members(metadata), split_members(old)
    members = {name: was and written.get(name, False) for name, was in old_members.items()}
    new = encode_json(fields | members)
    # Older metadata has its fields in another order, which is no reason for a write.
    return old if new == encode_json(old_fields | old_members) else new


def merge_patch(target: bytes, patch: bytes) -> bytes:
    """Apply a JSON merge patch (RFC 7396) to the JSON object `target`, and return the result as
    compact JSON."""
    return encode_json(merged(msgspec.json.decode(target), msgspec.json.decode(patch)))
