"""B4: a restore repeats the erasures since its backup, and no others."""

import asyncio
import itertools
import re
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest
from click.testing import CliRunner, Result
from msgspec.structs import replace

from context_node.cli.backup import creation, restorer
from context_node.cli.commands import main
from context_node.jobs.backup import erasures
from context_node.jobs.backup.errors import BackupFailed
from context_node.service.transfer import backups, missed_erasures
from context_node.state.api.errors import Unavailable
from context_node.state.shard.accounts import QUARTER_MS
from context_node.state.shard.audit import NO_ACTOR, Actor, AuditEvent, AuditFilter
from context_node.storage.databases import audit
from contextstore import AsyncStore, ContextStoreError
from support.api.account_calls import answered, used
from support.api.service_calls import history
from support.api.turn_calls import Talk
from support.disks.restored_shard import parts, talk
from support.nodes.in_process import Clock, Served, served


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "PAUSE_FACTOR", 0.0)
    monkeypatch.setattr(creation, "NICENESS", 0)
    monkeypatch.setattr(erasures, "FILE_EVENTS", 2)
    monkeypatch.setattr(erasures, "PART_EVENTS", 2)


async def backup(*words: object) -> Result:
    return await asyncio.to_thread(CliRunner().invoke, main, ["backup", *map(str, words)])


async def run(one: Served, verb: str, folder: Path, *words: str) -> str:
    result = await backup(verb, folder, "--url", one.url, *words)
    assert result.exit_code == 0, (result.output, result.exception)
    return result.output


async def trail(one: Served, query: str = "") -> list[dict[str, Any]]:
    """The selected events, read in small pages, without the calls of backups and restores."""
    pages = [await one.ask("GET", f"/audit?limit=3&{query}")]
    while cursor := pages[-1]["next_cursor"]:
        pages.append(await one.ask("GET", f"/audit?limit=3&cursor={cursor}&{query}"))
    events = [event for page in pages for event in page["events"]]
    return [one for one in events if not re.search("(?i)backup|restore|repeat", one["action"])]


@pytest.mark.slow
async def test_the_audit_trail_survives_two_restores_and_an_interruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock, queries = Clock(), ("", "action=putPolicy", "context_id=chat-1", "key_name=tenant")
    async with served(tmp_path / "a", clock, shards=2) as first:
        for number in range(5):
            await first.chat(f"chat-{number}", "Hello")
        await first.ask("PUT", "/policies/p", {"strategy": "last_n"})
        await first.purge("chat-0")
        await run(first, "create", tmp_path / "one")
        await first.purge("chat-1")
        await first.ask("DELETE", "/contexts/chat-2/messages/1")
        call = AuditEvent(0, "exportContexts", Actor("id", "tenant", "acme:"))
        await first.node.service.audit.record_call(call)
        await run(first, "erasures", tmp_path / "one")
        expected = [await trail(first, query) for query in queries]

    async with served(tmp_path / "b", clock, shards=3) as second:
        with monkeypatch.context() as patch:
            patch.setattr(restorer, "_send_rows", AsyncMock(side_effect=BackupFailed("Killed.")))
            assert (await backup("restore", tmp_path / "one", "--url", second.url)).exit_code
        await run(second, "restore", tmp_path / "one")
        for query, events in zip(queries, expected, strict=True):
            found = await trail(second, query)
            assert events and [one for one in found if one["cause"] != "restore"] == events, query
        page = await second.node.service.audit.audit(AuditFilter(prefix="acme:"), None, 10)
        assert [one.actor for one in page.events] == [call.actor]
        await second.purge("chat-3")
        assert "Saved 3 new" in await run(second, "erasures", tmp_path / "two")
        await run(second, "create", tmp_path / "two")
        both = await trail(second)

    async with served(tmp_path / "c", clock, shards=1) as third:
        await run(third, "restore", tmp_path / "two")
        assert await trail(third) == both and len(both) == len(expected[0]) + 3
        assert await third.ids() == {"chat-2", "chat-4"}


