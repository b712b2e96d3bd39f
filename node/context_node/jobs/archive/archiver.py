"""Decides when the shards that this node leads are copied to the Postgres archive.

The archiver runs in a loop. Each round starts one task per shard, called a *turn*, which copies a
few batches of messages. After Postgres commits a batch, the progress is saved in the shard's Raft
log, so that a new leader knows where to continue. If the new leader copies a message again, the
existing row is left unchanged.

A Postgres outage delays only the copying, never a client's write. A problem with one shard delays
only that shard.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass

from context_node.base.backoff import Backoff
from context_node.base.config.settings import ArchiverOptions
from context_node.base.security.files import WatchedSecret
from context_node.base.telemetry.logs import log_unexpected
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.control.health.cluster_view import ArchiveView
from context_node.control.health.copies import WITHOUT_ARCHIVE
from context_node.control.health.services import ServiceHealth
from context_node.jobs.archive.batches import Backlog, BatchLimits
from context_node.jobs.archive.copier import (
    ArchiveCounters,
    Copier,
    LedShard,
    RepeatErasures,
    TurnResult,
)
from context_node.jobs.archive.errors import ArchiveError, Fenced
from context_node.jobs.archive.old_row_expiry import OldRowExpiry
from context_node.jobs.archive.postgres import Postgres
from context_node.jobs.backup.destination import Destination
from context_node.state.api.errors import ApiError
from context_node.state.shard.lineage import Lineage
from context_node.state.shard.shard_state import Event
from context_node.storage.errors import StorageError

logger = logging.getLogger("contextstore.archive")

BACKOFF = Backoff(first_s=0.5, max_s=60.0)

SPREAD, SPREAD_MAX_S = 0.8, 5.0
"""Shards start their periodic copy to Postgres at staggered times, to spread the load. The starts
are spread over `SPREAD * min(flush interval, SPREAD_MAX_S)` seconds."""

BATCHES_AT_ONCE = 4
"""How many batches of one shard's messages the archiver may copy to Postgres in each pass over the
shards."""

CAUSES_OF_ONE_SHARD = frozenset({"differs", "fenced"})
"""The values of `ArchiveError.cause` that concern only one shard. After such an error, the archiver
keeps its connection and continues with the other shards."""

LOGGED_MAX = 100
"""The archiver remembers error messages so that it logs each only once. This limits how many it
remembers, because Postgres can produce any number of different messages."""

COUNT_EVERY_S = 1.0
"""How often, in seconds, to refresh the count of unarchived messages while Postgres is failing."""

PING_S = 10.0
"""Seconds between a node's check-ins with Postgres, which reveal a failover. While there is nothing
to write, a ping goes with each, which reveals an outage or a changed password early."""

LINEAGE_TIMEOUT_S = 5.0

LATE_ENDS_SHARE = 0.75
"""A node warns when its unarchived messages exceed the setting `lag_warn_bytes`. The warning is
cleared only when they fall to this fraction of that limit, so that it does not flap."""


@dataclass(slots=True)
class _Retry:
    """When and why to retry copying one shard to Postgres after a failure."""

    again_at: float
    """When to retry a shard's failed copy to Postgres, as a `loop.time()` value."""
    number: int
    """Number of earlier retries, which determines the backoff."""
    reason: str
    """The text of the error that caused the retry."""


