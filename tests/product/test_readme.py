"""Each code block of README runs as it is written.

`test_make_targets.py` runs its make targets in a new clone, and `e2e/test_getting_started.py` its
commands for Kubernetes.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from support.api.cluster_calls import send
from support.clients.typescript_client import INSTALLED, build_client, create_app
from support.gateway.gateways import announced_url
from support.gateway.model_server import KEY, running_model
from support.machine.environments import PYTHON_SDKS
from support.machine.manual import ROOT, block_with
from support.machine.missing import skip_outside_ci
from support.machine.ports import free_port
from support.machine.quick_start import ANSWER, fake_model, run
from support.nodes.processes import clean_environment, running_node, running_process

PAGE = "README.md"
README = (ROOT / PAGE).read_text(encoding="utf-8")
QUESTION = "Where is my order?"


@pytest.fixture
def app(tmp_path: Path) -> Iterator[dict[str, str]]:
    """The environment of an app with a node and a model."""
    with running_node(tmp_path / "data", "--shards", "2") as node, fake_model() as model:
        yield {"CONTEXTSTORE_URL": node.url, "OPENAI_BASE_URL": model, "OPENAI_API_KEY": "none"}


def stored_texts(app: dict[str, str]) -> list[str]:
    page = send(f"{app['CONTEXTSTORE_URL']}/v1/contexts/chat-42/messages?format=openai")
    return [message["content"] for message in page["messages"]]


def test_readme_has_only_the_blocks_that_are_tested() -> None:
    assert re.findall(r"^```\w+\n(\w+(?: \w+)?)", README, re.MULTILINE) == [
        *("make run", "curl", "import", "from contextstore"),
        *("make chat", "make kube", "make image", "from context_windows"),
    ]


def test_make_run_starts_a_node(tmp_path: Path) -> None:
    command = block_with("make run", PAGE, "sh").partition("#")[0].split()
    # Environment variables, so that the command stays the one in README.
    settings = {"CONTEXTSTORE_PORT": "0", "CONTEXTSTORE_DATA_DIR": str(tmp_path)}
    with running_process(command, cwd=ROOT, ready=True, **settings) as node:
        curl = block_with("curl", PAGE, "sh").replace("http://127.0.0.1:4000", node.url)
        output = run(curl, tmp_path, clean_environment())
        node.stop()  # make forwards the signal
    assert f'"messages":[{{"role":"user","content":"{QUESTION}"}}]' in output


@pytest.mark.slow
def test_the_chat_in_typescript_stores_a_turn(app: dict[str, str], tmp_path: Path) -> None:
    if missing := build_client():
        skip_outside_ci(missing)
    create_app(tmp_path, [INSTALLED / "openai"])
    (tmp_path / "chat.ts").write_text(block_with("Store", PAGE, "ts"))
    tsc = f"'{INSTALLED}/.bin/tsc' --strict --skipLibCheck --module nodenext chat.ts"

    run(f"{tsc} && node chat.js", tmp_path, clean_environment(**app))

    assert stored_texts(app) == [QUESTION, ANSWER]


@pytest.mark.slow
def test_the_chat_in_python_stores_a_turn(app: dict[str, str]) -> None:
    PYTHON_SDKS.install()
    PYTHON_SDKS.run("-c", block_with("Store", PAGE, "python"), environment=app)
    assert stored_texts(app) == [QUESTION, ANSWER]


def test_the_image_is_built_for_the_platform_pushed_and_installed(tmp_path: Path) -> None:
    """No Docker runs here, so it only prints its arguments. Helm renders what it would install."""
    (tmp_path / "docker").write_text('#!/bin/sh\necho docker "$@"\n')
    (tmp_path / "docker").chmod(0o755)
    script = block_with("make image", PAGE, "sh").replace("helm install", "helm template")
    environment = clean_environment(PATH=f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    if not shutil.which("helm"):
        skip_outside_ci("helm is not installed; `make test` installs it")

    output = run(script, ROOT, environment)

    [image] = re.findall(r"^docker build --platform linux/amd64 .*--tag (\S+) \.$", output, re.M)
    assert f"docker push {image}\n" in output
    assert re.search(rf'image: "?{re.escape(image)}', output)


def test_the_library_prints_what_its_comment_says(capsys: pytest.CaptureFixture[str]) -> None:
    code = block_with("fit", PAGE, "python")
    exec(code, {})
    assert capsys.readouterr().out == code.rpartition("# ")[2]


@pytest.mark.slow
def test_make_run_with_an_upstream_starts_a_gateway(tmp_path: Path) -> None:
    assert '`make run ARGS="--upstream http://127.0.0.1:8080"`' in README
    settings = {
        "CONTEXTSTORE_PORT": str(free_port()),
        "CONTEXTSTORE_DATA_DIR": str(tmp_path),
        "CONTEXTSTORE_GATEWAY_PORT": "0",
        "CONTEXTSTORE_GATEWAY_CONTEXT_TOKENS": "8192",
        "UPSTREAM_API_KEY": KEY,
    }
    roles = ["user", "assistant"]
    chat = [{"role": roles[n % 2], "content": f"Line {n}. " * 50} for n in range(101)]
    with running_model(lists_limit=False) as model:
        words = ["make", "run", f"ARGS=--upstream {model.url}"]
        with running_process(words, cwd=ROOT, ready=True, **settings) as node:
            url = f"{announced_url(node)}/chat/completions"
            response = httpx.post(url, json={"model": "qwen3", "messages": chat}, timeout=60)
            node.stop()
    assert "evicted=" in response.raise_for_status().headers["Contextstore-Omitted"]


def test_readme_names_each_folder_and_links_only_to_files_that_exist() -> None:
    files = subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True)
    folders = set(re.findall(r"^\w+/", files, re.MULTILINE))
    assert folders == set(re.findall(r"`(\w+/)`", README))
    assert [path for path in re.findall(r"]\(([^)#]+)", README) if not (ROOT / path).exists()] == []
