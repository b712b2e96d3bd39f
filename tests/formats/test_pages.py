"""The code on the pages for app developers runs with the SDKs, against a real node and a strict
provider."""

import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from formats.provider import Provider, running
from formats.validators.installation import MODULES, NODE, PYTHON
from support.api.cluster_calls import send
from support.clients.typescript_client import CLIENT, build_client, create_app, write_module
from support.machine.manual import block_with, blocks
from support.machine.missing import skip_outside_ci
from support.nodes.processes import RunningNode, clean_environment, running_node

ROOT = Path(__file__).resolve().parents[2]
DEADLINE_S = 500.0

pytestmark = [pytest.mark.usefixtures("installed_validators"), pytest.mark.timeout(1200)]


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RunningNode]:
    with running_node(tmp_path, "--shards", "2") as node:
        yield node


def run(
    command: Sequence[str], provider: Provider, **extra: str
) -> subprocess.CompletedProcess[str]:
    environment = clean_environment(**PYTHON.environment, **provider.environment, **extra)
    return subprocess.run(
        command,
        capture_output=True,
        text=True,
        env=environment,
        timeout=DEADLINE_S,
        check=False,
    )


def history(node: RunningNode, chat: str) -> list[dict[str, Any]]:
    return list(send(f"{node.url}/v1/contexts/{chat}/messages")["messages"])


@pytest.mark.full
def test_each_python_example_answers_once(node: RunningNode) -> None:
    chat, turns = "weather", 6
    examples = blocks("docs/using/formats.md", "python", "Call each SDK")
    code = "\n".join(examples).replace("http://127.0.0.1:4000", node.url)
    assert code.count("\nreply(") == turns
    command = [PYTHON.arguments[0], "-c", code]
    with running() as provider:
        result = run(command, provider)

        assert (result.returncode, provider.refused) == (0, []), result.stderr
        assert result.stdout == "It is 21 degrees and sunny." * turns
        messages = history(node, chat)
        requests = len(provider.answered)

        again = run(command, provider)

    assert (again.returncode, again.stdout) == (0, ""), again.stderr
    assert (len(provider.answered), history(node, chat)) == (requests, messages)


@pytest.fixture
def app(tmp_path: Path) -> Path:
    """The folder of an app with the packages of the SDKs and the client."""
    if missing := build_client():
        skip_outside_ci(missing)
    packages = [*(MODULES / "node_modules").iterdir(), CLIENT / "node_modules/openai"]
    create_app(tmp_path / "app", packages)
    return tmp_path / "app"


STEP = block_with("new OpenAI()", "docs/using/windows.md")
TURN = block_with("chat.turn(", "docs/api/turns.md")
DECLARED = """
declare const instructions: string;
declare const tools: OpenAI.ChatCompletionTool[];
declare function runTools(calls: { id: string }[]): Promise<object[]>;
"""
DECLARED_FOR_ROUTE = """
declare const instructions: string, tools: import("ai").ToolSet;
declare function currentUser(): Promise<string>;
"""


@pytest.mark.full
def test_strict_typescript_accepts_the_examples(app: Path) -> None:
    reading = block_with("chat.history(", "docs/api/streams.md")
    route = block_with("resume(chat)", "docs/clients/ai-sdk.md")
    steps = block_with("withWindow(", "docs/clients/frameworks.md")
    (app / "chat.ts").write_text(STEP + DECLARED + TURN + reading)
    (app / "route.ts").write_text(DECLARED_FOR_ROUTE + route)
    (app / "steps.ts").write_text(DECLARED_FOR_ROUTE + steps)
    (app / "node_modules/@types").symlink_to(CLIENT / "node_modules/@types")
    command = [CLIENT / "node_modules/.bin/tsc", "--noEmit", "--strict", "--skipLibCheck"]
    command += ["--target", "es2022", "--module", "nodenext", "--types", "node"]
    result = subprocess.run(
        [*command, "chat.ts", "route.ts", "steps.ts"],
        cwd=app,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout


TURNS = """
const instructions = "Be brief.";
const track = { name: "track", parameters: { type: "object", properties: {} } };
const tools = [{ type: "function", function: track }];
const runTools = async (calls) =>
  calls.map(({ id }) => ({ role: "tool", tool_call_id: id, content: "-" }));
const question = { id: "m-7", role: "user", content: "And the bill?" };
console.log(await reply("chat-42", question) === await reply("chat-42", question));
"""


def test_the_examples_of_the_typescript_client_run(node: RunningNode, app: Path) -> None:
    """Those with OpenAI's client."""
    program = (STEP + TURN + TURNS).replace('"http://127.0.0.1:4000"', "undefined")
    write_module(file := app / "chat.mjs", program)
    with running() as provider:
        result = run([NODE.arguments[0], str(file)], provider, CONTEXTSTORE_URL=node.url)

    assert (result.returncode, provider.refused, result.stdout) == (0, [], "true\n"), result.stderr
    assert (len(provider.answered), len(history(node, "chat-42"))) == (3, 6)
