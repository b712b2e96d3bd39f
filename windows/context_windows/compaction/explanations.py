"""What became of each message: whether a window has it, and if not, which rewrite removed it and
why.

Each rewrite stores the messages that it removed (`diff_extents`). An `Explanation` reads them from
the newest rewrite back. Invariant: it gives every message exactly one state.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Any, Literal, NamedTuple

import msgspec

from context_windows.compaction.plan import Outcome
from context_windows.messages.parts import saved_tokens
from context_windows.window.extents import (
    Edited,
    Extent,
    Listed,
    Marker,
    Recalled,
    Unchanged,
    WithBody,
)
from context_windows.window.items import Item, MessageItem, message_items
from context_windows.window.ranges import Range, merged, without
from context_windows.window.synthetic_items import (
    MarkerItem,
    RecalledItem,
    SummaryItem,
    list_entries,
)

State = Literal[
    "here",
    "shortened",
    "cleared",
    "partial",
    "recalled",
    "summarized",
    "skipped",
    "evicted",
    "replaced",
    "blank",
    "unknown",
    "other_branch",
    "hidden",
]
"""`here`, `shortened` (without the middle of long parts), `cleared` (without the text of a tool
result, long arguments or media) and `partial` (without some of its parts) are in the window. A
block quotes `recalled` ones, and a summary stands for `summarized` ones. The others have left:
`skipped` by the strategy, `evicted`, or `replaced` by hand or by a newer result of the same call.
`blank` ones have nothing for a model. `unknown` ones left before the history was restored. The
active branch does not have those in `other_branch`, and a user has taken out the `hidden` ones."""


class Why(msgspec.Struct, frozen=True, array_like=True):
    """What a rewrite did to messages, except for the summaries, which its window has."""

    compaction: str = ""
    """The limit that the window exceeded; see `Outcome`."""
    command: str = ""
    """The kind of command, which is the reason for all other changes."""
    skipped: tuple[Range, ...] = ()
    evicted: tuple[Range, ...] = ()
    replaced: tuple[Range, ...] = ()
    edited: tuple[int, ...] = ()
    """The seqs of messages in the window that lost parts, results or text."""


UNCHANGED = Why()


def diff_extents(
    before: Sequence[Extent], after: Sequence[Extent], outcome: Outcome, command: str
) -> Why:
    """Compare the extents of a window before and after a rewrite."""
    kept = merged(_covered(after))
    evicted = without(merged(outcome.evicted), kept)
    skipped = without(merged(outcome.skipped), kept)
    replaced = without(merged(_covered(before)), merged([*kept, *evicted, *skipped]))
    old_edits = {extent.seq: _edits(extent) for extent in before if isinstance(extent, Edited)}
    edited = [
        extent.seq
        for extent in after
        if isinstance(extent, Edited)
        and any(edits := _edits(extent))
        and edits != old_edits.get(extent.seq)
    ]
    return Why(
        outcome.reason if outcome.changed else "",
        command,
        tuple(skipped),
        tuple(evicted),
        tuple(replaced),
        tuple(sorted(set(edited))),
    )


def first_change(before: Sequence[Extent], after: Sequence[Extent]) -> int | None:
    """The lowest seq that may stand behind the first difference between two windows, as a model
    gets them. None if the second one only continues the first."""
    old, new = list(_contents(before)), list(_contents(after))
    same = next((at for at, (a, b) in enumerate(zip(old, new, strict=False)) if a != b), len(new))
    if same >= len(old):
        return None
    newest = max([seq for seq, _ in new[:same]], default=0)
    return min([newest + 1, *[seq for seq, _ in new[same:] if seq]])


def _contents(extents: Iterable[Extent]) -> Iterator[tuple[int, object]]:
    """For each item: its seq if it is a message, else 0, and what else decides its text."""
    for extent in extents:
        if isinstance(extent, Unchanged):
            yield from ((seq, None) for seq in range(extent.first, extent.last + 1))
        elif isinstance(extent, Edited):
            yield extent.seq, edits if any(edits := _edits(extent)) else None
        else:
            yield 0, extent.origin if isinstance(extent, WithBody) else extent


def _edits(extent: Edited) -> tuple[tuple[object, ...], ...]:
    return extent.skipped, extent.cleared, extent.cuts, extent.stripped


def _covered(extents: Iterable[Extent]) -> Iterable[Range]:
    """The messages that are in a window, or that a summary in it stands for."""
    for extent in extents:
        if isinstance(extent, Edited):
            yield extent.seq, extent.seq
        elif not isinstance(extent, Listed | Marker | Recalled):
            yield extent.first, extent.last


class Cause(NamedTuple):
    """A state, with the version and the reason of the rewrite that led to it."""

    state: State
    version: int | None = None
    reason: str | None = None
    question_seq: int | None = None
    """Of a recalled message: the question at which its block stands."""

    def fields(self) -> dict[str, Any]:
        """The fields that have a value, by name."""
        return {name: value for name, value in self._asdict().items() if value is not None}


HERE = Cause("here")


class Explanation:
    """The states of messages 1 to `last_seq` in a window. `read` takes the rewrites up to the
    version of the window, the newest first, until `is_complete`."""

    def __init__(
        self,
        items: Sequence[Item],
        last_seq: int,
        branch: Sequence[Range] | None = None,
        hidden: Sequence[Range] = (),
    ) -> None:
        """`branch` has the messages of the window's branch; by default all. Those of
        `hidden` that a past window has are not called so."""
        self._unexplained: list[Range] = [(1, last_seq)] if last_seq else []
        """The messages without a cause yet, ascending."""
        self._found: list[tuple[int, int, Cause]] = []
        messages = message_items(items)
        self._edited = _edited_states(messages)
        """The messages whose change is not found yet."""
        self._cuts = {(item.seq, item.cuts) for item in messages if item.cuts}
        self._listed = [entry for entry in list_entries(items) if entry.is_shown]
        self._saved = {item.seq: saved_tokens(item.parts) for item in messages}
        self._compressed_seqs = sorted([seq for seq, tokens in self._saved.items() if tokens])
        if branch is not None:
            self._note(without(self._unexplained, branch), Cause("other_branch"))
        for seq in self._edited:
            self._take(seq, seq)
        self._note(merged([(item.seq, item.seq) for item in messages]), HERE)
        self._note(hidden, Cause("hidden"))
        self._note_recalled_and_summarized(items)

    @property
    def is_complete(self) -> bool:
        """Whether no earlier rewrite can add anything."""
        return not self._unexplained and not self._edited

    def leave_out(self, items: Sequence[Item]) -> None:
        """Note the items of the stored window that this read left out or cut, to fit it to a
        smaller budget or to a newer policy."""
        covered = [(item.seq, item.to_seq) for item in items if type(item) is not MarkerItem]
        self._note(merged(covered), Cause("evicted", None, "read"))
        stored = {(item.seq, item.cuts) for item in message_items(items)}
        for seq in sorted({seq for seq, _ in self._cuts - stored} & self._edited.keys()):
            self._found.append((seq, seq, Cause(self._edited.pop(seq), None, "read")))

    def read(self, version: int, why: Why) -> None:
        """Note what the rewrite that led to `version` did."""
        reason = why.compaction or why.command
        for seq in why.edited:
            if seq in self._edited:
                self._found.append((seq, seq, Cause(self._edited.pop(seq), version, reason)))
        self._note(why.skipped, Cause("skipped", version, reason))
        self._note(why.evicted, Cause("evicted", version, reason))
        self._note(why.replaced, Cause("replaced", version, why.command))

    def end(self, unknown_to: int = 0, erased: Iterable[int] = ()) -> list[tuple[int, int, Cause]]:
        """All messages as (first seq, last seq, cause). For those up to `unknown_to` an earlier
        rewrite would be needed, which is not stored. A past window, and one that a fork or a switch
        has used again, lacks the `erased` ones without a rewrite that says so."""
        self._note([(seq, seq) for seq in erased], Cause("replaced", None, "erasure"))
        self._note([(1, unknown_to)], Cause("unknown"))
        self._found += [(seq, seq, Cause(state)) for seq, state in self._edited.items()]
        self._found += [(first, last, Cause("blank")) for first, last in self._unexplained]
        result: list[tuple[int, int, Cause]] = []
        for first, last, cause in sorted(self._found, key=itemgetter(0)):
            if result and result[-1][2] == cause:
                first = result.pop()[0]
            result.append((first, last, cause))
        return result

    def additions(self, first: int, last: int) -> dict[str, Any]:
        """Of these messages: their values in the window's list, and what compression has saved in
        those that the window has. Each only if there is any."""
        seqs = self._compressed_seqs
        compressed = seqs[bisect_left(seqs, first) : bisect_right(seqs, last)]
        listed = [each for each in self._listed if first <= each.seq <= last]
        found = {
            "identifiers": [each.value for each in listed if not each.is_note],
            "notes": [each.value for each in listed if each.is_note],
            "saved_tokens": sum([self._saved[seq] for seq in compressed]),
        }
        return {name: value for name, value in found.items() if value}

    def _note_recalled_and_summarized(self, items: Sequence[Item]) -> None:
        """Assign a cause to the messages that the window quotes or summarizes. If several
        summaries cover a message, the newest summary is the cause."""
        for block in (item for item in items if type(item) is RecalledItem and item.quoted):
            self._note(block.quoted, Cause("recalled", block.origin[0], None, block.seq))
        summaries = [item for item in items if type(item) is SummaryItem]
        for item in sorted(summaries, key=lambda item: item.origin, reverse=True):
            self._note([(item.seq, item.to_seq)], Cause("summarized", item.origin[0], "compact"))

    def _note(self, ranges: Iterable[Range], cause: Cause) -> None:
        """Give the messages in `ranges` that have no cause yet this one."""
        for first, last in ranges:
            self._found += [(*taken, cause) for taken in self._take(first, last)]

    def _take(self, first: int, last: int) -> list[Range]:
        """Remove the messages [first, last] from those without a cause. Returns what was removed.
        Many summaries may cover the same long range, so the time must not depend on its length."""
        rest = self._unexplained
        start = bisect_left(rest, first, key=itemgetter(1))
        end = bisect_right(rest, last, lo=start, key=itemgetter(0))
        if start >= end:
            return []
        low, high = rest[start][0], rest[end - 1][1]
        taken = rest[start:end]
        taken[0] = max(low, first), taken[0][1]
        taken[-1] = taken[-1][0], min(high, last)
        rest[start:end] = [
            each for each in ((low, first - 1), (last + 1, high)) if each[0] <= each[1]
        ]
        return taken


def _edited_states(items: Sequence[MessageItem]) -> dict[int, State]:
    """The messages that are in the window, but not as the history has them. One message may be in
    several positions, with different parts."""
    changed = {item.seq: item for item in items if _has_edited_parts(item)}
    shown: dict[int, set[int]] = {seq: set() for seq in changed}
    cleared = set()
    for item in items:
        if item.seq in changed:
            shown[item.seq].update(position for position, _ in item.active_parts())
            if item.cleared or item.stripped:
                cleared.add(item.seq)
    states: dict[int, State] = dict.fromkeys(cleared, "cleared")
    for seq, item in changed.items():
        if _lacks_visible_part(item, shown[seq]):
            states[seq] = "partial"
    states.update({item.seq: "shortened" for item in items if item.cuts})
    return states


def _has_edited_parts(item: MessageItem) -> bool:
    return bool(item.skipped or item.cleared or item.cuts or item.stripped)


def _lacks_visible_part(item: MessageItem, shown: Container[int]) -> bool:
    """Whether a part that a model would read is missing from the part positions `shown`."""
    return any(
        position not in shown and not part.is_unseen() for position, part in enumerate(item.parts)
    )
