"""Idle contexts and old idempotency keys leave, and only those."""

from datetime import datetime, timedelta
from pathlib import Path

import pytest

from context_node.cluster.replication.audit_log import erasure_counts
from context_node.service.privacy import expiry
from context_node.state.api.errors import ContextNotFound
from context_node.state.api.results import ErrorResult
from context_node.state.shard.commands import NEWEST_RULES, Purge
from context_node.state.shard.retention import HOLD_MS, WATCH_MS
from support.api.service_calls import append
from support.nodes.in_process import Served, served

HOUR_MS = 3_600_000
POLICY = {"strategy": "last_n"}


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiry, "CONTEXTS_PER_STEP", 2)
    monkeypatch.setattr(expiry, "KEYS_PER_STEP", 2)
    monkeypatch.setattr(expiry, "STEP_PAUSE_S", 0.0)
    monkeypatch.setattr(expiry, "ROUND_S", 1e6)


async def sweep(one: Served) -> set[str]:
    """The contexts that are left when all that is due is done."""
    await one.node.flush_all()
    while await one.node.node.expiry.round():
        pass
    return await one.ids()


async def wait(one: Served, duration_ms: int) -> set[str]:
    """As `sweep`, after a time in which the node has run."""
    for _ in range(duration_ms // (2 * WATCH_MS)):
        await sweep(one)
        one.clock.now_ms += 2 * WATCH_MS
    return await sweep(one)


def expired_count() -> float:
    samples = erasure_counts().samples
    return sum(sample.value for sample in samples if sample.labels["cause"] == "retention")


async def test_without_a_retention_nothing_expires_and_nothing_is_logged(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1) as one:
        await one.chat("chat", "Hello")
        indexes = [replica.applied_index for replica in one.node.replicas]
        one.clock.now_ms += 10_000 * HOLD_MS

        assert await sweep(one) == {"chat"}
        assert [replica.applied_index for replica in one.node.replicas] == indexes
        assert "expires_at" not in await one.ask("GET", "/contexts/chat")


async def test_the_most_specific_retention_counts_from_the_last_write(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1, retention="2h") as one:
        await one.ask("PUT", "/policies/long", {**POLICY, "retention": "3h"})
        await one.ask("PUT", "/policies/plain", POLICY)
        await one.chat("own", policy={"ref": "long"}, retention="1h")
        await one.chat("kept", policy={"ref": "long"}, retention="forever")
        await one.chat("policy", policy={"ref": "long"})
        await one.chat("cluster", policy={"ref": "plain"})
        for name in ("written", "deleted", "reset"):
            await one.chat(name, retention="1h" if name == "reset" else None)
        await one.chat("reset", retention=None)
        await one.ask("DELETE", "/contexts/deleted")
        everything, counted = await one.ids(), expired_count()

        assert everything - await wait(one, HOUR_MS) == {"own"}
        await one.chat("written", "Hello")
        shown = await one.ask("GET", "/contexts/written")
        updated, expires = (
            datetime.fromisoformat(shown[at]) for at in ("updated_at", "expires_at")
        )
        assert expires - updated == timedelta(hours=2)
        assert await wait(one, HOUR_MS) == {"kept", "policy", "written"}
        assert await wait(one, HOUR_MS) == {"kept"}
        assert expired_count() - counted == 6
        assert (await one.ask("GET", "/audit?context_id=own"))["events"][0]["cause"] == "retention"


async def test_a_changed_policy_reaches_contexts_that_were_passed_over(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1, retention="1h") as one:
        await one.ask("PUT", "/policies/p", {**POLICY, "retention": "forever"})
        await one.chat("chat", policy={"ref": "p"})
        assert await wait(one, 2 * HOUR_MS) == {"chat"}

        await one.ask("PUT", "/policies/p", POLICY)

        assert await sweep(one) == {"chat"}  # The cluster's retention newly applies to it.
        assert not await wait(one, HOLD_MS)


async def test_an_append_before_the_expiry_in_the_log_keeps_the_context(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1) as one:
        await one.chat("chat", "Hello", retention="10min")
        await sweep(one)
        one.clock.now_ms += WATCH_MS
        purge = Purge("chat", one.clock(), NEWEST_RULES, if_expired=True)

        await append(one.node.service, "chat")
        result = await one.node.node.shards.replica(0).propose(purge)

        assert isinstance(result, ErrorResult) and await sweep(one) == {"chat"}


async def test_a_jump_of_the_clock_erases_nothing_for_a_day(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1, retention="30d") as one:
        await one.chat("cluster")
        await one.chat("own", retention="2h")
        await sweep(one)

        one.clock.now_ms += 365 * HOLD_MS
        assert await wait(one, HOUR_MS) == {"cluster", "own"}
        one.clock.now_ms -= 365 * HOLD_MS

        assert await wait(one, HOUR_MS) == {"cluster", "own"}
        assert await wait(one, HOUR_MS) == {"cluster"}


async def test_after_a_long_outage_contexts_expire_a_day_later(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1, retention="30d") as one:
        await one.chat("chat")
        await sweep(one)
    one.clock.now_ms += 60 * HOLD_MS

    async with served(tmp_path, one.clock, shards=1, retention="30d") as one:
        assert await wait(one, HOLD_MS - HOUR_MS) == {"chat"}
        await wait(one, HOUR_MS)
        with pytest.raises(ContextNotFound):
            await one.node.service.reads.get_context("chat")


async def test_an_invalid_retention_is_refused_with_an_example(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1) as one:
        for retention in ("0d", "30", "30 days", "", "1d\n", "-1d", "6m", "1h30m"):
            for path, body in (("contexts/c", {}), ("policies/p", POLICY)):
                refused = await one.api.call("PUT", f"/v1/{path}", {**body, "retention": retention})
                assert refused.field == "retention" and "30d" in refused.json["message"]
                assert "6min" in refused.json["message"]


async def test_expired_keys_leave_the_disk_without_a_further_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(expiry, "KEY_SCANS_PER_TTL", 1e12)
    async with served(tmp_path, shards=1) as one:
        service, store = one.node.service, one.node.node.shards.replica(0).store
        for number in range(9):
            await append(service, f"chat-{number % 4}", "Hello", key=f"old-{number}")
        one.clock.now_ms += 23 * HOUR_MS
        first = await append(service, "chat-1", "Hello", key="new")
        one.clock.now_ms += 2 * HOUR_MS

        await sweep(one)
        await sweep(one)

        assert store.query("SELECT count(*) FROM keys") == [(1,)]
        assert await append(service, "chat-1", "Hello", key="new") == first
        # A replica that still has a row must not know its key, whatever the leader's setting.
        assert store.applied().clock_ms - 24 * HOUR_MS < one.node.replicas[0].machine.keys_since_ms


@pytest.mark.parametrize(("cluster", "left"), [("", {"chat"}), ("3h", set())])
async def test_a_deleted_policy_stops_purging(tmp_path: Path, cluster: str, left: set[str]) -> None:
    async with served(tmp_path, shards=1, retention=cluster) as one:
        await one.ask("PUT", "/policies/wrong", {**POLICY, "retention": "1h"})
        await one.chat("chat", "Hello", policy={"ref": "wrong"})
        await one.ask("DELETE", "/policies/wrong")

        assert await wait(one, 2 * HOUR_MS) == {"chat"}
        assert await wait(one, 2 * HOUR_MS) == left


@pytest.mark.slow
async def test_a_retention_that_newly_applies_purges_nothing_for_a_day(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1) as one:
        await one.chat("older", "Hello")
        one.clock.now_ms += HOUR_MS
        body = {**POLICY, "retention": "1h", "default": True}
        begins_at = (await one.ask("PUT", "/policies/short", body))["retention_begins_at"]
        await one.chat("newer", "Hello")
        assert await wait(one, 23 * HOUR_MS) == {"older"}

        await one.ask("PUT", "/policies/short", {**body, "token_budget": 500})
        assert (await one.ask("GET", "/contexts/older"))["expires_at"] == begins_at
        assert await wait(one, 2 * HOUR_MS) == set()


@pytest.mark.parametrize("of_call", [{"strategy": "last_n"}, {"ref": "short"}])
async def test_the_policy_of_one_call_purges_nothing(tmp_path: Path, of_call: object) -> None:
    async with served(tmp_path, shards=1, retention="1h") as one:
        await one.ask("PUT", "/policies/legal", {**POLICY, "retention": "forever"})
        await one.ask("PUT", "/policies/short", {**POLICY, "retention": "1h"})
        await one.chat("held", "Hello", policy={"ref": "legal"})
        await one.ask("POST", "/contexts/held/context", {"settings": {"policy": of_call}})

        assert await wait(one, 2 * HOUR_MS) == {"held"}


@pytest.mark.slow
@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_idle_and_used_chats_fare_alike_when_the_default_goes(
    tmp_path: Path, method: str
) -> None:
    async with served(tmp_path, shards=1, retention="1h") as one:
        await one.chat("idle", "Hello")
        await one.ask("PUT", "/policies/keep", {**POLICY, "retention": "forever", "default": True})
        await one.chat("used", "Hello")
        await wait(one, 2 * HOUR_MS)

        await one.ask(method, "/policies/keep", POLICY if method == "PUT" else None)
        await one.chat("used", "Again")
        assert await wait(one, 23 * HOUR_MS) == {"idle", "used"}
        assert len(await wait(one, 2 * HOUR_MS)) == (0 if method == "PUT" else 2)


async def test_a_retention_may_have_parts_that_are_zero(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1, retention="0d3h") as one:
        await one.chat("own", "Hello", retention="1h0min")
        await one.chat("chat", "Hello")

        assert await wait(one, 2 * HOUR_MS) == {"chat"}
        assert await wait(one, 2 * HOUR_MS) == set()
