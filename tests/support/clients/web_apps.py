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
    """Reads a chat's server-sent events, as a page does."""

    def __init__(self, response: httpx.Response) -> None:
        self.messages: dict[int, dict[str, Any]] = {}
        self.texts: dict[int, str] = {}
        """The text of each answer, from its `text` events alone."""
        self.last_event_id = ""
        self._lines = response.raise_for_status().iter_lines()

    def read_text(self, text: str) -> None:
        """Read until an answer's pieces add up to this text."""
        while text not in self.texts.values():
            self._read_event()

    def read_ending(self, seq: int) -> tuple[str, str]:
        """Read until this answer has ended, and return its text and its ending."""
        while not self.messages.get(seq, {}).get("ending"):
            self._read_event()
        return self.messages[seq]["text"], self.messages[seq]["ending"]

    def _read_event(self) -> None:
        fields = dict(line.partition(": ")[::2] for line in iter(self._lines.__next__, ""))
        assert fields, "the stream has ended"
        self.last_event_id = fields.get("id", self.last_event_id)
        data = json.loads(fields.get("data", "{}"))
        if fields.get("event") == "message":
            self.messages[data["message"]["seq"]] = data["message"]
        elif fields.get("event") == "text":
            before = self.texts.get(data["seq"], "")[: data["offset"]]
            self.texts[data["seq"]] = before + data["text"]


@contextmanager
def open_tab(http: httpx.Client, path: str, last_event_id: str = "") -> Iterator[Tab]:
    headers = {"Last-Event-ID": last_event_id} if last_event_id else {}
    with http.stream("GET", path, headers=headers) as response:
        yield Tab(response)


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
