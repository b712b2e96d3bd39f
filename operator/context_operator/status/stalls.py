"""Decides when a problem has lasted long enough to mark the cluster as `Stalled`, which means that
the user must act.

The timers restart whenever the spec changes, so that the user's fix gets time to work.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from context_operator.planning.health import find_condition
from context_operator.planning.steps import STALL_S, Cause, Diagnosis, Problem, ReconcileOutcome
from context_operator.resources.spec import Cluster
from context_operator.status.stopwatch import Stopwatch


class StallTimer:
    """Times a cluster's problems, so that the operator can mark it `Stalled` when one lasts long
    enough to need a human."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._cause, self._errors, self._full = (Stopwatch(clock) for _ in range(3))

    def assess(
        self,
        cluster: Cluster,
        outcome: ReconcileOutcome,
        cause: Cause | None,
        errors: Sequence[Problem],
        shortfall: Diagnosis | None,
    ) -> ReconcileOutcome:
        """Mark the cluster as `Stalled` if a problem has lasted so long that the user must act.
        Returns the updated `outcome`.

        Args:
            outcome: The result of the current reconcile.
            cause: Why a pod is not running, if that is known.
            errors: The reconcile's errors.
            shortfall: The cluster's worst health problem, used to detect a full disk.
        """
        lasted_s = _lasted_s(self._cause, cluster, cause.reason if cause else "")
        if cause is not None and lasted_s >= cause.report_s:
            outcome = replace(outcome, cause=cause)
            if lasted_s >= cause.stall_s:
                outcome = outcome.with_stall(cause.reason, cause.message)
        lasting = " ".join(one.message for one in errors if not one.is_transient)
        if _lasted_s(self._errors, cluster, "NotReconciled" if lasting else "") >= STALL_S:
            outcome = outcome.with_stall("NotReconciled", lasting)
        # If the volume is being resized, the user has already acted.
        is_full = (
            shortfall is not None
            and shortfall.reason == "DiskFull"
            and outcome.volumes.shortfall is None
        )
        if _lasted_s(self._full, cluster, "DiskFull" if is_full else "") >= STALL_S and shortfall:
            outcome = outcome.with_stall(*shortfall)
        return outcome


def _lasted_s(stopwatch: Stopwatch, cluster: Cluster, reason: str) -> float:
    """Return how many seconds the cluster has had the problem `reason`. Editing the cluster's spec
    resets the timer.

    Returns a huge number if the cluster's status already reports the problem as `Stalled`. This
    keeps the report in place when the operator restarts and loses its timer.
    """
    generation, stalled = cluster.metadata.generation, find_condition(cluster, "Stalled")
    lasted_s = stopwatch.read(reason and f"{reason} {generation}")
    is_known = (stalled.get("reason"), stalled.get("observedGeneration")) == (reason, generation)
    # The stopwatch starts from zero after a restart of the operator, which must not clear
    # `Stalled`.
    return 1e9 if is_known else lasted_s
