"""Small changes for a state database, and a model of it as plain dictionaries, with random flushes
for both."""

import json
import random
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from context_node.state.api.results import Done
from context_node.state.shard.context import IdRow, rowid
from context_node.state.shard.index_terms import index_terms
from context_node.storage.databases.rows import NOTHING_APPLIED, Applied, ContextRow, StateChanges
from context_node.storage.databases.state_store import StateStore

SHARD = 3
RESULT = msgspec.msgpack.encode(Done())


def open_state(tmp_path: Path, name: str = "state.db") -> StateStore:
    """Open or create a database in a folder."""
    return StateStore(str(tmp_path / name), SHARD)


def changes(index: int) -> StateChanges:
    """The flush of one entry, without rows."""
    return StateChanges(Applied(index, 1, b"members", index, b"machine"))


def context(
    ordinal: int, context_id: str, *, status: int = 0, at: int = 0, metadata: object = None
) -> ContextRow:
    """A row of a context."""
    text = json.dumps(metadata or {})
    terms = json.dumps(sorted(index_terms(context_id, text.encode())))
    return ContextRow(ordinal, context_id, status, 1, at, text, b"record", 0, 1024, 0, 0, at, terms)


def random_body(rng: random.Random, size: int) -> bytes:
    """Bytes that cannot be compressed. Like JSON, they have no zero."""
    return rng.randbytes(size).replace(b"\0", b" ")


