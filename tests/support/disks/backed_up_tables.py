"""The tables of a state database, divided into those that a backup has and the others."""

from typing import Final

from context_node.state.api.patched_metadata import PatchedRow
from context_node.state.shard.accounts import Counts, UsageRow
from context_node.storage.databases.rows import ContextRow, PolicyRow

COPIED_COLUMNS: Final = {
    "contexts": ContextRow._fields,
    "messages": ("row_id", "packed"),
    "message_ids": ("ordinal", "id", "seq", "version", "estimate", "digest"),
    "keys": ("ordinal", "key", "number", "at", "digest", "result"),
    "rewrites": ("ordinal", "version", "record"),
    "patched_metadata": ("ordinal", *PatchedRow._fields),
    "preambles": ("ordinal", "record"),
    "policies": PolicyRow._fields,
    "file_holders": ("ordinal", "digest", "record"),
    "file_chunks": ("digest", "number", "data"),
    "account_usage": (*UsageRow._fields[:-1], *Counts._fields),
}
"""What a backup has of a state database, by table. A test compares this with the schema."""

DERIVED_TABLES: Final = (
    "meta",
    *("audit", "usage"),
    "pending_deletions",
    *("search_words", "search_blocks", "search_state"),
    "totals",
    *("listings", "wide_fields"),
    "file_objects",
    "pending_file_deletions",
)
"""These belong to the cluster, or follow from the contexts. `backup/erasures.py` keeps the events
of `audit` beside the backups."""
