"""Saves LangGraph's checkpoints (snapshots of a graph's state) in Context Store.

    graph = builder.compile(checkpointer=ContextStoreSaver(Store()))

Each checkpoint is stored as one message for the state, and others for the outputs of the graph's
tasks. LangGraph saves in the background, so the outputs may arrive before the state, and even
before earlier checkpoints.

Only a checkpoint's first message, of either kind, is given an id. When a checkpoint is loaded by
reading backwards, that id shows that all of its outputs have been found.

The chat messages in a state are stored in another context: see `checkpoint_messages.py`.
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
from functools import cache, partial
from hashlib import blake2b
from itertools import islice
from types import EllipsisType
from typing import Any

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
from contextstore.frameworks.checkpoint_messages import (
    STATE,
    KnownMessages,
    MessageBatch,
    MessageReader,
    links_message,
)
from contextstore.frameworks.metadata import Metadata, metadata_for
from contextstore.policies import Policy
from contextstore.store import Context, Store

MARK = {"langgraph": "checkpoints", "memory": False}
"""The metadata of a context that holds LangGraph checkpoints rather than a chat. `memory: False`
keeps its content from being quoted in the user's chats."""
APART = {"messages_apart": True}
"""The metadata of a context that was created for checkpoints without messages of their own. An
erasure names each thread with another kind in its response."""
MESSAGES = None
"""Stands in place of a namespace for the context that holds a thread's messages."""
THREAD_ID_START = re.compile(r"[A-Za-z0-9._:~@-]{0,100}")
"""Matches the leading characters of a LangGraph thread id that are safe to use in a context id."""
FIRST_PAGE = 10
"""How many stored messages to fetch in the first request when looking for a LangGraph checkpoint.
It is small, because each of them can be a megabyte."""
PAGE_MAX = 500
"""The maximum number of stored messages to fetch per request when reading LangGraph checkpoints."""
THREADS_MAX = 10_000
"""The maximum number of LangGraph threads for which the checkpointer remembers what it has already
uploaded. Beyond this, that cache is emptied."""
# The type of the content block that stores a checkpoint, or the output of one task.
RECORD = "data-langgraph"
VALUE = "data-langgraph-value"
"""The type of the content block that stores a large value from a graph's state, such as an image.
Such a value is stored once, instead of in every checkpoint."""
_OF_FORKS = {"forked_from", "forked_at_seq"}
"""The metadata keys that link a copied chat to its original. LangGraph checkpoints inherit their
chat's metadata, but not these keys."""

type Record = dict[str, Any]
type Packed = list[Any]
"""A LangGraph value serialized for storage, as `[encoding name, compressed data in base64,
references]`.

Large strings, such as images, are cut out of the data and stored separately. `references` lists the
`[offset, id]` of each, so that it can be put back. A fourth element says that the data has stubs in
place of messages. It makes a client of 0.6 fail, which would take the stubs for the messages.
"""
type Pack = Callable[[Any, str], Packed]
"""Serializes a value. The second argument is the name of its channel, if it has one."""
type Unpack = Callable[[Packed], Any]


