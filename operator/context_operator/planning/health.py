"""Decides whether a cluster is unhealthy (`Degraded`), needs the user's help (`Stalled`), or is
still applying a change of its spec.

A restart, an election or a planned move of replicas counts as unhealthy only if it takes unusually
long.
"""

from context_operator.planning import wording
from context_operator.planning.machine_status import LOST
from context_operator.planning.observed import Desired, Observed
from context_operator.planning.shortfall import LACKS, SILENCE, find_shortfall
from context_operator.planning.steps import HIBERNATED, RESUME, Diagnosis, ReconcileOutcome
from context_operator.resources.spec import Cluster

GRACE_S = 10.0
"""How long unresponsive nodes, leaderless shards or failed requests are tolerated before the status
reports a fault."""

RECOVERY_S = 300.0
"""How long pods may take to start, or replicas to catch up, before the cluster is reported as
degraded."""

RECOVERING = "Recovering"
"""The reason that the `Degraded` condition shows when a failure is over, but pods are still
starting or replicas catching up."""

ENDING = ("ForeignVolumes", "DataMissing")
"""The reason codes for problems that stop the whole cluster until the user fixes them: its volumes
belong to another cluster, or have all lost their data."""

STALLING = (*ENDING, "RebalanceDisabled")
"""The reason codes for problems that only the user can fix, such as lost volumes. When one of them
blocks the operator, the ContextCluster is marked as `Stalled`."""


def is_settled(cluster: Cluster) -> bool:
    """Return whether the cluster's status already reports `Ready` for the current spec."""
    ready = find_condition(cluster, "Ready")
    return (
        ready.get("status") == "True"
        and ready.get("observedGeneration") == cluster.metadata.generation
    )


def was_available(cluster: Cluster) -> bool:
    """Whether every shard had a leader in the last reconcile."""
    return find_condition(cluster, "Available").get("status") == "True"


def stall(outcome: ReconcileOutcome) -> Diagnosis | None:
    """Collect the problems that only the user can fix into one reason code and message, for the
    ContextCluster's `Stalled` condition. Returns None if there are no such problems."""
    rejection, volumes = outcome.decision.rejection, outcome.volumes
    declared = (
        rejection if rejection is not None and rejection.reason in STALLING else None,
        outcome.decision.stall,
        *outcome.stalls,
        volumes.shortfall if volumes.is_stalled else None,
    )
    found = [one for one in declared if one is not None]
    if not found:
        return None
    # A condition has room for only one reason, so the first problem supplies it.
    return Diagnosis(found[0].reason, " ".join(dict.fromkeys(one.message for one in found)))


def fault(cluster: Cluster, observed: Observed, outcome: ReconcileOutcome) -> Diagnosis | None:
    """Return why the cluster is degraded, including the cause if it is known, or None if it is not
    degraded."""
    found, cause = _symptom(cluster, observed, outcome), outcome.cause
    if cause is None:
        return found
    if found is None or found.reason == RECOVERING:
        return Diagnosis(cause.reason, cause.message)
    more = cause.advice if cause.said in found.message else cause.message
    return Diagnosis(found.reason, f"{found.message.rstrip('.')}. {more}")


def _symptom(cluster: Cluster, observed: Observed, outcome: ReconcileOutcome) -> Diagnosis | None:
    shortfall = find_shortfall(observed)
    if shortfall is not None:
        was = find_condition(cluster, "Degraded")
        is_recovering = was.get("status") == "True" and was.get("reason") in (
            *LACKS,
            LOST,
            RECOVERING,
        )
        is_expected = _is_expected(shortfall, cluster, observed, outcome)
        # Once degraded, a cluster stays so until it has fully recovered, so the condition does not
        # flap.
        if is_recovering or not is_expected:
            # The loss first, then the reason why it is not repaired.
            message = f"{shortfall.message} {outcome.error}".strip()
            return Diagnosis(RECOVERING if is_expected else shortfall.reason, message)
    if outcome.error and (outcome.error_s >= GRACE_S or not was_available(cluster)):
        return Diagnosis("NotReconciled", outcome.error)
    rejection = outcome.decision.rejection
    return rejection if rejection is not None and rejection.reason in ENDING else None


def _is_expected(
    shortfall: Diagnosis, cluster: Cluster, observed: Observed, outcome: ReconcileOutcome
) -> bool:
    """Return whether a health problem (`shortfall`) is a normal, temporary effect of a restart, an
    election or a replica move, and so should not be reported as a failure."""
    if shortfall.reason == "DiskFull" or any(
        not (pod.is_ready or pod.is_restarting) for pod in observed.pods
    ):
        return False
    if shortfall.reason == "UnderReplicated" and outcome.decision.operation:
        return True
    is_resuming = (cluster.status.get("operation") or {}).get("type") == RESUME
    is_silent = shortfall.reason in SILENCE and not is_resuming
    return outcome.lacking_s < (GRACE_S if is_silent else RECOVERY_S)


def pending(
    cluster: Cluster, desired: Desired, observed: Observed, outcome: ReconcileOutcome
) -> Diagnosis | None:
    """Return what the cluster is still waiting for before it matches its spec, such as a scale-up
    or a rolling update. Returns None if nothing is pending."""
    decision, settled, size = outcome.decision, is_settled(cluster), observed.set_replicas or 0
    if outcome.error and not settled:
        return Diagnosis("NotReconciled", outcome.error)
    # The operator may balance a finished cluster at any time.
    if decision.operation and not (settled and decision.operation == "Rebalance"):
        return Diagnosis(decision.operation, decision.message)
    if observed.is_hibernating:
        return Diagnosis(HIBERNATED, "No pod runs, because spec.hibernate is true.")
    if observed.is_restoring:
        return Diagnosis("Restore", (outcome.restore or {}).get("message", "Not restored yet."))
    if size != desired.replicas or any(pod.ordinal >= size for pod in observed.pods):
        count = wording.count(len(observed.pods), "pod")
        return Diagnosis("Scaling", decision.message or f"{count} instead of {desired.replicas}.")
    if outdated := [
        pod.ordinal for pod in observed.pods if pod.restart_hash != desired.restart_hash
    ]:
        reason = "RollingUpdate" if desired.rolls else "RestartNeeded"
        has = wording.agree(outdated, "has", "have")
        left = f"{wording.pods(outdated).capitalize()} {has} outdated settings."
        return Diagnosis("Paused" if desired.paused else reason, decision.message or left)
    shortfall = find_shortfall(observed)
    if shortfall is not None:
        may_be_brief = shortfall.reason not in ("DiskFull", "PodsNotReady")
        # `Ready` must not flap during an election.
        is_tolerated = settled and may_be_brief and outcome.lacking_s < GRACE_S
        if not is_tolerated:
            return shortfall
    if outcome.volumes.shortfall is not None:
        return outcome.volumes.shortfall
    if outcome.credentials and not settled:
        return Diagnosis("Credentials", outcome.credentials)
    if settled or desired.paused or desired.mode != "Auto" or outcome.moves_left == 0:
        return None
    return Diagnosis("Rebalance", moves_left(outcome))


def moves_left(outcome: ReconcileOutcome) -> str:
    if outcome.moves_left is None:
        return "Waiting until replicas can be balanced."
    return f"{wording.count(outcome.moves_left, 'replica')} still to be moved."


def find_condition(cluster: Cluster, kind: str) -> dict[str, object]:
    """Return the condition of this type from the cluster's stored status, or {} if it is absent."""
    conditions = cluster.status.get("conditions") or []
    return next((one for one in conditions if one.get("type") == kind), {})
