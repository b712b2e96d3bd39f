"""The usage of all contexts by day, model and key, and the contexts that need attention."""

from pathlib import Path
from typing import Any

import apsw
import pytest
from prometheus_client.core import Metric

from context_node.cluster.replication import usage_counts
from context_node.state.api.usage import MODELS_MAX, Payer
from context_node.state.shard.ledger import DAY_MS, Charge
from context_node.storage.databases import ledger
from context_windows.formats.reading.usage import TokenUsage
from support.api.http_api import Api, text
from support.compactors.compacting_node import compacting_node
from support.compactors.endpoints import chat, endpoint, json_responder
from support.nodes.clusters import TestCluster
from support.nodes.in_process import http_api, life, node_api

USED = {"model": "big", "input_tokens": 1000, "cache_read_tokens": 600, "output_tokens": 30}
FIGURES = "calls", "input_tokens", "cache_read_tokens", "output_tokens"


def figures(row: dict[str, Any]) -> tuple[int, ...]:
    return tuple(row[name] for name in FIGURES)


async def usage(api: Api, query: str = "") -> Any:
    return (await api.get(f"/v1/usage?{query}")).json


async def answer(api: Api, context_id: str, used: dict[str, Any] = USED, **fields: Any) -> None:
    messages = [text("So.", "assistant", usage=used, **fields)]
    path = f"/v1/contexts/{context_id}/messages?create=true"
    assert (await api.call("POST", path, {"messages": messages})).status in (200, 201)


async def test_each_call_counts_once_and_stays_after_an_erasure_and_a_kill(tmp_path: Path) -> None:
    node = await life(tmp_path).start()
    report = "POST", "/v1/usage", {"usage": {"prompt_tokens": 7}, "left_out_tokens": 5}
    async with http_api(node.service) as api:
        for _ in range(2):
            await answer(api, "a", id="m1")
            assert (await api.call(*report, {"Idempotency-Key": "k"})).status == 204
        await answer(api, "b", {**USED, "output_tokens": 10}, id="m1", open=True)
        grown = text("So it is.", "assistant", id="m1", usage=USED)
        await api.call("POST", "/v1/contexts/b/messages", {"message": grown})
        await api.call("POST", "/v1/contexts/a/fork", {})
        await api.call("DELETE", "/v1/contexts/a?purge=true")
        before = await usage(api)
    node = await node.restart(hard=True)
    async with http_api(node.service) as api:
        await api.call(*report, {"Idempotency-Key": "k"})
        assert await usage(api) == before
        assert (await api.call("POST", "/v1/usage", {"usage": {"a": 1}})).field == "usage"
    await node.stop()

    assert figures(before["total"]) == figures(before["days"][-1]) == (3, 2007, 1200, 60)
    assert [(each["name"], each["calls"]) for each in before["models"]] == [
        ("big", 2),
        ("unknown", 1),
    ]
    assert len(before["days"]) == 30 and before["total"]["left_out_tokens"] == 5


async def test_an_old_message_counts_on_its_day_and_a_revision_may_lower_a_count(
    tmp_path: Path,
) -> None:
    async with node_api(tmp_path) as api:
        first = (await usage(api, "days=3"))["days"][0]["name"]
        await answer(api, "old", inserted_at=f"{first}T23:59:59Z")
        for count in (500, 100, 400):
            await answer(api, "c", {"input_tokens": count}, id="m", open=True)

        days = (await usage(api, "days=3"))["days"]
        assert [figures(day)[:2] for day in days] == [(1, 1000), (0, 0), (1, 400)]
        assert (await usage(api, "days=2"))["total"]["calls"] == 1


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("budget", "cleared", "billed", "saved"),
    [
        (300, 0, 90, 900),  # The window has 100 tokens.
        (300, 0, 1_000, 0),  # The app has sent its whole history.
        (300, 5, 100, 400),
        (5_000, 0, 900, 0),
        (5_000, 0, 300, 700),  # It has read the window for a smaller budget.
    ],
)
async def test_a_call_saves_what_it_lacks_of_the_visible_history(
    tmp_path: Path, budget: int, cleared: int, billed: int, saved: int
) -> None:
    async with node_api(tmp_path) as api:
        await api.call(
            "PUT", "/v1/contexts/c", {"token_budget": budget, "policy": {"strategy": "last_n"}}
        )
        long = [text("Long.", token_count=100)] * 10
        await api.call("POST", "/v1/contexts/c/messages", {"messages": long})
        await api.call("PUT", "/v1/contexts/c/cleared", {"through": cleared})
        await answer(api, "c", {"input_tokens": billed})

        assert (await usage(api))["total"]["left_out_tokens"] == saved


