"""Neither an autoscaler nor `kubectl scale` lowers the replication factor."""

import re
from collections.abc import Callable

import pytest
import yaml

from conftest import NAMESPACE
from drivers.environments import ROOT
from drivers.kubernetes_cli import Failed, apply, condition, get, kubectl, until
from drivers.store_cluster import Cluster


def test_an_autoscaler_cannot_take_replicas_of_the_data(another: Callable[..., Cluster]) -> None:
    """Without a metrics server, the autoscaler still enforces its limits."""
    page = (ROOT / "docs/operating/kubernetes.md").read_text()
    found = re.search(r"^apiVersion: autoscaling/v2\n.*?(?=^```)", page, re.DOTALL | re.MULTILINE)
    assert found is not None
    scaler = yaml.safe_load(found[0])
    cluster = another("elastic", replicas=1)
    scaler["metadata"]["name"] = scaler["spec"]["scaleTargetRef"]["name"] = cluster.name
    cluster.wait_ready(1)
    apply(scaler, namespace=NAMESPACE)
    try:
        cluster.wait_ready(3)
        # It has accepted the selector when it asks for metrics.
        until(
            "the autoscaler looks for the pods' metrics",
            lambda: (
                condition(get("hpa", cluster.name, NAMESPACE), "ScalingActive").get("reason")
                == "FailedGetResourceMetric"
            ),
        )
        cluster.scale(4)
        cluster.wait_ready(4)
        scaler["spec"] |= {"minReplicas": 1, "maxReplicas": 2}
        apply(scaler, namespace=NAMESPACE)
        assert "minReplicas" in cluster.wait_stalled("ReplicationFactor")
        until("pod 3 is gone", lambda: not cluster.get()["status"].get("operation"))
        status = cluster.get()["status"]
        assert (status["nodes"], status["shards"]["replicationFactor"]) == ("3/3", 3)
        assert [member["replicas"] >= 4 for member in status["members"]] == [True] * 3
        assert "ReplicationFactor" in cluster.warnings()
    finally:
        kubectl("-n", NAMESPACE, "delete", "hpa", cluster.name)
    with pytest.raises(Failed, match="greater than or equal to 1"):
        cluster.scale(0)
    cluster.apply(replicas=3, shards={"count": 4, "replicationFactor": 3})
    with pytest.raises(Failed, match="replicas must not be below"):
        cluster.scale(2)
    cluster.apply(replicas=2, shards={"count": 4, "replicationFactor": 1})
    cluster.wait_ready(2)
