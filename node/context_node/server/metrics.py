"""Prometheus metrics of a node and its archive.

A scrape is cheap however much data is stored, because it reads counters from memory. The only
exception is each tenant's storage size, which has to be measured.
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from context_node.admission.rates import KeyCounts, KeyRates
from context_node.base.security.api_keys import KeyRing
from context_node.cluster.replication.audit_log import erasure_counts
from context_node.cluster.replication.engine import Engine
from context_node.cluster.replication.maintenance.loop import Maintenance
from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.cluster.replication.usage_counts import usage_metrics
from context_node.control.health.copies import copy_warning
from context_node.control.health.services import OutsideService, ServiceHealth
from context_node.http.middlewares import counter, gauge
from context_node.jobs.embeddings.store import EmbeddingCounters
from context_node.jobs.summaries.runner import Compactors
from context_node.jobs.summaries.scheduler import DueContexts
from context_node.server.node import Node
from context_node.storage.errors import StorageError

if TYPE_CHECKING:
    from context_node.jobs.archive.archiver import Archiver
    from context_node.jobs.archive.cold import ColdReads
    from context_node.jobs.embeddings.embeddings import Embeddings

MEASURE_S_MAX = 0.2
"""Maximum seconds that a Prometheus scrape spends measuring the tenants' storage. If time runs out,
the metric is left out of that scrape. Later scrapes are faster than the first."""


@dataclass(frozen=True)
class Metrics(Collector):
    """A Prometheus collector that gets its metrics by calling the function `read` on each
    scrape."""

    read: Callable[[], Iterable[Metric]]

    def collect(self) -> Iterable[Metric]:
        return self.read()


def node_registry(node: Node, keyring: KeyRing | None, compactors: Compactors) -> CollectorRegistry:
    """Build a registry with all metrics of a node, except the archive's."""
    keys = KeyRing() if keyring is None else keyring

    def read() -> Iterator[Metric]:
        yield from node_metrics(node)
        yield from shard_metrics(node.shards)
        yield from _health_metrics(node)
        yield from _service_metrics(node.services)
        yield from _compactor_metrics(compactors, node.runs.due)
        yield from _key_metrics(keys, node.admission.rates, node.shards)
        yield from usage_metrics(keys.label)
        yield from _embedding_metrics(node.embeddings)

    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    registry.register(Metrics(read))
    return registry


def node_metrics(node: Node) -> Iterator[Metric]:
    """Yield the general metrics of a node. While its storage is closed, at startup or on a full
    disk, only `ready`, `memory_limit_bytes` and `disk_full_recoveries` exist."""
    yield gauge("ready", "1 while the node serves requests.", int(node.state.is_ready))
    yield gauge(
        "memory_limit_bytes",
        "Memory that the process may use. The node sizes its caches by this.",
        node.options.memory_bytes,
    )
    yield counter(
        "disk_full_recoveries",
        "Recoveries from a full disk, without a restart of the process.",
        node.restarts,
    )
    engine, maintenance = node.store.engine, node.maintenance
    if engine is None or maintenance is None:
        return
    backup = node.shards.last_backup
    yield gauge(
        "last_backup_timestamp_seconds",
        "Start of the newest complete backup, in Unix time.",
        None if backup is None else backup.started_at_ms / 1000,
    )
    services = {service.value: health.view for service, health in node.services.items()}
    warning = copy_warning(
        node.shards.lineage.original_ids, services, has_backup=backup is not None
    )
    yield gauge(
        "is_copy",
        "1 while the cluster is a copy that has no backups, or whose erasures miss the archive.",
        int(bool(warning)),
    )
    yield from _raft_metrics(node, engine)
    yield from _cluster_metrics(node)
    yield from _cache_metrics(maintenance)
    yield from _chat_metrics(node)
    yield from _maintenance_metrics(maintenance)


