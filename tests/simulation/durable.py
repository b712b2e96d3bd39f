"""A model of the durable log of each replica on each disk, built from the calls to the log stores.

A `DiskModel` has only data of a COMMIT that returned after its fsync. The changes of a running
COMMIT stay in `in_flight` until it returns, or until a restart shows whether they survived.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any
from zlib import crc32

from context_node.raft import unpack_log_record
from context_node.storage.log.records import RecoveredShard

Change = tuple[Any, ...]
"""One of: ("append", shard, record), ("truncate", shard, index, term, hard state),
("remove", shard), ("install", shard, replica, generation, hard state, index, term)."""


@dataclass
class ShardModel:
    """One replica's durable log. `entries` has (term, checksum) for each index above `base`."""

    replica_id: int
    generation: str
    term: int
    vote: int
    commit: int
    base: int
    base_term: int
    entries: dict[int, tuple[int, int]] = field(default_factory=dict)

    @property
    def last(self) -> int:
        return max(self.entries, default=self.base)

    def term_at(self, index: int) -> int | None:
        if index == self.base:
            return self.base_term
        found = self.entries.get(index)
        return None if found is None else found[0]

    def copy(self) -> ShardModel:
        return ShardModel(
            self.replica_id,
            self.generation,
            self.term,
            self.vote,
            self.commit,
            self.base,
            self.base_term,
            dict(self.entries),
        )

    def take(self, record: bytes) -> None:
        """Apply a log record as recovery does."""
        state, first, entries = unpack_log_record(record)
        if state is not None and state[0] >= self.term:
            self.term, self.vote, self.commit = state[0], state[1], max(self.commit, state[2])
        if first:
            for index in [index for index in self.entries if index >= first]:
                del self.entries[index]
            for index, term, kind, data, _context in entries:
                if index > self.base:
                    self.entries[index] = (term, crc32(data, kind))


Shards = dict[int, ShardModel]


def changed(shards: Shards, changes: Sequence[Change]) -> Shards:
    """A copy of `shards` with these changes. Unchanged models are shared with the original."""
    after = dict(shards)
    own: set[int] = set()
    for change in changes:
        kind, shard = change[0], change[1]
        if kind == "install":
            _, _, replica_id, generation, state, index, term = change
            after[shard] = ShardModel(
                replica_id, generation, state[0], state[1], state[2], index, term
            )
            own.add(shard)
            continue
        if kind == "remove":
            after.pop(shard, None)
            continue
        if shard not in after:
            continue
        if shard not in own:
            after[shard] = after[shard].copy()
            own.add(shard)
        model = after[shard]
        if kind == "append":
            model.take(change[2])
        else:
            _, _, index, term, state = change
            model.term, model.vote, model.commit = state
            if index > model.base:
                model.base, model.base_term = index, term
                model.entries = {at: entry for at, entry in model.entries.items() if at > index}
    return after


def recovered_model(found: RecoveredShard) -> ShardModel:
    """The model of a shard that a start recovered."""
    state = found.hard_state
    model = ShardModel(
        found.replica_id,
        found.generation,
        state.term,
        state.vote,
        state.commit,
        found.truncated_index,
        found.truncated_term,
    )
    for record in found.records:
        model.take(record)
    return model


def differences(model: Shards, found: Shards) -> list[str]:
    """Differences between the expected and the recovered shards, as text. Empty if they are
    equal."""
    wrong = []
    for shard in sorted(model.keys() | found.keys()):
        one, other = model.get(shard), found.get(shard)
        if one is None or other is None:
            wrong.append(f"shard {shard} is {'missing' if other is None else 'unexpected'}")
            continue
        for name in ("replica_id", "generation", "term", "vote", "base", "base_term", "entries"):
            if getattr(one, name) != getattr(other, name):
                wrong.append(
                    f"shard {shard}: {name} is {getattr(other, name)}, expected"
                    f" {getattr(one, name)}"
                )
    return wrong


@dataclass
class DiskModel:
    """One disk's store, over all processes that used it."""

    name: str
    shards: Shards = field(default_factory=dict)
    in_flight: list[Change] = field(default_factory=list)
    before_unreported: Shards | None = None
    """The shards without the last COMMIT, while its fsync is over but the node has not heard so."""
    votes: dict[tuple[int, int], int] = field(default_factory=dict)
    """The durable vote by (replica, term)."""
    state_index: dict[str, int] = field(default_factory=dict)
    """By path of a state database: the applied index that is durable."""
