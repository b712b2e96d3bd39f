"""The scripted provider counts and caches as the real ones do."""

from typing import Any

import pytest

from context_windows import count
from formats.provider import Answer, Meter, Request, Usage
from formats.provider.apis import Refused, anthropic
from formats.provider.billing import input_cost
from support.ways_in.coding_run import FULL, SHORT, coding_run

CLAUDE = "claude-opus-5-5"
BREAKPOINT = {"cache_control": {"type": "ephemeral"}}
LONG = "word " * 2_000


def charge(meter: Meter, format: str, model: str, **body: Any) -> Usage:
    tools = {tool["name"]: {} for tool in body.get("tools", ())}
    return meter.charge(Request(format, model, body, body, [], tools), Answer())


def chat(length: int, *breakpoints: int) -> list[dict[str, Any]]:
    """A long question and further messages, each of one block."""
    blocks = [{"type": "text", "text": "Go on." if at else LONG} for at in range(length)]
    return [
        {"role": "user", "content": [block | BREAKPOINT if at in breakpoints else block]}
        for at, block in enumerate(blocks)
    ]


def test_claude_caches_nothing_without_a_breakpoint() -> None:
    meter = Meter()
    first, second = (charge(meter, "anthropic", CLAUDE, messages=chat(3)) for _ in range(2))
    assert input_cost(first) == input_cost(second) == first.input


@pytest.mark.parametrize(("added", "is_read"), [(19, True), (20, False)])
def test_claude_looks_back_20_blocks_from_a_breakpoint(added: int, is_read: bool) -> None:
    meter = Meter()
    first = charge(meter, "anthropic", CLAUDE, messages=chat(1, 0))
    second = charge(meter, "anthropic", CLAUDE, messages=chat(1 + added, added))
    assert input_cost(first) == 1.25 * first.input
    assert second.cache_read == (first.input if is_read else 0)
    assert second.cache_read + second.cache_written == second.input


def test_claude_writes_only_at_breakpoints_and_the_top_level_one_is_at_the_end() -> None:
    meter = Meter()
    first = charge(meter, "anthropic", CLAUDE, messages=chat(3), **BREAKPOINT)
    assert charge(meter, "anthropic", CLAUDE, messages=chat(2, 1)).cache_read == 0
    assert charge(meter, "anthropic", CLAUDE, messages=chat(4, 3)).cache_read == first.input


def test_claude_refuses_a_fifth_breakpoint() -> None:
    body = {"messages": chat(5, 0, 1, 2, 3)}
    anthropic.window(body)
    with pytest.raises(Refused, match="Found 5"):
        anthropic.window(body | BREAKPOINT)


def test_gpt_caches_each_beginning_in_steps_of_128_tokens() -> None:
    meter = Meter()
    first = charge(meter, "openai", "gpt-5.2", messages=chat(30))
    second = charge(meter, "openai", "gpt-5.2", messages=chat(1))
    assert input_cost(first) == first.input
    assert second.cache_read == second.input // 128 * 128


@pytest.mark.slow
@pytest.mark.parametrize("model", ["gpt-5.2", "gemini-3-pro", CLAUDE])
def test_the_count_of_a_text_is_a_little_below_the_librarys(model: str) -> None:
    """The library has the real tokenizers of GPT and Gemini."""
    run = coding_run(SHORT)
    *results, log = sorted(run.results.values(), key=len)
    for text, share_min in ((run.instructions, 0.95), ("\n".join(results), 0.95), (log, 0.6)):
        messages = [{"role": "user", "content": text}]
        ours = charge(Meter(), "openai", model, messages=messages).input
        assert share_min <= ours / count(messages, model=model) <= 1


@pytest.mark.slow
def test_the_largest_result_has_ten_times_the_budget() -> None:
    messages = [{"role": "user", "content": max(coding_run(FULL).results.values(), key=len)}]
    assert charge(Meter(), "openai", "gpt-5.2", messages=messages).input >= 10 * FULL.budget


def test_the_order_of_an_items_fields_does_not_matter_to_the_cache() -> None:
    meter, question = Meter(), {"role": "user", "content": "Go on."}
    call = {"type": "function_call", "name": "write", "arguments": LONG}
    charge(meter, "openai-responses", "gpt-5.2", input=[question, call])
    reordered = dict(reversed(call.items()))
    assert charge(meter, "openai-responses", "gpt-5.2", input=[question, reordered]).cache_read
