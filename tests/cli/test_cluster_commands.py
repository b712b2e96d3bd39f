"""`contextstore cluster …` and an HTTP client against a cluster of three processes."""

import json
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from support.api.cluster_calls import call
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode, run_command, running_node, three_nodes


def append(node: RunningNode, text: str) -> int:
    """Append with retries, which the message id makes safe. Returns the seq."""
    body = {"message": {"role": "user", "content": text, "id": text}}
    responses: list[Any] = []

    def is_kept() -> bool:
        status, response = call(f"{node.url}/v1/contexts/talk/messages?create=true", "POST", body)
        responses.append((status, response))
        return status == 201

    wait_until(is_kept, "the append to be acknowledged")
    return int(responses[-1][1]["seq"])


def status(node: RunningNode, *options: str) -> tuple[int, str]:
    result = run_command("cluster", "status", "--url", node.url, *options)
    return result.returncode, result.stdout.decode() + result.stderr.decode()


def test_s3_a_cluster_of_three_nodes_survives_the_loss_of_one(tmp_path: Path) -> None:
    with three_nodes(tmp_path) as nodes:
        # A replica that was up to date can be behind again a moment later, so one read must do.
        reads: list[tuple[int, str]] = []
        wait_until(lambda: reads.append(status(nodes[2])) or not reads[-1][0], "healthy replicas")
        text = reads[-1][1]
        assert text.startswith("Serving. All nodes are ready; all shards have 3 replicas.\n")
        assert "4 of 4 healthy" in text
        assert "\narchive: off\n" in text
        for number, node in enumerate(nodes, 1):
            assert append(node, f"by {number}") == number
            assert call(f"{node.url}/v1/contexts/talk")[1]["last_seq"] == number
        nodes[0].send(signal.SIGKILL)
        assert append(nodes[1], "after the death") == 4
        assert append(nodes[2], "after the death, too") == 5
        sentence = "Serving. n1 is unreachable; all shards have 2 of 3 replicas.\n"
        wait_until(
            lambda: status(nodes[1])[1].startswith(sentence), "the others to lead all shards"
        )
        code, text = status(nodes[1])
        assert code == 1
        assert "UNREACHABLE: the node cannot be reached" in text
        history = call(f"{nodes[2].url}/v1/contexts/talk/messages")[1]["messages"]
        assert [one["seq"] for one in history] == [1, 2, 3, 4, 5]


@pytest.mark.slow
def test_h5_local_reads_work_without_a_quorum(
    tmp_path: Path,
) -> None:
    with three_nodes(tmp_path) as nodes:
        for number in range(3):
            append(nodes[2], f"message {number}")
        local = f"{nodes[2].url}/v1/contexts/talk"
        wait_until(
            lambda: call(f"{local}?consistency=local")[1].get("last_seq") == 3,
            "the third node to have it",
        )
        for node in nodes[:2]:
            node.send(signal.SIGKILL)
        wait_until(lambda: call(local)[0] == 503, "linearizable reads to be refused")
        paths = ("", "/context", "/messages", "/tail")
        for path in paths:
            assert call(f"{local}{path}?consistency=local")[0] == 200, path
        # Each of these waits some seconds for a leader.
        with ThreadPoolExecutor() as pool:
            refused = pool.map(lambda path: call(f"{local}{path}")[0], paths)
            assert list(refused) == [503] * len(paths)
        assert len(call(f"{local}/messages?consistency=local")[1]["messages"]) == 3
        assert call(f"{local}?consistency=local&min_version=3")[0] == 200
        status, response = call(f"{local}?consistency=local&min_version=4")
        assert (status, response["error"]) == (503, "unavailable")
        assert "at version 3, not yet at 4" in response["message"]


@pytest.mark.slow
def test_s4_a_stopping_node_transfers_its_leaderships(tmp_path: Path) -> None:
    with three_nodes(tmp_path) as nodes:
        append(nodes[0], "first")
        assert nodes[0].stop() == 0
        status_code, response = call(
            f"{nodes[1].url}/v1/contexts/talk/messages",
            "POST",
            {"message": {"role": "user", "content": "at once", "id": "x"}},
        )
        assert (status_code, response["seq"]) == (201, 2)


@pytest.mark.slow
def test_nodes_are_changed_by_name_and_impossible_changes_have_a_reason(tmp_path: Path) -> None:
    with three_nodes(tmp_path) as nodes:
        url = ("--url", nodes[0].url)
        assert run_command("cluster", "cordon", "n3", *url).returncode == 0
        assert "cordoned" in status(nodes[0])[1]
        assert run_command("cluster", "uncordon", "n3", *url).returncode == 0
        wrong = run_command("cluster", "cordon", "n9", *url)
        assert wrong.returncode == 1
        assert b"There is no node n9. Nodes: n1 (1)" in wrong.stderr
        held = run_command("cluster", "remove", "n2", *url)
        assert held.returncode == 1
        assert b"drain it first" in held.stderr
        drained = run_command("cluster", "drain", "n3", *url)
        assert drained.returncode == 1
        assert b"no other node may take it" in drained.stderr
        assert (
            sum(
                one["is_voter"]
                for one in call(f"{nodes[0].url}/v1/cluster")[1]["shards"][0]["replicas"]
            )
            == 3
        )
        assert run_command("cluster", "undrain", "n3", *url).returncode == 0
        assert run_command("cluster", "rebalance", *url).returncode == 0
        view = json.loads(run_command("cluster", "status", "--json", *url).stdout)
        assert sum(node["leaders"] for node in view["nodes"]) == 4


def test_rebalancing_ends_at_an_address_without_a_node() -> None:
    url = f"http://127.0.0.1:{free_port()}"
    result = run_command("cluster", "rebalance", "--url", url)
    assert result.returncode == 1
    assert url.encode() in result.stderr


def test_cluster_init_never_overwrites_a_secret(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    assert run_command("cluster", "init", str(secret)).returncode == 0
    assert secret.stat().st_mode & 0o777 == 0o600
    before = secret.read_bytes()
    again = run_command("cluster", "init", str(secret))
    assert again.returncode == 1
    assert secret.read_bytes() == before


def test_joining_without_a_secret_fails_and_names_the_missing_flag(tmp_path: Path) -> None:
    result = run_command("serve", "--join", "127.0.0.1:4001", "--data-dir", str(tmp_path / "data"))
    assert result.returncode == 2
    assert b"--cluster-secret-file" in result.stderr


@pytest.mark.slow
def test_a_standalone_node_has_a_status_and_explains_how_to_start_a_cluster(tmp_path: Path) -> None:
    with running_node(tmp_path / "data", "--shards", "2") as node:
        code, text = status(node)
        assert code == 0
        assert text.startswith("Serving. node-0 is ready; all shards have 1 replica.\n")
        assert "--cluster-secret-file" in text
        result = run_command("cluster", "drain", "node-0", "--url", node.url)
        assert result.returncode == 1
        assert b"--cluster-secret-file" in result.stderr
