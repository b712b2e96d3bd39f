"""The commands of the page One machine, its Compose file and its units, as plain processes.

Each runs with its own paths and ports in place of those of a container or a server.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from string import Template
from typing import Any

import pytest

from context_node import __version__
from support.api.cluster_calls import call
from support.archive.archive_calls import query, wait_for_tables
from support.archive.postgres import postgres_server
from support.gateway.gateways import announced_url
from support.gateway.model_server import KEY, running_model
from support.machine.missing import skip_outside_ci
from support.machine.ports import free_port
from support.machine.project_tools import tool
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode, clean_environment, running_process

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
FILES = ROOT / "examples/one-machine"
PAGE = (ROOT / "docs/operating/one-machine.md").read_text("utf-8")
DOCKER, COMPOSE, RESTORE, SYSTEMD = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)
BIN = Path(sys.executable).parent


class Machine:
    """Runs commands with their paths below a folder, on a free port, and with the test's model."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self._stack = folder, stack
        port, model = free_port(), stack.enter_context(running_model())
        self.url = f"http://127.0.0.1:{port}"
        self.replaced = {
            r"/opt/contextstore/bin": str(BIN),
            r"/(?:var/lib|var/backups|etc|tmp)(?=/)": str(folder) + r"\g<0>",
            r"0\.0\.0\.0": "127.0.0.1",
            r"http://[\w.]+:4000": self.url,
            r"http://[\w.]+:8080": model.url,
        }
        self._variables = {
            "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}",
            "CONTEXTSTORE_URL": self.url,
        }
        self._own = {
            "serve": {"CONTEXTSTORE_PORT": str(port), "CONTEXTSTORE_DRAIN_S": "0"},
            "gateway": {"CONTEXTSTORE_GATEWAY_PORT": "0", "UPSTREAM_API_KEY": KEY},
        }
        for name in ("etc/systemd/system", "tmp"):
            (folder / name).mkdir(parents=True)

    def local(self, text: str) -> str:
        """In one pass, because the folder may itself be below one of the paths."""
        patterns = "|".join(f"({pattern})" for pattern in self.replaced)
        values = list(self.replaced.values())
        return re.sub(patterns, lambda found: found.expand(values[found.lastindex - 1]), text)  # type: ignore[operator]

    def start(self, words: list[str], variables: dict[str, str]) -> RunningNode:
        given = {name: self.local(value) for name, value in variables.items()}
        environment = {**self._variables, **given, **self._own.get(words[1], {})}
        process = running_process(
            [*map(self.local, words)], ready=words[1] == "serve", cwd=None, **environment
        )
        return self._stack.enter_context(process)

    def shell(self, script: str, *skipped: str) -> str:
        """The `skipped` programs only print their arguments, one in each line."""
        stubs = "".join(f'{name}() {{ printf "%s\\n" "$@"; }}\n' for name in skipped)
        command = ["bash", "-euc", stubs + script]
        return subprocess.check_output(command, cwd=self.folder, env=clean_environment(), text=True)

    def chat(self, gateway: RunningNode, key: str) -> str:
        """Ask the model through the gateway. Returns the path of the chat's messages."""
        url, body = f"{announced_url(gateway)}/responses", {"model": "chat", "input": "Hello"}
        assert [call(url, "POST", body, key=each)[0] for each in ("", key)] == [401, 200]
        (context,) = call(f"{self.url}/v1/contexts", key=key)[1]["contexts"]
        return f"{self.url}/v1/contexts/{context['id']}/messages"


@pytest.fixture
def machine(tmp_path: Path) -> Iterator[Machine]:
    with ExitStack() as stack:
        shutil.copytree(FILES, tmp_path / "examples/one-machine")
        yield Machine(tmp_path, stack)


def test_the_command_of_docker_run_starts_a_node_with_a_key(machine: Machine) -> None:
    words = machine.shell(DOCKER, "make", "docker").splitlines()
    name, _, key = words[words.index("-e") + 1].partition("=")
    arguments = words[words.index(f"contextstore:{__version__}") + 1 :]
    assert f"--data-dir={words[words.index('-v') + 1].partition(':')[2]}" in arguments

    machine.start(["contextstore", *arguments], {name: key})

    assert [call(f"{machine.url}/v1/contexts", key=each)[0] for each in ("", key)] == [401, 200]


