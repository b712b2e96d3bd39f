"""Permanently deletes contexts that have been idle for longer than their retention period, and
idempotency keys that have expired.

Each shard's leader looks for expired contexts in its own database, and proposes their deletion.
Expiry is checked again when that command is applied, so a context that was just written to
survives. To guard against a wrong clock, a majority of the nodes must agree that the time has come.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from context_node.cluster.nodes.clock import ClusterClock
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.service.contexts.writes import purge_all
from context_node.state.api.ancestry import ANCESTRY_LEVEL
from context_node.state.api.errors import ApiError, accepted
from context_node.state.shard.audit import Actor
from context_node.state.shard.commands import Purge, Rules
from context_node.state.shard.context import read_meta
from context_node.state.shard.retention import (
    HOLD_MS,
    WATCH_MS,
    ForgetKeys,
    WatchRetention,
    retention_ms,
)
from context_node.storage.databases import expiry
from context_node.storage.databases.rows import ContextRow
from context_node.storage.errors import StorageError

ROUND_S = 2.0
"""The pause between checks for expired data when there is no backlog."""

STEP_PAUSE_S = 0.01
"""The pause between batches of deletions, which gives client requests priority."""

CONTEXTS_PER_STEP = 100
KEYS_PER_STEP = 2_000

FORK_TASKS_MAX = 2_000
"""A shard's expiry pauses while the forks of this many purged contexts are still to be closed, as
when another shard is down."""

KEY_SCANS_PER_TTL = 24
"""How often a shard is scanned for expired idempotency keys, as the number of scans per key
lifetime. With a lifetime of one day, 24 means once an hour."""

FIRST_KEY_SCAN_S = 60.0
"""The maximum seconds between a node becoming a shard's leader and its first scan of that shard for
expired idempotency keys."""

_RETENTION = Actor(cause="retention")


@dataclass(slots=True)
class _Progress:
    """A leader's progress in scanning one shard for expired contexts and idempotency keys."""

    term: int
    key_scan_at_s: float
    """When the next scan for expired idempotency keys is due, on the event loop's clock."""
    key_ordinal: int = 0
    """Where the scan for expired idempotency keys will resume: the database id of the next context
    to check."""
    settings: object = None
    """The retention settings that applied when the leader last looked for expired contexts. If they
    have changed since, all contexts must be checked again."""
    cursors: dict[int, expiry.UpdatePosition] = field(default_factory=dict)
    """Where to resume the scans for expired contexts. There is one scan for each retention period,
    keyed by its length in milliseconds."""


