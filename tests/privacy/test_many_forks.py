"""S1, H8: an erasure lists the forks of its context, and many erasures take one turn each."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from context_node.base.security.api_keys import KeyRing, create_key
from context_node.base.security.key_format import Scope
from context_node.cli.commands import main
from context_node.cluster.replication import command_needs
from context_node.cluster.replication.maintenance.context_cache import context_bytes
from context_node.service.privacy import copies, message_erasures
from context_node.state.api.errors import Unavailable
from context_node.state.apply import erasures
from context_node.state.shard.audit import NO_ACTOR
from context_node.state.shard.commands import NEWEST_RULES, EraseMessage
from contextstore import AsyncStore
from support.api.service_calls import append, history
from support.nodes.in_process import BY_HAND, served


async def test_h8_an_erasure_lists_the_forks_that_keep_the_message(tmp_path: Path) -> None:
    file, both = tmp_path / "keys", (Scope.READ, Scope.WRITE)
    keys = [
        create_key(file, "app", scopes=both).plain,
        create_key(file, "acme", scopes=both, prefix="acme:").plain,
        create_key(file, "writer", scopes=(Scope.WRITE,)).plain,
    ]
    async with (
        served(tmp_path / "data", keyring=KeyRing(file), shards=2) as one,
        AsyncStore(one.url, keys[0]) as store,
    ):
        await append(one.node.service, "acme:chat", "Hello", "My password is swordfish.")
        chat = store.context("acme:chat")
        await chat.fork(1, id="acme:earlier")
        await chat.fork(id="support", metadata={"user": "bob"})
        deleted = await chat.fork(id="acme:deleted")
        await deleted.fork(id="acme:further")
        await deleted.delete()

        listed = []
        for key in keys:
            async with AsyncStore(one.url, key) as caller:
                erased = await caller.context("acme:chat").erase_message(2)
            listed.append((erased.forks, erased.forks_complete))

        assert listed == [
            (["acme:deleted", "support"], True),
            (["acme:deleted"], True),
            ([], False),
        ]
        assert "swordfish" in str(await history(one.node.service, "support"))
        assert (await deleted.erase_message(2)).forks == ["acme:further"]


async def test_h8_an_erasure_says_if_its_list_of_forks_is_incomplete(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_arguments: Any) -> None:
        raise Unavailable("The shard has no leader.")

    monkeypatch.setattr(copies, "FORKS_MAX", 1)
    async with served(tmp_path, shards=2) as one:
        await one.chat("chat", "My password is swordfish.", "Thanks.")
        for name in ("a", "b"):
            await one.fork("chat", id=name)

        words = ["erase-message", "chat", "1", "--yes", "--url", one.url]
        cut = await asyncio.to_thread(CliRunner().invoke, main, words)
        monkeypatch.setattr(one.node.service.lists, "read_index", fail)
        # A public fork may still have the text, so the caller has to try again.
        with pytest.raises(AssertionError, match="outcome_unknown"):
            await one.ask("DELETE", "/contexts/chat/messages/2")

        assert "copy of it:\n  a\nNot all forks" in cut.stdout
        assert all(each["erased"] for each in await history(one.node.service, "chat"))


@pytest.mark.slow
async def test_s1_a_log_with_many_erasures_is_applied_in_bounded_memory_and_turns(
    tmp_path: Path,
) -> None:
    """They are committed together, as for a follower that catches up."""
    limits = type(BY_HAND)(interval_s=BY_HAND.interval_s, hot_bytes_max=300_000)
    async with served(tmp_path, shards=2, maintenance=limits) as one:
        await one.chat("chat", token_budget=100_000)
        await append(
            one.node.service, "chat", *[f"{number} " + "word " * 400 for number in range(100)]
        )
        forks = [await one.ask("POST", "/contexts/chat/fork", {}) for _ in range(12)]
        await one.node.flush_all()
        one.node.forget_all()
        machines = [replica.machine for replica in one.node.replicas]

        results = [
            one.node.node.shards.replica_for(fork["id"]).propose(
                EraseMessage(
                    fork["id"], 1, NEWEST_RULES, int(fork["incarnation"]), 1, actor=NO_ACTOR
                )
            )
            for fork in forks
        ]
        done = 0
        while done < len(forks):
            await asyncio.sleep(0)
            before, done = done, sum(result.done() for result in results)
            assert done - before <= 1
            loaded = [context for machine in machines for context in machine.contexts.values()]
            assert sum(map(context_bytes, loaded)) < 3 * limits.hot_bytes_max
        assert sum(machine.erased_messages for machine in machines) == len(forks)


async def test_h8_many_past_windows_lose_their_summaries_in_several_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (erasures, command_needs, message_erasures):
        monkeypatch.setattr(module, "REWRITES_MAX", 4)
    monkeypatch.setattr(message_erasures, "LONG_VERSIONS", 2)
    async with served(tmp_path, shards=1) as one:
        await one.chat("chat", "My password is swordfish.")
        for seq in range(2, 14):
            await append(one.node.service, "chat")
            summary = [{"role": "user", "content": f"Summary {seq}: swordfish."}]
            body = {"covers": [1, seq], "replacement": summary}
            await one.ask("POST", "/contexts/chat/compact", body)
        (replica,) = one.node.node.shards.replicas()
        before = replica.applied_index

        version = (await one.ask("DELETE", "/contexts/chat/messages/1"))["version"]

        assert replica.applied_index - before > 12 // 4
        for each in range(1, version + 1):
            window = await one.ask("GET", f"/contexts/chat/context?at_version={each}")
            assert "swordfish" not in str(window)
        records = replica.store.query("SELECT record FROM rewrites")
        assert len(records) > 12 and not any(b"swordfish" in record for (record,) in records)


async def test_a_fork_during_an_erasure_of_several_entries_has_readable_windows(
    tmp_path: Path,
) -> None:
    async with served(tmp_path, shards=1) as one:
        await one.chat("chat", "My password is swordfish.", "Thanks.", "Bye.")
        body = {"covers": [1, 2], "replacement": [{"role": "user", "content": "On swordfish."}]}
        await one.ask("POST", "/contexts/chat/compact", body)
        chat, (replica,) = await one.ask("GET", "/contexts/chat"), one.node.node.shards.replicas()
        incarnation, version = int(chat["incarnation"]), chat["version"]
        await replica.propose(
            EraseMessage("chat", 1, NEWEST_RULES, incarnation, 1, last_version=version)
        )

        fork = await one.fork("chat")
        await one.ask("PUT", f"/contexts/{fork}/messages/3/pin")

        window = await one.ask("GET", f"/contexts/{fork}/context?at_version={version + 1}")
        assert "Bye." in str(window)
