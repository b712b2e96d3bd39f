"""Winds the named policies back to a target time."""

from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from context_node.state.shard.commands import PolicyRecord
from context_node.state.shard.retention import FOREVER


class RewoundPolicies(NamedTuple):
    records: list[PolicyRecord]
    inexact: list[str]
    """The names of those whose settings at the target time are not known."""


def rewind_policies(
    archived: Iterable[PolicyRecord], backed_up: Iterable[PolicyRecord], target_ms: int
) -> RewoundPolicies:
    """Return the archive's policies as of the target time, except those that the backup has so.

    A policy that was changed later, and that the backup lacks, keeps its latest settings, because
    its contexts cannot do without it. If its retention may be a later one, it purges nothing.
    """
    older, result = {record.name: record for record in backed_up}, RewoundPolicies([], [])
    for record in archived:
        if record.updated_at_ms <= target_ms:
            result.records.append(record)
        elif record.name in older:
            if record.generation > older[record.name].generation + 1:
                result.inexact.append(record.name)
        elif record.created_at_ms <= target_ms:
            result.records.append(_as_it_was_used(record, target_ms))
            # Its creation and its deletion are the only changes that leave its settings known.
            if not record.deleted or record.generation > 2:
                result.inexact.append(record.name)
    return result


def _as_it_was_used(record: PolicyRecord, target_ms: int) -> PolicyRecord:
    is_default = record.default or record.default_until_ms > target_ms
    if record.retention and record.retention_since_ms > target_ms:
        record = replace(record, retention=FOREVER)
    return replace(record, deleted=False, is_withdrawn=False, default=is_default)
