"""Checks whether a range of messages may be replaced by a summary. The range must not:

- split a *unit*: messages that belong together, such as a tool call and its result
- partly overlap an earlier summary
- contain a tool call that still awaits its result

The error for an invalid range suggests a nearby valid one.
"""

from collections.abc import Sequence

import msgspec

from context_node.state.api.errors import Unprocessable
from context_windows.window.items import Item
from context_windows.window.ranges import Range
from context_windows.window.units import Links, Unit

_ROUNDS_MAX = 64
"""The maximum number of iterations when adjusting a range of messages to summarize, so that it does
not separate a tool call from its result."""

_EDGES_MAX = 12
"""If a client asks to summarize an invalid range of messages, the error may suggest a smaller,
valid range. To limit the work, only about this many start and end points are tried."""


class _Span(msgspec.Struct, eq=False):
    """A group of messages that must stay together, such as a tool call and its result. `members`
    lists their seq ranges, and `first` and `last` are the lowest and highest seq."""

    first: int
    last: int
    members: list[Range]
    unit: Unit

    def is_inside(self, first: int, last: int) -> bool:
        return first <= self.first and self.last <= last

    def is_split(self, first: int, last: int) -> bool:
        """Return whether the seq range [first, last] contains only some of this group's messages,
        such as a tool call without its result."""
        if self.is_inside(first, last) or self.first > last or self.last < first:
            return False
        return any(low <= last and high >= first for low, high in self.members)


