"""H8: after the erasure of a message, no route, file, object or row has its marker."""

import asyncio
import base64
import hashlib
import itertools
import logging
import os
import re
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from context_node.base.config.settings import MaintenanceLimits
from context_node.http.app import all_routes
from context_node.jobs.backup.destination import open_destination
from context_node.service.transfer import backups
from context_windows import formats
from support.api.http_api import Api
from support.archive.archive_calls import rows_with
from support.archive.archived_nodes import ARCHIVE, archived_node, archiving
from support.archive.postgres import PostgresServer
from support.backups.backed_up_nodes import back_up, backup_texts
from support.backups.restored_nodes import folder, restore
from support.disks.stored_text import files_with
from support.machine.effort import EFFORT
from support.media import png
from support.nodes.clusters import TestCluster, until
from support.nodes.in_process import http_api, life, run
from support.nodes.processes import run_command

pytestmark = pytest.mark.slow

MARKER = "zebra-4242-marker"
FILE = base64.b64decode(png(8, 8)) + MARKER.encode() + os.urandom(20_000)
PROMISED_S = 600.0
SEQ = 4
"""The message with the marker."""

MAINTENANCE = MaintenanceLimits() if EFFORT == 1 else MaintenanceLimits(vacuum_delay_s=0.2)
"""At full effort the nodes wait as long as in production."""


async def ask(api: Api, method: str, path: str, body: Any = None, **headers: str) -> Any:
    """The JSON of a request that is repeated while the cluster has no leader."""

    async def is_served() -> Any:
        response = await api.call(method, f"/v1/contexts/{path}", body, headers)
        assert response.status < 300 or response.status == 503, response.body
        return response.status < 300 and [response.json if response.body else None]

    return (await until(is_served))[0]


async def say(api: Api, name: str, *contents: Any, **more: Any) -> None:
    """Append questions and answers in turn."""
    roles = itertools.cycle(("user", "assistant"))
    messages = [{"role": next(roles), "content": content} for content in contents]
    await ask(api, "POST", f"{name}/messages", {"messages": messages, **more})


async def summarize(api: Api, name: str, last: int) -> None:
    replacement = [{"role": "user", "content": f"Up to {last} they spoke of {MARKER}."}]
    await ask(api, "POST", f"{name}/compact", {"covers": [2, last], "replacement": replacement})


async def fork(api: Api, name: str, **body: Any) -> str:
    return str((await ask(api, "POST", f"{name}/fork", body))["id"])


def secret_message() -> dict[str, Any]:
    url = f"data:image/png;base64,{base64.b64encode(FILE).decode()}"
    content = [{"type": "text", "text": MARKER}, {"type": "image_url", "image_url": {"url": url}}]
    return {"role": "user", "id": "secret", "content": content, "metadata": {"about": MARKER}}


async def plant(api: Api) -> list[str]:
    """Spread the marker from one message. Returns the contexts that have it, a fork last."""
    await ask(api, "PUT", "chat", {"token_budget": 20_000})
    await ask(api, "POST", "chat/messages", {"message": {"role": "system", "content": "Be kind."}})
    # The first question has no text, so the marker becomes the preview.
    await say(api, "chat", [{"type": "image_url", "image_url": {"url": "https://a.test/"}}], "Oh")
    await ask(
        api, "POST", "chat/messages", {"message": secret_message()}, **{"Idempotency-Key": "k"}
    )
    await ask(api, "PATCH", f"chat/messages/{SEQ}/metadata", {"metadata": {"comment": MARKER}})
    await ask(api, "PATCH", "chat/metadata", {"metadata": {"suggested_title": MARKER}})
    await say(api, "chat", "five", "six", "seven", "eight", "nine", "ten")
    await summarize(api, "chat", 6)
    await summarize(api, "chat", 8)
    middle = await fork(api, "chat")
    compaction = [{"type": "compaction", "content": MARKER}, {"type": "text", "text": "Done"}]
    await say(api, middle, "eleven", compaction, "thirteen")
    names = ["chat", await fork(api, "chat", seq=5), await fork(api, middle)]
    await ask(api, "DELETE", f"{middle}?purge=true")
    await ask(api, "PUT", f"{names[1]}/messages/{SEQ}/pin")
    await say(api, "chat", "another five", "another six", "another seven", parent=SEQ)
    await summarize(api, "chat", 12)
    return names


