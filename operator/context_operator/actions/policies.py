"""Copies the ContextPolicy resources of one cluster to its nodes, and writes to each resource's
status whether the nodes accepted it.

Deleting a resource deletes its policy from the nodes. Policies that apps created through the API
are left alone; the ConfigMap `<cluster>-policies` lists the ones that came from resources.
"""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import msgspec

from context_node.control.admin.client import AdminError
from context_node.control.health.cluster_view import NodePolicies
from context_operator.actions.applier import reconcile_owner
from context_operator.actions.recreation import is_recreated
from context_operator.clients.kube_client import KubeClient, KubeError
from context_operator.clients.node_client import OperatorAdmin
from context_operator.planning.observed import age_s
from context_operator.planning.status import is_long_unready, merged
from context_operator.planning.steps import CLUSTER_NOT_FOUND, STALL_S, Problem
from context_operator.resources import identity, names
from context_operator.resources.spec import Cluster, ContextPolicy, Object, parse_policy

logger = logging.getLogger("contextstore.operator")

LOOK_AGAIN_S, BUSY_S, SILENT_S = 30.0, 1.0, 5.0
"""How often the operator sends ContextPolicies to the nodes, in seconds: `LOOK_AGAIN_S` normally,
`BUSY_S` while some nodes are still loading them, and `SILENT_S` while no node responds."""

EXTERNAL_STRATEGIES = frozenset({"summarize", "webhook"})
"""The policy strategies that shorten a window by calling a model or a webhook, and so can fail."""


