"""Runs the operator's reconciles of one emulated cluster. Each reconcile advances a simulated
clock."""

import asyncio
import json
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec
from kubernetes import client

from context_operator.clients.kube_client import KubeClient, KubeError
from context_operator.reconciler import ClusterReconciler, OperatorEnvironment
from context_operator.resources import names
from support.kubernetes.emulated_kubernetes import (
    ApiError,
    Call,
    EmulatedCluster,
    EmulatedKubernetes,
)

TURNS_MAX = 400


class Crash(Exception):
    """The simulated end of the operator's process."""


MISSING_VERSION = "no-such-tag"


def fails_to_pull(_ordinal: int, spec: dict[str, Any]) -> dict[str, Any] | None:
    """For `EmulatedCluster.fails`: the status of a pod whose image has `MISSING_VERSION`."""
    if not spec["containers"][0]["image"].endswith(MISSING_VERSION):
        return None
    state = {"waiting": {"reason": "ImagePullBackOff", "message": "not found"}}
    return {"phase": "Pending", "containerStatuses": [{"name": "node", "state": state}]}


def client_over_http(url: str) -> KubeClient:
    """The operator's own client of an API server."""
    settings = client.Configuration(host=url)
    settings.retries = False
    return KubeClient(client.ApiClient(settings))


class DirectClient(KubeClient):
    """Calls the emulated API server without a thread and a socket, in a fraction of the time."""

    def __init__(self, kubernetes: EmulatedKubernetes) -> None:
        self._kubernetes = kubernetes

    async def _call(
        self,
        method: str,
        path: str,
        *,
        query: list[tuple[str, str]] | None = None,
        body: dict[str, Any] | None = None,
        content_type: str = "application/json",
    ) -> Any:
        await asyncio.sleep(0)
        call = Call(method, path, dict(query or ()), content_type)
        try:
            response = self._kubernetes.respond(call, json.dumps(body).encode() if body else b"")
        except ApiError as error:
            raise KubeError(error.status, str(error)) from error
        return msgspec.json.decode(response)


class Operator:
    """A reconciler of the cluster apps/demo. `crashes_at` decides where it crashes; it then
    restarts without memory."""

    def __init__(
        self, kubernetes: EmulatedKubernetes, kube: KubeClient, stack: AsyncExitStack
    ) -> None:
        self.kubernetes, self.stack = kubernetes, stack
        self.cluster = EmulatedCluster(kubernetes, "apps", "demo", stack)
        self.seconds = 0.0
        kubernetes.now = self.now
        self.crashes_at: Callable[[str], bool] = lambda _point: False
        self.environment = OperatorEnvironment(
            kube,
            "image:1",
            1,
            lambda: self.seconds,
            self.now,
            self.crash,
            operator_namespace="ops",
        )
        self.reconciler = ClusterReconciler(self.environment, "apps", "demo")

    def now(self) -> str:
        now = datetime(2030, 1, 1, tzinfo=UTC) + timedelta(seconds=self.seconds)
        return f"{now:%Y-%m-%dT%H:%M:%SZ}"

    def use_the_real_date(self) -> None:
        """For tests with TLS: OpenSSL checks certificates against it."""
        self.seconds += (datetime.now(UTC) - datetime.fromisoformat(self.now())).total_seconds()

    async def crash(self, point: str) -> None:
        if self.crashes_at(point):
            raise Crash(point)

    def wish(self, annotations: dict[str, Any] | None = None, **spec: Any) -> None:
        """Apply the custom resource as a user does."""
        meta: dict[str, Any] = {
            "name": "demo",
            "namespace": "apps",
            "annotations": annotations or {},
        }
        self.kubernetes.put(
            {
                "apiVersion": "contextstore.dev/v1alpha1",
                "kind": "ContextCluster",
                "metadata": meta,
                "spec": spec,
            }
        )

    def give_secret(self, name: str, entry: str = "key") -> None:
        """Create a Secret with an entry whose value does not matter."""
        meta = {"name": name, "namespace": "apps"}
        self.kubernetes.put({"kind": "Secret", "metadata": meta, "data": {entry: "eA=="}})

    @property
    def status(self) -> dict[str, Any]:
        found: dict[str, Any] = (
            self.kubernetes.get("ContextCluster", "apps", "demo").get("status") or {}
        )
        return found

    def condition(self, kind: str) -> dict[str, Any]:
        return next((one for one in self.status.get("conditions", []) if one["type"] == kind), {})

    async def reconcile(self) -> None:
        await self.cluster.settle()
        try:
            await self.reconciler.reconcile()
        except Crash:
            await self.restart()
        except KubeError:
            pass
        self.seconds += 1.5
        await self.cluster.settle()

    async def restart(self) -> None:
        """Go on with an operator that has no memory."""
        await self.reconciler.close()
        self.reconciler = ClusterReconciler(self.environment, "apps", "demo")

    async def reconcile_for(self, seconds: float, step_s: float = 5.0) -> None:
        """Reconcile every `step_s` seconds for some time."""
        end = self.seconds + seconds
        while self.seconds < end:
            await self.reconcile()
            self.seconds += step_s - 1.5

    def stall(self) -> str:
        """Reason and message of `Stalled`; empty while it is False."""
        found = self.condition("Stalled")
        return f"{found['reason']}: {found['message']}" if found.get("status") == "True" else ""

    async def until(self, check: Callable[[], Any], what: str) -> None:
        for _ in range(TURNS_MAX):
            await self.reconcile()
            if check():
                return
        raise AssertionError(
            f"still waiting after {TURNS_MAX} reconciles for: {what}; the status is"
            f" {json.dumps(self.status, indent=1)}"
        )

    def is_stable(self, replicas: int) -> bool:
        generation = self.kubernetes.get("ContextCluster", "apps", "demo")["metadata"]["generation"]
        return (
            self.condition("Ready").get("status") == "True"
            and self.condition("Ready")["observedGeneration"] == generation
            and not self.status.get("operation")
            and self.status["nodes"] == f"{replicas}/{replicas}"
            and names.REPLACE
            not in self.kubernetes.get("ContextCluster", "apps", "demo")["metadata"]["annotations"]
        )

    async def rest(self, replicas: int) -> None:
        await self.until(lambda: self.is_stable(replicas), f"{replicas} nodes stable")

    def events(self, kind: str = "") -> list[tuple[str, str]]:
        """Reason and message of all events, or of those of a type, in their order."""
        return [
            (one["reason"], one["message"])
            for (what, _, _), one in self.kubernetes.objects.items()
            if what == "Event" and kind in ("", one["type"]) and "source" in one
        ]


Run = Callable[[Callable[[Operator], Coroutine[Any, Any, None]]], None]
