"""The manual's recipes for web frameworks run as they stand there, in servers of two workers."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any
from uuid import uuid4

import httpx
import pytest

from contextstore import Context
from formats.provider import Provider
from support.clients.web_apps import browser, open_tab, serving
from support.machine.manual import block_with, blocks
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode
from support.pages.tabs import chunks_in, outline, rebuilt
from support.turns.puppet import running_puppet

pytestmark = [pytest.mark.slow, pytest.mark.full]

PATH = "docs/clients/python.md"


def recipe(words: str) -> str:
    return block_with(words, PATH, "python")


def other_recipe(words: str) -> str:
    return block_with(words, "docs/clients/python-recipes.md", "python")


LOGIN = """
def signed_in(request: Request):
    return request.cookies["user"]

app.dependency_overrides[current_user] = signed_in
"""

FASTAPI = "".join(map(recipe, ["FastAPI(", "def run_tool(", "def chats("])) + LOGIN

FOR_CLAUDE = {
    "from openai": "from anthropic",
    "AsyncOpenAI": "AsyncAnthropic",
    "gpt-5.2": "claude-opus-5-5",
    "model.chat.completions.create(": "model.messages.create(max_tokens=4096, ",
    ', "stream_options": {"include_usage": True}': "",
    'format="openai"': 'format="anthropic"',
}

PAYING = """
TOOLS = [{"name": "pay", "parameters": {"type": "object"}, "needs_approval": True}]
SETTINGS = {"model": MODEL, "tools": TOOLS}
run_tool = lambda call: "Paid."
"""

SYNC = f"""
from contextstore import Store
from openai import OpenAI

MODEL, store, model = "gpt-5.2", Store(), OpenAI()
{FASTAPI[FASTAPI.index("def ask(") : FASTAPI.index("async def answer(")]}
{PAYING}
"""

DJANGO = f"""{SYNC}
from django.conf import settings
from django.core.wsgi import get_wsgi_application

current_user = lambda request: request.COOKIES["user"]
{other_recipe("from django")}
settings.configure(ROOT_URLCONF="recipe", ALLOWED_HOSTS=["*"], MIDDLEWARE=["recipe.Refusals"])
app = get_wsgi_application()
"""

FLASK = f"""{SYNC}
from flask import Flask

