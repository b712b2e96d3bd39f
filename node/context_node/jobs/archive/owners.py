"""Decides from an archive's table `meta` which cluster owns it, and who may take it over.

A cluster that was restored from the backup of a lost one, its *predecessor*, goes on in the same
tables. The predecessor's rows stay as they are, until something of their context is erased. The two
never share a row, because the new owner numbers its shards in Postgres from `first_shard` on.
"""

from collections.abc import Mapping
from typing import Final

from context_node.jobs.archive.errors import ArchiveError
from context_node.jobs.backup.format import Restored

SHARDS_PER_OWNER: Final = 100_000

SILENT_MS: Final = 30_000
"""How long the owner must have been silent before a takeover. Its nodes check in every 10 s."""

SEEN, SHARDS = "seen_ms", "shards"
"""The keys of the time of the owner's last check-in, and of its number of shards."""

COMPARED, COMPLETE = "compared:", "complete_ms:"
"""Followed by a shard, the keys of the server with which it was last compared, and of the time up
to which it is archived."""


def cluster_ids(meta: Mapping[str, str]) -> list[str]:
    """Return the ids of the owner's predecessors, and last its own."""
    return [*meta.get("predecessors", "").split(), meta.get("cluster_id", "")]


def first_shard(meta: Mapping[str, str]) -> int:
    """Return the number that the owner's shard 0 has in Postgres."""
    return SHARDS_PER_OWNER * (len(cluster_ids(meta)) - 1)


def complete_ms(meta: Mapping[str, str]) -> int:
    """Return the time before which the archive has every write of its owner, or 0 if unknown."""
    shards = range(int(meta.get(SHARDS, 0)))
    return min((int(meta.get(f"{COMPLETE}{shard}", 0)) for shard in shards), default=0)


def check_takeover(
    meta: Mapping[str, str], schema: str, origin: Restored | None, written_ms: int, now_ms: int
) -> None:
    """Raise `ArchiveError` unless a cluster may take over this archive of another one.

    Args:
        origin: Where the cluster's backup came from, if it has restored one.
        written_ms: The time of the newest write in the archive.
    """
    text = f"schema {schema} holds the archive of cluster {meta.get('cluster_id')}"
    if origin is None or origin.cluster_id not in cluster_ids(meta):
        raise ArchiveError(
            "foreign",
            f"{text}; set another archive_schema. To get that cluster's chats, restore its backup,"
            " or without one run `contextstore archive restore`"
            " (docs/operating/archive.md#restore)",
        )
    if SEEN not in meta:
        raise ArchiveError(
            "foreign",
            f"{text}, whose release does not record whether it still runs; set another"
            " archive_schema",
        )
    seen_ms = max(int(meta[SEEN]), written_ms)
    # Otherwise a copy for tests would take the archive of a cluster that is down for a moment.
    if seen_ms >= origin.at_ms:
        raise ArchiveError(
            "foreign", f"{text}, which has run since this restore began; set another archive_schema"
        )
    if now_ms - seen_ms < SILENT_MS:
        raise ArchiveError(
            "foreign", f"{text}, and is taken over once that has been silent for half a minute"
        )