def urls(versions: dict[str, int]) -> Iterator[str]:
    """Each GET route for each context, with all formats, branches and versions that it takes."""
    values = {"message_id": "secret", "sha256": hashlib.sha256(FILE).hexdigest(), "name": "none"}
    for route in all_routes():
        if route.method != "GET" or route.name == "getOpenapi":
            continue
        fields = getattr(route.query, "__struct_fields__", ())
        for name, version in versions.items():
            choices = {
                "format": formats.FORMATS,
                "branch": ("active", "all"),
                "prefix": (name,),
                "status": ("any",),
                "q": (MARKER,),
            }
            given = [[f"{key}={one}" for one in choices[key]] for key in choices if key in fields]
            queries = ["&".join(each) for each in itertools.product(*given)]
            if "at_version" in fields:
                queries += [f"at_version={at}&explain=true" for at in range(version + 1)]
            path = route.path.format(id=name, **values)
            yield from (f"{path}?{query}" for query in queries)


async def routes_with_marker(api: Api, names: list[str]) -> set[str]:
    """The last segments of the paths whose responses have the marker, or the file."""
    versions = {name: (await ask(api, "GET", name))["version"] for name in names}
    found = set()
    for url in dict.fromkeys(urls(versions)):
        path = url.partition("?")[0]
        if path.endswith("/stream"):
            headers = {"Accept": "text/event-stream"}
            async with api.session.get(f"{api.server.url}{url}&cursor=0", headers=headers) as live:
                body = b""
                while b"event: context" not in body:
                    body += await live.content.readany()
        elif path.endswith("/ui/events"):  # It never ends, and begins with the newest messages.
            async with api.session.get(f"{api.server.url}{url}") as live:
                body = b""
                while b'"messages"' not in body or not body.endswith(b"\n\n"):
                    body += await live.content.readany()
        else:
            response = await api.get(url)
            body = response.body
            if path.startswith("/v1/contexts") and "/files/" not in path:
                assert response.status == 200 or response.error == "archive_unavailable", url
        if MARKER.encode() in body or base64.b64encode(FILE)[200:240] in body:
            found.add(re.sub("[0-9a-f]{64}$", "file", path).rpartition("/")[2])
    return found


async def command(dsn: str, api: Api, *words: str) -> None:
    arguments = *words, "--url", api.server.url
    done = await asyncio.to_thread(run_command, *arguments, CONTEXTSTORE_ARCHIVE_POSTGRES=dsn)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "PAUSE_FACTOR", 0.0)


