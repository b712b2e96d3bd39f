"""A wrong password of each outside service gives its condition and its alert, and the right one
heals it without a restart. With a real node, Postgres, MinIO and Prometheus."""

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

import asyncpg  # type: ignore[import-untyped]
import msgspec
import pytest
from aiohttp import web

from context_node.control.health.cluster_view import ClusterView
from context_operator.planning import service_health
from context_operator.planning.observed import Observed
from context_operator.resources.spec import parse_cluster
from support.api.cluster_calls import call
from support.archive.postgres import USER, postgres_server
from support.compactors.endpoints import Asked, chat, endpoint
from support.machine.embedding_models import TopicModel
from support.machine.minio import ACCESS_KEY, BUCKET, SECRET_KEY, running_minio
from support.machine.waiting import wait_until
from support.media import png
from support.monitoring.grafana import Dashboard
from support.monitoring.prometheus import prometheus
from support.nodes.processes import run_command, running_node

KEY, WRONG = "the-key-of-the-models", "not-the-password"
SERVICES = ("Archive", "Files", "Embeddings", "Summaries")
TILES = ("Archive", "Bucket of files", "Embeddings", "Summaries")
SPEC = {
    "archive": {"postgres": {"secretRef": {"name": "pg"}}},
    "files": {"objectStorage": {"url": "s3://files"}},
    "embeddings": {"endpoint": "http://model", "model": "m"},
}
CLUSTER = parse_cluster({"metadata": {"name": "demo", "namespace": "apps"}, "spec": SPEC})
PICTURE = png(640, 480, padding=2_000_000)


async def models(asked: Asked) -> web.StreamResponse:
    if asked.headers.get("authorization") != f"Bearer {KEY}":
        return web.json_response({"error": {"code": "invalid_api_key"}}, status=401)
    if asked.path.endswith("/embeddings"):
        return await TopicModel().respond(asked)
    return web.json_response(chat("They talked."))


def reasons(url: str) -> dict[str, tuple[bool | None, str]]:
    """Status and reason of the operator's conditions for this node."""
    view = msgspec.convert(call(f"{url}/v1/cluster")[1], ClusterView)
    found = service_health.conditions(CLUSTER, Observed("", True, 1, (), view, {view.node: 0}))
    assert not any(secret in str(found) for secret in (KEY, WRONG, SECRET_KEY))
    return {kind.removesuffix("Healthy"): (status, reason) for kind, status, reason, _ in found}


def wait(condition: Callable[[], object], what: str) -> None:
    wait_until(condition, what, deadline_s=60, every_s=0.2)


async def change_password(dsn: str, password: str) -> None:
    connection = await asyncpg.connect(dsn)
    await connection.execute(f"ALTER ROLE {USER} PASSWORD '{password}'")
    await connection.close()


@pytest.mark.slow
@pytest.mark.full
async def test_wrong_passwords_are_reported_and_right_ones_need_no_restart(tmp_path: Path) -> None:
    async with endpoint(models) as model:
        await asyncio.to_thread(break_and_heal, tmp_path, model.url)


def break_and_heal(folder: Path, model_url: str) -> None:
    uri, key, bucket = folder / "uri", folder / "keys/model", folder / "bucket"
    key.parent.mkdir()
    bucket.mkdir()
    key.write_text(KEY)
    (bucket / "AWS_ACCESS_KEY_ID").write_text(ACCESS_KEY)
    (bucket / "AWS_SECRET_ACCESS_KEY").write_text(f"{SECRET_KEY}\n")
    (bucket / "AWS_SOMETHING_ELSE").write_text("ignored")
    settings = (
        *("--shards", "1", "--archive-postgres-file", str(uri), "--archive-flush-s", "0.2"),
        *("--files-url", f"s3://{BUCKET}/files", "--files-credentials-dir", str(bucket)),
        *("--embeddings-url", model_url, "--embeddings-model", "m"),
        *("--embeddings-key-file", str(key), "--compactor-keys-dir", str(key.parent)),
    )
    with postgres_server() as postgres, running_minio(folder / "minio") as minio:
        uri.write_text(postgres.dsn)
        with (
            running_node(folder / "data", *settings, AWS_ENDPOINT_URL=minio.endpoint) as node,
            prometheus(folder / "prometheus", [urlsplit(node.url).port or 0]) as server,
        ):
            url, board = node.url, Dashboard.of_job(server, "contextstore")
            window = f"{url}/v1/contexts/photo/context?format=openai"

            def expect(is_healthy: bool) -> None:
                wait(lambda: {one for one, _ in reasons(url).values()} == {is_healthy}, "all four")
                alerts = (
                    set() if is_healthy else {f"ContextStore{one}NotHealthy" for one in SERVICES}
                )
                wait(lambda: server.firing() - {"ContextStoreDiskLow"} == alerts, f"{alerts}")
                name = "Healthy" if is_healthy else "Failing"
                wait(lambda: {board.tiles()[one].name for one in TILES} == {name}, "the tiles")

            image = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{PICTURE}"}}
            append(url, "photo", "user", [image])
            wait(lambda: list((folder / "minio/data" / BUCKET).glob("files/*/0/*")), "the move")
            wait(lambda: all(one for one, _ in reasons(url).values()), "all to be healthy")

            # Postgres changes its password under an open connection; the other files are wrong.
            key.write_text(WRONG)
            (bucket / "AWS_SECRET_ACCESS_KEY").write_text(WRONG)
            need_summaries(url, model_url)
            asyncio.run(change_password(postgres.dsn, "second"))
            expect(is_healthy=False)
            assert reasons(url) == dict.fromkeys(SERVICES, (False, "LoginRefused"))
            assert call(window)[0] == 503
            status = run_command("cluster", "status", "--url", url).stdout.decode()
            assert status.count("NOT HEALTHY") == status.count("/runbook#") == 4

            key.write_text(KEY)
            (bucket / "AWS_SECRET_ACCESS_KEY").write_text(SECRET_KEY)
            uri.write_text(f"postgresql://{USER}:second@{postgres.dsn.partition('@')[2]}")
            expect(is_healthy=True)
            assert PICTURE in json.dumps(call(window)[1])
            chats = [f"{url}/v1/contexts/chat-{number}/context" for number in range(5)]
            wait(lambda: any("They talked." in str(call(one)[1]) for one in chats), "a summary")


def append(url: str, context_id: str, role: str, content: object) -> None:
    body = {"message": {"role": role, "content": content}}
    assert call(f"{url}/v1/contexts/{context_id}/messages?create=true", "POST", body)[0] == 201


def need_summaries(url: str, model_url: str) -> None:
    config = {"endpoint": model_url, "model": "m", "key": "model"}
    policy = {"strategy": "summarize", "config": config}
    assert call(f"{url}/v1/policies/p", "PUT", policy)[0] == 200
    for name in (f"chat-{number}" for number in range(5)):
        call(f"{url}/v1/contexts/{name}", "PUT", {"token_budget": 1000, "policy": {"ref": "p"}})
        for role in (
            "user",
            "assistant",
        ) * 6:  # The opening and the newest turn are never summarized.
            append(url, name, role, " word" * 60)