class Spans(msgspec.Struct, eq=False):
    """A window's messages, divided into groups that must be summarized together, such as a tool
    call and its result. System and pinned messages are excluded, because they are never
    summarized."""

    spans: list[_Span]
    last_seq: int

    @classmethod
    def of(cls, items: Sequence[Item], links: Links, last_seq: int) -> Spans:
        """Find the groups of messages in a window that a summary must not split, such as a tool
        call and its result."""
        spans = []
        for unit in links.units:
            if not unit.in_prefix:
                members = [
                    (items[position].seq, items[position].to_seq) for position in unit.positions
                ]
                first, last = min(low for low, _ in members), max(high for _, high in members)
                spans.append(_Span(first, last, members, unit))
        return cls(spans, last_seq)

    def positions_inside(self, first: int, last: int) -> set[int]:
        """Return the indexes, within the window, of everything that a summary of the seqs [first,
        last] would replace."""
        return {
            position
            for span in self.spans
            if span.is_inside(first, last)
            for position in span.unit.positions
        }

    def check_bounds(self, first: int, last: int) -> None:
        """Check that a request to summarize messages `first` to `last` stays within the chat's
        history. Otherwise raise `Unprocessable`, suggesting the nearest valid range."""
        if 1 <= first <= last <= self.last_seq:
            return
        low, high = (min(max(1, seq), self.last_seq) for seq in sorted((first, last)))
        nearest = self._nearest(low, high)
        raise Unprocessable(
            f"covers must be a range of the history, with 1 <= from <= to <= {self.last_seq};"
            f" got [{first}, {last}]{_hint(nearest)}.",
            field="covers",
            nearest=nearest,
        )

    def check(self, first: int, last: int) -> None:
        """Check that a summary may replace the messages from seq `first` to `last`.

        Raises `Unprocessable` if the range splits messages that belong together, or contains a tool
        call that still awaits its result. The error suggests the nearest valid range.
        """
        problem = self._problem(first, last)
        if problem is not None:
            nearest = self._nearest(first, last)
            raise Unprocessable(
                f"covers [{first}, {last}] {problem}{_hint(nearest)}.",
                field="covers",
                nearest=nearest,
            )

    def check_through(self, through: int) -> None:
        """Check that a summary may replace all messages up to seq `through`. Raises
        `Unprocessable`, with the nearest valid seq, if `through` is out of range or separates
        messages that belong together, such as a tool call and its result."""
        if not 0 <= through <= self.last_seq:
            raise Unprocessable(
                f"through_seq must be from 0 to {self.last_seq}, not {through}.",
                field="through_seq",
                nearest=self._nearest_through(min(max(through, 0), self.last_seq)),
            )
        if any(span.is_split(1, through) for span in self.spans):
            nearest = self._nearest_through(through)
            raise Unprocessable(
                f"through_seq {through} would split messages that belong together; use {nearest}.",
                field="through_seq",
                nearest=nearest,
            )

    def _problem(self, first: int, last: int) -> str | None:
        for span in self.spans:
            if span.is_split(first, last):
                is_summary = span.unit.summary and len(span.members) == 1
                what = "an earlier summary" if is_summary else "messages that belong together"
                return f"would split {what}: [{span.first}, {span.last}]"
            if span.unit.waiting and span.is_inside(first, last):
                return (
                    "holds a call that still waits for its result, or the open message:"
                    f" [{span.first}, {span.last}]"
                )
        return None

    def _nearest(self, first: int, last: int) -> list[int] | None:
        """Suggest a nearby seq range when the messages `first` to `last` cannot be summarized, for
        example because that would separate a tool call from its result. Return None if there is no
        suggestion."""
        found = [
            self._adjusted(first, last, grow_left=grow_left, grow_right=grow_right)
            for grow_left in (True, False)
            for grow_right in (True, False)
        ]
        working = [each for each in found if self.is_valid(*each)] or [
            each for each in self._pieces(first, last) if self.is_valid(*each)
        ]
        if not working:
            return None
        # At the same distance take the smaller range: at worst it leaves messages in the window
        # that the summary contains too.
        low, high = min(
            working,
            key=lambda each: (abs(each[0] - first) + abs(each[1] - last), each[1] - each[0], each),
        )
        return [low, high]

    def is_valid(self, first: int, last: int) -> bool:
        """Return whether a summary may replace the messages from seq `first` through `last`. They
        must all exist and be finished. The range must not separate a tool call from its result, or
        cut through an earlier summary."""
        return 1 <= first <= last <= self.last_seq and self._problem(first, last) is None

    def _pieces(self, first: int, last: int) -> list[Range]:
        edges = {first, last + 1}
        for span in self.spans:
            for low, high in span.members:
                edges.update(edge for edge in (low, high + 1) if first < edge <= last)
            if len(edges) > _EDGES_MAX:
                break
        return [(low, high - 1) for low in edges for high in edges if low < high]

    def _adjusted(self, first: int, last: int, *, grow_left: bool, grow_right: bool) -> Range:
        """Adjust a seq range so that its messages can be summarized. The range must not separate a
        tool call from its result, or contain an unanswered call.

        `grow_left` allows adding earlier messages, and `grow_right` later ones. Otherwise the range
        can only shrink.
        """
        low, high = first, last
        for _ in range(_ROUNDS_MAX):
            before = (low, high)
            for span in self.spans:
                waits = span.unit.waiting
                if low > high or not (
                    span.is_split(low, high) or (waits and span.is_inside(low, high))
                ):
                    continue
                if span.first < low and span.last > high:
                    # The unit has members before, inside and after the range.
                    inner = [
                        member for member in span.members if member[0] <= high and member[1] >= low
                    ]
                    if grow_left and grow_right and not waits:
                        low, high = span.first, span.last
                    elif grow_left:
                        high = min(start for start, _ in inner) - 1
                    else:
                        low = max(end for _, end in inner) + 1
                elif span.first < low:
                    low = span.first if grow_left and not waits else span.last + 1
                elif span.last > high:
                    high = span.last if grow_right and not waits else span.first - 1
                elif span.first - low < high - span.last:
                    low = span.last + 1
                else:
                    high = span.first - 1
            if (low, high) == before:
                break
        return low, high

    def _nearest_through(self, through: int) -> int:
        """Return the seq closest to `through` at which a summary of the chat's oldest messages can
        end.

        A summary must not end between messages that belong together, such as a tool call and its
        result. The result may be 0, which means "summarize nothing".
        """
        low = high = through
        for _ in range(_ROUNDS_MAX):
            touched = [span for span in self.spans if span.is_split(1, low)]
            if not touched:
                break
            low = min(span.first for span in touched) - 1
        else:
            low = 0
        for _ in range(_ROUNDS_MAX):
            touched = [span for span in self.spans if span.is_split(1, high)]
            if not touched:
                return low if through - low <= high - through else high
            high = max(span.last for span in touched)
        return low


def _hint(nearest: list[int] | None) -> str:
    return (
        f"; the nearest valid range is [{nearest[0]}, {nearest[1]}]"
        if nearest
        else "; there is no valid range near it"
    )
