"""Mistakes and failures that a cluster must survive without harm."""

from typing import Any

import pytest

from context_operator.resources import names
from support.kubernetes.emulated_kubernetes import ApiError
from support.kubernetes.operator_runner import Operator, Run

KEPT = (("ConfigMap", "demo-identity"), ("Secret", "demo-cluster"), ("Secret", "demo-api-key"))
WAITING = {
    "containerStatuses": [
        {"state": {"waiting": {"reason": "ImagePullBackOff", "message": "no such image"}}}
    ]
}
HANGING = {"containerStatuses": [{"state": {"running": {}}}]}
UNSCHEDULABLE = {
    "conditions": [
        {
            "type": "PodScheduled",
            "status": "False",
            "reason": "Unschedulable",
            "message": "0/2 nodes are available",
        }
    ]
}


def image(spec: dict[str, Any]) -> str:
    found: str = spec["containers"][0]["image"]
    return found


def put(operator: Operator, kind: str, name: str, **more: Any) -> None:
    operator.kubernetes.put(
        {
            "kind": kind,
            "metadata": {"name": name, "namespace": "apps", **more.pop("metadata", {})},
            **more,
        }
    )


def lose_volume(operator: Operator, ordinal: int) -> None:
    """Delete a volume and its pod without the operator."""
    operator.kubernetes.delete("PersistentVolumeClaim", "apps", names.claim("demo", ordinal))
    operator.kubernetes.delete("Pod", "apps", names.pod("demo", ordinal))


def may_be_evicted(operator: Operator) -> int:
    found: int = operator.kubernetes.get("PodDisruptionBudget", "apps", "demo")["spec"][
        "maxUnavailable"
    ]
    return found


def is_whole(operator: Operator) -> bool:
    return all(
        len([votes for votes in replicas.values() if votes]) == 3
        for _, replicas in operator.cluster.world.shards.values()
    )


async def reconciles(operator: Operator, count: int) -> None:
    for _ in range(count):
        await operator.reconcile()


# --- objects of the user ----------------------------------------------------------------------


def test_objects_for_kept_volumes_follow_the_retention_policy(run: Run) -> None:
    """The policy can change in both directions after the cluster was created."""

    async def check(operator: Operator) -> None:
        for policy in ("Delete", "Retain", "Delete"):
            operator.wish(replicas=1, storage={"retentionPolicy": {"whenDeleted": policy}})
            await operator.rest(1)
            await operator.reconcile()
            for kind, name in KEPT:
                owners = (
                    operator.kubernetes.get(kind, "apps", name)["metadata"].get("ownerReferences")
                    or []
                )
                assert len(owners) == int(policy == "Delete"), (policy, name)

    run(check)


def test_objects_of_another_owner_are_not_changed_or_deleted(run: Run) -> None:
    async def check(operator: Operator) -> None:
        theirs = (("ConfigMap", "demo-dashboard"), ("NetworkPolicy", "demo"), ("Service", "demo"))
        for kind, name in theirs:
            put(operator, kind, name, spec={"theirs": True})
        operator.wish(replicas=1, networkPolicy={"enabled": False})
        await operator.until(
            lambda: operator.cluster.world.shards, "the cluster starts nevertheless"
        )
        await operator.until(
            lambda: "Service demo already exists" in operator.condition("Ready").get("message", ""),
            "the status names it",
        )
        for kind, name in theirs:
            found = operator.kubernetes.get(kind, "apps", name)
            assert found["spec"] == {"theirs": True}
            assert "ownerReferences" not in found["metadata"]

    run(check)


def test_a_deleted_service_returns_with_the_next_reconcile(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1)
        await operator.rest(1)
        for name in ("demo", "demo-peers"):
            operator.kubernetes.delete("Service", "apps", name)
        await operator.reconcile()
        for name in ("demo", "demo-peers"):
            assert operator.kubernetes.get("Service", "apps", name)["spec"]["ports"]

    run(check)


# --- majorities -------------------------------------------------------------------------------


