"""Runs web apps that use the Python client in their real servers, and acts as their pages."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx

from support.machine.environments import ROOT, WEB_APPS
from support.machine.missing import skip_outside_ci
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode, running_process
from support.pages.tabs import after_event

EXAMPLE = ROOT / "examples/chat-python"

SERVERS = {
    "uvicorn": "--port {port} --timeout-graceful-shutdown 1 --timeout-keep-alive 600"
    " --timeout-worker-healthcheck 60 --no-access-log",
    "gunicorn": "--bind 127.0.0.1:{port} --threads 16 --no-control-socket",
}


def install_servers() -> None:
    try:
        WEB_APPS.install()
    except subprocess.CalledProcessError as error:
        skip_outside_ci(f"the web frameworks could not be installed: {error}")


@contextmanager
def serving(
    server: str, app: str, port: int, *folders: Path, workers: int = 2, **environment: str
) -> Iterator[RunningNode]:
    """Run an app such as `chat:app` from these folders, until the block ends."""
    install_servers()
    options = [*SERVERS[server].format(port=port).split(), "--workers", str(workers)]
    command = [str(WEB_APPS.folder / "bin/python"), "-m", server, *options, app]
    path = ":".join(str(each) for each in (*folders, ROOT / "clients/python"))
    with running_process(command, ready=False, cwd=None, PYTHONPATH=path, **environment) as running:

        def responds() -> bool:
            assert running.process.poll() is None, "".join(running.errors)
            with suppress(httpx.TransportError):
                return bool(httpx.get(f"http://127.0.0.1:{port}/ready", verify=False))
            return False

        wait_until(responds, f"{server} to start", 120, every_s=0.1)
        yield running


def browser(port: int, user: str = "ada") -> httpx.Client:
    url = f"http://127.0.0.1:{port}"
    return httpx.Client(base_url=url, cookies={"user": user}, timeout=60, verify=False)


class Tab:
    """Reads a chat's live route, as a page does."""

    def __init__(self, response: httpx.Response, earlier: Tab | None) -> None:
        self.messages: list[dict[str, Any]] = earlier.messages if earlier else []
        self.last_event_id = ""
        self._lines = response.raise_for_status().iter_lines()

    def read_text(self, text: str) -> None:
        """Read until the newest message has this text."""
        while not self.messages or _text_of(self.messages[-1]) != text:
            self._read_event()

    def read_ending(self, count: int) -> tuple[str, str]:
        """Read until the page has so many messages, and the last has ended. Returns its text and
        its ending."""
        while len(self.messages) < count or self.messages[-1]["metadata"].get("unfinished"):
            self._read_event()
        answer = self.messages[-1]
        return _text_of(answer), answer["metadata"].get("ending", "completed")

    def _read_event(self) -> None:
        fields = dict(line.partition(": ")[::2] for line in iter(self._lines.__next__, ""))
        assert fields, "the stream has ended"
        self.last_event_id = fields.get("id", self.last_event_id)
        data = json.loads(fields.get("data", "{}"))
        self.messages = after_event(self.messages, fields.get("event", ""), data)


def _text_of(message: dict[str, Any]) -> str:
    return "".join(part["text"] for part in message["parts"] if part["type"] == "text")


@contextmanager
def open_tab(http: httpx.Client, path: str, earlier: Tab | None = None) -> Iterator[Tab]:
    """Open a new tab, or let an `earlier` one connect again."""
    headers = {"Last-Event-ID": earlier.last_event_id} if earlier else {}
    with http.stream("GET", path, headers=headers) as response:
        yield Tab(response, earlier)


@contextmanager
def both_workers(port: int) -> Iterator[list[httpx.Client]]:
    """Yield a connection to each worker of tests/examples/web/probed.py."""
    found: dict[int, httpx.Client] = {}

    def connect() -> bool:
        http = browser(port)
        if found.setdefault(http.get("/process").json()["pid"], http) is not http:
            http.close()
        return len(found) == 2

    try:
        wait_until(connect, "both workers", 120, every_s=0.01)
        yield list(found.values())
    finally:
        for http in found.values():
            http.close()
