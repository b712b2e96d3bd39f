"""B4: a shard drops no record of an erasure that a backup lacks."""

from pathlib import Path

import pytest

from context_node.cli.backup import creation
from context_node.service.transfer import unsaved_erasures
from context_node.state.shard.audit import NoteSavedErasures
from context_node.state.shard.clock_resets import SKEW_MS
from context_node.storage.databases import audit
from support.backups.moves import command
from support.nodes.in_process import Served, served

NAMES = [f"chat-{number}" for number in range(6)]


@pytest.fixture(autouse=True)
def small_trail(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(creation, "NICENESS", 0)
    monkeypatch.setattr(audit, "EVENTS_MAX", 2)
    monkeypatch.setattr(unsaved_erasures, "STEP_EVENTS", 2)


async def purges(one: Served) -> int:
    return len((await one.ask("GET", "/audit?action=purgeContext"))["events"])


async def test_the_records_stay_until_the_next_backup(tmp_path: Path) -> None:
    folder = tmp_path / "backups"
    async with served(tmp_path / "old", shards=1) as old:
        for name in NAMES:
            await old.chat(name, "Hello")
        await command(old, "backup", "create", folder, "--name", "first")

    async with served(tmp_path / "old", old.clock, shards=1) as old:
        for name in NAMES:
            await old.purge(name)
        assert await purges(old) == len(NAMES)
        old.clock.now_ms += 2 * SKEW_MS
        assert "dropped" not in await command(old, "backup", "create", folder)
        assert await purges(old) == 2

    async with served(tmp_path / "new", old.clock, shards=1) as new:
        await command(new, "backup", "restore", folder, "--name", "first")
        assert await new.ids() == set()
        assert await purges(new) >= len(NAMES)  # A restored cluster has a backup from the start.


@pytest.mark.parametrize("flushes", [True, False])
async def test_the_kept_records_do_not_depend_on_when_a_replica_flushes(
    tmp_path: Path, flushes: bool
) -> None:
    async with served(tmp_path, shards=1) as one:
        replica = one.node.service.writes.shards.replica(0)
        for name in NAMES:
            await one.chat(name)
        for name in NAMES:
            await one.node.service.writes.purge_context(name)
            if name == NAMES[3]:
                if flushes:
                    await replica.flusher.stored()
                await replica.propose(NoteSavedErasures(one.clock(), 0))

        assert await purges(one) == 4
