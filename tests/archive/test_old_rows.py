"""Erasures and the retention reach what a restore has left out, which only the archive has."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from context_node.jobs.archive import old_row_expiry, old_rows
from support.api.service_calls import append
from support.archive.archive_calls import rows_with
from support.archive.archive_rows import query
from support.archive.archived_nodes import ArchivedNode
from support.archive.postgres import PostgresServer
from support.archive.recoveries import (
    all_archived,
    archived,
    command,
    now_ms,
    owner,
    quick_check_ins,  # noqa: F401
    recover,
)
from support.backups.backed_up_nodes import back_up
from support.backups.restored_nodes import folder
from support.machine.waiting import until
from support.nodes.in_process import Api, http_api

pytestmark = [pytest.mark.slow, pytest.mark.full]

type Chats = Mapping[str, Mapping[str, Any]]
"""The settings of some chats, by id."""


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(old_rows, "SEARCHED_ROWS", 2)
    monkeypatch.setattr(old_rows, "EXPIRY_ROWS", 2)


def of(user: object, **more: object) -> dict[str, Any]:
    return {"metadata": {"user": user, **more}}


async def ask(api: Api, method: str, path: str, body: Any = None) -> Any:
    response = await api.call(method, f"/v1{path}", body)
    assert response.status < 300, response.body
    return response.json


@asynccontextmanager
async def restored(
    tmp_path: Path, dsn: str, backed_up: Chats, later: Chats, **options: Any
) -> AsyncIterator[tuple[ArchivedNode, Api]]:
    """Run the replacement of a cluster, from a backup that lacks the `later` writes."""
    async with archived(tmp_path / "old", dsn) as old, http_api(old.service) as api:

        async def write(chats: Chats, when: str) -> None:
            for name, settings in chats.items():
                if members := settings.get("add"):
                    await ask(api, "PUT", f"/contexts/{name}/members", {"add": members})
                else:
                    await ask(api, "PUT", f"/contexts/{name}", settings)
                await append(old.service, name, f"{name} {when}")

        await write(backed_up, "before")
        backup = await back_up(old.service, folder(tmp_path / "backups"))
        await ask(api, "PUT", "/policies/left-out", {"strategy": "auto", "retention": "forever"})
        await write(later, "after")
        await all_archived(old, dsn)
    async with archived(tmp_path / "new", dsn, shards=2, **options) as new:
        words = "--name", backup.name, "--replaces", await owner(dsn)
        await recover(new.service, dsn, tmp_path, *words)
        await all_archived(new, dsn)
        async with http_api(new.service) as api:
            yield new, api


async def with_old_rows(dsn: str) -> set[str]:
    rows = await query(dsn, "SELECT context_id FROM contextstore.contexts WHERE shard < 100000")
    return {context_id for (context_id,) in rows}


async def test_a_users_erasure_takes_the_old_rows_that_it_selects_and_no_others(
    tmp_path: Path, dsn: str
) -> None:
    backed_up = {"a:restored": of("ann"), "a:joined": of("bob"), "a:bobs": of("bob")}
    later = {
        "a:restored": of("ann"),
        "a:joined": {"add": ["ann"]},
        "a:own": of("ann"),
        "a:shared": of("bob", **{"~member:ann": True}),
        "a:anna": of("anna"),
        "b:own": of("ann"),
        "a:number": of(42),
        "a:float": of(7.0),
        "a:text": of("7.0"),
        "a:work": of("Zoë", org="acme", paid=True),
        "a:home": of("Zoë", org="home", paid=True),
        "a:eve:1": {},
        "a:even": {},
    }
    erasures: list[tuple[dict[str, Any], set[str]]] = [
        ({"prefix": "a:", **of("ann"), "dry_run": True}, set()),
        ({"prefix": "a:", **of("ann")}, {"a:restored", "a:joined", "a:own", "a:shared"}),
        (of("42.0"), {"a:number"}),
        (of(7), {"a:float"}),
        (of("Zoë", paid=True, org="acme"), {"a:work"}),
        ({"prefix": "a:eve:"}, {"a:eve:1"}),
    ]
    async with restored(tmp_path, dsn, backed_up, later) as (new, api):
        left = {*backed_up, *later}
        for selector, erased in erasures:
            assert (await ask(api, "POST", "/erasures", selector))["complete"]
            await all_archived(new, dsn)
            left -= erased
            assert await with_old_rows(dsn) == left, selector
            for name in erased:
                assert await rows_with(dsn, f"{name} after") == []
        assert await rows_with(dsn, "a:joined before") != []  # The cluster has this message.
        assert "Zoë" not in str(await ask(api, "GET", "/audit"))
        assert (await command(new.service, dsn, "archive", "verify", "--strict"))[0] == 0

        words = "erase", "--where", "user=anna", "--yes"
        assert (await command(new.service, dsn, *words))[0] == 0
        await all_archived(new, dsn)
        assert await with_old_rows(dsn) == left - {"a:anna"}


async def test_erasures_reach_left_out_chats_when_postgres_is_back(
    tmp_path: Path, own: PostgresServer
) -> None:
    later = {"purged": {}, "anns": of("ann"), "deleted": {}, "bobs": of("bob")}
    async with restored(tmp_path, own.dsn, {"restored": {}}, later) as (new, api):
        own.stop()
        for path in "purged?purge=true", "deleted", "bobs?purge=true&user=eve":
            assert (await api.call("DELETE", f"/v1/contexts/{path}")).status == 404
        await ask(api, "POST", "/erasures", of("ann"))
        own.start()
        await all_archived(new, own.dsn)
        assert await with_old_rows(own.dsn) == {"restored", "deleted", "bobs"}
        assert await rows_with(own.dsn, "purged after") == []


async def test_a_left_out_chat_expires_as_the_cluster_would_have_it(
    tmp_path: Path, dsn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(old_row_expiry, "PAUSE_MS", 0)
    ahead_ms, purged = 2 * 86_400_000, list[str]()
    monkeypatch.setattr(old_row_expiry, "log_erasure", lambda _, name: purged.append(name))
    backed_up = {"restored": {"retention": "forever"}}
    later: Chats = {
        "a": {"retention": "9d"},
        "b": {"policy": {"ref": "left-out"}},
        "x": {"retention": "1h"},
        "y": {},
    }
    async with restored(tmp_path, dsn, backed_up, later, retention="1d") as (new, _):
        await new.life.node.expiry.round()  # It tells the shards the cluster's retention.
        # Only the archiver's clock, because a jump of the shards' would postpone each expiry.
        monkeypatch.setattr(new.archiver, "_now_ms", lambda: now_ms() + ahead_ms)
        looked_at = list[None]()
        has_expired = old_row_expiry._has_expired

        def note(*arguments: Any) -> bool:
            looked_at.append(None)
            return has_expired(*arguments)

        monkeypatch.setattr(old_row_expiry, "_has_expired", note)
        await until(lambda: len(looked_at) > 2 * len(later), "a pass with one wrong clock")
        assert await with_old_rows(dsn) == {"restored", *later}

        monkeypatch.setattr(old_rows, "NOW_MS", f"{old_rows.NOW_MS} + {ahead_ms}")
        await until(lambda: sorted(purged) == ["x", "y"], "the chats to expire")
        assert await with_old_rows(dsn) == {"restored", "a", "b"}
