"""The documentation is correct: its examples run, and its tables match the code."""

import json
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from prometheus_client import generate_latest

from context_gateway.base.metrics import CacheCollector
from context_gateway.base.metrics import Metrics as GatewayMetrics
from context_node.http.responses import ERROR_STATUS
from context_node.jobs.summaries.replacements import read_replacement
from context_operator.manager import Metrics as OperatorMetrics
from context_windows import Cache
from support.api.cluster_calls import download, send
from support.machine.missing import skip_outside_ci
from support.machine.ports import free_port
from support.machine.project_tools import TOOLS, tool
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode, clean_environment, running_node

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"

# curl for the examples: it also fails after an error status, and ends streams after a second.
PREAMBLE = """
set -eu
curl() {
  case "$*" in
  *event-stream*) timeout --preserve-status --signal=INT 1 curl --silent "$@" || true ;;
  *) command curl --silent --show-error --fail-with-body "$@" ;; esac
}
"""


def page(name: str) -> str:
    return (DOCS / name).read_text(encoding="utf-8")


def blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def run_examples(examples: list[str], node: RunningNode, folder: Path) -> str:
    """Run the examples in order against `node`. Returns their output."""
    script = (PREAMBLE + "\n".join(examples)).replace("http://127.0.0.1:4000", node.url)
    result = subprocess.run(
        ["bash", "-c", script],
        capture_output=True,
        text=True,
        cwd=folder,
        env=clean_environment(),
        timeout=60,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.slow
def test_every_example_of_the_api_pages_works(tmp_path: Path) -> None:
    paths = sorted(DOCS.glob("api/*.md"), key=lambda path: (path.stem != "index", path))
    examples = [block for path in paths for block in blocks(path.read_text("utf-8"), "sh")]
    with running_node(tmp_path / "data", "--shards", "2") as node:
        assert "event: context" in run_examples(examples, node, tmp_path)
    assert json.loads((tmp_path / "chat-2.jsonl").read_text().splitlines()[0])["id"] == "m-1"


@pytest.mark.slow
def test_the_examples_of_quick_start_windows_formats_and_promises_work(tmp_path: Path) -> None:
    start = [
        block for block in blocks(page("using/quickstart.md"), "sh") if block.startswith("curl")
    ]
    assert len(start) == 3
    with running_node(tmp_path / "data", "--shards", "2") as node:
        assert "Where is my order?" in run_examples(start, node, tmp_path)
        windows, formats, promises = (
            run_examples(blocks(page(name), "sh"), node, tmp_path)
            for name in ("using/windows.md", "using/formats.md", "promises.md")
        )
        assert send(f"{node.url}/v1/contexts/trip/context")["messages"][1]["covers"] == [2, 5]
    assert '"used_tokens":38' in windows and '"to_seq":5,"state":"evicted"' in windows
    assert "Fix the failing test." in windows and "of message seq 3 omitted" in windows
    assert windows.count(" 15000 ") == 1, "only the history has the middle"
    assert '"keep":{"messages":1}' in windows
    assert '"role":"model"' in formats and "<said_by user (Bob)>" in formats
    assert promises.count('"seq":1,') == 2


@pytest.mark.slow
def test_every_policy_on_the_policies_page_is_accepted(tmp_path: Path) -> None:
    policies = [json.loads(block) for block in blocks(page("using/policies.md"), "json")]
    assert len(policies) >= 8
    (tmp_path / "openai").write_text("sk-a-key")
    settings = "--shards", "2", "--compactor-keys-dir", str(tmp_path)
    with running_node(tmp_path / "data", *settings) as node:
        for body in policies:
            assert send(f"{node.url}/v1/contexts/chat-1", "PUT", body)["policy"] == body["policy"]
        run_examples(blocks(page("using/policies.md"), "sh"), node, tmp_path)


@pytest.mark.slow
def test_the_requests_of_the_memory_page_work(tmp_path: Path) -> None:
    with running_node(tmp_path / "data", "--shards", "2") as node:
        output = run_examples(blocks(page("using/memory.md"), "sh"), node, tmp_path)
    assert '"results":[' in output and "Lives in Oslo." in output


@pytest.mark.slow
def test_the_webhook_and_the_worker_of_the_policies_page_work(tmp_path: Path) -> None:
    worker, webhook = blocks(page("using/policies.md"), "python")
    assert len([line for line in webhook.splitlines() if line]) <= 15
    port = free_port()
    with running_node(tmp_path / "data", "--shards", "2") as node, ExitStack() as stack:
        for name, code in (("webhook", webhook), ("manual", worker)):
            config = {"url": f"http://127.0.0.1:{port}/"} if name == "webhook" else {}
            policy = {"strategy": name, "config": config}
            send(f"{node.url}/v1/policies/{name}", "PUT", policy)
            context = f"{node.url}/v1/contexts/{name}"
            chosen = {"ref": name} if name == "webhook" else policy
            send(context, "PUT", {"token_budget": 1000, "policy": chosen})
            code = code.replace("http://127.0.0.1:4000", node.url).replace("8080", str(port))
            program = subprocess.Popen([sys.executable, "-c", code], stderr=subprocess.DEVNULL)
            stack.callback(program.wait)
            stack.callback(program.kill)
            for number in range(20):
                message = {"role": "user", "content": f"{number}" + " word" * 40}
                send(f"{context}/messages", "POST", {"message": message})

            def summaries(context: str = context) -> str:
                return str([at for at in send(f"{context}/context")["messages"] if "covers" in at])

            wait_until(lambda: "arlier" in summaries(), f"a summary with {name}")


@pytest.mark.slow
def test_the_webhook_in_typescript_works() -> None:
    node = shutil.which("node")
    if node is None:
        skip_outside_ci("Node.js is missing")
    (handler,) = blocks(page("using/policies.md"), "ts")
    program = f"""{handler.replace(": Request", "")}
    const body = JSON.stringify({{ data: {{ messages: [{{}}, {{}}] }} }});
    const response = await POST(new Request("http://localhost/", {{ method: "POST", body }}));
    console.log(await response.text());"""
    command = [node, "--input-type=module", "--eval", program]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    (message,) = read_replacement(json.loads(done.stdout)["replacement"])
    assert message.parts == [{"type": "text", "text": "2 earlier messages."}]


def test_the_errors_table_has_every_code_with_its_status() -> None:
    table = page("reference/http.md").split("## Errors")[1].split("## ")[0]
    documented = {
        code: int(row[0])
        for row in re.findall(r"^\| (\d{3}) \| ([^|]*) \|", table, re.MULTILINE)
        for code in re.findall("`([a-z_]+)`", row[1])
    }
    assert documented == dict(ERROR_STATUS)


@pytest.mark.parametrize("name", ["metrics", "sql"])
def test_a_generated_reference_is_current(name: str) -> None:
    expected = tool(f"{name}_docs").documentation()
    assert page(f"reference/{name}.md") == expected, "run `make generate`"


@pytest.mark.slow
def test_the_reference_has_the_metrics_that_the_programs_serve(tmp_path: Path) -> None:
    gateway = GatewayMetrics().registry
    gateway.register(CacheCollector(Cache()))
    with running_node(tmp_path, "--shards", "2") as node:
        text = download(f"{node.url}/metrics").decode()
    for registry in (gateway, OperatorMetrics().registry):
        text += generate_latest(registry).decode()
    served = re.findall(r"^# TYPE (contextstore_\w+)(?<!_created) (\w+)", text, re.MULTILINE)
    # The archive's own tests compare its metrics.
    row = r"^\| `(contextstore_(?!archive_)\w+)` \| (\w+) "
    assert sorted(re.findall(row, page("reference/metrics.md"), re.MULTILINE)) == sorted(served)


@pytest.mark.parametrize("name", sorted(str(path.relative_to(DOCS)) for path in DOCS.rglob("*.md")))
def test_a_page_contains_no_path_of_a_developers_machine(name: str) -> None:
    assert not re.search(r"/(tmp|home|root|work|Users)/", page(name))


def test_no_page_needs_an_extension_of_markdown() -> None:
    extension = re.compile(r"^(///|:::|!!!|\?\?\?|===|--8<--) ", re.MULTILINE)
    assert [path.name for path in DOCS.rglob("*.md") if extension.search(path.read_text())] == []


def test_the_install_page_shows_the_manifest_for_production() -> None:
    manifest = (ROOT / "examples/kubernetes/production.yaml").read_text()
    assert manifest in blocks(page("operating/install.md"), "yaml")


def test_the_reference_has_the_help_of_each_command() -> None:
    assert page("reference/cli.md") == tool("cli_docs").documentation(), "run `make generate`"


def test_the_reference_of_the_http_api_is_current(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(TOOLS)
    assert page("reference/http.md") == tool("http_docs").documentation(), "run `make generate`"


@pytest.mark.parametrize(
    "row",
    [
        "| `read_seq` | integer, at least 0; default `0` | The `news_seq` that the user has seen.",
        "| `pinned` | boolean or null | Whether the message always stays in the window.",
    ],
    ids=["of the node", "of the library"],
)
def test_the_reference_has_a_fields_docstring_from_any_module(row: str) -> None:
    assert row in page("reference/http.md")
