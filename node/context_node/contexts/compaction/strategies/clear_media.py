"""`clear_media`, revision 1: replaces old images, files, sound and video by a short note.

The text around them stays. So do the newest media, errors, results of tools that the provider ran,
pinned units and the floor.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from context_node.contexts.compaction.stripping import find_media, stripped
from context_node.contexts.window.items import Item, cost
from context_node.contexts.window.units import Analysis


@dataclass(frozen=True, slots=True)
class ClearMedia:
    """`keep_last` counts parts with media, newest first."""

    keep_last: int

    def __call__(self, items: Sequence[Item], analysis: Analysis, tokens: int) -> list[Item] | None:
        """The items without their old media, or None if that would gain nothing."""
        found = find_media(items)
        old = [
            (position, part)
            for position, part in found[: max(0, len(found) - self.keep_last)]
            if not analysis.unit_of[position].floor and _gains(items[position], part)
        ]
        return stripped(items, analysis, old) if old else None


def _gains(item: Item, part: int) -> bool:
    bare = cost(item.parts[part], False, part in item.shortened, is_stripped=True)
    return bare < item.part_tokens(part)
