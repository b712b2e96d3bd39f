"""The cluster's secret can be changed as in docs/operating/cluster.md. During the change every node
accepts stream tickets."""

import os
import shutil
import threading
import urllib.error
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import pytest

from support.api.cluster_calls import call
from support.machine.waiting import wait_until
from support.nodes.processes import (
    FAST,
    RunningNode,
    is_replicated,
    run_command,
    running_node,
    three_nodes,
)


def stream_status(node: RunningNode, ticket: str) -> int:
    """The status of a request for a stream with a ticket."""
    request = urllib.request.Request(
        f"{node.url}/v1/contexts/talk/stream?ticket={ticket}",
        headers={"Accept": "text/event-stream"},
    )
    try:
        with urllib.request.urlopen(request, timeout=30) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        with error:
            return error.code


class Writer(threading.Thread):
    """Appends messages one by one through each node in turn, with retries."""

    def __init__(self, nodes: list[RunningNode]) -> None:
        super().__init__()
        self.nodes = nodes
        self.written = 0
        self.ends = threading.Event()

    def run(self) -> None:
        while not self.ends.is_set():
            body = {"message": {"role": "user", "content": "text", "id": f"m{self.written}"}}
            url = f"{self.nodes[self.written % 3].url}/v1/contexts/talk/messages"
            # On a busy machine a shard may change its leader.
            wait_until(
                lambda url=url, body=body: call(url, "POST", body)[0] == 201,
                "a write to be acknowledged",
            )
            self.written += 1

    def wait_for_more(self) -> None:
        until = self.written + 30
        wait_until(lambda: self.written >= until, "thirty more writes")


@pytest.mark.slow
@pytest.mark.full
def test_s4_the_cluster_secret_changes_under_load_without_a_lost_write(tmp_path: Path) -> None:
    mine = tmp_path / "secret"
    assert run_command("cluster", "init", str(mine)).returncode == 0
    old = mine.read_text()
    names = ("n1", "n2", "n3")

    def copy_to(name: str) -> None:
        """Replace the node's file atomically."""
        shutil.copy(mine, tmp_path / f"{name}.new")
        os.replace(tmp_path / f"{name}.new", tmp_path / f"{name}.secret")

    def has_reloaded(node: RunningNode, times: int) -> bool:
        return sum("cluster_secret_reloaded" in line for line in node.errors) == times

    def own_file(name: str) -> list[str]:
        copy_to(name)
        return ["--cluster-secret-file", str(tmp_path / f"{name}.secret")]

    with three_nodes(tmp_path, own=own_file) as nodes, ExitStack() as stack:
        assert call(f"{nodes[0].url}/v1/contexts/talk", "PUT", {})[0] == 201
        members = call(f"{nodes[0].url}/v1/cluster")[1]["nodes"]
        writer = Writer(nodes)
        writer.start()
        stack.callback(writer.join)
        stack.callback(writer.ends.set)
        rotate = ("cluster", "secret", "rotate", "--url", nodes[0].url, str(mine))
        for step, finish in enumerate(([], ["--finish"]), 1):
            assert run_command(*rotate, *finish).returncode == 0
            for name, node in zip(names, nodes, strict=True):
                if not finish:
                    early = run_command(*rotate, "--finish")
                    assert early.returncode == 1
                    others = ", ".join(each["name"] for each in members if each["name"] >= name)
                    assert f"the new secret yet: {others}. Copy".encode() in early.stderr
                copy_to(name)
                wait_until(
                    lambda node=node, step=step: has_reloaded(node, step),
                    "the node to reload its file",
                )
                # Now some nodes have the new file and others the old one.
                ticket = call(f"{node.url}/v1/contexts/talk/stream-ticket", "POST")[1]["ticket"]
                assert [stream_status(other, ticket) for other in nodes] == [200, 200, 200]
                writer.wait_for_more()
            status = run_command("cluster", "status", "--url", nodes[1].url).stdout
            assert (b"secret is being changed" in status) == (not finish)
        writer.ends.set()
        writer.join()
        assert not [line for node in nodes for line in node.errors if "lost the connection" in line]
        assert call(f"{nodes[2].url}/v1/contexts/talk")[1]["last_seq"] == writer.written
        assert is_replicated(nodes[0])

        stale = tmp_path / "stale"
        stale.write_text(old)
        first = members[0]["peer_address"]
        words = ["--cluster-secret-file", str(stale), "--peer-port", "0", "--join", first, *FAST]
        with running_node(tmp_path / "n4", *words, command="serve", ready=False) as late:
            wait_until(
                lambda: any("another secret" in line for line in late.errors),
                "the old secret to be refused",
            )
            assert len(call(f"{nodes[0].url}/v1/cluster")[1]["nodes"]) == 3
        text = "".join(line for node in nodes for line in node.errors)
        assert not any(secret in text for secret in (old.strip(), mine.read_text().strip()))


@pytest.mark.slow
def test_a_rotation_keeps_the_files_permissions_and_refuses_a_wrong_order(tmp_path: Path) -> None:
    file, link = tmp_path / "secret", tmp_path / "link"
    assert run_command("cluster", "init", str(file)).returncode == 0
    assert file.stat().st_mode & 0o777 == 0o600
    link.symlink_to(file)
    old = file.read_text()
    assert (
        b"nothing to finish"
        in run_command("cluster", "secret", "rotate", "--finish", str(file)).stdout
    )
    assert file.read_text() == old
    file.chmod(0o644)
    assert run_command("cluster", "secret", "rotate", str(link)).returncode == 0
    assert link.is_symlink()
    assert file.stat().st_mode & 0o777 == 0o640, "only the owner and the group may read it"
    new, kept = file.read_text().splitlines()
    assert (kept, len(new)) == (old.strip(), 64)
    again = run_command("cluster", "secret", "rotate", str(file))
    assert (again.returncode, file.read_text()) == (1, f"{new}\n{kept}\n")
    assert b"--finish" in again.stderr
    assert (
        run_command("cluster", "secret", "rotate", "--finish", "--unchecked", str(file)).returncode
        == 0
    )
    assert file.read_text() == f"{new}\n"
    assert run_command("cluster", "secret", "rotate", str(tmp_path / "none")).returncode == 1
