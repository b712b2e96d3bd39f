"""The previous release's chart, operator and nodes are upgraded to this build under load (S4).

Meanwhile, the previous release's client streams answers, and each must end whole. A cluster of 0.4
gets here by a stop. Each test gets a Kubernetes of its own, because it installs the old resource
definitions.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from context_windows.compaction.revisions import PREVIOUS_REVISION, REVISION
from drivers.environments import IMAGE, ROOT, Kind, Localkube, local
from drivers.images import NEXT_VERSION, next_dockerfile
from drivers.kubernetes_cli import Unavailable, kubectl, run, until
from drivers.postgres_pod import PostgresPod
from drivers.store_cluster import ANSWERS, Cluster
from support.machine.missing import skip_outside_ci
from support.releases.builds import OLDEST, PREVIOUS, built_release
from test_archive import acknowledged, archived

pytestmark = pytest.mark.full

REPOSITORY, OLD_VERSION = "contextstore-upgraded", f"{PREVIOUS}.0"


@pytest.fixture
def kubernetes() -> Iterator[Kind | Localkube]:
    try:
        own = local("real-upgrade")
    except Unavailable as error:
        skip_outside_ci(str(error))
    own.down()
    with patch.dict(os.environ):
        try:
            own.up()
            yield own
        finally:
            own.down()


def test_s4_the_previous_release_rolls_to_this_one(kubernetes: Kind | Localkube) -> None:
    old_source = built_release(PREVIOUS, "wheel")
    old_image = f"{REPOSITORY}:{OLD_VERSION}"
    kubernetes.build_release(old_image, old_source)
    # Between releases, a build still has the version number of the last one, so raise it.
    kubernetes.build(f"{REPOSITORY}:{NEXT_VERSION}", next_dockerfile(IMAGE, levels=0))
    postgres = PostgresPod("default", kubernetes.postgres_image())
    postgres.start("secret")
    kubectl("create", "secret", "generic", "pg", f"--from-literal=uri={postgres.uri('secret')}")
    install_chart(old_source, OLD_VERSION)
    spec = {"shards": {"count": 8}, "archive": {"postgres": {"secretRef": {"name": "pg"}}}}
    cluster = Cluster("default", "chats", IMAGE, spec)
    cluster.apply(version=OLD_VERSION)
    cluster.wait_ready(3)
    cluster.start_app("upgrade")
    cluster.start_app("old-app", program=old_source / "e2e/drivers/answers.py", image=old_image)

    pods = cluster.pods()
    install_chart(ROOT, NEXT_VERSION)
    cluster.wait_ready(3)
    assert cluster.pods() == pods
    for version in (NEXT_VERSION, OLD_VERSION, NEXT_VERSION):
        with cluster.one_unavailable_at_most():
            cluster.apply(version=version)
            cluster.wait_ready(3)
        assert {node["version"] for node in cluster.ask("GET", "/cluster")[1]["nodes"]} == {version}
        assert feature_level(cluster) == PREVIOUS_REVISION
    lose_a_node(cluster)
    advice = cluster.wait_condition("UpgradeFinalized", "False")["message"]
    assert "new windows and features wait" in advice
    run(*re.findall("`(.+?)`", advice)[0].split())
    cluster.wait_condition("UpgradeFinalized", "True")

    assert feature_level(cluster) == REVISION
    cluster.start_app("new-app", program=ANSWERS)
    cluster.stop_app("upgrade")
    cluster.stop_answers("old-app")
    cluster.stop_answers("new-app")
    kubectl("exec", cluster.pod(0), "-c", "node", "--", "contextstore", "cluster", "compare")
    written = acknowledged(cluster, "upgrade").items()
    until("Postgres has every message", lambda: written <= archived(cluster, postgres).items())


def test_b5_a_cluster_of_0_4_refuses_a_roll_and_is_upgraded_by_hibernation(
    kubernetes: Kind | Localkube,
) -> None:
    old_source, old_version = built_release(OLDEST, "wheel"), f"{OLDEST}.0"
    kubernetes.build_release(f"{REPOSITORY}:{old_version}", old_source)
    kubernetes.build(f"{REPOSITORY}:{NEXT_VERSION}", next_dockerfile(IMAGE, levels=0))
    install_chart(old_source, old_version)
    cluster = Cluster("default", "chats", IMAGE, {"shards": {"count": 4}})
    cluster.apply(version=old_version)
    cluster.wait_ready(3)
    message = {"message": {"role": "user", "content": "Hello."}}
    assert cluster.ask("POST", "/contexts/c/messages?create=true", message)[0] == 201
    install_chart(ROOT, NEXT_VERSION)
    pods = cluster.pods()

    cluster.apply(version=NEXT_VERSION)
    until("the advice", lambda: f"Go through release {PREVIOUS}" in str(cluster.get()["status"]))
    print(cluster.wait_condition("Degraded", "True")["message"])
    assert len(cluster.pods().items() & pods.items()) == 2
    assert cluster.ask("POST", "/contexts/c/messages", message)[0] == 201
    cluster.apply(version=old_version)
    cluster.wait_ready(3)

    cluster.apply(hibernate=True)
    until("all pods are gone", lambda: not cluster.pods())
    cluster.apply(version=NEXT_VERSION, hibernate=False)
    cluster.wait_ready(3)
    until("the previous release's level", lambda: feature_level(cluster) == PREVIOUS_REVISION)
    advice = cluster.wait_condition("UpgradeFinalized", "False")["message"]
    run(*re.findall("`(.+?)`", advice)[0].split())
    cluster.wait_condition("UpgradeFinalized", "True")
    assert feature_level(cluster) == REVISION
    assert cluster.ask("GET", "/contexts/c")[1]["last_seq"] == 2
    kubectl("exec", cluster.pod(0), "-c", "node", "--", "contextstore", "cluster", "compare")


def install_chart(source: Path, version: str) -> None:
    chart, image = (
        source / "helm/contextstore",
        f"image.repository={REPOSITORY},image.tag={version}",
    )
    options = "-n", "ctx", "--create-namespace", "--wait", "--set", image
    run("helm", "upgrade", "--install", "ctx", str(chart), *options, timeout_s=330)


def lose_a_node(cluster: Cluster) -> None:
    """Kill a pod and delete its volume, so that its successor needs snapshots."""

    def members() -> set[int]:
        return {member["number"] for member in cluster.get()["status"]["members"]}

    before = members()
    kubectl("delete", f"pvc/data-{cluster.pod(1)}", "--wait=false")
    kubectl("delete", "pod", cluster.pod(1), "--grace-period=0", "--force")
    until("a new member has replaced it", lambda: len(members() ^ before) == 2, 240)
    cluster.wait_ready(3)


def feature_level(cluster: Cluster) -> int:
    return int(cluster.ask("GET", "/cluster")[1]["feature_level"])
