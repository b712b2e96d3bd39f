"""The options of a node. `options` reads them from the settings."""

from dataclasses import dataclass, field

from context_node.admission.fair_queue import AdmissionLimits
from context_node.backup.destination import Destination
from context_node.cluster.options import ClusterOptions
from context_node.contexts.shard.commands import NEWEST, Defaults, Rules
from context_node.embeddings.options import EmbeddingOptions
from context_node.replication.maintenance.loop import MaintenanceLimits
from context_node.replication.maintenance.scrub import ScrubOptions
from context_node.storage.disk import REAL_DISK, DiskAccess
from context_node.storage.log.log_file import LogOptions
from context_node.storage.state.state_store import StateOptions


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """How a node runs."""

    data_dir: str
    name: str = "node-0"
    shards: int = 32
    """Number of shards of contexts. It never changes for a data directory."""
    rules: Rules = field(default_factory=Rules)
    defaults: Defaults = field(default_factory=Defaults)
    retention: str = ""
    """That of the cluster (`contexts/shard/retention.py`); empty without one."""
    maintenance: MaintenanceLimits = field(default_factory=MaintenanceLimits)
    admission: AdmissionLimits = field(default_factory=AdmissionLimits)
    scrub: ScrubOptions = field(default_factory=ScrubOptions)
    log: LogOptions = field(default_factory=LogOptions)
    state: StateOptions = field(default_factory=StateOptions)
    disk: DiskAccess = REAL_DISK
    """File system calls for all files, also those of `log` and `state`."""
    window_cache_bytes: int = 64 << 20
    """Maximum size of the cache of written windows."""
    state_cache_bytes: int = 64 << 20
    """Cache that all state databases share."""
    queued_bytes_per_shard_max: int = 8 << 20
    """Maximum size of the pending proposals of one shard."""
    upload_bytes_per_second: int = 8 << 20
    """Rate at which the node proposes chunks of files, for all uploads and shards together."""
    recall_timeout_s: float = 1.0
    stream_lag_max: int = 1_000
    """Number of messages that a stream may be behind; above it, it gets a gap."""
    counting_threads: int = 2
    """Maximum number of threads that count tokens."""
    disk_reserve_bytes: int = 0
    """See `DiskSpace`."""
    retry_full_disk_s: float = 1.0
    """Interval between checks for space on a full disk."""
    cluster: ClusterOptions | None = None
    """None for a node without a cluster."""
    version: str = ""
    revision: int = NEWEST
    """The newest revision of commands that this node understands (`contexts/shard/commands.py`).
    Only tests set an older one."""
    switch_interval_s: float | None = None
    """The interpreter's thread switch interval (`sys.setswitchinterval`); None: its default."""
    bucket: Destination | None = None
    """The object storage of files; None keeps them on the nodes."""
    embeddings: EmbeddingOptions | None = None
    """None without a model."""
    has_archive: bool = False
    """Whether a purge must erase the context in the archive too."""
