"""Keeps a node's embedding vectors up to date with the messages in its replicas.

When a context changes, the indexer embeds its new messages and deletes the vectors of erased ones.
After a restart or a Raft snapshot, it scans the whole shard for changes that it has missed.

Invariant: deleting vectors never waits for the embedding model, and a message's vector is never
stored after the message was erased.
"""

import asyncio
import logging
import traceback
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final, Protocol, cast

import apsw

from context_node.base.backoff import Backoff
from context_node.base.config.settings import EmbeddingOptions
from context_node.base.security.files import WatchedSecret
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.control.health.services import ServiceHealth
from context_node.control.placement.shard_ids import shard_for
from context_node.jobs.embeddings.model import Model, is_same_model, model_input
from context_node.jobs.embeddings.store import EmbeddingCounters, Progress, Row, VectorStore
from context_node.jobs.summaries.calls import RunError
from context_node.state.api.errors import ApiError
from context_node.state.messages.texts import message_text
from context_node.state.shard.context import BodyRow, Context, ContextMeta, read_meta
from context_node.state.shard.shard_state import Event
from context_node.storage.disk import Worker
from context_node.storage.errors import StorageError
from context_windows.window.ranges import Range

logger = logging.getLogger("contextstore.embeddings")


QUEUED_MAX: Final = 10_000
"""Maximum number of contexts in the queue for embedding. Contexts that do not fit are picked up
later by scanning their shard."""

BATCH_TEXTS: Final = 32
"""Maximum number of texts in one call to the model. This is the default limit of Hugging Face's
Text Embeddings Inference server."""

BATCH_BYTES: Final = 1 << 20
"""Maximum bytes of messages to read from one context for one call to the embedding model."""

PAGE_CONTEXTS: Final = 200
"""Number of contexts that the indexer checks for missing or obsolete vectors before it lets other
tasks run."""

LINGER_S: Final = 0.02
"""Seconds to wait for more messages after one arrives, so that they can be embedded in a single
call."""

WATCH_S: Final = 0.5
"""Seconds between the indexer's checks for erased messages whose vectors must be deleted, and for
shards that have moved to or from this node."""

PROBE_S: Final = 60.0
"""Interval between checks that the embedding model in use has not been replaced."""

RESCAN_S: Final = 30.0
"""Seconds to wait before trying again to embed messages that could not be read, for example because
the Postgres archive was down."""

BACKOFF: Final = Backoff(first_s=0.5, max_s=60.0)


class Histories(Protocol):
    """Reads a context's messages from the node or the archive. Implemented by
    `service.history.HistoryReader`."""

    def read(
        self, replica: Replica, context: Context, ranges: Sequence[Range], *, bytes_max: int
    ) -> Awaitable[list[BodyRow]]: ...


@dataclass(slots=True)
class _Step:
    """The messages that one context contributes to a call to the embedding model, and the resulting
    vectors."""

    before: Progress
    seq: int
    """The seq of the context's last message in this batch of messages to embed."""
    bodies: list[BodyRow] = field(default_factory=list)
    rows: list[Row] = field(default_factory=list)


def belongs_to(progress: Progress, meta: ContextMeta) -> bool:
    """Return whether the stored vectors described by `progress` belong to this context, and not to
    a deleted context that had the same id."""
    return (progress.incarnation, progress.created_at_ms) == (meta.incarnation, meta.created_at_ms)