@dataclass(eq=False)
class Expiry:
    """The background task that deletes expired contexts and idempotency keys. `default` is the
    cluster's retention period, or empty if it has none."""

    shards: ShardDirectory
    rules: Rules
    default: str
    has_archive: bool
    clock: ClusterClock
    tenant_of: Callable[[str], str]
    """An expiry closes the public forks that a deletion with this tenant's key would."""
    on_purged: Callable[[], None]

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._key_scan_s = self.rules.keys_ttl_ms / 1000 / KEY_SCANS_PER_TTL
        self._progress: dict[int, _Progress] = {}

    async def run(self) -> None:
        """Keep deleting expired data until cancelled."""
        while True:
            if not await self.round():
                await asyncio.sleep(ROUND_S)

    async def round(self) -> bool:
        """Delete one batch of expired data in each shard that this node leads. Returns whether more
        is left."""
        has_more = False
        for shard in range(self.shards.count):
            replica = self.shards.held(shard)
            if replica is None or not replica.leads or replica.applied_term != replica.group.term:
                continue
            with suppress(ApiError, StorageError):  # The next round or leader repeats it.
                if await self._step(replica):
                    has_more = True
                    await asyncio.sleep(STEP_PAUSE_S)
        return has_more

    async def _step(self, replica: Replica) -> bool:
        replica.machine.check_serves()
        progress = self._progress.get(replica.shard)
        if progress is None or progress.term != replica.group.term:
            first_s = self._loop.time() + min(self._key_scan_s, FIRST_KEY_SCAN_S)
            progress = self._progress[replica.shard] = _Progress(replica.group.term, first_s)
        has_contexts = await self._expire_contexts(replica, progress)
        return await self._forget_keys(replica, progress) or has_contexts

    async def _expire_contexts(self, replica: Replica, progress: _Progress) -> bool:
        machine = replica.machine
        records = [policy.record for policy in machine.policies.values()]
        retentions = self.default, *[record.retention for record in records]
        durations = {ms for one in retentions if (ms := retention_ms(one))}
        is_used = bool(durations) or expiry.has_own_retention(replica.store)
        if is_used or machine.retention.watched_at_ms or machine.retention.default != self.default:
            await self._watch(replica, is_used)
        if not is_used or len(machine.fork_tasks) >= FORK_TASKS_MAX:
            return False
        state, now_ms = machine.retention, self._passed_ms()
        # The scans skip contexts during the grace period after a change of retention, so they start
        # over when such a period ends.
        named = [
            (at_ms, at_ms + HOLD_MS <= now_ms, record.generation)
            for record in records
            for at_ms in (record.retention_since_ms, record.default_until_ms, record.updated_at_ms)
        ]
        settings = named, state.default, state.held_at_ms, machine.reached_ms
        if progress.settings != settings:
            progress.settings, progress.cursors = settings, {}

        # Contexts with their own retention period are found through an index.
        rows = expiry.expired_by_own(replica.store, now_ms, state.held_at_ms, CONTEXTS_PER_STEP)
        has_more = await self._purge(replica, rows, now_ms) == CONTEXTS_PER_STEP
        # For a period set on the cluster or on a policy, walk through the contexts in order of
        # their last write, and remember how far the walk got.
        for duration_ms in sorted(durations):
            if state.held_until_ms(duration_ms) > now_ms:
                continue
            upto_ms = now_ms - duration_ms
            if machine.changes.contexts:  # The cursor must not pass a write that is not stored.
                upto_ms = min(upto_ms, replica.store.applied().clock_ms - 1)
            after = progress.cursors.get(duration_ms, (0, ""))
            if rows := expiry.idle_contexts(replica.store, after, upto_ms, CONTEXTS_PER_STEP):
                await self._purge(replica, rows, now_ms)
                progress.cursors[duration_ms] = rows[-1].updated_at, rows[-1].id
                has_more |= len(rows) == CONTEXTS_PER_STEP
        return has_more

    def _passed_ms(self) -> int:
        return min(self.clock.now_ms(), self.clock.passed_ms())

    async def _watch(self, replica: Replica, is_used: bool) -> None:
        """Write the current time and the default retention period to a shard's Raft log, if an
        update is due. This lets all replicas agree on which contexts have expired.

        Pass `is_used=False` to record that retention has been turned off.
        """
        state, now_ms = replica.machine.retention, self.clock.now_ms()
        is_due = not is_used or abs(now_ms - state.watched_at_ms) >= WATCH_MS
        if is_due or state.default != self.default:
            accepted(await replica.propose(WatchRetention(now_ms, self.default, is_used)))

    async def _purge(self, replica: Replica, rows: Sequence[ContextRow], now_ms: int) -> int:
        """Permanently delete those of the given contexts whose retention period has ended, and
        return how many deletions were proposed to Raft. Raises an `ApiError` if a deletion fails or
        its outcome is unknown."""
        commands, closes = [], replica.known_level() >= ANCESTRY_LEVEL
        for row in rows:
            meta = read_meta(row.record)
            if replica.machine.has_expired(meta, now_ms):
                is_archived = self.has_archive or meta.archive.seq > 0
                commands.append(
                    Purge(
                        row.id,
                        now_ms,
                        self.rules,
                        _RETENTION,
                        if_expired=True,
                        is_archived=is_archived,
                        closed_prefix=self.tenant_of(row.id) if closes else None,
                    )
                )
        if commands:
            await purge_all(replica, commands)
            self.on_purged()
            await replica.flusher.stored()  # or the next step would find them again
        return len(commands)

    async def _forget_keys(self, replica: Replica, progress: _Progress) -> bool:
        if self._loop.time() < progress.key_scan_at_s:
            return False
        keys = expiry.next_keys(replica.store, progress.key_ordinal, KEYS_PER_STEP)
        if keys is None:
            progress.key_scan_at_s, progress.key_ordinal = self._loop.time() + self._key_scan_s, 0
            return False
        now_ms = self._passed_ms()
        before_ms = now_ms - self.rules.keys_ttl_ms + 1
        if keys.oldest_at_ms < before_ms:
            command = ForgetKeys(now_ms, before_ms, progress.key_ordinal, keys.last)
            accepted(await replica.propose(command))
            await replica.flusher.stored()  # so that no flush deletes more than one slice
        progress.key_ordinal = keys.last + 1
        return True
