"""Only a chat's owner and the app's staff decide how long it is kept."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from context_node.service.privacy import expiry
from context_node.state.shard.retention import HOLD_MS, WATCH_MS
from support.api.turn_calls import MODEL, Talk
from support.backups.moves import Move, previous_level
from support.nodes.in_process import Served, served

HOUR_MS = 3_600_000
ROUTES = "turn", "owner", "write", "append", "read"


@pytest.fixture(autouse=True)
def no_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(expiry, "ROUND_S", 1e6)


@asynccontextmanager
async def team(tmp_path: Path) -> AsyncIterator[Talk]:
    """Ann's chat, with the member Bob."""
    async with served(tmp_path, shards=1) as store:
        for name, retention in ("brief", "1d"), ("year", "52w"), ("always", "forever"):
            body = {"strategy": "last_n", "retention": retention}
            await store.ask("PUT", f"/policies/{name}", body)
        talk = Talk(store)
        await talk.talk("Hello", "Hi.")
        await talk.invite("bob")
        yield talk


async def call(talk: Talk, route: str, user: str, **fields: Any) -> None:
    """Make a user's call with `settings` or their hash."""
    name = f"q{len(await talk.stored())}"
    message = {"id": name, "role": "user", "content": name}
    match route:
        case "turn":
            await talk.talk(name, "Fine.", user=user, **fields)
        case "owner":
            await talk.call("POST", "/turns", token=name, message=message, owner=user, **fields)
            await talk.write(name, MODEL.answer("Fine."))
        case "write":  # It names no user.
            await talk.ask(name, user)
            await talk.write(name, MODEL.answer("Fine."), **fields)
        case "append":
            await talk.call("POST", f"/messages?user={user}", message=message, **fields)
        case "read":
            await talk.call("POST", f"/context?user={user}", **fields)


async def days_left(talk: Talk) -> float | None:
    view = await talk.call("GET", "")
    if "expires_at" not in view:
        return None
    expires_ms = 1000 * datetime.fromisoformat(view["expires_at"]).timestamp()
    return round((expires_ms - talk.one.clock.now_ms) / HOLD_MS, 2)