class ContextStoreSaver(BaseCheckpointSaver):
    """A LangGraph checkpointer that saves a graph's state in Context Store.

    Each LangGraph thread gets one context for its checkpoints, plus one per subgraph namespace. The
    checkpoints are stored as messages that are never sent to a model. A large value, such as an
    image, is stored only once per thread.

    The state's messages are stored apart from the checkpoints. Erasing a message in the chat with
    the thread's id erases it in all checkpoints too, and leaves the rest of the state as it is.

    Checkpoints are kept until you call `delete_thread`. They are ordered by when they were saved.
    LangGraph's `DeltaChannel` is supported, but `TranscriptChannel` is not.

    If you also store a chat under the thread's id, its checkpoints get the same id prefix and
    metadata. Erasing that chat with `Store.erase` then erases the checkpoints too.

    Args:
        store: The client.
        policy: The name of a policy. Only its retention period matters here.
        metadata: Metadata for each context, such as `{"user": "42"}`, by which
            `Store.erase` can find it. This can also be a function of the run's
            `RunnableConfig`.
        retention: How long a context is kept after its last write, such as `30d`.
        serde: The serializer for checkpoints. The default is LangGraph's.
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

        def record(pack: Pack) -> Record:
            return {
                "id": checkpoint["id"],
                "parent": get_checkpoint_id(config),
                "checkpoint": pack(checkpoint, STATE),
                "metadata": pack(get_checkpoint_metadata(config, metadata), ""),
            }

        self._add(config, partial(self._configured, config), record)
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
        def record(pack: Pack) -> Record:
            numbered = [
                [WRITES_IDX_MAP.get(channel, number), channel, pack(value, channel)]
                for number, (channel, value) in enumerate(writes)
            ]
            task = {"task": task_id, "path": task_path, "writes": numbered}
            return {"id": get_checkpoint_id(config), **task}

        # The configuration may be the one that `put` has returned, without the app's fields.
        self._add(config, partial(self._context, _location(config)[0]), record)
        if any(channel in WRITES_IDX_MAP for channel, _ in writes):  # No checkpoint may follow.
            self._copy_metadata(_location(config)[0])

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        location = _location(config)
        if not location[1]:  # A run begins. The thread may have been erased since the last one.
            known = self._known(location[0])
            with known.lock:
                self._threads[str(location[0])] = _Thread(messages=known.messages.for_next_run())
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
        """Return what LangGraph needs to rebuild the state fields `channels` at a checkpoint: each
        field's last full value, and the updates made since.

        This is a faster version of the base class's method, which searches the history anew for
        each earlier checkpoint.
        """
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
        self,
        config: RunnableConfig,
        context_of: Callable[[str | None], Context],
        make_record: Callable[[Pack], Record],
    ) -> None:
        """Append a LangGraph checkpoint or task output, after the messages and large values that it
        refers to. `context_of` returns the handle for a namespace. Missing contexts are created."""
        thread_id, namespace = _location(config)
        try:
            record, values = self._packed_record(config, context_of, make_record)
            self._add_values(thread_id, values)
            self._append_record(context_of(namespace), record)
        except NotFound:  # The context is new, or the thread was erased.
            if self._known(thread_id).messages.stubs:
                self._create(config, MESSAGES)
            record, values = self._packed_record(config, context_of, make_record)
            if namespace and values:
                self._create(config, "")
            self._create(config, namespace)
            self._add_values(thread_id, values)
            self._append_record(self._configured(config, namespace), record)

    def _packed_record(
        self,
        config: RunnableConfig,
        context_of: Callable[[str | None], Context],
        make_record: Callable[[Pack], Record],
    ) -> tuple[Record, dict[str, bytes]]:
        """Store a record's new messages. Returns the record, and its large values by id."""
        known, values = self._known(_location(config)[0]), dict[str, bytes]()
        with known.lock:  # Another record must not refer to a message before it is stored.
            try:
                for _ in range(2):
                    batch = MessageBatch(self.serde, known.messages)
                    record = make_record(partial(self._packed, batch, values))
                    appends = [*batch.appends()]
                    # A run's first write keeps the messages from expiring before the checkpoints.
                    if batch.has_messages and not known.has_written_messages:
                        if self._create(config, MESSAGES):
                            continue
                        appends = appends or [[links_message([])]]
                        context_of = partial(self._configured, config)
                    for messages in appends:
                        self._append(context_of(MESSAGES), *messages)
                    known.has_written_messages |= batch.has_messages
                    return record, values
            except BaseException:
                known.messages.forget_records()
                known.has_written_messages = False
                raise
        raise NotFound("The thread is being erased.", code="context_not_found", status=404)

    def _add_values(self, thread_id: str, values: Mapping[str, bytes]) -> None:
        """Upload large values from a graph's state, such as images, skipping those already stored
        for this thread. `values` is keyed by the ids that checkpoints use to refer to them."""
        root, known = self._context(thread_id, ""), self._known(thread_id)
        for id, value in values.items():
            with known.lock:  # LangGraph saves a checkpoint and its writes at the same time.
                if not known.value_ids:
                    root.info()  # Raises NotFound before an upload would.
                if id not in known.value_ids:
                    part = {"type": VALUE, "data": large_values.to_json(value)}
                    self._append(root, {"id": id, "role": "assistant", "parts": [part]})
                    known.value_ids.add(id)

    def _known(self, thread_id: str) -> _Thread:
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

    def _append(self, context: Context, *messages: Record) -> None:
        """Append messages. Raises `NotFound` instead of creating a missing context."""
        self._store._run(context._calls.append(messages, create=False))

    def _create(self, config: RunnableConfig, namespace: str | None) -> bool:
        """Create the context that stores a LangGraph thread's checkpoints, unless it exists. Each
        subgraph gets its own: `namespace` names the subgraph, or is "" for the main graph. Returns
        whether it is new."""
        thread_id = _location(config)[0]
        context, known = self._context(thread_id, namespace), self._known(thread_id)
        with known.lock:
            with suppress(NotFound):
                context.info()
                return False
            self._create_thread(config)
            metadata = self._own_metadata(config, namespace) | APART
            self._new_context(context.id, metadata)
            known.copied = {}
            if namespace is MESSAGES:
                known.messages.forget_records()
            elif not namespace:
                known.value_ids.clear()
            return True

    def _create_thread(self, config: RunnableConfig) -> None:
        """Create the context for a LangGraph thread's chat messages, unless it exists.

        The context gets the checkpointer's metadata, such as the user's id, so that it is found
        when that user's data is erased.
        """
        thread = self._store.context(str(_location(config)[0]))
        with suppress(InvalidRequest):  # No context can have the id of this thread.
            try:
                thread.info()
            except NotFound:
                given = metadata_for(self._metadata, config)
                self._store.context(thread.id, metadata=given, retention=self._retention).update()

    def _new_context(self, id: str, metadata: Mapping[str, Any]) -> None:
        """Create a context as its first append would, so that its policy is its own."""
        settings: dict[str, Any] = {"policy": self._policy, "retention": self._retention}
        self._store.context(id, metadata=metadata, **settings).update()

    def _copy_metadata(self, thread_id: str) -> None:
        """Copy a chat's metadata, such as its user's id, to the contexts that hold its LangGraph
        checkpoints. Erasing that user's data then removes the checkpoints too."""
        known = self._known(thread_id)
        if known.own_fields is None:
            return
        # Read it again each time, because the app may set it after the first checkpoint.
        try:
            metadata = self._store.context(str(thread_id)).info().metadata
        except InvalidRequest, NotFound:  # No context has the id of this thread.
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
        """List the graphs whose checkpoints match a LangGraph `config`, as `(thread id, subgraph
        namespace)` pairs. If `config` is None, list all that are stored."""
        if config is not None and config["configurable"].get("checkpoint_ns") is not None:
            return [_location(config)]
        prefix = "" if config is None else _prefix(_location(config)[0])
        found = self._store.list(prefix, metadata={"langgraph": MARK["langgraph"]}, status="any")
        active = [info.metadata for info in found if info.status == "active"]
        return [(each["thread_id"], each["checkpoint_ns"]) for each in active]

    def _lineage(
        self, thread_id: str, namespace: str, wanted: str | None, first_page: int
    ) -> Iterator[_Saved]:
        """Yield the checkpoint with the id `wanted`, then its parent, its grandparent and so on. If
        `wanted` is None, start at the latest. `first_page` is the size of the first page to
        fetch."""
        # One pass is enough, because LangGraph saves a parent before its child.
        for saved in self._checkpoints(thread_id, namespace, first_page):
            if not wanted or wanted == saved.record["id"]:
                yield saved
                wanted = saved.record["parent"]
                if not wanted:
                    return

    def _checkpoints(self, thread_id: str, namespace: str, first_page: int) -> Iterator[_Saved]:
        """Yield a LangGraph thread's checkpoints with their pending writes, newest first.
        `first_page` is how many stored messages to fetch in the first request."""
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
        self, thread_id: str, namespace: str, saved: _Saved, unpack: Unpack
    ) -> CheckpointTuple:
        record, writes = saved.record, saved.pending_writes()
        return CheckpointTuple(
            _config(thread_id, namespace, record["id"]),
            unpack(record["checkpoint"]),
            unpack(record["metadata"]),
            _config(thread_id, namespace, record["parent"]) if record["parent"] else None,
            [(task, channel, unpack(value)) for task, channel, value in writes],
        )

    def _context(self, thread_id: str, namespace: str | None) -> Context:
        suffix = "messages" if namespace is None else _digest(namespace)
        return self._store.context(_prefix(thread_id) + suffix)

    def _configured(self, config: RunnableConfig, namespace: str | None) -> Context:
        """Return a handle for the context that holds a thread's checkpoints, set up with this
        checkpointer's policy, metadata and retention. `namespace` names the subgraph, if any."""
        return self._store.context(
            self._context(_location(config)[0], namespace).id,
            policy=self._policy,
            metadata=self._own_metadata(config, namespace),
            retention=self._retention,
        )

    def _own_metadata(self, config: RunnableConfig, namespace: str | None) -> dict[str, Any]:
        kind = {"langgraph": "messages"} if namespace is None else {"checkpoint_ns": namespace}
        location = {"thread_id": str(_location(config)[0]), **kind}
        return metadata_for(self._metadata, config) | MARK | location

    def _packed(
        self, batch: MessageBatch, values: dict[str, bytes], value: Any, channel: str
    ) -> Packed:
        """Serialize and compress `value` for storage. Its messages are added to `batch`. Other
        large strings are replaced by ids and added to `values`. The caller stores both."""
        if channel == STATE:
            value = {**value, STATE: batch.without_messages(value[STATE], STATE)}
        elif channel:
            value = batch.without_messages(value, channel)
        kind, data = self.serde.dumps_typed(value)
        rest, cuts = large_values.cut_out(data) if kind == "msgpack" else (data, [])
        places = []
        for position, large in cuts:
            id = "value-" + blake2b(large, digest_size=16).hexdigest()
            values[id] = large
            places.append([position, id])
        packed = [kind, b64encode(zlib.compress(rest)).decode(), places]
        return [*packed, "stubs"] if channel and batch.has_messages else packed

    def _reader(self, thread_id: str) -> Unpack:
        """Return a function that deserializes a thread's stored checkpoint data. Large values such
        as images are stored separately, so the function fetches and caches them as needed."""
        root, known = self._context(thread_id, ""), self._known(thread_id)
        stored = _newest_first(self._context(thread_id, MESSAGES), PAGE_MAX)
        messages = MessageReader(self.serde, known.messages, stored)

        @cache
        def read(id: str) -> bytes:
            message = self._store._run(root._calls.message(id))
            known.value_ids.add(id)
            return large_values.from_json(message["parts"][0]["data"])

        def unpack(packed: Packed) -> Any:
            kind, rest, places, *has_stubs = packed
            cuts = [(position, read(id)) for position, id in places]
            data = large_values.put_back(zlib.decompress(b64decode(rest)), cuts)
            value = self.serde.loads_typed((kind, data))
            return messages.with_messages(value) if has_stubs else value

        return unpack