def _raft_metrics(node: Node, engine: Engine) -> Iterator[Metric]:
    """Yield the metrics of the Raft log and of this node's replicas."""
    cluster = node.cluster
    writer, replicas = engine.writer, list(engine.replicas.values())
    yield counter("log_commits", "Commits of the Raft log. Each takes one fsync.", writer.commits)
    yield counter(
        "log_records",
        "Records in the commits of the Raft log. Divide it by the commits to get the"
        " records for each fsync.",
        writer.records,
    )
    yield counter(
        "log_bytes", "Bytes of the records in the commits of the Raft log.", writer.record_bytes
    )
    yield counter("entries_applied", "Entries of the Raft log that were applied.", engine.applied)
    yield gauge(
        "log_memory_bytes",
        "Size of the Raft log's entries in memory, of all shards.",
        sum(replica.log_bytes for replica in replicas),
    )
    yield gauge(
        "shards", "Shard replicas on this node, including that of the system group.", len(replicas)
    )
    yield gauge(
        "shards_stopped",
        "Shard replicas on this node that have stopped after an error. The log has the reason.",
        sum(one.failure is not None for one in replicas),
    )
    level = cluster.members.level() if cluster is not None else node.options.revision
    yield gauge("feature_level", "Newest revision of commands that the cluster uses.", level)
    yield gauge(
        "commit_mean_seconds",
        "Running mean of the time that a commit of the Raft log takes.",
        engine.disk.mean_s,
    )
    is_slow = node.store.has_slow_disk
    yield gauge(
        "disk_slow",
        "1 while a commit takes longer than `slow_disk_s`. The node then hands over its"
        " leaderships.",
        int(is_slow),
    )
    yield gauge(
        "shards_led", "Raft groups that this node leads.", sum(one.leads for one in replicas)
    )
    yield gauge(
        "shards_quiesced",
        "Raft groups on this node that are idle, and so do not tick.",
        sum(one.is_quiesced for one in replicas),
    )
    changes = engine.leaderships
    yield counter("leaderships_gained", "Leaderships that this node has gained.", changes.gained)
    lost = {reason.value: count for reason, count in changes.lost.items()}
    yield by_label(
        "leaderships_lost",
        "Leaderships that this node has lost: `handed_over` as planned, `replaced` in an"
        " election, `unheard` by a majority, or `removed` with its voter.",
        lost,
        "reason",
    )


def _cluster_metrics(node: Node) -> Iterator[Metric]:
    """Yield the metrics that count process stalls and Raft snapshot transfers. All are 0 on a
    standalone node."""
    cluster = node.cluster
    pauses = cluster.heartbeat.pauses.count if cluster is not None else 0
    yield counter(
        "pauses",
        "Stalls of this process for more than half of an election timeout.",
        pauses,
    )
    snapshots = cluster.snapshot_transfers if cluster is not None else None
    yield counter(
        "snapshots_taken",
        "Snapshots taken for replicas on other nodes.",
        snapshots.taken if snapshots else 0,
    )
    yield counter(
        "snapshots_installed",
        "Snapshots installed on this node.",
        snapshots.installed if snapshots else 0,
    )
    yield counter(
        "snapshot_received_bytes",
        "Bytes of snapshots received from other nodes.",
        snapshots.received_bytes if snapshots else 0,
    )


def _cache_metrics(maintenance: Maintenance) -> Iterator[Metric]:
    """Yield metrics on what the node holds in memory: cached contexts, and changes not yet written
    to the shards' databases."""
    yield gauge(
        "dirty_bytes",
        "Size of applied changes that are not in the state databases yet.",
        maintenance.dirty_bytes,
    )
    yield gauge("hot_contexts", "Chats in memory.", maintenance.cache.contexts)
    yield gauge("hot_bytes", "Estimated size of the chats in memory.", maintenance.cache.bytes)
    yield counter(
        "window_prefixes_unloaded",
        "Windows whose older messages were dropped from memory. A compaction reads them from disk.",
        maintenance.cache.unloaded,
    )
    yield counter(
        "contexts_evicted",
        "Chats that were dropped from memory. Their next use reads them from disk.",
        maintenance.cache.evicted,
    )


