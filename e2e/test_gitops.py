"""Flux removes what `kubectl` has set. The operator does not take that for a second request."""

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
    first = cluster.pods(), key.variables()

    def patch_key(rotation: str) -> None:
        body = f'{{"spec": {{"rotation": {rotation}}}}}'
        kubectl("-n", NAMESPACE, "patch", "ctxk", key.name, "--type=merge", "-p", body)
        key.wait()

    patch_key("1")
    cluster.annotate("restartedAt=now")
    until("another pod", lambda: cluster.pods() not in ({}, first[0]))
    cluster.wait_ready(1)
    second = cluster.pods(), key.variables()
    assert second[1] != first[1]

    patch_key("null")
    cluster.annotate("restartedAt-")
    cluster.apply(inheritedMetadata={"labels": {"seen": "yes"}})  # to know when it has reconciled
    cluster.wait_ready(1)

    assert (cluster.pods(), key.variables()) == second
    assert get("ctxk", key.name, NAMESPACE)["status"]["rotation"] == 1
