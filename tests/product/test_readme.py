"""The commands of README work in order on one machine. e2e/ runs those for Kubernetes."""

import json
import re
import subprocess
from pathlib import Path

from support.nodes.processes import clean_environment, running_process

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
LINES_MAX = 160


def shell(command: str) -> str:
    words = ["sh", "-c", command]
    return subprocess.run(
        words, capture_output=True, text=True, env=clean_environment(), check=False, timeout=60
    ).stdout


def test_every_command_works_in_its_order(tmp_path: Path) -> None:
    before_kubernetes = README.split("## On Kubernetes")[0]
    make, append, window = re.findall(r"```sh\n(.*?)```", before_kubernetes, re.DOTALL)
    run, test = (line.partition("#")[0].strip() for line in make.splitlines())
    assert (run, test) == ("make run", "make test")
    # Environment variables, so that the command stays the one in README.
    settings = {"CONTEXTSTORE_PORT": "0", "CONTEXTSTORE_DATA_DIR": str(tmp_path)}
    with running_process(run.split(), cwd=ROOT, **settings) as node:
        appended, read = (
            shell(one.replace("http://127.0.0.1:4000", node.url)) for one in (append, window)
        )
        node.stop()  # make forwards the signal
    assert json.loads(appended) == {
        "seq": 1,
        "version": 1,
        "token_estimate": 9,
        "token_budget": 8192,
        "tokenizer": "o200k_base",
    }
    assert json.loads(read)["messages"] == [{"role": "user", "content": "Where is my order?"}]


def test_readme_is_short() -> None:
    assert len(README.splitlines()) <= LINES_MAX
