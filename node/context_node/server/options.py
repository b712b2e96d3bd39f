"""Derives a node's runtime options, such as the sizes of its caches, from the user's settings.

Each cache gets a share of the process's memory limit. See "Caches follow the memory limit" in
docs/design/storage.md.
"""

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

import msgspec

from context_node import __version__
from context_node.base.config.settings import MIB, ClusterOptions, Settings
from context_node.base.memory_limit import UNLIMITED_BYTES, memory_limit
from context_node.base.security.tls import Credentials
from context_node.cluster.nodes.members import address
from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.errors import BackupError
from context_node.server.exits import CannotStart
from context_node.service.files.bucket import open_bucket
from context_node.service.preparation import defaults_for
from context_node.state.shard.commands import NEWEST, Defaults, Rules
from context_node.storage.disk import REAL_DISK, DiskAccess
from context_node.storage.sqlite import Synchronous
from context_windows.compaction.revisions import REVISION

RESERVED_BYTES = 256 * MIB
"""Memory reserved for everything but caches: code, tokenizer vocabularies, the Raft log and
unflushed changes."""

CACHED_SHARE = 0.8
"""The fraction of the node's memory that caches get, after subtracting `RESERVED_BYTES`. The rest
is headroom for requests and heap fragmentation."""

CACHES_BYTES_MIN = 32 * MIB


@dataclass(frozen=True, kw_only=True)
class NodeOptions(Settings):
    """Everything that configures a node: the user's settings, values computed from them (such as
    cache sizes), and hooks for tests."""

    bucket: Destination | None = None
    """The bucket that stores files attached to messages, or None to keep them on the nodes'
    disks."""
    peer_tls: Credentials | None = None
    """The TLS credentials for connections between nodes, or None if these use no TLS."""
    memory_bytes: int = 512 << 20
    """The memory that the process may use: `memory_limit`, or the limit of its container."""
    window_cache_bytes: int = 64 << 20
    """Maximum size of the cache of windows that are already formatted for a model."""
    state_cache_bytes: int = 64 << 20
    """Total size of the SQLite page caches of all shards."""
    retry_full_disk_s: float = 1.0
    """Interval between checks for space on a full disk."""
    version: str = __version__
    revision: int = NEWEST
    """The newest version of the Raft log's commands that this node understands
    (`state/shard/commands.py`). Tests lower it to imitate an older release."""
    disk: DiskAccess = REAL_DISK
    """The interface to the file system, which tests can replace."""
    log_synchronous: Synchronous = "FULL"
    state_synchronous: Synchronous = "NORMAL"
    exclusive_state: bool = False
    """Whether to open each shard's SQLite database with a single, exclusive connection. This is
    needed for a SQLite VFS that does not support shared memory."""

    @property
    def rules(self) -> Rules:
        """The configured limits that can affect the outcome of a write, such as the maximum
        metadata size. Each write carries them in the Raft log, so that all replicas apply it
        identically even if their own settings differ."""
        return Rules(
            window_items_max=self.window_items_max,
            keys_max=self.idempotency_keys_max,
            keys_ttl_ms=round(self.idempotency_ttl_s * 1000),
            metadata_bytes_max=self.limits.metadata_bytes_max,
            compaction_revision=REVISION,
            has_default_budget=self.default_token_budget is not None,
        )

    @property
    def defaults(self) -> Defaults:
        """The default settings of new contexts. The budget and tokenizer follow from the default
        model unless they are configured."""
        others = Defaults(
            trigger_ratio=self.default_trigger_ratio,
            target_ratio=self.default_target_ratio,
            policy_ref=self.default_policy,
        )
        defaults = defaults_for(self.default_model, others)
        return msgspec.structs.replace(
            defaults,
            token_budget=self.default_token_budget or defaults.token_budget,
            tokenizer=self.default_tokenizer or defaults.tokenizer,
        )