@pytest.mark.parametrize("has_archive", [False, True])
def test_the_services_of_the_compose_file_serve_back_up_and_restore(
    machine: Machine, has_archive: bool, request: pytest.FixtureRequest
) -> None:
    def start(name: str, *command: str) -> RunningNode:
        service: dict[str, Any] = services[name]
        assert service["image"] == f"contextstore:{__version__}"
        words = [*(service["entrypoint"] or ["contextstore"]), *(command or service["command"])]
        variables = {
            name: value for name, value in service["environment"].items() if value is not None
        }
        return machine.start([word.replace("$$", "$") for word in words], variables)

    def is_healthy(name: str) -> bool:
        words = map(machine.local, services[name]["healthcheck"]["test"][1:])
        return subprocess.run([*words], check=False).returncode == 0

    tool("programs").provide("compose")
    machine.shell(COMPOSE, "make", "docker")
    settings = machine.folder / "examples/one-machine/.env"
    if has_archive:
        stack = ExitStack()
        request.addfinalizer(stack.close)
        dsn = stack.enter_context(postgres_server()).dsn
        machine.replaced["postgresql://postgres:secret@postgres:5432/postgres"] = dsn
        with settings.open("a") as file:
            file.write("COMPOSE_PROFILES=archive\nPOSTGRES_PASSWORD=secret\n")
    read = "cd examples/one-machine; docker-compose config --format=json"
    services = json.loads(machine.shell(read))["services"]
    assert ("postgres" in services) == has_archive
    key = settings.read_text().split()[0].removeprefix("APP_KEY=")

    start("backups")
    wait_until(lambda: not is_healthy("backups"), "a backup without a node to fail", 60)
    node = start("node")
    assert is_healthy("node")
    messages = machine.chat(gateway := start("gateway"), key)
    machine.replaced["http://localhost:4080"] = announced_url(gateway).removesuffix("/v1")
    assert is_healthy("gateway")
    before = call(messages, key=key)
    start("backups")
    wait_until(lambda: is_healthy("backups"), "a backup", 60)
    if has_archive:
        wait_for_tables(dsn)
        wait_until(lambda: query(dsn, "SELECT FROM contextstore.messages"), "the archive", 60)
        return

    assert node.stop() == 0
    shutil.rmtree(machine.local("/var/lib/contextstore"))
    start("node")
    assert start("backups", shlex.split(RESTORE.splitlines()[1])[-1]).wait_end() == 0
    assert call(messages, key=key) == before


def test_the_units_are_valid_and_their_commands_serve_and_back_up(machine: Machine) -> None:
    def start(unit: str, position: int = 0) -> RunningNode:
        text = (FILES / f"{unit}.service").read_text()
        (file,) = re.findall("^EnvironmentFile=(.*)", text, re.MULTILINE)
        lines = re.findall("^Environment=(.*)", text, re.MULTILINE)
        lines += Path(machine.local(file)).read_text().splitlines()
        variables = dict(line.split("=", 1) for line in lines)
        command = re.findall("^ExecStart=(.*)", text, re.MULTILINE)[position]
        return machine.start(Template(command).substitute(variables).split(), variables)

    if not shutil.which("systemd-analyze"):
        skip_outside_ci("systemd-analyze is missing: apt-get install systemd")
    script = machine.local(SYSTEMD[SYSTEMD.index("app=") :])
    key = machine.shell(script, "systemctl").split()[-1]
    units = list((machine.folder / "etc/systemd/system").iterdir())
    for unit in units:
        unit.write_text(unit.read_text().replace("/opt/contextstore/bin", str(BIN)))
    verified = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True)
    assert (verified.returncode, "contextstore" in verified.stderr) == (0, False), verified.stderr

    start("contextstore")
    machine.chat(start("contextstore-gateway"), key)

    assert [start("contextstore-backup", at).wait_end() for at in (0, 1)] == [0, 0]
    assert list(Path(machine.local("/var/lib/contextstore-backups")).glob("manifests/*"))
