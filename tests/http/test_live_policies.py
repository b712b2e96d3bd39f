"""A chat without a setting of its own follows its policy as that is now."""

from pathlib import Path
from typing import Any

import pytest

from context_node.service import policies
from context_node.state.shard.commands import DeletePolicyCommand
from support.nodes.in_process import Served, served

TEXTS = [f"Message {number}: " + "word " * 500 for number in range(40)]
NAMED = {"ref": "support"}


async def set_policy(one: Served, **settings: object) -> None:
    await one.ask("PUT", "/policies/support", {"strategy": "auto", **settings})


async def window(one: Served, chat: str = "chat", *, asks: bool = False) -> Any:
    if asks:
        message = {"role": "user", "content": "And then?"}
        await one.ask("POST", f"/contexts/{chat}/messages", {"message": message})
    return await one.ask("GET", f"/contexts/{chat}/context")


@pytest.mark.slow
async def test_a_changed_budget_reaches_live_chats_and_touches_no_idle_one(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1) as one:
        await set_policy(one, token_budget=32_000)
        await one.chat("chat", *TEXTS, policy=NAMED)
        await one.chat("own", *TEXTS, policy=NAMED, token_budget=30_000)
        revision = (await one.ask("GET", "/contexts/chat"))["revision"]

        await set_policy(one, token_budget=8_000, trigger_ratio=0.9)
        (listed,) = (await one.ask("GET", "/contexts?prefix=chat"))["contexts"]
        assert (listed["token_budget"], listed["trigger_ratio"]) == (8_000, 0.9)
        assert listed["revision"] == revision
        for asks in False, True:
            assert (await window(one, asks=asks))["used_tokens"] <= 8_000
            assert (await window(one, "own", asks=asks))["used_tokens"] > 20_000

        await one.ask("PUT", "/contexts/own", {"follow_policy": True})
        assert (await window(one, "own"))["used_tokens"] <= 8_000
        await set_policy(one, token_budget=32_000)
        for chat in "chat", "own":
            assert len((await window(one, chat, asks=True))["messages"]) == len(TEXTS) + 2


@pytest.mark.slow
async def test_the_smaller_limit_of_policy_and_model_counts(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1) as one:
        await set_policy(one, token_budget=32_000, default=True)
        await one.chat("chat", *TEXTS, model="gpt-4")
        assert (await window(one))["token_budget"] < 8_192
        for model in "gpt-5.2", "a-model-of-unknown-size":
            await one.ask("PUT", "/contexts/chat", {"model": model})
            assert (await window(one))["token_budget"] == 32_000


async def test_older_chats_follow_a_new_default_policy(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1) as one:
        await one.chat("chat", *TEXTS[:9])
        await one.chat("own", "Hello", policy={"strategy": "last_n"})
        assert (await window(one))["used_tokens"] > 4_000
        await set_policy(one, token_budget=4_000, instructions="Be brief.", default=True)
        for asks in False, True:
            got = await window(one, asks=asks)
            assert (got["token_budget"], got["instructions"]) == (4_000, "Be brief.")
            assert got["used_tokens"] <= 4_000
            # An export has the own settings, so an imported chat follows the default too.
            chat = await one.ask("GET", "/contexts/chat")
            assert (chat["policy"]["ref"], chat["own_settings"]) == ("support", {})
        assert "instructions" not in await window(one, "own", asks=True)

        await set_policy(one, token_budget=4_000)
        assert (await window(one, asks=True))["token_budget"] == 8_192

        await one.chat("small", token_budget=400)
        await set_policy(one, instructions=TEXTS[0], default=True)
        message = {"message": {"role": "user", "content": "Hello"}}
        refused = await one.api.call("POST", "/v1/contexts/small/messages", message)
        assert "new default policy 'support'" in refused.json["message"]


@pytest.mark.parametrize("withdraws", [True, False])
async def test_a_deleted_default_leaves_the_chats_that_did_not_name_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, withdraws: bool
) -> None:
    if not withdraws:  # As in the log of a release before 0.6.
        monkeypatch.setattr(
            policies,
            "DeletePolicyCommand",
            lambda at_ms, name, withdraws: DeletePolicyCommand(at_ms, name),
        )
    async with served(tmp_path, shards=1, retention="1d") as one:
        await one.chat("older", "Hello")
        await set_policy(one, token_budget=900, instructions="Wrong.", retention="9d", default=True)
        await window(one, "older", asks=True)
        await one.chat("newer", "Hello")
        await one.chat("named", "Hello", policy=NAMED)
        expires_at = (await one.ask("GET", "/contexts/newer"))["expires_at"]
        one.clock.now_ms += 1
        await one.ask("DELETE", "/policies/support")

        expected = (None, 8_192) if withdraws else ("Wrong.", 900)
        for asks in False, True:
            for chat in "older", "newer":
                got = await window(one, chat, asks=asks)
                assert (got.get("instructions"), got["token_budget"]) == expected
            assert (await window(one, "named", asks=asks))["instructions"] == "Wrong."
            assert (await one.ask("GET", "/contexts/newer"))["expires_at"] >= expires_at
