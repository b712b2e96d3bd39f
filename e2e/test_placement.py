"""After drains and scaling, pods and leaders are spread again without a person."""

import time
from collections.abc import Callable

import pytest

from drivers.kubernetes_cli import TIMEOUT_FACTOR, kubectl, until
from drivers.store_cluster import ANSWERS, Cluster
from support.cluster.leader_shares import EXCESS_S_MAX
from test_faults import cordoned, drain, needs_class
from test_machines import SURVIVES, on_three, wait_message, workers

pytestmark = pytest.mark.core


def is_spread(cluster: Cluster) -> bool:
    return len(set(cluster.machines().values()) - {""}) == 3 and cluster.is_ready(3)


def test_the_pods_spread_again_after_each_machine_was_drained(
    another: Callable[..., Cluster],
) -> None:
    machines = sorted(workers())
    with cordoned(*machines[3:]):
        cluster = on_three(another, "drained", "standard", "10m")
        cluster.start_app("drained-app", program=ANSWERS)
        with cluster.one_unavailable_at_most():
            for machine in machines[:3]:
                with cordoned(machine):
                    drain(cluster, machine)
                    wait_message(cluster, SURVIVES, "when another machine is free")
                    cluster.wait_ready(3)
                # The second machine follows at once, as in an upgrade of all machines.
                if machine != machines[0]:
                    began = time.monotonic()
                    until("each machine has a pod", lambda: is_spread(cluster))
                    print(f"spread {time.monotonic() - began:.0f} s after the uncordon")
        cluster.wait_condition(SURVIVES, "True")
        cluster.stop_answers("drained-app")
        assert "-probe" not in kubectl("-n", cluster.namespace, "get", "pods")


def test_a_pod_whose_volume_is_bound_to_its_machine_stays(another: Callable[..., Cluster]) -> None:
    needs_class("node-local")
    with cordoned(*sorted(workers())[2:]):
        cluster = another("bound", storage={"storageClassName": "node-local"})
        cluster.wait_ready(3)
    pods, selector = cluster.pods(), "--field-selector=involvedObject.name=bound-probe"

    until(
        "the scheduler has refused a probe for its volume",
        lambda: "node affinity" in kubectl("-n", cluster.namespace, "get", "events", selector),
    )
    assert cluster.pods() == pods and cluster.is_ready(3)


def test_leaders_stay_even_while_a_cluster_grows_and_shrinks(
    another: Callable[..., Cluster],
) -> None:
    cluster = another("even", shards={"count": 32})
    cluster.wait_ready(3)
    for replicas in (5, 3):
        cluster.start_app(app := f"even-app-{replicas}", program=ANSWERS)
        cluster.scale(replicas)
        cluster.wait_ready(replicas)
        assert cluster.stop_answers(app).excess_s <= EXCESS_S_MAX * TIMEOUT_FACTOR