class PolicyKeeper:
    """Copies the ContextPolicy resources of one cluster to its nodes, and updates their status."""

    def __init__(
        self,
        kube: KubeClient,
        namespace: str,
        cluster: str,
        clock: Callable[[], float],
        now: Callable[[], str],
    ) -> None:
        self._kube, self._namespace, self._cluster = kube, namespace, cluster
        self._clock, self._now = clock, now
        self._due = 0.0
        self._is_outdated = False
        """Whether a ContextPolicy has changed since the last sync to the nodes began, so that
        another sync is needed."""

    def forget(self) -> None:
        """Mark the cached policies as outdated, so that the next reconcile reads them again."""
        self._is_outdated = True

    async def reconcile(self, cluster: Cluster, admin: OperatorAdmin | None) -> None:
        """Send the ContextPolicies to the nodes, and write the results to each resource's status.
        Does nothing if this was done recently and no policy has changed. Raises `KubeError`,
        `AdminError`."""
        if self._clock() < self._due and not self._is_outdated:
            return
        self._due, self._is_outdated = 0.0, False
        policies = await self._policies()
        if admin is None:
            await self._report_silence(policies)
            return
        kept = await self._kube.get("ConfigMap", self._namespace, names.policies(self._cluster))
        known: dict[str, str] = (kept or {}).get("data") or {}
        if kept is not None and names.is_ours(kept, self._cluster):
            await reconcile_owner(self._kube, cluster, kept, is_owned=identity.is_owned(cluster))
        # Record the names before the nodes get the policies: otherwise an operator that stops in
        # between would never delete them.
        wanted = {policy.metadata.name: "" for policy in policies}
        if is_recreated(cluster, self._now()):
            wanted |= known  # Their resources may still arrive.
        if set(wanted) - set(known):
            await self._kube.apply(identity.policy_list(cluster, {**known, **wanted}))
        missing = await self._share_keys(cluster, policies)
        responses = [
            (policy, missing.get(policy.metadata.name) or await self._put(admin, policy))
            for policy in policies
        ]
        first = first_default(responses)
        for name in sorted(set(known) - set(wanted)):
            await self._delete(admin, name)
        if set(known) != set(wanted):
            await self._kube.apply(identity.policy_list(cluster, wanted))
        reports = newest(await admin.node_policies()) if policies else []
        is_settled = True
        for policy, response in responses:
            is_settled &= response is not None and await self._report(
                policy, response, reports, first
            )
        self._due = self._clock() + (LOOK_AGAIN_S if is_settled else BUSY_S)

    async def _report_silence(self, policies: list[ContextPolicy]) -> None:
        """While no node can be reached, mark each new ContextPolicy as `ClusterNotReady`. Policies
        that the nodes have already accepted or rejected keep their status."""
        message = f"{self._cluster} does not serve yet; see the status of the ContextCluster."
        for policy in policies:
            accepted = (policy.status.get("conditions") or [{"status": "Unknown"}])[0]
            if accepted["status"] == "Unknown":
                status = unseen_status(policy, "ClusterNotReady", message, self._now())
                await self._write(policy, status)
        self._due = self._clock() + SILENT_S

    async def _policies(self) -> list[ContextPolicy]:
        found = []
        for value in await self._kube.list("ContextPolicy", self._namespace):
            try:
                policy = parse_policy(value)
            except msgspec.ValidationError as problem:
                logger.warning(
                    "policy %s is ignored: %s",
                    value["metadata"]["name"],
                    problem,
                    extra={"event": "policy_ignored"},
                )
                continue
            if (
                policy.spec.cluster_ref.name == self._cluster
                and "deletionTimestamp" not in value["metadata"]
            ):
                found.append(policy)
        return found

    async def _share_keys(
        self, cluster: Cluster, policies: list[ContextPolicy]
    ) -> dict[str, Problem]:
        """Copy the policies' API keys into a Secret that the nodes mount. Nodes need these keys to
        call the model or webhook that writes a policy's summaries.

        Returns `{policy name: problem}` for the keys that could not be copied.
        """
        keys: dict[str, str] = {}
        missing: dict[str, Problem] = {}
        for policy in policies:
            ref, name = policy.spec.secret_ref, policy.metadata.name
            if ref is None:
                continue
            found = await self._kube.get("Secret", self._namespace, ref.name) or {}
            labels = (found.get("metadata") or {}).get("labels") or {}
            if labels.get(names.FOR_POLICIES) != "true":
                missing[name] = Problem(
                    f"Secret {ref.name} does not exist or lacks the label"
                    f' {names.FOR_POLICIES}: "true", which allows policies to use it.',
                    is_transient=True,
                )
            elif (value := (found.get("data") or {}).get(ref.key)) is None:
                missing[name] = Problem(
                    f"Secret {ref.name} has no entry {ref.key}.", is_transient=True
                )
            else:
                keys[name] = value
        # A Secret that is up to date is not applied again, so its owner is checked separately.
        held = await self._kube.get("Secret", self._namespace, names.compactor_keys(self._cluster))
        if keys != ((held or {}).get("data") or {}):
            await self._kube.apply(identity.compactor_keys(cluster, keys))
        elif held is not None and names.is_ours(held, self._cluster):
            await reconcile_owner(self._kube, cluster, held, is_owned=True)
        return missing

    async def _put(
        self, admin: OperatorAdmin, policy: ContextPolicy
    ) -> AcceptedPolicy | Problem | None:
        """Send a policy to the cluster. Returns an `AcceptedPolicy` on success, a `Problem`
        if the policy is rejected, or None after a temporary failure. Raises `AdminError` if the
        node does not respond."""
        try:
            response: Any = await admin.put_policy(
                policy.metadata.name, policy.spec.body(policy.metadata.name)
            )
            return AcceptedPolicy(
                response["generation"],
                response["created_at"],
                response.get("retention_begins_at", ""),
            )
        except AdminError as problem:
            if 400 <= problem.status < 500 and problem.status != 429:
                return Problem(str(problem))
            if problem.status:
                logger.info(
                    "%s/%s: sending policy %s failed and will be retried: %s",
                    self._namespace,
                    self._cluster,
                    policy.metadata.name,
                    problem,
                    extra={"event": "policy_delayed"},
                )
                return None
            raise

    async def _delete(self, admin: OperatorAdmin, name: str) -> None:
        try:
            await admin.delete_policy(name)
        except AdminError as problem:
            if problem.status != 404:
                raise
        logger.info(
            "%s/%s: policy %s is deleted",
            self._namespace,
            self._cluster,
            name,
            extra={"event": "policy_deleted"},
        )

    async def _report(
        self,
        policy: ContextPolicy,
        response: AcceptedPolicy | Problem,
        reports: list[NodePolicies],
        first: str,
    ) -> bool:
        """Update a ContextPolicy's status to show whether the cluster accepted it, and which nodes
        have loaded it.

        Returns False while an accepted policy has yet to reach some node. Several policies may ask
        to be the default, and `first` names the one that won.
        """
        status = policy_status(policy, response, reports, first, self._now())
        await self._write(policy, status)
        return all(one["generation"] for one in status["nodes"]) or not status["acceptedGeneration"]

    async def _write(self, policy: ContextPolicy, status: Object) -> None:
        changes = {
            name: value for name, value in status.items() if value != policy.status.get(name)
        }
        if changes:
            try:
                await self._kube.patch(
                    "ContextPolicy",
                    self._namespace,
                    policy.metadata.name,
                    {"status": changes},
                    "status",
                )
            except KubeError as problem:
                if problem.status != 404:
                    raise


@dataclass(frozen=True, slots=True)
class AcceptedPolicy:
    """The nodes' confirmation that they have stored a policy. `generation` is the policy's version
    number, and `created_at` is when the policy was first stored (RFC 3339)."""

    generation: int
    created_at: str
    retention_begins_at: str = ""


def newest(reports: list[NodePolicies]) -> list[NodePolicies]:
    """Drop the outdated duplicates from `reports`, in which each node lists the policies that it
    has.

    A pod can appear twice, because it rejoins the cluster as a new node when its volume is
    replaced. The newer node's report is kept.
    """
    by_name = {one.name: one for one in sorted(reports, key=lambda one: one.node)}
    return list(by_name.values())


def first_default(
    responses: Iterable[tuple[ContextPolicy, AcceptedPolicy | Problem | None]],
) -> str:
    """Return the name of the oldest policy that is marked as the default, or "" if there is none.

    `responses` pairs each policy with the result of sending it to the cluster. Only accepted
    policies count.
    """
    marked = [
        (response.created_at, policy.metadata.name)
        for policy, response in responses
        if policy.spec.default and isinstance(response, AcceptedPolicy)
    ]
    return min(marked, default=("", ""))[1]


