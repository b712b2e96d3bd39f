"""Semantic search: finds the messages of a context that are closest in meaning to a query."""

from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from context_node.base.config.settings import EmbeddingOptions
from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.jobs.embeddings.indexer import Histories, Indexer, belongs_to
from context_node.jobs.embeddings.model import Floats, Model, closeness, cosines, model_input
from context_node.jobs.embeddings.store import VectorStore
from context_node.jobs.summaries.calls import RunError
from context_node.state.api.searches import Coverage
from context_node.state.shard.branches import Branch
from context_node.state.shard.context import ContextMeta
from context_windows.window.ranges import Range

RELATED_MAX: Final = 100
"""Maximum number of messages that a search finds by embedding similarity, in addition to its
keyword matches."""

READ_BYTES: Final = 1 << 20
"""How many bytes of stored vectors a search processes at a time. Other searches can run between
these steps."""


class Related(NamedTuple):
    """The result of a semantic search in one chat: the similar messages, and how much of the chat
    could be searched (`coverage`)."""

    closeness: dict[int, float]
    """Each message's similarity to the query, by seq, in (0, 1]."""
    coverage: Coverage


class Embeddings:
    """Semantic search over a node's messages, using embedding vectors.

    To get new messages indexed, keep `indexer.run` going in the background, and call `indexer.note`
    whenever a context changes.
    """

    def __init__(
        self,
        options: EmbeddingOptions,
        shards: ShardDirectory,
        histories: Histories,
        *,
        data_dir: str,
        jitter: Callable[[], float],
    ) -> None:
        assert options.model is not None
        self._model = Model(options.model, options)
        self._store = VectorStore(data_dir)
        self.indexer = Indexer(options, self._model, self._store, shards, histories, jitter)

    async def related(
        self, context_id: str, meta: ContextMeta, branch: Branch, text: str, wait_s: float = inf
    ) -> Related:
        """Find the messages of a context that are closest in meaning to `text`. If the embedding
        model fails or times out, the result is empty and marked "unavailable".

        Args:
            branch: The seqs of the messages to search.
            wait_s: A timeout for the model, used if it is shorter than the configured one.
        """
        if not (text := model_input(text)):
            return Related({}, "complete")
        query, fingerprint = await self._model.query(text, wait_s), self._model.fingerprint
        try:
            if query is not None:
                found = await self._related(context_id, meta, branch, query, fingerprint)
                # If the model changed during the comparison, the vectors were not comparable.
                if fingerprint == self._model.fingerprint:
                    return found
        except RunError:
            pass
        self.indexer.counters.fallbacks += 1
        return Related({}, "unavailable")

    async def _related(
        self, context_id: str, meta: ContextMeta, branch: Branch, query: bytes, fingerprint: bytes
    ) -> Related:
        last = min(branch.head, meta.sealed_seq)
        done = await self._embedded_seq(context_id, meta)
        if done < last:
            self.indexer.enqueue(context_id)
        # Vectors are deleted in the background, so an erased message may still have one.
        erased = [each.seq for each in meta.history.erasures]
        seqs, found = [np.empty(0, np.int64)], [np.empty(0)]

        def compare(ranges: list[Range]) -> None:
            some, joined = self._store.read(context_id, ranges)
            if len(joined) == len(some) * len(query):  # If not, the model has just changed.
                seqs.append(np.array(some, np.int64))
                found.append(cosines(query, joined))

        def choose() -> dict[int, float]:
            every = np.concatenate(seqs)
            is_kept = ~np.isin(every, erased)
            scaled = closeness(np.concatenate(found)[is_kept], cosines(query, fingerprint))
            return _best(every[is_kept], scaled)

        for ranges in _slices(branch, min(done, last), max(1, READ_BYTES // len(query))):
            await self.indexer.in_thread(partial(compare, ranges))
        best = await self.indexer.in_thread(choose)
        return Related(best, "partial" if done < last else "complete")

    async def _embedded_seq(self, context_id: str, meta: ContextMeta) -> int:
        found = await self.indexer.in_thread(partial(self._store.progress, [context_id]))
        progress = found.get(context_id)
        return progress.seq if progress is not None and belongs_to(progress, meta) else 0


def _slices(branch: Branch, last: int, count: int) -> Iterator[list[Range]]:
    """Split the seqs from 1 to `last` into batches of at most `count`. Each batch is a list of
    ranges.

    Seqs outside `branch`, such as the old version of an edited message, are left out.
    """
    for first in range(1, last + 1, count):
        if ranges := branch.between(first, min(last, first + count - 1)):
            yield ranges


def _best(seqs: NDArray[np.int64], scaled: Floats) -> dict[int, float]:
    """Return the `RELATED_MAX` messages most similar to a search query, as `{seq: similarity}`.

    `scaled[i]` is the similarity of message `seqs[i]`. Only positive values count, and ties go to
    the newer message.
    """
    order = np.lexsort((-seqs, -scaled))[:RELATED_MAX]
    return {int(seqs[at]): float(scaled[at]) for at in order if scaled[at] > 0}
