"""The closed beginning of a window, which an append does not need.

The first items of a window are *closed* if none of their units can grow or goes on behind them.
An append then needs only their totals. Such items can be *unloaded*: they leave the list that
appends work on, and may leave memory. docs/design/storage.md ("Unloaded prefixes") has the reasons.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec

from context_node.contexts.window.items import Item, window_bytes
from context_node.contexts.window.units import link

ReadItems = Callable[[int, int], list[Item]]
"""Reads the stored items of a window at the positions [start, stop)."""


class Totals(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The sums over whole units; see `Window`."""

    count: int = 0
    tokens: int = 0
    size_bytes: int = 0
    prefix_count: int = 0
    prefix_tokens: int = 0


class UnloadedPrefix(NamedTuple):
    """The unloaded items of a window."""

    totals: Totals = Totals()
    held: Sequence[Item] = ()
    """The last of them, which are still in memory."""
    held_bytes: int = 0
    """`text_bytes` of `held`."""
    read: ReadItems | None = None
    """Reads the others."""

    def items_from(self, position: int) -> list[Item]:
        """The items from this position on."""
        first_held = self.totals.count - len(self.held)
        if position >= first_held:
            return list(self.held[position - first_held :])
        assert self.read is not None
        return [*self.read(position, first_held), *self.held]

    def extended(self, items: Sequence[Item], totals: Totals) -> "UnloadedPrefix":
        """The prefix with further items, which bring it to `totals`."""
        return UnloadedPrefix(
            totals, [*self.held, *items], self.held_bytes + text_bytes(items), self.read
        )

    def released(self, count: int, read: ReadItems) -> "UnloadedPrefix":
        """The prefix without its first `count` items in memory. `read` reads them."""
        if count <= self.totals.count - len(self.held):
            return self
        held = self.items_from(count)
        return UnloadedPrefix(self.totals, held, text_bytes(held), read)


ALL_LOADED = UnloadedPrefix()


def open_end(items: Sequence[Item], sealed_count: int) -> Totals:
    """The totals of the fewest last items before which all are closed. They include those from
    position `sealed_count` on."""
    links = link(items)
    loose = {item for item, _ in links.loose.values()}
    start = sealed_count
    for unit in reversed(links.units):
        may_grow = unit.waiting or any(items[position] in loose for position in unit.positions)
        if may_grow or unit.positions[-1] >= start:
            start = min(start, unit.positions[0])
    prefix = [unit for unit in links.units if unit.in_prefix and unit.positions[0] >= start]
    return Totals(
        len(items) - start,
        sum([item.tokens for item in items[start:]]),
        window_bytes(items[start:]),
        sum([len(unit.positions) for unit in prefix]),
        sum([unit.tokens for unit in prefix]),
    )


def text_bytes(items: Sequence[Item]) -> int:
    """The size of the JSON that items keep in memory."""
    return sum([len(item.body) for item in items]) + original_bytes(items)


def original_bytes(items: Sequence[Item]) -> int:
    """The size of the JSON that edited items keep in addition to their bodies."""
    return sum([len(item.original) for item in items if item.original is not item.body])
