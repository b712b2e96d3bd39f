"""The steps that the operator can take, and the decision and results of a reconcile.

`planning/plan.py` chooses the steps, and `executor.py` carries them out.
"""

from dataclasses import dataclass, replace
from typing import NamedTuple

from context_operator.resources.spec import Object

STALL_S = 60.0
"""How long a problem must last before the resource is marked as `Stalled`. Until then a missing
object of the same deployment, such as a Secret, may still arrive."""

HIBERNATED, RESUME = "Hibernated", "Resume"
"""The condition reason of a hibernating cluster, and the name of the operation that wakes it."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Do nothing, and look again later."""


@dataclass(frozen=True, slots=True)
class Bootstrap:
    """Tell a pod's node to bootstrap a new cluster."""

    ordinal: int


@dataclass(frozen=True, slots=True)
class RecordBootstrap:
    """Record in the identity ConfigMap that the cluster has been bootstrapped."""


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
    """Move the leaders of a pod away. `leaders` has pairs of a shard and its new leader's node."""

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
    """Set the annotation that replaces the volume of a pod, as a user would."""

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
    """`status.backup`, and the status, reason and message of the condition BackupHealthy."""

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
    """How long the problem must last before the status reports it."""
    stall_s: float = STALL_S
    """How long the problem must last before the cluster is marked as `Stalled`."""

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
    """The step that the planner has chosen, with its explanation for the status."""

    step: Step
    operation: str = ""
    """The operation that the step is part of, such as `ScaleDown`, or an empty string."""
    target: str = ""
    """The pods or nodes that the step affects."""
    sentence: str = ""
    """A status message that says what the operator is doing or waiting for."""
    rejection: Diagnosis | None = None
    """Why a requested change is not made."""
    refused_operation: str = ""
    """The operation that is blocked, if the chosen step belongs to a different one."""
    stall: Diagnosis | None = None
    """A problem that the user must solve, which marks the cluster as `Stalled`."""


@dataclass(frozen=True, slots=True)
class GatewayState:
    """The pods of a cluster's gateway."""

    ready: int = 0
    is_rolled_out: bool = False
    """Whether all wanted pods are ready, with the newest template."""
    upstream_problems: tuple[str, ...] = ()
    store_problems: tuple[str, ...] = ()
    """Each responding gateway pod's error in reaching the store, or an empty string.
    `upstream_problems` holds the errors in reaching the model."""


@dataclass(frozen=True, slots=True)
class ReconcileOutcome:
    """What one reconcile has decided and found. The cluster's status is built from it."""

    decision: Decision
    image: str
    error: str = ""
    """The messages of all errors that interrupted a part of the reconcile."""
    error_s: float = 0.0
    """Time since the last reconcile without a problem."""
    lacking_s: float = 0.0
    """How long the cluster has had its current kind of health problem (see `shortfall.py`)."""
    credentials: str = ""
    """Why some nodes do not use the newest credentials yet, as a sentence."""
    volumes: VolumeReport = VolumeReport()
    cause: Cause | None = None
    default_image: str = ""
    """The image to use if the spec sets neither `image` nor `version`. Empty until the cluster
    first needs it."""
    backups: BackupSummary | None = None
    gateway: GatewayState = GatewayState()
    restore: Object | None = None
    """The new `status.restore`. It is {} if there is no restore, and None if this reconcile did not
    check."""
    moves_left: int | None = None
    """How many replicas must still move to balance the cluster, or None if this reconcile did not
    try to balance it."""
    blocked: tuple[str, ...] = ()
    """Moves that are not possible now, with reasons."""
    drain_overdue: bool = False
    """Whether a drain takes longer than `scaleDown.drainTimeout`."""
    stalls: tuple[Diagnosis, ...] = ()

    def with_stall(self, reason: str, sentence: str) -> "ReconcileOutcome":
        """Return the outcome with an added problem that the user must solve. `sentence` names the
        cause and says what to do.

        `Stalled` becomes True and `Ready` False, with a warning event, for as long as reconciles
        report the problem. Deployment tools treat that as a failure, so do not use it for transient
        problems. Steps are still taken.
        """
        return replace(self, stalls=(*self.stalls, Diagnosis(reason, sentence)))