def node_options(settings: Settings, peer_tls: Credentials | None = None) -> NodeOptions:
    """Build a node's runtime options from the user's settings: size the caches, and open the bucket
    for attached files. Raises `CannotStart` for an invalid address or URL."""
    _check_addresses(settings.cluster)
    memory_bytes = settings.memory_limit or memory_limit()
    settings = _within_memory(settings, memory_bytes)
    caches = cache_shares(memory_bytes)
    maintenance = replace(settings.maintenance, hot_bytes_max=caches.contexts)
    # A write that is larger than the queue would be refused whenever another one waits.
    queue_bytes = max(settings.proposal_queue_bytes_max, settings.limits.batch_bytes_max)
    return NodeOptions(
        **vars(replace(settings, maintenance=maintenance, proposal_queue_bytes_max=queue_bytes)),
        bucket=_file_bucket(settings),
        peer_tls=peer_tls,
        memory_bytes=memory_bytes,
        window_cache_bytes=caches.windows,
        state_cache_bytes=caches.pages,
    )


class CacheShares(NamedTuple):
    """The maximum size of each cache, in bytes."""

    windows: int
    """The bytes for caching windows that are already formatted for a model."""
    contexts: int
    """The maximum size of the cache of recently used contexts, in bytes."""
    pages: int
    """The maximum combined size of all shards' SQLite page caches, in bytes."""
    archive: int
    """The bytes for caching old messages that were read back from Postgres."""


def cache_shares(limit_bytes: int) -> CacheShares:
    """Divide the process's memory limit among its caches. The cache of windows gets the most,
    because it saves the most time per byte."""
    percent = max(CACHES_BYTES_MIN, int((limit_bytes - RESERVED_BYTES) * CACHED_SHARE)) // 100
    # SQLite needs little, because the kernel also caches database pages.
    return CacheShares(
        windows=74 * percent, contexts=15 * percent, pages=7 * percent, archive=4 * percent
    )


def _within_memory(settings: Settings, limit_bytes: int) -> Settings:
    """Return the settings with smaller size limits for requests, files and write buffers if the
    process has little memory. Limits that the user has changed are kept."""
    # The defaults suit `UNLIMITED_BYTES`. With half of that memory, they shrink to a quarter.
    share = min(1.0, limit_bytes / UNLIMITED_BYTES) ** 2

    def scaled(given: int, default: int) -> int:
        return max(MIB, int(given * share)) if given == default else given

    limits, logs, usual = settings.limits, settings.maintenance, Settings()
    admission = replace(
        limits.admission,
        in_flight_bytes_max=scaled(
            limits.admission.in_flight_bytes_max, usual.limits.admission.in_flight_bytes_max
        ),
    )
    file_bytes = scaled(limits.file_bytes_max, usual.limits.file_bytes_max)
    log_bytes = scaled(logs.node_log_bytes_max, usual.maintenance.node_log_bytes_max)
    logs = replace(
        logs,
        node_log_bytes_max=max(log_bytes, logs.shard_log_bytes_max),
        dirty_bytes_max=scaled(logs.dirty_bytes_max, usual.maintenance.dirty_bytes_max),
    )
    limits = replace(limits, admission=admission, file_bytes_max=file_bytes)
    return replace(settings, limits=limits, maintenance=logs)


def _check_addresses(cluster: ClusterOptions) -> None:
    for peer in (*cluster.join, *([cluster.peer_address] if cluster.peer_address else [])):
        try:
            address(peer)
        except ValueError as error:
            raise CannotStart(
                f"{error}; give the host and the peer port of a node, as in --join 10.0.0.1:4001."
            ) from error


def _file_bucket(settings: Settings) -> Destination | None:
    """Open the object storage for files, if one is configured. Raises `CannotStart` for an invalid
    URL."""
    if settings.files_url is None:
        return None
    # Unusable credentials do not prevent a start. The node reports them, and waits for new ones.
    with suppress(BackupError):
        return open_bucket(settings.files_url, settings.files_credentials_dir)
    try:
        return open_bucket(settings.files_url, None)
    except BackupError as error:
        raise CannotStart(f"files_url: {error}") from error
