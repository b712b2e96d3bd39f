"""What stored requests and learned limits cost, and when they end."""

import random

import pytest

from context_node.state.shard import learned_limits
from context_node.state.shard.commands import encode_command
from support.nodes.in_process import served
from support.requests.scripts import call, question

WINDOW = {"format": "openai"}


async def test_a_lower_budget_rises_again_at_a_later_question(tmp_path, monkeypatch):
    monkeypatch.setattr(learned_limits, "LEARNED_MS", 0)
    refusal = {"status": 400, "body": "prompt is too long: 5000 tokens > 4000 maximum"}
    old = [{"role": role, "content": "word " * 500} for role in ("user", "assistant") * 5]

    async def begin(number):
        body = {"message": question(number), "token": f"t{number}", "window": WINDOW}
        return (await one.ask("POST", "/contexts/c/turns", body))["window"]

    async with served(tmp_path) as one:
        await one.ask("PUT", "/contexts/c", {"token_budget": 20_000})
        await one.ask("POST", "/contexts/c/messages", {"messages": old})
        await begin(1)
        path = "/contexts/c/turns/t1/messages"
        lower = (await one.ask("POST", path, {"refusal": refusal, "window": WINDOW}))["window"]
        await one.ask("POST", path, {"messages": [{"role": "assistant", "content": "Fine."}]})

        later = await begin(2)

    assert lower["used_tokens"] < lower["token_budget"] <= 3_000
    assert (later["token_budget"], len(later["messages"])) == (20_000, 13)


async def test_a_question_that_waits_with_other_instructions_adds_nothing_to_a_step(tmp_path):
    def begin(number, **more):
        settings = {"instructions": f"Prompt {number}. " + f"Rule {number} holds. " * 4_000}
        settings["token_budget"] = 100_000
        body = {"token": f"t{number}", "settings": settings, "recovery": {"app": "a"}, **more}
        return {**body, "settings_hash": f"hash-{number}"}

    async def step(number):
        sizes.clear()
        result = {"role": "tool", "tool_call_id": f"c{number}", "content": "Paid."}
        for message in call(number), result:
            await one.ask("POST", "/contexts/c/turns", begin(2, question="q2", retry=False))
            own = {name: begin(1)[name] for name in ("settings", "settings_hash")}
            await one.ask("POST", "/contexts/c/turns/t1/messages", {"messages": [message], **own})
        return sum(sizes)

    async with served(tmp_path, shards=1) as one:
        for number in 1, 2:
            body = begin(number, message=question(number))
            await one.ask("POST", "/contexts/c/turns?create=true", body)
        replica, sizes = one.node.engine.replicas[0], []
        propose = replica.propose

        def counted(command):
            sizes.append(len(encode_command(command)))
            return propose(command)

        replica.propose = counted
        await step(1)  # It puts the running turn's settings back.

        assert 0 < await step(2) < 4_000


@pytest.mark.slow
async def test_a_prompt_with_the_date_takes_only_its_difference(tmp_path):
    rules, sizes = random.Random(1).randbytes(20_000).hex(), []
    async with served(tmp_path, shards=1) as one:
        for day in range(20):
            settings = {"instructions": f"It is day {day}. {rules}", "token_budget": 100_000}
            body = {"message": question(day), "token": "t", "settings": settings, "window": WINDOW}
            await one.ask("POST", "/contexts/c/turns?create=true", body)
            answer = {"messages": [{"role": "assistant", "content": "Fine."}]}
            await one.ask("POST", "/contexts/c/turns/t/messages", answer)
            sizes.append(one.node.engine.replicas[0].context("c").meta.history.size_bytes)

    assert sizes[0] > 20_000
    assert sizes[-1] - sizes[0] < 19 * 1_000


@pytest.mark.parametrize(
    "change",
    [
        {"passages": [{"text": "Returns are free."}]},
        {"refusal": {"status": 400, "body": "prompt is too long: 5000 tokens > 4000 maximum"}},
    ],
    ids=["passages", "a lower budget"],
)
async def test_claude_gets_back_what_it_thought_for_a_changed_window(tmp_path, change):
    old = [{"role": role, "content": "word " * 500} for role in ("user", "assistant") * 5]
    thought = {"type": "thinking", "thinking": "I will look.", "signature": "c2ln"}
    step = [thought, {"type": "tool_use", "id": "c1", "name": "look", "input": {}}]
    result = [{"type": "tool_result", "tool_use_id": "c1", "content": "Found."}]
    path, read = "/contexts/c/turns/t/messages", {"window": {"format": "anthropic"}}

    async with served(tmp_path) as one:
        await one.ask("PUT", "/contexts/c", {"model": "claude-opus-5-5", "token_budget": 20_000})
        await one.ask("POST", "/contexts/c/messages", {"messages": old})
        begin = {"message": question(1), "token": "t", "passages": "passages" in change}
        await one.ask("POST", "/contexts/c/turns", begin | read)
        await one.ask("POST", path, change | read)
        await one.ask("POST", path, {"messages": [{"role": "assistant", "content": step}]})

        results = {"messages": [{"role": "user", "content": result}]}
        told = await one.ask("POST", path, results | read)

    assert told["window"]["messages"][-2]["content"][0] == thought
