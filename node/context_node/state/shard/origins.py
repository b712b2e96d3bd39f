"""Indexes which messages of a context are copies of which, so that an erasure finds them all.

A copy names its origin in its own JSON, as `copy_of`. The index is made from that field when the
message is appended, so an import rebuilds it, and an erasure needs no message from the archive.
"""

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

COPY: Final = "~copy~"
"""Separates a message's id from the number of its copy, because an id names only one message."""


class Origins(msgspec.Struct, frozen=True, array_like=True):
    """An erased copy stays listed, so that a repeated erasure finds the others."""

    copies: tuple[tuple[int, int], ...] = ()
    """Each as `(its seq, the seq of its origin)`. An origin is always the earlier message."""
    unrecorded_seq: int = 0
    """Up to this seq, a message may be a copy without a record, because a release before 0.7 has
    stored or exported it."""

    def origin_of(self, seq: int) -> int:
        """Return the message that this one was copied from, or 0."""
        return next((origin for copy, origin in reversed(self.copies) if copy == seq), 0)

    def family(self, seqs: Iterable[int]) -> set[int]:
        """Return these messages, their origins, and all copies of any of those."""
        roots: dict[int, int] = {}
        for copy, origin in self.copies:
            roots[copy] = roots.get(origin, origin)
        wanted = {roots.get(seq, seq) for seq in seqs}
        return wanted | {copy for copy, root in roots.items() if root in wanted}

    def with_copy(self, seq: int, origin: int) -> Origins:
        return replace(self, copies=(*self.copies, (seq, origin)))

    def up_to(self, last_seq: int) -> Origins:
        """Return the index of a history that is cut off after this message."""
        copies = tuple(each for each in self.copies if each[0] <= last_seq)
        return Origins(copies, min(self.unrecorded_seq, last_seq))

    def is_valid(self, last_seq: int) -> bool:
        """Whether an index from a backup names only messages of a history of this length."""
        seqs = [seq for seq, _ in self.copies]
        are_inside = all(0 < origin < seq <= last_seq for seq, origin in self.copies)
        return are_inside and seqs == sorted(set(seqs)) and 0 <= self.unrecorded_seq <= last_seq
