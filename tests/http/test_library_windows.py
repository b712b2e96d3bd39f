"""The library, the policy preview and a node make the same windows (W13)."""

from pathlib import Path
from random import Random
from typing import Any

import pytest

from context_node.state.messages.histories import write_history
from context_windows import fit
from context_windows.formats import FORMATS
from formats.replays.talks import made_up
from support.api.compared_windows import POLICIES, compared_windows
from support.formats.datasets import SAMPLE, read_conversations
from support.formats.stored_messages import stored
from support.machine.effort import examples
from support.nodes.in_process import node_api

pytestmark = pytest.mark.generated

Json = dict[str, Any]

TOOLS = [{"type": "function", "function": {"name": "find", "parameters": {"type": "object"}}}]


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("policy", POLICIES, ids=lambda policy: policy["strategy"])
async def test_w13_fit_gives_a_nodes_window_in_every_format(tmp_path: Path, policy: Json) -> None:
    conversations, codes = read_conversations(SAMPLE), set()
    settings = {"policy": policy, "budget": 1_200, "instructions": "Be brief.", "tools": TOOLS}
    async with node_api(tmp_path) as api:
        for number, format in enumerate(FORMATS):
            given = stored(conversations[number % len(conversations)]["messages"], "openai")
            messages = write_history(given, FORMATS[(number + 2) % (len(FORMATS) - 1)])
            calls = range(1, len(messages) + 1, 5)
            async for window in compared_windows(api, messages, calls, format, **settings):
                codes.update(each.get("code") for each in window.omitted)
    assert "evicted" in codes


@pytest.mark.slow
async def test_w13_it_does_so_for_generated_chats_of_all_sdks(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        for seed in range(examples(150)):
            talk, format = made_up(seed), FORMATS[seed % len(FORMATS)]
            # A list has only the last revision of a message that grew.
            last = {message.get("id") or at: message for at, message in enumerate(talk.messages)}
            messages = [*last.values()]
            policy = {"strategy": talk.policy.strategy, "config": dict(talk.policy.config)}
            calls, settings = range(len(messages) + 1), {"budget": talk.token_budget}
            async for _ in compared_windows(
                api, messages, calls, format, policy=policy, **settings
            ):
                pass


def disordered(random: Random) -> list[Json]:
    """A chat with late, repeated and missing results, and with pinned and hidden messages."""
    messages: list[Json] = []
    for number in range(60):
        text, call_id = "word " * random.choice((1, 20, 60)), f"c{random.randrange(number + 1)}"
        call = {
            "id": f"c{number}",
            "type": "function",
            "function": {"name": "f", "arguments": "{}"},
        }
        options = {name: True for name in ("pinned", "hidden") if random.random() < 0.03}
        kinds = [
            {"role": random.choice(("user", "user", "assistant", "system")), "content": text},
            {"role": "assistant", "tool_calls": [call]},
            {
                "role": "tool",
                "tool_call_id": random.choice((call_id, f"c{number - 1}")),
                "content": text,
            },
        ]
        messages.append(random.choice(kinds) | options)
    return messages


@pytest.mark.slow
async def test_w13_it_does_so_when_results_come_late_twice_or_never(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        for seed in range(examples(50)):
            messages, format = disordered(Random(seed)), FORMATS[seed % len(FORMATS)]
            settings = {"policy": POLICIES[seed % len(POLICIES)], "budget": 700}
            async for _ in compared_windows(api, messages, range(61), format, **settings):
                pass


@pytest.mark.sampled
@pytest.mark.parametrize("strategy", ["agent", "manual"])
async def test_w13_a_preview_has_the_window_of_fit(tmp_path: Path, strategy: str) -> None:
    messages: list[Json] = []
    for number in range(40):
        find = {"name": "find", "arguments": f'{{"order_id": "ZX{number}77A"}}'}
        messages += [
            {"role": "user", "content": f"My flight leaves from gate {number} on Friday."},
            {"role": "assistant", "tool_calls": [{"id": f"c{number}", "function": find}]},
            {"role": "tool", "tool_call_id": f"c{number}", "content": "It is on its way."},
        ]
    window = fit(messages, model="gpt-5.2", budget=900, policy=strategy, format="parts")
    assert any(each["seq"] is None for each in window.messages), "the list of identifiers or notes"
    settings = {"model": "gpt-5.2", "token_budget": 900, "policy": {"strategy": strategy}}
    async with node_api(tmp_path) as api:
        body = {**settings, "messages": messages, "include_window": True}
        previewed = (await api.call("POST", "/v1/policies/preview", body)).json["after"]["window"]
        assert [each["parts"] for each in previewed["messages"]] == [
            each["parts"] for each in window.messages
        ]


@pytest.mark.slow
async def test_a_previews_stable_share_is_a_share_whatever_the_results_do(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        for seed in range(examples(100)):
            body = {"messages": disordered(Random(seed)), "policy": {"strategy": "last_n"}}
            response = await api.call("POST", "/v1/policies/preview", body | {"token_budget": 700})
            assert 0 <= response.json["after"]["stable_share"] <= 1
