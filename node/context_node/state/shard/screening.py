"""Records which messages of users an app's checks have yet to pass.

A *check* is a function of the app that may reject a message: its guard, or the function that finds
passages. A message is recorded when it is stored, and leaves the record when it has passed. Nothing
else is ever in it, so imports, older data and the app's own messages need no check.
"""

from collections.abc import Sequence
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from context_node.state.shard.branches import Branch
from context_windows.window.ranges import Range, merged, without

Check = Literal["guard", "passages"]

SCREENING_LEVEL: Final = 7

FLAGS: Final[dict[Check, int]] = {"guard": 1, "passages": 2}
"""The bit of each check in `PreparedMessage.checks`."""

# Replicas must agree on this value, which is part of revision 7 of the state machine.
RANGES_MAX: Final = 256
"""Beyond this, the oldest ranges merge. A check may then get a message that needed none."""


class Pending(msgspec.Struct, frozen=True, array_like=True):
    """For each check, ranges in which every question lacks it. The answers between such questions
    are inside too, so a chat without a guard needs one range, however long it gets."""

    guard: tuple[Range, ...] = ()
    passages: tuple[Range, ...] = ()

    def of(self, check: Check) -> Branch:
        return Branch([*getattr(self, check)])

    def with_ranges(self, check: Check, ranges: Sequence[Range]) -> Pending:
        return replace(self, **{check: tuple(ranges)})

    def with_question(self, check: Check, seq: int, previous_seq: int) -> Pending:
        """`previous_seq` is the question before it on any branch, or 0 if that is unknown."""
        ranges = self.of(check).ranges
        continues = bool(ranges) and ranges[-1][1] == previous_seq
        ranges = merged([*ranges, (previous_seq if continues else seq, seq)])
        if len(ranges) > RANGES_MAX:
            ranges[:2] = [(ranges[0][0], ranges[1][1])]
        return self.with_ranges(check, ranges)

    def without(self, passed: Pending) -> Pending:
        guard, passages = without(self.guard, passed.guard), without(self.passages, passed.passages)
        return Pending(tuple(guard), tuple(passages))


class Screening(msgspec.Struct, frozen=True, array_like=True):
    """A context's record of its checks."""

    pending: Pending = Pending()
    has_guard: bool = False
    """Whether the last writer who has got a turn had a guard."""

    @property
    def withheld(self) -> tuple[Range, ...]:
        """The messages that must reach no model outside a turn, as for a summary."""
        return self.pending.guard if self.has_guard else ()

    def up_to(self, last_seq: int) -> Screening:
        """Return the record of a history that is cut off after this message."""
        pending = self.pending
        for check in FLAGS:
            pending = pending.with_ranges(check, pending.of(check).between(1, last_seq))
        return replace(self, pending=pending)

    def is_valid(self, last_seq: int) -> bool:
        """Whether a record from a backup names only messages of a history of this length."""
        return all(
            all(0 < first <= last <= last_seq for first, last in ranges)
            and merged(ranges) == [*ranges]
            for ranges in (self.pending.guard, self.pending.passages)
        )
