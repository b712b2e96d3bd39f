"""Carries out the action that a reconcile has chosen, such as deleting a pod or moving replicas, by
calling Kubernetes or the nodes."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace

from context_node.base.durations import parse_duration_s
from context_node.control.admin import balancer
from context_node.control.admin.client import AdminError
from context_node.control.placement.model import TransferLeader
from context_operator.actions.applier import Applier
from context_operator.clients.kube_client import KubeClient, KubeError
from context_operator.clients.node_client import NodeClient, OperatorAdmin
from context_operator.planning import steps
from context_operator.planning.observed import Observed, age_s, pod_addresses
from context_operator.planning.steps import Decision, ReconcileOutcome
from context_operator.resources import names
from context_operator.resources.spec import Cluster

logger = logging.getLogger("contextstore.operator")

FENCED = (
    steps.SetReplicas,
    steps.DeletePod,
    steps.MovePod,
    steps.DeleteVolume,
    steps.RequestReplace,
    steps.TransferLeaders,
)
"""The actions that an operator process must not take once another has replaced it.

The nodes reject requests from a replaced operator, but Kubernetes does not. So before these
actions, the operator sends the nodes a harmless request as a test.
"""

HAND_OVER_S = 20.0
"""How long the operator tries to move shard leaders off a pod before deleting it anyway. The node
hands over any remaining leadership as it stops."""


class Executor:
    """Carries out the operator's planned actions on one cluster, such as deleting a pod or moving
    replicas.

    Args:
        clock: Returns monotonic time.
        now: Returns the current time as an RFC 3339 string.
        crash: A hook with which tests end the process after an action.
    """

    def __init__(
        self,
        kube: KubeClient,
        applier: Applier,
        clock: Callable[[], float],
        now: Callable[[], str],
        crash: Callable[[str], Awaitable[None]],
    ) -> None:
        self._kube, self._applier = kube, applier
        self._clock, self._now, self._crash = clock, now, crash
        self._hands_over: tuple[str, float] | None = None
        """Tracks how long the operator has been moving shard leaders off a pod that it wants to
        restart, as `(pod uid, start time)`."""
        self.refused_move = ""
        """Why Kubernetes has refused the last eviction of a pod, if it has."""

    async def take(
        self,
        cluster: Cluster,
        observed: Observed,
        nodes: NodeClient | None,
        admin: OperatorAdmin | None,
        outcome: ReconcileOutcome,
    ) -> ReconcileOutcome:
        """Carry out the action planned in `outcome.decision`, such as deleting a pod.

        Returns `outcome`, updated with the progress of any replica moves. Raises `AdminError` or
        `KubeError` if a call to the nodes or to Kubernetes fails, and `Foreign` if a Kubernetes
        object belongs to someone else.
        """
        meta, step = cluster.metadata, outcome.decision.step
        if not isinstance(step, steps.TransferLeaders):
            self._hands_over = None
        if isinstance(step, FENCED) and admin is not None and observed.view is not None:
            # Nodes refuse the steps of a replaced operator, but Kubernetes does not. So send the
            # nodes a step that changes nothing first.
            await admin.set_replication(observed.view.replication_factor)
        match step:
            case steps.Wait():
                pass
            case steps.SetReplicas(replicas):
                found = await self._kube.get("StatefulSet", meta.namespace, meta.name)
                await self._applier.stateful_set(cluster, replicas, outcome.image, found)
            case steps.Bootstrap(ordinal) if nodes is not None:
                pods = await self._kube.list("Pod", meta.namespace, names.selector(meta.name))
                await nodes.begin(pod_addresses(meta.name, pods)[ordinal], observed.cluster_id)
            case steps.RecordBootstrap():
                await self._record(cluster, names.BOOTSTRAPPED, "true")
            case steps.SetReplicationFactor(factor) if admin is not None:
                await admin.set_replication(factor)
            case steps.MarkNodes(numbers, draining) if admin is not None:
                for number in numbers:
                    await admin.mark_node(str(number), draining=draining)
            case steps.RemoveNodes(numbers) if admin is not None:
                for number in numbers:
                    await admin.mark_node(str(number), removed=True)
            case steps.Move() if admin is not None:
                outcome = await self._move(cluster, step, admin, outcome)
            case steps.TransferLeaders() if admin is not None:
                await self._hand_over(cluster, step, observed, admin)
            case steps.DeletePod(ordinal, uid, is_forced):
                await self._delete_pod(cluster, ordinal, uid, is_forced=is_forced)
            case steps.MovePod():
                await self._move_pod(cluster, step)
            case steps.ForgetMove():
                await self._record(cluster, names.LAST_MOVE, None)
            case steps.DeleteVolume(ordinal, is_forced):
                await self._give_up_volume(cluster, ordinal, is_forced=is_forced)
            case steps.RequestReplace(ordinal):
                await self._annotate(cluster, str(ordinal))
        await self._crash(type(step).__name__)
        return outcome

    async def _move(
        self, cluster: Cluster, step: steps.Move, admin: OperatorAdmin, outcome: ReconcileOutcome
    ) -> ReconcileOutcome:
        moves_max = cluster.spec.rebalance.max_concurrent_moves
        moved = await balancer.turn(
            admin,
            moves_max,
            only_needed=not step.balances,
            repair_after_s=cluster.spec.repair_after_s,
        )
        if moved is None:
            return outcome
        # Removing a surplus replica does not count as a move, but the cluster is not balanced until
        # that is done.
        changes = sum(not isinstance(one, TransferLeader) for one in moved.steps)
        return replace(
            outcome,
            moves_left=(moved.moves_left or changes) if step.balances else None,
            blocked=moved.blocked,
            drain_overdue=self._is_overdue(cluster, outcome.decision),
        )

    def _is_overdue(self, cluster: Cluster, decision: Decision) -> bool:
        before = cluster.status.get("operation") or {}
        timeout_s = parse_duration_s(cluster.spec.scale_down.drain_timeout)
        if decision.operation != "ScaleDown" or before.get("type") != "ScaleDown" or not timeout_s:
            return False
        return age_s(before.get("startedAt", ""), self._now()) > timeout_s

    async def _delete_pod(
        self, cluster: Cluster, ordinal: int, uid: str, *, is_forced: bool = False
    ) -> None:
        meta = cluster.metadata
        await self._kube.delete(
            "Pod", meta.namespace, names.pod(meta.name, ordinal), uid, is_forced=is_forced
        )

    async def _move_pod(self, cluster: Cluster, step: steps.MovePod) -> None:
        meta, self.refused_move = cluster.metadata, ""
        await self._record(cluster, names.LAST_MOVE, step.record.encode())
        try:
            # Unlike a deletion, an eviction cannot coincide with the drain of another machine.
            await self._kube.evict(meta.namespace, names.pod(meta.name, step.ordinal), step.uid)
        except KubeError as error:
            if not error.status:
                raise
            self.refused_move = str(error)
            await self._record(cluster, names.LAST_MOVE, None)

    async def _hand_over(
        self,
        cluster: Cluster,
        step: steps.TransferLeaders,
        observed: Observed,
        admin: OperatorAdmin,
    ) -> None:
        uid = next((pod.uid for pod in observed.pods if pod.ordinal == step.ordinal), None)
        if uid is None:
            return
        if self._hands_over is None or self._hands_over[0] != uid:
            self._hands_over = uid, self._clock()
        if self._clock() > self._hands_over[1] + HAND_OVER_S:
            await self._delete_pod(cluster, step.ordinal, uid)
            return
        results = await asyncio.gather(
            *(admin.transfer_leader(shard, node) for shard, node in step.leaders),
            return_exceptions=True,
        )
        for result in results:
            if isinstance(result, AdminError):
                logger.info(
                    "%s/%s: a leadership transfer failed: %s",
                    cluster.metadata.namespace,
                    cluster.metadata.name,
                    result,
                    extra={"event": "leader_transfer_failed"},
                )
            elif isinstance(result, BaseException):
                raise result

    async def _give_up_volume(self, cluster: Cluster, ordinal: int, *, is_forced: bool) -> None:
        """Delete a pod and its volume, so that the pod starts again with an empty one. This takes
        several reconciles, and each call does the next part. With `is_forced`, do not wait for the
        pod's machine to respond."""
        kube, meta = self._kube, cluster.metadata
        name = names.claim(meta.name, ordinal)
        claim = await kube.get("PersistentVolumeClaim", meta.namespace, name)
        uid = claim["metadata"]["uid"] if claim is not None else "none"
        meant = meta.annotations[names.REPLACE].partition("/")[2]
        if not meant:
            # Record the claim's uid first, so that a restarted operator does not delete the new
            # claim of the same name.
            await self._annotate(cluster, f"{ordinal}/{uid}")
        elif meant != uid:
            # The recorded claim is gone, so the request has been fulfilled.
            await self._annotate(cluster, None)
        else:
            await kube.delete(
                "PersistentVolumeClaim", meta.namespace, name, uid if claim is not None else ""
            )
            pod = await kube.get("Pod", meta.namespace, names.pod(meta.name, ordinal))
            if pod is not None and (is_forced or "deletionTimestamp" not in pod["metadata"]):
                # Force is safe. If the old pod still runs, its volume and node number differ from
                # the new pod's, and the cluster removes the old node.
                await self._delete_pod(
                    cluster, ordinal, pod["metadata"]["uid"], is_forced=is_forced
                )
            if claim is None:
                await self._annotate(cluster, None)

    async def _record(self, cluster: Cluster, key: str, value: str | None) -> None:
        meta, body = cluster.metadata, {"data": {key: value}}
        await self._kube.patch("ConfigMap", meta.namespace, names.identity(meta.name), body)

    async def _annotate(self, cluster: Cluster, value: str | None) -> None:
        meta, body = cluster.metadata, {"metadata": {"annotations": {names.REPLACE: value}}}
        await self._kube.patch("ContextCluster", meta.namespace, meta.name, body)
