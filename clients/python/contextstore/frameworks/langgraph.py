"""A checkpointer of LangGraph.

graph = builder.compile(checkpointer=ContextStoreSaver(Store()))

LangGraph saves in the background, so the writes of a checkpoint may arrive before it, and even
before its ancestors. Invariant: the first record of a checkpoint, be it the checkpoint or a task's
writes, is the only one with a message id. A reader that goes back from the newest record has all
writes when it meets that id.
"""

import asyncio
import re
import threading
import uuid
import zlib
from base64 import b64decode, b64encode
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from hashlib import blake2b
from itertools import islice
from types import EllipsisType
from typing import Any, TypeAlias

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    DeltaChannelHistory,
    get_checkpoint_id,
    get_checkpoint_metadata,
    writes_sort_key,
)

from contextstore.core.errors import Conflict, Deleted, InvalidRequest, NotFound
from contextstore.core.keywords import checked_keywords
from contextstore.frameworks import large_values
from contextstore.frameworks.metadata import Metadata, metadata_for
from contextstore.policies import Policy
from contextstore.store import Context, Store

MARK = {"langgraph": "checkpoints", "memory": False}
"""The metadata that marks a context as checkpoint storage, and keeps other chats from recalling
it."""
THREAD_ID_START = re.compile(r"[A-Za-z0-9._:~@-]{0,100}")
"""Matches the leading characters of a thread id that are valid in a context id."""
FIRST_PAGE = 10
"""Size of the first page when looking for a checkpoint. It is small, as a record can be a
megabyte."""
PAGE_MAX = 500
"""Maximum number of records in a page. Each page is four times as large as the one before."""
THREADS_MAX = 10_000
"""Maximum number of threads for which a checkpointer remembers the large values already stored."""
RECORD = "data-langgraph"
VALUE = "data-langgraph-value"
"""The part types: `RECORD` for a checkpoint or a task's writes, `VALUE` for a large value."""
_OF_FORKS = {"forked_from", "forked_at_seq"}
"""Metadata fields that describe a fork. They are not copied to the contexts with its
checkpoints."""

Record: TypeAlias = dict[str, Any]
Packed: TypeAlias = list[Any]
"""A serialized value as `[type name, compressed data in base64, cuts]`. Each cut is the position
and id of a large value that is stored separately."""
Unpack: TypeAlias = Callable[[Packed], Any]


