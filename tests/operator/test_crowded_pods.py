"""After a drain, the operator moves a pod from a crowded machine to a free one."""

from typing import Any

import pytest

from support.kubernetes.emulated_kubernetes import ApiError
from support.kubernetes.operator_runner import Operator, Run

PROBE = "Pod", "apps", "demo-probe"


class Scheduler:
    """Places the probe and evicted pods. `free` is the machine that could take a pod, if any."""

    def __init__(self, operator: Operator, at: str) -> None:
        self.free, self.is_volume_bound, self.prefers_free = "", False, True
        self.evicted: list[int] = []
        self.probes = 0
        self._operator = operator
        operator.cluster.machines = self.machines = dict(enumerate(at))

    def uids(self) -> list[str]:
        pods = [self._operator.kubernetes.get("Pod", "apps", f"demo-{at}") for at in range(3)]
        return [pod["metadata"]["uid"] for pod in pods]

    async def run(self, seconds: float) -> None:
        for _ in range(int(seconds / 15)):
            before = self.uids()
            await self._operator.reconcile_for(15, 15)
            for ordinal in [at for at, uid in enumerate(self.uids()) if uid != before[at]]:
                assert PROBE not in self._operator.kubernetes.objects, "It would block the machine."
                self.evicted.append(ordinal)
                if self.prefers_free:
                    self.machines[ordinal] = self.free
            if probe := self._operator.kubernetes.objects.get(PROBE):
                self._schedule(probe)

    def _schedule(self, probe: dict[str, Any]) -> None:
        self.probes += 1
        is_free = self.free not in ("", *self.machines.values())
        fits = is_free and not (self.is_volume_bound and probe["spec"].get("volumes"))
        probe["spec"]["nodeName"] = self.free if fits else ""
        probe["status"] = {"conditions": [{"type": "PodScheduled", "status": str(fits)}]}


async def drained(operator: Operator, **spec: Any) -> Scheduler:
    operator.wish(replicas=3, **spec)
    await operator.rest(3)
    return Scheduler(operator, "bbc")


def test_a_pod_moves_when_a_machine_is_free_and_again_after_the_next_drain(run: Run) -> None:
    async def check(operator: Operator) -> None:
        scheduler = await drained(operator)
        await scheduler.run(240)
        assert not scheduler.evicted and scheduler.probes <= 5
        for count in (1, 2):
            scheduler.free = "a"
            await scheduler.run(180)
            assert scheduler.evicted == [1] * count
            assert operator.condition("SurvivesMachineLoss")["status"] == "True"
            operator.kubernetes.delete("Pod", "apps", "demo-1")
            scheduler.machines[1] = "b"
            await operator.cluster.settle()

    run(check)


@pytest.mark.slow
def test_a_pod_that_returns_to_its_place_is_not_moved_again(run: Run) -> None:
    async def check(operator: Operator) -> None:
        scheduler = await drained(operator)
        scheduler.free, scheduler.prefers_free = "a", False
        for _ in range(2):
            await scheduler.run(180)
            await operator.restart()
        assert scheduler.evicted == [1]
        assert "did not go to the free" in operator.condition("SurvivesMachineLoss")["message"]

    run(check)


@pytest.mark.slow
@pytest.mark.parametrize(("refused", "status"), [("/eviction", 429), ("/pods", 403)])
def test_a_budget_or_a_quota_only_delays_the_move(run: Run, refused: str, status: int) -> None:
    def refuse(method: str, path: str) -> None:
        if method == "POST" and path.endswith(refused):
            raise ApiError(status, "Not now")

    async def check(operator: Operator) -> None:
        scheduler = await drained(operator)
        scheduler.free, operator.kubernetes.fails = "a", refuse
        await scheduler.run(150)
        assert "(Not now)" in operator.condition("SurvivesMachineLoss")["message"]
        assert operator.condition("Degraded")["status"] == "False" and not operator.stall()

        operator.kubernetes.delete("Pod", "apps", "demo-1")  # This is no failed move of ours.
        await operator.cluster.settle()
        operator.kubernetes.fails = lambda _method, _path: None
        await scheduler.run(180)
        assert scheduler.evicted == [1]

    run(check)


def test_a_probe_preempts_nothing_and_goes_when_the_cluster_is_paused(run: Run) -> None:
    async def check(operator: Operator) -> None:
        await drained(operator, priorityClassName="high")
        await operator.reconcile()
        assert "priorityClassName" not in operator.kubernetes.objects[PROBE]["spec"]

        operator.wish(paused=True)
        await operator.reconcile()
        assert PROBE not in operator.kubernetes.objects
        assert "delete pod demo-1" in operator.condition("SurvivesMachineLoss")["message"]

    run(check)


@pytest.mark.slow
@pytest.mark.parametrize("why", ["volume", "manual", "on-delete", "unhealthy"])
def test_a_pod_stays_that_cannot_or_must_not_move(run: Run, why: str) -> None:
    specs = {
        "manual": {"rebalance": {"mode": "Manual"}},
        "on-delete": {"updateStrategy": {"type": "OnDelete"}},
    }

    async def check(operator: Operator) -> None:
        scheduler = await drained(operator, **specs.get(why, {}))
        scheduler.free, scheduler.is_volume_bound = "a", why == "volume"
        if why == "unhealthy":
            operator.kubernetes.get("Pod", "apps", "demo-2")["status"]["conditions"] = []
        await scheduler.run(180)
        assert not scheduler.evicted and bool(scheduler.probes) == (why == "volume")

    run(check)