class Indexer:
    """Embeds new messages and deletes the vectors of erased ones, in the background.

    Run `run` as a task, and call `note` whenever a context changes. `jitter` returns random numbers
    in [0, 1), which vary the retry delays.
    """

    def __init__(
        self,
        options: EmbeddingOptions,
        model: Model,
        store: VectorStore,
        shards: ShardDirectory,
        histories: Histories,
        jitter: Callable[[], float],
    ) -> None:
        self.counters = EmbeddingCounters()
        self.health = ServiceHealth()
        self._name = options.model or ""
        self._key = WatchedSecret(options.key_file)
        self._model = model
        self._store = store
        self._shards = shards
        self._histories = histories
        self._jitter = jitter
        self._loop = asyncio.get_running_loop()
        self._worker = Worker(self._loop, "vectors")
        self._queue: dict[str, None] = {}
        """The ids of the contexts that may have messages to embed, in the order they were queued.
        The dict serves as an ordered set."""
        self._batch: list[str] = []
        """The ids of the contexts that are being embedded right now."""
        self._scans: dict[int, tuple[float, str]] = {}
        """The shards that must still be scanned for messages without embeddings, as `{shard: (time
        to resume the scan, last context id scanned)}`."""
        self._erased: set[str] = set()
        """The ids of contexts that may still have embeddings of erased messages, and await
        cleanup."""
        self._examined: dict[int, object] = {}
        """The shards that have been checked for obsolete embeddings, such as those of erased
        messages.

        Each value is the shard's database at the time, or None if this node had none. A shard is
        checked again when its database is replaced.
        """
        self._changing = asyncio.Lock()
        """Serializes changes to the vector database, so that storing new vectors cannot race with
        deleting those of erased messages."""
        self._has_work = asyncio.Event()

    @property
    def queued(self) -> int:
        """The approximate number of contexts that are waiting for embeddings. Each shard that has
        not been checked yet adds 1, since it may hold some."""
        unexamined = self._shards.count - len(self._examined)
        return len(self._queue) + len(self._batch) + len(self._scans) + unexamined

    def note(self, replica: Replica, event: Event) -> None:
        """React to a change of a context: queue its new messages for embedding, and its erased
        messages for deletion of their vectors. This must be cheap, because it runs for every
        message."""
        if event.kind == "restored":
            self._examined.pop(replica.shard, None)
        elif event.kind in ("purged", "message_erased"):
            self._erased.add(event.context_id)
            # A cached query may be the text of the erased message.
            self._model.forget_queries()
        if event.context_id and event.kind != "purged":
            self.enqueue(event.context_id)

    def enqueue(self, context_id: str) -> None:
        """Queue a context for embedding. If the queue is full, schedule a scan of its shard
        instead."""
        if len(self._queue) < QUEUED_MAX or context_id in self._queue:
            self._queue[context_id] = None
        else:
            self._scans[shard_for(context_id, self._shards.count)] = (0.0, "")
        self._has_work.set()

    async def run(self) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._keep_embedding(), name="embedding")
                group.create_task(self._keep_deleting(), name="deleting vectors")
        finally:
            await self._model.close()
            self._worker.close()
            self._store.close()

    async def in_thread[T](self, job: Callable[[], T], *, is_deleting: bool = False) -> T:
        """Run `job` on the vector database's thread, and return its result. Raises `RunError` if
        the database fails.

        After any failure other than a full disk, the database is deleted and rebuilt. Set
        `is_deleting` for a job that erases user data: a full disk then deletes the database too, so
        the data cannot survive.
        """
        if self._worker.is_closed:
            raise RunError("store", "The node is stopping.")
        try:
            return cast(T, await self._worker.run(job))
        except (apsw.Error, OSError) as error:
            # Even on a full disk, erased data must go. Removing the file needs no space.
            if is_deleting or not isinstance(error, apsw.FullError):
                self._model.suspend()
                self._worker.submit(self._store.reset, lambda *_: None)
            raise RunError("store", f"The file of vectors failed: {error}") from None

    def _replica(self, shard: int) -> Replica | None:
        """Return this node's replica of a shard, or None if it is absent or not ready to be
        read."""
        replica = self._shards.held(shard)
        if replica is None or not replica.is_healthy or replica.is_installing:
            return None
        return None if replica.machine.restore.is_running else replica

    def _failed(self, error: Exception) -> RunError:
        """Count and log an error from embedding, and return it converted to a `RunError`."""
        if not isinstance(error, RunError):
            # Only the location and the type: the message may quote a conversation.
            where = "".join(traceback.format_tb(error.__traceback__))
            error = RunError("unexpected", f"{type(error).__name__}\n{where}")
        self.health.count(error.cause)
        logger.warning(
            "embeddings failed, so search uses only keywords: %s",
            error,
            extra={"event": "embedding_failed", "cause": error.cause, "reason": str(error)},
        )
        return error

    # --- embedding ----------------------------------------------------------------------------

    async def _keep_embedding(self) -> None:
        model, retry, probed_s = self._model, 0, 0.0
        while True:
            try:
                is_old = self._loop.time() > probed_s + PROBE_S and model.is_used
                if self._key.has_changed() or not model.fingerprint or model.is_suspect or is_old:
                    await self._adopt(await model.probe())
                    probed_s = self._loop.time()
                if len(self._queue) < QUEUED_MAX // 2 and await self._scan():
                    await asyncio.sleep(0)
                elif not self._queue:
                    self._has_work.clear()
                    with suppress(TimeoutError):
                        async with asyncio.timeout(WATCH_S):
                            await self._has_work.wait()
                    await asyncio.sleep(LINGER_S)
                if self._queue:
                    await self._embed_batch()
                    retry = 0
                self.health.set_healthy()
            except Exception as error:
                model.suspend()
                failure = self._failed(error)
                self.health.set_failing(failure.cause, str(failure).partition("\n")[0])
                pause_s = BACKOFF.pause_s(retry, self._jitter())
                await self._key.wait(max(pause_s, failure.retry_after_s))
                retry += 1

    async def _adopt(self, fingerprint: bytes) -> None:
        """Start using the embedding model that `fingerprint` identifies. If the stored vectors come
        from another model, delete them and have all messages embedded again."""
        async with self._changing:
            name, stored = await self.in_thread(self._store.model)
            if name != self._name or not is_same_model(stored, fingerprint):
                self._model.suspend()
                await self.in_thread(partial(self._store.begin_model, self._name, fingerprint))
                self._scans = dict.fromkeys(range(self._shards.count), (0.0, ""))
                if stored:
                    logger.info(
                        "the model has changed, so everything is embedded again",
                        extra={"event": "embedding_model_changed"},
                    )
                stored = fingerprint
            self._model.adopt(stored)

    async def _scan(self) -> bool:
        """Check the next few contexts of a shard that is being scanned for missing vectors, and
        queue those that need embedding. Returns False if no shard is due for a scan."""
        now_s = self._loop.time()
        shard = next((shard for shard, (at_s, _) in self._scans.items() if at_s <= now_s), None)
        if shard is None:
            return False
        position, replica = self._scans[shard], self._replica(shard)
        rows, metas = [], {}
        if replica is not None:  # If not, it is examined when it is back.
            with suppress(StorageError):
                rows = replica.store.list_contexts(after=position[1], limit=PAGE_CONTEXTS)
            metas = {row.id: read_meta(row.record) for row in rows}
            loaded = replica.machine.contexts
            metas |= {each: loaded[each].meta for each in metas if each in loaded}
            # The first page also covers the contexts that are not in the database yet.
            if not position[1]:
                metas |= {each.id: each.meta for each in replica.machine.changes.contexts.values()}
        found = await self.in_thread(partial(self._store.progress, list(metas)))
        # The scan may have been restarted while the thread ran.
        if self._scans.get(shard) is position:
            if rows:
                self._scans[shard] = (0.0, rows[-1].id)
            else:
                del self._scans[shard]
        for context_id, meta in metas.items():
            known = found.get(context_id)
            if known is None or not belongs_to(known, meta) or known.seq < meta.sealed_seq:
                self._queue[context_id] = None
        return True

    async def _embed_batch(self) -> None:
        """Compute and store embeddings for one batch of messages, taken from the contexts that have
        waited longest. A context with messages left over is queued again."""
        self._batch = again = list(islice(self._queue, BATCH_TEXTS))
        for context_id in self._batch:
            del self._queue[context_id]
        try:
            fingerprint = self._model.fingerprint
            found = await self._reconcile(self._batch)
            behind = [each for each, meta in found if each.seq < meta.sealed_seq]
            count = BATCH_TEXTS // max(1, len(behind))
            steps = [step for each in behind if (step := await self._step(each, count))]
            await self._embed_bodies(steps)
            again = await self._store_steps(steps, fingerprint)
        finally:
            self._batch = []
            self._queue |= dict.fromkeys(again)

    async def _step(self, progress: Progress, count: int) -> _Step | None:
        """Read up to `count` of a context's messages that are not embedded yet. Returns None if
        they cannot be read now."""
        replica = self._replica(progress.shard)
        try:
            context = None if replica is None else replica.context(progress.id)
            if replica is None or context is None or not belongs_to(progress, context.meta):
                return None
            meta = context.meta
            erased = {each.seq for each in meta.history.erasures}
            last = min(meta.sealed_seq, progress.seq + count)
            bodies = await self._histories.read(
                replica, context, [(progress.seq + 1, last)], bytes_max=BATCH_BYTES
            )
        except ApiError, StorageError:
            self._scans[progress.shard] = (self._loop.time() + RESCAN_S, "")
            return None
        left = [row for row in bodies if row[0] not in erased]
        return _Step(progress, bodies[-1][0], left) if bodies else None

    async def _embed_bodies(self, steps: Sequence[_Step]) -> None:
        def read_texts() -> list[tuple[_Step, int, str]]:
            return [
                (step, seq, text)
                for step in steps
                for seq, body in step.bodies
                if (text := model_input(message_text(body)))
            ]

        wanted = await self.in_thread(read_texts)
        vectors = await self._model.embed([text for _, _, text in wanted])
        for (step, seq, _), vector in zip(wanted, vectors, strict=True):
            if vector is not None:
                step.rows.append((seq, vector))
                self.counters.messages += 1

    async def _store_steps(self, steps: Sequence[_Step], fingerprint: bytes) -> list[str]:
        """Store newly computed vectors, and return the ids of the contexts that need more
        embedding. `fingerprint` identifies the model that computed them."""
        async with self._changing:
            # Vectors from a model that has since been replaced cannot be compared with new ones.
            if not fingerprint or fingerprint != self._model.fingerprint:
                return self._batch
            metas = self._metas([step.before.id for step in steps])
            # Skip contexts with a new erasure, because one of the vectors may be the erased
            # message's.
            batch = [
                (step.before._replace(seq=step.seq), step.rows)
                for step in steps
                if (meta := metas.get(step.before.id)) is not None
                and belongs_to(step.before, meta)
                and step.before.erasures == len(meta.history.erasures)
            ]
            await self.in_thread(partial(self._store.add, batch))
        done = {
            each.id for each, _ in batch if (meta := metas[each.id]) and each.seq >= meta.sealed_seq
        }
        return [step.before.id for step in steps if step.before.id not in done]

    # --- deleting -----------------------------------------------------------------------------

    async def _keep_deleting(self) -> None:
        while True:
            try:
                while self._erased:
                    count = min(PAGE_CONTEXTS, len(self._erased))
                    await self._reconcile([self._erased.pop() for _ in range(count)])
                for shard in range(self._shards.count):
                    await self._examine(shard)
            except Exception as error:
                self._failed(error)
                self._examined.clear()
                await asyncio.sleep(RESCAN_S)
            await asyncio.sleep(WATCH_S)

    async def _examine(self, shard: int) -> None:
        """Bring a shard's embedding vectors up to date if the indexer may have missed changes to
        its messages, as after a restart or a restore."""
        replica = self._replica(shard)
        if replica is None and not self._has_left(shard):
            self._examined.pop(shard, None)
            return
        database = None if replica is None else replica.store
        if shard in self._examined and self._examined[shard] is database:
            return
        self._examined[shard] = database
        self._scans[shard] = (0.0, "")
        after = ""
        while page := await self.in_thread(partial(self._store.ids, shard, after, PAGE_CONTEXTS)):
            await self._reconcile(page)
            after = page[-1]

    def _has_left(self, shard: int) -> bool:
        return self._shards.closed_reason is None and self._shards.held(shard) is None

    async def _reconcile(self, context_ids: Sequence[str]) -> list[tuple[Progress, ContextMeta]]:
        """Delete these contexts' obsolete vectors, such as those of erased messages. Returns an
        (embedding progress, context state) pair for each context that still exists."""
        async with self._changing:
            found = await self.in_thread(partial(self._store.progress, context_ids))
            gone, kept, present = [], [], []
            for context_id, meta in self._metas(context_ids).items():
                known = found.get(context_id)
                if known is not None and (meta is None or not belongs_to(known, meta)):
                    gone.append(context_id)
                    known = None
                if meta is None:
                    continue
                # After a repair that lost writes, a seq may get another message.
                seq = 0 if known is None else min(known.seq, meta.sealed_seq)
                shard = shard_for(context_id, self._shards.count)
                erasures = len(meta.history.erasures)
                now = Progress(
                    context_id, shard, meta.incarnation, meta.created_at_ms, seq, erasures
                )
                if known is not None and known != now:
                    kept.append((now, [each.seq for each in meta.history.erasures]))
                present.append((now, meta))
            if gone or kept:
                await self.in_thread(partial(self._store.delete, gone, kept), is_deleting=True)
        return present

    def _metas(self, context_ids: Sequence[str]) -> dict[str, ContextMeta | None]:
        """Return the current state of each context, by id, without loading its messages. The value
        is None if the context does not exist on this node. Contexts whose shard is temporarily
        unreadable are omitted."""
        metas: dict[str, ContextMeta | None] = {}
        for context_id in context_ids:
            shard = shard_for(context_id, self._shards.count)
            with suppress(StorageError):
                if (replica := self._replica(shard)) is not None:
                    metas[context_id] = _find_meta(replica, context_id)
                elif self._has_left(shard):
                    metas[context_id] = None
            if context_id not in metas:
                self._examined.pop(shard, None)
        return metas


def _find_meta(replica: Replica, context_id: str) -> ContextMeta | None:
    if (context := replica.machine.contexts.get(context_id)) is not None:
        return context.meta
    row = replica.store.context_by_id(context_id)
    is_there = row is not None and row.ordinal not in replica.machine.changes.purged
    return read_meta(row.record) if row is not None and is_there else None
