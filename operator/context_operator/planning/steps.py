"""The steps that the operator can take, and the decision and results of a reconcile.

`planning/plan.py` chooses the steps, and `executor.py` carries them out.
"""

from dataclasses import dataclass, replace
from typing import NamedTuple

from context_operator.resources.spec import Object

STALL_S = 60.0
"""How long a problem must last before the resource's `Stalled` condition asks the user to act. The
delay avoids false alarms, as when a Secret is created just after the cluster that needs it."""

HIBERNATED, RESUME = "Hibernated", "Resume"
"""The names that the status shows while all pods are stopped by `spec.hibernate`, and while they
start again afterwards."""


@dataclass(frozen=True, slots=True)
class Wait:
    """The operator's decision to take no action on the cluster in this reconcile."""


@dataclass(frozen=True, slots=True)
class Bootstrap:
    """Tell a pod's node to bootstrap a new cluster."""

    ordinal: int


@dataclass(frozen=True, slots=True)
class RecordBootstrap:
    """Record in a ConfigMap that the cluster has started, so that it is never bootstrapped a second
    time."""


@dataclass(frozen=True, slots=True)
class SetReplicationFactor:
    factor: int


@dataclass(frozen=True, slots=True)
class SetReplicas:
    """Change the number of pods of the StatefulSet."""

    replicas: int


@dataclass(frozen=True, slots=True)
class MarkNodes:
    """Start draining nodes, or let them take replicas again."""

    numbers: tuple[int, ...]
    draining: bool


@dataclass(frozen=True, slots=True)
class RemoveNodes:
    """Permanently remove nodes that hold no replicas from the cluster."""

    numbers: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Move:
    """Move replicas between nodes. Unless `balances` is set, only necessary moves are made, such as
    for a repair or a drain."""

    balances: bool


@dataclass(frozen=True, slots=True)
class TransferLeaders:
    """Hand the leadership of shards to other nodes before pod `ordinal` is deleted. `leaders` holds
    (shard, new leader's node number) pairs."""

    ordinal: int
    leaders: tuple[tuple[int, int], ...]


@dataclass(frozen=True, slots=True)
class DeletePod:
    """Delete a pod, so that Kubernetes creates it again."""

    ordinal: int
    uid: str
    is_forced: bool = False
    """Whether to remove the pod without waiting for its machine to confirm that it has stopped."""


@dataclass(frozen=True, slots=True)
class DeleteVolume:
    """Delete a pod's volume claim, then the pod. With `is_forced`, do not wait for the pod's
    machine to confirm."""

    ordinal: int
    is_forced: bool = False


@dataclass(frozen=True, slots=True)
class RequestReplace:
    """Request that a pod restart with a new, empty volume, by setting the ContextCluster's
    `replace` annotation as a user would."""

    ordinal: int


Step = (
    Wait
    | Bootstrap
    | RecordBootstrap
    | SetReplicationFactor
    | SetReplicas
    | MarkNodes
    | RemoveNodes
    | Move
    | TransferLeaders
    | DeletePod
    | DeleteVolume
    | RequestReplace
)


class Diagnosis(NamedTuple):
    """Why something is wrong or not done: `reason` is one word in CamelCase, as in the conditions
    of Kubernetes, and `sentence` is for people."""

    reason: str
    sentence: str


class BackupSummary(NamedTuple):
    """What a cluster's status says about its backups: the fields of `status.backup`, and the
    `BackupHealthy` condition."""

    fields: Object
    is_healthy: bool | None
    reason: str
    sentence: str
    is_busy: bool = False
    """Whether a backup is running or queued."""


@dataclass(frozen=True, slots=True)
class Cause:
    """Why a pod is not running. `said` is Kubernetes' own message, and `advice` tells the user what
    to do."""

    reason: str
    subject: str
    said: str
    advice: str
    report_s: float = 10.0
    """How long a pod must have this problem before the cluster's status reports it."""
    stall_s: float = STALL_S
    """How long a pod must have this problem before the cluster's `Stalled` condition asks the user
    to act."""

    @property
    def sentence(self) -> str:
        return f"{self.subject}: {self.said.rstrip('.')}. {self.advice}"


