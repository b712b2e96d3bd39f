"""The Kubernetes clusters on which the tests can run: that of `$E2E_KUBECONFIG`, kind if Docker
runs, or the local Kubernetes of e2e/localkube.

Each environment starts a cluster that has the image, and provides the faults of its machines
(`faults.py`). None reads or changes the user's kubeconfig.

`make kube` imports this module before any package is installed, so it and its imports use only the
standard library.
"""

import fcntl
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Protocol

import programs
from drivers.faults import Faults, KindFaults, LocalkubeFaults
from drivers.images import MINIO_DOCKERFILE, next_dockerfile, postgres_dockerfile
from drivers.kubernetes_cli import Failed, Unavailable, run

ROOT = Path(__file__).resolve().parents[2]
LOCALKUBE = ROOT / "e2e" / "localkube" / "localkube.py"
STATE = ROOT / "build" / "kube"
VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
IMAGE = f"contextstore:{VERSION}"
"""The chart's default, so that a local cluster needs no values."""
NEXT_IMAGE, POSTGRES_IMAGE = "contextstore:next", "contextstore-postgres:dev"
MINIO_IMAGE = "contextstore-minio:dev"
MACHINES = int(os.environ.get("E2E_MACHINES", "3"))
"""Number of machines that take pods."""
PACKAGES = (
    "containerd", "runc", "containernetworking-plugins", "mmdebstrap", "buildah", "iptables",
    "nftables", "conntrack", "ethtool", "socat", "iproute2", "catatonit",
)  # fmt: skip


class Environment(Protocol):
    """Methods return names of images: `up` ours, `next_image` a newer version, `postgres_image` and
    `minio_image` those of `postgres_pod.py` and `minio_pod.py`. The last three return an empty
    string if there is none. `prepare` does the downloads and builds that need no running cluster.
    `up` prepares, keeps a running cluster, and gives this process its kubeconfig, kubectl and
    helm."""

    def prepare(self) -> None: ...
    def up(self) -> str: ...
    def down(self) -> None: ...
    def next_image(self) -> str: ...
    def postgres_image(self) -> str: ...
    def minio_image(self) -> str: ...
    def faults(self) -> Faults | None: ...


def chosen() -> Environment:
    """The environment of the tests; each process of pytest-xdist has its own. Raises
    `Unavailable`."""
    name = "-".join(filter(None, ("contextstore-e2e", os.environ.get("PYTEST_XDIST_WORKER"))))
    return Given() if os.environ.get("E2E_KUBECONFIG") else local(name)


def local(name: str) -> Kind | Localkube:
    """The Kubernetes of this name on this machine. Raises `Unavailable`."""
    if shutil.which("docker") and succeeds("docker", "info"):
        return Kind(name)
    if os.geteuid() or not shutil.which("apt-get"):
        raise Unavailable(
            "a local Kubernetes needs Docker, or root on Debian 12. Start Docker, and check that"
            " `docker info` works for you. docs/operating/install.md shows how to use a"
            " Kubernetes that you have."
        )
    return Localkube(name)


def succeeds(*command: str) -> bool:
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


class Given:
    """An existing cluster. It must be able to pull `$E2E_IMAGE`, `$E2E_NEXT_IMAGE` for upgrades,
    `$E2E_POSTGRES_IMAGE` for the archive and `$E2E_MINIO_IMAGE` for backups."""

    def prepare(self) -> None:
        programs.provide("kubectl", "helm")

    def up(self) -> str:
        self.prepare()
        os.environ["KUBECONFIG"] = os.environ["E2E_KUBECONFIG"]
        return os.environ.get("E2E_IMAGE", IMAGE)

    def down(self) -> None:
        pass

    def next_image(self) -> str:
        return os.environ.get("E2E_NEXT_IMAGE", "")

    def postgres_image(self) -> str:
        return os.environ.get("E2E_POSTGRES_IMAGE", "")

    def minio_image(self) -> str:
        return os.environ.get("E2E_MINIO_IMAGE", "")

    def faults(self) -> Faults | None:
        return None


class Kind:
    """kind (https://kind.sigs.k8s.io) with a control plane and `MACHINES` workers in separate
    zones."""

    def __init__(self, name: str) -> None:
        self._name, self._kubeconfig = name, STATE / name / "kubeconfig"
        # Without --kubeconfig, kind changes the user's current context.
        self._cluster = ("--name", name, "--kubeconfig", str(self._kubeconfig))

    def prepare(self) -> None:
        programs.provide("kind", "kubectl", "helm")
        subprocess.run(["make", "-s", "image", f"IMAGE={IMAGE}"], cwd=ROOT, check=True)

    def up(self) -> str:
        self.prepare()
        self._kubeconfig.parent.mkdir(parents=True, exist_ok=True)
        if self._name in run("kind", "get", "clusters").split():
            run("kind", "export", "kubeconfig", *self._cluster)
        else:
            self._create()
        os.environ["KUBECONFIG"] = str(self._kubeconfig)
        return self._load(IMAGE)

    def down(self) -> None:
        programs.provide("kind")
        run("kind", "delete", "cluster", *self._cluster)

    def next_image(self) -> str:
        return self.build(NEXT_IMAGE, next_dockerfile(IMAGE))

    def postgres_image(self) -> str:
        return self.build(POSTGRES_IMAGE, postgres_dockerfile(IMAGE))

    def minio_image(self) -> str:
        return self.build(MINIO_IMAGE, MINIO_DOCKERFILE, programs.install("minio"))

    def faults(self) -> Faults | None:
        return KindFaults(f"{self._name}-control-plane")

    def _create(self) -> None:
        zones = [
            {"role": "worker", "labels": {"topology.kubernetes.io/zone": zone}}
            for zone in "abcdefghij"[:MACHINES]
        ]
        config = {
            "kind": "Cluster",
            "apiVersion": "kind.x-k8s.io/v1alpha4",
            "nodes": [{"role": "control-plane"}, *zones],
        }
        command = ["kind", "create", "cluster", *self._cluster, "--wait=120s", "--config=-"]
        subprocess.run(command, input=json.dumps(config), text=True, check=True)

    def build(self, tag: str, dockerfile: str, folder: Path | None = None) -> str:
        source = ("-",) if folder is None else ("--file", "-", str(folder))
        run("docker", "build", "--tag", tag, *source, stdin=dockerfile, timeout_s=600)
        return self._load(tag)

    def build_release(self, tag: str, source: Path) -> str:
        """Build the image of a source tree."""
        subprocess.run(["make", "-s", "image", f"IMAGE={tag}"], cwd=source, check=True)
        return self._load(tag)

    def _load(self, tag: str) -> str:
        run("kind", "load", "docker-image", tag, "--name", self._name, timeout_s=300)
        return tag


