"""Finds out why pods are missing or not running, and prompts Kubernetes to retry creating them.

To learn why a pod is missing, the operator tries to create it as a dry run and reads the error. The
StatefulSet's events are unreliable for this: they may describe a problem that is already solved,
and Kubernetes drops new ones after the first 25.
"""

from collections.abc import Callable, Sequence

from context_node.base.backoff import Backoff
from context_operator.clients.kube_client import KubeClient, KubeError
from context_operator.planning.causes import Causes, Evidence, suspects
from context_operator.planning.health import find_condition
from context_operator.planning.observed import Desired, Observed
from context_operator.planning.steps import Cause
from context_operator.planning.storage import Claim
from context_operator.resources import names, statefulset
from context_operator.resources.spec import Cluster, Object
from context_operator.status.stopwatch import Stopwatch

LOOK_S = 5.0
"""How many seconds a pod must be down before the operator queries Kubernetes for the reason. The
query is repeated at the same interval."""

PODS_MAX = 3
"""The maximum number of failing pods that the operator diagnoses at a time. A few are enough,
because pods usually fail for the same reason."""

POD_CREATION = Backoff(first_s=5.0, max_s=300.0)
"""The delays between attempts to get a missing pod or volume claim created. In each attempt, the
operator annotates the StatefulSet, which makes Kubernetes retry."""


class Investigator:
    """Finds out why a cluster's pods are not running.

    `clock` is a monotonic clock for measuring delays. `now` returns an RFC 3339 timestamp.
    """

    def __init__(
        self, kube: KubeClient, clock: Callable[[], float], now: Callable[[], str]
    ) -> None:
        self._kube, self._now = kube, now
        self._evidence = Evidence()
        self._since_look, self._missing = Stopwatch(clock), Stopwatch(clock)
        self._wakes = 0
        self._has_looked = False

    async def find_cause(
        self,
        cluster: Cluster,
        desired: Desired,
        observed: Observed,
        stateful_set: Object | None,
        pods: Sequence[Object],
        claims: Sequence[Claim],
    ) -> Cause | None:
        """Return why a pod is not running, if Kubernetes gives a reason. Changes nothing."""
        ordinals = suspects(desired, observed)
        if stateful_set is None or not ordinals:
            self._evidence = Evidence()
            self._since_look.read("")
            return None
        # A restarted operator investigates at once, or it would clear `Stalled` for lack of
        # evidence.
        is_due = not self._has_looked and find_condition(cluster, "Stalled").get("status") == "True"
        if self._since_look.read("suspects") >= LOOK_S or is_due:
            self._has_looked = True
            self._since_look.read("")
            # Pods whose node responds are probably just waiting for the cluster to form, so they
            # are investigated last.
            running = {pod.ordinal for pod in observed.pods if pod.state}
            first = sorted(ordinals, key=running.__contains__)[:PODS_MAX]
            self._evidence = await self._look(stateful_set, observed, claims, first)
        return Causes(cluster, pods, claims, self._evidence, self._now()).find(desired, observed)

    async def wake(self, cluster: Cluster, observed: Observed, claims: Sequence[Claim]) -> None:
        """Annotate the StatefulSet to make Kubernetes retry creating a missing pod or volume claim.
        On its own, Kubernetes backs off for up to 17 minutes, and does not notice a deleted claim.
        Raises `KubeError`."""
        there = {pod.ordinal for pod in observed.pods} & {claim.ordinal for claim in claims}
        missing = set(range(observed.set_replicas or 0)) - there
        is_due = bool(missing) and not self._evidence.rejections
        waited_s = self._missing.read(f"after {self._wakes} wakes" if is_due else "")
        if not is_due:
            self._wakes = 0
        elif waited_s > POD_CREATION.pause_s(self._wakes):
            self._wakes += 1
            meta, body = cluster.metadata, {"metadata": {"annotations": {names.WOKEN: self._now()}}}
            await self._kube.patch("StatefulSet", meta.namespace, meta.name, body)

    async def _look(
        self, stateful_set: Object, observed: Observed, claims: Sequence[Claim], ordinals: list[int]
    ) -> Evidence:
        pods = {pod.ordinal: pod.uid for pod in observed.pods}
        held = {claim.ordinal: claim for claim in claims}
        namespace = stateful_set["metadata"]["namespace"]
        rejections: dict[int, str] = {}
        events: dict[str, list[Object]] = {}
        try:
            for ordinal in ordinals:
                claim = held.get(ordinal)
                if claim is None:
                    rejections[ordinal] = await self._try(
                        statefulset.claim_of(stateful_set, ordinal)
                    )
                elif not claim.capacity:
                    events[claim.uid] = await self._kube.events(namespace, claim.uid)
                if ordinal in pods:
                    events[pods[ordinal]] = await self._kube.events(namespace, pods[ordinal])
                elif not rejections.get(ordinal):
                    rejections[ordinal] = await self._try(statefulset.pod_of(stateful_set, ordinal))
        except KubeError:
            return self._evidence  # the status is still worth writing
        return Evidence({ordinal: said for ordinal, said in rejections.items() if said}, events)

    async def _try(self, body: Object) -> str:
        """Create an object as a dry run. Returns the API server's error, or an empty string on
        success."""
        try:
            await self._kube.create(body, is_dry_run=True)
        except KubeError as problem:
            if not problem.is_permanent and "webhook" not in str(problem):
                raise
            return str(problem)
        return ""
