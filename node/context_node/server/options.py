"""Maps the settings to the options of each part of a node.

Every setting that a running node uses is read here or in `archive`, so these files show what a
setting changes.
"""

import os
import resource
from pathlib import Path

import msgspec

from context_node import __version__
from context_node.admission.fair_queue import AdmissionLimits
from context_node.backup.destination import Destination, open_destination
from context_node.backup.errors import BackupError
from context_node.cluster.members import address
from context_node.cluster.options import ClusterOptions
from context_node.config.settings import Settings
from context_node.contexts.shard.commands import Defaults, Rules
from context_node.embeddings.options import EmbeddingOptions
from context_node.http.limits import HttpLimits
from context_node.replication.maintenance.loop import MaintenanceLimits
from context_node.replication.maintenance.scrub import ScrubOptions
from context_node.security.api_keys import KeyFileError, KeyRing, keys_from_environment
from context_node.security.cluster_secrets import ClusterSecrets, SecretError
from context_node.security.tls import Credentials, TlsError, TlsFiles
from context_node.server.exits import CannotStart
from context_node.server.memory import CacheShares, cache_shares, memory_limit
from context_node.server.node_options import NodeOptions
from context_node.service.base.models import defaults_for
from context_node.storage.log.log_file import LogOptions
from context_node.storage.state.state_store import StateOptions

LEADER_WAIT_S_MIN = 3.0
"""Minimum of `ClusterOptions.leader_wait_s`, unless the request timeout is too short for it."""

FILES_RESERVED = 160
"""Open files reserved for the log, listening sockets, pipes, and connections that are being
refused."""

FILES_PER_SHARD = 3
"""Open files of one shard: its state database, the write-ahead log and the index of that. With 32
shards, 256 files are reserved in total."""

CONNECTIONS_MIN = 16
"""Minimum number of connections, regardless of the limit of open files."""


def cluster_options(
    settings: Settings, secrets: ClusterSecrets | None, peer_tls: Credentials | None = None
) -> ClusterOptions | None:
    """The options for a cluster; None for a node without one. Raises CannotStart if an address is
    not valid."""
    if secrets is None:
        return None
    for peer in (*settings.join, *([settings.peer_address] if settings.peer_address else [])):
        try:
            address(peer)
        except ValueError as error:
            raise CannotStart(
                f"{error}; give the host and the peer port of a node, as in --join 10.0.0.1:4001."
            ) from error
    return ClusterOptions(
        host=settings.peer_host,
        port=settings.peer_port,
        secrets=secrets,
        advertise=settings.peer_address or "",
        zone=settings.zone,
        machine=settings.machine,
        join=settings.join,
        tick_s=settings.raft_tick_s,
        election_ticks=settings.election_ticks,
        slow_disk_s=settings.slow_disk_s,
        call_timeout_s=settings.request_timeout_s,
        leader_wait_s=leader_wait_s(settings),
        cluster_id=settings.cluster_id or "",
        renews=settings.renew_removed,
        tls=peer_tls,
    )


def client_url(settings: Settings, port: int) -> str:
    """The URL that a node advertises to clients. `port` is the one that it listens on."""
    if settings.client_url is not None:
        return settings.client_url
    host = settings.host
    if host in ("0.0.0.0", "::"):
        host = address(settings.peer_address)[0] if settings.peer_address else settings.peer_host
    scheme = "http" if settings.tls_cert_file is None else "https"
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


def leader_wait_s(settings: Settings) -> float:
    """Maximum time that a request waits for a leader: two elections, since the first may split the
    votes. At most half of the request timeout: after a timeout the client cannot know whether a
    write was begun."""
    election_s = 2 * settings.raft_tick_s * settings.election_ticks
    return min(max(LEADER_WAIT_S_MIN, 2 * election_s), settings.request_timeout_s / 2)


def cluster_secrets(settings: Settings) -> ClusterSecrets | None:
    """The secrets of the cluster; None for a node without one. Raises CannotStart if they are not
    valid."""
    if not settings.is_clustered:
        return None
    try:
        return ClusterSecrets(settings.cluster_secret_file, settings.cluster_secret or "")
    except SecretError as error:
        raise CannotStart(f"{error}.") from error


def credentials(
    certificate: Path | None, key: Path | None, authority: Path | None = None
) -> Credentials | None:
    """The certificate of a port; None without TLS. Raises CannotStart if the files are not
    valid."""
    if certificate is None or key is None:
        return None
    try:
        return Credentials(TlsFiles(certificate, key, authority))
    except TlsError as error:
        raise CannotStart(f"{error}.") from error


def file_bucket(settings: Settings) -> Destination | None:
    """The object storage of files, if there is one. Raises CannotStart for an invalid URL."""
    if settings.files_url is None:
        return None
    try:
        return open_destination(settings.files_url, os.environ)
    except BackupError as error:
        raise CannotStart(f"files_url: {error}") from error


def cache_sizes(settings: Settings) -> CacheShares:
    """The maximum size of each cache."""
    return cache_shares(settings.memory_limit or memory_limit())


