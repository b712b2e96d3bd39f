"""The local Kubernetes leaves the host's kernel settings alone. No kubelet runs in these tests."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from localkube import localkube

pytestmark = [
    pytest.mark.core,
    pytest.mark.skipif(
        bool(os.geteuid()) or not shutil.which("catatonit"),
        reason="needs root, and the packages of `make kube ARGS=--prepare`",
    ),
]

SLOW_UNSHARE = """#!/bin/sh
exec {unshare} --net --mount --uts --ipc --pid --fork --kill-child --propagation private \\
  sh -c 'sleep 0.5; mount -t proc proc /proc; touch {mounted}; exec catatonit -P'
"""
"""As on a busy host, the machine's first process takes a while to mount /proc."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[localkube.Cluster]:
    made = localkube.Cluster(tmp_path, "masks")
    made.run_dir.mkdir(parents=True)
    made.logs.mkdir(parents=True)
    yield made
    made.down()


def test_a_slow_init_does_not_cover_the_masks(
    cluster: localkube.Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow, mounted = tmp_path / "unshare", tmp_path / "mounted"
    slow.write_text(SLOW_UNSHARE.format(unshare=shutil.which("unshare"), mounted=mounted))
    slow.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)

    cluster.start_machine("n1")

    localkube.wait_for("the mount of /proc", mounted.exists)
    cluster.check_masks("n1")


def test_no_kubelet_starts_on_a_machine_without_a_mask(
    cluster: localkube.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[str] = []
    monkeypatch.setattr(cluster, "spawn", lambda _machine, name, *_: started.append(name))
    monkeypatch.setattr(cluster, "ctr", lambda *_, **__: True)
    cluster.state["nodes"] = 1
    for machine in ("cp", "n1"):
        cluster.start_machine(machine)
    cluster.inside("cp", "ip", "link", "add", "lk0", "type", "bridge")
    cluster.inside("cp", "ip", "addr", "add", f"{localkube.CP_IP}/24", "dev", "lk0")
    cluster.inside("cp", "ip", "link", "set", "lk0", "up")
    cluster.inside("n1", "umount", "/proc/sys/vm/panic_on_oom")

    with pytest.raises(SystemExit, match="vm/panic_on_oom"):
        cluster.start_node("n1")

    assert started == ["containerd"]


def test_a_raised_limit_of_the_host_is_announced(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    setting = tmp_path / "max_user_instances"
    setting.write_text("128\n")
    for _ in range(2):
        localkube.raise_inotify_limit(setting)
    (line,) = capsys.readouterr().err.splitlines()
    assert "from 128 to 1024" in line
    assert setting.read_text() == "1024"
