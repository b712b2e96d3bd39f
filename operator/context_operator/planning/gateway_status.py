"""Reports the health of a cluster's gateway in the ContextCluster's `GatewayHealthy` and `Ready`
conditions."""

from context_operator.planning.health import find_condition, is_settled
from context_operator.planning.service_health import GATEWAY, RUNBOOK
from context_operator.planning.steps import Diagnosis, GatewayState
from context_operator.resources import names
from context_operator.resources.alerts import GATEWAY_DOWN_SECTION, GATEWAY_SECTION
from context_operator.resources.spec import Cluster


def condition(cluster: Cluster, state: GatewayState) -> tuple[bool | None, str, str]:
    """Return the status, reason and message of the `GatewayHealthy` condition."""
    if cluster.spec.gateway is None:
        return None, "NotConfigured", "There is no gateway: spec.gateway is not set."
    if not _is_wanted(cluster):
        return None, "Stopped", "The spec asks for no pod of the gateway."
    if (found := _outage(cluster, state)) is not None:
        # The first start is no failure.
        has_run = find_condition(cluster, GATEWAY).get("status") in ("True", "False")
        return False if has_run or state.ready else None, *found
    if not state.upstream_problems:
        return None, "NoResponse", f"No pod of {_deployment(cluster)} reports its state."
    # Healthy pods report an empty string, so `max` finds a problem if there is any.
    if problem := max(state.upstream_problems):
        problem = problem.replace("URL of --upstream", "URL in spec.gateway.upstream")
        return False, "UpstreamFailing", f"{problem} Runbook: {RUNBOOK}#{GATEWAY_SECTION}"
    return True, "Working", "The gateway reaches the store and the model's server."


def shortfall(cluster: Cluster, state: GatewayState) -> Diagnosis | None:
    """Return the gateway problem that keeps the cluster from being `Ready`, or None.

    It is a problem if the gateway is down, cannot reach the nodes, or is still being updated. A
    failing model server does not count.
    """
    if not _is_wanted(cluster):
        return None
    if (found := _outage(cluster, state)) is not None:
        return found
    # A ready cluster stays ready while an autoscaler or a drain replaces some gateway pods.
    if state.is_rolled_out or is_settled(cluster):
        return None
    return Diagnosis("GatewayUpdating", f"Waiting for the new pods of {_deployment(cluster)}.")


def _outage(cluster: Cluster, state: GatewayState) -> Diagnosis | None:
    runbook = f"Runbook: {RUNBOOK}#{GATEWAY_DOWN_SECTION}"
    if not state.ready:
        return Diagnosis("GatewayDown", f"No pod of {_deployment(cluster)} is ready. {runbook}")
    if problem := max(state.store_problems, default=""):
        return Diagnosis("StoreUnreachable", f"{problem} {runbook}")
    return None


def _is_wanted(cluster: Cluster) -> bool:
    gateway = cluster.spec.gateway
    return gateway is not None and gateway.replicas != 0 and not cluster.spec.hibernate


def _deployment(cluster: Cluster) -> str:
    return f"Deployment {names.gateway(cluster.metadata.name)}"
