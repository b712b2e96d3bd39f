"""Each make target that README names works in a new clone, with only its own set-up.

`.ci/run` begins with `make test`, and `test_readme.py` has `make image`. The others are tested only
by `.ci/run install`.
"""

import os
import re
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import httpx
import pytest

from support.api.cluster_calls import send
from support.machine.missing import skip_outside_ci
from support.machine.ports import free_port
from support.machine.project_tools import tool
from support.machine.waiting import wait_until
from support.nodes.processes import clean_environment, running_process

ROOT = Path(__file__).resolve().parents[2]
SAMPLE = "DATA=bench/sample_conversations.jsonl"


@pytest.fixture
def clone(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Only the files of the repository. The clones share a path and compiled crates, which saves a
    minute each; test_install.py builds those from nothing."""
    folder = tmp_path_factory.getbasetemp() / "clone"
    shutil.rmtree(folder, ignore_errors=True)
    tool("dist").copy_source(folder)
    crates = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "build/cargo")) / "clones"
    monkeypatch.setenv("CARGO_TARGET_DIR", str(crates))
    monkeypatch.delenv("PYTHONPATH", raising=False)
    return folder


def make(clone: Path, *words: str) -> str:
    done = subprocess.run(
        ["make", *words], cwd=clone, env=clean_environment(), capture_output=True, text=True
    )
    if "needs Docker, or root" in done.stderr:
        skip_outside_ci("a local Kubernetes needs Docker, or root on Debian 12")
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_every_target_of_readme_has_a_test() -> None:
    named = re.findall(r"(?:^|`)make ([a-z]+)", (ROOT / "README.md").read_text("utf-8"), re.M)
    tested = [name.split("_")[2] for name in globals() if name.startswith("test_make_")]
    assert {"run", "test"} <= set(named) <= {"test", "image", *tested}


@pytest.mark.slow
@pytest.mark.full
def test_make_run_starts_a_node_that_keeps_its_data(clone: Path) -> None:
    make(clone, "run", "ARGS=--help")  # The build may take longer than a start is allowed to.
    for seq in (1, 2):
        with running_process(["make", "run"], cwd=clone, CONTEXTSTORE_PORT="0") as node:
            url = f"{node.url}/v1/contexts/hello/messages?create=true"
            assert send(url, "POST", {"message": {"role": "user", "content": "Hi"}})["seq"] == seq
            node.stop()


@pytest.mark.slow
@pytest.mark.full
def test_make_chat_serves_a_page_from_its_node(clone: Path) -> None:
    page_port, port = free_port(), free_port()
    settings = {
        "PORT": str(page_port),
        "CONTEXTSTORE_PORT": str(port),
        "CONTEXTSTORE_URL": f"http://127.0.0.1:{port}",
        "NEXT_TELEMETRY_DISABLED": "1",
    }
    with (
        running_process(["make", "chat"], cwd=clone, ready=False, **settings) as app,
        httpx.Client() as http,
    ):

        def shows_a_chat() -> bool:
            assert app.process.poll() is None, "".join(app.said + app.errors)
            with suppress(httpx.TransportError):
                page = http.get(f"http://localhost:{page_port}", follow_redirects=True)
                return page.is_success and "New chat" in page.text
            return False

        wait_until(shows_a_chat, "the chat's page", 1200)


@pytest.mark.slow
@pytest.mark.full
def test_make_kube_gets_as_far_as_the_start_of_kubernetes(clone: Path) -> None:
    """e2e/test_getting_started.py goes all the way."""
    assert "The programs are ready" in make(clone, "kube", "ARGS=--prepare")


@pytest.mark.slow
@pytest.mark.full
def test_make_demo_compares_the_windows(clone: Path) -> None:
    assert "keep the newest half" in make(clone, "demo", SAMPLE, "ARGS=--budget 1200")


@pytest.mark.slow
@pytest.mark.full
def test_make_demo_says_that_its_sample_is_made_up_if_the_download_fails(clone: Path) -> None:
    make(clone, "demo", SAMPLE, "ARGS=--budget 1200")  # Installing needs the network.
    assert "THIS SAMPLE IS MADE UP" in make(clone, "demo", "https_proxy=http://127.0.0.1:1")


@pytest.mark.slow
@pytest.mark.full
def test_make_bench_compares_a_step(clone: Path) -> None:
    options = "ARGS=--sizes 7k --formats openai --turns 1 --seconds 0.2"
    assert "× the table" in make(clone, "bench", "NAME=step", SAMPLE, options)
