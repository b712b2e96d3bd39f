"""The metrics of embeddings. They are 0 on a node without a model."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from prometheus_client import Metric
from prometheus_client.registry import Collector

from context_node.embeddings.options import EmbeddingCounters
from context_node.server.metrics import by_cause, counter, gauge

if TYPE_CHECKING:
    from context_node.embeddings.embeddings import Embeddings


class EmbeddingMetrics(Collector):
    """Of the model of this node and of its queue."""

    def __init__(self, embeddings: "Embeddings | None") -> None:
        self._embeddings = embeddings

    def collect(self) -> Iterable[Metric]:
        embeddings = self._embeddings
        counters = EmbeddingCounters() if embeddings is None else embeddings.indexer.counters
        queued = 0 if embeddings is None else embeddings.indexer.queued
        yield gauge(
            "embeddings_available",
            "1 if the embedding model has responded since its last failure.",
            embeddings is not None and embeddings.is_available,
        )
        yield gauge("embeddings_queued", "Contexts that wait for vectors.", queued)
        yield counter("embeddings_done", "Messages that the model embedded.", counters.messages)
        yield by_cause("embeddings_failed", "Failures of embedding, by cause.", counters.failures)
        yield counter(
            "embeddings_fallbacks",
            "Searches of a context that only keywords served.",
            counters.fallbacks,
        )
