"""Chooses the operator's next action for a cluster that is already running, such as scaling it,
repairing it or restarting a pod."""

from collections.abc import Iterable
from dataclasses import replace

from context_node.control.health.cluster_view import ClusterView, NodeView
from context_node.control.placement.planner import largest_odd
from context_operator.planning import machines, wording
from context_operator.planning.observed import (
    Desired,
    Observed,
    Pod,
    is_complete,
    members_by_ordinal,
    vacated,
)
from context_operator.planning.scaling import smallest_size
from context_operator.planning.shortfall import find_shortfall
from context_operator.planning.steps import (
    Decision,
    DeletePod,
    DeleteVolume,
    Diagnosis,
    MarkNodes,
    Move,
    RemoveNodes,
    SetReplicas,
    SetReplicationFactor,
    TransferLeaders,
    Wait,
)
from context_operator.resources.names import REPLACE

HAND_OVERS_MAX = 8
"""The maximum number of shard leaderships that the operator transfers at once. Each transfer pauses
the shard's writes for one or two network round trips."""


class RunningCluster:
    """Decides what the operator should do next to bring a running cluster to its desired state.

    `view` is the current state of all nodes and shards, as the cluster itself reports it.
    """

    def __init__(self, desired: Desired, observed: Observed, view: ClusterView) -> None:
        self._desired, self._observed, self._view = desired, observed, view
        self._pods = {pod.ordinal: pod for pod in observed.pods}
        self._size = observed.set_replicas or 0
        self._held = {node.number: 0 for node in view.nodes}
        """The number of replicas on each node, by node number."""
        for shard in view.shards:
            for one in shard.replicas:
                self._held[one.node] = self._held.get(one.node, 0) + 1
        self._nodes = {node.number: node for node in view.nodes}
        self._current = members_by_ordinal(observed)
        self._remark = ""

    def decide(self) -> Decision:
        """Choose the operator's next action on the cluster, such as adding or restarting a pod.

        Actions are considered in order of urgency. A blocked one is skipped, and the result says
        why.
        """
        # In order of priority. Steps that add pods or restore replicas come before scaling down and
        # restarts, which need healthy shards.
        attempts = (
            self._grow,
            self._factor,
            self._superseded,
            self._undrain,
            self._replace,
            lambda: machines.release_surplus(self._observed),
            lambda: machines.repair(self._desired, self._observed, self._view),
            self._shrink,
            self._move_needed,
            self._roll,
            lambda: machines.use_free_machine(self._desired, self._observed),
        )
        refused: Decision | None = None
        for attempt in attempts:
            decision = attempt()
            if decision is None:
                continue
            if decision.rejection is None:
                return self._with_rejection(decision, refused)
            refused = refused or decision
        return refused or self._balance()

    @staticmethod
    def _with_rejection(decision: Decision, refused: Decision | None) -> Decision:
        if refused is None:
            return decision
        return replace(
            decision,
            rejection=refused.rejection,
            refused_operation=refused.operation,
            stall=decision.stall or refused.stall,
        )

    def _grow(self) -> Decision | None:
        if self._desired.replicas <= self._size:
            return None
        return Decision(
            SetReplicas(self._desired.replicas),
            "ScaleUp",
            message=f"Scaling to {wording.count(self._desired.replicas, 'pod')}.",
        )

    def _factor(self) -> Decision | None:
        if self._view.replication_factor == self._desired.factor:
            return None
        return Decision(
            SetReplicationFactor(self._desired.factor),
            "Rebalance",
            message=f"Changing the replication factor to {self._desired.factor}.",
        )

    # --- replaced volumes ---------------------------------------------------------------------

    def _replace(self) -> Decision | None:
        ordinal = self._desired.replace
        if ordinal is None:
            return None
        if not 0 <= ordinal < self._size:
            message = (
                f"The annotation {REPLACE} names no pod: set it to a number from 0 to"
                f" {self._size - 1}."
            )
            return Decision(Wait(), rejection=Diagnosis("NoSuchPod", message), message=message)
        member = self._current.get(ordinal)
        lacking = (
            []
            if member is None
            else [
                shard.shard
                for shard in self._view.shards
                if not machines.is_safe_without(shard, member.number, is_alive=member.is_alive)
            ]
        )
        name = f"pod {ordinal}"
        if lacking:
            message = (
                f"The volume of {name} stays for now: without it, {wording.shards(lacking)} would"
                " have no quorum of up-to-date replicas. The operator tries again when the other"
                " replicas have caught up."
            )
            return Decision(Wait(), "Replace", name, message, Diagnosis("UnderReplicated", message))
        is_lost = ordinal in self._pods and self._pods[ordinal].is_machine_lost
        if is_lost and member is not None and member.is_alive:
            message = (
                f"The volume of {name} stays for now: machine {member.machine} does not report to"
                " Kubernetes, but its node still runs. Repair the machine, or power it off."
            )
            return Decision(Wait(), "Replace", name, message, Diagnosis("StillRunning", message))
        if transfers := self._transfers(ordinal):
            return Decision(
                TransferLeaders(ordinal, transfers),
                "Replace",
                name,
                _moving_leaders(name, transfers),
            )
        step = DeleteVolume(ordinal, is_forced=is_lost)
        return Decision(step, "Replace", name, f"Deleting the volume of {name}.")

    def _superseded(self) -> Decision | None:
        """Plan the next step in removing dead nodes that can never return, or return None if there
        is nothing to do. A node cannot return once its pod has been scaled away or has restarted
        with an empty volume."""
        gone = [node for node in self._view.nodes if self._is_gone(node)]
        has_left = all(self._observed.ordinals[node.number] >= self._size for node in gone)
        operation = "ScaleDown" if has_left else "Replace"
        if marked := tuple(node.number for node in gone if not node.draining):
            names = self._names(marked)
            return Decision(
                MarkNodes(marked, True), operation, names, f"Replacing the old replicas of {names}."
            )
        if empty := tuple(node.number for node in gone if not self._held.get(node.number)):
            names = self._names(empty)
            has = wording.agree(empty, "has", "have")
            return Decision(
                RemoveNodes(empty),
                operation,
                names,
                f"Removing {names}, which {has} no replicas left.",
            )
        return None

    def _is_gone(self, node: NodeView) -> bool:
        ordinal = self._observed.ordinals.get(node.number)
        if ordinal is None or node.is_alive:
            return False
        newer = self._current[ordinal]
        if newer.number != node.number:
            return newer.is_alive
        # While its pod exists, the member may return with its volume.
        pod = self._pods.get(ordinal)
        return ordinal >= self._size and (pod is None or pod.is_machine_lost)

    # --- scaling down -------------------------------------------------------------------------

    def _undrain(self) -> Decision | None:
        moving = machines.pod_to_move(self._desired, self._observed)
        back = tuple(
            node.number
            for ordinal, node in self._current.items()
            if ordinal < self._desired.replicas
            and node.draining
            and (moving is None or moving.ordinal != ordinal)
        )
        if not back:
            return None
        names = self._names(back)
        return Decision(
            MarkNodes(back, False), "ScaleUp", names, f"Letting {names} take replicas again."
        )

    def _shrink(self) -> Decision | None:
        if self._desired.replicas >= self._size:
            return None
        size = smallest_size(self._desired, self._observed)
        ordinals = range(self._desired.replicas if size == self._size else size, self._size)
        target, subject = wording.pods(ordinals), wording.pods(ordinals).capitalize()
        if size == self._size:
            message = (
                f"{subject} cannot be removed yet, because the other nodes must hold all replicas:"
                f" {self._lacks()}"
            )
            return Decision(
                Wait(), "ScaleDown", target, message, Diagnosis("UnderReplicated", message)
            )
        leaving = [node for ordinal, node in self._current.items() if ordinal >= size]
        if staying := tuple(sorted(node.number for node in leaving if not node.draining)):
            if self._desired.mode == "Disabled":
                message = (
                    f"{subject} cannot be removed while rebalance.mode is Disabled, because"
                    " replicas must not be moved."
                )
                return Decision(
                    Wait(), "ScaleDown", target, message, Diagnosis("RebalanceDisabled", message)
                )
            if first := machines.spread(self._desired, self._observed, self._view):
                return first
            return Decision(
                MarkNodes(staying, True), "ScaleDown", target, f"Moving all replicas off {target}."
            )
        if held := sum(self._held.get(node.number, 0) for node in leaving):
            left = f"{wording.count(held, 'replica')} left on {target}."
            return Decision(Move(balances=False), "ScaleDown", target, left)
        has = wording.agree(ordinals, "has", "have")
        if any(shard.leader is None or shard.is_joint for shard in self._view.shards):
            # Only a leader knows which nodes have a replica.
            waits = f"{subject} {has} no replicas left; waiting until every shard has a leader."
            return Decision(Wait(), "ScaleDown", target, waits)
        message = f"Removing {target}, which {has} no replicas left."
        return Decision(SetReplicas(size), "ScaleDown", target, message)

    # --- necessary moves ----------------------------------------------------------------------

    def _move_needed(self) -> Decision | None:
        draining = [
            node for node in self._view.nodes if node.draining and self._held.get(node.number)
        ]
        if draining and self._desired.mode != "Disabled":
            return Decision(
                Move(balances=False),
                "Replace",
                self._names(node.number for node in draining),
                "Moving replicas off drained nodes.",
            )
        wanted = self._wanted_voters()
        ordinary = [shard for shard in self._view.shards if not shard.is_system]
        wrong = [
            shard.shard
            for shard in ordinary
            if sum(one.is_voter for one in shard.replicas) != wanted
        ]
        unfinished = [
            shard.shard
            for shard in self._view.shards
            if shard.is_joint
            or any(one.is_broken for one in shard.replicas)
            or (not shard.is_system and any(not o.is_voter for o in shard.replicas))
        ]
        if not wrong and not unfinished:
            return None
        shards = wording.shards(wrong or unfinished)
        if self._desired.mode == "Disabled":
            message = f"The replicas of {shards} must change, but rebalance.mode is Disabled."
            return Decision(
                Wait(),
                "Rebalance",
                message=message,
                rejection=Diagnosis("RebalanceDisabled", message),
            )
        return Decision(
            Move(balances=False), "Rebalance", message=f"Changing the replicas of {shards}."
        )

    def _wanted_voters(self) -> int:
        usable = sum(node.is_alive and not node.draining for node in self._view.nodes)
        held = max(
            (
                sum(one.is_voter for one in shard.replicas)
                for shard in self._view.shards
                if not shard.is_system
            ),
            default=0,
        )
        # A node that is down for a moment is no reason to reduce the number.
        return max(largest_odd(min(self._desired.factor, usable)), min(held, self._desired.factor))

    # --- outdated pods ------------------------------------------------------------------------

    def _roll(self) -> Decision | None:
        excused = vacated(self._observed)
        pods = [pod for pod in self._observed.pods if pod.ordinal not in excused]
        outdated = [
            pod
            for pod in pods
            if pod.restart_hash != self._desired.restart_hash and pod.ordinal < self._size
        ]
        unavailable = [pod for pod in pods if pod.is_deleting or not pod.is_ready]
        missing = [ordinal for ordinal in range(self._size) if ordinal not in self._pods]
        if not outdated:
            return None
        left = wording.pods(pod.ordinal for pod in outdated)
        if not self._desired.rolls:
            has, them = wording.agree(outdated, "has it", "have them").split()
            self._remark = (
                f"{left.capitalize()} {has} outdated settings. Delete {them} to apply the current"
                " ones (updateStrategy OnDelete)."
            )
            return None
        if not missing and len(unavailable) == 1 and self._is_stuck(stuck := unavailable[0]):
            message = f"Pod {stuck.ordinal} is not ready; restarting it with the current settings."
            return Decision(DeletePod(stuck.ordinal, stuck.uid), "RollingUpdate", left, message)
        if missing or unavailable:
            waiting = wording.pods([*missing, *(pod.ordinal for pod in unavailable)])
            error = next((pod.error for pod in unavailable if pod.error), "")
            message = f"Waiting for {waiting}" + (f": {error}" if error else " to be ready.")
            return Decision(Wait(), "RollingUpdate", left, message)
        if not is_complete(self._observed):
            return Decision(Wait(), "RollingUpdate", left, f"Waiting: {self._lacks()}")
        # The pod with the fewest leaders first, then the highest ordinal, so that leaders move only
        # once.
        pod = min(outdated, key=lambda pod: (self._leads(pod.ordinal), -pod.ordinal))
        name = f"pod {pod.ordinal}"
        if transfers := self._transfers(pod.ordinal):
            return Decision(
                TransferLeaders(pod.ordinal, transfers),
                "RollingUpdate",
                left,
                _moving_leaders(name, transfers),
            )
        return Decision(
            DeletePod(pod.ordinal, pod.uid), "RollingUpdate", left, f"Restarting {name}."
        )

    def _is_stuck(self, pod: Pod) -> bool:
        """Return whether a rolling update should restart an unready pod instead of waiting for it.

        A pod with a broken configuration never becomes ready, so waiting would block the fix. For
        safety, the voting replicas on all other nodes must be up to date.
        """
        member = self._current.get(pod.ordinal)
        # The settings are suspect if no pod that has them is ready.
        return (
            pod.restart_hash != self._desired.restart_hash
            and not pod.is_deleting
            and not any(
                one.is_ready and one.restart_hash == pod.restart_hash for one in self._pods.values()
            )
            and all(
                one.is_caught_up
                for shard in self._view.shards
                for one in shard.replicas
                if one.is_voter and (member is None or one.node != member.number)
            )
        )

    def _leads(self, ordinal: int) -> int:
        member = self._current.get(ordinal)
        return (
            0
            if member is None
            else sum(shard.leader == member.number for shard in self._view.shards)
        )

    def _transfers(self, ordinal: int) -> tuple[tuple[int, int], ...]:
        """Choose new leaders for the shards led by the pod with StatefulSet index `ordinal`, so
        that the pod can be stopped. Returns `(shard, new leader's node id)` pairs."""
        member = self._current.get(ordinal)
        if member is None:
            return ()
        led = {
            node.number: sum(shard.leader == node.number for shard in self._view.shards)
            for node in self._view.nodes
        }
        fresh = {
            node.number
            for ordinal, node in self._current.items()
            if ordinal in self._pods
            and self._pods[ordinal].restart_hash == self._desired.restart_hash
        }
        transfers = []
        for shard in self._view.shards:
            if shard.leader != member.number:
                continue
            able = [
                one.node
                for one in shard.replicas
                if one.is_voter
                and one.is_caught_up
                and one.node != member.number
                and self._nodes[one.node].is_alive
            ]
            if able:
                # Prefer pods that are already updated, because the others will be restarted too.
                # Then prefer nodes that lead few shards.
                best = min(able, key=lambda node: (node not in fresh, led[node], node))
                led[best] += 1
                transfers.append((shard.shard, best))
        return tuple(transfers[:HAND_OVERS_MAX])

    def _balance(self) -> Decision:
        # While a pod is down, its leaders and replicas stay: moving them twice is not worth it.
        if self._desired.mode != "Auto" or not is_complete(self._observed):
            lacks = "" if is_complete(self._observed) else self._lacks()
            return Decision(Wait(), message=lacks or self._remark)
        return Decision(Move(balances=True), message=self._remark)

    # --- sentences ----------------------------------------------------------------------------

    def _lacks(self) -> str:
        shortfall = find_shortfall(self._observed)
        return shortfall.message if shortfall is not None else "Replicas are being moved."

    def _names(self, numbers: Iterable[int]) -> str:
        return ", ".join(
            dict.fromkeys(self._nodes[number].name for number in numbers if number in self._nodes)
        )


def _moving_leaders(pod: str, transfers: tuple[tuple[int, int], ...]) -> str:
    return f"Moving {wording.count(len(transfers), 'leader')} off {pod}."