def unseen_status(policy: ContextPolicy, reason: str, message: str, now: str) -> Object:
    """Build the `status` of a ContextPolicy that no node has seen yet."""
    generation, before = policy.metadata.generation, policy.status.get("conditions") or []
    found = [("Accepted", None, reason, message), ("Ready", False, reason, message)]
    if reason == CLUSTER_NOT_FOUND and is_long_unready(before, now):
        found.append(("Stalled", True, reason, message))
    return {
        "observedGeneration": generation,
        "loaded": "0/0",
        "nodes": [],
        "conditions": merged(before, found, generation, now),
    }


def policy_status(
    policy: ContextPolicy,
    response: AcceptedPolicy | Problem,
    reports: list[NodePolicies],
    first: str,
    now: str,
) -> Object:
    """Build the `status` of a ContextPolicy that has been sent to the cluster.

    Args:
        response: The cluster's confirmation, or the problem if the policy was rejected.
        reports: Which policies each node has loaded.
        first: The name of the cluster's default policy.
    """
    meta = policy.metadata
    is_accepted = isinstance(response, AcceptedPolicy)
    # After a rejection, the nodes follow the last valid generation.
    accepted = meta.generation if is_accepted else policy.status.get("acceptedGeneration", 0)
    newest = (
        response.generation
        if isinstance(response, AcceptedPolicy)
        else max((one.policies.get(meta.name, 0) for one in reports), default=0)
    )
    nodes = [_node_status(one, meta.name, newest, accepted) for one in reports]
    loaded = sum(bool(one["generation"]) for one in nodes)
    outvoted = is_accepted and policy.spec.default and first != meta.name
    remark = f" It is not the default, because {first} is an older default." if outvoted else ""
    if isinstance(response, AcceptedPolicy) and response.retention_begins_at > now:
        remark += f" Its retention begins to purge older chats at {response.retention_begins_at}."
    rejection = response.message if isinstance(response, Problem) else ""
    everywhere = bool(accepted) and loaded == len(nodes)
    kept = f" The nodes follow generation {accepted}." if rejection and accepted else ""
    if rejection:
        ready_reason = "Invalid"
    elif not everywhere:
        ready_reason = "NodesMissing"
    else:
        ready_reason = "AnotherDefault" if outvoted else "AppliedOnAllNodes"
    found: list[tuple[str, bool | None, str, str]] = [
        (
            "Accepted",
            is_accepted,
            "Valid" if is_accepted else "Invalid",
            rejection or "The nodes accept it.",
        ),
        (
            "Ready",
            is_accepted and everywhere,
            ready_reason,
            f"{rejection}{kept}" or f"{loaded} of {len(nodes)} nodes have loaded it.{remark}",
        ),
    ]
    # A missing Secret may still arrive with the same deployment, so it gets some time.
    if isinstance(response, Problem) and (
        not response.is_transient or _refused_s(policy, now) >= STALL_S
    ):
        found.append(("Stalled", True, "Invalid", rejection))
    if policy.spec.strategy in EXTERNAL_STRATEGIES:
        found.append(("Working", *_working(meta.name, reports)))
    return {
        "observedGeneration": meta.generation,
        "loaded": f"{loaded}/{len(nodes)}",
        "acceptedGeneration": accepted,
        "loadedGeneration": accepted if everywhere else policy.status.get("loadedGeneration", 0),
        "nodes": nodes,
        "conditions": merged(policy.status.get("conditions") or [], found, meta.generation, now),
    }


def _node_status(report: NodePolicies, policy: str, stored: int, accepted: int) -> Object:
    """Build the entry of a ContextPolicy's status that shows whether one node has loaded the
    policy.

    Args:
        stored: The policy's current version, as the nodes number it.
        accepted: The same version, as Kubernetes numbers it (`metadata.generation`).
    """
    # Policies are stored in the shards, so a node without replicas has nothing to load.
    is_current = report.policies.get(policy, 0) >= stored or not report.replicas
    return {
        "name": report.name,
        "generation": accepted if report.is_alive and is_current else 0,
        "message": "" if report.is_alive else "does not respond",
    }


def _working(policy: str, reports: list[NodePolicies]) -> tuple[bool, str, str]:
    """Return the status, reason and message of a policy's `Working` condition, which says whether
    the calls to its summary model or webhook succeed."""
    if errors := [one.errors[policy] for one in reports if policy in one.errors]:
        return False, "CompactionFailing", errors[0]
    return True, "NoFailures", "No node reports a failure."


def _refused_s(policy: ContextPolicy, now: str) -> float:
    """Return for how many seconds a ContextPolicy has been marked as rejected, or 0 if it is
    not."""
    accepted = (policy.status.get("conditions") or [{}])[0]
    return age_s(accepted["lastTransitionTime"], now) if accepted.get("status") == "False" else 0.0