class ContextStoreSaver(BaseCheckpointSaver):
    """Keeps a thread as one context, and another one for each namespace of a subgraph. Each
    checkpoint and each task's writes are one message. A large value in them, such as a picture, is
    a message of its own, once for the whole thread.

    These messages never reach a model. All checkpoints stay until `delete_thread`. The latest one
    is the one that was saved last. `DeltaChannel` is supported, `TranscriptChannel` is not.

    An erasure that finds the context with the thread's id also removes the checkpoints: their ids
    begin with the thread's id, and each checkpoint copies that context's metadata to them.

    Args:
        store: The client.
        policy: The name of a policy. Only its retention matters here.
        metadata: Metadata of each context, such as the user by whom `erase` finds it. A function
            gets the configuration of the run.
        retention: Time without a write after which a context is purged, such as `30d`.
        serde: The serializer of checkpoints; by default LangGraph's.
    """

    @checked_keywords
    def __init__(
        self,
        store: Store,
        *,
        policy: str | Policy | None = None,
        metadata: Metadata[RunnableConfig] = None,
        retention: str | EllipsisType | None = ...,
        serde: Any = None,
    ) -> None:
        super().__init__(serde=serde)
        self._store = store
        self._policy = policy
        self._metadata = metadata
        self._retention = retention
        self._threads: dict[str, _Thread] = {}

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        thread_id, namespace = _location(config)
        values: dict[str, bytes] = {}
        self._add(
            config,
            self._configured(config, namespace),
            values,
            {
                "id": checkpoint["id"],
                "parent": get_checkpoint_id(config),
                "checkpoint": self._packed(checkpoint, values),
                "metadata": self._packed(get_checkpoint_metadata(config, metadata), values),
            },
        )
        self._known(thread_id).own_fields = {*self._own_metadata(config, namespace)}
        self._copy_metadata(thread_id)
        return _config(thread_id, namespace, checkpoint["id"])

    def put_writes(
        self,
        config: RunnableConfig,
        writes: Sequence[tuple[str, Any]],
        task_id: str,
        task_path: str = "",
    ) -> None:
        values: dict[str, bytes] = {}
        numbered = [
            [WRITES_IDX_MAP.get(channel, number), channel, self._packed(value, values)]
            for number, (channel, value) in enumerate(writes)
        ]
        task = {"task": task_id, "path": task_path, "writes": numbered}
        # The configuration may be the one that `put` has returned, without the app's fields.
        context = self._context(*_location(config))
        self._add(config, context, values, {"id": get_checkpoint_id(config), **task})
        if any(channel in WRITES_IDX_MAP for channel, _ in writes):  # No checkpoint may follow.
            self._copy_metadata(_location(config)[0])

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        location = _location(config)
        if not location[1]:  # A run begins. The thread may have been erased since the last one.
            self._threads.pop(str(location[0]), None)
        saved = next(self._lineage(*location, get_checkpoint_id(config), FIRST_PAGE), None)
        return None if saved is None else self._tuple(*location, saved, self._reader(location[0]))

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        end = None if before is None else get_checkpoint_id(before)
        wanted = None if config is None else get_checkpoint_id(config)
        matching = (
            self._tuple(*location, saved, unpack)
            for location in self._locations(config)
            for unpack in [self._reader(location[0])]
            for saved in self._checkpoints(*location, FIRST_PAGE)
            if wanted in (None, saved.record["id"])
            and (end is None or saved.record["id"] < end)
            and (not filter or _has_fields(unpack(saved.record["metadata"]), filter))
        )
        return islice(matching, None if limit is None else max(limit, 0))

    def get_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        """Return the writes of a checkpoint's ancestors, back to each channel's snapshot. This
        takes one pass, whereas the inherited method searches again for each ancestor."""
        histories: dict[str, DeltaChannelHistory] = {name: {"writes": []} for name in channels}
        unseeded, unpack = set(channels), self._reader(_location(config)[0])
        lineage = self._lineage(*_location(config), get_checkpoint_id(config), PAGE_MAX)
        for ancestor in islice(lineage, 1, None):
            for task, channel, value in reversed(ancestor.pending_writes()):
                if channel in unseeded:
                    histories[channel]["writes"].append((task, channel, unpack(value)))
            values = unpack(ancestor.record["checkpoint"])["channel_values"]
            for channel in unseeded & values.keys():
                histories[channel]["seed"] = values[channel]
                unseeded.remove(channel)
            if not unseeded:
                break
        for history in histories.values():
            history["writes"].reverse()
        return histories

    def delete_thread(self, thread_id: str) -> None:
        for info in [*self._store.list(_prefix(thread_id))]:
            self._store.context(info.id).delete(purge=True)
        with suppress(InvalidRequest, NotFound):
            thread = self._store.context(str(thread_id))
            if not thread.info().last_seq:  # It has only metadata.
                thread.delete(purge=True)

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        return await asyncio.to_thread(self.put, config, checkpoint, metadata, new_versions)

    async def aput_writes(
        self,
        config: RunnableConfig,
        writes: Sequence[tuple[str, Any]],
        task_id: str,
        task_path: str = "",  # LangGraph passes it only if the signature names it.
    ) -> None:
        await asyncio.to_thread(self.put_writes, config, writes, task_id, task_path)

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return await asyncio.to_thread(self.get_tuple, config)

    async def alist(
        self, config: RunnableConfig | None, **named: Any
    ) -> AsyncIterator[CheckpointTuple]:
        for found in await asyncio.to_thread(lambda: [*self.list(config, **named)]):
            yield found

    async def aget_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        read = self.get_delta_channel_history
        return await asyncio.to_thread(read, config=config, channels=channels)

    async def adelete_thread(self, thread_id: str) -> None:
        await asyncio.to_thread(self.delete_thread, thread_id)

    def _add(
        self, config: RunnableConfig, context: Context, values: Mapping[str, bytes], record: Record
    ) -> None:
        """Append a checkpoint or a task's writes, after the large values that the record refers
        to."""
        thread_id, namespace = _location(config)
        try:
            self._add_values(thread_id, values)
            self._append_record(context, record)
        except NotFound:  # The context is new, or the thread was erased.
            if namespace and values:
                self._create(config, "")
            self._create(config, namespace)
            self._add_values(thread_id, values)
            self._append_record(self._configured(config, namespace), record)

    def _add_values(self, thread_id: str, values: Mapping[str, bytes]) -> None:
        """Append the large values that are not stored yet to the thread's root namespace."""
        root, known = self._context(thread_id, ""), self._known(thread_id)
        for id, value in values.items():
            with known.lock:  # LangGraph saves a checkpoint and its writes at the same time.
                if not known.value_ids:
                    root.info()  # Raises NotFound before an upload would.
                if id not in known.value_ids:
                    part = {"type": VALUE, "data": large_values.to_json(value)}
                    self._append(root, {"id": id, "role": "assistant", "parts": [part]})
                    known.value_ids.add(id)

    def _known(self, thread_id: str) -> "_Thread":
        if len(self._threads) > THREADS_MAX:
            self._threads.clear()
        return self._threads.setdefault(str(thread_id), _Thread())

    def _append_record(self, context: Context, record: Record) -> None:
        # Without the nonce, a record that equals the first one would be taken for its retry.
        part = {"type": RECORD, "data": record, "nonce": uuid.uuid4().hex}
        message = {"role": "assistant", "parts": [part]}
        try:
            self._append(context, {**message, "id": _digest(record["id"])})
        except Conflict as error:
            if error.code != "idempotency_conflict":
                raise
            # Only the first record of a checkpoint has an id, which tells readers where to stop.
            self._append(context, message)

    def _append(self, context: Context, message: Record) -> None:
        """Append a message. Raises `NotFound` instead of creating a missing context."""
        self._store._run(context._calls.append([message], create=False))

    def _create(self, config: RunnableConfig, namespace: str) -> None:
        """Create the context of a namespace, unless it exists."""
        thread_id = _location(config)[0]
        context, known = self._context(thread_id, namespace), self._known(thread_id)
        with known.lock:
            with suppress(NotFound):
                context.info()
                return
            self._create_thread(config)
            self._store.context(context.id, metadata=self._own_metadata(config, namespace)).update()
            known.copied = {}
            if not namespace:
                known.value_ids.clear()

    def _create_thread(self, config: RunnableConfig) -> None:
        """Create the context for the thread's messages, unless it exists. An erasure can then find
        it even if only the checkpointer was given the user's metadata."""
        thread = self._store.context(str(_location(config)[0]))
        with suppress(InvalidRequest):  # No context can have the id of this thread.
            try:
                thread.info()
            except NotFound:
                given = metadata_for(self._metadata, config)
                self._store.context(thread.id, metadata=given).update(retention=self._retention)

    def _copy_metadata(self, thread_id: str) -> None:
        """Copy the metadata of the thread's context to its checkpoint contexts, so that erasing a
        user finds both. The app may set that metadata after the first checkpoint."""
        known = self._known(thread_id)
        if known.own_fields is None:
            return
        try:
            metadata = self._store.context(str(thread_id)).info().metadata
        except (InvalidRequest, NotFound):  # No context has the id of this thread.
            return
        fields = {
            name: value
            for name, value in metadata.items()
            if isinstance(value, str | int | float) and name not in known.own_fields | _OF_FORKS
        }
        with known.lock:
            if fields != known.copied:
                for info in [*self._store.list(_prefix(thread_id))]:
                    if not _has_fields(info.metadata, fields):
                        with suppress(Deleted, NotFound):
                            self._store._run(self._store.context(info.id)._calls._merge(fields))
                known.copied = fields

    def _locations(self, config: RunnableConfig | None) -> Sequence[tuple[str, str]]:
        """Return the (thread id, namespace) pairs that `list` must search for this config."""
        if config is not None and config["configurable"].get("checkpoint_ns") is not None:
            return [_location(config)]
        prefix = "" if config is None else _prefix(_location(config)[0])
        found = self._store.list(prefix, metadata={"langgraph": MARK["langgraph"]}, status="any")
        active = [info.metadata for info in found if info.status == "active"]
        return [(each["thread_id"], each["checkpoint_ns"]) for each in active]

    def _lineage(
        self, thread_id: str, namespace: str, wanted: str | None, first_page: int
    ) -> Iterator["_Saved"]:
        """Yield the checkpoint `wanted` (by default the latest), and then its ancestors. One pass
        is enough, because LangGraph saves a parent before its child."""
        for saved in self._checkpoints(thread_id, namespace, first_page):
            if not wanted or wanted == saved.record["id"]:
                yield saved
                wanted = saved.record["parent"]
                if not wanted:
                    return

    def _checkpoints(self, thread_id: str, namespace: str, first_page: int) -> Iterator["_Saved"]:
        """The checkpoints with all their writes, newest first."""
        by_id: defaultdict[str, _Saved] = defaultdict(_Saved)
        waiting: deque[_Saved] = deque()
        for message in _newest_first(self._context(thread_id, namespace), first_page):
            if [part["type"] for part in message["parts"]] != [RECORD]:
                continue  # a large value, a tombstone, or a message of another writer
            record = message["parts"][0]["data"]
            saved = by_id[record["id"]]
            if "writes" in record:
                saved.tasks.append(record)
            elif not saved.record:
                saved.record = record
                waiting.append(saved)
            if message.get("id"):
                by_id.pop(record["id"]).is_complete = True
            while waiting and waiting[0].is_complete:
                yield waiting.popleft()

    def _tuple(
        self, thread_id: str, namespace: str, saved: "_Saved", unpack: Unpack
    ) -> CheckpointTuple:
        record, writes = saved.record, saved.pending_writes()
        return CheckpointTuple(
            _config(thread_id, namespace, record["id"]),
            unpack(record["checkpoint"]),
            unpack(record["metadata"]),
            _config(thread_id, namespace, record["parent"]) if record["parent"] else None,
            [(task, channel, unpack(value)) for task, channel, value in writes],
        )

    def _context(self, thread_id: str, namespace: str) -> Context:
        return self._store.context(_prefix(thread_id) + _digest(namespace))

    def _configured(self, config: RunnableConfig, namespace: str) -> Context:
        """Return a namespace's context with the checkpointer's policy, metadata and retention."""
        return self._store.context(
            self._context(_location(config)[0], namespace).id,
            policy=self._policy,
            metadata=self._own_metadata(config, namespace),
            retention=self._retention,
        )

    def _own_metadata(self, config: RunnableConfig, namespace: str) -> dict[str, Any]:
        location = {"thread_id": str(_location(config)[0]), "checkpoint_ns": namespace}
        return metadata_for(self._metadata, config) | MARK | location

    def _packed(self, value: Any, values: dict[str, bytes]) -> Packed:
        """Serialize and compress a value. Large values inside it are moved to `values`, by id."""
        kind, data = self.serde.dumps_typed(value)
        rest, cuts = large_values.cut_out(data) if kind == "msgpack" else (data, [])
        places = []
        for position, large in cuts:
            id = "value-" + blake2b(large, digest_size=16).hexdigest()
            values[id] = large
            places.append([position, id])
        return [kind, b64encode(zlib.compress(rest)).decode(), places]

    def _reader(self, thread_id: str) -> Unpack:
        """Return a function that deserializes stored values, fetching each large value once."""
        root, known = self._context(thread_id, ""), self._known(thread_id)

        @cache
        def read(id: str) -> bytes:
            message = self._store._run(root._calls.message(id))
            known.value_ids.add(id)
            return large_values.from_json(message["parts"][0]["data"])

        def unpack(packed: Packed) -> Any:
            kind, rest, places = packed
            cuts = [(position, read(id)) for position, id in places]
            data = large_values.put_back(zlib.decompress(b64decode(rest)), cuts)
            return self.serde.loads_typed((kind, data))

        return unpack


