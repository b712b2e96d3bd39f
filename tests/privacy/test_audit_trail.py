"""Erasures and administrative calls leave events without content."""

import logging
from pathlib import Path

import pytest

from context_node.base.security.api_keys import KeyRing, create_key
from context_node.base.security.key_format import Scope
from context_node.http.app import all_routes
from context_node.state.api.errors import Unavailable
from context_node.state.shard.audit import subject_hash
from context_node.storage.databases import audit
from contextstore import AccessDenied, AsyncStore
from support.nodes.in_process import Clock, served


def bytes_in(folder: Path) -> bytes:
    return b"".join(file.read_bytes() for file in folder.rglob("*") if file.is_file())


async def test_events_say_who_did_what_and_outlive_a_kill_but_name_no_user(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "contextstore.audit")
    async with served(tmp_path) as one:
        await one.chat("ana-marker", "marker", metadata={"user": "marker"})
        for _ in range(3):
            await one.ask("PUT", "/policies/p", {"strategy": "last_n", "instructions": "kept"})
        await one.api.call("DELETE", "/v1/policies/absent")
        await one.api.get("/v1/export?prefix=ana-marker")
        selector = {"metadata": {"user": "marker"}}
        await one.ask("POST", "/erasures", {**selector, "dry_run": True})
        await one.api.call("POST", "/v1/erasures", selector, {"X-Request-Id": "ticket-7"})
        await one.node.restart(hard=True)
        await one.node.vacuum()

    assert b"marker" not in bytes_in(tmp_path)
    async with served(tmp_path) as one:
        events = (await one.ask("GET", "/audit"))["events"]
        assert [(each["action"], each["outcome"], each.get("target")) for each in events] == [
            ("eraseContexts", "ok", "metadata.user"),
            ("purgeContext", "ok", None),
            ("exportContexts", "ok", "prefix"),
            ("deletePolicy", "policy_not_found", "name=absent"),
            ("putPolicy", "ok", "name=p generation=1"),
        ]
        assert events[0]["subject"] == subject_hash("metadata.user=marker")
        assert {each["key_name"] for each in events} == {"open mode"}
        for query, found in {
            "request_id=ticket-7": events[:2],
            "context_id=ana-marker": events[1:2],
            "metadata.user=marker": events[:1],
            "metadata.user=other": [],
            "action=putPolicy": events[4:],
            f"since={events[2]['at']}": events[:3],
            "key_name=other": [],
        }.items():
            assert (await one.ask("GET", f"/audit?{query}"))["events"] == found, query
    logged = [vars(each)["action"] for each in caplog.records if each.name == "contextstore.audit"]
    assert logged == [each["action"] for each in reversed(events)]


async def test_pages_have_each_of_the_newest_events_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "EVENTS_MAX", 4)
    monkeypatch.setattr(Clock, "__call__", lambda clock: clock.now_ms)  # Only numbers order events.
    async with served(tmp_path, shards=2) as one:
        for number in range(20):
            await one.chat(f"chat-{number}")
            await one.purge(f"chat-{number}")

        pages = [await one.ask("GET", "/audit?limit=3")]
        while cursor := pages[-1]["next_cursor"]:
            pages.append(await one.ask("GET", f"/audit?limit=3&cursor={cursor}"))

        subjects = [event["subject"] for page in pages for event in page["events"]]
        assert len(subjects) == len(set(subjects)) == 8 and subject_hash("chat-19") in subjects


async def test_a_call_succeeds_with_a_warning_if_its_event_cannot_be_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def fail(_event: object) -> None:
        raise Unavailable("The system group has no leader.")

    async with served(tmp_path, shards=1) as one:
        monkeypatch.setattr(one.node.service.audit, "note_call", fail)

        await one.ask("PUT", "/policies/p", {"strategy": "last_n"})

    assert "audit_not_stored" in [vars(record).get("event") for record in caplog.records]


async def test_a_tenant_erases_and_sees_only_its_own_even_above_its_limit(tmp_path: Path) -> None:
    file, both = tmp_path / "keys", (Scope.READ, Scope.WRITE)
    app = create_key(file, "app", scopes=both).plain
    admin = create_key(file, "root", scopes=(Scope.ADMIN,)).plain
    acme = create_key(file, "acme", scopes=both, prefix="acme:", storage_bytes=1).plain
    async with (
        served(tmp_path / "data", keyring=KeyRing(file), shards=1) as one,
        AsyncStore(one.url, app) as store,
        AsyncStore(one.url, admin) as root,
        AsyncStore(one.url, acme, prefix="acme:") as tenant,
    ):
        for name in ("acme:1", "other:1", "other:2"):
            await store.context(name, metadata={"user": 42}).update()
        fork = await store.context("acme:1").fork(id="copy")
        await store.erase("other:2")

        assert (await tenant.erase(metadata={"user": 42})).ids == ["1"]

        assert await one.ids() == {"other:1", fork.id}
        assert [event.key_name async for event in tenant.audit()] == ["acme"] * 2
        assert [event.key_name async for event in root.audit()] == ["acme"] * 2 + ["app"] * 2
        with pytest.raises(AccessDenied):
            await anext(store.audit())


def test_every_administrative_write_is_audited() -> None:
    writes = [route for route in all_routes() if route.scope is Scope.ADMIN and route.is_write]

    assert writes and all(route.is_audited for route in writes)
