"""What every group of operations works with."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from context_node.backup.destination import Destination
from context_node.compactors.leases import Leases
from context_node.contexts.shard.commands import Defaults, Rules
from context_node.replication.shard_directory import ShardDirectory
from context_node.service.history import HistoryReader
from context_node.service.open_forms import OpenForms
from context_node.service.preparation import MessagePreparer
from context_node.service.proposals import Proposer
from context_node.service.recalls import Recaller
from context_node.service.routing import OperationRouter
from context_node.service.searcher import Searcher
from context_node.service.window_loader import WindowLoader
from context_node.service.windows.cache import WindowCache
from context_node.storage.worker import Worker

if TYPE_CHECKING:
    from context_node.embeddings.embeddings import Embeddings


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceParts:
    """The parts and settings of a node that operations use."""

    shards: ShardDirectory
    histories: HistoryReader
    preparer: MessagePreparer
    loader: WindowLoader
    proposer: Proposer
    windows: WindowCache
    open_forms: OpenForms
    leases: Leases
    searcher: Searcher
    recaller: Recaller
    router: OperationRouter | None
    """None on a node without a cluster."""
    rules: Rules
    defaults: Defaults
    stream_lag_max: int
    """Number of messages that a stream may be behind; above it, it gets a gap."""
    upload_bytes_per_second: int
    """Rate at which the node proposes chunks of files, for all uploads and shards together."""
    has_archive: bool
    worker: Worker
    """Checkpoints the state databases, and may read them."""
    cluster_id: Callable[[], str]
    now_ms: Callable[[], int]
    random_bytes: Callable[[int], bytes]
    bucket: Destination | None = None
    """The object storage of files, if there is one."""
    embeddings: "Embeddings | None" = None
    """None without a model."""


class Operations:
    """The base class of a group of operations. `service.Service` inherits from all groups."""

    def __init__(self, parts: ServiceParts) -> None:
        self._parts = parts
        self._shards = parts.shards
        self._histories = parts.histories
        self._loader = parts.loader
        self._proposer = parts.proposer
        self._router = parts.router
        self._rules = parts.rules
        self._now_ms = parts.now_ms
