"""All operations of a node in one object, and whether the node serves."""

from context_node.cluster.shard_map import ShardMap
from context_node.health.conditions import Readiness
from context_node.service.audit import Audit
from context_node.service.backup_restores import BackupRestores
from context_node.service.backups import Backups
from context_node.service.deltas import Deltas
from context_node.service.forks import Forks
from context_node.service.inlining import Inlining
from context_node.service.message_erasures import MessageErasures
from context_node.service.operations import ServiceParts
from context_node.service.patched_metadata import MetadataPatches
from context_node.service.policies import NamedPolicies
from context_node.service.previews import Previews
from context_node.service.reads import Reads
from context_node.service.restores import Restores
from context_node.service.searches import Searches
from context_node.service.selections import Selections
from context_node.service.steps import Steps
from context_node.service.streams.streams import StreamReads
from context_node.service.totals import TotalsReads
from context_node.service.workers import Workers


class NodeState:
    """A node's name and its readiness."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_ready = False
        self._reason = "The node is starting."

    def ready(self) -> Readiness:
        """Whether the node serves."""
        return Readiness(self.is_ready, self._reason)

    def open(self) -> None:
        """Mark the node as serving."""
        self.is_ready, self._reason = True, ""

    def close(self, reason: str) -> None:
        """Mark the node as not serving; `reason` is a sentence."""
        self.is_ready, self._reason = False, reason


class Service(
    Steps,
    Deltas,
    Previews,
    Selections,
    Forks,
    Inlining,
    MetadataPatches,
    Restores,
    BackupRestores,
    MessageErasures,
    Reads,
    Searches,
    StreamReads,
    NamedPolicies,
    Workers,
    TotalsReads,
    Backups,
    Audit,
):
    """The operations of all groups. `Previews` brings those of `Writes`, and `Steps` those of
    `Appends`, `Branches` and `WindowReads`. `Inlining` brings those of `Files`, and `Searches`
    those of `Lists`. In a cluster it also handles the calls of other nodes."""

    def __init__(self, parts: ServiceParts, node: NodeState) -> None:
        super().__init__(parts)
        self._node = node
        if parts.router is not None:
            parts.router.serve(self)

    def ready(self) -> Readiness:
        """Whether this node serves."""
        return self._node.ready()

    @property
    def node_id(self) -> str:
        """The id of this node in the shard map; empty without a cluster."""
        return "" if self._router is None else self._router.node_id

    def shard_map(self) -> ShardMap:
        """The leaders of all shards, as far as this node knows."""
        router = self._router
        return ShardMap(self._shards.count, ()) if router is None else router.shard_map()

    def leader_name(self, context_id: str) -> str:
        """The name of the node that leads the context's shard, as far as this node knows."""
        return self._node.name if self._router is None else self._router.leader_name(context_id)
