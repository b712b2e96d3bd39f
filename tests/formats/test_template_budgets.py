"""W1 for open models: the prompt that the real chat template prints stays within the budget."""

import json
from random import Random

import pytest

from context_windows import fit
from formats.chat_templates import TEMPLATES, Json, Template, download

pytestmark = pytest.mark.slow

PARAMETERS = {"type": "object", "properties": {"to": {"type": "string", "description": "Where."}}}
FUNCTION = {"name": "move", "description": "Moves.", "parameters": PARAMETERS}
TOOLS = [{"type": "function", "function": FUNCTION}]
ROOM_TOKENS = 1_200


@pytest.fixture(scope="module", autouse=True)
def templates() -> None:
    download()


def history(seed: int) -> list[Json]:
    """Short messages, so that markup is most of the prompt. Each history has its own mix of what
    makes the writer insert or split messages, and the first one has a user after every result."""
    rng = Random(seed)
    interrupts, parallel, speaks, chats = [rng.choice([0, 0.5, 1]) for _ in range(4)]
    if seed == 0:
        interrupts, parallel, speaks, chats = 1, 0, 0, 0
    opening = [{"role": "system", "content": "Work."}, {"role": "user", "content": "Go."}]
    messages: list[Json] = opening if seed % 3 != 2 else []
    for step in range(50):
        ids = [f"call{step:03}n{n}" for n in range(3 if rng.random() < parallel else 1)]
        function = {"name": "move", "arguments": json.dumps({"to": "a"} if step % 2 else {})}
        calls = [{"id": each, "type": "function", "function": function} for each in ids]
        text = "Moving." if rng.random() < speaks else None
        messages.append({"role": "assistant", "content": text, "tool_calls": calls})
        messages += [{"role": "tool", "tool_call_id": each, "content": "ok"} for each in ids]
        if rng.random() < chats:
            messages.append({"role": "assistant", "content": "Done."})
        if messages[-1]["role"] == "assistant" or rng.random() < interrupts:
            messages.append({"role": "user", "content": f"Step {step}."})
    return messages


@pytest.mark.full
@pytest.mark.parametrize("template", TEMPLATES, ids=lambda each: each.model)
def test_w1_the_real_prompt_stays_within_the_budget(template: Template) -> None:
    empty = fit([], model=template.model, budget=8_000, tools=TOOLS, warn=False)
    budget = empty.used_tokens + ROOM_TOKENS
    for seed in range(8):
        messages = history(seed)
        ends = [end for end in range(1, len(messages)) if messages[end]["role"] == "assistant"]
        for end in ends[1::16]:
            window = fit(
                messages[:end], model=template.model, budget=budget, tools=TOOLS, warn=False
            )
            prompt = template.render(window.messages, window.request.get("tools"))
            assert template.count(prompt) <= window.used_tokens <= budget, (seed, end)
