"""`contextstore backup` as a user runs it: with real nodes, a folder and a real S3 server."""

import json
import signal
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from context_operator.credentials.certificates import issue, make_authority
from support.api.cluster_calls import call, download
from support.backups.backed_up_nodes import noise
from support.machine.minio import BUCKET, SECRET_KEY, Minio, running_minio
from support.machine.waiting import wait_until
from support.nodes.processes import (
    COMMAND,
    RunningNode,
    clean_environment,
    run_command,
    running_node,
    three_nodes,
)

S3 = f"s3://{BUCKET}/chat"
GAUGE = "\ncontextstore_last_backup_timestamp_seconds "


def backup(*words: str, code: int = 0, **environment: str) -> str:
    """The output of a command that ends with `code`; its errors if that is not 0."""
    done = run_command("backup", *words, **environment)
    assert done.returncode == code, done.stderr.decode()
    return (done.stderr if code else done.stdout).decode()


def result(*words: str, **environment: str) -> Any:
    return json.loads(backup(*words, "--json", **environment))


def fill(node: RunningNode, contexts: int, messages: int, size: int = 40) -> None:
    for number in range(contexts):
        parts = ([{"type": "text", "text": noise(size)}] for _ in range(messages))
        batch = [{"role": "user", "parts": one, "token_count": 1} for one in parts]
        url = f"{node.url}/v1/contexts/c{number}/messages?create=true"
        assert call(url, "POST", {"messages": batch})[0] == 201


def metrics(node: RunningNode) -> str:
    return download(f"{node.url}/metrics").decode()


@pytest.fixture
def minio(tmp_path: Path) -> Iterator[Minio]:
    with running_minio(tmp_path / "minio") as server:
        yield server


@pytest.mark.slow
def test_backups_to_a_folder_are_made_recorded_listed_verified_and_pruned(tmp_path: Path) -> None:
    folder = str(tmp_path / "backups")
    with running_node(tmp_path / "data", "--shards", "2") as node:
        create = "create", folder, "--url", node.url
        assert GAUGE not in metrics(node)
        fill(node, 3, 2)
        assert "first is complete: 3 contexts, 6 messages" in backup(*create, "--name", "first")
        fill(node, 1, 1)
        second = result(*create, "--name", "second")
        assert "give another name" in backup(*create, "--name", "first", code=2)
        assert result(*create, "--name", "first", "--exists-ok")["messages"] == 6
        node.stop()
    with running_node(tmp_path / "data", "--shards", "2") as node:
        recorded = call(f"{node.url}/v1/cluster")[1]["last_backup"]
        started_s = float(metrics(node).partition(GAUGE)[2].split()[0])

    assert (second["contexts"], second["messages"]) == (3, 7)
    assert recorded | {"sent_bytes": second["sent_bytes"]} == second
    assert started_s == pytest.approx(
        datetime.fromisoformat(second["started_at"]).timestamp(), 0, 0.01
    )
    assert result("verify", folder) == second
    assert result("prune", folder, "--keep-last", "1", "--keep-for", "0s")["removed"] == ["first"]
    lost = next(Path(folder).glob("objects/*_second/*"))
    lost.unlink()
    assert [one["state"] for one in result("list", folder)["backups"]] == ["damaged"]
    assert f"{lost.name} is missing" in backup("verify", folder, code=2)
    assert "No node responds" in backup(*create, code=1)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("words", "advice"),
    [
        (("list", "/no/such/folder"), "There is no folder"),
        (("list", "ftp://host/path"), "A destination is a folder, s3://"),
        (("list", "s3:/bucket/path"), "A destination is a folder, s3://"),
        (("list", "gs//bucket"), "A destination is a folder, s3://"),
        (("list", ""), "A destination is a folder, s3://"),
        (("list", "s3://user:hunter2@bucket"), "come from the environment"),
        (("prune", ".", "--keep-for", "7"), "such as 12h or 30d"),
        (("prune", ".", "--keep-for", "6m"), "6min"),
        (("prune", ".", "--name", "a", "--keep-last", "1"), "Give either"),
    ],
)
def test_wrong_arguments_get_advice(words: tuple[str, ...], advice: str) -> None:
    said = backup(*words, code=2)

    assert advice in said and "hunter2" not in said


@pytest.mark.slow
def test_a_private_ca_is_trusted_and_errors_show_no_credentials(tmp_path: Path) -> None:
    authority = make_authority("test", datetime.now(UTC))
    pair = issue(authority, ["localhost"], datetime.now(UTC))
    (certificates := tmp_path / "certificates").mkdir()
    (certificates / "public.crt").write_text(pair.certificate)
    (certificates / "private.key").write_text(pair.key)
    (tmp_path / "ca").write_text(authority.certificate)
    with running_minio(tmp_path, certificates=certificates) as server:
        endpoint = {"AWS_ENDPOINT_URL": server.endpoint.replace("127.0.0.1", "localhost")}
        trusting = server.environment | endpoint | {"AWS_CA_BUNDLE": str(tmp_path / "ca")}
        wrong = trusting | {"AWS_SECRET_ACCESS_KEY": SECRET_KEY + "!"}

        assert "has no backup" in backup("list", S3, **trusting)
        assert "AWS_CA_BUNDLE" in backup("list", S3, code=2, **server.environment | endpoint)
        assert "create it first" in backup("list", "s3://other", code=2, **trusting)
        denied = backup("list", S3, code=2, **wrong)
    assert "check the credentials" in denied and SECRET_KEY not in denied


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.crash
def test_b1_a_backup_survives_the_death_of_a_node_and_of_the_s3_server(
    tmp_path: Path, minio: Minio
) -> None:
    objects = tmp_path / "minio/data" / BUCKET / "chat/objects"
    with three_nodes(tmp_path) as nodes:
        fill(nodes[0], 16, 20, size=10_000)
        words = [*COMMAND, "backup", "create", S3, "--url", nodes[0].url]
        with subprocess.Popen(words, env=clean_environment(**minio.environment)) as command:
            try:
                wait_until(lambda: any(objects.glob("*/*")), "the first object", 120)
                minio.kill()
                nodes[2].stop(signal.SIGKILL)
                assert command.poll() is None
                minio.start()
                assert command.wait(120) == 0
            finally:
                command.kill()
        wait_until(lambda: GAUGE in metrics(nodes[1]), "another node to know the backup")

    assert result("verify", S3, **minio.environment)["messages"] == 320
    assert result("prune", S3, "--keep-last", "1", **minio.environment)["kept"] == 1


@pytest.mark.slow
@pytest.mark.full
def test_a_prune_says_if_the_bucket_keeps_old_versions(tmp_path: Path, minio: Minio) -> None:
    with running_node(tmp_path / "data", "--shards", "1") as node:
        fill(node, 1, 1)
        for name in "a", "b", "c":
            backup("create", S3, "--url", node.url, "--name", name, "--full", **minio.environment)

    assert "versioning" not in backup("prune", S3, "--name", "a", **minio.environment)
    minio.set_versioning("Enabled")
    assert result("prune", S3, "--name", "b", **minio.environment)["old_versions_stay"]
