"""Real turns of the Python client, in a real Prometheus with the alerts of the documentation."""

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from contextstore import AsyncContext, AsyncStore, Takeover
from support.machine.waiting import until
from support.monitoring.grafana import Dashboard, Tile
from support.monitoring.prometheus import AFTER_S, Prometheus, prometheus
from support.nodes.processes import running_node

pytestmark = [pytest.mark.slow, pytest.mark.full]

USERS, HANDOVERS, FAILURES = 40, 6, 60
THINKING_S = 2.2
"""Longer than the latency at which an alert fires."""


def question(id: str) -> dict[str, str]:
    return {"id": id, "role": "user", "content": "Where is my order?"}


async def slow_model(_window: object) -> AsyncIterator[str]:
    await asyncio.sleep(THINKING_S)
    for word in ("It ", "is ", "here."):
        yield word
        await asyncio.sleep(0.3)


async def broken_model(_window: object) -> str:
    raise ConnectionError("The provider is down.")


async def ending(chat: AsyncContext, id: str, model: Callable[[Any], Any] = slow_model) -> str:
    reply = await chat.respond(question(id), model)
    return str((await reply.result()).ending)


async def converse(store: AsyncStore, number: int) -> list[str]:
    """One user in four sends a second question, one stops, and one repeats the request."""
    await asyncio.sleep(number * 0.1)
    chat = store.context(f"user-{number}")
    first = await chat.respond(question("first"), slow_model)
    later = []
    if number % 4 == 1:
        later.append(await ending(chat, "second"))
    elif number % 4 == 2:
        await chat.stop()
    elif number % 4 == 3:
        later.append(await ending(chat, "first"))
    return [str((await first.result()).ending), *later]


async def last_ending(chat: AsyncContext) -> str | None:
    return (await chat.message((await chat.info()).head_seq)).ending


async def deploy(url: str) -> None:
    """Shut a worker down in the middle of its answers, which the next one takes over."""

    async def resume(takeover: Takeover) -> None:
        await takeover.chat.respond(takeover, slow_model)

    async with AsyncStore(url, app="shop") as new:
        new.keep_taking_over(resume)
        async with AsyncStore(url, app="shop", shutdown_s=0.1) as old:
            for number in range(HANDOVERS):
                await old.context(f"deployed-{number}").respond(question("first"), slow_model)
        async with asyncio.timeout(60):
            for number in range(HANDOVERS):
                chat = new.context(f"deployed-{number}")
                while await last_ending(chat) != "completed":  # noqa: ASYNC110
                    await asyncio.sleep(0.5)


def number(source: Prometheus, query: str) -> float:
    return sum(float(one["value"][1]) for one in source.query(query))


def raised(source: Prometheus) -> set[str]:
    """The alerts that have ever been pending or firing, but for that on the test's own disk."""
    found = source.query('present_over_time(ALERTS{alertname!="ContextStoreDiskLow"}[1h])')
    return {one["metric"]["alertname"] for one in found}


async def test_a_healthy_mix_raises_nothing_and_failing_turns_raise_one_alert(
    tmp_path: Path,
) -> None:
    with running_node(tmp_path / "node") as node:
        async with AsyncStore(node.url) as store:
            await ending(store.context("warm-up"), "first")  # The first turn loads a vocabulary.
            with prometheus(tmp_path / "prometheus", [int(node.url.rpartition(":")[2])]) as source:
                board = Dashboard.of_job(source, "contextstore")
                await until(lambda: source.query("contextstore_ready"), "the first scrape")
                await check_healthy_mix(store, node.url, board)
                await check_failures(store, board)


async def check_healthy_mix(store: AsyncStore, url: str, board: Dashboard) -> None:
    source = board.source
    endings = await asyncio.gather(*(converse(store, number) for number in range(USERS)))
    await deploy(url)
    assert {each for user in endings for each in user} == {"completed", "stopped"}
    evaluated_s = number(source, "vector(time())") + AFTER_S
    scraped = "timestamp(contextstore:backup_age_max_seconds)"  # written with each evaluation
    await until(lambda: number(source, scraped) > evaluated_s, "evaluations of the rules")

    tiles, first_word_s = board.tiles(), board.value("Time to the first word")
    waiting = number(source, "max_over_time(contextstore_waiting_questions[1h])")
    print(f"p99 {tiles['Latency p99'].value} s, first word {first_word_s} s, {waiting} waiting")
    assert raised(source) == set()
    assert tiles["Health"].name in ("Healthy", "Degraded" if source.alerts() else "")
    assert isinstance(first_word_s, list) and min(first_word_s) > 2
    assert waiting >= 1 and board.value("Waiting questions") == [0]
    handed_over = 'contextstore_takeovers_total{outcome="after_handover"}'
    assert number(source, handed_over) == HANDOVERS
    assert any(board.value("Takeovers"))


async def check_failures(store: AsyncStore, board: Dashboard) -> None:
    for number in range(FAILURES):
        assert await ending(store.context(f"failing-{number}"), "first", broken_model) == "failed"

    await until(lambda: "ContextStoreTurnsFailing" in board.source.firing(), "the alert", 60)
    assert raised(board.source) == {"ContextStoreTurnsFailing"}
    assert board.value("Health") == Tile(6, "Turns failing", "red")