app = Flask("recipe")
current_user = lambda request: request.cookies["user"]
{other_recipe("from flask")}
"""


def test_the_first_file_answers_as_printed(
    node: RunningNode, provider: Provider, tmp_path: Path
) -> None:
    port, live = free_port(), f"/chats/{uuid4().hex}/live"
    (tmp_path / "chat.py").write_text(recipe("FastAPI("))
    environment = {"CONTEXTSTORE_URL": node.url, **provider.environment}
    with serving("uvicorn", "chat:app", port, tmp_path, **environment), browser(port) as http:
        http.post(live, json={"message": asking("q", "Warm?")}).raise_for_status()

        with open_tab(http, live) as tab:
            assert tab.read_ending(2)[1] == "completed"


@pytest.mark.parametrize("changes", [{}, FOR_CLAUDE], ids=["openai", "anthropic"])
def test_the_recipe_for_fastapi_runs_a_tool_with_either_sdk(
    node: RunningNode, provider: Provider, tmp_path: Path, changes: dict[str, str]
) -> None:
    code, port, path = FASTAPI, free_port(), f"/chats/{uuid4().hex}"
    for old, new in changes.items():
        assert old in code
        code = code.replace(old, new)
    (tmp_path / "recipe.py").write_text(code)
    environment = {"CONTEXTSTORE_URL": node.url, **provider.environment}
    with serving("uvicorn", "recipe:app", port, tmp_path, **environment), browser(port) as http:
        live = f"{path}/live"
        http.post(live, json={"message": asking("q", "Warm?")}).raise_for_status()

        with open_tab(http, live) as tab:
            assert tab.read_ending(2) == ("It is 21 degrees and sunny.", "completed")
        assert http.delete(live).is_success
        with browser(port, "bob") as other:
            assert other.get(live).status_code == other.delete(live).status_code == 404

        edited = {"message": asking("q", "Cold?"), "messageId": "q"}
        http.post(live, json=edited).raise_for_status()
        http.post(live, json=edited | {"trigger": "regenerate-message"}).raise_for_status()
        titles = {row["id"]: row["title"] for row in http.get("/chats").json()["chats"]}
        assert titles[path.removeprefix("/chats/")] == "Cold?"
        assert http.delete(path).is_success and http.get(live).status_code == 404
        deleted = httpx.get(f"{node.url}/v1/contexts/{path.removeprefix('/chats/')}").json()
        assert deleted["status"] == "tombstoned" and deleted["expires_at"]
        assert http.delete("/chats").is_success and not http.get("/chats").json()["chats"]


@pytest.mark.parametrize("code", [DJANGO, FLASK], ids=["django", "flask"])
def test_an_answer_outlives_its_tab_and_a_shutdown_of_gunicorn(
    node: RunningNode, chat: Context, tmp_path: Path, code: str
) -> None:
    port, path = free_port(), f"/chats/{chat.id}/live"
    (tmp_path / "recipe.py").write_text(code)
    with running_puppet() as puppet, browser(port) as http, browser(port, "bob") as other:
        model = {"OPENAI_BASE_URL": f"{puppet.url}/v1", "OPENAI_API_KEY": "none"}
        environment = {"CONTEXTSTORE_URL": node.url, **model}
        with serving("gunicorn", "recipe:app", port, tmp_path, **environment) as server:
            http.post(path, json={"message": asking("q", "Oslo?")}).raise_for_status()
            call = puppet.calls["", "model"].get(timeout=60)
            with open_tab(http, path) as closed:
                call.say("Cold")
                closed.read_text("Cold")
            with open_tab(http, path, closed) as tab:
                call.say(" and")
                tab.read_text("Cold and")
            assert other.get(path).status_code == 404
            since = http.get("/chats").json()["since"]
            pin = {"user": "ada", "id": chat.id, "own": {"pinned": True}}
            http.post("/chats", json=pin).raise_for_status()
            (row,) = http.get("/chats", params={"since": since, "wait": ""}).json()["chats"]
            assert (row["id"], row["own"]) == (chat.id, pin["own"])
            http.close()
            other.close()

            def have_left() -> bool:
                call.say(" ")  # A thread notices a closed tab only when it sends something.
                return "".join(server.errors).count("Worker exiting") == 2

            server.send(signal.SIGTERM)
            wait_until(have_left, "the workers to begin their exit", 60, every_s=0.1)
            call.finish("wet.")
            assert server.wait_end() == 0

    answer = chat.message(2)
    assert (answer.text.split(), answer.ending) == (["Cold", "and", "wet."], "completed")
    assert "Traceback" not in (log := "".join(server.errors)), log


def test_an_answer_has_the_sources_of_its_passages(
    node: RunningNode, provider: Provider, tmp_path: Path
) -> None:
    port, path = free_port(), f"/chats/{uuid4().hex}/live"
    code = FASTAPI.replace("run_tool=run_tool", "run_tool=run_tool, passages=search")
    (tmp_path / "recipe.py").write_text(code + recipe("def search("))
    environment = {"CONTEXTSTORE_URL": node.url, **provider.environment}
    with serving("uvicorn", "recipe:app", port, tmp_path, **environment), browser(port) as http:
        http.post(path, json={"message": asking("q", "Can I send it back?")}).raise_for_status()
        with open_tab(http, path) as tab:
            assert tab.read_ending(2)[1] == "completed"

    sources = [part for part in tab.messages[1]["parts"] if part["type"] == "source-url"]
    assert [source["url"] for source in sources] == ["/help/returns"]


FOR_REACT = {
    "fastapi": FASTAPI + PAYING + other_recipe("def post_chat("),
    "django": DJANGO,
    "flask": FLASK,
}

OWN_PROTOCOL = f"""{FASTAPI}
async def ask(window):
    yield "Cold"
    yield "."

to_event = lambda item: getattr(item, "ending", item) + "|"
{other_recipe("def stream_answer")}
@app.post("/own/{{chat_id}}")
def own(chat_id: str):
    question = dict(id="q", role="user", content="Oslo?")
    return StreamingResponse(stream_answer(store.context(chat_id), question, "openai"))