def node_options(
    settings: Settings,
    secrets: ClusterSecrets | None = None,
    peer_tls: Credentials | None = None,
) -> NodeOptions:
    """The options of the node. Raises CannotStart as `cluster_options` does."""
    caches = cache_sizes(settings)
    return NodeOptions(
        bucket=file_bucket(settings),
        has_archive=settings.has_archive,
        embeddings=embedding_options(settings),
        cluster=cluster_options(settings, secrets, peer_tls),
        version=__version__,
        data_dir=str(settings.data_dir),
        name=settings.node_name,
        shards=settings.shards,
        rules=Rules(
            window_items_max=settings.window_items_max,
            keys_max=settings.idempotency_keys_max,
            keys_ttl_ms=round(settings.idempotency_ttl_s * 1000),
            metadata_bytes_max=settings.metadata_bytes_max,
        ),
        defaults=context_defaults(settings),
        retention=settings.retention or "",
        maintenance=MaintenanceLimits(
            flush_age_s=settings.dirty_age_s_max,
            dirty_bytes_max=settings.dirty_bytes_max,
            log_bytes_per_shard_max=settings.shard_log_bytes_max,
            log_bytes_max=settings.node_log_bytes_max,
            hot_bytes_max=caches.contexts,
        ),
        log=LogOptions(wal_bytes_max=settings.wal_bytes_max),
        state=StateOptions(has_index=settings.search_index),
        state_cache_bytes=caches.pages,
        window_cache_bytes=caches.windows,
        counting_threads=settings.counting_threads,
        admission=AdmissionLimits(
            queue_wait_s=settings.queue_wait_s, in_flight_bytes_max=settings.in_flight_bytes_max
        ),
        stream_lag_max=settings.stream_lag_messages_max,
        upload_bytes_per_second=settings.upload_bytes_per_second,
        recall_timeout_s=settings.recall_timeout_ms / 1000,
        queued_bytes_per_shard_max=settings.proposal_queue_bytes_max,
        scrub=ScrubOptions(settings.scrub_interval_s, settings.scrub_rate_bytes),
        disk_reserve_bytes=settings.disk_reserve_bytes,
        switch_interval_s=settings.switch_interval_s,
    )


def embedding_options(settings: Settings) -> EmbeddingOptions | None:
    """None without a model."""
    if settings.embeddings_model is None:
        return None
    return EmbeddingOptions(
        settings.embeddings_model,
        settings.embeddings_url,
        settings.embeddings_key_file,
        settings.embeddings_timeout_s,
    )


def http_limits(settings: Settings, connections_max: int) -> HttpLimits:
    """The limits of the HTTP API. `connections_max` replaces the setting of that name: the process
    may be allowed fewer."""
    return HttpLimits(
        id_bytes_max=settings.id_bytes_max,
        message_bytes_max=settings.message_bytes_max,
        file_bytes_max=settings.file_bytes_max,
        batch_messages_max=settings.batch_messages_max,
        batch_bytes_max=settings.batch_bytes_max,
        metadata_bytes_max=settings.metadata_bytes_max,
        parts_max=settings.parts_max,
        json_depth_max=settings.json_depth_max,
        page_messages_max=settings.page_messages_max,
        request_timeout_s=settings.request_timeout_s,
        connections_max=connections_max,
        header_timeout_s=settings.header_timeout_s,
        streams_max=settings.streams_max,
        heartbeat_s=settings.heartbeat_s,
        stream_buffer_bytes=settings.stream_buffer_bytes,
        compression=settings.compression,
        compression_bytes_min=settings.compression_bytes_min,
    )


def context_defaults(settings: Settings) -> Defaults:
    """The defaults of contexts. The default model decides what the other settings leave open."""
    others = Defaults(
        trigger_ratio=settings.default_trigger_ratio,
        target_ratio=settings.default_target_ratio,
        policy_ref=settings.default_policy,
    )
    defaults = defaults_for(settings.default_model, others)
    return msgspec.structs.replace(
        defaults,
        token_budget=settings.default_token_budget or defaults.token_budget,
        tokenizer=settings.default_tokenizer or defaults.tokenizer,
    )


def raise_files_limit() -> int:
    """Raise the soft limit of open files to the hard limit, which needs no privilege. Returns the
    limit in force.

    The soft limit is often 1024 for programs that use select(2); this program does not.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (OSError, ValueError):
        return soft  # some systems refuse a limit above the kernel's own (macOS: "unlimited")
    return hard


def connections_within(files_max: int, shards: int) -> int:
    """The number of connections that a limit of `files_max` open files allows, at least
    CONNECTIONS_MIN.

    Files for the databases are reserved first: many clients must not make a write to disk fail.
    """
    if files_max == resource.RLIM_INFINITY:
        return 2**31
    return max(CONNECTIONS_MIN, files_max - FILES_RESERVED - FILES_PER_SHARD * shards)


def key_ring(settings: Settings, secrets: ClusterSecrets | None) -> KeyRing | None:
    """The node's API keys, also those of the cluster secrets; None in open mode. Raises CannotStart
    if the file or a key is not valid."""
    if settings.open_mode:
        return None
    try:
        given = keys_from_environment(settings.api_keys)
        derived = tuple if secrets is None else secrets.api_keys
        ring = KeyRing(settings.api_keys_file, given, derived)
    except (KeyFileError, ValueError) as error:
        raise CannotStart(f"{error}.") from error
    if secrets is not None:
        secrets.on_change(ring.refresh)
    return ring
