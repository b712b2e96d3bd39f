"""Of several operators with one Lease, exactly one acts."""

import asyncio
import itertools
from typing import Any

import pytest

from context_operator.clients import lease as module
from context_operator.clients.kube_client import KubeClient
from context_operator.clients.lease import TRY_S, Lease
from context_operator.resources.spec import Object
from support.kubernetes.emulated_kubernetes import ApiError
from support.kubernetes.operator_runner import Operator, Run
from support.machine.virtual_time import run_virtually


@pytest.fixture(autouse=True)
def fast(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tests move the clock themselves."""
    monkeypatch.setattr(module, "TRY_S", 0.001)


@pytest.mark.over_http
def test_another_operator_takes_over_when_the_holder_is_silent(run: Run) -> None:
    async def check(operator: Operator) -> None:
        now = [0.0]
        one, other = (
            Lease(operator.environment.kube, "ops", "operator", name, lambda: now[0])
            for name in ("one", "other")
        )
        await one.acquire()
        waiting = asyncio.create_task(other.acquire())
        for _ in range(module.LEASE_S - 1):
            now[0] += 1
            await asyncio.sleep(0.02)
            assert not waiting.done()
        await asyncio.wait_for(one.acquire(), 5)  # a renewal
        now[0] += 2
        await asyncio.sleep(0.05)
        assert not waiting.done()
        now[0] += module.LEASE_S + 1
        await asyncio.wait_for(waiting, 5)
        spec = operator.kubernetes.get("Lease", "ops", "operator")["spec"]
        assert (spec["holderIdentity"], spec["leaseTransitions"]) == ("other", 1)
        await one.release()
        assert operator.kubernetes.get("Lease", "ops", "operator")["spec"]["holderIdentity"]
        await other.release()
        await asyncio.wait_for(one.acquire(), 5)

    run(check)


@pytest.mark.over_http
def test_a_holder_that_cannot_renew_stops_before_another_may_begin(run: Run) -> None:
    async def check(operator: Operator) -> None:
        seconds = itertools.count()
        last = [0.0]

        def clock() -> float:
            last[0] = next(seconds) / 10
            return last[0]

        lease = Lease(operator.environment.kube, "ops", "operator", "one", clock)
        await lease.acquire()

        def fails(_method: str, _path: str) -> None:
            raise ApiError(503, "the server is not available")

        operator.kubernetes.fails = fails
        began = last[0]
        await asyncio.wait_for(lease.hold(), 30)
        assert last[0] - began < module.LEASE_S

    run(check)


class SlowKube(KubeClient):
    """Accepts one write after each of these delays, and then hangs."""

    def __init__(self, delays_s: list[float]) -> None:
        self._delays_s = iter(delays_s)
        self.written_at = 0.0
        """When the last accepted write was sent. Another operator may have seen it at once."""

    async def get(self, kind: str, namespace: str, name: str) -> None:
        return None

    async def create(self, body: Object, **_: Any) -> bool:
        sent_at = asyncio.get_running_loop().time()
        await asyncio.sleep(next(self._delays_s, 3600))
        self.written_at = sent_at
        return True


@pytest.mark.sampled
@pytest.mark.parametrize("delays_s", [[0], [0, 1.7], [3.9], [0, 0, 0, 0, 0, 3]], ids=str)
def test_a_holder_stops_at_its_deadline_while_a_renewal_hangs(
    delays_s: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "TRY_S", TRY_S)

    async def check() -> None:
        kube, clock = SlowKube(delays_s), asyncio.get_running_loop().time
        lease = Lease(kube, "ops", "operator", "one", clock)
        await lease.acquire()

        await lease.hold()

        assert clock() == pytest.approx(kube.written_at + module.HOLD_S)

    run_virtually(check())


@pytest.mark.slow
@pytest.mark.over_http
def test_only_one_of_many_operators_gets_a_free_lease(run: Run) -> None:
    async def check(operator: Operator) -> None:
        kube = operator.environment.kube
        leases = [Lease(kube, "ops", "operator", f"{n}", lambda: 0.0) for n in range(8)]
        tasks = [asyncio.create_task(lease.acquire()) for lease in leases]
        await asyncio.sleep(0.5)
        assert sum(task.done() for task in tasks) == 1
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    run(check)
