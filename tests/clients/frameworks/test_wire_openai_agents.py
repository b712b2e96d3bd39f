"""What the Agents SDK sends with the library's filter, with the store's session, and without."""

from typing import Any

import httpx
import pytest
from agents import (
    Agent,
    ModelSettings,
    OpenAIChatCompletionsModel,
    OpenAIResponsesModel,
    RunConfig,
    Runner,
    SQLiteSession,
    function_tool,
)
from scripted_apis import ScriptedAPIs, unmarked
from scripted_openai import LONG

from context_windows import FitWarning
from context_windows.frameworks.openai_agents import WindowFilter
from contextstore import AsyncStore
from contextstore.frameworks.openai_agents import ContextStoreSession

pytestmark = pytest.mark.filterwarnings("ignore:The model .* is not known")

TOOLS: Any = [
    function_tool(lambda: LONG, name_override="read"),
    function_tool(lambda: "", name_override="silent"),
    function_tool(lambda: "Paid.", name_override="pay", needs_approval=True),
]
APIS = [OpenAIResponsesModel, OpenAIChatCompletionsModel]
IMAGE = {"type": "input_image", "image_url": "https://example.com/a.png", "detail": "low"}
INPUT: Any = [
    {"role": "assistant", "content": "Hello."},
    {"role": "user", "content": " "},
    {"role": "developer", "content": "Be kind."},
    {"role": "user", "content": [{"type": "input_text", "text": "Look."}, IMAGE]},
]


async def run(agent: Agent, input: Any, filter: Any, **options: Any) -> Any:
    config = RunConfig(
        tracing_disabled=True,
        call_model_input_filter=filter,
        nest_handoff_history=True,
        group_id="chat",  # Otherwise each run has a random cache key.
    )
    return await Runner.run(agent, input, run_config=config, max_turns=50, **options)


@pytest.mark.parametrize("kind", APIS)
@pytest.mark.parametrize(
    "name", ["gpt-5.2", "gpt-5.6", "gemini-3-pro", "deepseek-chat", "mistral", "our-deployment"]
)
async def test_a_run_that_fits_is_unchanged(kind: Any, name: str) -> None:
    bodies = []
    for filter in (None, WindowFilter(budget=8000)):
        api = ScriptedAPIs("read", "silent")
        agent = Agent("a", instructions="Be brief.", model=kind(name, api.openai), tools=TOOLS)
        items = (await run(agent, INPUT, filter)).to_input_list()
        await run(agent, [*items, {"role": "user", "content": "And?"}], filter)
        bodies.append(unmarked(api.bodies))
    assert bodies[0] == bodies[1]


@pytest.mark.filterwarnings("ignore")  # LiteLLM has many of its own.
async def test_claude_gets_only_breakpoints_added(monkeypatch: pytest.MonkeyPatch) -> None:
    async def send(client: Any, request: Any, **options: Any) -> httpx.Response:
        return httpx.Response(200, json=api.respond(request).json(), request=request)

    monkeypatch.setenv("LITELLM_LOCAL_MODEL_COST_MAP", "True")
    monkeypatch.setattr(httpx.AsyncClient, "send", send)
    model, thinking = (
        "litellm/anthropic/claude-opus-4-5",
        ModelSettings(reasoning={"effort": "high"}),
    )
    agent = Agent("a", instructions="Be brief.", model=model, model_settings=thinking, tools=TOOLS)
    bodies = []
    for filter in (None, WindowFilter(budget=8000)):
        api = ScriptedAPIs("read", "silent")
        await run(agent, "Look.", filter)
        bodies.append(unmarked(api.bodies))
    assert bodies[0] == bodies[1] and "cache_control" in api.last


APPROVAL = {"type": "mcp_approval_response", "approval_request_id": "mcpr_1", "approve": True}


@pytest.mark.parametrize("input", ["Hi", [APPROVAL], [APPROVAL, INPUT[-1]]])
async def test_a_conversation_that_openai_keeps_is_passed_on_with_a_warning(input: Any) -> None:
    async def bodies(filter: Any) -> Any:
        api = ScriptedAPIs("read")
        agent = Agent("a", model=OpenAIResponsesModel("gpt-5.2", api.openai), tools=TOOLS)
        await run(agent, input, filter, previous_response_id="resp_0")
        return api.bodies

    with pytest.warns(FitWarning, match="Remove previous_response_id"):
        assert await bodies(WindowFilter(budget=8000)) == await bodies(None)


@pytest.fixture(params=["library", "store"])
def window(request: pytest.FixtureRequest, async_store: AsyncStore, chat_id: str) -> Any:
    """The arguments of `run` for a small window."""
    if request.param == "library":
        fit = WindowFilter(budget=2500, rejection_prefix="Rejected:")
        return {"filter": fit, "session": SQLiteSession(chat_id)}
    session = ContextStoreSession(chat_id, async_store, budget=2500)
    return {"filter": session.fit, "session": session}


@pytest.mark.parametrize("kind", APIS)
async def test_the_reason_for_a_rejection_outlasts_compactions(kind: Any, window: Any) -> None:
    api = ScriptedAPIs("pay", *["read"] * 10, "", *["read"] * 10)
    agent = Agent("a", model=kind("gpt-5.2", api.openai), tools=TOOLS)
    stopped = await run(agent, "Pay the bill.", **window)
    state = stopped.to_state()
    state.reject(
        stopped.interruptions[0], rejection_message="Rejected: Never pay on a day of rain."
    )
    await run(agent, state, **window)
    await run(agent, "Go on.", **window)
    assert api.last.count(LONG) < 10 and "Never pay on a day of rain." in api.last
    assert "'metadata'" not in str(api.bodies)


@pytest.mark.parametrize("kind", APIS)
async def test_the_task_in_a_nested_history_outlasts_compactions(kind: Any, window: Any) -> None:
    api = ScriptedAPIs("transfer_to_b", *["read"] * 20)
    model = kind("gpt-5.2", api.openai)
    agent = Agent("a", model=model, handoffs=[Agent("b", model=model, tools=TOOLS)])
    await run(agent, "Count the sunny days.", **window)
    assert api.last.count(LONG) < 10 and "Count the sunny days." in api.last
    assert "'metadata'" not in str(api.bodies)


@pytest.mark.parametrize("task", ["Count the days.", "Count the days.\nBe exact."])
@pytest.mark.parametrize("kind", APIS)
async def test_a_long_nested_history_keeps_its_task(kind: Any, task: str, window: Any) -> None:
    reads = ["read"] * 4
    api = ScriptedAPIs(*reads, "", *reads, "transfer_to_b", *reads, "read")
    model = kind("gpt-5.2", api.openai)
    agent = Agent("a", model=model, tools=TOOLS, handoffs=[Agent("b", model=model, tools=TOOLS)])
    await run(agent, "Read.", **window)
    await run(agent, task, **window)
    for body in api.bodies[-6:]:
        items = body.get("input") or body["messages"]
        (nested,) = [each["content"] for each in items if "</CONVERSATION HISTORY>" in str(each)]
        assert ":\n<CONVERSATION HISTORY>\n1. user: Read.\n" in nested
        assert "Count the days." in nested and len(str(body)) < 12_000
