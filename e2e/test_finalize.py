"""An upgrade can be rolled back until a person or the operator ends it."""

import re
from collections.abc import Callable

import pytest

from drivers.kubernetes_cli import kubectl, run, until
from drivers.store_cluster import Cluster


@pytest.mark.parametrize("by", ["person", "operator"])
def test_an_upgrade_ends_only_when_it_is_asked_to(
    another: Callable[..., Cluster], image: str, next_image: str, by: str
) -> None:
    cluster = another(f"by-{by}", replicas=1, shards={"count": 2})
    cluster.wait_ready(1)
    level = cluster.get()["status"]["featureLevel"]
    if by == "person":
        for wanted, is_finalized in ((next_image, "False"), (image, "True")):
            cluster.apply(image=wanted)
            cluster.wait_ready(1)
            cluster.wait_condition("UpgradeFinalized", is_finalized)
    cluster.apply(image=next_image)
    cluster.wait_ready(1)
    advice = cluster.wait_condition("UpgradeFinalized", "False")["message"]
    assert cluster.get()["status"]["featureLevel"] == level

    if by == "person":
        run(*re.findall("`(.+?)`", advice)[0].split())
    else:
        cluster.apply(updateStrategy={"finalizeAfter": "5s"})
    cluster.wait_condition("UpgradeFinalized", "True")
    assert cluster.get()["status"]["featureLevel"] == level + 1
    events = ("-n", cluster.namespace, "events", f"--for=ctxc/{cluster.name}")
    until("an event reports it", lambda: "Older versions cannot run it" in kubectl(*events))
    assert advice in kubectl(*events)
