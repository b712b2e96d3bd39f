"""Erasing several messages in one log entry leaves what erasing each of them would."""

from pathlib import Path
from random import Random

import pytest

from context_node.service.privacy import member_erasures
from support.api.turn_calls import MODEL, Talk
from support.nodes.in_process import Served, served


async def long_chat(one: Served, id: str, seed: int) -> Talk:
    """Bob's words begin with `bob`, in answers, tools, passages and summaries too."""
    chat, random = Talk(one, id), Random(seed)
    await one.chat(id, metadata={"user": "ann"}, token_budget=400)
    await chat.invite("bob")
    for number in range(24):
        user = random.choice(["ann", "bob"])
        begun = await chat.ask(f"q{number} {user}word " + "and " * 9, user, passages=True)
        await chat.write(begun["token"], passages=[{"text": f"{user}passage"}])
        if random.random() < 0.3:
            await chat.use_tool(begun["token"], f"{user}result", f"call-{number}")
        await chat.write(begun["token"], MODEL.answer(f"{user}answer " + "so " * 9))
        if random.random() < 0.2:
            again = {"token": f"r{number}", "question": f"q{number}", "regenerate": f"r{number}"}
            await chat.call("POST", f"/turns?user={user}", **again)
            await chat.write(f"r{number}", MODEL.answer(f"{user}variant"))
    return chat


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_h8_a_batch_leaves_no_word_in_any_past_window(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    results = []
    async with served(tmp_path) as one:
        for size in 1, 7, 1_000:
            monkeypatch.setattr(member_erasures, "BATCH_MESSAGES_MAX", size)
            chat = await long_chat(one, f"chat-{size}", seed)
            last_version = (await chat.call("GET", ""))["version"]
            await one.ask("POST", "/erasures", {"metadata": {"user": "bob"}})
            path = "/context?format=openai&nearest=later&at_version="
            past = [
                (await chat.call("GET", f"{path}{version}"))["messages"]
                for version in range(last_version + 1)
            ]
            history = [(stored["seq"], stored["parts"]) for stored in await chat.stored()]
            assert "bob" not in f"{past}{history}{await chat.window()}"
            assert "annpassage" in str(past) and "annanswer" in await chat.window()
            results.append((past, history))
    assert results[0] == results[1] == results[2]
