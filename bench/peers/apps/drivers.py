"""Installs and runs the real apps. Each function takes a base URL and a model's name.

An app gets a temporary HOME, and a project with AGENTS.md and notes to read. It runs without its
interactive screen.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import httpx

from support.gateway.app_sessions import RULE, prose
from support.gateway.llama import served
from support.gateway.model_server import Json
from support.machine.environments import ROOT, Environment
from support.machine.project_tools import tool
from support.machine.waiting import wait_until

HERE = Path(__file__).resolve().parent
NPM = ROOT / "build/peers/apps/npm"
DRIVER = "Wilhelmina"
NOTES, NOTE_TOKENS = 52, 2_000
TASKS = [f"Question {number}: read the next notes." for number in range(1, 5)]
LETTERS = [f"Question {number}: which is late?\n{prose(number, 5_200)}" for number in range(1, 21)]
"""Long questions, for apps without tools."""
NO_TELEMETRY = {
    "CLINE_NO_AUTO_UPDATE": "1",
    "DO_NOT_TRACK": "1",
    "HF_HUB_OFFLINE": "1",
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
    "OFFLINE_MODE": "true",
    "OPENCODE_DISABLE_AUTOUPDATE": "1",
    "OPENCODE_DISABLE_MODELS_FETCH": "1",
    "PI_OFFLINE": "1",
    "QWEN_USAGE_STATISTICS_ENABLED": "false",
    # Anything else that leaves the machine meets a closed port.
    "HTTPS_PROXY": "http://127.0.0.1:9",
    "NO_PROXY": "127.0.0.1,localhost",
}


class Home:
    """Runs commands in the project of a temporary HOME."""

    def __init__(self, folder: Path, programs: str) -> None:
        self.folder, self.project = folder, folder / "project"
        self.variables = {"HOME": str(folder), "PATH": f"{programs}:{os.defpath}", **NO_TELEMETRY}

    def write(self, path: str, content: object) -> None:
        file = self.folder / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(content if isinstance(content, str) else json.dumps(content))

    def run(self, *words: str | Path, typed: str = "", **variables: str) -> str:
        done = subprocess.run(
            words,
            cwd=self.project,
            env=self.variables | variables,
            input=typed,
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )
        assert done.returncode == 0, f"{words[0]}: {done.stdout[-500:]}{done.stderr[-1500:]}"
        return done.stdout


def llm(url: str, model: str) -> None:
    with home(python_programs("llm")) as app:
        app.write(
            "extra-openai-models.yaml", [{"model_id": model, "model_name": model, "api_base": url}]
        )
        for turn, question in enumerate(LETTERS):
            words = ["--continue"] if turn else ["--system", RULE]
            app.run("llm", "-m", model, *words, question, LLM_USER_PATH=str(app.folder))


def smolagents(url: str, model: str) -> None:
    with home(python_programs("llm")) as app:
        app.run("python", HERE / "smolagents_app.py", url, model, *TASKS)


def aider(url: str, model: str) -> None:
    with home(python_programs("aider")) as app:
        app.write("project/shop.py", f"# {RULE}\nPRICE = 3\n")
        words = ["aider", "--model", f"openai/{model}", "--openai-api-base", url, "shop.py"]
        words += ["--no-git", "--no-analytics", "--no-check-update", "--no-show-model-warnings"]
        typed = "".join(question.replace("\n", " ") + "\n" for question in LETTERS)
        app.run(
            *words, "--no-fancy-input", "--no-show-release-notes", typed=typed, OPENAI_API_KEY="any"
        )


def pi(url: str, model: str, questions: Sequence[str] = TASKS) -> None:
    with home(npm_programs()) as app:
        local = {"baseUrl": url, "api": "openai-completions", "apiKey": "any"}
        local_models = {**local, "models": [{"id": model}]}
        app.write(".pi/agent/models.json", {"providers": {"local": local_models}})
        for question in questions:
            app.run("pi", "--model", f"local/{model}", "--continue", "--print", question)


def qwen_code(url: str, model: str) -> None:
    with home(npm_programs()) as app:
        variables = {"OPENAI_BASE_URL": url, "OPENAI_MODEL": model, "OPENAI_API_KEY": "any"}
        for turn, question in enumerate(TASKS):
            words = ["--auth-type", "openai", "--yolo", *["--continue"] * bool(turn)]
            app.run("qwen", *words, "--prompt", question, **variables)


def opencode(url: str, model: str) -> None:
    with home(npm_programs()) as app:
        local = {"npm": "@ai-sdk/openai-compatible", "options": {"baseURL": url}}
        settings = {"provider": {"local": {**local, "models": {model: {}}}}}
        app.write("project/opencode.json", {**settings, "model": f"local/{model}"})
        for turn, question in enumerate(TASKS):
            app.run("opencode", "run", *["--continue"] * bool(turn), question)


def codex(url: str, model: str) -> None:
    with home(npm_programs()) as app:
        settings = f"""
            model = "{model}"
            model_provider = "local"
            sandbox_mode = "danger-full-access"  # Containers lack what the sandbox needs.
            analytics.enabled = false
            model_providers.local = {{ name = "local", base_url = "{url}" }}
        """
        app.write(".codex/config.toml", settings)
        for turn, question in enumerate(TASKS):
            words = ["resume", "--last"] if turn else []
            app.run("codex", "exec", "--skip-git-repo-check", *words, question)


def cline(url: str, model: str) -> None:
    """One task, because a run without its screen does not resume a chat."""
    with home(npm_programs()) as app:
        program = NPM / "node_modules/cline/bin/cline"
        provider = ["--provider", "openai-compatible", "--apikey", "any", "--baseurl", url]
        app.run(program, "auth", *provider, "--modelid", model)
        # By default it starts a daemon, which would outlive the benchmark.
        app.run(program, "--act", TASKS[0], CLINE_SESSION_BACKEND_MODE="local")


def claude_code(url: str, model: str) -> None:
    with home(npm_programs()) as app:
        variables = {"ANTHROPIC_BASE_URL": url.removesuffix("/v1"), "ANTHROPIC_API_KEY": "any"}
        variables["CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC"] = "1"
        words = ["--model", model, "--allowedTools", "Bash(cat:*)", "--print", TASKS[0]]
        program = NPM / "node_modules/@anthropic-ai/claude-code/cli-wrapper.cjs"
        app.run("node", program, *words, **variables)


def open_webui(
    url: str,
    model: str,
    questions: Sequence[str] = LETTERS,
    *,
    users: int = 1,
    system: str = RULE,
    attachment: str = "",
) -> None:
    """Each user has one chat, by the requests that the browser sends."""
    with home(python_programs("open_webui")) as app:
        variables = app.variables | {"OPENAI_API_BASE_URL": url, "OPENAI_API_KEY": "any"}
        variables |= {"DATA_DIR": str(app.folder), "WEBUI_SECRET_KEY": "a-secret-" * 4}
        variables |= {"USE_SLIM_DOCKER": "true", "ENABLE_OLLAMA_API": "false"}
        settings = [f"{name}={value}" for name, value in variables.items()]
        command = ["env", "-i", *settings, "open-webui", "serve", "--host", "127.0.0.1"]
        with served(command, "/health") as http:
            for user in range(users):
                account = {"name": "A", "email": f"{user}@example.com", "password": "A-password-1"}
                path = "/api/v1/auths/add" if user else "/api/v1/auths/signup"
                token = _json(http.post(path, json=account | {"role": "admin"}))["token"]
                http.headers["Authorization"] = f"Bearer {token}"
                _chat_in_open_webui(http, model, questions, system, attachment)


def _chat_in_open_webui(
    http: httpx.Client, model: str, questions: Sequence[str], system: str, attachment: str
) -> None:
    body: Json = {"model": model, "stream": True, "session_id": "browser", "parent_id": None}
    body["messages"] = [{"role": "system", "content": system}]
    if attachment:
        body["files"] = [{"type": "text", "name": "list", "content": attachment, "context": "full"}]
    for turn, question in enumerate(questions):
        message = {"id": f"q{turn}", "parentId": body["parent_id"], "role": "user"}
        body |= {"id": f"a{turn}", "user_message": message | {"content": question}}
        tasks = ["follow_up_generation", *([] if turn else ["title_generation", "tags_generation"])]
        body["background_tasks"] = dict.fromkeys(tasks, True)
        body["variables"] = {"{{CURRENT_DATETIME}}": f"2026-01-01 12:{turn:02}:00"}
        chat_id = _json(http.post("/api/chat/completions", json=body))["chat_id"]
        body |= {"chat_id": chat_id, "parent_id": f"a{turn}"}
        wait_until(partial(_is_idle, http, chat_id), "Open WebUI has the answer", every_s=0.1)
        chat = _json(http.get(f"/api/v1/chats/{chat_id}"))["chat"]
        answer = chat["history"]["messages"][f"a{turn}"]
        assert answer["done"] and not answer.get("error"), answer


def _is_idle(http: httpx.Client, chat_id: str) -> bool:
    return not _json(http.get(f"/api/tasks/chat/{chat_id}"))["task_ids"]


def _json(response: httpx.Response) -> Json:
    assert response.is_success, response.text
    found: Json = response.json()
    return found


@contextmanager
def home(programs: str) -> Iterator[Home]:
    with tempfile.TemporaryDirectory() as folder:
        app = Home(Path(folder), programs)
        app.write("project/AGENTS.md", RULE)
        app.write("project/driver.txt", f"{DRIVER} drives the van.")
        for number in range(1, NOTES + 1):
            app.write(f"project/notes/{number}.txt", prose(number, NOTE_TOKENS))
        yield app


def python_programs(name: str) -> str:
    """Installs the environment of a folder here, and returns its PATH."""
    lock = f"bench/peers/apps/{name}/requirements.lock"
    environment = Environment(f"peers/apps/{name}", lock, "apps-python")
    NPM.parent.mkdir(parents=True, exist_ok=True)
    environment.install()
    return str(environment.folder / "bin")


def npm_programs() -> str:
    """Installs the packages of package-lock.json, and returns their PATH."""
    node = tool("programs").install("node")
    lock, installed = HERE / "package-lock.json", NPM / "installed.json"
    if not installed.exists() or installed.read_bytes() != lock.read_bytes():
        print("installing the apps of npm into build/ (only once, 1.2 GB)", file=sys.stderr)
        NPM.mkdir(parents=True, exist_ok=True)
        for file in HERE.glob("package*.json"):
            shutil.copy(file, NPM)
        variables = {**os.environ, "PATH": f"{node}:{os.environ['PATH']}"}
        # `npm ci` refuses a lock that lacks an optional package of another platform.
        install = ["npm", "install", "--no-save", "--ignore-scripts", "--no-audit", "--silent"]
        for words in (install, ["node", "node_modules/opencode-ai/postinstall.mjs"]):
            subprocess.run(words, cwd=NPM, env=variables, check=True)
        shutil.copy(lock, installed)
    return f"{NPM}/node_modules/.bin:{node}"
