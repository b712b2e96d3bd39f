"""Real SDKs, Codex and the compliance tests against the gateway, and a real llama-server behind."""

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from context_windows.window.list_entries import GAP, MARKERS
from contextstore import Store
from support.gateway.gateways import WEATHER, Gateway, running_gateway, user
from support.gateway.llama import MODEL, running_llama
from support.gateway.model_server import Model, call, chunk, end, running_model, text
from support.machine.effort import EFFORT
from support.machine.environments import PYTHON_SDKS, ROOT, Environment
from support.machine.missing import skip_outside_ci
from support.machine.project_tools import tool
from support.nodes.processes import RunningNode, clean_environment

pytestmark = pytest.mark.slow

SDKS = Path(__file__).parent / "sdks"
COMPLIANCE = Environment("compliance", "tests/gateway/sdks/requirements.lock")
FRAMEWORKS = [
    ("openai_agents", "previous"),
    ("agent_framework", "previous"),
    ("ai_sdk", "history"),
    ("pydantic_ai", "previous"),
    ("langchain", "previous"),
    ("go", "previous"),
]
OTHER_MODES = [
    ("ai_sdk", "conversation"),
    ("openai_agents", "conversation"),
    ("openai_agents", "history"),
]
CONTEXT_TOKENS, TURNS = 512, 60
PLACES = "France", "Peru", "Japan", "Kenya", "Canada", "Norway", "India"


@contextmanager
def installing() -> Iterator[None]:
    try:
        yield
    except (subprocess.CalledProcessError, FileNotFoundError) as error:
        skip_outside_ci(f"a client or a model could not be installed: {error}")


def npm_packages() -> None:
    with installing():
        tool("programs").provide("node")
        target = SDKS.relative_to(ROOT) / "node_modules/.installed"
        subprocess.run(["make", "-s", target], cwd=ROOT, env=clean_environment(), check=True)


def hold_chat(framework: str, arguments: list[str], url: str, key: str) -> list[str]:
    """The answers."""
    environment = {"OPENAI_BASE_URL": url, "OPENAI_API_KEY": key}
    command: list[str | Path] = [PYTHON_SDKS.folder / "bin/python", SDKS / "long_chat.py"]
    with installing():
        if framework == "ai_sdk":
            npm_packages()
            command = ["node", SDKS / "long_chat.mjs"]
        elif framework == "go":
            tool("programs").provide("go")
            command = [ROOT / "build/go_chat"]
            subprocess.run(["go", "build", "-o", *command], cwd=SDKS / "go", check=True)
        else:
            PYTHON_SDKS.install()
    words, env = [*command, framework, *arguments], clean_environment(**environment)
    done = subprocess.run(words, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    return json.loads(done.stdout.splitlines()[-1])


def check_long_chat(model: Model, store: Store, url: str, key: str, *words: str) -> None:
    """`words` are the framework, its mode and the model's name."""
    questions = [
        f"Question {n}: how is the weather?"
        if n % 9 == 4 and words[0] != "go"
        else f"Question {n}: name a city in {PLACES[n % 7]}."
        for n in range(TURNS)
    ]
    before = {each.id for each in store.list()}
    answers = hold_chat(words[0], [*words[1:], *questions], url, key)
    calls = sum("weather" in question for question in questions)
    assert len(answers) == TURNS and all(answers)
    assert (len(model.requests), model.refusals) == (TURNS + calls, 0)
    answered = str([text for role, text in model.said() if role == "assistant"])
    assert "Re: Question 1:" not in answered and MARKERS[GAP] in str(model.said())
    assert "one short" in model.said()[0][1]
    [chat] = [store.context(each.id) for each in store.list() if each.id not in before]
    stored = [each for each in chat.history(branch="all") if each["role"] == "user"]
    assert [each["parts"][0]["text"] for each in stored] == questions
    read = sum(usage["prompt_tokens"] for usage in model.usages)
    cached = sum(usage["prompt_tokens_details"]["cached_tokens"] for usage in model.usages)
    new = read - cached
    print(f"{' '.join(words)}: {cached / read:.1%} of {read} prompt tokens cached")
    assert cached / read >= 0.75
    assert new > 3 * model.limit or not model.real_url


@pytest.mark.parametrize(("framework", "mode"), FRAMEWORKS + OTHER_MODES)
@pytest.mark.full
def test_a_framework_holds_a_long_chat(
    node: RunningNode, keys: dict[str, str], store: Store, framework: str, mode: str
):
    with running_model(2_400) as model, running_gateway(node.url, model.url) as gateway:
        check_long_chat(model, store, gateway.url, keys["acme"], framework, mode, "qwen3")


@pytest.mark.timeout(900)
@pytest.mark.parametrize(("framework", "mode"), FRAMEWORKS[: 1 if EFFORT < 1 else None])
@pytest.mark.full
def test_a_framework_holds_a_long_chat_with_a_real_model(
    node: RunningNode, keys: dict[str, str], store: Store, framework: str, mode: str
):
    """This model cannot call tools, so the recording server plays those turns."""
    with running_llama(CONTEXT_TOKENS) as llama, running_model() as model:
        model.real_url = str(llama.base_url)
        model.limit = llama.get("/v1/models").json()["data"][0]["meta"]["n_ctx"]
        with running_gateway(node.url, model.url) as gateway:
            check_long_chat(model, store, gateway.url, keys["acme"], framework, mode, MODEL)


@pytest.mark.full
def test_a_real_server_names_its_limit(node: RunningNode, keys: dict[str, str]):
    with (
        running_llama(512) as llama,
        running_gateway(node.url, str(llama.base_url), key=keys["acme"]) as gateway,
    ):
        turn = [user("Name a city in France."), {"role": "assistant", "content": "Paris."}]
        long = [*turn * 100, turn[0]]
        refused = gateway.post(long, truncation="disabled")
        assert refused.status_code == 400 and "512 tokens" in refused.text
        assert (
            gateway.events(long, max_output_tokens=16)[-1]["response"]["usage"]["input_tokens"]
            < 512
        )


WRITE = '{"cmd": "echo 42 > result.txt"}'


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "calls"),
    [
        ("qwen3", [("exec_command", WRITE)]),
        ("gpt-5.5", [("tool_search", '{"query": "agent"}'), ("exec_command", WRITE)]),
        ("gpt-6-sol", [("exec", json.dumps({"input": f"await tools.exec_command({WRITE})"}))]),
    ],
)
def test_codex_finishes_a_task(
    node: RunningNode,
    keys: dict[str, str],
    store: Store,
    tmp_path: Path,
    name: str,
    calls: list[tuple[str, str]],
):
    npm_packages()
    with running_model() as model, running_gateway(node.url, model.url) as gateway:
        model.plays.extend([call(*each), end("tool_calls")] for each in calls)
        model.plays.append([text("It is written."), end()])
        provider = f'{{name="store", base_url="{gateway.url}", env_key="STORE_KEY"}}'
        words = ["exec", "--skip-git-repo-check", "--sandbox", "danger-full-access", "-m", name]
        words += [
            "-c",
            "model_provider=store",
            "-c",
            f"model_providers.store={provider}",
            "Write 42",
        ]
        (home := tmp_path / "home").mkdir()
        env, before = clean_environment(CODEX_HOME=str(home), STORE_KEY=keys["acme"]), store.key()
        done = subprocess.run(
            [SDKS / "node_modules/.bin/codex", *words],
            cwd=tmp_path,
            env=env,
            input="",
            capture_output=True,
            text=True,
            timeout=200,
            check=False,
        )
    assert done.returncode == 0 and "It is written." in done.stdout, done.stderr
    assert (tmp_path / "result.txt").read_text() == "42\n" and model.said()[-1][0] == "tool"
    assert store.key() == before


