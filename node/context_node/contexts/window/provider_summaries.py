"""What a provider's own compaction does to a window.

Claude's `compaction` block and OpenAI's `compaction` item stand for all that came before them, and
the provider ignores that. So it costs nothing any more, and the newest block is in the floor. The
earlier messages stay until the next eviction: a request goes back as it came.
"""

from collections.abc import Sequence

from context_node.contexts.window.items import LIVE, SUMMARY, Item, edited, recounted_summary
from context_node.contexts.window.units import find_provider_summary, link


def discounted(items: Sequence[Item]) -> list[Item] | None:
    """The items, with no cost for what stands before a provider's summary. The pinned prefix keeps
    its cost, and so does a unit that goes on behind the summary. None if no cost changes."""
    found = find_provider_summary(items)
    if found is None:
        return None
    end, part = found
    new = list(items)
    for unit in link(items).units:
        if not unit.in_prefix and not unit.waiting and unit.positions[-1] < end:
            for position in unit.positions:
                new[position] = _without_cost(items[position], len(items[position].parts))
    new[end] = _without_cost(items[end], part)
    return None if new == list(items) else new


def _without_cost(item: Item, parts: int) -> Item:
    """The item with no cost for its first parts."""
    if not any(part.tokens for part in item.parts[:parts]):
        return item
    counts = (*[0] * parts, *[part.tokens for part in item.parts[parts:]])
    if item.kind == LIVE:
        return edited(item, counts=counts)
    return recounted_summary(item, counts) if item.kind == SUMMARY else item
