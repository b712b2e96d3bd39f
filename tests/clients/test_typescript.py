"""The TypeScript client: its own suite, its package, and its calls while nodes die."""

import asyncio
import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from context_node.base.security.api_keys import create_key
from context_node.http import openapi
from context_node.http.app import all_routes
from contextstore import BROWSER_JS, Context, history_tools
from support.clients.history_calls import MISTAKES, fill
from support.clients.typescript_client import CLIENT, INSTALLED, build_client, npm
from support.fault_runs.machines import logs_on_error
from support.fault_runs.typescript_run import TypescriptRun
from support.machine.effort import EFFORT
from support.machine.missing import skip_outside_ci
from support.nodes.processes import RunningNode, running_node

pytestmark = pytest.mark.slow  # npm installs the SDKs that the client is tested with

SIZE_MAX = 29_800
"""Bytes of the client, minified and compressed."""


@pytest.fixture(scope="module", autouse=True)
def built_client() -> None:
    if missing := build_client():
        skip_outside_ci(missing)


@pytest.mark.full
def test_the_clients_own_suite_passes(tmp_path: Path) -> None:
    with running_node(tmp_path, "--shards", "2") as node:
        result = npm("test", CONTEXTSTORE_URL=node.url, TEST_EFFORT=str(EFFORT))
    assert result.returncode == 0, result.stdout


@pytest.mark.full
@pytest.mark.parametrize("package", ["ai-lowest", "ai-newest"])
def test_the_adapter_works_at_both_ends_of_its_range(
    package: str, node: RunningNode, tmp_path: Path
) -> None:
    manifest = json.loads((CLIENT / "package.json").read_bytes())
    lowest = manifest["devDependencies"]["ai-lowest"].removeprefix("npm:ai@")
    assert manifest["peerDependencies"]["ai"].startswith(f">={lowest} ")

    copy = shutil.copytree(CLIENT, tmp_path / "client", ignore=lambda *_: ["node_modules", "dist"])
    (copy / "node_modules").mkdir()
    for each in INSTALLED.iterdir():
        target = INSTALLED / package if each.name == "ai" else each
        (copy / "node_modules" / each.name).symlink_to(target)
    for command in "tsc", "node --test --test-force-exit test/patterns.test.mjs":
        result = npm("exec", "-c", command, folder=copy, CONTEXTSTORE_URL=node.url)
        assert result.returncode == 0, result.stdout


def test_the_client_works_for_a_tenant(tmp_path: Path) -> None:
    file = tmp_path / "keys.jsonl"
    keys = {
        "CONTEXTSTORE_API_KEY": create_key(file, "ts", prefix="ts:", storage_bytes=50_000).plain,
        "SLOW_KEY": create_key(file, "slow", requests_per_second=0.01).plain,
    }
    with running_node(tmp_path / "data", "--shards", "2", "--api-keys-file", str(file)) as node:
        script = ("exec", "--", "node", "test/tenant.mjs")
        result = npm(*script, CONTEXTSTORE_URL=node.url, CONTEXTSTORE_PREFIX="ts:app:", **keys)
    assert result.returncode == 0, result.stdout


def test_the_history_tools_are_those_of_the_python_client(chat: Context, node: RunningNode) -> None:
    fill(chat)
    formats = ["openai", "openai-responses", "anthropic", "gemini", "bedrock", "langchain"]
    reads = [{"seq": 1}, {"seq": "2"}, {"seq": 3, "offset": 9}, {"seq": 3, "find": "(p-77) IS"}]
    calls = [
        *[(name, given) for name, given, _ in MISTAKES],
        *[("read_message", given) for given in reads],
        *[("search_history", {"query": query}) for query in ("parcel", "secret")],
    ]
    script = f"""
        import {{ historyTools, runHistoryTool, Store }} from "contextstore-client";
        const chat = new Store().context("{chat.id}");
        const results = {json.dumps(calls)}.map((call) => runHistoryTool(chat, ...call));
        const tools = {json.dumps(formats)}.map((each) => historyTools(each, {{ profile: true }}));
        console.log(JSON.stringify([tools, await Promise.all(results)]));
    """
    command = "exec", "--", "node", "--input-type=module"
    tools, results = json.loads(npm(*command, stdin=script, CONTEXTSTORE_URL=node.url).stdout)
    assert tools == [history_tools(format, profile=True) for format in formats]
    assert results == [chat.run_history_tool(*call) for call in calls]


