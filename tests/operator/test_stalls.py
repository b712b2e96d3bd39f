"""`Stalled` is True where only a person can help, names the cause, and ends with it."""

import math
from typing import Any

import pytest

from context_operator.planning.causes import Causes, Evidence
from context_operator.planning.observed import Desired, build_observed
from context_operator.planning.steps import Cause
from context_operator.resources import names
from context_operator.resources.spec import parse_cluster
from support.kubernetes.emulated_kubernetes import ApiError
from support.kubernetes.operator_runner import Operator, Run

Object = dict[str, Any]
NOW = "2030-01-01T01:00:00Z"
INIT = "initContainerStatuses"


def container(state: Object, kind: str = "containerStatuses", **more: Any) -> Object:
    return {"phase": "Pending", kind: [{"name": "node", "state": state, **more}]}


def waiting(reason: str, message: str = "", **more: Any) -> Object:
    return container({"waiting": {"reason": reason, "message": message}}, **more)


def crashed(state: Object, reason: str, count: int) -> Object:
    times = {"startedAt": "2030-01-01T00:00:00Z", "finishedAt": "2030-01-01T00:00:02Z"}
    last = {"terminated": {"reason": reason, "exitCode": 2, "message": "bad value", **times}}
    return {**container(state, lastState=last, restartCount=count), "phase": "Running"}


def event(kind: str, reason: str, message: str = "") -> Object:
    return {"type": kind, "reason": reason, "message": message}


BACK_OFF = {"waiting": {"reason": "CrashLoopBackOff"}}
CREATING = waiting("ContainerCreating")
NO_SECRET = event("Warning", "FailedMount", 'secret "x" not found')
NO_MACHINE = {
    "conditions": [
        {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "full"}
    ]
}


def find_cause(status: Object, events: list[Object], operation: str = "ScaleUp") -> Cause | None:
    meta = {"name": "demo", "namespace": "apps"}
    before = {"operation": {"type": operation}}
    cluster = parse_cluster({"metadata": meta, "spec": {}, "status": before})
    annotations = {names.RESTART_HASH: "h"}
    pod = {"metadata": {"name": "demo-0", "uid": "u", "annotations": annotations}, "status": status}
    observed = build_observed("demo", {}, {"spec": {"replicas": 1}}, [pod], {}, None, NOW)
    causes = Causes(cluster, [pod], [], Evidence(events={"u": events}), NOW)
    return causes.find(Desired(1, 1, "h"), observed)


@pytest.mark.parametrize(
    ("status", "events", "reason", "words", "stall_s"),
    [
        (waiting("ErrImagePull", "no tag"), [], "ImagePullFailed", "no tag", 60),
        (waiting("ErrImagePull", "x", kind=INIT), [], "ImagePullFailed", "x", 60),
        (waiting("CreateContainerConfigError", "no x"), [], "ContainerNotCreated", "no x", 60),
        (CREATING, [NO_SECRET], "FailedMount", '"x" not found', 60),
        (CREATING, [event("Warning", "FailedAttachVolume", "y")], "FailedAttachVolume", "y", 600),
        (NO_MACHINE, [], "Unschedulable", "full", 60),
        (NO_MACHINE, [event("Normal", "TriggeredScaleUp", "1->2")], "Unschedulable", "full", 600),
        (crashed(BACK_OFF, "Error", 3), [], "CrashLoopBackOff", "bad value", 60),
        (crashed({"running": {"startedAt": NOW}}, "Error", 3), [], "CrashLoopBackOff", "bad", 60),
        (crashed(BACK_OFF, "OOMKilled", 3), [], "OOMKilled", "limits.memory", 60),
        (crashed(BACK_OFF, "OOMKilled", 1), [], "OOMKilled", "limits.memory", math.inf),
    ],
)  # fmt: skip
def test_a_cause_has_the_words_of_kubernetes_and_its_time(
    status: Object, events: list[Object], reason: str, words: str, stall_s: float
) -> None:
    cause = find_cause(status, events)
    assert cause is not None
    assert (cause.reason, cause.stall_s) == (reason, stall_s)
    assert words in cause.message


def test_a_pod_that_makes_progress_has_no_cause() -> None:
    assert find_cause(CREATING, [NO_SECRET, event("Normal", "Pulling")]) is None
    replays = {"running": {"startedAt": "2030-01-01T00:50:00Z"}}
    assert find_cause(crashed(replays, "Error", 3), []) is None