def _chat_metrics(node: Node) -> Iterator[Metric]:
    """Yield the metrics on window reads, streamed answers, and the automatic search for earlier
    messages that match a question (recall)."""
    windows = node.windows.counts
    yield gauge(
        "window_cache_bytes", "Size of the cache of rendered windows.", node.windows.size_bytes
    )
    yield counter(
        "window_hits",
        "Reads of a window that had to render only its new messages, or none.",
        windows.hits,
    )
    yield counter(
        "window_writes_from_nothing",
        "Reads that had to render a whole window: its first read, and the next after a"
        " rewrite or after it was dropped from the cache.",
        windows.writes_from_nothing,
    )
    answers = node.service.answers
    yield gauge(
        "live_answers",
        "Answers in progress, in the shards that this node leads.",
        answers.count_led(),
    )
    yield gauge(
        "waiting_questions",
        "User messages that wait for an earlier answer, in the shards that this node leads.",
        answers.count_waiting(),
    )
    yield from answers.first_words.collect()
    yield by_label("answers", "Answers that have ended, by ending.", answers.endings, "ending")
    yield by_label(
        "takeovers",
        "Turns that have lost their worker. An answer is taken over `after_crash` or"
        " `after_handover`, is left to its user as `unsafe`, `declined` or `too_old`, or has"
        " `failed`.",
        answers.takeovers,
        "outcome",
    )
    gate = node.service.limit_gate
    yield by_label(
        "limit_checks",
        "User messages that an account's limit has `refused`, or that were `unchecked`:"
        " decided without the gate, or without the sums of a shard.",
        {"refused": gate.refused, "unchecked": gate.unchecked},
        "outcome",
    )
    recalls = node.service.appends.recaller.counts
    yield by_label(
        "recalls",
        "User messages for which recall was on. The cause is `recalled`, or the reason why"
        " recall was skipped.",
        recalls.outcomes,
        "cause",
    )
    yield counter("recalled_tokens", "Tokens that recall has added to windows.", recalls.tokens)
    yield counter("window_patches", "Windows that were sent as patches.", windows.patches)
    yield counter(
        "windows_evicted",
        "Rendered windows that were dropped from the cache to make room.",
        windows.evictions,
    )


def _maintenance_metrics(maintenance: Maintenance) -> Iterator[Metric]:
    """Yield the metrics of database flushes, checkpoints and vacuums."""
    yield counter("flushes", "Writes of applied changes to a state database.", maintenance.flushes)
    yield counter("checkpoints", "Checkpoints of state databases.", maintenance.checkpoints)
    yield counter(
        "vacuums",
        "Vacuum runs that removed the bytes of purged chats from the database files.",
        maintenance.vacuum.count,
    )


def shard_metrics(shards: ShardDirectory) -> Iterator[Metric]:
    """Yield per-shard metrics, such as the number of contexts and messages, for this node's
    replicas. They count only what a replica has written to its database.

    Every replica of a shard reports them, so a dashboard must not sum them over nodes. It should
    use the most up-to-date replica, the one with the highest `shard_stored_index`.
    """
    yield gauge("cluster_shards", "Shards of the cluster.", shards.count)
    # A replica that waits for its first snapshot has applied nothing.
    stores = [
        one.store for one in shards.all() if one.shard != SYSTEM_SHARD and one.store.applied().index
    ]
    families = [
        GaugeMetricFamily(
            "contextstore_shard_stored_index",
            "Index of the Raft log's entry up to which the replica's other values count.",
            labels=["shard"],
        ),
        GaugeMetricFamily(
            "contextstore_shard_contexts",
            "Chats in a shard replica. Deleted chats count until they are purged.",
            labels=["shard"],
        ),
        GaugeMetricFamily(
            "contextstore_shard_messages",
            "Messages in the histories of a shard replica.",
            labels=["shard"],
        ),
        GaugeMetricFamily(
            "contextstore_shard_saved_tokens",
            "Tokens of a shard replica's histories, minus those of its windows.",
            labels=["shard"],
        ),
        GaugeMetricFamily(
            "contextstore_shard_windows_over_budget",
            "Windows of active chats that exceed their token budget.",
            labels=["shard"],
        ),
        GaugeMetricFamily(
            "contextstore_shard_size_bytes",
            "Size of the used SQLite pages of a shard replica's state database.",
            labels=["shard"],
        ),
    ]
    for store in stores:
        values = (store.applied().index, *store.shard_totals)
        for family, value in zip(families, values, strict=True):
            family.add_metric([str(store.shard)], value)
    yield from families