def test_the_compliance_tests_pass_and_each_event_fits_the_schema(
    node: RunningNode, keys: dict[str, str], tmp_path: Path
):
    with installing():
        COMPLIANCE.install()
    with (
        running_model() as model,
        running_gateway(node.url, model.url, key=keys["acme"]) as gateway,
    ):
        options = (
            "--base-url",
            gateway.url,
            "--api-key",
            keys["acme"],
            "--model",
            "chat",
            "--verbose",
        )
        print(COMPLIANCE.run(COMPLIANCE.folder / "bin/llm-comply", *options))
        said = [
            chunk({"reasoning": "Hm"}),
            text("A"),
            chunk({"refusal": "No"}),
            call("weather", "{}"),
        ]
        events = []
        for ending in ([end("tool_calls")], [end("length")], []):
            model.plays.append([*said, *ending])
            events += gateway.events("Hi", tools=[WEATHER])
    (file := tmp_path / "events.json").write_text(json.dumps(events))
    COMPLIANCE.run(SDKS / "check_events.py", file)


@pytest.mark.full
def test_the_example_of_the_page_works(gateway: Gateway, model: Model, keys: dict[str, str]):
    page = (ROOT / "docs/using/gateway.md").read_text("utf-8")
    [example] = re.findall(r"```py\n(.*?)```", page, re.DOTALL)
    code = example.replace("http://127.0.0.1:4080/v1", gateway.url).replace("none", keys["acme"])
    with installing():
        PYTHON_SDKS.install()
    PYTHON_SDKS.run("-c", f"import openai\n{code}")
    assert [role for role, _ in model.said()] == ["user", "assistant", "user"]


@pytest.mark.full
def test_s8_openais_sdk_keeps_its_chain_and_equal_text_does_not_join_it(
    gateway: Gateway, keys: dict[str, str]
):
    with installing():
        PYTHON_SDKS.install()
    PYTHON_SDKS.run(SDKS / "resent_history.py", gateway.url, keys["acme"])
