"""One `pip install` of a Git URL gives each Python part, and nothing from a registry under our
names."""

import subprocess
import sys

import pytest

from support.machine.project_tools import tool
from support.nodes.processes import clean_environment, running_process

pytestmark = [pytest.mark.slow, pytest.mark.full]

OURS = {"context_windows", "contextstore_client", "contextstore_server"}
FIT = "from context_windows import fit; fit([{'role': 'user', 'content': 'Hi'}], model='gpt-5.2')"
TURN = """
from contextstore import Store

question = {"id": "q", "role": "user", "content": "Hi"}
with Store() as store:
    reply = store.context("hello").respond(question, lambda window: iter(["Hel", "lo."]))
    print(reply.result().text)
"""


def test_each_part_installs_alone_from_git_and_a_turn_streams(tmp_path):
    def run(*words, cwd=tmp_path, **extra):
        environment = clean_environment(**extra)
        done = subprocess.run(words, cwd=cwd, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def install(name, wrapper=(), fragment="", **extra):
        folder = tmp_path / name
        run(sys.executable, "-m", "venv", "--without-pip", folder)
        pip = sys.executable, "-m", "pip", "--python", folder / "bin/python"
        run(*wrapper, *pip, "install", "--no-compile", f"git+{origin.as_uri()}{fragment}", **extra)
        installed = {each.name.split("-")[0] for each in folder.glob("lib/*/*/*.dist-info")}
        assert installed & OURS == {name}
        return folder / "bin"

    tool("dist").copy_source(origin := tmp_path / "origin")
    author = "-c", "user.name=Test", "-c", "user.email=test@example.com"
    for words in (["init"], ["add", "--force", "."], [*author, "commit", "-m", "Copy"]):
        run("git", *words, cwd=origin)

    with_rust = sys.executable, tool("programs").__file__, "rust"

    server = install("contextstore_server", with_rust, SETUPTOOLS_RUST_CARGO_PROFILE="quick")
    client = install("contextstore_client", fragment="#subdirectory=clients/python")
    library = install("context_windows", fragment="#subdirectory=library")

    run(library / "python", "-I", "-c", FIT)
    run(server / "contextstore", "gateway", "--help")
    with running_process([server / "contextstore", "dev", "--port", "0"], cwd=tmp_path) as node:
        assert run(client / "python", "-I", "-c", TURN, CONTEXTSTORE_URL=node.url) == "Hello.\n"