class Localkube:
    """The Kubernetes of e2e/localkube. Its images are kept in `$LOCALKUBE_WORK`
    (~/.cache/localkube)."""

    def __init__(self, name: str) -> None:
        self._work = Path(os.environ.get("LOCALKUBE_WORK") or Path.home() / ".cache/localkube")
        self._command = (sys.executable, str(LOCALKUBE), f"--work={self._work}", f"--name={name}")

    def prepare(self) -> None:
        print("Building the wheels and the base image (a few minutes the first time)", flush=True)
        with self._alone(), ThreadPoolExecutor() as pool:
            wheels = pool.submit(subprocess.run, ["make", "-s", "wheel"], cwd=ROOT, check=True)
            base = pool.submit(self._make_base_image)
            programs.provide("kubernetes", "helm")
            wheels.result()
            base.result()

    def _make_base_image(self) -> None:
        known = run("dpkg-query", "--show", "--showformat=${Package}=${db:Status-Status} ").split()
        if any(f"{package}=installed" not in known for package in PACKAGES):
            print(f"Installing from Debian: {' '.join(PACKAGES)}", flush=True)
            apt = ("env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-qq")
            run(*apt, "update", timeout_s=600)
            run(*apt, "install", "--no-install-recommends", *PACKAGES, timeout_s=1800)
        self._run("base-image", str(programs.install("oldest-python").parent))

    def up(self) -> str:
        self.prepare()
        if not succeeds(*self._command, "status"):
            self.down()
            try:
                self._run("up", "--nodes", str(MACHINES))
            except Failed as error:
                self.down()
                raise Unavailable(f"the local Kubernetes does not start here: {error}") from error
        os.environ["KUBECONFIG"] = self._run("kubeconfig")
        return self.build_release(IMAGE, ROOT)

    def build_release(self, tag: str, source: Path) -> str:
        """Build the image of a source tree in which `make wheel` has run."""
        # Without Rust: the builder stage only passes the wheel on.
        text = (source / "Dockerfile").read_text()
        debian = "python:3.14-slim-bookworm"  # what `base-image` makes
        for name, value in (("BASE", debian), ("BUILDER", debian), ("WHEEL", "given")):
            text = re.sub(rf"^ARG {name}=.*$", f"ARG {name}={value}", text, flags=re.MULTILINE)
        return self.build(tag, text, source)

    def down(self) -> None:
        self._run("down")

    def next_image(self) -> str:
        return self.build(NEXT_IMAGE, next_dockerfile(IMAGE))

    def postgres_image(self) -> str:
        return self.build(POSTGRES_IMAGE, postgres_dockerfile(IMAGE))

    def minio_image(self) -> str:
        return self.build(MINIO_IMAGE, MINIO_DOCKERFILE, programs.install("minio"))

    def load_trial_postgres(self) -> None:
        """Provide the image of examples/kubernetes/trial-postgres.yaml, which kind would pull."""
        folder = LOCALKUBE.parent / "postgres"
        dockerfile = (folder / "Dockerfile").read_text()
        self.build("postgres:18", dockerfile, folder)

    def faults(self) -> Faults | None:
        return LocalkubeFaults(self._run)

    def build(self, tag: str, dockerfile: str, folder: Path = ROOT) -> str:
        with self._alone(), tempfile.NamedTemporaryFile("w") as file:
            file.write(dockerfile)
            file.flush()
            built = self._run("build-image", "--tag", tag, "--file", file.name, str(folder))
            self._run("load-image", built.splitlines()[-1])
        return tag

    @contextmanager
    def _alone(self) -> Iterator[None]:
        """All clusters of this machine share the wheels and the images."""
        self._work.mkdir(parents=True, exist_ok=True)
        with (self._work / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    def _run(self, *arguments: str, check: bool = True) -> str:
        """The output of a command of localkube, whose progress is shown. Raises `Failed`."""
        command = [*self._command, *arguments]
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=3600, check=False)
        if check and done.returncode:
            raise Failed(f"localkube {' '.join(arguments)} ended with {done.returncode}")
        return done.stdout.strip()
