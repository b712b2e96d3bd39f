"""Follows the quick start from an empty folder to the first answer of a model, with Python alone
and with Node.js alone.

It runs the commands and the programs of the documentation. Packages of this repository come from
`make dist`, all others from their registries. A fake model answers at once.
"""

import json
import re
import shutil
import subprocess
import tempfile
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import clean_environment, running_node

ROOT = Path(__file__).resolve().parents[3]
QUICK_START = "docs/using/quickstart.md"
STEP_PAGE = "docs/using/windows.md"
ANSWER = "It is on its way."
SAY = {
    "python": "print(answer.choices[0].message.content)",
    "node": "console.log(answer.choices[0].message.content);",
}


class FakeModel(BaseHTTPRequestHandler):
    """Serves requests of OpenAI's client."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        message = {"role": "assistant", "content": ANSWER}
        choices = [{"index": 0, "finish_reason": "stop", "message": message}]
        facts = {"id": "1", "object": "chat.completion", "created": 0, "model": "gpt-5.2"}
        body = json.dumps({**facts, "choices": choices}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def fake_model() -> Iterator[str]:
    """The model's URL."""
    with ThreadingHTTPServer(("127.0.0.1", 0), FakeModel) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/v1"
        finally:
            server.shutdown()


def run(command: str, folder: Path, environment: Mapping[str, str]) -> str:
    """Run a shell command, which must succeed. Returns its output."""
    done = subprocess.run(
        ["bash", "-c", command], cwd=folder, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout


def told(command: str, page: str) -> str:
    """The command, as a page of the documentation has it."""
    assert command in (ROOT / page).read_text("utf-8"), f"{page} does not say `{command}`"
    return command


def example(language: str, page: str) -> str:
    """The first example of a page."""
    found = re.search(rf"```{language}\n(.*?)```", (ROOT / page).read_text("utf-8"), re.DOTALL)
    assert found, f"{page} has no example"
    return found[1]


def with_python(folder: Path, environment: dict[str, str]) -> None:
    code = example("python", STEP_PAGE)
    (folder / "chat.py").write_text(f"{code}{SAY['python']}\n")
    url = f"http://127.0.0.1:{free_port()}"
    environment["CONTEXTSTORE_URL"] = url
    environment["CONTEXTSTORE_PORT"] = url.rpartition(":")[2]
    environment["PATH"] = f"{folder / '.venv/bin'}:{environment['PATH']}"
    run("python3 -m venv .venv", folder, environment)
    run(told("pip install contextstore_server-*.whl", QUICK_START), folder, environment)
    command = told("contextstore dev", QUICK_START)
    with (folder / "node.log").open("w") as log:
        node = subprocess.Popen(
            ["bash", "-c", f"exec {command}"], cwd=folder, env=environment, stdout=log, stderr=log
        )
    try:
        wait_until(lambda: responds(f"{url}/health/ready"), "the node", 60)
        run(told("pip install contextstore_client-*.whl openai", QUICK_START), folder, environment)
        assert ANSWER in run("python chat.py", folder, environment)
    finally:
        node.terminate()
        node.wait()


def responds(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=5):
            return True
    except urllib.error.HTTPError as error:
        error.close()
        return False
    except OSError:
        return False


def with_node(folder: Path, environment: dict[str, str]) -> None:
    code = example("ts", STEP_PAGE).replace('{ baseUrl: "http://127.0.0.1:4000" }', "")
    (folder / "chat.mjs").write_text(f"{code}{SAY['node']}\n")
    with running_node(folder / "data") as node:
        environment["CONTEXTSTORE_URL"] = node.url
        run(
            told("npm install ./contextstore-client-*.tgz openai", QUICK_START), folder, environment
        )
        assert ANSWER in run("node chat.mjs", folder, environment)


def follow_quick_start(dist: Path) -> None:
    """Follow it in both ways, with the files of a release in `dist`. Raises `AssertionError`."""
    for follow in (with_python, with_node):
        with tempfile.TemporaryDirectory(prefix="quick-start-") as folder, fake_model() as model:
            shutil.copytree(dist, folder, dirs_exist_ok=True)
            follow(Path(folder), clean_environment(OPENAI_BASE_URL=model, OPENAI_API_KEY="none"))
