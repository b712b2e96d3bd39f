"""The main loop of a node's Raft groups, and the writer of the log that they share.

For each group, `Engine` logs new entries, sends messages to other nodes, applies committed entries
and answers the waiting requests. `LogWriter` batches the writes of all groups, so that they share
one fsync.

The order of these steps is essential. An entry counts as stored only after its fsync. After a
failed write, nothing more is written or acknowledged. See the durability rules P1 to P14 in
`docs/internals/architecture.md`.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from context_node.cluster.replication.leadership_log import Leaderships
from context_node.cluster.replication.quiescence import (
    QuiesceNotice,
    agrees,
    led_by,
    quiesce_notice,
)
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shards import host_node
from context_node.raft import BadMessage, MessageKind, OutgoingMessage, Ready, Role, peek_message
from context_node.state.api.errors import Unavailable
from context_node.storage.disk import DiskWatch, Worker, settle
from context_node.storage.errors import DiskFull, StorageCorrupt, StorageError
from context_node.storage.log.log_store import LogStore
from context_node.storage.log.records import ShardRecord

ShardMessage = tuple[int, bytes]
"""(shard, packed Raft message), as sent between nodes. It is a plain tuple for speed."""

GATHER_S = 0.005
"""Writes to the Raft log are collected into batches that share one fsync. This is the longest that
a batch waits for more writes, in seconds."""

# PostgreSQL's `commit_delay` is similar, but sleeps.
QUIET_TURNS = 3
"""How many event loop iterations to wait for another write to the Raft log, so that several writes
can share one fsync.

