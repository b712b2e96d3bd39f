"""The real process with kopf, on an emulated API server that refuses one of its namespaces."""

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from support.machine.ports import free_port
from support.machine.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.full]

GROUPS = {
    "apps/v1": ["statefulsets"],
    "contextstore.dev/v1alpha1": ["contextclusters", "contextkeys"],
}
ATTEMPTS = 12
"""More than the nine after which kopf gives up by default."""

WITHOUT_PAUSES = """
import asyncio, types
from kopf._cogs.clients import api
api.asyncio = types.SimpleNamespace(**{**vars(asyncio), "sleep": lambda _: asyncio.sleep(0.02)})
"""
"""Shortens the pauses between kopf's attempts, which add up to minutes."""

STUCK_WATCHES = """
import asyncio
from kopf._core.reactor import queueing
async def wait_for_depletion(**_):
    if not any('multitasker' in task.get_name() for task in asyncio.all_tasks()):
        await asyncio.Event().wait()
queueing._wait_for_depletion = wait_for_depletion
process.SHUTDOWN_S = 7
"""
"""Keeps the watches from ending once kopf has failed. In reality, that depends on a race."""


class ApiServer:
    """Has discovery, empty lists and watches. The namespace `gone` is refused with `status`."""

    def __init__(self, status: int) -> None:
        self._status = status
        self.refusals = 0
        self.events: asyncio.Queue[str] = asyncio.Queue()
        """The names of new clusters in `apps`, which only its watch reports."""
        self.paths: set[str] = set()
        self.stray_refusals = 0
        """How many of the next watches of clusters in `apps` are refused for their token."""

    async def respond(self, request: web.BaseRequest) -> web.StreamResponse:
        path = request.path
        self.paths.add(path)
        if "/namespaces/gone/" in path:
            self.refusals += path.endswith("/statefulsets")  # Only kopf lists these.
            status = {"kind": "Status", "code": self._status, "message": "refused"}
            return web.json_response(status, status=self._status)
        if request.headers.get("Authorization") != "Bearer token":
            return web.json_response({"kind": "Status", "code": 401}, status=401)
        if "watch" in request.query and path.endswith("/contextclusters") and self.stray_refusals:
            self.stray_refusals -= 1
            return web.json_response({"kind": "Status", "code": 401}, status=401)
        if "watch" in request.query:
            return await self._watch(request)
        if (found := self._document(path)) is not None:
            return web.json_response(found)
        return web.json_response({"kind": "Status", "code": 404, "message": "absent"}, status=404)

    def _document(self, path: str) -> object:
        group = path.removeprefix("/apis/")
        if path == "/api":
            return {"versions": ["v1"]}
        if path == "/apis":
            return {"groups": [_group(*name.split("/")) for name in GROUPS]}
        if path == "/api/v1":
            return {"resources": [_resource("namespaces")]}
        if group in GROUPS:
            return {"resources": [*map(_resource, GROUPS[group])]}
        if path.split("/")[-2] == "apps":
            return {"items": [], "metadata": {"resourceVersion": "1"}}
        return None

    async def _watch(self, request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        events = self.events if request.path.endswith("/contextclusters") else asyncio.Queue()
        while True:
            name = await events.get()
            meta = {"name": name, "namespace": "apps", "uid": name, "resourceVersion": "2"}
            event = {"type": "ADDED", "object": {"metadata": meta}}
            await response.write(json.dumps(event).encode() + b"\n")


def _group(name: str, version: str) -> object:
    one = {"groupVersion": f"{name}/{version}", "version": version}
    return {"name": name, "versions": [one], "preferredVersion": one}


def _resource(plural: str) -> object:
    names = {"name": plural, "singularName": plural[:-1], "kind": plural[:-1].capitalize()}
    return {**names, "namespaced": plural != "namespaces", "verbs": ["list", "watch"]}


def kubeconfig(url: str) -> str:
    return json.dumps(
        {
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": url}}],
            "users": [{"name": "test", "user": {"token": "token"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
    )


@asynccontextmanager
async def running_operator(
    server: ApiServer, folder: Path, patches: str, port: int = 0
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run the Python code `patches` and then the operator. Its log is in the file `log`."""
    async with AsyncExitStack() as stack:
        handler = web.Server(server.respond, handler_cancellation=True)
        runner = web.ServerRunner(handler, shutdown_timeout=0.1)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        (folder / "config").write_text(kubeconfig(f"http://127.0.0.1:{runner.addresses[0][1]}"))
        code = f"from context_operator import process\n{patches}\nprocess.operator()"
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", code, "--namespace=gone", "--namespace=apps"),
            *("--image=image:1", "--host=127.0.0.1", f"--port={port}"),
            env={**os.environ, "KUBECONFIG": str(folder / "config")},
            stderr=stack.enter_context((folder / "log").open("w")),
        )
        stack.push_async_callback(process.wait)
        stack.callback(lambda: process.returncode is None and process.kill())
        async with asyncio.timeout(90):
            yield process


def test_the_other_namespaces_go_on_while_one_is_refused(tmp_path: Path) -> None:
    server, port = ApiServer(403), free_port()
    listed = 'contextstore_operator_namespace_listed{cluster_namespace="%s"} %s'

    async def check() -> None:
        async with (
            running_operator(server, tmp_path, WITHOUT_PAUSES, port) as process,
            aiohttp.ClientSession() as session,
        ):
            await until(lambda: server.refusals >= ATTEMPTS, "further attempts of kopf", 60)
            server.events.put_nowait("new")
            read = "/apis/contextstore.dev/v1alpha1/namespaces/apps/contextclusters/new"
            await until(lambda: read in server.paths, "a reconcile of the new cluster")
            metrics = ""
            while listed % ("apps", "1.0") not in metrics:
                async with session.get(f"http://127.0.0.1:{port}/metrics") as response:
                    metrics = await response.text()
            assert listed % ("gone", "0.0") in metrics
            process.terminate()
            assert await process.wait() == 0

    asyncio.run(check())
    assert "clusters of gone cannot be listed" in (tmp_path / "log").read_text()


def test_the_watches_go_on_after_a_good_token_was_refused(tmp_path: Path) -> None:
    server = ApiServer(403)
    server.stray_refusals = 2

    async def check() -> None:
        async with running_operator(server, tmp_path, "") as process:
            server.events.put_nowait("new")
            read = "/apis/contextstore.dev/v1alpha1/namespaces/apps/contextclusters/new"
            await until(lambda: read in server.paths, "a reconcile of the new cluster", 60)
            assert (server.stray_refusals, process.returncode) == (0, None)

    asyncio.run(check())
    assert "login_repeated" in (tmp_path / "log").read_text()


def test_the_operator_exits_if_kopf_has_failed_and_does_not_end(tmp_path: Path) -> None:
    async def check() -> None:
        async with running_operator(ApiServer(400), tmp_path, STUCK_WATCHES) as process:
            assert await process.wait() == 1

    asyncio.run(check())
    assert "watches_stuck" in (tmp_path / "log").read_text()