@pytest.mark.parametrize("verb", ["create", "erasures"])
async def test_a_late_replacement_without_an_archive_repeats_the_saved_erasures_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, verb: str
) -> None:
    monkeypatch.setattr(missed_erasures, "CONTEXTS_PER_CALL", 2)
    folder, clock = tmp_path / "backups", Clock()
    async with served(tmp_path / "a", clock) as old, served(tmp_path / "b", clock, shards=1) as new:
        for name in "edited", "kept", "purged", "shared":
            await old.chat(name, "secret")
        await old.node.service.memberships.change("shared", ["bob"], [])
        await answered(Talk(old, "shared"), "mine", user="bob")
        await run(old, "create", folder)
        clock.now_ms += 1_000
        await run(new, "restore", folder)
        await old.purge("purged")
        await old.ask("DELETE", "/contexts/edited/messages/1")
        await old.ask("POST", "/erasures", {"metadata": {"user": "bob"}})
        await run(old, "erasures", folder)

        clock.now_ms += QUARTER_MS
        await answered(Talk(new, "later"), "again", user="bob")
        await new.ask("POST", "/cluster/replace", {"cluster_id": old.node.node.store.cluster_id})
        await run(new, verb, folder)

        service = new.node.service
        assert await new.ids() == {"edited", "kept", "later", "shared"}
        assert (await history(service, "edited"))[0]["parts"] == []
        assert not (await service.reads.get_context("shared")).members
        assert await used(new, "user") == {"bob": (1, 110)}
        assert await used(new, "account") == {"acme": (2, 220)}
        await service.memberships.change("shared", ["bob"], [])
        await run(new, verb, folder)
        assert (await service.reads.get_context("shared")).members == ["bob"]


@pytest.mark.slow
async def test_a_repeated_erasure_keeps_the_event_of_a_cluster_without_a_backup(
    tmp_path: Path,
) -> None:
    folder, clock = tmp_path / "backups", Clock()
    async with served(tmp_path / "a", clock, shards=1) as first:
        await first.chat("chat", "Hello")
        await run(first, "create", folder, "--site=here")
    async with served(tmp_path / "b", clock, shards=1) as second:
        await run(second, "restore", folder, "--site=here")
        clock.now_ms += 1_000
        await second.purge("chat")
        await run(second, "erasures", folder)
        expected = await trail(second)
    async with served(tmp_path / "c", clock, shards=1) as third:
        await run(third, "restore", folder)
        assert (
            expected and [at for at in await trail(third) if at["cause"] != "restore"] == expected
        )


@pytest.mark.slow
async def test_a_cluster_gets_no_event_twice_and_drops_restored_events_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, clock = tmp_path / "backups", Clock()
    async with served(tmp_path / "a", clock, shards=1) as first:
        for name in ("a", "b", "c"):
            await first.chat(name)
            await first.purge(name)
        await run(first, "create", folder)
        await run(first, "erasures", folder)
        before = await trail(first)
        await run(first, "restore", folder)
        assert await trail(first) == before

    monkeypatch.setattr(audit, "EVENTS_MAX", 3)
    for file in folder.glob("audit/*/calls/*"):
        file.write_bytes(b"damaged")
    async with served(tmp_path / "b", clock, shards=1) as second:
        assert "audit trail is incomplete" in await run(second, "restore", folder)
        await second.chat("d")
        await second.purge("d")
        assert (await trail(second))[1:] == before[:2]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("shard", "total", "at_ms", "status"),
    [(0, 1, 1, 422), (1, 1, 1, 400), (0, 0, 1, 400), (0, 10**6, 1, 400), (0, 1, -1, 400)],
)
async def test_events_are_refused_outside_a_restore_and_out_of_range(
    tmp_path: Path, shard: int, total: int, at_ms: int, status: int
) -> None:
    body = msgspec.msgpack.encode((shard, "backup", total, 0, [AuditEvent(at_ms, "a", NO_ACTOR)]))
    async with served(tmp_path, shards=1) as one, AsyncStore(one.url) as client:
        with pytest.raises(ContextStoreError) as refused:
            await client.request(
                "POST", "/v1/cluster/restore/audit", body, content_type=creation.MSGPACK
            )
        assert refused.value.status == status


