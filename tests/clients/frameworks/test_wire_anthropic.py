"""Anthropic's SDK sends the same requests with the middleware as without, below the budget."""

from typing import Any

import pytest
from anthropic import AsyncAnthropic
from scripted_apis import ScriptedAPIs, unmarked
from scripted_openai import LONG

from context_windows.frameworks.anthropic import WindowMiddleware

pytestmark = pytest.mark.filterwarnings("ignore:The model .* is not known")


def chat(*contents: Any) -> list[Any]:
    roles = ("user", "assistant")
    return [{"role": roles[at % 2], "content": each} for at, each in enumerate(contents)]


USE = {"type": "tool_use", "id": "fs.read:0", "name": "fs.read", "input": {}}
RESULT = {"type": "tool_result", "tool_use_id": "fs.read:0"}
THINKING = {"type": "thinking", "thinking": "Hm.", "signature": ""}
MARKED = {"type": "text", "text": "Rule.", "cache_control": {"type": "ephemeral", "ttl": "1h"}}
TOOL = {"name": "fs.read", "input_schema": {"type": "object"}}
UNREADABLE = {"role": "user", "content": {"new": "shape"}}
REQUESTS: dict[str, Any] = {
    "no system prompt": {},
    "a system prompt": {"system": "Be brief.", "tools": []},
    "own breakpoints": {"system": [MARKED] * 4},
    "a blank result": {"messages": chat("Hi", [THINKING, USE], [RESULT]), "tools": [TOOL]},
    "a blank answer and a prefill": {"messages": chat("Hi", [], "Well?", "It is ")},
    "a greeting": {"messages": chat("", "Hello", "Hi")[1:]},
    "an unknown block": {"messages": chat([{"type": "hologram", "id": None}])},
    "an unreadable message": {"messages": [UNREADABLE]},
    "unreadable tools": {"tools": [TOOL, TOOL, {"new": 1}]},
}


async def sent(request: Any, model: str, *middleware: WindowMiddleware) -> Any:
    api = ScriptedAPIs()
    client = AsyncAnthropic(api_key="-", http_client=api.http, middleware=middleware)
    await client.messages.create(model=model, max_tokens=9, **{"messages": chat("Hi"), **request})
    return api.bodies[0]


@pytest.mark.parametrize("model", ["claude-opus-5-5", "kimi-k2", "our-deployment"])
@pytest.mark.parametrize("name", REQUESTS)
async def test_a_request_that_fits_is_unchanged(name: str, model: str) -> None:
    request = REQUESTS[name]
    own = await sent(request, model)
    assert await sent(request, model, WindowMiddleware(budget=9000, cache_marks=False)) == own
    marked = await sent(request, model, WindowMiddleware(budget=9000))
    assert unmarked(marked) == unmarked(own)
    assert str(marked).count("cache_control") <= 4


@pytest.mark.parametrize("model", ["claude-opus-5-5", "kimi-k2", "our-deployment"])
@pytest.mark.parametrize("system", [{}, {"system": "Be brief."}])
async def test_a_compaction_leaves_the_rest_unchanged(system: Any, model: str) -> None:
    newest = chat("Hi", [THINKING, USE], [RESULT], "Done.")
    if "claude" in model:  # It would reject those names, and thinking without a signature.
        use, result = {**USE, "id": "c", "name": "read"}, {**RESULT, "tool_use_id": "c"}
        newest = chat("Hi", [use], [{**result, "content": "Text."}], "Done.")
    messages = [*chat(*["Well?", LONG] * 20), *newest, UNREADABLE]
    request = {"messages": messages, "tools": [TOOL], **system}
    body = await sent(request, model, WindowMiddleware(budget=4000, cache_marks=False))
    assert len(body["messages"]) < 40 and body["messages"][-5:] == messages[-5:]
    assert {**body, "messages": messages} == await sent(request, model)