@pytest.mark.slow
async def test_it_survives_the_loss_of_a_node(tmp_path: Path) -> None:
    cluster = await TestCluster(tmp_path).start(3)
    await cluster.fill()
    async with http_api(cluster.nodes[0].service) as api:
        for number in range(8):
            await answer(api, f"c{number}")
    await (await cluster.leader(0)).kill()
    await cluster.all_led()
    async with http_api(cluster.alive[0].service) as api:
        assert figures((await usage(api))["total"]) == (8, 8000, 4800, 240)
    await cluster.stop()


async def test_the_calls_of_a_summarizer_count_also_if_they_fail(tmp_path: Path) -> None:
    billed = {"usage": {"prompt_tokens": 400, "completion_tokens": 9}}
    async with (
        endpoint(json_responder(chat("") | billed)) as model,
        compacting_node(tmp_path, backoff_s=60) as node,
    ):
        await node.policy("summarize", {"endpoint": model.url, "model": "small"})
        await node.context("c")
        await node.talk("c", 16)
        await node.failed("c")

        found = await usage(node.api)
        assert figures(found["summaries"]) == figures(found["models"][0]) == (1, 400, 0, 9)
        assert await attention(node.api, "failing_summaries") == ["c"]


async def attention(api: Api, problem: str, more: str = "") -> list[str]:
    found = await api.get(f"/v1/contexts?attention={problem}&order=-last_message_at{more}")
    return [each["id"] for each in found.json["contexts"]]


@pytest.mark.parametrize("is_flushed", [False, True])
async def test_a_context_needs_attention_while_it_has_a_problem(
    tmp_path: Path, is_flushed: bool
) -> None:
    node = await life(tmp_path).start()
    async with http_api(node.service) as api:

        async def problems() -> list[list[str]]:
            if is_flushed:
                await node.flush_all()
            asked = ("over_budget", ""), ("poor_cache", ""), ("over_budget", "&metadata.user=ben")
            return [await attention(api, *each) for each in asked]

        await api.call("PUT", "/v1/contexts/full", {"token_budget": 100})
        pinned = text("Long.", token_count=500, pinned=True)
        await api.call("POST", "/v1/contexts/full/messages", {"message": pinned})
        await answer(api, "cold", {"input_tokens": 60_000})
        await answer(api, "warm", {"input_tokens": 60_000, "cache_read_tokens": 30_000})
        assert await problems() == [["full"], ["cold"], []]

        await api.call("PUT", "/v1/contexts/full", {"token_budget": 1000})
        await answer(api, "cold", {"input_tokens": 90_000, "cache_read_tokens": 80_000})
        assert await problems() == [[], [], []]
    await node.stop()


def test_w5_the_rows_are_bounded_and_do_not_depend_on_the_flushes() -> None:
    days = [0] * (MODELS_MAX + 5) + [*range(1, ledger.DAYS_MAX)]
    charges = [
        Charge(day * DAY_MS, Payer(), TokenUsage(f"m{at}", 1)) for at, day in enumerate(days)
    ]

    def rows(charges: list[Charge], size: int) -> list[Any]:
        database = apsw.Connection("")
        database.execute(ledger.SCHEMA)
        for start in range(0, len(charges), size):
            ledger.add_charges(database, charges[start : start + size])
        return database.execute(ledger.DIGESTED).fetchall()

    assert rows(charges, 7) == rows(charges, 1000)
    assert len(rows(charges, 7)) == MODELS_MAX + ledger.DAYS_MAX
    later = Charge(5000 * DAY_MS, Payer(), TokenUsage("m", 1))
    assert len(rows([*charges, later, charges[0]], 7)) == ledger.DAYS_MAX


def test_the_metrics_have_a_bounded_number_of_series(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage_counts, "_COUNTS", {})
    for number in range(1000):
        usage_counts.count_charge(Charge(0, Payer("", "key"), TokenUsage(f"m{number}", 3)))
    calls: Metric = next(usage_counts.usage_metrics(str))
    assert len(calls.samples) == usage_counts.SERIES_MAX + 1
    assert sum(each.value for each in calls.samples) == 1000
