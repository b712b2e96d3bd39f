"""Limits the memory of loaded contexts. The least recently used contexts first unload the older
part of their window, which appends do not need. Later they are evicted entirely.

An evicted context is read from the state database at its next use. A context is not evicted while
it has unflushed changes or an open stream.
"""

from collections import OrderedDict
from collections.abc import Mapping

from context_node.cluster.replication.replica import Replica
from context_node.state.shard.context import Context

CONTEXT_BYTES, ITEM_BYTES, EXTENT_BYTES = 3_000, 550, 200
"""Measured memory overhead, excluding text, of a loaded context, of each message in its window, and
of each entry in the window's stored layout."""

Key = tuple[int, str]
"""(shard, id) of a context."""


def context_bytes(context: Context) -> int:
    """Estimated memory of a loaded context."""
    window = context.window
    loaded = window.loaded_bytes + ITEM_BYTES * window.loaded_count
    size = CONTEXT_BYTES + loaded + EXTENT_BYTES * len(window.extents or ())
    size += len(context.preamble.instructions) + len(context.preamble.tools)
    if context.meta.opened:
        size += sum([len(body) for _, body, _ in context.tail])
    return size


class _Queue:
    """The sizes of contexts, the least recently used first."""

    def __init__(self) -> None:
        self.sizes: OrderedDict[Key, int] = OrderedDict()
        self.bytes = 0

    def add(self, key: Key, size: int) -> None:
        self.sizes[key] = size
        self.bytes += size

    def remove(self, key: Key) -> None:
        self.bytes -= self.sizes.pop(key, 0)


class ContextCache:
    """Keeps the estimated memory of a node's loaded contexts below `bytes_max`, by unloading the
    least recently used ones.

    For the metrics, `contexts` and `bytes` give the cache's size at the last `shrink`. `unloaded`
    and `evicted` count how often a context was partly or entirely dropped from memory.
    """

    def __init__(self, replicas: Mapping[int, Replica], bytes_max: int) -> None:
        self.unloaded = 0
        self.evicted = 0
        self._replicas = replicas
        self._bytes_max = bytes_max
        self._known: dict[int, Replica] = {}
        self._used = _Queue()
        self._unloaded = _Queue()
        """The contexts that have not been used since the older part of their window was
        unloaded."""

    @property
    def contexts(self) -> int:
        return len(self._used.sizes) + len(self._unloaded.sizes)

    @property
    def bytes(self) -> int:
        return self._used.bytes + self._unloaded.bytes

    def shrink(self) -> None:
        """Unload and evict the least recently used contexts until the rest fit into `bytes_max`.
        Only contexts that were used since the last call are measured again."""
        self._forget_replaced()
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
            elif context_id not in dirty and context_id not in replica.followed:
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
