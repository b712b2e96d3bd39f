"""The manual's tests of an app pass as they stand there, and leave nothing behind."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from support.clients.typescript_client import INSTALLED, build_client, create_app
from support.machine.environments import ROOT, WEB_APPS
from support.machine.manual import block_with, blocks, recipe_file
from support.machine.missing import skip_outside_ci
from support.nodes.processes import clean_environment

PAGE, SECTION = "docs/using/chat.md", "Test your app"

pytestmark = [pytest.mark.slow, pytest.mark.full]


def python_app(folder: Path) -> list[str]:
    WEB_APPS.install()
    files = ["chat.py", "conftest.py", "test_chat.py"]
    chat = block_with("FastAPI(", "docs/clients/python.md", "python")
    codes = [chat, recipe_file("conftest.py"), *blocks(PAGE, "python", SECTION)]
    for name, code in zip(files, codes, strict=True):
        (folder / name).write_text(code)
    return [str(WEB_APPS.folder / "bin/python"), "-m", "pytest"]


def typescript_app(folder: Path) -> list[str]:
    if missing := build_client():
        skip_outside_ci(missing)
    create_app(folder, [INSTALLED / "ai", INSTALLED / "@ai-sdk"])
    (folder / "lib").mkdir()
    store = block_with("new Store(", "docs/clients/typescript.md")
    files = ["lib/chat.ts", "start-node.ts", "chat.test.ts"]
    codes = [store, recipe_file("start-node.ts"), *blocks(PAGE, "ts", SECTION)]
    for name, code in zip(files, codes, strict=True):
        (folder / name).write_text(code)
    return ["node", "--test", "--test-reporter=tap"]


def run_tests(app: Callable[[Path], list[str]], folder: Path, **variables: str) -> tuple[int, str]:
    """Return the exit code and the output, after checking that no process or file is left."""
    (temporary := folder / "temporary").mkdir()
    environment = clean_environment(
        PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        PYTHONPATH=str(ROOT / "clients/python"),
        TMPDIR=str(temporary),
        OPENAI_API_KEY="any",
        **variables,
    )
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    tests = subprocess.Popen(app(folder), cwd=folder, env=environment, process_group=0, **streams)
    try:
        output, _ = tests.communicate(timeout=120)
    finally:
        with pytest.raises(ProcessLookupError):
            os.killpg(tests.pid, 9)
    assert not list(temporary.iterdir())
    return tests.returncode, output


@pytest.mark.parametrize(("app", "words"), [(python_app, "1 passed"), (typescript_app, "# pass 1")])
def test_the_test_passes(app: Callable[[Path], list[str]], words: str, tmp_path: Path) -> None:
    code, output = run_tests(app, tmp_path)
    assert code == 0 and words in output, output


@pytest.mark.parametrize("app", [python_app, typescript_app])
def test_a_node_that_cannot_start_fails_the_run_and_says_why(
    app: Callable[[Path], list[str]], tmp_path: Path
) -> None:
    code, output = run_tests(app, tmp_path, CONTEXTSTORE_SHARDS="many")
    assert code and "The node has not started." in output and "many" in output, output
