"""The Python examples for app developers run as they stand there, with the real SDKs.

test_web_recipes.py runs those that need a web server.
"""

from collections.abc import Callable

import pytest

from formats.provider import Provider
from support.machine.environments import PYTHON_SDKS
from support.machine.manual import block_with
from support.nodes.processes import RunningNode

ANSWER = "It is 21 degrees and sunny."

pytestmark = pytest.mark.slow


@pytest.fixture
def run(node: RunningNode, provider: Provider) -> Callable[[str], str]:
    """Run a program with the node and the provider, and return what it prints."""
    environment = {"CONTEXTSTORE_URL": node.url, **provider.environment}
    return lambda code: PYTHON_SDKS.run("-c", code, environment=environment)


TURN = """
from contextstore import Store
from openai import OpenAI

store, model = Store(), OpenAI()
function = {"name": "track", "parameters": {"type": "object", "properties": {}}}
instructions, tools = "Be brief.", [{"type": "function", "function": function}]


def run_tools(calls):
    return [{"role": "tool", "tool_call_id": call.id, "content": "Shipped."} for call in calls]


question = {"id": "m-7", "role": "user", "content": "And the bill?"}
print([reply("chat-42", question) for _ in range(2)])
"""

BOT = """
import asyncio
from contextstore import AsyncStore
from openai import AsyncOpenAI

MODEL, store, model, are_stored = "gpt-5.2", AsyncStore(), AsyncOpenAI(), asyncio.Event()


async def ask(window):
    await are_stored.wait()
    return await model.chat.completions.create(model=MODEL, stream=True, **window.request)


async def send_message(room, text):
    print(room, text)


async def main():
    async with store, model, asyncio.TaskGroup() as webhooks:
        for id in "1", "1", "2", "3", "3":
            webhooks.create_task(on_message("7", id, "Hello"))
            while id not in [each.get("id") async for each in store.context("room-7").history()]:
                pass
        are_stored.set()


asyncio.run(main())
"""

OWN_TABLES = """
import asyncio
from openai import AsyncOpenAI


async def main():
    async with model:
        async for chunk in await ask_with([{"role": "user", "content": "Hello"}]):
            print(*(choice.delta.content or "" for choice in chunk.choices), end="")


model = AsyncOpenAI()
asyncio.run(main())
"""


@pytest.mark.full
def test_a_turn_asks_the_model_once(run: Callable[[str], str], provider: Provider) -> None:
    code = block_with("def reply(", "docs/api/turns.md", "python")
    assert run(code + TURN) == f"{[ANSWER] * 2}\n"
    assert len(provider.answered) == 2  # with the tool's result once more


@pytest.mark.full
def test_a_bot_sends_each_answer_once(run: Callable[[str], str], provider: Provider) -> None:
    """The second answer is for the two messages that have waited."""
    code = block_with("def on_message(", "docs/clients/python-recipes.md", "python")
    assert run(code + BOT) == f"7 {ANSWER}\n" * 2
    assert len(provider.answered) == 2


@pytest.mark.full
def test_an_app_with_its_own_tables_uses_fit(run: Callable[[str], str]) -> None:
    assert run(block_with("fit(", "docs/using/moving.md", "python") + OWN_TABLES) == ANSWER
