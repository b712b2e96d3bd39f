"""The steps that the operator can take, and the decision and the results of a reconcile.

Steps describe the goal. `reconciler.py` carries them out; `planning/plan.py` chooses them.
"""

from dataclasses import dataclass, replace
from typing import NamedTuple

from context_operator.resources.spec import Object

STALL_S = 60.0
"""Time after which a problem that Kubernetes keeps reporting needs a person. Before that, another
object of the same deployment may still arrive, such as a Secret."""

HIBERNATED, RESUME = "Hibernated", "Resume"
"""The reason of conditions while a cluster hibernates, and the operation that ends that."""


@dataclass(frozen=True, slots=True)
class Wait:
    """Do nothing, and look again later."""


@dataclass(frozen=True, slots=True)
class Bootstrap:
    """Let the node of a pod start the cluster."""

    ordinal: int


@dataclass(frozen=True, slots=True)
class RecordBootstrap:
    """Record for good that the cluster has started."""


@dataclass(frozen=True, slots=True)
class SetReplicationFactor:
    factor: int


@dataclass(frozen=True, slots=True)
class SetReplicas:
    """Change the number of pods of the StatefulSet."""

    replicas: int


@dataclass(frozen=True, slots=True)
class MarkNodes:
    """Drain members, or let them take replicas again."""

    numbers: tuple[int, ...]
    draining: bool


@dataclass(frozen=True, slots=True)
class RemoveNodes:
    """Remove members without replicas from the cluster for good."""

    numbers: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Move:
    """Let `placement/planner.py` move replicas: only where it is necessary, unless `balances`."""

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
    """Whether Kubernetes does not wait until the pod's machine confirms its end."""


@dataclass(frozen=True, slots=True)
class DeleteVolume:
    """Delete the volume claim of a pod, then the pod. `is_forced` as in `DeletePod`."""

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
    """Whether a backup runs."""


@dataclass(frozen=True, slots=True)
class Cause:
    """Why a pod does not run. `said` are Kubernetes' words, `advice` is a sentence."""

    reason: str
    subject: str
    said: str
    advice: str
    report_s: float = 10.0
    """Time after which the status has it."""
    stall_s: float = STALL_S
    """Time after which only a person can help."""

    @property
    def sentence(self) -> str:
        return f"{self.subject}: {self.said.rstrip('.')}. {self.advice}"


@dataclass(frozen=True, slots=True)
class VolumeReport:
    """The volumes of the present pods."""

    bound: int = 0
    size: str = ""
    """The size that all of them have."""
    lack: Diagnosis | None = None
    """Why one is smaller than `storage.size`."""
    is_stalled: bool = False
    remark: str = ""


@dataclass(frozen=True, slots=True)
class Decision:
    """The decision of one reconcile."""

    step: Step
    operation: str = ""
    """The operation that the step belongs to; empty without one."""
    target: str = ""
    """The pods or nodes that it affects."""
    sentence: str = ""
    """What is done, or what the operator waits for."""
    rejection: Diagnosis | None = None
    """Why a requested change is not made."""
    refused_operation: str = ""
    """The operation of `rejection`, if it differs from `operation`."""
    stall: Diagnosis | None = None
    """What only a person can solve, as in `ReconcileOutcome.with_stall`."""


@dataclass(frozen=True, slots=True)
class GatewayState:
    """The pods of a cluster's gateway."""

    ready: int = 0
    is_rolled_out: bool = False
    """Whether all wanted pods are ready, with the newest template."""
    upstream_problems: tuple[str, ...] = ()
    store_problems: tuple[str, ...] = ()
    """For each pod that has responded: why it does not reach the model or the store, or empty."""


@dataclass(frozen=True, slots=True)
class ReconcileOutcome:
    """One reconcile of a cluster."""

    decision: Decision
    image: str
    error: str = ""
    """Problems that stopped a part of the reconcile, as sentences."""
    error_s: float = 0.0
    """Time since the last reconcile without a problem."""
    lacking_s: float = 0.0
    """Time for which the cluster has lacked the same kind of thing (`shortfall.py`)."""
    credentials: str = ""
    """Why some nodes do not use the newest credentials yet, as a sentence."""
    volumes: VolumeReport = VolumeReport()
    cause: Cause | None = None
    default_image: str = ""
    """The image for a spec that names none; empty if none was needed yet."""
    backups: BackupSummary | None = None
    gateway: GatewayState = GatewayState()
    restore: Object | None = None
    """`status.restore`, empty without a restore. None, as for `backups`, if it was not read."""
    moves_left: int | None = None
    """Number of replicas that the planner still has to move for balance; None if it was not
    asked."""
    blocked: tuple[str, ...] = ()
    """Moves that are not possible now, with reasons."""
    drain_overdue: bool = False
    """Whether a drain takes longer than `scaleDown.drainTimeout`."""
    stalls: tuple[Diagnosis, ...] = ()

    def with_stall(self, reason: str, sentence: str) -> "ReconcileOutcome":
        """The outcome with a problem that only a person can solve. `sentence` names the cause and
        says what to do.

        `Stalled` becomes True and `Ready` False, with a warning event, until a reconcile lacks the
        stall. Deployment tools take that for a failure, so it is not for problems that pass by
        themselves. Steps are still taken.
        """
        return replace(self, stalls=(*self.stalls, Diagnosis(reason, sentence)))