class Archiver:
    """Copies new messages to Postgres in the background, for the shards that this node leads.

    Start `run` as a task, and call `note` whenever a context changes. Failures are retried and
    reported in `health`, never raised.

    Args:
        archive: The Postgres client, which the archiver opens and closes itself.
        cluster_id: Returns this cluster's id. It is called on every connect.
        lineage: Returns this cluster's site, and which clusters it replaces.
        now_ms: Returns the current time in Unix milliseconds.
        jitter: Returns a random number in [0, 1), to vary the retry delays.
    """

    def __init__(
        self,
        shards: ShardDirectory,
        archive: Postgres,
        options: ArchiverOptions,
        *,
        cluster_id: Callable[[], str],
        lineage: Callable[[], Awaitable[Lineage]],
        now_ms: Callable[[], int],
        jitter: Callable[[], float],
        bucket: Destination | None = None,
        repeat_erasures: RepeatErasures | None = None,
    ) -> None:
        self.counters = ArchiveCounters()
        self.health = ServiceHealth()
        self._secret = WatchedSecret(options.postgres_file)
        self._shards, self._archive, self._options = shards, archive, options
        self._cluster_id, self._now_ms, self._jitter = cluster_id, now_ms, jitter
        self._lineage = lineage
        self._led: dict[int, LedShard] = {}
        self._turns: dict[int, asyncio.Task[TurnResult]] = {}
        """The task that is currently copying each shard to Postgres, by shard number. Each shard
        has its own task, so that a slow one does not delay the others."""
        self._retries: dict[int, _Retry] = {}
        self._free = asyncio.Semaphore(options.shards_at_once)
        self._loop = asyncio.get_running_loop()
        self._limits = BatchLimits(options.batch_messages, options.batch_bytes, options.tail_keep)
        self._copier = Copier(
            archive, self.counters, self.health, self._limits, now_ms, bucket, repeat_erasures
        )
        self._old_row_expiry = OldRowExpiry(archive)
        self._is_open = False
        self._reported_revision = 0
        """The revision of the lineage at the last check-in."""
        self._has_more = False
        self._logged: set[str] = set()
        """Error texts that were already logged. Each is logged once while its problem lasts."""
        self._failures = 0
        self._retry_at = self._ping_at = self._check_in_at = 0.0

    def note(self, replica: Replica, event: Event) -> None:
        """Record that a context has changed, so that the change is copied to the archive later.
        This must be cheap, because it runs for every message."""
        led = self._led.get(replica.shard)
        if led is None:
            return
        if event.kind == "purged":
            led.forget(event.context_id)
        elif event.kind == "restored":
            led.is_outdated = True
            self._retry_at, self._failures = 0.0, 0  # It may take over an archive now.
        elif event.context_id:
            led.add(event.context_id, event.bodies, event.grown)

    @property
    def lag_messages(self) -> int:
        """Number of messages not archived yet, in the shards that this node leads."""
        return sum(backlog.messages for backlog in self._backlogs())

    @property
    def lag_bytes(self) -> int:
        """Size in bytes of the messages that are not archived yet."""
        return sum(backlog.bytes for backlog in self._backlogs())

    @property
    def lag_s(self) -> float:
        """Age in seconds of the oldest unarchived message in the shards that this node leads, or 0
        if there is none."""
        oldest = min(
            (since for backlog in self._backlogs() if (since := backlog.oldest_ms) is not None),
            default=None,
        )
        return 0.0 if oldest is None else max(0.0, (self._now_ms() - oldest) / 1000)

    @property
    def lost_contexts(self) -> int:
        """Number of contexts with lost messages: the nodes deleted them after archiving them, but
        they are now missing from Postgres too."""
        return sum(len(led.lost) for led in self._led.values())

    def _backlogs(self) -> Iterator[Backlog]:
        """Yield the queue of unarchived contexts of each shard that this node still leads."""
        for shard, led in self._led.items():
            replica = self._shards.held(shard)
            if replica is not None and replica.leads:
                yield led.reported_backlog

    def lag(self) -> ArchiveView:
        """Report how far the archive is behind, for the cluster's status."""
        return ArchiveView(
            self.counters.is_late, self.lag_messages, self.lag_bytes, round(self.lag_s, 3)
        )

    # --- the loop -----------------------------------------------------------------------------

    async def run(self) -> None:
        """Copy new messages to the archive until cancelled."""
        try:
            while True:
                began = self._loop.time()
                try:
                    self._has_more = await self._round()
                    if not self._has_more:
                        await self._wait(began + self._options.flush_s)
                except Exception as error:
                    await self._fail(as_archive_error(error))
        finally:
            await self._end_turns()
            await self._archive.close()

    async def _wait(self, until: float) -> None:
        """Sleep until the event loop's clock reaches `until`, pinging Postgres regularly. Returns
        early if the Postgres URI changes."""
        while until - self._loop.time() > PING_S:
            await asyncio.sleep(PING_S)
            if await self._has_new_uri():
                return
            await self._archive.ping()
            await self._check_in()
        await asyncio.sleep(max(0.0, until - self._loop.time()))

    async def _has_new_uri(self) -> bool:
        """Return whether the configured Postgres URI has changed. If so, cancel all copying in
        progress and schedule an immediate reconnect."""
        if has_changed := self._secret.has_changed():
            await self._end_turns()
            self._is_open, self._retry_at = False, 0.0
        return has_changed

    async def _fail(self, error: ArchiveError) -> None:
        self._count(error)
        # Connect again, which is the best attempt after any error.
        await self._end_turns()
        self._is_open = False
        pause_s = BACKOFF.pause_s(self._failures, self._jitter())
        if error.cause in WITHOUT_ARCHIVE or error.cause == "foreign":
            pause_s = min(pause_s, PING_S)  # A user's command can end this at any time.
        self._retry_at = self._loop.time() + pause_s
        self._failures += 1
        await asyncio.sleep(min(pause_s, COUNT_EVERY_S))

    def _count(self, error: ArchiveError) -> None:
        self.health.count(error.cause)
        if str(error) not in self._logged:
            if len(self._logged) >= LOGGED_MAX:
                self._logged.clear()
            self._logged.add(str(error))
            logger.warning(
                "copying to the archive failed: %s", error, extra={"event": "archive_failed"}
            )
        self.health.set_failing(error.cause, str(error))

    async def _end_turns(self) -> None:
        for task in self._turns.values():
            task.cancel()
        await asyncio.gather(*self._turns.values(), return_exceptions=True)
        self._turns.clear()

    async def _round(self) -> bool:
        """Make one pass over the shards that this node leads, copying their new messages to
        Postgres.

        Returns True if there is more to do, so the caller should call again without a pause. A
        shard's error is raised only if it may affect all shards, such as a lost connection, and no
        shard could write.
        """
        led = await self._find_led()
        await self._has_new_uri()
        # The backoff is slept in short steps, so that the backlog is still counted during an
        # outage.
        if (left_s := self._retry_at - self._loop.time()) > 0:
            await asyncio.sleep(min(left_s, COUNT_EVERY_S))
            return True
        if not self._is_open:
            await self._open()
        # Until the archive has the site, a recovery there would count as a mere copy.
        has_news = self._shards.lineage.revision != self._reported_revision
        if has_news or self._loop.time() >= self._check_in_at:
            await self._check_in()
        self._begin_turns(led)
        ended = await self._collect_turns()
        has_written = any(turn.has_written for turn in ended.values())
        errors = [turn.error for turn in ended.values() if turn.error is not None]
        shared = [
            error
            for error in errors
            if not (isinstance(error, ArchiveError) and error.cause in CAUSES_OF_ONE_SHARD)
        ]
        # If some shard could write, Postgres is reachable, and the failed shards retry on their
        # own.
        if shared and not has_written:
            raise shared[0]
        await self._check_connection(has_written)
        self._note_failures(ended)
        # Messages about solved problems may be logged again.
        self._logged.intersection_update({retry.reason for retry in self._retries.values()})
        if not self._retries:
            self._note_success()
        return any(turn.has_more for turn in ended.values())

    async def _open(self) -> None:
        self._copier.archive_id = await self._archive.open(
            self._cluster_id(), lineage=await self._known_lineage(), now_ms=self._now_ms()
        )
        self._is_open, self._check_in_at = True, 0.0

    async def _known_lineage(self) -> Lineage | None:
        """Return the lineage if it can be read now. Copying goes on without it."""
        with suppress(ApiError, TimeoutError):
            async with asyncio.timeout(LINEAGE_TIMEOUT_S):
                return await self._lineage()
        return None

    async def _check_in(self) -> None:
        """Tell Postgres that the cluster runs and how far it is archived, and learn which of this
        node's shards must be compared with it."""
        # Only the nodes that store the lineage report it, which costs no round trip.
        lineage = self._shards.lineage if self._shards.lineage.revision else None
        complete_ms = {
            shard: led.complete_ms for shard, led in self._led.items() if led.complete_ms
        }
        # A turn may finish its comparison while the response is under way.
        comparing = {shard: led.uncompared for shard, led in self._led.items()}
        server, compared = await self._archive.check_in(
            self._now_ms(), self._shards.count, complete_ms, lineage
        )
        self._copier.server = server
        for shard, led in self._led.items():
            if shard not in compared and comparing.get(shard) != server:
                led.suspect(server)
        self._reported_revision = lineage.revision if lineage else 0
        self._check_in_at = self._loop.time() + PING_S

    async def _collect_turns(self) -> dict[int, TurnResult]:
        """Wait up to `flush_s` seconds for the tasks that copy shards to Postgres. Return `{shard:
        result}` for those that have finished, and leave the others running."""
        if self._turns:
            await asyncio.wait(self._turns.values(), timeout=self._options.flush_s)
        done = {
            shard: self._turns.pop(shard)
            for shard, task in list(self._turns.items())
            if task.done()
        }
        # A turn is cancelled when its shard closes while it waits for the log.
        return {shard: task.result() for shard, task in done.items() if not task.cancelled()}

    def _note_success(self) -> None:
        """Update the archive's health after a pass over the shards that left no failure to retry.

        The archive is reported as healthy unless it has lost messages or has fallen too far behind.
        """
        if self.health.view.cause not in ("", "hole", "late"):
            logger.info("the archive is connected", extra={"event": "archive_connected"})
        # This is checked before the lag, which it can cause: the messages of these contexts stay
        # pending until the rows are restored.
        if lost := self.lost_contexts:
            self.health.set_failing(
                "hole",
                f"The archive lost trimmed messages of {lost} contexts, which the log names:"
                " restore its rows from a backup. If another cluster had the archive and has purged"
                " those contexts, purge them here too.",
            )
        elif self.counters.is_late:
            self.health.set_failing(
                "late",
                "Messages arrive faster than Postgres accepts them: more than"
                f" {self._options.lag_warn_bytes} bytes are pending.",
            )
        else:
            self.health.set_healthy()

    def _begin_turns(self, led: dict[int, Replica]) -> None:
        for shard in self._retries.keys() - led.keys():
            del self._retries[shard]
        now = self._loop.time()
        due = [
            shard
            for shard in led
            if shard not in self._turns
            and ((retry := self._retries.get(shard)) is None or retry.again_at <= now)
        ]
        # Not all at once: client requests then wait for one shard's batch and its log entries, not
        # for those of all shards.
        spread_s = 0.0 if self._has_more else SPREAD * min(self._options.flush_s, SPREAD_MAX_S)
        for index, shard in enumerate(due):
            turn = self._turn(led[shard], spread_s * index / len(due))
            self._turns[shard] = asyncio.create_task(turn, name=f"archive-{shard}")

    async def _check_connection(self, has_written: bool) -> None:
        if not has_written:
            if self._loop.time() <= self._ping_at:
                return
            await self._archive.ping()
        self._failures = 0
        self._ping_at = self._loop.time() + PING_S

    def _note_failures(self, turns: dict[int, TurnResult]) -> None:
        for shard, turn in turns.items():
            if turn.error is None:
                self._retries.pop(shard, None)
                continue
            error = as_archive_error(turn.error)
            self._count(error)
            before = self._retries.get(shard)
            # A shard that makes any progress keeps the shortest pause.
            number = 0 if before is None or turn.has_written else before.number + 1
            again_at = self._loop.time() + BACKOFF.pause_s(number, self._jitter())
            self._retries[shard] = _Retry(again_at, number, str(error))

    async def _find_led(self) -> dict[int, Replica]:
        """Return the replicas that are leaders on this node, by shard number. A replica that has
        just become the leader is first scanned for unarchived messages."""
        # Until a new leader has applied an entry of its own term, it may not know which archive its
        # shard uses.
        led = {
            one.shard: one
            for one in self._shards.all()
            if one.leads and one.applied_term == one.group.term
        }
        for shard in self._led.keys() - led.keys():
            del self._led[shard]
        for replica in led.values():
            if not replica.leads:
                continue  # lost its leadership while another shard was scanned
            term = replica.group.term
            known = self._led.get(replica.shard)
            if known is None or known.is_outdated or known.term != term:
                former = None if known is None else known.reported_backlog
                backlog = Backlog(self._now_ms, self._limits.is_behind)
                known = self._led[replica.shard] = LedShard(term, backlog, former_backlog=former)
                self._check_in_at = 0.0  # The last leader may have left a comparison unfinished.
            if not known.is_scanned:
                try:
                    async for stored in replica.scan():
                        known.backlog.add_found(replica, stored)
                    known.is_scanned, known.former_backlog = True, None
                except StorageError as error:
                    logger.info(
                        "archiving of shard %d is postponed: %s",
                        replica.shard,
                        error,
                        extra={"event": "archive_shard_delayed"},
                    )
        # Nothing above needs Postgres, so the lag is reported even during an outage.
        self._log_if_late()
        return led

    def _log_if_late(self) -> None:
        counters, waiting, most = self.counters, self.lag_bytes, self._options.lag_warn_bytes
        if not counters.is_late and waiting > most:
            logger.warning(
                "the archive is late: %d bytes are pending, more than archive_lag_warn_bytes; they"
                " fill the disks until they are copied",
                waiting,
                extra={"event": "archive_late"},
            )
            counters.is_late = True
        elif counters.is_late and waiting <= LATE_ENDS_SHARE * most:
            logger.info(
                "the archive is no longer late: %d bytes are pending",
                waiting,
                extra={"event": "archive_caught_up"},
            )
            counters.is_late = False

    async def _turn(self, replica: Replica, after_s: float) -> TurnResult:
        await asyncio.sleep(after_s)
        has_written = has_more = False
        for _ in range(BATCHES_AT_ONCE):
            try:
                turn = await self._batch(replica)
            except Exception as error:
                return TurnResult(has_written, error=error)
            has_written, has_more = has_written or turn.has_written, turn.has_more
            # If the shard must be scanned again, that comes first.
            if not has_more or (led := self._led.get(replica.shard)) is None or led.is_outdated:
                break
        return TurnResult(has_written, has_more)

    async def _batch(self, replica: Replica) -> TurnResult:
        async with self._free:
            led = self._led.get(replica.shard)
            if (
                led is None
                or led.is_outdated
                or not led.is_scanned
                or not replica.leads
                or led.term != replica.group.term
            ):
                # The leadership has changed since the round began.
                return TurnResult()
            turn = await self._copier.turn(replica, led)
            if led.complete_ms and not turn.has_more:
                with suppress(Fenced):  # The next leader does it.
                    await self._old_row_expiry.step(replica, led.term, self._now_ms())
            return turn


def as_archive_error(error: BaseException) -> ArchiveError:
    """Convert any exception to an `ArchiveError`, so that the archiver can retry instead of
    crashing the node. Exceptions of other types are logged as unexpected."""
    if isinstance(error, ArchiveError):
        return error
    log_unexpected(logger, "the archiver", error)
    return ArchiveError("unexpected", f"unexpected {type(error).__name__}; see the log")