@dataclass
class StateModel:
    """The rows of a shard: contexts by ordinal, the other tables by (ordinal, key)."""

    applied: Applied = NOTHING_APPLIED
    next_ordinal: int = 1
    contexts: dict[int, ContextRow] = field(default_factory=dict)
    messages: dict[tuple[int, int], tuple[bytes, bytes]] = field(default_factory=dict)
    message_ids: dict[tuple[int, str], tuple[int, int, int, bytes]] = field(default_factory=dict)
    keys: dict[tuple[int, str], tuple[int, int, bytes, bytes]] = field(default_factory=dict)
    rewrites: dict[tuple[int, int], bytes] = field(default_factory=dict)
    policies: dict[str, tuple[int, int, bytes]] = field(default_factory=dict)
    ids_ever: set[str] = field(default_factory=set)

    def flush(self, flush: StateChanges) -> None:
        """Apply the changes as `StateStore.flush` must."""
        self.applied = flush.applied
        for ordinal in flush.changes.purged:
            self.contexts.pop(ordinal, None)
            tables: list[dict[Any, Any]] = [
                self.messages,
                self.message_ids,
                self.keys,
                self.rewrites,
            ]
            for table in tables:
                for key in [key for key in table if key[0] == ordinal]:
                    del table[key]
        for row in flush.contexts:
            self.contexts[row[0]] = ContextRow(*row)
        for at, body, info in flush.changes.messages:
            self.messages[at >> 32, at & 0xFFFFFFFF] = (body, info)
        for ordinal, message_id, id_row in flush.changes.message_ids:
            self.ids_ever.add(message_id)
            self.message_ids[ordinal, message_id] = msgspec.structs.astuple(id_row)
        for ordinal, key_text, *columns in flush.keys:
            self.keys[ordinal, key_text] = tuple(columns)  # type: ignore[assignment]
        for ordinal, (number, at) in flush.changes.keys_below.items():
            for key in [key for key, value in self.keys.items() if key[0] == ordinal]:
                if self.keys[key][0] < number or self.keys[key][1] < at:
                    del self.keys[key]
        for ordinal, version, record in flush.changes.rewrites:
            self.rewrites[ordinal, version] = record
        for name, generation, deleted, record in flush.policies:
            self.policies[name] = (generation, deleted, record)

    def contents(self) -> dict[str, Any]:
        """All rows, comparable with `read_contents`."""
        return {
            "applied": self.applied,
            "contexts": sorted(self.contexts.values()),
            "messages": dict(self.messages),
            "message_ids": dict(self.message_ids),
            "keys": dict(self.keys),
            "rewrites": dict(self.rewrites),
            "policies": dict(self.policies),
        }

    def random_changes(self, rng: random.Random) -> StateChanges:
        """Random changes that the next flush may have."""
        before = self.applied
        clock_ms = before.clock_ms + rng.randint(0, 50)
        index = before.index + rng.randint(1, 9)
        flush = StateChanges(
            Applied(index, 1 + index // 50, b"members", clock_ms, rng.randbytes(8))
        )
        for _ in range(rng.randint(0, 2)):
            self._create(flush, rng, clock_ms)
        for ordinal in rng.sample(
            sorted(self.contexts), min(len(self.contexts), rng.randint(0, 3))
        ):
            if rng.random() < 0.15:
                flush.changes.purged.append(ordinal)
            else:
                self._touch(flush, rng, ordinal, clock_ms)
        if rng.random() < 0.2:
            flush.policies.append((f"policy-{rng.randint(0, 3)}", index, 0, rng.randbytes(20)))
        return flush

    def _create(self, flush: StateChanges, rng: random.Random, clock_ms: int) -> None:
        ordinal = self.next_ordinal
        self.next_ordinal += 1
        metadata = json.dumps(
            {"user": f"u{rng.randint(0, 2)}", "n": rng.choice([1, 1.5, True, None, "1"])}
        )
        row = ContextRow(
            ordinal,
            f"context-{rng.getrandbits(40):010x}",
            0,
            clock_ms,
            clock_ms,
            metadata,
            rng.randbytes(50),
            0,
            1024,
            0,
            0,
            clock_ms,
            f"[0,{ordinal % 5 + 2}]",
        )
        flush.contexts.append(row)
        self._append(flush, rng, ordinal, clock_ms)

    def _touch(self, flush: StateChanges, rng: random.Random, ordinal: int, clock_ms: int) -> None:
        row = self.contexts[ordinal]
        status = rng.choice((0, 0, 1))
        record = rng.randbytes(rng.choice((10, 500)))
        flush.contexts.append(
            ContextRow(
                ordinal,
                row.id,
                status,
                row.created_at,
                clock_ms,
                row.metadata,
                record,
                row.messages + 1,
                row.size_bytes + len(record),
                len(record),
                status,
                clock_ms,
                row.terms,
            )
        )
        self._append(flush, rng, ordinal, clock_ms)
        if rng.random() < 0.3:
            flush.changes.keys_below[ordinal] = flush.applied.index - 40, clock_ms - 300

    def _append(self, flush: StateChanges, rng: random.Random, ordinal: int, clock_ms: int) -> None:
        index = flush.applied.index
        last = max((seq for at, seq in self.messages if at == ordinal), default=0)
        for seq in range(last + 1, last + 1 + rng.randint(0, 6)):
            flush.changes.messages.append(
                (rowid(ordinal, seq), random_body(rng, rng.choice((20, 400, 5000))), b"info")
            )
            flush.changes.message_ids.append(
                (
                    ordinal,
                    f"message-{rng.getrandbits(32):08x}",
                    IdRow(seq, seq, 5, rng.randbytes(8)),
                )
            )
        flush.keys.append((ordinal, f"key-{rng.randint(0, 9)}", index, clock_ms, b"digest", RESULT))
        if rng.random() < 0.2:
            flush.changes.rewrites.append((ordinal, index, rng.randbytes(30)))


def read_contents(store: StateStore, model: StateModel) -> dict[str, Any]:
    """All rows of `store`, read through its queries for every key that `model` ever had."""
    contexts = store.list_contexts(limit=1_000_000)
    ordinals = range(1, model.next_ordinal)
    alive = {row.ordinal for row in contexts}
    everything = [(0, 1 << 32)]
    keys = [f"key-{number}" for number in range(10)]
    found = {(o, key): store.key(o, key) for o in ordinals for key in keys if o in alive}
    return {
        "applied": store.applied(),
        "contexts": sorted(contexts),
        "messages": {
            (o, seq): (b, i)
            for o in ordinals
            if o in alive
            for seq, b, i in store.messages(o, everything)
        },
        "message_ids": {
            (o, message_id): msgspec.structs.astuple(row)
            for o in ordinals
            if o in alive
            for message_id, row in store.message_ids(o, model.ids_ever).items()
        },
        "keys": {
            at: (row.number, row.at_ms, row.digest, msgspec.msgpack.encode(row.result))
            for at, row in found.items()
            if row is not None
        },
        "rewrites": {
            (o, version): r
            for o in ordinals
            if o in alive
            for version, r in store.rewrites(o, 0, 1 << 60)
        },
        "policies": {row.name: tuple(row[1:]) for row in store.policies()},
    }