def test_a_pod_may_wait_for_its_drained_machine() -> None:
    cause = find_cause(NO_MACHINE, [], operation="")
    assert cause is not None
    assert cause.stall_s == 600


def test_a_first_version_can_be_taken_back_also_under_a_newer_operator(run: Run) -> None:
    async def check(operator: Operator) -> None:
        pull = waiting("ImagePullBackOff", "not found")
        operator.cluster.fails = lambda _ordinal, spec: (
            pull if spec["containers"][0]["image"] != "image:1" else None
        )
        operator.wish(replicas=1)
        await operator.rest(1)
        operator.wish(version="no-such-tag")
        await operator.reconcile_for(50, 10)
        assert operator.stall() == ""
        await operator.reconcile_for(40, 10)
        assert operator.stall().startswith("ImagePullFailed: Pod demo-0 does not run")
        operator.environment.default_image = "image:2"
        await operator.restart()
        operator.wish(version=None)
        await operator.reconcile()
        assert operator.stall() == "", "or the rollback would fail at once"
        await operator.rest(1)

    run(check)


@pytest.mark.parametrize("replicas", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_a_pod_that_is_stuck_without_an_error_is_rolled_back(run: Run, replicas: int) -> None:
    """Alone it never starts. Among others its node runs, but a sidecar is not ready."""

    async def check(operator: Operator) -> None:
        operator.cluster.fails = lambda _ordinal, spec: (
            CREATING if replicas == 1 and len(spec["containers"]) > 1 else None
        )

        def is_stuck() -> bool:
            template = operator.kubernetes.get("StatefulSet", "apps", "demo")["spec"]["template"]
            for pod in operator.kubernetes.all("Pod"):
                if pod["metadata"]["annotations"][names.RESTART_HASH] != good:
                    pod["status"]["conditions"] = [{"type": "Ready", "status": "False"}]
                    return len(template["spec"]["containers"]) > 1
            return False

        operator.wish(replicas=replicas)
        await operator.rest(replicas)
        good = operator.kubernetes.all("Pod")[0]["metadata"]["annotations"][names.RESTART_HASH]
        operator.wish(podTemplate={"containers": [{"name": "sidecar"}]})
        await operator.until(is_stuck, "a pod has the sidecar")
        operator.wish(podTemplate=None)
        await operator.rest(replicas)

    run(check)


@pytest.mark.sampled
@pytest.mark.parametrize(("code", "stalls"), [(422, True), (503, False)])
def test_no_pod_restarts_for_a_template_that_was_not_accepted(
    run: Run, code: int, stalls: bool
) -> None:
    async def check(operator: Operator) -> None:
        def fails(method: str, path: str) -> None:
            if method == "PATCH" and path.endswith("/statefulsets/demo"):
                raise ApiError(code, "no")

        operator.wish(replicas=1)
        await operator.rest(1)
        before = operator.kubernetes.all("Pod")[0]["metadata"]["uid"]
        operator.kubernetes.fails = fails
        operator.wish(resources={"limits": {"cpu": "lots"}})
        await operator.reconcile_for(90, 20)
        assert operator.kubernetes.all("Pod")[0]["metadata"]["uid"] == before
        assert bool(operator.stall()) is stalls

    run(check)


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", ["Pod", pytest.param("PersistentVolumeClaim", marks=pytest.mark.slow)]
)
def test_a_quota_is_named_until_it_is_raised(run: Run, kind: str) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1)
        await operator.rest(1)
        operator.kubernetes.refuses = lambda body: "exceeded quota" if body["kind"] == kind else ""
        operator.wish(replicas=2)
        await operator.reconcile_for(40, 10)
        assert "demo-1 cannot be created: exceeded quota" in operator.condition("Ready")["message"]
        await operator.reconcile_for(50, 10)
        await operator.restart()
        await operator.reconcile()
        assert "Raise the ResourceQuota" in operator.stall()
        assert [reason for reason, _ in operator.events("Warning")] == ["FailedCreate"]
        operator.kubernetes.refuses = lambda _body: ""
        operator.cluster.forgets_pods = True
        await operator.reconcile_for(15)
        assert operator.stall() == ""
        await operator.rest(2)

    run(check)