@pytest.mark.slow
def test_pods_are_drained_even_if_their_statefulset_was_deleted(
    run: Run,
) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=5)
        await operator.rest(5)
        operator.wish(replicas=3)
        await operator.until(lambda: operator.cluster.world.draining, "the drain starts")
        operator.kubernetes.delete("StatefulSet", "apps", "demo")
        await operator.rest(3)
        assert is_whole(operator)

    run(check)


@pytest.mark.slow
@pytest.mark.parametrize("problem", ["bad keys", "refused service"])
def test_no_pod_may_be_evicted_while_a_shard_is_incomplete_despite_other_problems(
    run: Run, problem: str
) -> None:
    async def check(operator: Operator) -> None:
        def fails(method: str, path: str) -> None:
            if method == "PATCH" and path.endswith("/services/demo"):
                raise ApiError(422, "the annotation is not allowed")

        put(operator, "Secret", "mine", stringData={"app": "cs_app_" + "k" * 30})
        spec: dict[str, Any] = {"replicas": 3, "auth": {"apiKeysSecretRef": {"name": "mine"}}}
        operator.wish(**spec)
        await operator.rest(3)
        await operator.reconcile()
        assert may_be_evicted(operator) == 1
        if problem == "bad keys":
            put(operator, "Secret", "mine", stringData={"app": "hunter2"})
        else:
            operator.kubernetes.fails = fails
            spec["service"] = {"annotations": {"a": "b"}}
        operator.wish(**spec)
        await reconciles(operator, 2)
        lose_volume(operator, 2)
        await operator.reconcile()
        assert may_be_evicted(operator) == 0
        # The lost replicas are replaced too.
        await operator.until(
            lambda: is_whole(operator) and 4 in operator.cluster.world.shards[0][1],
            "the new member has replicas",
        )
        message = "not allowed" if problem == "refused service" else "is not a key"
        await operator.until(
            lambda: message in operator.condition("Ready")["message"],
            "the status still shows the problem",
        )

    run(check)


@pytest.mark.slow
def test_a_paused_cluster_gets_only_a_status_which_warns_of_drains(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=3)
        await operator.rest(3)
        await operator.reconcile()
        operator.wish(paused=True)
        written: set[str] = set()
        operator.kubernetes.fails = lambda method, path: (
            written.add(path.rpartition("/")[2]) if method != "GET" else None
        )
        lose_volume(operator, 2)

        await reconciles(operator, 2)

        assert written - {"events"} == {"status"}
        assert may_be_evicted(operator) == 1
        assert "Resume before you drain" in operator.condition("Paused")["message"]
        operator.wish(paused=False)
        await operator.reconcile()
        assert may_be_evicted(operator) == 0

    run(check)


@pytest.mark.slow
def test_a_second_replacement_of_a_volume_waits_for_the_first(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=3)
        await operator.rest(3)
        lose_volume(operator, 1)
        await operator.reconcile()
        operator.wish({names.REPLACE: "demo-2"}, replicas=3)
        await operator.rest(3)
        assert is_whole(operator)
        assert {operator.cluster.world.stores[ordinal] for ordinal in range(3)} == {1, 4, 5}

    run(check)


@pytest.mark.slow
def test_replacing_a_missing_pod_is_refused_and_delays_nothing(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=3)
        await operator.rest(3)
        before = {one["metadata"]["uid"] for one in operator.kubernetes.all("Pod")}
        for nonsense in ("99", "abc", "-1", "9" * 5000):
            operator.wish({names.REPLACE: nonsense}, replicas=3, limits={"partsMax": 7})
            await reconciles(operator, 3)
        await operator.until(
            lambda: "NoSuchPod" in dict(operator.events("Warning")), "an event says so"
        )
        await operator.until(
            lambda: not before & {one["metadata"]["uid"] for one in operator.kubernetes.all("Pod")},
            "other pods",
        )

    run(check)


@pytest.mark.slow
def test_kubectl_rollout_restart_restarts_the_pods_one_by_one(run: Run) -> None:
    async def check(operator: Operator) -> None:
        def uids() -> set[str]:
            return {one["metadata"]["uid"] for one in operator.kubernetes.all("Pod")}

        operator.wish(replicas=3)
        await operator.rest(3)
        before = uids()
        annotations = {"kubectl.kubernetes.io/restartedAt": "2030-01-01T00:00:00Z"}
        template = {"template": {"metadata": {"annotations": annotations}}}
        put(operator, "StatefulSet", "demo", spec=template)
        await operator.until(lambda: not before & uids(), "other pods")
        await operator.rest(3)
        after = uids()
        await reconciles(operator, 3)
        assert uids() == after
        restarts = [said for _, said in operator.events() if said.startswith("Restarting pod")]
        assert len(restarts) == len(set(restarts)) == 3

    run(check)


