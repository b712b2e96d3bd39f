"""The kubectl plugin in a pipe. Only a real container runtime keeps a command running after its
reader has left."""

import subprocess
from pathlib import Path

import pytest

from drivers.environments import ROOT
from drivers.kubernetes_cli import kubectl, run, until
from drivers.store_cluster import Cluster

PLUGIN = str(ROOT / "operator" / "kubectl-contextstore")


@pytest.mark.core
def test_a_reader_that_leaves_early_leaves_no_process_in_a_pod(
    cluster: Cluster, tmp_path: Path
) -> None:
    message = {"role": "user", "content": "Where is my order?\n" * 200}
    batch = {"messages": [message] * 20}
    for _ in range(10):  # Together, these are more than the pipes on the way can buffer.
        status, body = cluster.ask("POST", "/contexts/piped/messages?create=true", batch)
        assert status == 201, body
    words = cluster.name, "piped", "-n", cluster.namespace

    def is_running() -> bool:
        script = "cat /proc/[0-9]*/cmdline; true"
        return any(
            "piped" in kubectl("-n", cluster.namespace, "exec", pod, "--", "sh", "-c", script)
            for pod in cluster.pods()
        )

    assert run(PLUGIN, "show", *words, "--all").count("Where is my order?") == 40_000
    assert run("sh", "-c", '"$@" | head -1', "sh", PLUGIN, "show", *words, "--all")
    until("show has ended in the pod", lambda: not is_running())

    output = tmp_path / "tail"
    with output.open("w") as file, subprocess.Popen([PLUGIN, "tail", *words], stdout=file) as tail:
        try:
            cluster.ask(
                "POST", "/contexts/piped/messages", {"message": message | {"content": "Bye"}}
            )
            until("tail has printed an unfinished line", lambda: "Bye" in output.read_text())
            assert is_running()
        finally:
            tail.kill()
    until("tail has ended in the pod", lambda: not is_running())