@dataclass(slots=True)
class _Thread:
    """The checkpointer's cached state for one LangGraph thread."""

    value_ids: set[str] = field(default_factory=set)
    """The ids of the large values that are already stored."""
    own_fields: set[str] | None = None
    """The metadata keys that the checkpointer sets itself; None before a run's first checkpoint."""
    copied: dict[str, Any] = field(default_factory=dict)
    """The metadata last copied from the thread's context to its checkpoint contexts."""
    lock: threading.Lock = field(default_factory=threading.Lock)


@dataclass(slots=True)
class _Saved:
    """A checkpoint and the writes of its tasks, collected while reading the history backwards."""

    record: Record = field(default_factory=dict)
    tasks: list[Record] = field(default_factory=list)
    """The records with writes, newest first."""
    is_complete: bool = False

    def pending_writes(self) -> list[tuple[str, str, Packed]]:
        """Return the writes as (task, channel, value), in LangGraph's order. If a task repeats a
        write index, the first write wins. For negative indexes, such as errors, the last wins."""
        found: dict[tuple[str, int], tuple[Any, tuple[str, str, Packed]]] = {}
        for each in reversed(self.tasks):
            task = each["task"]
            for number, channel, value in each["writes"]:
                if number < 0 or (task, number) not in found:
                    order = writes_sort_key(each["path"], task, number)
                    found[task, number] = order, (task, channel, value)
        return [write for _, write in sorted(found.values())]


