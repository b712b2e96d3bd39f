"""The window of a context: an ordered list of items, their cost, and the calls without a result.

`units` defines what belongs together; this module keeps the totals when an item joins at the end.
The cost of joining does not depend on the length of the history. Invariants:

- Every result stands after its call.
- `tokens` and `prefix_tokens` are the sums over the items.
- Everything except the stable mark follows from the items, so a window that is read back equals the
  stored one (W5).
- Between rewrites the list only grows at its end (W4).
- A window with an unloaded prefix behaves as the whole one. `items` loads it.

The first items of a window are *closed* if none of their units can grow or goes on behind them.
An append then needs only their totals. Such items can be *unloaded*: they leave the list that
appends work on, and may leave memory. docs/design/storage.md ("Unloaded prefixes") has the reasons.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import NamedTuple

import msgspec

from context_windows.messages.parts import CALL, CALL_AND_RESULT, PROVIDER_SUMMARY, RESULT
from context_windows.messages.rewrites import Rewrite
from context_windows.window.extents import Extent
from context_windows.window.items import (
    SYSTEM_ROLES,
    Item,
    MessageItem,
    as_message,
    edited,
    window_bytes,
)
from context_windows.window.synthetic_items import MarkerItem, marker_item
from context_windows.window.units import (
    OpenCall,
    OpenCalls,
    PlacedResult,
    UnitTotals,
    link,
    opens_call,
    take_call,
    take_waiting,
    waiting_calls,
)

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

    @property
    def unread_count(self) -> int:
        """The number of first items that are not in memory."""
        return self.totals.count - len(self.held)

    def items_from(self, position: int) -> list[Item]:
        """The items from this position on."""
        first_held = self.unread_count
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
        if count <= self.unread_count:
            return self
        held = self.items_from(count)
        return UnloadedPrefix(self.totals, held, text_bytes(held), read)

    def with_first(self, items: Sequence[Item]) -> "UnloadedPrefix":
        """The prefix with all its items in memory. `items` begin with those that it lacks."""
        first = items[: self.unread_count]
        size = self.held_bytes + text_bytes(first)
        return UnloadedPrefix(self.totals, [*first, *self.held], size, self.read)


ALL_LOADED = UnloadedPrefix()


def open_end(items: Sequence[Item], sealed_count: int) -> Totals:
    """The totals of the shortest end of `items` that leaves only closed items before it. This end
    includes all items from position `sealed_count` on."""
    links = link(items)
    pending_reasoning = {item for item, _ in links.pending_reasoning.values()}
    start = sealed_count
    for unit in reversed(links.units):
        may_grow = unit.waiting or any(
            items[position] in pending_reasoning for position in unit.positions
        )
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
    return sum(
        [
            len(item.original)
            for item in items
            if type(item) is MessageItem and item.original is not item.body
        ]
    )


@dataclass(slots=True)
class Window:
    """Items in order, with their totals."""

    recent: list[Item] = field(default_factory=list)
    """The items behind those of `unloaded`."""
    unloaded: UnloadedPrefix = ALL_LOADED
    tokens: int = 0
    prefix_tokens: int = 0
    """The tokens of the pinned prefix (W3). Correct after `settle`, as is `prefix_count`."""
    prefix_count: int = 0
    open_calls: OpenCalls = field(default_factory=dict)
    """The open calls in `recent`. An unloaded call without a result always has a marker."""
    waiting: int = 0
    """The number of open calls without a marker."""
    calls: int = 0
    """The number that the next call gets."""
    pending_reasoning: dict[str, tuple[Item, UnitTotals]] = field(default_factory=dict)
    """By role, the reasoning that still waits for its message."""
    reasoning_roles: set[str] = field(default_factory=set)
    """The roles of present and former messages of reasoning alone."""
    is_stale: bool = False
    is_discount_due: bool = False
    """Whether items before a provider's summary may still have a cost. `compact` ends that."""
    stable_seq: int = 0
    """The newest seq at the last rewrite, or at the first append if there was no rewrite."""
    stable_count: int = 0
    """The number of items at that time."""
    rewritten_version: int = 0
    """The context's version after the last rewrite; 0 if there was none."""
    rewrites: tuple[Rewrite, ...] = ()
    """Where rewrites have changed what a model gets."""
    forced: bool = False
    """Whether only W1 required the last rewrite."""
    size_bytes: int = 0
    """The size of all bodies."""
    stable_digest: bytes = b""
    """Cached by `prefix_hash` until the next rewrite."""
    extents: list[Extent] | None = None
    """The extents of the items after the context's last command; None if they are not known."""
    closed_count: int = 0
    """The number of first items that are known to be closed. It includes the unloaded ones."""
    stored_count: int = 0
    """The number of first items that can be read from the database."""
    has_evictable: bool = False
    """Whether the closed items are known to have a unit outside the floor of a plain strategy."""
    original_bytes: int = 0
    """An estimate of `original_bytes(recent)`."""

    @property
    def items(self) -> list[Item]:
        """All items. This loads the prefix, so a thread must not use it while a prefix may be
        unloaded."""
        self._load_prefix()
        return self.recent

    @property
    def count(self) -> int:
        """The number of items."""
        return self.unloaded.totals.count + len(self.recent)

    def items_from(self, position: int) -> list[Item]:
        """The items from this position on, as a new list. Reads only the unloaded items among them,
        and does not keep these in memory."""
        unloaded = self.unloaded.totals.count
        if position >= unloaded:
            return self.recent[position - unloaded :]
        return self.unloaded.items_from(position) + self.recent

    def newest_first(self) -> Iterator[Item]:
        """The items from the last to the first. Reads about as many as the caller takes."""
        stop, step = self.count, 8
        while stop:
            start = max(0, stop - step)
            yield from reversed(self.items_from(start)[: stop - start])
            stop, step = start, 2 * step

    def copy(self) -> "Window":
        """The whole window as it is now, for a reader that awaits or uses a thread."""
        items = self.items[:]
        return replace(self, recent=items, extents=None)

    # --- joining ------------------------------------------------------------------------------

    def join(self, item: Item) -> tuple[int, ...]:
        """Add an item at the end, unless it has nothing for a model.

        A late result in the item takes the place of its marker instead, and a late answer goes
        before the question in its `precedes`. Returns the seqs of the calls that got a late result,
        and the seq of a late answer. If any are returned, the window changed before its end.
        """
        precedes = item.precedes if type(item) is MessageItem else 0
        if precedes and (position := self.question_position(precedes)) is not None:
            later = self.recent[position:]
            self.replace_items(self.recent[:position])
            seqs = self.join(item)
            for each in later:
                self.join(each)
            return (*seqs, item.seq)
        if not item.is_plain:
            return self._join_marker(item) if type(item) is MarkerItem else self._join_linked(item)
        self.join_plain(item)
        return ()

    def question_position(self, seq: int) -> int | None:
        """The position of the first question from message `seq` on. Loads the prefix."""
        found = (at for at, item in enumerate(self.items) if item.seq >= seq and item.is_question())
        return next(found, None)

    def join_plain(self, item: Item) -> None:
        """Add an item at the end that only preceding reasoning can link to."""
        # Most items begin with something for a model. The check saves them the call.
        has_skipped = type(item) is MessageItem and item.skipped
        if (has_skipped or not item.parts or item.parts[0].blank) and item.is_blank():
            return
        if self.waiting and item.role not in SYSTEM_ROLES:
            self.end_waiting()
        if self.pending_reasoning and item.role in self.pending_reasoning:
            self._push_linked(item, [self.pending_reasoning.pop(item.role)[1]])
            return
        self.recent.append(item)
        self.tokens += item.tokens
        self.size_bytes += len(item.body) + item.file_weight
        if item.in_prefix_itself:
            self.prefix_tokens += item.tokens
            self.prefix_count += 1

    def _push_linked(self, item: Item, linked_totals: Iterable[UnitTotals]) -> UnitTotals:
        """Add an item at the end and merge the units of `linked_totals` with it."""
        self.recent.append(item)
        self.tokens += item.tokens
        self.size_bytes += len(item.body) + item.file_weight
        totals = UnitTotals(item.tokens, 1, item.in_prefix_itself)
        if totals.in_prefix:
            self._add_to_prefix(totals)
        for each in linked_totals:
            totals = self._bind(each.root(), totals)
        return totals

    def _bind(self, left: UnitTotals, right: UnitTotals) -> UnitTotals:
        if left is right:
            return left
        if left.in_prefix != right.in_prefix:
            self._add_to_prefix(right if left.in_prefix else left)
        left.tokens += right.tokens
        left.count += right.count
        left.in_prefix = left.in_prefix or right.in_prefix
        right.into = left
        return left

    def _add_to_prefix(self, unit_totals: UnitTotals) -> None:
        self.prefix_tokens += unit_totals.tokens
        self.prefix_count += unit_totals.count

    def _join_marker(self, item: MarkerItem) -> tuple[int, ...]:
        """Join a marker of a stored window to its waiting call. Drop it if there is none."""
        call = take_waiting(item.call_id, self.open_calls)
        if call is not None:
            call.marker = item
            self.waiting -= 1
            self._push_linked(item, [call.unit_totals])
        return ()

    def _join_linked(self, item: Item) -> tuple[int, ...]:
        """Join an item with calls, results or reasoning, part by part.

        A result pairs with the latest earlier call with its id that has no result. It stays in the
        item if the call still waits, and takes the marker's place if the call has one. If all calls
        with its id have results, it replaces the last of these. A result without a call is dropped.
        """
        if item.is_blank():
            return ()
        removed_parts: list[int] = []
        seqs: list[int] = []
        if self.unloaded.totals.count and self._may_repeat(item):
            self._load_prefix()  # the call may be unloaded
        if type(item) is MessageItem and self._may_repeat(item):
            removed_parts, seqs = self._replace_results(item)
        late: list[tuple[int, OpenCall]] = []
        opened: list[OpenCall] = []
        linked_totals: list[UnitTotals] = []
        item_totals = UnitTotals(0, 0, False)
        for part, info in item.active_parts():
            if part in removed_parts:
                continue
            if info.kind == PROVIDER_SUMMARY:
                self.is_discount_due = True
            call = take_call(info, self.open_calls, item)
            if call is None and info.kind == RESULT:
                if type(item) is MessageItem:
                    # It joins the unit of a call that is no longer open.
                    self.is_stale = True
                    self._note_change()
                else:
                    removed_parts.append(part)
            elif call is not None and call.marker is not None:
                late.append((part, call))
                removed_parts.append(part)
            elif call is not None:
                linked_totals.append(call.unit_totals)
                self.waiting -= 1
            if opens_call(info):
                opened.append(OpenCall(item, info.call_id, part, self.calls, item_totals))
                self.open_calls.setdefault(info.call_id, []).append(opened[-1])
                self.calls += 1
                self.waiting += 1
        rest = _without(item, removed_parts)
        if rest is not None:
            self._push_rest(rest, item_totals, opened, linked_totals)
        if late:
            self._place_late_results(as_message(item), late)
        return (*seqs, *[call.item.seq for _, call in late])

    def _may_repeat(self, item: Item) -> bool:
        """Whether a result in the item may have no open call. False positives are possible."""
        free: dict[str, int] = {}
        for _, part in item.active_parts():
            kind = part.kind
            if kind not in (CALL, RESULT, CALL_AND_RESULT):
                continue
            count = free.get(part.call_id)
            if count is None:
                count = len(self.open_calls.get(part.call_id, ()))
            if kind == RESULT and not count:
                return True
            if opens_call(part):
                free[part.call_id] = count + 1 if kind == CALL else max(count, 1)
            else:
                free[part.call_id] = max(count - 1, 0)
        return False

    def _replace_results(self, item: MessageItem) -> tuple[list[int], list[int]]:
        """Put further results of `item` in the places of earlier ones.

        Returns the positions of the parts that leave the item, which include results without a
        call, and the seqs of the calls whose results changed.
        """
        related = self._related_positions(item)
        related_items = [self.recent[position] for position in related]
        removed_parts, placed = _find_replacements(related_items, item)
        if not placed:
            return removed_parts, []
        changes: dict[int, dict[int, Item]] = {}
        for part, earlier in placed.items():
            changes.setdefault(related[earlier.position], {})[earlier.part] = _only(item, {part})
        seqs = [self.recent[related[earlier.caller]].seq for earlier in placed.values()]
        self.recent = [
            each
            for position, old in enumerate(self.recent)
            for each in (
                _split(as_message(old), changes[position]) if position in changes else (old,)
            )
        ]
        self.is_stale = True
        self._note_change()
        return [*removed_parts, *placed], seqs

    def _related_positions(self, item: MessageItem) -> list[int]:
        """Return the positions in `recent` of the items that share a call id with `item`."""
        # A batch may have a thousand results without a call. To link the whole window for each
        # would stop the shard for seconds, so only items with the same ids take part.
        ids = {info.call_id for _, info in item.active_parts() if info.call_id}
        return [
            position
            for position, each in enumerate(self.recent)
            if not each.is_plain and any(info.call_id in ids for info in each.parts)
        ]

    def _push_rest(
        self,
        rest: Item,
        item_totals: UnitTotals,
        opened: list[OpenCall],
        linked_totals: list[UnitTotals],
    ) -> None:
        for call in opened:
            call.item = rest
        if self.waiting and _ends_waiting(rest):
            self.end_waiting()
        if rest.role in self.pending_reasoning:
            linked_totals.append(self.pending_reasoning.pop(rest.role)[1])
        unit_totals = self._push_linked(rest, [item_totals, *linked_totals])
        if rest.is_reasoning_alone():
            self.pending_reasoning[rest.role] = (rest, unit_totals)
            self.reasoning_roles.add(rest.role)

    def end_waiting(self) -> None:
        """Make all waiting calls stop waiting: each gets a marker at the end of the window, in the
        order of the calls."""
        waiting = sorted(waiting_calls(self.open_calls), key=lambda call: call.number)
        by_id: dict[str, list[OpenCall]] = {}
        for call in waiting:
            by_id.setdefault(call.call_id, []).append(call)
        for call in waiting:
            # Calls with the same id pair latest first, so that reading the window from its start
            # finds the same pairs.
            owner = by_id[call.call_id].pop()
            owner.marker = marker_item(owner.item.seq, owner.call_id)
            self._push_linked(owner.marker, [owner.unit_totals])
        self.waiting = 0

    def _place_late_results(self, item: MessageItem, late: list[tuple[int, OpenCall]]) -> None:
        """Replace the markers of calls by their late results."""
        for part, call in late:
            marker = call.marker
            assert marker is not None
            result = _only(item, {part})
            self.recent[self.recent.index(marker)] = result
            self.size_bytes += window_bytes([result]) - len(marker.body)
            more = result.tokens - marker.tokens
            self.tokens += more
            unit_totals = call.unit_totals.root()
            unit_totals.tokens += more
            if unit_totals.in_prefix:
                self.prefix_tokens += more
            elif result.in_prefix_itself:
                unit_totals.in_prefix = True
                self._add_to_prefix(unit_totals)
        self._note_change()
        # In its new place the result may complete the unit of earlier reasoning.
        self.is_stale = self.is_stale or item.role in self.reasoning_roles

    # --- rewriting ----------------------------------------------------------------------------

    def settle(self) -> None:
        """Correct the totals if joining left them stale. Cheap if it did not."""
        if self.is_stale:
            self.retotal()

    def retotal(self) -> None:
        """Compute the totals and open calls again, after `recent` changed in the middle."""
        items, unloaded = self.recent, self.unloaded.totals
        self.tokens = unloaded.tokens + sum([item.tokens for item in items])
        self.size_bytes = unloaded.size_bytes + window_bytes(items)
        self.original_bytes = original_bytes(items)
        self.prefix_tokens, self.prefix_count = unloaded.prefix_tokens, unloaded.prefix_count
        self.is_stale = False
        if not [item for item in items if not item.is_plain]:
            # Without links each item is a unit. This is ten times faster than to look for them.
            counts = [item.tokens for item in items if item.in_prefix_itself]
            self.prefix_tokens += sum(counts)
            self.prefix_count += len(counts)
            self.open_calls, self.pending_reasoning, self.reasoning_roles = {}, {}, set()
            self.waiting = self.calls = 0
            return
        links = link(items)
        prefix = [unit for unit in links.units if unit.in_prefix]
        self.prefix_tokens += sum(unit.tokens for unit in prefix)
        self.prefix_count += sum(len(unit.positions) for unit in prefix)
        self.open_calls = links.open_calls
        self.waiting = len(waiting_calls(links.open_calls))
        self.calls = links.calls
        self.pending_reasoning = links.pending_reasoning
        self.reasoning_roles = {item.role for item in items if item.is_reasoning_alone()}

    def replace_items(self, items: Iterable[Item]) -> None:
        """Replace all items, as a rewrite does."""
        self.recent, self.unloaded = list(items), ALL_LOADED
        self._note_change()
        self.retotal()

    def insert_recent(self, items: list[Item]) -> None:
        """Replace all items by a list that differs only among those of the present append."""
        self.recent, self.unloaded = items, ALL_LOADED
        self.retotal()

    def drop(self, gone: Set[int], tokens: int) -> None:
        """Remove whole units that are neither pinned prefix nor waiting. `gone` has the positions
        of their items, `tokens` their cost."""
        items = self.items
        if self.open_calls or self.pending_reasoning:
            dropped_ids = {id(items[position]) for position in gone}
            self.pending_reasoning = {
                role: each
                for role, each in self.pending_reasoning.items()
                if id(each[0]) not in dropped_ids
            }
            kept = {
                call_id: [call for call in calls if id(call.item) not in dropped_ids]
                for call_id, calls in self.open_calls.items()
            }
            self.open_calls = {call_id: calls for call_id, calls in kept.items() if calls}
        self.size_bytes -= window_bytes([items[position] for position in gone])
        self.recent = [item for position, item in enumerate(items) if position not in gone]
        self.tokens -= tokens
        self._note_change()

    def _note_change(self) -> None:
        """`recent` has changed before its end: forget what was known about its beginning."""
        self.closed_count, self.stored_count = self.unloaded.totals.count, 0
        self.has_evictable = False

    # --- the stable prefix --------------------------------------------------------------------

    def mark_stable(self, seq: int, open_seq: int = 0) -> None:
        """Mark the present items as the prefix that stays until the next rewrite. `seq` is the
        newest seq of the history. The prefix ends before message `open_seq`, if that is not 0."""
        self.stable_seq = seq
        self.stable_count = self.count_before(open_seq) if open_seq else self.count
        self.stable_digest = b""

    def prefix_hash(self) -> bytes:
        """SHA-256 over the bodies of the items of the stable prefix, each followed by a newline."""
        if not self.stable_digest:
            digest = sha256()
            for item in self.items[: self.stable_count]:
                digest.update(item.body)
                digest.update(b"\n")
            self.stable_digest = digest.digest()
        return self.stable_digest

    def count_before(self, seq: int) -> int:
        """The number of items before message `seq`, which is open or was until now. Markers
        directly before the message do not count, because its arrival added them."""
        items = enumerate(self.items_from(self.closed_count), self.closed_count)
        count = next((position for position, item in items if item.is_message(seq)), None)
        return self.count if count is None else self._before_markers(count)

    def sealed_count(self, open_seq: int) -> int:
        """The number of first items that only a rewrite changes: those before the open message
        `open_seq` (0 for none), without markers at their end."""
        return self._before_markers(self.count_before(open_seq) if open_seq else self.count)

    def _before_markers(self, count: int) -> int:
        unloaded = self.unloaded.totals.count
        while count > unloaded and type(self.recent[count - unloaded - 1]) is MarkerItem:
            count -= 1
        return count

    # --- unloading ----------------------------------------------------------------------------

    def closed_totals(self, open_seq: int) -> Totals:
        """The totals of the longest beginning whose items are all closed and sealed. The result
        depends only on the items. Only items that were not closed at the last call are examined."""
        end, sealed = Totals(), self.sealed_count(open_seq)
        if self.waiting or self.pending_reasoning or sealed < self.count:
            end = open_end(self.items_from(self.closed_count), sealed - self.closed_count)
        self.closed_count = self.count - end.count
        return Totals(
            self.closed_count,
            self.tokens - end.tokens,
            self.size_bytes - end.size_bytes,
            self.prefix_count - end.prefix_count,
            self.prefix_tokens - end.prefix_tokens,
        )

    def unload_closed(self, open_seq: int) -> None:
        """Move the items of `closed_totals` to the prefix. They stay in memory until `release`."""
        totals = self.closed_totals(open_seq)
        if more := totals.count - self.unloaded.totals.count:
            self.unloaded = self.unloaded.extended(self.recent[:more], totals)
            self.recent = self.recent[more:]
            self.retotal()

    def release(self, read: ReadItems) -> None:
        """Drop the unloaded items that `read` can read from memory."""
        self.unloaded = self.unloaded.released(
            min(self.stored_count, self.unloaded.totals.count), read
        )

    def with_recent(self, items: Iterable[Item]) -> "Window":
        """A new window with the same unloaded prefix, followed by `items`. Call `unload_closed`
        directly before."""
        stored_count = min(self.stored_count, self.unloaded.totals.count)
        window = replace(self, recent=list(items), stored_count=stored_count)
        window.retotal()
        return window

    @property
    def loaded_count(self) -> int:
        """The number of items in memory."""
        return len(self.unloaded.held) + len(self.recent)

    @property
    def loaded_bytes(self) -> int:
        """The size of their JSON."""
        recent = self.size_bytes - self.unloaded.totals.size_bytes + self.original_bytes
        return self.unloaded.held_bytes + recent

    def _load_prefix(self) -> None:
        if self.unloaded.totals.count:
            self.recent, self.unloaded = self.items_from(0), ALL_LOADED
            self.retotal()