@pytest.mark.parametrize("calls_in_step", [1, 30])
def test_an_answer_writes_at_most_three_times_its_size_to_the_log(
    node: RunningNode, calls_in_step: int
) -> None:
    script = "exec", "--", "node", "test/long-answer.mjs", str(calls_in_step)
    result = npm(*script, CONTEXTSTORE_URL=node.url)
    assert result.returncode == 0, result.stdout
    written_bytes, answer_bytes = json.loads(result.stdout)
    print(f"{written_bytes:,} bytes in the log, for an answer of {answer_bytes:,}")
    assert 30 * 12_000 < answer_bytes < written_bytes <= 3 * answer_bytes


def test_a_profile_is_kept_by_the_app_and_by_the_model(node: RunningNode) -> None:
    script = """
        import { runHistoryTool, Store } from "contextstore-client";
        const [store, metadata] = [new Store({ prefix: "ts:" }), { user: "dora" }];
        const chat = store.context("a", { metadata, policy: { recall: { scope: "user" } } });
        await chat.append({ role: "user", content: "I have moved." });
        const { id } = await store.remember(metadata, "Lives in Leeds.");
        await store.forget(metadata, (await store.remember(metadata, "Has a cat.")).id);
        const results = [
          await runHistoryTool(chat, "remember", { text: "Lives in Oslo.", replaces: `${id}` }),
          await runHistoryTool(chat, "forget", { id }),
        ];
        const [{ text, sources }] = await store.profile(metadata);
        console.log(JSON.stringify([...results, text, sources]));
    """
    command = "exec", "--", "node", "--input-type=module"
    added, refused, *entry = json.loads(
        npm(*command, stdin=script, CONTEXTSTORE_URL=node.url).stdout
    )
    assert added == "[history: remembered] Its id is 3." and "has no entry 1" in refused
    assert entry == ["Lives in Oslo.", [{"context_id": "a", "seq": 1}]]


@pytest.mark.full
def test_the_package_has_types_and_works_for_every_kind_of_import() -> None:
    # Packing would build it again, while other tests use it.
    result = npm("run", "check", npm_config_ignore_scripts="true")
    assert result.returncode == 0, result.stdout


def test_the_client_is_small_and_needs_no_other_package() -> None:
    assert int(npm("run", "--silent", "size").stdout) <= SIZE_MAX
    assert "dependencies" not in json.loads((CLIENT / "package.json").read_bytes())


@pytest.mark.full
def test_an_app_gets_the_client_alone(tmp_path: Path) -> None:
    """A link to its folder would bring the packages of its tests, such as a second AI SDK."""
    page = (CLIENT / "../../docs/clients/typescript.md").read_text("utf-8")
    (command,) = [line for line in page.splitlines() if line.startswith("npm install ")]
    result = subprocess.run(
        command.replace("../context-store/clients/typescript", str(CLIENT)),
        shell=True,
        cwd=tmp_path,
        env={**os.environ, "npm_config_ignore_scripts": "true"},  # It is built already.
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    (package,) = (tmp_path / "node_modules").glob("[!.]*")
    assert (package / "dist/esm/index.js").exists() and not package.is_symlink()


def test_the_types_are_those_of_the_api() -> None:
    document = openapi.document(all_routes(), "")
    made = npm("run", "--silent", "types", stdin=document.decode())
    assert made.returncode == 0, made.stdout
    assert made.stdout == (CLIENT / "src/api.ts").read_text("utf-8"), "run `make generate`"


def test_the_python_package_has_the_current_client_for_browsers() -> None:
    made = npm("run", "--silent", "bundle")
    assert made.returncode == 0, made.stdout
    assert made.stdout == BROWSER_JS.read_text("utf-8"), "run `make generate`"
    assert "node_modules" not in made.stdout


@pytest.mark.crash
@pytest.mark.full
def test_no_call_fails_while_nodes_die_pause_and_restart(tmp_path: Path) -> None:
    """Nothing is doubled or lost, and each stream has every message once."""
    fault_run = TypescriptRun(tmp_path, nodes=3, seed=1)
    faults = ["kill a leader", "pause a leader", "restart one by one"]
    with logs_on_error(tmp_path):
        report = asyncio.run(fault_run.run(faults, 1.0))
    assert report.is_clean, "\n".join(map(str, report.violations))
    assert report.acknowledged > 100
    print(f"{report.acknowledged:,} appends, the slowest took {fault_run.slowest_s:.1f} s")
