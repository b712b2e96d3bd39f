"""Clients that are generated from a node's `/openapi.json`, with the commands of the manual,
compile and hold a chat. Their programs are in `generated/`."""

import hashlib
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest

from context_node.base.security.api_keys import create_key
from support.machine.environments import Environment
from support.machine.manual import block_with
from support.machine.missing import skip_outside_ci
from support.nodes.processes import clean_environment, running_node

pytestmark = [pytest.mark.slow, pytest.mark.full]

PROGRAMS = Path(__file__).with_name("generated")
PYTHON = Environment("client-generator", "tests/clients/generated/python/requirements.lock")
JAVA_GENERATOR_SHA256 = "db9c4b738727698748746144394cb7ee96512fe50166555baaeeca9311ee1dba"
SAID = [("user", "Où est-il ?"), ("assistant", "In 東京 📦")]
SETTINGS = {
    "instructions": "Be brief.",
    "tools": [{"type": "function", "function": {"name": "track", "parameters": {}}}],
    "retention": "forever",
}
"""A client that sends null for the fields that its caller left unset would remove these."""


@dataclass(frozen=True)
class Project:
    """The folder of an app, and its node."""

    folder: Path
    environment: dict[str, str]
    http: httpx.Client

    def copy(self, program: str) -> None:
        shutil.copytree(PROGRAMS / program, self.folder, dirs_exist_ok=True)

    def run(self, commands: str) -> str:
        done = subprocess.run(
            ["bash", "-euc", commands],
            cwd=self.folder,
            env=self.environment,
            capture_output=True,
            encoding="utf-8",
            check=False,
        )
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
        return done.stdout

    def check_chat(self, command: str) -> None:
        read = json.loads(self.run(command))
        exported = [json.loads(line) for line in read["export"].splitlines()]
        for messages in read["history"]["messages"], read["window"]["messages"], exported:
            assert [(one["role"], one["parts"][0]["text"]) for one in messages] == SAID
        openai = [(one["role"], one["content"]) for one in read["openai"]["messages"]]
        assert openai == [("system", SETTINGS["instructions"]), *SAID]
        assert read["openai"]["tools"] == SETTINGS["tools"]
        assert [one["id"] for one in read["list"]["contexts"]] == ["chat"]
        stored = self.http.get("/chat").json()
        assert {name: stored.get(name) for name in SETTINGS} == SETTINGS


def documented(words: str) -> str:
    return block_with(words, "docs/api/index.md", "bash")


def need(*programs: str) -> None:
    if missing := [name for name in programs if not shutil.which(name)]:
        skip_outside_ci(f"{', '.join(missing)} not found; `.ci/run clients` installs what it needs")


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    need("curl")
    keys, folder = tmp_path / "keys.jsonl", tmp_path / "app"
    key = create_key(keys, "app").plain
    headers = {"Authorization": f"Bearer {key}"}
    folder.mkdir()
    with (
        running_node(tmp_path / "data", "--shards", "1", "--api-keys-file", str(keys)) as node,
        httpx.Client(base_url=f"{node.url}/v1/contexts", headers=headers, timeout=60) as http,
    ):
        http.put("/chat", json=SETTINGS).raise_for_status()
        # Each of these matches only one of the programs' two filters.
        http.put("/user", json={"metadata": {"user": "ana & bo=b"}}).raise_for_status()
        http.put("/team", json={"metadata": {"team": "red"}}).raise_for_status()
        environment = clean_environment(
            CONTEXTSTORE_URL=node.url,
            CONTEXTSTORE_API_KEY=key,
            PATH=f"{PYTHON.folder / 'bin'}:{os.environ['PATH']}",
            LC_ALL="C.UTF-8",
            JDK_JAVA_OPTIONS="-XX:TieredStopAtLevel=1",  # Optimizing costs more than it saves here.
        )
        project = Project(folder, environment, http)
        project.run(documented("curl").replace("http://localhost:4000", node.url))
        yield project


def test_a_go_client_holds_a_chat(project: Project) -> None:
    need("go")
    project.copy("go")
    project.run(documented("oapi-codegen"))
    assert (project.folder / "go.mod").read_bytes() == (PROGRAMS / "go/go.mod").read_bytes()
    project.check_chat("go run .")
    assert project.run("go run ./turn") == "It is on its way.\n"
    assert len((PROGRAMS / "go/turn/turn.go").read_text("utf-8").splitlines()) <= 40


@pytest.mark.parametrize(("library", "option"), [("default", ""), ("native", "--library native")])
def test_a_java_client_holds_a_chat(project: Project, library: str, option: str) -> None:
    need("javac", "mvn")
    project.copy(f"java-{library}")
    project.run(documented("dependency:copy"))
    (generator,) = project.folder.glob("*.jar")
    assert hashlib.sha256(generator.read_bytes()).hexdigest() == JAVA_GENERATOR_SHA256
    project.run(documented("-g java").replace("-g java", f"-g java {option}"))
    project.run("mvn -q -f store dependency:copy-dependencies -DoutputDirectory=target/lib")
    project.check_chat("java -cp 'store/target/classes:store/target/lib/*' Chat.java")


def test_a_python_client_holds_a_chat(project: Project) -> None:
    PYTHON.install()
    project.copy("python")
    project.run(documented("openapi-python-client"))
    project.check_chat("python chat.py")
