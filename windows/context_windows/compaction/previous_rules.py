"""How release 0.2 made windows, wherever that differs from the present rules.

A cluster follows these rules until its upgrade is finalized. They must never change, not even to
fix a bug. The next release deletes this module, and each branch that uses it.
"""

from context_windows.compaction.revisions import OLDEST_REVISION

CACHE_LIFETIME_MS = 300_000
"""`auto` compacted after a pause of this length, unless its config named another."""


def apply_to(revision: int) -> bool:
    """Whether a window of this revision is made by the rules of 0.2."""
    return revision == OLDEST_REVISION