@pytest.mark.full
def test_h8_the_marker_of_an_erased_message_is_nowhere(
    own: PostgresServer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Three nodes with an archive, trimming and a bucket. Postgres is down during the erasure, and
    then the leader is killed."""
    caplog.set_level(logging.DEBUG, "contextstore")
    disks, marker = tmp_path / "disks", MARKER.encode()
    bucket = open_destination(str(disks / "bucket"), {}, create=True)

    async def check(stack: AsyncExitStack) -> None:
        cluster = TestCluster(
            disks, shards=1, archive=ARCHIVE, bucket=bucket, maintenance=MAINTENANCE
        )
        stack.push_async_callback(cluster.stop)
        await cluster.start(3)
        leader = await cluster.leader(0)
        served = next(node for node in cluster.nodes if node is not leader)
        of_leader = await stack.enter_async_context(AsyncExitStack())
        for node in cluster.nodes:
            owner = of_leader if node is leader else stack
            await owner.enter_async_context(archiving(node, own.dsn, tail_keep=0))
        api = await stack.enter_async_context(http_api(served.service))
        names = await plant(api)

        async def is_everywhere() -> bool:
            places = {path.partition("/")[0] for path in files_with(disks, marker)}
            rows = {"contexts", "messages", "patched_metadata", "file_chunks"}
            archived = [await ask(api, "GET", name) for name in names]
            return (
                places == {"n0", "n1", "n2", "bucket"}
                and all(each["archived_seq"] == each["last_seq"] for each in archived)
                and set(await rows_with(own.dsn, MARKER)) == rows
            )

        await until(is_everywhere)
        routes = {"contexts", "messages", "secret", "tail", "export", "file", "context", "stream"}
        assert await routes_with_marker(api, names) >= {*routes, "search"}
        destination = folder(tmp_path / "backups")
        assert marker in await backup_texts(destination, await back_up(served.service, destination))

        own.stop()
        for name in names:
            await ask(api, "DELETE", f"{name}/messages/{SEQ}")
        await of_leader.aclose()
        await leader.kill()
        own.start()
        await leader.start()
        await stack.enter_async_context(archiving(leader, own.dsn, tail_keep=0))
        await ask(api, "POST", "chat/messages", {"message": secret_message()})  # a late retry

        assert await routes_with_marker(api, names) == set()

        async def is_nowhere() -> bool:
            return not files_with(disks, marker) and not await rows_with(own.dsn, MARKER)

        await until(is_nowhere, PROMISED_S if EFFORT == 1 else 60.0)
        assert await routes_with_marker(api, names[:1]) == set()
        manifest = await back_up(served.service, destination)
        assert marker not in await backup_texts(destination, manifest)
        await command(own.dsn, api, "archive", "verify")

    async def with_stack() -> None:
        async with AsyncExitStack() as stack:
            await check(stack)

    run(with_stack(), PROMISED_S + 120)
    assert MARKER not in caplog.text


def test_h8_restored_forks_are_listed_and_lose_the_message_one_by_one(
    dsn: str, tmp_path: Path
) -> None:
    async def exports(api: Api, names: list[str]) -> list[bytes]:
        paths = [f"{name}/{what}" for name in names for what in ("export", "context")]
        return [(await api.get(f"/v1/contexts/{path}")).body for path in paths]

    async def check() -> None:
        destination = folder(tmp_path / "backups")
        async with (
            archived_node(tmp_path / "old", dsn, tail_keep=0) as old,
            http_api(old.service) as old_api,
        ):
            names = await plant(old_api)
            # Its message with the same seq is another one.
            other = await fork(old_api, "chat", seq=SEQ - 1)
            await say(old_api, other, "stays")
            await old.archived()
            manifest = await back_up(old.service, destination)
            for number, erased_before in enumerate((False, False, True, True)):
                if number == 2:
                    for name in names:
                        await command(dsn, old_api, "erase-message", name, str(SEQ), "--yes")
                    await old.archived()
                    manifest = await back_up(old.service, destination)
                new = await life(tmp_path / str(number), shards=7).start()
                async with http_api(new.service) as api:
                    if number % 2:
                        await restore(new.service, destination, manifest)
                    else:
                        await command(dsn, api, "archive", "restore")
                    if erased_before:
                        assert await exports(api, names) == await exports(old_api, names)
                    else:
                        assert all(MARKER.encode() in each for each in await exports(api, names))
                        paths = [f"{name}/messages/{SEQ}" for name in names]
                        erased = [await ask(api, "DELETE", path) for path in paths]
                        # The last is listed too, although the fork between them was purged.
                        assert [each["forks"] for each in erased] == [names[1:], [], []]
                    await new.vacuum()
                    assert not any(MARKER.encode() in each for each in await exports(api, names))
                    assert files_with(tmp_path / str(number), MARKER.encode()) == []
                    assert b"stays" in (await exports(api, [other]))[0]
                await new.stop()

    run(check())


def test_a_summary_gives_way_to_messages_that_only_the_archive_has(
    dsn: str, tmp_path: Path
) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=0) as node, http_api(node.service) as api:
            await ask(api, "PUT", "chat", {})
            await say(api, "chat", "one", "two", MARKER, "four", "five")
            await summarize(api, "chat", 4)
            await node.archived()

            await ask(api, "DELETE", "chat/messages/3")

            await node.life.flush_all()
            node.life.forget_all()
            window = await ask(api, "GET", "chat/context")
            assert [each["seq"] for each in window["messages"]] == [1, 2, 4, 5]

    run(check())


def test_messages_that_are_trimmed_during_an_erasure_return_too(
    dsn: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=0) as node, http_api(node.service) as api:
            await ask(api, "PUT", "chat", {})
            await say(api, "chat", "one", MARKER)
            read = node.service.erasures._archived_copies

            async def overtaken(*arguments: Any) -> Any:
                monkeypatch.setattr(node.service.erasures, "_archived_copies", read)
                found = await read(*arguments)
                await say(api, "chat", "three", "four", "five")
                await summarize(api, "chat", 4)
                await node.archived()
                return found

            monkeypatch.setattr(node.service.erasures, "_archived_copies", overtaken)
            await ask(api, "DELETE", "chat/messages/2")

            window = await ask(api, "GET", "chat/context")
            assert [each["seq"] for each in window["messages"]] == [1, 3, 4, 5]

    run(check())