@dataclass(slots=True)
class _Thread:
    """The checkpointer's cached state for one LangGraph thread."""

    value_ids: set[str] = field(default_factory=set)
    """The ids of the large values in the graph's state, such as images, that are already stored and
    need not be uploaded again."""
    own_fields: set[str] | None = None
    """The metadata keys that the checkpointer sets itself, or None before a run's first checkpoint
    is saved.

    Checkpoints also inherit their chat's metadata, which must not overwrite these keys.
    """
    copied: dict[str, Any] = field(default_factory=dict)
    """The chat's metadata, as last copied to its LangGraph checkpoints. Used to avoid repeating an
    identical copy.

    The metadata includes fields such as the user id, so that erasing a user's data finds the
    checkpoints too.
    """
    messages: KnownMessages = field(default_factory=KnownMessages)
    has_written_messages: bool = False
    """Whether this run has written to the context of the thread's messages."""
    lock: threading.RLock = field(default_factory=threading.RLock)


@dataclass(slots=True)
class _Saved:
    """A stored LangGraph checkpoint and its pending writes, which are the outputs of the tasks in
    the graph's next step."""

    record: Record = field(default_factory=dict)
    tasks: list[Record] = field(default_factory=list)
    """The stored outputs of the graph tasks that ran from this checkpoint, newest first."""
    is_complete: bool = False

    def pending_writes(self) -> list[tuple[str, str, Packed]]:
        """Return the state updates made by the graph tasks that ran from this checkpoint. Each is
        `(task id, state field, serialized value)`, in the order that LangGraph expects."""
        found: dict[tuple[str, int], tuple[Any, tuple[str, str, Packed]]] = {}
        for each in reversed(self.tasks):
            task = each["task"]
            for number, channel, value in each["writes"]:
                # If a task repeats a write index, the first write wins. For negative indexes, which
                # stand for special writes such as errors, the last one wins.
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
    """Return the common id prefix of all contexts that hold a LangGraph thread's checkpoints. It
    contains `~langgraph:`, which tells the server not to list them as chats."""
    # Some apps pass a UUID object as the thread id.
    start = THREAD_ID_START.findall(str(thread_id))[0]
    return f"{start}~langgraph:{_digest(str(thread_id))}:"


def _digest(text: str) -> str:
    return blake2b(text.encode(), digest_size=16).hexdigest()


def _location(config: RunnableConfig) -> tuple[str, str]:
    """Return the thread id and the subgraph namespace from a LangGraph config. The main graph's
    namespace is ""."""
    given = config["configurable"]
    return given["thread_id"], given.get("checkpoint_ns", "")


def _config(thread_id: str, namespace: str, checkpoint_id: str) -> RunnableConfig:
    names = {"thread_id": thread_id, "checkpoint_ns": namespace, "checkpoint_id": checkpoint_id}
    return {"configurable": names}