def _has_fields(metadata: Mapping[str, Any], wanted: Mapping[str, Any]) -> bool:
    return all(metadata.get(name) == value for name, value in wanted.items())


def _newest_first(context: Context, limit: int) -> Iterator[dict[str, Any]]:
    before = None
    while True:
        page = context.page(before_seq=before, limit=limit)
        yield from reversed(page.messages)
        before, limit = page.previous, min(4 * limit, PAGE_MAX)
        if before is None:
            return


def _prefix(thread_id: str) -> str:
    """Return the id prefix of a thread's checkpoint contexts. The server leaves ids with
    `~langgraph:` out of its lists of chats."""
    # Some apps pass a UUID object as the thread id.
    start = THREAD_ID_START.findall(str(thread_id))[0]
    return f"{start}~langgraph:{_digest(str(thread_id))}:"


def _digest(text: str) -> str:
    return blake2b(text.encode(), digest_size=16).hexdigest()


def _location(config: RunnableConfig) -> tuple[str, str]:
    """The thread and the namespace of a configuration."""
    given = config["configurable"]
    return given["thread_id"], given.get("checkpoint_ns", "")


def _config(thread_id: str, namespace: str, checkpoint_id: str) -> RunnableConfig:
    names = {"thread_id": thread_id, "checkpoint_ns": namespace, "checkpoint_id": checkpoint_id}
    return {"configurable": names}
