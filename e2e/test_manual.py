"""The manual's path from `make kube` to an upgraded cluster for production, as it is written.

Every block of shell commands for Kubernetes on these pages runs, in order. Only what a reader has
to fill in is replaced, and the image gets to the machines without Docker and a registry.
"""

import os
import re
import subprocess
import textwrap
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
import yaml

from drivers.environments import IMAGE, ROOT, Kind, Localkube, local
from drivers.images import NEXT_VERSION, next_dockerfile
from drivers.kubernetes_cli import Unavailable, kubectl
from drivers.minio_pod import PASSWORD, USER, MinioPod
from drivers.store_cluster import Cluster
from support.machine.manual import blocks
from support.machine.missing import skip_outside_ci

pytestmark = pytest.mark.full

NAME = "manual"
FILLED_IN = {
    "make kube\n": f'make kube ARGS="--name {NAME}"\n',  # The reader's own cluster stays.
    "build/kube/contextstore/": f"build/kube/{NAME}/",
    "AWS_ACCESS_KEY_ID=…": f"AWS_ACCESS_KEY_ID={USER}",
    "AWS_SECRET_ACCESS_KEY=…": f"AWS_SECRET_ACCESS_KEY={PASSWORD}",
    ":VERSION": f":{NEXT_VERSION}",
}
PUBLISHING = re.compile(r"^(make image|docker push) .*\n", re.MULTILINE)
WITHOUT_KUBERNETES = re.compile(r"^contextstore (backup|cluster) ", re.MULTILINE)
REPOSITORY = "registry.example/contextstore"


class Page:
    """The blocks of shell commands of one page, which must all be run or skipped."""

    def __init__(self, name: str) -> None:
        scripts = map(textwrap.dedent, blocks(f"docs/operating/{name}.md", "sh"))
        self.left = [script for script in scripts if not WITHOUT_KUBERNETES.search(script)]

    def take(self, words: str) -> str:
        """Return the next block, which must have these words, with the blanks filled in."""
        script = self.left.pop(0)
        assert words in script, f"The page has changed. Its next commands are:\n{script}"
        for blank, value in FILLED_IN.items():
            script = script.replace(blank, value)
        return PUBLISHING.sub("", script)

    def run(self, words: str, folder: Path = ROOT, then: str = "") -> str:
        script = self.take(words)
        print(f"$ {script}", flush=True)
        command = ["bash", "-euo", "pipefail", "-c", script + then]
        done = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, text=True, check=False)
        print(done.stdout, flush=True)
        assert done.returncode == 0, script
        return done.stdout


@pytest.fixture
def kubernetes() -> Iterator[Kind | Localkube]:
    try:
        own = local(NAME)
    except Unavailable as error:
        skip_outside_ci(str(error))
    own.down()
    with patch.dict(os.environ):
        try:
            yield own
        finally:
            own.down()


def test_the_commands_of_the_manual_work_as_written(
    kubernetes: Kind | Localkube, tmp_path: Path
) -> None:
    pages = [Page(name) for name in ("install", "sizing", "backups")]
    install(pages[0])
    # Two clusters at once would only slow a small machine down.
    kubectl("delete", "contextcluster/demo")
    cluster = go_to_production(pages[0], kubernetes, tmp_path)
    maintain(pages[2], kubernetes, cluster)
    assert [page.left for page in pages] == [[]] * len(pages)


def install(page: Page) -> None:
    shown = page.run("make kube", then='echo "$KUBECONFIG"; echo "$PATH"')
    os.environ["KUBECONFIG"], os.environ["PATH"] = shown.splitlines()[-2:]
    # This block is for a Kubernetes of the reader's own, in place of `make kube`.
    release = page.take("helm install").split()[2]
    assert kubectl("get", "-n", "contextstore", f"deployment/{release}-operator")
    assert "Succeeded" in page.run("helm test")
    page.run("kind: ContextCluster")
    assert "Where is my order?" in page.run("kubectl contextstore window")


def go_to_production(page: Page, kubernetes: Kind | Localkube, folder: Path) -> Cluster:
    kubectl("create", "namespace", "storage")
    minio = MinioPod("storage", kubernetes.minio_image(), IMAGE)
    minio.start()
    page.run("kubectl create secret")
    minio.admit("default")  # Adds the private authority of this bucket.

    # "Put in your sizes and your bucket."
    cluster, key = yaml.safe_load_all((ROOT / "examples/kubernetes/production.yaml").read_text())
    spec = cluster["spec"]
    spec["backup"]["destination"] = minio.destination("production")
    spec["networkPolicy"]["egress"].append({"ports": [{"port": 9000}]})
    spec["resources"]["requests"] = {"cpu": "100m", "memory": "256Mi"}
    (folder / "production.yaml").write_text(yaml.safe_dump_all([cluster, key]))
    page.run("kubectl apply -f production.yaml", folder)
    assert "lacks the CRD PodMonitor" in page.run("metrics.podMonitor=true")
    return Cluster("default", "production", IMAGE, spec)


def maintain(page: Page, kubernetes: Kind | Localkube, cluster: Cluster) -> None:
    assert "Completed" in page.run("kubectl contextstore backup")
    # In a clone of the next release, the chart would have that version as its default tag.
    version = IMAGE.rpartition(":")[2]
    for tag in (NEXT_VERSION, version):
        kubernetes.build(f"{REPOSITORY}:{tag}", next_dockerfile(IMAGE))
    page.run("helm upgrade")
    level = cluster.get()["status"]["featureLevel"]
    cluster.apply(version=NEXT_VERSION)
    cluster.wait_ready(3, 480)
    page.run("kubectl contextstore finalize")
    cluster.wait_condition("UpgradeFinalized", "True")
    assert cluster.get()["status"]["featureLevel"] == level + 1