@pytest.mark.slow
async def test_b4_no_client_sees_what_was_erased_since_the_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, clock = tmp_path / "backups", Clock()
    async with served(tmp_path / "old", clock, shards=1) as old:
        for name in ("purged", "ana", "reused", "kept"):
            await old.chat(name, "first", "secret", metadata={"user": name})
        fork = await old.fork("purged")
        await old.fork("ana")
        copies = [await old.fork("kept") for _ in range(3)]
        await old.ask("PATCH", f"/contexts/{copies[0]}/metadata", {"metadata": {"user": "ben"}})
        summary = {"covers": [1, 2], "replacement": [{"role": "user", "content": "a secret"}]}
        await old.ask("POST", "/contexts/kept/compact", summary)
        await old.purge("reused")
        await old.chat("reused", "again")
        await run(old, "create", folder)
        await old.purge("purged")
        await old.ask("POST", "/erasures", {"metadata": {"user": "ana"}})
        await old.chat("later", "Hello")
        await old.purge("later")
        for name in ("kept", *copies[1:]):
            await old.ask("DELETE", f"/contexts/{name}/messages/2")
        assert "Saved 7 new" in await run(old, "erasures", folder)
        assert "Saved 0 new" in await run(old, "erasures", folder)

    async with served(tmp_path / "new", clock, shards=3) as new:
        service = new.node.service
        repeat = service.backups.repeat_erasures

        async def while_closed(*arguments: Any) -> None:
            await repeat(*arguments)
            for name in ("purged", "ana", "reused", "kept", fork):
                with pytest.raises(Unavailable):
                    await service.reads.page(name, None, 10, False)

        monkeypatch.setattr(service.backups, "repeat_erasures", while_closed)
        said = await run(new, "restore", folder)

        assert "Erased 3 contexts and 3 messages" in said
        assert await new.ids() == {"reused", "kept", fork, *copies}
        for name, part in itertools.product(("kept", *copies[1:]), ("export", "context")):
            body = (await new.api.get(f"/v1/contexts/{name}/{part}")).body
            assert b"first" in body and b"secret" not in body, (name, part)
        for name in (fork, copies[0]):
            assert b"secret" in (await new.api.get(f"/v1/contexts/{name}/export")).body
        events = (await new.ask("GET", "/audit?action=purgeContext"))["events"]
        assert [event["cause"] == "restore" for event in events] == [True] * 3 + [False] * 5


@pytest.mark.slow
async def test_b4_the_records_outlive_restores_and_prunes(tmp_path: Path) -> None:
    folder, clock = tmp_path / "backups", Clock()
    async with served(tmp_path / "a", clock, shards=1) as first:
        for name in ("early", "late", "reused"):
            await first.chat(name, "secret")
        await run(first, "create", folder, "--name=oldest", "--site=here")
        await first.purge("early")
        await run(first, "create", folder, "--name=pruned")
    assert (await backup("prune", folder, "--name=pruned")).exit_code == 0
    async with served(tmp_path / "b", clock, shards=2) as second:
        await run(second, "restore", folder, "--site=here")
        await second.purge("late")
        await second.purge("reused")
        await second.chat("reused", "again")
        await run(second, "create", folder, "--name=newest")

    for name, left in (("oldest", set()), ("newest", {"reused"})):
        async with served(tmp_path / name, clock, shards=1) as third:
            await run(third, "restore", folder, f"--name={name}")
            assert await third.ids() == left