A new request needs about this many to get from its socket to the log. On an idle node, the wait
takes only microseconds.
"""

JOINING_TURNS = 5
"""How many event loop iterations the next Raft log write waits for a request that has just been
woken. If the request adds an entry in that time, the entry needs no fsync of its own."""


class Engine:
    """Runs Raft for all replicas of a node: writes their log, sends their messages and applies
    their committed entries.

    - `boot`: an id that is unique to this start of the node.
    - `on_failure`: called once, when the log cannot be written. The engine does nothing after that.
    - `send`: sends Raft messages, each with its shard, to a node.
    - `on_snapshot`: called when a leader wants to replace a replica's state.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        log: LogStore,
        *,
        boot: bytes,
        worker: Worker,
        on_failure: Callable[[BaseException], None],
        send: Callable[[int, list[ShardMessage]], None] = lambda _node, _messages: None,
        on_snapshot: Callable[[Replica, Ready], None] = lambda _replica, _ready: None,
        slow_disk_s: float = 0.0,
    ) -> None:
        self.replicas: dict[int, Replica] = {}
        self.applied = 0
        """The number of Raft log entries that this node's replicas have applied since the engine
        started."""
        self.leaderships = Leaderships()
        self.writer = LogWriter(
            loop,
            log,
            worker,
            slow_disk_s=slow_disk_s,
            on_durable=self._records_durable,
            on_failure=self.fail,
        )
        self._loop = loop
        self.log = log
        self._boot = boot
        self._on_failure = on_failure
        self._queue: dict[Replica, None] = {}
        """The replicas with pending Raft work, in the order in which they will be processed."""
        self._is_turn_due = False
        self._send = send
        self._on_snapshot = on_snapshot
        self.has_new_leader = False
        """Whether a replica on this node has just become a leader. A background task polls this
        flag, announces the change to the other nodes, and resets the flag."""
        self._outbox: dict[int, list[ShardMessage]] = {}

    @property
    def failure(self) -> BaseException | None:
        """The error that stopped this node from writing its Raft log, or None if the log works."""
        return self.writer.failure

    @property
    def is_failed(self) -> bool:
        """Whether a storage error has stopped this node from writing its Raft log."""
        return self.writer.failure is not None

    @property
    def disk(self) -> DiskWatch:
        """The monitor that times the Raft log's fsyncs, to detect a slow disk."""
        return self.writer.disk

    def add(self, replica: Replica) -> None:
        """Start running Raft for a replica."""
        self.replicas[replica.shard] = replica
        self.queue(replica)

    def remove(self, replica: Replica, reason: str) -> None:
        """Stop running Raft for a replica, and discard its log records that are not written yet.
        Its pending requests fail, and new ones are refused with `reason`."""
        replica.fail(reason)
        self.leaderships.forget(replica)
        self.writer.forget(replica)

    def queue(self, replica: Replica) -> None:
        """Schedule the processing of a replica's pending Raft work at the end of this event loop
        iteration."""
        replica.is_quiesced = False
        if replica not in self._queue:
            self._queue[replica] = None
            if not self._is_turn_due:
                self._is_turn_due = True
                self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        self._is_turn_due = False
        for replica in tuple(self._queue):
            # Removed first: work that arrives while the group is drained belongs to the next turn.
            del self._queue[replica]
            self._drain(replica)
        # A leader may send entries before its own fsync (P3). Messages that must wait for the disk
        # are in `replica.held`, not in the outbox.
        self._send_outbox()
        self.writer.commit()

    def tick(self) -> dict[int, list[QuiesceNotice]]:
        """Advance the timers of this node's Raft groups by one tick.

        Returns messages for the caller to send, keyed by destination node. Each tells a follower
        that its shard is idle, and that the leader is pausing heartbeats to save traffic.
        """
        notices: dict[int, list[QuiesceNotice]] = {}
        for replica in list(self.replicas.values()):
            # A leader without other members needs ticks only to time out its pending requests.
            if replica.is_quiesced or (
                not replica.has_peers and replica.leads and not replica.has_requests
            ):
                continue
            try:
                if replica in self._queue or (notice := quiesce_notice(replica)) is None:
                    replica.tick()
                    continue
                replica.is_quiesced = True
                for member in replica.members.members - {notice.leader}:
                    notices.setdefault(host_node(member), []).append(notice)
            except Exception as error:
                replica.stop(error)
        return notices

    def quiesce(self, node: int, notices: Iterable[QuiesceNotice]) -> list[int]:
        """Handle an announcement from `node` that it is pausing Raft heartbeats for some idle
        shards that it leads.

        Each local replica that is fully in sync with that leader pauses its election timer. Returns
        the remaining shards, for which the leader should keep sending heartbeats.
        """
        awake = []
        for notice in notices:
            replica = self.replicas.get(notice.shard)
            if replica and host_node(notice.leader) == node and self._confirm(replica, notice):
                replica.is_quiesced = True
            else:
                awake.append(notice.shard)
        self._send_outbox()
        self.writer.commit()
        return awake

    def _confirm(self, replica: Replica, notice: QuiesceNotice) -> bool:
        if replica.failure is not None or replica.is_installing:
            return False
        with suppress(Unavailable), replica.guarding():
            if replica.group.confirm(notice.leader, notice.term, notice.commit):
                self._drain(replica)
                if replica.deferred:
                    replica.is_batch_due = True
                    self._drain(replica)
                return agrees(replica, notice)
        return False

    def wake(self, shards: Iterable[int]) -> None:
        """Resume Raft's heartbeats and election timers for these shards, if they were paused
        because the shards were idle. A woken leader stays active for at least one election
        timeout."""
        for shard in shards:
            if (replica := self.replicas.get(shard)) is not None:
                replica.is_quiesced = False
                replica.awake_until = replica.ticks + replica.election_ticks

    def wake_led_by(self, node: int, silent_ticks: int = 0) -> None:
        """Let the idle shards led by `node` elect new leaders, because that node has stopped
        responding.

        Idle shards have paused their election timers, and this restarts them. `silent_ticks` is how
        long the node has already been silent, which counts towards the election timeout.
        """
        for replica in led_by(self.replicas.values(), node):
            replica.is_quiesced = False
            with suppress(Unavailable), replica.guarding():
                replica.group.note_silence(silent_ticks)

    def receive(self, node: int, messages: Iterable[ShardMessage]) -> None:
        """Deliver Raft messages from the peer `node` to this node's replicas.

        A message is dropped if its recipient is unknown, or if it claims to come from a different
        peer.
        """
        for shard, message in messages:
            replica = self.replicas.get(shard)
            if replica is None or replica.failure is not None or replica.is_installing:
                continue
            try:
                kind, sender, to, _term = peek_message(message)
                if replica.is_quiesced and kind == MessageKind.HEARTBEAT_RESPONSE:
                    continue  # a late response from before quiescing
                if (
                    host_node(sender) == node
                    and to == replica.group.replica_id
                    and replica.group.step(message)
                ):
                    self.queue(replica)
            except BadMessage as error:
                self._loop.call_exception_handler(
                    {
                        "message": f"a peer sent an invalid message for shard {shard}",
                        "exception": error,
                    }
                )
            except Exception as error:
                replica.stop(error)

    def hand_over(self, replica: Replica, to: int) -> bool:
        """Ask Raft to transfer a shard's leadership from the local `replica` to the replica whose
        id is `to`. Returns whether a new transfer was started."""
        with suppress(Unavailable), replica.guarding():
            # Raft declines if the target is not a voter, or is already taking over.
            if replica.group.transfer_leader(to):
                self.leaderships.note_transfer(replica, to)
                self.queue(replica)
                return True
        return False

    def lost(self, node: int) -> None:
        """Report to Raft that messages to `node` may have been lost.

        Each leader on this node then checks what its follower on `node` has received, before it
        sends more log entries.
        """
        for replica in self.replicas.values():
            if replica.has_peers and replica.leads:
                try:
                    for member in replica.members.members:
                        if host_node(member) == node:
                            replica.group.report_unreachable(member)
                except Exception as error:
                    replica.stop(error)

    def _send_outbox(self) -> None:
        """Send the queued Raft messages, in one batch for each node."""
        if self._outbox:
            outbox, self._outbox = self._outbox, {}
            for node, messages in outbox.items():
                self._send(node, messages)

    def _add_to_outbox(self, shard: int, messages: list[OutgoingMessage]) -> None:
        for to, message in messages:
            self._outbox.setdefault(host_node(to), []).append((shard, message))

    def _drain(self, replica: Replica, persisted: int | None = None) -> None:
        """Do all of a replica's pending Raft work: send messages, queue log writes, apply committed
        entries and serve reads.

        raft-rs numbers its log writes. After an fsync, pass the number of the last write that
        reached the disk as `persisted`.
        """
        if replica.failure is not None or self.writer.failure is not None or replica.is_installing:
            return
        group = replica.group
        try:
            if persisted is not None:
                group.persisted(persisted)
                self._add_to_outbox(replica.shard, replica.held.release(persisted))
            if replica.deferred:
                replica.apply((), self._loop.time())
            replica.reads.ask(self._boot, replica.ticks)
            awaits_commits = replica.has_peers and replica.awaits_commits
            while (ready := group.ready(awaits_commits)) is not None:
                if ready.soft_state is not None:
                    self._take_role(replica, *ready.soft_state)
                if replica.has_peers and not self._send_messages(replica, ready):
                    return
                if ready.log_record:
                    self.writer.gather(replica, ready.number, ready.log_record)
                    replica.held.note_record(ready.number)
                if ready.committed:
                    replica.apply(ready.committed, self._loop.time())
                    self.applied += len(ready.committed)
                if ready.read_states:
                    replica.reads.serve(ready.read_states, replica.applied_index)
        except StorageError as error:
            self.fail(error)
        except Exception as error:
            # A bug stops only this replica, so that the node's other shards keep working.
            replica.stop(error)

    def _take_role(self, replica: Replica, leader: int, role: int) -> None:
        self.leaderships.note(replica, leader, role)
        replica.note_role(role)
        self.has_new_leader |= role == Role.LEADER

    def _send_messages(self, replica: Replica, ready: Ready) -> bool:
        """Queue the outgoing Raft messages in `ready`, a batch of output from raft-rs, and return
        True.

        If `ready` announces a snapshot from the leader, start installing that instead and return
        False. The caller must then ignore the rest of `ready`.
        """
        if ready.snapshot is not None:
            replica.expect_snapshot()
            self._on_snapshot(replica, ready)
            return False
        if targets := ready.snapshot_targets:
            replica.announced.note([to for to, _index in targets], replica.ticks)
        self._add_to_outbox(replica.shard, ready.messages)
        # Some messages, such as votes, must be held back until the log has been fsynced.
        if after := ready.messages_after_persist:
            record = ready.number if ready.log_record else 0
            self._add_to_outbox(
                replica.shard, replica.held.hold(after, record, replica.group.persisted_number)
            )
        return True

    def _records_durable(self, promises: list[tuple[Replica, int]]) -> None:
        """Tell replicas that their writes to the Raft log are on disk, so that they can commit and
        apply entries. `promises` lists the writes as (replica, write id)."""
        for replica, number in promises:
            self._drain(replica, number)
        self._send_outbox()
        self.writer.commit()

    # --- the log ------------------------------------------------------------------------------

    def with_log(self, change: Callable[[LogStore], None]) -> None:
        """Modify the Raft log, for example to truncate it, by calling `change(log)` as soon as the
        log is not in use. The modification becomes durable with the next fsync."""
        self.writer.change(change)

    async def log_job(self, job: Callable[[LogStore], Any]) -> None:
        """Run `job` on the Raft log in a worker thread, once all earlier changes to the log are
        durable. To just wait for those changes, pass a job that does nothing."""
        await self.writer.run(job)

    async def settled(self) -> None:
        """Wait until no replica has pending Raft work, and all pending log writes are on disk."""
        while not self.is_failed and (self._queue or not self.writer.is_idle):
            await self.writer.next_idle()

    def fail(self, error: BaseException) -> None:
        """Handle a storage error by stopping the replicas that it affects.

        - If one replica's database is corrupt, only that replica stops.
        - If the disk is full, all replicas refuse writes, but their data stays readable.
        - After any other error, all replicas stop (rule P10 in `docs/internals/architecture.md`).
        """
        if self.is_failed:
            return
        if isinstance(error, StorageCorrupt) and error.path != self.log.path:
            for replica in self.replicas.values():
                if replica.store.path == error.path:
                    replica.fail(error.message)
            return
        self.writer.stop(error)
        for replica in self.replicas.values():
            if isinstance(error, DiskFull):
                replica.refuse_writes("The disk is full; writes are refused until there is space.")
            else:
                replica.fail("The disk failed; this node stopped.")
        self._on_failure(error)

    def close(self) -> None:
        """Stop the thread that writes the Raft log, once it has finished its current work. Callers
        should first flush the replicas' in-memory changes to their databases, if they can."""
        self.writer.close()


