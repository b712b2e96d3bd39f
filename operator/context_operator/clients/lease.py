"""Leader election among operator processes, using a Kubernetes Lease.

    lease = Lease(kube, "contextstore", "ctx-operator", "ctx-operator-7d9f", time.monotonic)
    await lease.acquire()
    ...            # manage clusters while `lease.hold()` runs
    await lease.release()

A leader that cannot renew the Lease stops working before another operator may take over. Clocks
need not agree, because each operator measures for itself how long the Lease has gone unchanged. If
two operators are ever active at once, the nodes reject changes from the older one.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from math import inf

from context_operator.clients.kube_client import KubeClient, KubeError
from context_operator.resources.spec import Object

logger = logging.getLogger("contextstore.operator")

LEASE_S = 12
"""How long the active operator's Lease must go without renewal before a standby operator takes
over."""

HOLD_S = 8.0
"""How long the active operator keeps working when it cannot renew its Lease. This is shorter than
`LEASE_S`, so it stops before another operator takes over."""

TRY_S = 2.0
"""The seconds between an operator's attempts to acquire or renew its leader-election Lease."""


class Lease:
    """Acquires and renews the Kubernetes Lease that makes this operator the only active one.
    `holder` is this operator's unique name, and `clock` is monotonic."""

    def __init__(
        self, kube: KubeClient, namespace: str, name: str, holder: str, clock: Callable[[], float]
    ) -> None:
        self._kube, self._namespace, self._name = kube, namespace, name
        self._holder, self._clock = holder, clock
        self._seen: tuple[Object, float] = ({}, 0.0)
        """The Lease's spec as another operator last wrote it, and when this operator first saw that
        version. Used to measure how long the Lease has gone without renewal."""
        self._deadline = -inf
        """The time on the monotonic clock at which this operator must stop working, unless it has
        renewed its Lease by then."""

    async def acquire(self) -> None:
        """Wait until this operator process becomes the leader by acquiring the Kubernetes Lease."""
        while True:
            if await self._renew():
                break
            await asyncio.sleep(TRY_S)
        logger.info(
            "this operator leads, with Lease %s/%s",
            self._namespace,
            self._name,
            extra={"event": "lease_acquired"},
        )

    async def hold(self) -> None:
        """Keep renewing the Lease, and return as soon as it is lost. A hanging request does not
        delay the return."""
        with suppress(TimeoutError):
            while (left_s := self._deadline - self._clock()) > 0:
                async with asyncio.timeout(left_s):
                    await asyncio.sleep(TRY_S)
                    await self._renew()
        logger.error(
            "Lease %s/%s is lost", self._namespace, self._name, extra={"event": "lease_lost"}
        )

    async def release(self) -> None:
        """Give up the Lease, so that a standby operator can take over at once."""
        try:
            found = await self._kube.get("Lease", self._namespace, self._name)
            if found is not None and found["spec"].get("holderIdentity") == self._holder:
                await self._write(found, "")
        except KubeError as problem:
            logger.info(
                "could not release the Lease: %s", problem, extra={"event": "lease_not_released"}
            )

    async def _renew(self) -> bool:
        """Try once to acquire or renew the leader-election Lease, and return whether that
        worked."""
        began = self._clock()
        try:
            # A request that hangs must not use up all the time for which the Lease is held.
            async with asyncio.timeout(HOLD_S / 2):
                found = await self._kube.get("Lease", self._namespace, self._name)
                if found is None:
                    if not await self._kube.create(self._body(self._holder)):
                        return False
                elif self._may_take(found["spec"]):
                    await self._write(found, self._holder)
                else:
                    return False
        except (KubeError, TimeoutError) as problem:
            # 409: another operator was faster.
            logger.info(
                "could not acquire or renew the Lease: %s",
                str(problem) or "no response",
                extra={"event": "lease_not_renewed"},
            )
            return False
        # Count from before the request, because another operator may see the write long before the
        # response arrives here.
        self._deadline = began + HOLD_S
        return True

    def _may_take(self, spec: Object) -> bool:
        if spec.get("holderIdentity") in (None, "", self._holder):
            return True
        if spec != self._seen[0]:
            self._seen = spec, self._clock()
        return self._clock() >= self._seen[1] + LEASE_S

    async def _write(self, found: Object, holder: str) -> None:
        """Write `holder` and the current time to the Lease. Raises `KubeError` if someone else has
        changed the Lease since `found` was read."""
        spec = self._body(holder)["spec"]
        if found["spec"].get("holderIdentity") != holder:
            changes = found["spec"].get("leaseTransitions", 0) + 1
            spec |= {"acquireTime": spec["renewTime"], "leaseTransitions": changes}
        meta = {"resourceVersion": found["metadata"]["resourceVersion"]}
        body = {"metadata": meta, "spec": spec}
        await self._kube.patch("Lease", self._namespace, self._name, body)

    def _body(self, holder: str) -> Object:
        return {
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": self._name, "namespace": self._namespace},
            "spec": {
                "holderIdentity": holder,
                "leaseDurationSeconds": LEASE_S,
                "renewTime": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
            },
        }