def joined(items: Iterable[Item]) -> Window:
    """The window that takes these items one by one: without blank ones, and without results and
    markers that have no call. Calls that no longer wait get a marker."""
    window = Window()
    for item in items:
        window.join(item)
    return window


def _find_replacements(
    earlier_items: Sequence[Item], item: MessageItem
) -> tuple[list[int], dict[int, PlacedResult]]:
    """Match the tool results of a new `item` with earlier results of the same calls.

    Returns the positions of the item's parts to drop, which are results without a call and results
    that the item itself supersedes. Also returns, by part position, the result in `earlier_items`
    that each of the item's parts replaces.
    """
    item_position = len(earlier_items)
    links = link([*earlier_items, item])
    dropped = [part for position, part in links.orphans if position == item_position]
    placed: dict[int, PlacedResult] = {}
    for result in links.repeats:
        earlier = result.earlier
        if result.position != item_position or earlier is None:
            continue
        if earlier.position != item_position:
            if _is_replaceable(earlier_items[earlier.position], earlier.part):
                placed[result.part] = earlier
        elif _is_replaceable(item, earlier.part):
            # Both results are in the new item, so the later result inherits the other's target.
            dropped.append(earlier.part)
            if earlier.part in placed:
                placed[result.part] = placed.pop(earlier.part)
    return dropped, placed


