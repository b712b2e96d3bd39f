"""The options of a node in a cluster."""

from dataclasses import dataclass

from context_node.security.cluster_secrets import ClusterSecrets
from context_node.security.tls import Credentials


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterOptions:
    """How a node takes part in a cluster."""

    host: str
    """The address on which this node listens for other nodes, with `port`."""
    port: int
    secrets: ClusterSecrets
    advertise: str = ""
    """The address that other nodes dial (`host:port`). Empty: `host` and `port`."""
    zone: str = ""
    machine: str = ""
    join: tuple[str, ...] = ()
    """Nodes to ask for membership. Without any, an empty data directory starts a new cluster."""
    tick_s: float = 0.1
    election_ticks: int = 10
    """Minimum time without a leader before an election, in ticks; the maximum is twice as long."""
    heartbeat_ticks: int = 2
    idle_ticks: int = 20
    """Idle time after which a group stops ticking, in ticks; 0: never."""
    slow_disk_s: float = 0.5
    """Commit time above which this node hands over its leaderships; 0: never."""
    report_s: float = 0.5
    """Interval between reports to the other nodes."""
    call_timeout_s: float = 30.0
    leader_wait_s: float = 3.0
    """Maximum time that a call waits for an election."""
    cluster_id: str = ""
    """The only cluster that the node may join or start; empty: any."""
    renews: bool = False
    """Whether a node whose store was removed from the cluster deletes its data and joins again with
    a new store."""
    tls: Credentials | None = None
    """If set, nodes prove their identity by certificate as well as by the secret."""