def _health_metrics(node: Node) -> Iterator[Metric]:
    """Yield metrics on the cluster's health as this node sees it, and on this node's disk space,
    certificate expiry and crashes. They are available even before its databases are open."""
    watch = node.cluster.watch if node.cluster else None
    conditions = GaugeMetricFamily(
        "contextstore_node_condition",
        "1 for each condition that a node has. Every node reports the conditions of all"
        " nodes, and the runbook explains them.",
        labels=["node", "condition"],
    )
    for name, condition in sorted(set(node.conditions())):
        conditions.add_metric([name, condition], 1)
    yield conditions
    yield erasure_counts()
    yield gauge(
        "cluster_nodes",
        "Members of the cluster, as far as this node knows.",
        1 + len(watch.members.others()) if watch else 1,
    )
    yield gauge(
        "nodes_unreachable",
        "Members of the cluster to which this node has no connection.",
        watch.count_unreachable() if watch else 0,
    )
    idle = [one for one in node.shards.all() if one.shard != SYSTEM_SHARD and not one.leads]
    yield gauge(
        "shards_leaderless",
        "Shards that take no writes because they have lost their quorum, as far as this node"
        " knows.",
        watch.count_leaderless() if watch else len(idle),
    )
    yield gauge(
        "shards_under_replicated",
        "Shards that have fewer complete replicas than they should.",
        watch.count_under_replicated() if watch else 0,
    )
    yield counter(
        "corruptions",
        "Corrupt databases that were found, including those that have been repaired.",
        node.store.directory.corruptions,
    )
    yield gauge(
        "files_corrupt",
        "Files of messages that were found to be wrong or lost, and have not been repaired.",
        len(node.service.files.corrupt),
    )
    yield counter("scrubs", "Complete checks of all data.", node.scrub.count if node.scrub else 0)
    space = node.store.space.found
    yield gauge(
        "disk_free_bytes",
        "Free space for the data directory.",
        None if space is None else space.free_bytes,
    )
    yield gauge(
        "disk_size_bytes",
        "Size of the file system of the data directory.",
        None if space is None else space.size_bytes,
    )
    yield gauge(
        "certificate_expiry_timestamp_seconds",
        "Unix time at which the first of the node's certificates expires.",
        node.health.certificate_expires_at(),
    )
    yield gauge(
        "recent_crashes",
        "Runs of this node in the last 10 minutes that ended without a clean shutdown.",
        node.health.crashes(),
    )


def _service_metrics(services: Mapping[OutsideService, ServiceHealth]) -> Iterator[Metric]:
    """Yield the health of the external services that the node uses, such as Postgres."""
    healthy = GaugeMetricFamily(
        "contextstore_service_healthy", "1 while an outside service works.", labels=["service"]
    )
    failures = CounterMetricFamily(
        "contextstore_service_failures",
        "Failed calls of an outside service, by cause.",
        labels=["service", "cause"],
    )
    for service, health in services.items():
        healthy.add_metric([service], health.view.is_healthy)
        for cause, count in sorted(health.failures.items()):
            failures.add_metric([service, cause], count)
    yield from (healthy, failures)


def archive_metrics(archiver: Archiver, cold: ColdReads) -> Iterator[Metric]:
    """Yield the archiver's metrics for the shards that the node leads, and the metrics of reads
    from Postgres."""
    counters = archiver.counters
    yield gauge(
        "archive_lag_messages",
        "Messages that are not archived yet, in the shards that this node leads.",
        archiver.lag_messages,
    )
    yield gauge(
        "archive_lag_bytes", "Bytes of the messages that are not archived yet.", archiver.lag_bytes
    )
    yield gauge(
        "archive_lag_seconds", "Age of the oldest message that is not archived yet.", archiver.lag_s
    )
    yield gauge(
        "archive_late",
        "1 while the archive is more than `archive_lag_warn_bytes` behind.",
        int(counters.is_late),
    )
    yield counter("archive_messages", "Messages copied to the archive.", counters.messages)
    yield counter("archive_bytes", "Bytes of the messages copied to the archive.", counters.bytes)
    yield counter("archive_batches", "Transactions that copied messages.", counters.batches)
    yield counter(
        "archive_erased_contexts",
        "Purged chats that were erased from the archive.",
        counters.erased,
    )
    yield counter(
        "archive_trimmed_messages",
        "Archived messages that were removed from the nodes.",
        counters.trimmed,
    )
    yield counter(
        "archive_cold_reads",
        "Queries to Postgres for trimmed messages.",
        cold.reads,
    )
    yield counter(
        "archive_cold_messages", "Trimmed messages that were read from Postgres.", cold.messages
    )
    yield counter(
        "archive_cold_cached_messages",
        "Trimmed messages that were read from the node's cache of 16 MiB instead of Postgres.",
        cold.cached_messages,
    )
    yield by_label(
        "archive_cold_failures",
        "Failed reads of trimmed messages, by cause.",
        cold.failures,
        "cause",
    )


