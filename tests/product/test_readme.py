"""The commands and programs of README work in order on one machine. e2e/ runs those for
Kubernetes."""

import re
import sysconfig
from pathlib import Path

import pytest

from support.api.cluster_calls import send
from support.gateway.gateways import announced_url
from support.gateway.model_server import KEY, running_model
from support.machine.environments import PYTHON_SDKS
from support.machine.ports import free_port
from support.nodes.processes import running_process

ROOT = Path(__file__).resolve().parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
WORDS_MAX = 900


def test_make_run_starts_a_node(tmp_path: Path) -> None:
    commands = re.findall(r"```sh\n(.*?)```", README, re.DOTALL)[0]
    run, test = (line.partition("#")[0].strip() for line in commands.splitlines())
    assert (run, test) == ("make run", "make test")
    # Environment variables, so that the command stays the one in README.
    settings = {"CONTEXTSTORE_PORT": "0", "CONTEXTSTORE_DATA_DIR": str(tmp_path)}
    with running_process(run.split(), cwd=ROOT, ready=True, **settings) as node:
        assert send(f"{node.url}/v1/contexts", "POST", {})["last_seq"] == 0
        node.stop()  # make forwards the signal


@pytest.mark.slow
def test_the_three_ways_print_what_their_comments_say(tmp_path: Path) -> None:
    ways = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    assert [len(re.findall(".+", way)) <= 5 for way in ways] == [True] * 3
    assert '`make run ARGS="--upstream http://127.0.0.1:8080"`' in README
    PYTHON_SDKS.install()
    settings = {
        "CONTEXTSTORE_PORT": str(free_port()),
        "CONTEXTSTORE_DATA_DIR": str(tmp_path),
        "CONTEXTSTORE_GATEWAY_PORT": "0",
        "CONTEXTSTORE_GATEWAY_CONTEXT_TOKENS": "8192",
        "UPSTREAM_API_KEY": KEY,
    }
    with running_model(lists_limit=False) as model:
        words = ["make", "run", f"ARGS=--upstream {model.url}"]
        with running_process(words, cwd=ROOT, ready=True, **settings) as node:
            code = "".join(ways).replace("http://127.0.0.1:4080/v1", announced_url(node))
            # That environment has OpenAI's SDK, and this one the library.
            both = f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n"
            said = PYTHON_SDKS.run("-c", both + code, environment={"CONTEXTSTORE_URL": node.url})
            node.stop()

    assert said.splitlines() == re.findall(r"print\(.*\)  # (.*)", code)


def test_readme_is_short() -> None:
    assert len(README.split()) < WORDS_MAX