class LogWriter:
    """Writes to the Raft log that all of a node's replicas share. Writes are batched, so that many
    need only one fsync.

    After each fsync, `on_durable` is told which writes are now on disk, as (replica, sequence
    number of its write) pairs. `on_failure` is called if the log cannot be written.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        log: LogStore,
        worker: Worker,
        *,
        slow_disk_s: float,
        on_durable: Callable[[list[tuple[Replica, int]]], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        self.failure: BaseException | None = None
        """The error that has permanently stopped writes to the Raft log, or None."""
        self.disk = DiskWatch(slow_disk_s)
        self.commits = 0
        self.records = 0
        self.record_bytes = 0
        self.checkpoints = 0
        self._loop = loop
        self._log = log
        self._worker = worker
        self._on_durable = on_durable
        self._on_failure = on_failure
        self._gathered: list[ShardRecord] = []
        self._promises: list[tuple[Replica, int]] = []
        """The replicas that wait for the next fsync of the Raft log, as (replica, serial number of
        its write) pairs."""
        self._has_changes = False
        """Whether the Raft log has a maintenance change, such as a truncation, that still has to be
        saved to disk."""
        self._jobs: list[tuple[Callable[[], Any], Callable[[BaseException | None], None]]] = []
        self._is_busy = False
        """Whether the worker thread is using the Raft log, for an fsync or a maintenance job.
        Nothing else may touch the log meanwhile."""
        self._is_syncing = False
        self._is_checkpoint_due = False
        self._is_closed = False
        self._is_closing_batch = False
        self._records_seen = 0
        self._quiet_turns = 0
        self._opened_at = 0.0
        self._joining: deque[asyncio.Future[None]] = deque()
        """One future for each request that is delaying its write in order to share an fsync. Each
        new batch of writes to the Raft log resolves one of them."""
        self._idle: asyncio.Event = asyncio.Event()
        self._idle.set()

    # --- batches ------------------------------------------------------------------------------

    def gather(self, replica: Replica, number: int, record: bytes) -> None:
        """Queue a replica's `record` for the next batch of writes to the Raft log. `number` is its
        sequence number from raft-rs, and is passed to this writer's `on_durable` callback once the
        record is on disk."""
        self._gathered.append((replica.shard, record))
        self._promises.append((replica, number))

    def forget(self, replica: Replica) -> None:
        """Discard a replica's queued Raft log writes, because the replica is being removed."""
        self._gathered = [
            (shard, record) for shard, record in self._gathered if shard != replica.shard
        ]
        self._promises = [
            (other, number) for other, number in self._promises if other is not replica
        ]

    def commit(self) -> None:
        """Schedule the queued Raft log writes to be written and fsynced as soon as possible. This
        does not wait for them."""
        if self._is_busy or self.failure is not None or self._is_closed:
            return
        # A job needs the log without an open transaction, so earlier changes are committed first.
        if self._jobs and not self._has_changes:
            self._run_job()
            return
        if not self._gathered and not self._has_changes:
            self._idle.set()
            return
        if not self._is_closing_batch:
            self._is_closing_batch = True
            self._records_seen, self._quiet_turns, self._opened_at = (
                len(self._gathered),
                -JOINING_TURNS if self._wake_one_waiter() else 0,
                self._loop.time(),
            )
            self._loop.call_soon(self._close_batch)

    def _close_batch(self) -> None:
        """Decide whether the current batch of Raft log writes is complete, and write it to disk if
        so. It is complete when writes have stopped arriving, or after `GATHER_S` seconds. Until
        then, this method reschedules itself."""
        records = len(self._gathered)
        self._quiet_turns = 0 if records > self._records_seen else self._quiet_turns + 1
        self._records_seen = records
        if self._quiet_turns < QUIET_TURNS and self._loop.time() - self._opened_at < GATHER_S:
            self._loop.call_soon(self._close_batch)
            return
        self._is_closing_batch = False
        if self._is_busy or self.failure is not None or self._is_closed:
            return  # A job has taken the log. Its end commits the batch.
        if self._gathered or self._has_changes:
            self._write()

    def _write(self) -> None:
        batch, self._gathered = self._gathered, []
        promises, self._promises = self._promises, []
        try:
            if batch:
                self._log.append(batch)
            self._has_changes = False
            self.disk.begin(self._loop.time())
            file = self._log.seal()
        except (StorageError, ValueError) as error:
            self._on_failure(error)
            return
        self.commits += 1
        self.records += len(batch)
        self.record_bytes += sum([len(record) for _, record in batch])
        self._is_busy = self._is_syncing = True
        self._idle.clear()
        try:
            self._worker.sync(file, lambda _none, error: self._synced(promises, error))
        except (OSError, RuntimeError) as error:
            self._synced(promises, error)

    def _synced(self, promises: list[tuple[Replica, int]], error: BaseException | None) -> None:
        """Called when an fsync of the Raft log finishes. Tells the replicas listed in `promises`
        that their writes are on disk, or reports `error` if the fsync failed."""
        if not self._is_syncing:
            return  # `close` has already reported an unknown outcome to the log.
        self.disk.end(self._loop.time())
        self._is_busy = self._is_syncing = False
        try:
            self._log.synced(error)
        except StorageError as failure:
            self._on_failure(failure)
            return
        if self._log.wants_checkpoint and not self._is_checkpoint_due:
            # Before other jobs: under load there is always one, and the WAL would keep growing.
            self._is_checkpoint_due = True
            self._jobs.insert(0, (self._log.checkpoint, self._checkpointed))
        # Start the next commit before notifying the replicas, to keep the disk busy.
        self.commit()
        self._on_durable(promises)

    def _checkpointed(self, error: BaseException | None) -> None:
        self._is_checkpoint_due = False
        self.checkpoints += error is None

    async def next_batch(self, timeout_s: float) -> None:
        """Delay a non-urgent write to the Raft log, so that it can share another write's fsync.

        Returns when the next batch of writes begins, or after `timeout_s`. Each batch wakes only
        one waiting caller.
        """
        opened: asyncio.Future[None] = self._loop.create_future()
        self._joining.append(opened)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await opened

    def _wake_one_waiter(self) -> bool:
        while self._joining:
            opened = self._joining.popleft()
            if not opened.done():
                opened.set_result(None)
                return True
        return False

    # --- other changes, and jobs --------------------------------------------------------------

    def change(self, change: Callable[[LogStore], None]) -> None:
        """Modify the Raft log, for example to truncate it, by calling `change(log)` as soon as the
        log is not in use. The modification becomes durable with the next fsync."""
        if self.failure is not None:
            return
        if self._is_busy:
            # An empty job keeps the change in order with the other jobs. Its callback makes the
            # change on the event loop.
            self._jobs.append((lambda: None, lambda _error: self.change(change)))
            return
        try:
            change(self._log)
        except StorageError as error:
            self._on_failure(error)
            return
        self._has_changes = True
        self.commit()

    async def run(self, job: Callable[[LogStore], Any]) -> None:
        """Run `job(log)` in the worker thread with exclusive use of the Raft log, and wait for it
        to finish. Any exception from the job is raised here."""
        if self.failure is not None:
            return
        finished: asyncio.Future[None] = self._loop.create_future()
        self._jobs.append((lambda: job(self._log), partial(settle, finished, None)))
        self.commit()
        await finished

    def _run_job(self) -> None:
        job, done = self._jobs.pop(0)
        self._is_busy = True
        self._idle.clear()
        self._worker.submit(job, lambda _result, error: self._job_done(done, error))

    def _job_done(
        self, done: Callable[[BaseException | None], None], error: BaseException | None
    ) -> None:
        self._is_busy = False
        if error is not None and isinstance(error, StorageError):
            self._on_failure(error)
        done(error)
        self.commit()

    # --- life ---------------------------------------------------------------------------------

    @property
    def is_idle(self) -> bool:
        """Whether the Raft log has no pending writes, and no fsync or maintenance in progress."""
        return not (self._gathered or self._is_busy or self._is_closing_batch or self._has_changes)

    async def next_idle(self) -> None:
        """Wait until the log writer next runs out of work, or stops after an error."""
        self._idle.clear()
        await self._idle.wait()

    def stop(self, error: BaseException) -> None:
        """Permanently stop writing the Raft log because of `error`. Maintenance jobs that are still
        queued fail with that error."""
        self.failure = error
        jobs, self._jobs = self._jobs, []
        for _, done in jobs:
            done(error)
        self._idle.set()

    def close(self) -> None:
        """Stop the log's worker thread after its current work. Records that are still waiting to be
        written are dropped."""
        self._is_closed = True
        self._worker.close()
        if self._is_syncing:
            self._is_syncing = False
            with suppress(StorageError):
                # The sync has ended, but its outcome will not arrive.
                self._log.synced(OSError("the node was closed during the sync"))