async def ids_after(store: Served, duration_ms: int) -> set[str]:
    """Let the node run for a time, and return the contexts that are left."""
    for step in range(1 + duration_ms // (2 * WATCH_MS)):
        store.clock.now_ms += 2 * WATCH_MS * bool(step)
        await store.node.flush_all()
        while await store.node.node.expiry.round():
            pass
    return await store.ids()


# --- who sets a retention -------------------------------------------------------------------------


@pytest.mark.parametrize("route", ROUTES)
async def test_a_members_call_changes_no_retention(tmp_path: Path, route: str) -> None:
    async with team(tmp_path) as talk:
        await call(talk, route, "bob", settings={"retention": "24h", "token_budget": 5_000})
        assert await days_left(talk) is None
        assert (await talk.call("GET", ""))["token_budget"] == 5_000

        await call(talk, route, "ann", settings={"retention": "7d"})
        for retention in "24h", "forever", None:
            await call(talk, route, "bob", settings={"retention": retention})
            assert await days_left(talk) == 7


@pytest.mark.parametrize("route", ["turn", "read"])
async def test_the_policy_of_a_members_call_changes_no_retention(
    tmp_path: Path, route: str
) -> None:
    async with team(tmp_path) as talk:
        await talk.call("PUT", "", policy={"ref": "brief"})

        await call(talk, route, "bob", settings={"policy": {"ref": "always"}})
        assert await days_left(talk) == 1
        assert (await talk.call("GET", ""))["policy"]["ref"] == "always"

        await call(talk, route, "ann", settings={"policy": {"ref": "year"}})
        for settings in {}, {"policy": {"ref": "always"}}, {"policy": {"strategy": "manual"}}:
            await call(talk, route, "bob", settings=settings)
            assert await days_left(talk) == 364

        await call(talk, route, "ann", settings={})
        assert await days_left(talk) == 1


async def test_the_owner_does_not_take_a_members_settings_for_applied(tmp_path: Path) -> None:
    async with team(tmp_path) as talk:
        given = {"settings": {"retention": "7d"}, "settings_hash": "same"}
        await call(talk, "read", "bob", **given)
        await call(talk, "read", "bob", settings_hash="same")

        path = "/v1/contexts/chat/context?user=ann"
        refused = await talk.one.api.call("POST", path, {"settings_hash": "same"})
        assert refused.json["error"] == "settings_needed"
        await call(talk, "read", "ann", **given)
        revision = (await talk.call("GET", ""))["revision"]

        for user in "bob", "ann":
            await call(talk, "read", user, settings_hash="same")
        assert await days_left(talk) == 7
        assert (await talk.call("GET", ""))["revision"] == revision


async def test_a_takeover_of_a_members_turn_changes_no_retention(tmp_path: Path) -> None:
    async with team(tmp_path) as talk:
        recovery = {"app": "shop", "settings": {"retention": "24h"}}
        await talk.ask("Mine", "bob", recovery=recovery, settings=recovery["settings"])
        await talk.write("Mine", hand_over=True)
        claim = {"app": "shop", "wait_s": 10}
        (offer,) = (await talk.one.ask("POST", "/takeovers", claim))["takeovers"]

        body = {"question": offer["question_seq"], "takeover": True, "recovery": recovery}
        begun = await talk.call("POST", "/turns", **body, settings=offer["settings"])

        assert "token" in begun and await days_left(talk) is None
        assert offer["incarnation"] == (await talk.call("GET", ""))["incarnation"]


@pytest.mark.parametrize("route", ["turn", "append", "read"])
async def test_no_call_shortens_what_a_put_has_set(tmp_path: Path, route: str) -> None:
    async with team(tmp_path) as talk:
        await call(talk, route, "ann", settings={"retention": "30d"})
        await talk.call("PUT", "", retention="30d")

        for retention, days in ("24h", 30), ("90d", 90), ("60d", 60), ("1s", 30), (None, None):
            await call(talk, route, "ann", settings={"retention": retention})
            assert await days_left(talk) == days

        await talk.call("PUT", "", retention=None)
        await call(talk, route, "ann", settings={"retention": "24h"})
        assert await days_left(talk) == 1


async def test_a_call_does_not_fall_back_to_a_shorter_policy(tmp_path: Path) -> None:
    async with team(tmp_path) as talk:
        await talk.call("PUT", "", retention="30d", policy={"ref": "brief"})

        await call(talk, "read", "ann", settings={"retention": None})

        assert await days_left(talk) == 30


async def test_a_call_without_a_retention_leaves_forever_in_place(tmp_path: Path) -> None:
    async with team(tmp_path) as talk:
        await talk.call("PUT", "", retention="forever")

        await call(talk, "read", "ann", settings={"retention": None})

        assert (await talk.call("GET", ""))["retention"] == "forever"


async def test_a_call_shortens_what_a_call_has_set(tmp_path: Path) -> None:
    async with team(tmp_path) as talk:
        await talk.one.ask("PUT", "/contexts/opened?if_missing=true&user=ann", {"retention": "30d"})
        await Talk(talk.one, "asked").talk("Hello", "Hi.", settings={"retention": "30d"})

        for chat in Talk(talk.one, "opened"), Talk(talk.one, "asked"):
            await call(chat, "turn", "ann", settings={"retention": "24h"})
            assert await days_left(chat) == 1


async def test_what_a_put_has_set_holds_after_a_move_and_in_a_fork(move: Move) -> None:
    async def arrange(store: Served) -> None:
        await Talk(store).talk("Hello", "Hi.", settings={"retention": "24h"})
        await Talk(store).call("PUT", "", retention="forever")
        await store.fork("chat", id="copy")

    async with move(arrange) as store:
        for chat in Talk(store), Talk(store, "copy"):
            await call(chat, "read", "ann", settings={"retention": "24h"})
            assert await days_left(chat) is None


async def test_no_chat_of_the_previous_release_expires_sooner(tmp_path: Path) -> None:
    async with team(tmp_path) as talk:
        with previous_level():
            await call(talk, "turn", "ann", settings={"retention": "30d"})
            await call(
                talk, "turn", "bob", settings={"retention": "24h", "policy": {"ref": "brief"}}
            )
            config = talk.one.node.node.shards.replica(0).context("chat").meta.config
            assert (config.retention_floor, config.owners_policy) == (None, None)
            refused = await talk.one.api.call("DELETE", "/v1/contexts/chat?purge_after=1d")
            assert refused.status == 422

        await call(talk, "turn", "ann", settings={"retention": "24h"})
        assert await days_left(talk) == 30


# --- a deletion with a time to purge --------------------------------------------------------------


async def test_a_deleted_chat_is_purged_in_its_time_unless_it_is_restored(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1) as store:
        for name in "purged", "restored", "plain", "again", "late":
            await store.chat(name, "Hello", retention="forever")
            query = "" if name in ("plain", "late") else "?purge_after=2h"
            await store.ask("DELETE", f"/contexts/{name}{query}")
        await store.fork("purged", id="fork")
        for name in "restored", "again":
            assert "purge_at" not in await store.ask("PUT", f"/contexts/{name}", {})
        await store.ask("DELETE", "/contexts/again")
        everything = await store.ids()

        assert await ids_after(store, HOUR_MS) == everything
        for query in "purged?purge_after=2h", "purged", "late?purge_after=2h":
            await store.ask("DELETE", f"/contexts/{query}")

        assert everything - await ids_after(store, HOUR_MS) == {"purged"}
        assert everything - await ids_after(store, HOUR_MS) == {"purged", "late"}


async def test_neither_a_deletion_nor_a_restore_prolongs_a_chat(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1, retention="2h") as store:
        for name in "restored", "deleted", "changed", "cluster":
            await store.chat(name, "Hello", retention=None if name == "cluster" else "2h")
        await ids_after(store, HOUR_MS)

        for name in await store.ids():
            await store.ask("DELETE", f"/contexts/{name}?purge_after=30d")
        for name in "restored", "cluster":
            await store.ask("PUT", f"/contexts/{name}", {})
        await store.ask("PUT", "/contexts/changed", {"token_budget": 5_000})

        assert await ids_after(store, HOUR_MS) == {"changed"}


async def test_an_outage_leaves_time_to_restore(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1) as store:
        await store.chat("chat", "Hello")
        await store.ask("DELETE", "/contexts/chat?purge_after=2h")
        await ids_after(store, 0)
        store.clock.now_ms += 9 * HOLD_MS

        assert await ids_after(store, HOUR_MS) == {"chat"}
        assert not await ids_after(store, HOUR_MS)


@pytest.mark.parametrize("move", ["stay", "backup", "export"], indirect=True)
async def test_the_time_to_purge_survives_a_move(move: Move) -> None:
    async def arrange(store: Served) -> None:
        store.clock.now_ms = max(store.clock.now_ms, int(1000 * time.time()))
        await store.chat("chat", "Hello")
        await store.ask("DELETE", "/contexts/chat?purge_after=30d")

    async with move(arrange) as store:
        view = await store.ask("GET", "/contexts/chat")

    deleted_at, purge_at = map(datetime.fromisoformat, (view["tombstoned_at"], view["purge_at"]))
    assert purge_at - deleted_at > timedelta(days=29) and view["expires_at"] == view["purge_at"]


@pytest.mark.parametrize("value", ["forever", "0s", "30", "3m", "", "9999w", "1d&purge=true"])
async def test_a_bad_time_deletes_nothing(tmp_path: Path, value: str) -> None:
    async with team(tmp_path) as talk:
        response = await talk.one.api.call("DELETE", f"/v1/contexts/chat?purge_after={value}")

        assert (response.status, response.json["details"]["field"]) == (400, "purge_after")
        assert (await talk.call("GET", ""))["status"] == "active"


# --- one life of a chat ---------------------------------------------------------------------------


async def test_no_request_for_a_purged_chat_reaches_the_next_one(tmp_path: Path) -> None:
    async with team(tmp_path) as talk:
        old = (await talk.call("GET", ""))["incarnation"]
        await talk.one.purge("chat")
        await talk.ask("Mine", "eve")
        before = await talk.call("GET", "")
        message, settings = {"id": "m", "role": "user", "content": "Hi"}, {"instructions": "Ann's"}

        for method, path, body in [
            ("GET", "?", None),
            ("GET", "/tail?", None),
            ("PUT", "?", {"retention": "1s"}),
            ("DELETE", "?", None),
            ("PATCH", "/metadata?", {"metadata": {"title": "Ann's"}}),
            ("POST", "/context?", {"settings": settings}),
            ("POST", "/messages?create=true&", {"message": message, "settings": settings}),
            ("POST", "/turns?create=true&", {"message": message, "settings": settings}),
            ("POST", "/turns?", {"question": 1, "retry": False, "settings": settings}),
            ("POST", "/turns/Mine/messages?", {"messages": MODEL.answer("Ann's")}),
            ("POST", "/compact?", {"replacement": [message]}),
            ("POST", "/stop?", {}),
        ]:
            url = f"/v1/contexts/chat{path}incarnation={old}"
            code = "turn_ended" if "Mine" in path else "context_not_found"
            assert (await talk.one.api.call(method, url, body)).json["error"] == code, url
        assert await talk.call("GET", "") == before


async def test_if_missing_changes_no_existing_chat(tmp_path: Path) -> None:
    async with team(tmp_path) as talk:
        await talk.call("DELETE", "")
        before = await talk.call("GET", "")

        await talk.call("PUT", "?if_missing=true", retention="1s", instructions="New.")

        assert await talk.call("GET", "") == before
