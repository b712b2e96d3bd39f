"""A window changes only from the first message that has changed, and so does Claude's thinking."""

from pathlib import Path
from typing import Any

import pytest

from support.nodes.in_process import Served, served

CHAT = "/contexts/c"


async def request(one: Served) -> Any:
    window = await one.ask("GET", f"{CHAT}/context?format=anthropic")
    return window["messages"], window["omitted"]


async def turn(one: Served, number: int) -> Any:
    """Ask and answer. Returns the request that Claude got."""
    question = {"role": "user", "content": f"Question {number}"}
    asked = await one.ask("POST", f"{CHAT}/messages", {"message": question})
    sent = await request(one)
    thinking = {"type": "thinking", "thinking": "Hm.", "signature": f"signature-{number}"}
    answer = {"role": "assistant", "content": [thinking, {"type": "text", "text": "So. " * 40}]}
    await one.ask(
        "POST", f"{CHAT}/messages", {"message": answer, "window_version": asked["version"]}
    )
    return sent


def signed(sent: Any) -> list[int]:
    return [number for number in range(10) if f"signature-{number}" in str(sent)]


@pytest.mark.slow
@pytest.mark.parametrize("budget", [8_000, 330], ids=["roomy", "evicting"])
async def test_w4_a_regenerate_sends_the_request_that_it_sent_before(
    tmp_path: Path, budget: int
) -> None:
    async with served(tmp_path) as one:
        await one.chat("c", model="claude-opus-5-5", token_budget=budget)
        with_thinking = 0
        for number in range(8):
            sent = await turn(one, number)
            head = (await one.ask("GET", CHAT))["head_seq"]

            await one.ask("PUT", f"{CHAT}/branch", {"before": head})

            assert await request(one) == sent
            with_thinking += bool(signed(sent))
            await one.ask("PUT", f"{CHAT}/branch", {"head": head})
        assert with_thinking >= 2


async def test_w9_a_regenerate_keeps_a_summary_of_earlier_turns(tmp_path: Path) -> None:
    summary = {"covers": [1, 2], "replacement": [{"role": "user", "content": "Summary."}]}
    async with served(tmp_path) as one:
        await one.chat("c", model="claude-opus-5-5")
        for number in range(3):
            await turn(one, number)
        await one.ask("POST", f"{CHAT}/compact", summary)

        version = (await one.ask("PUT", f"{CHAT}/branch", {"before": 6}))["version"]

        window = await one.ask("GET", f"{CHAT}/context")
        assert [each["seq"] for each in window["messages"]] == [None, 3, 4, 5]
        assert not signed(await request(one))  # It was written behind other text.
        await turn(one, 3)
        past = f"/contexts/{await one.fork('c')}/context?at_version={version}"
        assert (await one.ask("GET", past))["messages"] == window["messages"]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("method", "path", "kept"),
    [
        ("PUT", "/messages/1/pin", [0, 1, 2, 3]),
        ("PUT", "/messages/5/hidden", [0, 1]),
        ("DELETE", "/messages/7", [0, 1, 2]),
    ],
    ids=["pin", "hide", "erase"],
)
async def test_w7_thinking_before_the_first_change_stays(
    tmp_path: Path, method: str, path: str, kept: list[int]
) -> None:
    async with served(tmp_path) as one:
        await one.chat("c", model="claude-opus-5-5")
        for number in range(4):
            await turn(one, number)

        await one.ask(method, CHAT + path)

        assert signed(await turn(one, 4)) == kept
        assert signed(await request(one)) == [*kept, 4]


async def test_w7_an_answer_keeps_its_thinking_if_it_ends_behind_the_next_question(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        await one.chat("c", "Question 1", model="claude-opus-5-5")
        version = (await one.ask("GET", f"{CHAT}/context"))["version"]

        async def save(text: str, is_open: bool) -> None:
            thinking = {"type": "thinking", "thinking": "Hm.", "signature": "signature-1"}
            content = [thinking, {"type": "text", "text": text}]
            answer = {"id": "a", "role": "assistant", "content": content, "open": is_open}
            body = {"message": answer, "window_version": version}
            await one.ask("POST", f"{CHAT}/messages", body)

        await save("It", True)
        await one.ask("POST", f"{CHAT}/messages", {"message": {"role": "user", "content": "And?"}})
        await save("It is", True)
        await save("It is late.", False)

        assert signed(await request(one)) == [1]