@pytest.mark.slow
async def test_a_purge_that_was_undone_is_not_repeated_by_later_restores(tmp_path: Path) -> None:
    folder, clock = tmp_path / "backups", Clock()
    async with served(tmp_path / "a", clock, shards=1) as first:
        await first.chat("mistake", "Hello")
        await run(first, "create", folder)
        await first.purge("mistake")
        await run(first, "restore", folder, "--no-erasures")
        await run(first, "create", folder)

    async with served(tmp_path / "b", clock, shards=1) as second:
        await run(second, "restore", folder)
        assert await second.ids() == {"mistake"}


@pytest.mark.slow
@pytest.mark.parametrize("has_log", [True, False])
async def test_erasures_are_saved_from_a_stopped_node_without_a_new_backup(
    tmp_path: Path, has_log: bool
) -> None:
    folder, clock = tmp_path / "backups", Clock()
    async with served(tmp_path / "old", clock, shards=1) as old:
        await old.chat("purged", "secret")
        await old.chat("kept", "Hello")
        await run(old, "create", folder)
        await old.chat("later", "Hello")
        await old.purge("purged")
    if not has_log:
        (tmp_path / "old/log.db").unlink()

    saved = await backup("erasures", folder, "--from-data-dir", tmp_path / "old")

    assert "Saved 1 new" in saved.output and ("may be missing" in saved.output) != has_log
    async with served(tmp_path / "new", clock, shards=1) as new:
        await run(new, "restore", folder)
        assert await new.ids() == {"kept"}


@pytest.mark.slow
async def test_b4_surviving_disks_have_the_records_and_a_damaged_one_stops_the_restore(
    tmp_path: Path,
) -> None:
    folder, clock = tmp_path / "backups", Clock()
    async with served(tmp_path / "old", clock, shards=1) as old:
        await old.chat("purged", "secret")
        await old.chat("idle", "Hello", retention="30d")
        await run(old, "create", folder, "--name=first")
        await old.purge("purged")
    assert (await backup("create", folder, "--from-data-dir", tmp_path / "old")).exit_code == 0
    (file,) = [path for path in folder.glob("erasures/*/*") if path.name != "index"]
    intact = file.read_bytes()
    clock.now_ms += 60 * 86_400_000

    async with served(tmp_path / "new", clock, shards=1) as new:
        file.write_bytes(intact[:-1])
        refused = await backup("restore", folder, "--name=first", "--url", new.url)
        assert refused.exit_code == 2 and file.name in refused.output
        file.write_bytes(intact)
        await run(new, "restore", folder, "--name=first")

        await new.node.node.expiry.round()
        assert await new.ids() == {"idle"}  # An old backup does not expire at once.


@pytest.mark.sampled
@pytest.mark.parametrize("erased", [(2, 3), (9, 7), (7, 9, 2)])
async def test_b4_a_context_from_the_archive_appears_with_its_messages_erased(
    tmp_path: Path, erased: tuple[int, ...]
) -> None:
    """Messages 2 to 6 are in a summary, so they return to the window if it goes."""
    (*others, last), completion = parts(talk(), "c", [3])
    async with served(tmp_path, shards=1) as one:
        service = one.node.service
        for part in others:
            await service.loads.restore_context("c", part, None, NO_ACTOR)
        assert (await one.api.get("/v1/contexts/c")).status == 404

        for _ in range(2):
            ending = replace(completion, erasures=erased)
            await service.loads.restore_context("c", last, ending, NO_ACTOR)

        found = [each["seq"] for each in await history(service, "c") if "erased" in each]
        assert found == sorted(erased)
        version = (await service.reads.get_context("c")).version
        for at in range(version - len(erased), version + 1):
            window = (await one.ask("GET", f"/contexts/c/context?at_version={at}"))["messages"]
            assert {each["seq"] for each in window}.isdisjoint(erased)
            assert any("covers" in each for each in window) == (2 not in erased)