def _compactor_metrics(compactors: Compactors, due: DueContexts) -> Iterator[Metric]:
    """Yield the metrics of the background jobs that shorten windows by calling a summary model or a
    webhook. They cover the shards that this node leads."""
    counters = compactors.counters
    yield gauge(
        "compactions_due",
        "Chats whose window waits for a summary or a webhook.",
        len(due),
    )
    yield gauge(
        "compactions_running",
        "Summaries and calls of webhooks that this node is running.",
        counters.running,
    )
    yield counter(
        "compactions_done",
        "Summaries and calls of webhooks that shortened a window.",
        counters.done,
    )
    yield counter(
        "compactions_seconds",
        "Total duration of all summaries and calls of webhooks.",
        counters.seconds,
    )
    yield gauge(
        "compactor_endpoints_paused",
        "Endpoints for summaries and webhooks that are paused because they kept failing."
        " Each counts once for each affected tenant.",
        compactors.paused_count(),
    )


def _key_metrics(keyring: KeyRing, rates: KeyRates, shards: ShardDirectory) -> Iterator[Metric]:
    """Yield request and storage metrics for each restricted API key. A key is restricted if it has
    a quota, or may use only contexts with a certain id prefix.

    Keys that share a metric label are reported as one, with the sum of their requests and their
    lowest storage limit.
    """
    # The last key with a label wins below, so the lowest limit must sort last.
    known = sorted(keyring.identities(), key=lambda key: -(key.storage_bytes or math.inf))
    keys = {keyring.label(key.key_id): key for key in known if key.is_restricted}
    counts = defaultdict[str, list[KeyCounts]](list)
    for key_id, own in rates.counts.items():
        counts[keyring.label(key_id)].append(own)
    requests = CounterMetricFamily(
        "contextstore_key_requests",
        "Requests with an API key, including those that were refused.",
        labels=["key"],
    )
    refused = CounterMetricFamily(
        "contextstore_key_refused",
        "Responses with status 429, by limit.",
        labels=["key", "limit"],
    )
    limits = GaugeMetricFamily(
        "contextstore_key_storage_limit_bytes", "The storage limit of an API key.", labels=["key"]
    )
    for label, key in keys.items():
        requests.add_metric([label], sum(one.requests for one in counts[label]))
        refused.add_metric([label, "rate"], sum(one.rate_limited for one in counts[label]))
        refused.add_metric([label, "storage"], sum(one.storage_limited for one in counts[label]))
        if key.storage_bytes is not None:
            limits.add_metric([label], key.storage_bytes)
    used = GaugeMetricFamily(
        "contextstore_key_storage_bytes",
        "Size of the chats with an API key's prefix, in the shards that this node leads."
        " Sum it over all nodes.",
        labels=["key"],
    )
    with suppress(StorageError):
        sizes = _sizes(shards, [key.prefix for key in keys.values()])
        for label, size in zip(keys, sizes, strict=False):
            used.add_metric([label], size)
    yield from (requests, refused, limits, used)


def _sizes(shards: ShardDirectory, prefixes: list[str]) -> list[int]:
    """For each prefix, return the total bytes of the contexts whose ids start with it. Only shards
    that this node leads are counted.

    Returns an empty list if counting takes more than `MEASURE_S_MAX` seconds.
    """
    sizes, until_s = [0] * len(prefixes), time.monotonic() + MEASURE_S_MAX
    for replica in shards.all():
        if time.monotonic() > until_s:
            return []
        if replica.leads:
            for position, totals in enumerate(replica.totals(prefixes)):
                sizes[position] += totals.bytes
    return sizes


def _embedding_metrics(embeddings: Embeddings | None) -> Iterator[Metric]:
    """Yield the metrics of the embedding model and its queue. They are 0 on a node without a
    model."""
    counters = EmbeddingCounters() if embeddings is None else embeddings.indexer.counters
    queued = 0 if embeddings is None else embeddings.indexer.queued
    yield gauge("embeddings_queued", "Chats that wait for embeddings.", queued)
    yield counter("embeddings_done", "Messages that the model embedded.", counters.messages)
    yield counter(
        "embeddings_fallbacks",
        "Searches of a chat that fell back to keywords only.",
        counters.fallbacks,
    )


def by_label(name: str, meaning: str, counts: Mapping[str, int], label: str) -> Metric:
    family = CounterMetricFamily(f"contextstore_{name}", meaning, labels=[label])
    for value, count in sorted(counts.items()):
        family.add_metric([value], count)
    return family
