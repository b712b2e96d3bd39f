"""Flux undoes what `kubectl` has set. The operator does not take that for a second request."""

from collections.abc import Callable

import pytest

from conftest import NAMESPACE
from drivers.client_pod import ContextKey
from drivers.kubernetes_cli import get, kubectl, until
from drivers.store_cluster import Cluster


def test_a_removed_rotation_or_restart_does_nothing(
    another: Callable[..., Cluster], request: pytest.FixtureRequest
) -> None:
    cluster = another("fluxed", replicas=1)
    key = ContextKey(cluster, "fluxed-app", scopes=["read"])
    request.addfinalizer(key.delete)
    cluster.wait_ready(1)
    key.wait()
    first_key = key.variables()

    def patch_key(rotation: str) -> None:
        body = f'{{"spec": {{"rotation": {rotation}}}}}'
        kubectl("-n", NAMESPACE, "patch", "ctxk", key.name, "--type=merge", "-p", body)
        key.wait()

    patch_key("1")
    for value in ("monday", "friday"):
        before = cluster.pods()
        cluster.annotate(f"restartedAt={value}")
        until("another pod", lambda: cluster.pods() not in ({}, before))  # noqa: B023
        cluster.wait_ready(1)
    second = cluster.pods(), key.variables()
    assert second[1] != first_key

    patch_key("null")
    for number, change in enumerate(("restartedAt-", "restartedAt=monday")):
        cluster.annotate(change)
        # A change of the spec shows when the operator has reconciled.
        cluster.apply(inheritedMetadata={"labels": {"seen": str(number)}})
        cluster.wait_ready(1)

    assert (cluster.pods(), key.variables()) == second
    assert get("ctxk", key.name, NAMESPACE)["status"]["rotation"] == 1
