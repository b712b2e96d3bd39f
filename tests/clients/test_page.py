"""The Python examples for app developers run as they stand there, with the real SDKs."""

from collections.abc import Callable

import pytest

from contextstore import Store
from formats.provider import Provider
from support.machine.environments import PYTHON_SDKS
from support.machine.manual import blocks
from support.nodes.processes import RunningNode

ANSWER = "It is 21 degrees and sunny."

pytestmark = pytest.mark.slow


@pytest.fixture
def run(node: RunningNode, provider: Provider) -> Callable[[str], str]:
    """Run a program with the node and the provider, and return what it prints."""
    environment = {"CONTEXTSTORE_URL": node.url, **provider.environment}
    return lambda code: PYTHON_SDKS.run("-c", code, environment=environment)


TURNS = """
function = {"name": "track", "parameters": {"type": "object", "properties": {}}}
instructions, tools = "Be brief.", [{"type": "function", "function": function}]


def run_tools(response):
    calls = response.choices[0].message.tool_calls or []
    return [{"role": "tool", "tool_call_id": call.id, "content": "Shipped."} for call in calls]


question = {"id": "m-7", "role": "user", "content": "And the bill?"}
print([reply("chat-42", question) for _ in range(2)])
"""


@pytest.mark.full
def test_the_examples_of_the_client_run(
    run: Callable[[str], str], provider: Provider, store: Store
) -> None:
    first, turn, streaming, reading, growing = blocks("docs/clients/python.md", "python")
    first = first.replace('"http://127.0.0.1:4000"', "")
    # This example follows the conversation until someone stops it.
    reading = reading.replace("page.head_seq", "5") + "    break\n"
    said = run(first + turn + TURNS + reading + growing + streaming)

    assert said.startswith(f"{[ANSWER] * 2}\nuser Where is my order?\nassistant {ANSWER}\n")
    assert "\n6 [{" in said
    assert len(provider.answered) == 5
    assert store.context("chat-43").page().siblings == {3: [2, 3]}
    *messages, grown = store.context("chat-42").history()
    assert grown["parts"] == [{"type": "text", "text": "It is on its way."}]
    assert not grown.get("open")
    roles = [message["role"] for message in messages]
    assert roles == ["user", "assistant", "user", "assistant", "tool", "assistant"]