def _is_replaceable(item: Item, part: int) -> bool:
    """Whether a later result of the same call replaces this result. A `running` or pinned result,
    or one inside a summary or a UI part, is not replaced: both results stay."""
    info = item.parts[part]
    return type(item) is MessageItem and not item.pinned and info.kind == RESULT and info.ended


def _only(item: MessageItem, parts: Set[int]) -> MessageItem:
    """The item with no other parts than these."""
    return edited(item, skipped=[other for other, _ in item.active_parts() if other not in parts])


def _split(item: MessageItem, changes: Mapping[int, Item]) -> list[Item]:
    """The item with other items in place of some parts. The parts before, between and after them
    become items of their own, if a model gets them."""
    pieces: list[Item] = []
    kept: set[int] = set()
    for part, _ in item.active_parts():
        if part not in changes:
            kept.add(part)
            continue
        pieces += [_only(item, kept), changes[part]]
        kept = set()
    return [each for each in (*pieces, _only(item, kept)) if not each.is_blank()]


def _without(item: Item, removed_parts: list[int]) -> Item | None:
    """Return the item without the parts at these positions, or None if no part remains. A summary
    cannot lose single parts, so it is dropped as a whole."""
    if not removed_parts:
        return item
    if type(item) is not MessageItem:
        return None
    rest = edited(item, skipped=removed_parts)
    return None if rest.is_blank() else rest


def _ends_waiting(item: Item) -> bool:
    """Whether calls stop waiting when this item joins. It is then no system message, has no call or
    result, and is not reasoning alone."""
    return item.role not in SYSTEM_ROLES and not item.has_links() and not item.is_reasoning_alone()