"""


def post_as_use_chat(http: httpx.Client, id: str, *messages: Any) -> Iterator[dict[str, Any]]:
    """Send the request at once, and return the chunks of its response."""
    body = {"id": id, "messages": messages, "trigger": "submit-message"}
    response = http.send(http.build_request("POST", "/api/chat", json=body), stream=True)
    assert response.raise_for_status().headers["Content-Type"].startswith("text/event-stream")

    def chunks() -> Iterator[dict[str, Any]]:
        with closing(response):
            yield from chunks_in(response.iter_bytes())

    return chunks()


def asking(id: str, text: str = "Pay!") -> dict[str, Any]:
    return {"id": id, "role": "user", "parts": [{"type": "text", "text": text}]}


@pytest.mark.parametrize("framework", FOR_REACT)
def test_use_chat_gets_an_approval_a_reload_and_a_stop(
    node: RunningNode, tmp_path: Path, framework: str
) -> None:
    port, id = free_port(), uuid4().hex
    live, server = f"/chats/{id}/live", "uvicorn" if framework == "fastapi" else "gunicorn"
    (tmp_path / "recipe.py").write_text(FOR_REACT[framework])
    with ExitStack() as stack:
        puppet = stack.enter_context(running_puppet())
        model = {"OPENAI_BASE_URL": f"{puppet.url}/v1", "OPENAI_API_KEY": "none"}
        environment = {"CONTEXTSTORE_URL": node.url, **model}
        stack.enter_context(serving(server, "recipe:app", port, tmp_path, **environment))
        http, other = stack.enter_context(browser(port)), stack.enter_context(browser(port, "bob"))
        calls = puppet.calls["", "model"]

        chunks = post_as_use_chat(http, id, asking("1"))
        calls.get(timeout=60).call_tool("pay")
        paused = rebuilt(chunks)
        assert outline(paused) == ["tool-pay approval-requested"]

        paused["parts"][-1]["state"] = "approval-responded"
        paused["parts"][-1]["approval"]["approved"] = True
        chunks = post_as_use_chat(http, id, asking("1"), paused)
        (call := calls.get(timeout=60)).finish("Done.")
        assert outline(rebuilt(chunks, paused)) == ["tool-pay output-available", "Done."]
        assert call.window == ["user: Pay!", "call", "tool: Paid."]

        chunks = post_as_use_chat(http, id, asking("2"))
        calls.get(timeout=60).say("Wait")
        with open_tab(http, live) as tab:
            tab.read_text("Wait")
            assert other.delete(live).status_code == other.get(live).status_code == 404
            assert http.delete(live).is_success
            assert tab.read_ending(4) == ("Wait", "stopped")
        assert outline(rebuilt(chunks)) == ["Wait"]

        assert len(http.get(f"{live}?tree").json()["messages"]) == 4
        forged = {"id": id, "messages": [{**asking("3"), "role": "system"}]}
        assert http.post("/api/chat", json=forged).status_code == 400


def test_the_whole_path_has_an_approval_a_source_a_guard_and_a_limit(
    node: RunningNode, tmp_path: Path
) -> None:
    port, id, user = free_port(), uuid4().hex, uuid4().hex
    code = "".join(blocks(PATH, "python")).replace("answers=50", "answers=3")
    (tmp_path / "chat.py").write_text(code + other_recipe("def post_chat(") + LOGIN)
    with ExitStack() as stack:
        puppet = stack.enter_context(running_puppet())
        model = {"OPENAI_BASE_URL": f"{puppet.url}/v1", "OPENAI_API_KEY": "none"}
        environment = {"CONTEXTSTORE_URL": node.url, **model}
        stack.enter_context(serving("uvicorn", "chat:app", port, tmp_path, **environment))
        http, calls = stack.enter_context(browser(port, user)), puppet.calls["", "model"]

        chunks = post_as_use_chat(http, id, asking("1"))
        calls.get(timeout=60).call_tool("refund")
        paused = rebuilt(chunks)
        assert "/help/returns" in [part.get("url") for part in paused["parts"]]
        paused["parts"][-1]["state"] = "approval-responded"
        paused["parts"][-1]["approval"]["approved"] = True
        chunks = post_as_use_chat(http, id, asking("1"), paused)
        (call := calls.get(timeout=60)).finish("Done.")
        assert outline(rebuilt(chunks, paused))[-2:] == ["tool-refund output-available", "Done."]
        assert call.window[-1] == "tool: It is paid back."

        for attempt in "23":
            chunks = post_as_use_chat(http, id, asking(attempt, "My password is hunter2."))
            assert "Please do not send passwords." in str(list(chunks))
        refused = http.post(f"/chats/{id}/live", json={"message": asking("4")})
        assert refused.status_code == 429
        assert refused.text == "You have reached your limit of 3 answers."
        assert puppet.is_unasked("")
        assert [row["id"] for row in http.get("/chats").json()["chats"]] == [id]


def test_another_worker_finishes_the_answer_of_the_path(node: RunningNode, tmp_path: Path) -> None:
    port, live = free_port(), f"/chats/{uuid4().hex}/live"
    first, *others = blocks(PATH, "python")
    deploys = block_with("keep_taking_over", "docs/using/production.md", "python")
    code = first.replace("app = FastAPI(", f"{deploys}\napp = FastAPI(") + "".join(others)
    (tmp_path / "chat.py").write_text(code)
    with running_puppet() as puppet, browser(port) as http:
        model = {"OPENAI_BASE_URL": f"{puppet.url}/v1", "OPENAI_API_KEY": "none"}
        environment, calls = {"CONTEXTSTORE_URL": node.url, **model}, puppet.calls["", "model"]
        with serving("uvicorn", "chat:app", port, tmp_path, **environment):
            http.post(live, json={"message": asking("q")}).raise_for_status()
            calls.get(timeout=60)  # It never responds, so the worker's end interrupts it.

        with serving("uvicorn", "chat:app", port, tmp_path, **environment):
            calls.get(timeout=60).finish("Done.")
            with open_tab(http, live) as tab:
                tab.read_text("Done.")


def test_a_page_keeps_a_protocol_of_its_own(node: RunningNode, tmp_path: Path) -> None:
    port, path = free_port(), f"/own/{uuid4().hex}"
    (tmp_path / "recipe.py").write_text(OWN_PROTOCOL)
    environment = {"CONTEXTSTORE_URL": node.url, "OPENAI_API_KEY": "none"}
    with serving("uvicorn", "recipe:app", port, tmp_path, **environment), browser(port) as http:
        assert http.post(path).text == "Cold|.|completed|"
        assert http.post(path).text == "completed|"