@pytest.mark.slow
def test_a_request_for_a_restart_that_is_removed_or_set_back_restarts_nothing(run: Run) -> None:
    async def check(operator: Operator) -> None:
        def uids() -> set[str]:
            return {one["metadata"]["uid"] for one in operator.kubernetes.all("Pod")}

        operator.wish(replicas=1)
        await operator.rest(1)
        for value in ("monday", "friday"):
            before = uids()
            operator.wish({names.RESTARTED_AT: value}, replicas=1)
            await operator.until(lambda: not before & uids(), "another pod")  # noqa: B023
            await operator.rest(1)
            after = uids()
            for in_git in ({}, {names.RESTARTED_AT: "monday"}):
                operator.wish(in_git, replicas=1)
                await reconciles(operator, 3)
                assert uids() == after

    run(check)


# --- corrected mistakes -----------------------------------------------------------------------


@pytest.mark.slow
def test_a_wrong_image_can_be_corrected_before_the_cluster_has_started(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.cluster.fails = lambda _ordinal, spec: WAITING if image(spec) == "typo:1" else None
        operator.wish(replicas=3, image="typo:1")
        await reconciles(operator, 10)
        assert "ImagePullBackOff" in operator.condition("Ready")["message"]
        operator.wish(replicas=3, image="good:1")
        await operator.rest(3)

    run(check)


@pytest.mark.slow
def test_a_cluster_that_does_not_fit_can_be_reduced_before_it_has_started(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.cluster.fails = lambda ordinal, _spec: UNSCHEDULABLE if ordinal == 2 else None
        operator.wish(replicas=3)
        await reconciles(operator, 10)
        assert "Unschedulable" in operator.condition("Ready")["message"]
        operator.wish(replicas=1)
        await operator.rest(1)

    run(check)


@pytest.mark.slow
def test_scaling_up_without_enough_machines_can_be_undone(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.cluster.fails = lambda ordinal, _spec: UNSCHEDULABLE if ordinal == 4 else None
        operator.wish(replicas=3)
        await operator.rest(3)
        operator.wish(replicas=5)
        await reconciles(operator, 20)
        operator.wish(replicas=3)
        await operator.rest(3)
        assert is_whole(operator)

    run(check)


@pytest.mark.slow
@pytest.mark.parametrize("state", [WAITING, HANGING], ids=["does not start", "starts and hangs"])
def test_a_wrong_image_affects_only_one_pod_and_can_be_undone(
    run: Run, state: dict[str, Any]
) -> None:
    async def check(operator: Operator) -> None:
        operator.cluster.fails = lambda _ordinal, spec: state if image(spec) == "nginx:1" else None
        operator.wish(replicas=3, image="good:1")
        await operator.rest(3)
        operator.wish(replicas=3, image="nginx:1")
        await reconciles(operator, 40)
        assert len(operator.cluster.world.broken) == 1
        operator.wish(replicas=3, image="good:1")
        await operator.rest(3)

    run(check)


@pytest.mark.slow
def test_a_cluster_that_lost_all_data_can_start_empty_as_the_status_says(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=3)
        await operator.rest(3)
        for ordinal in range(3):
            lose_volume(operator, ordinal)
        operator.cluster.world.shards.clear()
        operator.cluster.world.numbers.clear()
        await operator.until(
            lambda: operator.condition("Degraded").get("reason") == "DataMissing",
            "the status reports the loss",
        )
        assert "delete the identity ConfigMap" in operator.condition("Degraded")["message"]
        assert operator.cluster.begun == 1
        operator.kubernetes.delete("ConfigMap", "apps", "demo-identity")
        await operator.rest(3)
        assert operator.cluster.begun == 2

    run(check)


def test_the_identity_of_a_deleted_cluster_is_not_used(run: Run) -> None:
    """Kubernetes deletes its ConfigMap a little later than the cluster."""

    async def check(operator: Operator) -> None:
        owner = {"uid": "of-another-life", "kind": "ContextCluster", "name": "demo"}
        data = {"clusterId": "e" * 32, "bootstrapped": "true"}
        put(
            operator, "ConfigMap", "demo-identity", metadata={"ownerReferences": [owner]}, data=data
        )
        operator.wish(replicas=1)
        await reconciles(operator, 3)
        assert "waiting until it is gone" in operator.condition("Ready")["message"]
        assert not operator.kubernetes.all("StatefulSet")
        operator.kubernetes.delete("ConfigMap", "apps", "demo-identity")
        await operator.rest(1)
        assert operator.status["clusterId"] != "e" * 32

    run(check)


def test_a_rejection_by_kubernetes_at_the_start_is_in_the_status(run: Run) -> None:
    async def check(operator: Operator) -> None:
        def fails(method: str, path: str) -> None:
            if method == "POST" and path.endswith("/secrets"):
                raise ApiError(403, "exceeded quota: secrets")

        operator.kubernetes.fails = fails
        operator.wish(replicas=1)
        await reconciles(operator, 3)
        assert "exceeded quota" in operator.condition("Ready")["message"]
        assert any("exceeded quota" in sentence for _, sentence in operator.events())

    run(check)


# --- two operators ----------------------------------------------------------------------------


@pytest.mark.slow
def test_an_operator_with_a_late_clock_takes_over_from_one_with_an_early_clock(
    run: Run,
) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=3)
        await operator.rest(3)
        operator.cluster.epoch = 10**15
        await operator.reconciler.close()
        operator.reconciler = type(operator.reconciler)(operator.environment, "apps", "demo")
        operator.wish(replicas=5)
        await operator.rest(5)

    run(check)


@pytest.mark.slow
def test_a_replaced_operator_deletes_nothing(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=3)
        await operator.rest(3)
        before = {one["metadata"]["uid"] for one in operator.kubernetes.all("Pod")}
        operator.cluster.epoch = 10**15
        operator.wish({names.REPLACE: "1"}, replicas=3, limits={"partsMax": 7})
        await reconciles(operator, 20)
        assert {one["metadata"]["uid"] for one in operator.kubernetes.all("Pod")} == before
        assert "another administrator" in operator.condition("Ready")["message"]

    run(check)


# --- impossible changes -----------------------------------------------------------------------


@pytest.mark.slow
def test_pods_that_the_user_must_restart_do_not_delay_moves(run: Run) -> None:
    """With updateStrategy OnDelete."""

    async def check(operator: Operator) -> None:
        operator.wish(replicas=3, updateStrategy={"type": "OnDelete"})
        await operator.rest(3)
        operator.wish(replicas=5, updateStrategy={"type": "OnDelete"}, limits={"partsMax": 7})
        world = operator.cluster.world
        await operator.until(
            lambda: len(world.numbers) == 5 and world.held(4) > 1 and world.held(5) > 1,
            "new nodes get replicas",
        )

    run(check)


def test_a_move_that_rebalance_mode_disabled_prevents_is_reported(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=3, rebalance={"mode": "Disabled"})
        await operator.until(
            lambda: any(
                "rebalance.mode is Disabled" in sentence for _, sentence in operator.events()
            ),
            "an event reports it",
        )

    run(check)


def test_a_policy_that_the_nodes_cannot_take_now_delays_nothing_else(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1)
        await operator.rest(1)
        operator.cluster.refused_policies.add("a-late-one")
        for name in ("a-late-one", "b"):
            spec = {"clusterRef": {"name": "demo"}, "strategy": "last_n", "config": {"limit": 5}}
            put(operator, "ContextPolicy", name, spec=spec)
        operator.reconciler.policies_changed()
        await operator.until(lambda: "b" in operator.cluster.policies, "the other is there")
        assert operator.condition("Ready")["status"] == "True"
        operator.cluster.refused_policies.clear()
        await operator.until(lambda: "a-late-one" in operator.cluster.policies, "it is sent again")

    run(check)
