"""Limits how much memory a node uses to cache contexts.

The least recently used contexts are dropped in two stages. First the older messages of their
windows are dropped, since an append does not need them. Later the whole context is evicted, and is
read from the database again on its next use.

A context is never evicted while it has unsaved changes. An open stream does not keep it, because a
node may have more idle tabs than this cache has room for.
"""

from collections import OrderedDict
from collections.abc import Mapping

from context_node.cluster.replication.replica import Replica
from context_node.state.shard.context import Context

CONTEXT_BYTES, ITEM_BYTES, EXTENT_BYTES = 3_000, 550, 200
"""Measured memory overheads in bytes, for estimating the size of the context cache: per context,
per message in memory, and per pointer to messages on disk."""

Key = tuple[int, str]
"""Identifies a context in the cache, as (shard number, context id)."""


def context_bytes(context: Context) -> int:
    """Estimate how many bytes of memory a cached context uses."""
    window = context.window
    loaded = window.loaded_bytes + ITEM_BYTES * window.loaded_count
    size = CONTEXT_BYTES + loaded + EXTENT_BYTES * len(window.extents or ())
    size += len(context.preamble.instructions) + len(context.preamble.tools)
    if context.meta.opened:
        size += sum([len(body) for _, body, _ in context.tail])
    return size


class _Queue:
    """An LRU queue of cached contexts, which tracks the memory size of each and their total."""

    def __init__(self) -> None:
        self.sizes: OrderedDict[Key, int] = OrderedDict()
        self.bytes = 0

    def add(self, key: Key, size: int) -> None:
        self.sizes[key] = size
        self.bytes += size

    def remove(self, key: Key) -> None:
        self.bytes -= self.sizes.pop(key, 0)


class ContextCache:
    """An LRU cache that keeps a node's in-memory contexts within about `bytes_max`.

    To free memory, it first drops an idle context's older messages. If the context stays idle, it
    is evicted completely.
    """

    def __init__(self, replicas: Mapping[int, Replica], bytes_max: int) -> None:
        self.unloaded = 0
        self.evicted = 0
        self._replicas = replicas
        self._bytes_max = bytes_max
        self._known: dict[int, Replica] = {}
        self._used = _Queue()
        self._unloaded = _Queue()
        """The cached contexts whose older messages have been freed to save memory. A context that
        stays unused is later evicted completely."""

    @property
    def contexts(self) -> int:
        return len(self._used.sizes) + len(self._unloaded.sizes)

    @property
    def bytes(self) -> int:
        return self._used.bytes + self._unloaded.bytes

    def shrink(self) -> None:
        """Free memory by dropping the least recently used contexts, in part or entirely, until the
        cache is within its size limit."""
        self._forget_replaced()
        # Only contexts that were used since the last call need to be measured again.
        self._measure_used()
        staying = _Queue()
        while self.bytes + staying.bytes > self._bytes_max and self.contexts:
            # Idle contexts must not take all room from those whose readers need whole windows.
            should_unload = self._used.bytes > self._bytes_max // 2 or not self._unloaded.sizes
            queue = self._used if should_unload else self._unloaded
            key = next(iter(queue.sizes))
            queue.remove(key)
            replica, context_id = self._replicas[key[0]], key[1]
            context = replica.machine.contexts.get(context_id)
            if context is None:
                continue
            dirty = replica.machine.changes.contexts
            if should_unload:
                self._unload(replica, context)
                self._unloaded.add(key, context_bytes(context))
            elif context_id not in dirty:
                del replica.machine.contexts[context_id]
                self.evicted += 1
            else:
                staying.add(key, context_bytes(context))
        for key, size in staying.sizes.items():
            self._unloaded.add(key, size)

    def _forget_replaced(self) -> None:
        """Forget the contexts of replicas that were removed, or replaced by a snapshot."""
        if self._known == self._replicas:
            return
        gone = {shard for shard, one in self._known.items() if self._replicas.get(shard) is not one}
        self._known = dict(self._replicas)
        for queue in (self._used, self._unloaded) if gone else ():
            for key in [key for key in queue.sizes if key[0] in gone]:
                queue.remove(key)

    def _measure_used(self) -> None:
        for shard, replica in self._replicas.items():
            for context_id in replica.used:
                key = shard, context_id
                self._used.remove(key)
                self._unloaded.remove(key)
                if (context := replica.machine.contexts.get(context_id)) is not None:
                    self._used.add(key, context_bytes(context))
            replica.used.clear()

    def _unload(self, replica: Replica, context: Context) -> None:
        before = context.window.loaded_count
        context.unload_prefix(replica.rows(context.ordinal))
        self.unloaded += context.window.loaded_count < before
        if context.id in replica.machine.changes.contexts:
            replica.used[context.id] = None  # more can be unloaded after the flush
