"""Tells from a context's record which of its parts were written after a target time."""

from collections.abc import Collection
from typing import Literal

from context_node.state.shard.context import ContextMeta
from context_node.state.shard.write_times import RETENTION, Change, WriteTimes, pin_part

Age = Literal["unchanged", "added", "overwritten", "unknown"]
"""What has happened to a part since the target time."""


class Timeline:
    """A context's recorded writes, split at `target_ms`. One at that time is an earlier one."""

    def __init__(self, meta: ContextMeta, target_ms: int) -> None:
        self.target_ms = target_ms
        self._written = written = meta.written or WriteTimes(meta.updated_at_ms)
        self.is_complete = written.since_ms <= target_ms
        """Whether every later write is recorded."""
        self.earlier = [change for change in written.changes if change.at_ms <= target_ms]
        self.later: dict[int, list[Change]] = {}
        for change in written.changes[len(self.earlier) :]:
            self.later.setdefault(change.part, []).append(change)
        self.earlier_versions = [each for each in written.versions if each.at_ms <= target_ms]
        self.later_versions = [each for each in written.versions if each.at_ms > target_ms]
        is_touched = max(meta.updated_at_ms, meta.tombstoned_at_ms or 0) > target_ms
        self.has_later_writes = is_touched or bool(self.later or self.later_versions)

    def age(self, part: int) -> Age:
        if part not in self.later:
            return "unchanged" if self.is_complete else "unknown"
        return "added" if self.is_complete and self.later[part][0].is_new else "overwritten"

    def is_flipped(self, part: int) -> bool:
        """Whether a part with two possible values had the other one at the target time."""
        return self.is_complete and len(self.later.get(part, ())) % 2 == 1

    @property
    def former_retention(self) -> tuple[str, str | None] | None:
        """The retention and its floor before the first later change, if there is one."""
        return self.later[RETENTION][0].former_retention if RETENTION in self.later else None

    def former_pins(self, last_seq: int) -> dict[int, bool]:
        """Return for each message that was pinned or unpinned later whether it had a pin before."""
        seqs = range(1, last_seq + 1) if self.later else ()
        changes = ((seq, self.later.get(pin_part(seq))) for seq in seqs)
        return {seq: not later[0].is_new for seq, later in changes if later}

    def written_since(self, backed_up: ContextMeta) -> set[int] | None:
        """Return the parts that were written between a backup and the target time, or None if the
        record does not reach back to the backup."""
        known = backed_up.written or WriteTimes(backed_up.updated_at_ms)
        if self._written.since_ms > max([known.since_ms, *[one.at_ms for one in known.changes]]):
            return None
        return {change.part for change in self.earlier if change not in known.changes}

    def is_exact(self, backed_up: ContextMeta | None, recorded: Collection[int]) -> bool:
        """Whether each part's value at the target time is known. `recorded` parts need no
        backup."""
        overwritten = {part for part in self.later if self.age(part) == "overwritten"}
        if not (overwritten := overwritten.difference(recorded)):
            return self.is_complete
        between = None if backed_up is None else self.written_since(backed_up)
        return self.is_complete and between is not None and not overwritten & between

    def record(self) -> WriteTimes:
        """Return the record for the context as it was at the target time."""
        since_ms = min(self._written.since_ms, self.target_ms)
        return WriteTimes(since_ms, tuple(self.earlier), tuple(self.earlier_versions))