@dataclass(frozen=True, slots=True)
class VolumeReport:
    """The state of the current pods' volumes, for the cluster's status."""

    bound: int = 0
    size: str = ""
    """The size of the smallest volume, such as `10Gi`."""
    lack: Diagnosis | None = None
    """Why a volume is still smaller than `storage.size`, if any is."""
    is_stalled: bool = False
    remark: str = ""


@dataclass(frozen=True, slots=True)
class Decision:
    """The operator's next action on a cluster, such as deleting a pod, with the texts that describe
    it in the cluster's status."""

    step: Step
    operation: str = ""
    """The larger change that the operator's next action belongs to, such as `ScaleDown`, or an
    empty string."""
    target: str = ""
    """The pods or nodes that the operator's next action affects, as text for the status, such as
    `pods 3, 4`."""
    sentence: str = ""
    """A status message that says what the operator is doing or waiting for."""
    rejection: Diagnosis | None = None
    """Why a change that the user has asked for, such as a scale-down, cannot be made now. None if
    nothing is blocked."""
    refused_operation: str = ""
    """The name of a blocked change, such as `ScaleDown`, while the operator goes on with other
    work. Otherwise empty."""
    stall: Diagnosis | None = None
    """A problem that the user must solve, which marks the cluster as `Stalled`."""


@dataclass(frozen=True, slots=True)
class GatewayState:
    """How many of a cluster's gateway pods are ready, and whether they can reach the nodes and the
    model server."""

    ready: int = 0
    is_rolled_out: bool = False
    """Whether all wanted pods are ready, with the newest template."""
    upstream_problems: tuple[str, ...] = ()
    store_problems: tuple[str, ...] = ()
    """One entry for each gateway pod that responded: why it cannot reach the Context Store nodes,
    or an empty string if it can."""


@dataclass(frozen=True, slots=True)
class ReconcileOutcome:
    """What one reconcile has decided and found. The cluster's status is built from it."""

    decision: Decision
    image: str
    error: str = ""
    """The messages of all errors that interrupted a part of the reconcile."""
    error_s: float = 0.0
    """For how many seconds every reconcile of the cluster has had errors, or 0 if this one had
    none."""
    lacking_s: float = 0.0
    """For how many seconds the cluster has had its current health problem, such as unready pods. It
    is 0 for a healthy cluster."""
    credentials: str = ""
    """Why some nodes do not use the newest credentials yet, as a sentence."""
    volumes: VolumeReport = VolumeReport()
    cause: Cause | None = None
    default_image: str = ""
    """The nodes' container image if the spec sets neither `image` nor `version`. Empty if the spec
    has always set one of them."""
    backups: BackupSummary | None = None
    gateway: GatewayState = GatewayState()
    restore: Object | None = None
    """The new `status.restore`. It is {} if there is no restore, and None if this reconcile did not
    check."""
    moves_left: int | None = None
    """How many replicas must still move to balance the cluster, or None if this reconcile did not
    try to balance it."""
    blocked: tuple[str, ...] = ()
    """Messages that explain why some replicas cannot be moved to other nodes now."""
    drain_overdue: bool = False
    """Whether a drain takes longer than `scaleDown.drainTimeout`."""
    stalls: tuple[Diagnosis, ...] = ()

    def with_stall(self, reason: str, sentence: str) -> "ReconcileOutcome":
        """Return a copy of the reconcile's results with an added problem that only the user can
        solve. `sentence` names the cause and says what to do.

        The problem sets the cluster's `Stalled` condition, clears `Ready` and causes a warning
        event, but does not stop the operator's work. Deployment tools treat `Stalled` as a failure,
        so do not use this for temporary problems.
        """
        return replace(self, stalls=(*self.stalls, Diagnosis(reason, sentence)))
