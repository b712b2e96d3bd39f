"""How release 0.4 made windows, wherever that differs from the present rules.

A cluster follows these rules until its upgrade is finalized. They must never change, not even to
fix a bug. The next release deletes them, and each branch that uses them.
"""

from context_windows.compaction.revisions import OLDEST_REVISION


def apply_to(revision: int) -> bool:
    """Whether a window of this revision is made by the rules of 0.4."""
    return revision == OLDEST_REVISION
