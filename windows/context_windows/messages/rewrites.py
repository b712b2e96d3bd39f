"""Says which messages a model wrote for a beginning of the window that has changed since.

Claude refuses its own thinking if anything before it differs from the request that it answered.
Thinking that stands before the first change stays valid, and so does the prompt cache up to there.
"""

from collections.abc import Sequence
from typing import NamedTuple

REWRITES_MAX = 8
"""Number of rewrites that a window tells apart."""


class Rewrite(NamedTuple):
    """A change of a window before its end."""

    first_seq: int
    """The first message that stands behind the change."""
    last_seq: int
    """The newest finished message at that time."""
    version: int = 0
    """The context's version after it."""


def with_rewrite(rewrites: Sequence[Rewrite], new: Rewrite) -> tuple[Rewrite, ...]:
    """The rewrites of a window after one more. It includes those that began behind it."""
    earlier = [each for each in rewrites if each.first_seq < new.first_seq]
    if len(earlier) >= REWRITES_MAX:
        new = new._replace(first_seq=earlier.pop().first_seq)
    return *earlier, new


def is_overtaken(rewrites: Sequence[Rewrite], seq: int | None, window_version: int | None) -> bool:
    """Whether the window has changed before message `seq` since the model read it, at
    `window_version` if that is known. A summary has no seq."""
    return any(
        seq is None
        or first_seq <= seq <= last_seq
        or (seq > last_seq and window_version is not None and window_version < version)
        for first_seq, last_seq, version in rewrites
    )
