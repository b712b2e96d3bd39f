"""A recovery to a target time: what the store had by then, nothing later, and nothing erased."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from context_node.cli.backup import restorer
from context_node.jobs.backup.errors import BackupFailed
from context_node.service.answers.live import drafts
from context_node.state.api.requests import ReadWindow
from context_node.state.apply.switches import all_pins
from context_windows.window.items import timestamp
from support.api.http_api import Api
from support.api.service_calls import append, everything, history, list_ids
from support.archive.archived_nodes import ArchivedNode
from support.archive.recoveries import (
    all_archived,
    archived,
    command,
    now_ms,
    owner,
    quick_check_ins,  # noqa: F401
    recover,
    texts,
)
from support.backups.backed_up_nodes import back_up
from support.backups.restored_nodes import folder, random_step
from support.files.stored_files import attach, content, readable
from support.machine.waiting import until
from support.nodes.in_process import NodeLife, http_api, running

pytestmark = pytest.mark.slow

LATE = "damage"
"""Every text that is written after the target time has this word."""

OLD, FUTURE = "2020-01-01T00:00:00Z", "2999-01-01T00:00:00Z"


@dataclass
class App:
    """Calls a node as an app does, and insists that each call succeeds."""

    api: Api

    async def call(self, method: str, path: str, body: Any = None) -> Any:
        response = await self.api.call(method, f"/v1/contexts/{path}", body)
        assert response.status < 300, response.body
        return response.json if response.body else None

    async def say(self, chat: str, text: str, role: str = "user", **fields: Any) -> None:
        options = {"replaces": fields.pop("replaces")} if "replaces" in fields else {}
        message = {"role": role, "parts": [{"type": "text", "text": text}], **fields}
        await self.call("POST", f"{chat}/messages?create=true", {"message": message, **options})

    async def patch(self, path: str, metadata: dict[str, Any]) -> None:
        await self.call("PATCH", f"{path}/metadata", {"metadata": metadata})

    async def talk(self, chat: str, *said: str) -> None:
        for number, text in enumerate(said):
            await self.say(chat, text, "assistant" if number % 2 else "user")

    async def summarize(self, chat: str, text: str, last_seq: int) -> None:
        summary = {"role": "assistant", "parts": [{"type": "text", "text": text}]}
        await self.call(
            "POST", f"{chat}/compact", {"replacement": [summary], "covers": [1, last_seq]}
        )

    async def policy(self, name: str, instructions: str) -> None:
        body = {"strategy": "last_n", "config": {"limit": 50}, "instructions": instructions}
        assert (await self.api.call("PUT", f"/v1/policies/{name}", body)).status < 300

    async def seen(self, chat: str) -> dict[str, Any]:
        """Return all that the app shows of a chat, and sends to its model."""
        view = await self.call("GET", chat)
        shown = "status metadata title preview last_seq head_seq token_budget retention usage"
        page = await self.api.get(f"/v1/contexts/{chat}/messages?limit=100")
        window = await self.api.get(f"/v1/contexts/{chat}/context?format=openai")
        own = await self.api.get(f"/v1/contexts/{chat}/own")
        return {
            **{name: view.get(name) for name in shown.split()},
            "page": page.json.get("messages"),
            "window": window.json.get("messages"),
            "own": own.json,
        }


@asynccontextmanager
async def original(tmp_path: Path, dsn: str) -> AsyncIterator[tuple[ArchivedNode, App]]:
    async with archived(tmp_path / "old", dsn, tail_keep=1) as old, http_api(old.service) as api:
        yield old, App(api)


async def moment() -> str:
    """Return a time after all earlier writes, and before all later ones."""
    began_ms = now_ms()
    await until(lambda: now_ms() > began_ms + 4, "the clock to move")
    return timestamp(began_ms + 2)


async def before_the_backup(app: App) -> None:
    await app.policy("support", "Be kind.")
    for chat in CHATS:
        await app.call("PUT", chat, {"metadata": {"user": "ann", "topic": "boots"}})
        await app.talk(chat, f"first of {chat}", "first answer")
    await app.call("PUT", "instructed", {"instructions": "Be brief.", "token_budget": 5_000})
    await app.call("PUT", "ruled", {"policy": {"ref": "support"}})
    await app.call("PUT", "shared/members", {"add": ["bob", "eve"]})


CHATS = [
    "grown",
    "imported",
    "edited",
    "regenerated",
    "switched",
    "summarized",
    "titled",
    "instructed",
    "ruled",
    "shared",
    "rated",
    "cleared",
    "deleted",
    "undeleted",
    "streamed",
    "asked",
]


async def before_the_target(app: App) -> None:
    for chat in CHATS:
        await app.talk(chat, "second question", "second answer")
    await app.say("imported", "dated in the future", inserted_at=FUTURE)
    await app.say("switched", "another answer", "assistant", replaces=4)
    await app.call("PUT", "switched/branch", {"through": 4})
    await app.summarize("summarized", "The gist", 2)
    await app.patch("titled", {"suggested_title": "Boots"})
    await app.call("PATCH", "shared/own?user=bob", {"own": {"folder": "work"}})
    await app.patch("rated/messages/2", {"rating": "up"})
    await app.call("DELETE", "undeleted")
    await app.call("POST", "grown/fork", {"id": "early-fork"})
    await app.say("early-import", "from an old app", inserted_at=OLD)


async def after_the_target(app: App) -> None:
    usage = {"model": "m", "input_tokens": 7, "output_tokens": 3}
    for chat in "grown", "early-fork":
        await app.say(chat, LATE, "assistant", usage=usage)
    for chat in "imported", "early-import", "late-import":
        await app.say(chat, LATE, inserted_at=OLD)
    await app.say("edited", LATE, replaces=1)
    await app.say("regenerated", LATE, "assistant", replaces=4)
    await app.call("PUT", "switched/branch", {"through": 5})
    await app.say("summarized", LATE, "assistant", replaces=4)
    await app.summarize("asked", LATE, 2)
    await app.patch("titled", {"title": LATE})
    await app.call("PUT", "grown", {"instructions": LATE, "retention": "1w"})
    await app.call("PUT", "shared/members", {"add": [LATE], "remove": ["eve"]})
    await app.call("PATCH", "shared/own?user=bob", {"own": {"note": LATE}})
    await app.patch("rated/messages/4", {"comment": LATE})
    await app.call("PUT", "cleared/cleared", {})
    await app.call("DELETE", "deleted")
    await app.call("PUT", "undeleted", {})
    await app.call("POST", "edited/fork", {"id": "late-fork"})
    await app.say("late", LATE)
    await app.policy("late", LATE)
    await app.say("streamed", LATE, "assistant", id="a", open=True)
    question = {"message": {"id": "q", "role": "user", "content": LATE}, "token": "t"}
    await app.call("POST", "asked/turns", question)


@pytest.mark.parametrize("has_backup", [True, False])
async def test_b4_every_chat_is_as_it_was_at_the_target_time(
    tmp_path: Path, dsn: str, has_backup: bool
) -> None:
    backups, (early, late) = folder(tmp_path / "backups"), (content(), content())
    async with original(tmp_path, dsn) as (old, app):
        await before_the_backup(app)
        if has_backup:
            await back_up(old.service, backups)
        await before_the_target(app)
        await attach(old.life, "photos", early)
        ids = await list_ids(old.service, status="any")
        expected = {chat: await app.seen(chat) for chat in ids}
        target = await moment()
        await after_the_target(app)
        await attach(old.life, "photos", late)
        await back_up(old.service, backups)
        await all_archived(old, dsn)

    async with running(tmp_path / "new", now_ms, shards=3) as new, http_api(new.service) as api:
        result = await recover(new.service, dsn, tmp_path, "--target-time", target)
        assert await list_ids(new.service, status="any") == ids
        for chat in ids:
            assert await App(api).seen(chat) == expected[chat], chat
        assert LATE not in repr(await everything(new.service, await list_ids(new.service)))
        assert await readable(new.service, "photos", early, late) == [early]
        assert (await api.get("/v1/policies/late")).status == 404
        for chat in await list_ids(new.service):
            question = {"message": {"id": "next", "role": "user", "content": "And?"}, "token": "n"}
            assert (await App(api).call("POST", f"{chat}/turns", question))["state"] == "running"
        again = await recover(new.service, dsn, tmp_path, "--target-time", target)

    assert result["source"] == again["source"] == ("backup" if has_backup else "archive")
    assert result["target_time"] == result["recovered_until"] == target
    assert (result["later_contexts"], result["inexact_contexts"]) == (3, 0)


@pytest.mark.parametrize("has_backup", [True, False])
async def test_what_was_overwritten_later_comes_from_the_backup_or_is_left_out(
    tmp_path: Path, dsn: str, has_backup: bool
) -> None:
    async with original(tmp_path, dsn) as (old, app):
        await app.policy("support", "Be kind.")
        await app.policy("deleted", "Be calm.")
        settings = {"instructions": "Be brief.", "token_budget": 5_000}
        await app.call("PUT", "chat", {"metadata": {"user": "ann", "title": "Boots"}, **settings})
        await app.talk("chat", "one", "two", "three", "four")
        await app.summarize("chat", "The gist", 2)
        backups = folder(tmp_path / "backups")
        if has_backup:
            await back_up(old.service, backups)
        await app.say("chat", "five")
        expected, target = await app.seen("chat"), await moment()
        await app.policy("support", LATE)
        await app.policy("late", LATE)
        await app.api.call("DELETE", "/v1/policies/deleted")
        settings = {"instructions": LATE, "token_budget": 900, "policy": {"ref": "late"}}
        await app.call("PUT", "chat", {"metadata": {"user": "ann", "title": LATE}, **settings})
        await app.summarize("chat", LATE, 4)
        await all_archived(old, dsn)

    async with running(tmp_path / "new", now_ms) as new, http_api(new.service) as api:
        result = await recover(new.service, dsn, tmp_path, "--target-time", target)
        seen = await App(api).seen("chat")
        support = (await api.get("/v1/policies/support")).json["instructions"]
        assert (await api.get("/v1/policies/deleted")).json["instructions"] == "Be calm."
    inexact = result["inexact_contexts"], result["inexact_policies"]
    if has_backup:
        assert (seen, support, inexact) == (expected, "Be kind.", (0, []))
    else:
        assert (seen["metadata"], support, inexact) == ({"user": "ann"}, LATE, (1, ["support"]))
        assert [one["content"] for one in seen["window"]] == ["one", "two", "three", "four", "five"]
        assert "In 1 contexts" in result["not_rewound"]


@pytest.mark.parametrize("limit", [2, 50])
async def test_pins_are_those_of_the_target_time(tmp_path: Path, dsn: str, limit: int) -> None:
    folder(tmp_path / "backups")
    async with original(tmp_path, dsn) as (old, app):
        await app.call(
            "PUT", "chat", {"policy": {"strategy": "last_n", "config": {"limit": limit}}}
        )
        await app.talk("chat", *(f"message {seq}" for seq in range(1, 11)))
        for seq in 3, 5:
            await app.call("PUT", f"chat/messages/{seq}/pin")
        target = await moment()
        for method, seq in ("DELETE", 3), ("PUT", 7), ("DELETE", 5), ("PUT", 5):
            await app.call(method, f"chat/messages/{seq}/pin")
        await all_archived(old, dsn)

    async with running(tmp_path / "new", now_ms) as new:
        result = await recover(new.service, dsn, tmp_path, "--target-time", target)
        context = new.node.shards.replica_for("chat").context("chat")
        assert context is not None and all_pins(context) == {3, 5}
    assert result["inexact_contexts"] == 0


async def test_no_retention_that_was_shortened_later_purges_a_chat_without_a_backup(
    tmp_path: Path, dsn: str
) -> None:
    async def keep_for(app: App, retention: str) -> None:
        await app.call("PUT", "chat", {"retention": retention})
        policy = {"strategy": "last_n", "retention": retention}
        assert (await app.api.call("PUT", "/v1/policies/support", policy)).status < 300

    folder(tmp_path / "backups")
    async with original(tmp_path, dsn) as (old, app):
        await keep_for(app, "90d")
        target = await moment()
        for retention in "9d", "1h":
            await keep_for(app, retention)
        await all_archived(old, dsn)

    async with running(tmp_path / "new", now_ms) as new, http_api(new.service) as api:
        result = await recover(new.service, dsn, tmp_path, "--target-time", target)
        assert (await App(api).call("GET", "chat"))["retention"] == "90d"
        assert (await api.get("/v1/policies/support")).json["retention"] == "forever"
    assert (result["inexact_contexts"], result["inexact_policies"]) == (0, ["support"])


async def test_an_answer_that_was_streaming_keeps_only_its_place(tmp_path: Path, dsn: str) -> None:
    folder(tmp_path / "backups")
    async with original(tmp_path, dsn) as (old, app):
        for chat in "last", "followed":
            await app.say(chat, "question")
            await app.say(chat, "It beg", "assistant", id="a", open=True, inserted_at=OLD)
        await app.say("followed", "another question")
        target = await moment()
        for chat in "last", "followed":
            await app.say(
                chat, f"It began {LATE}", "assistant", id="a", open=False, inserted_at=OLD
            )
        await all_archived(old, dsn)

    async with running(tmp_path / "new", now_ms) as new, http_api(new.service) as api:
        await recover(new.service, dsn, tmp_path, "--target-time", target)
        expected = {"last": ["question"], "followed": ["question", "another question"]}
        assert await texts(new.service) == expected
        assert (await history(new.service, "followed"))[1]["metadata"] == {"ending": "abandoned"}
        assert "another question" in json.dumps((await App(api).seen("followed"))["window"])


async def test_b4_later_erasures_are_repeated_unless_they_are_to_be_undone(
    tmp_path: Path, dsn: str
) -> None:
    async with original(tmp_path, dsn) as (old, app):
        for chat in "purged", "edited", "forgotten", "shared":
            await app.call("PUT", chat, {"metadata": {"user": "ann"}})
            await app.talk(chat, f"secret of {chat}", "answer")
        await app.patch("edited", {"suggested_title": "secret title"})
        await app.call("PUT", "shared/members", {"add": ["bob"]})
        await app.call("PATCH", "shared/own?user=bob", {"own": {"folder": "work"}})
        await back_up(old.service, folder(tmp_path / "backups"))
        await old.service.writes.purge_context("forgotten")
        for chat in "edited", "shared":
            await app.say(chat, "more")
        target = await moment()
        await old.service.writes.purge_context("purged")
        await old.service.erasures.erase_message("edited", 1)
        assert (
            await app.api.call("POST", "/v1/erasures", {"metadata": {"user": "bob"}})
        ).status == 200
        await all_archived(old, dsn)

    async with running(tmp_path / "new", now_ms) as new, http_api(new.service) as api:
        await recover(new.service, dsn, tmp_path, "--target-time", target)
        assert await list_ids(new.service) == ["edited", "shared"]
        assert (await texts(new.service))["edited"] == ["answer", "more"]
        assert "secret" not in json.dumps(await App(api).seen("edited"))
        assert "bob" not in json.dumps(await App(api).seen("shared"))
    async with running(tmp_path / "undone", now_ms) as new, http_api(new.service) as api:
        await recover(new.service, dsn, tmp_path, "--target-time", target, "--no-erasures")
        chats = "edited", "purged", "shared"
        assert await texts(new.service) == {chat: [f"secret of {chat}", "answer"] for chat in chats}
        assert "bob" in json.dumps(await App(api).seen("shared"))


@pytest.mark.full
async def test_a_later_recovery_follows_the_cluster_that_served_at_its_time(
    tmp_path: Path, dsn: str
) -> None:
    async with original(tmp_path, dsn) as (old, app):
        await app.say("chat", "one")
        first = await moment()
        await app.say("chat", "two")
        await app.say("other", "left out")
        second = await moment()
        await app.say("chat", LATE)
        await back_up(old.service, folder(tmp_path / "backups"))
        await all_archived(old, dsn)
    async with archived(tmp_path / "successor", dsn) as new:
        replaces = "--replaces", await owner(dsn)
        await recover(new.service, dsn, tmp_path, "--target-time", first, *replaces)
        await append(new.service, "chat", "three")
        third = await moment()
        await append(new.service, "chat", "four")
        await all_archived(new, dsn)

    for number, (words, expected) in enumerate(
        [
            ((), {"chat": ["one", "three", "four"]}),
            (("--target-time", third), {"chat": ["one", "three"]}),
            (("--target-time", second), {"chat": ["one", "two"], "other": ["left out"]}),
        ]
    ):
        async with running(tmp_path / f"copy-{number}", now_ms) as copy:
            await recover(copy.service, dsn, tmp_path, *words)
            assert await texts(copy.service) == expected
    async with running(tmp_path / "alone", now_ms) as copy:
        assert (await command(copy.service, dsn, "archive", "restore"))[0] == 0
        assert await list_ids(copy.service) == ["chat"]


@pytest.mark.full
async def test_a_time_that_cannot_be_reached_is_refused_with_the_reason(
    tmp_path: Path, dsn: str
) -> None:
    early = await moment()
    async with original(tmp_path, dsn) as (old, app):
        await app.say("chat", "imported", inserted_at=OLD)
        inside = await moment()
        backup = await back_up(old.service, folder(tmp_path / "backups"))
        await all_archived(old, dsn)
    async with running(tmp_path / "new", now_ms) as new:
        for reason, *words in [
            ("time zone", inside.removesuffix("Z")),
            ("RFC 3339", "14:36"),
            ("in the future", FUTURE),
            ("past the end of the archive", await moment()),
            ("before all sources", early),
            ("before all sources", inside, "--optional", "--without-archive"),
            ("after the target time", inside, "--name", backup.name),
        ]:
            said = await recover(new.service, dsn, tmp_path, "--target-time", *words, code=2)
            assert reason in said
        assert await list_ids(new.service) == []


async def test_an_interrupted_recovery_stays_closed_and_resumes_only_with_its_time(
    tmp_path: Path, dsn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder(tmp_path / "backups")
    async with original(tmp_path, dsn) as (old, app):
        await app.say("chat", "one")
        words = "--target-time", await moment()
        await app.say("chat", LATE)
        await all_archived(old, dsn)

    async def fail(*_: object, **__: object) -> None:
        raise BackupFailed("The network is down.")

    async with running(tmp_path / "new", now_ms) as new, http_api(new.service) as api:
        with monkeypatch.context() as patch:
            patch.setattr(restorer, "send_usage", fail)
            await recover(new.service, dsn, tmp_path, *words, code=1)
        assert (await api.get("/v1/contexts/chat")).status == 503
        assert f"to the time {words[1]}" in await recover(new.service, dsn, tmp_path, code=2)
        await recover(new.service, dsn, tmp_path, *words)
        assert await texts(new.service) == {"chat": ["one"]}


async def readable_state(node: NodeLife) -> dict[str, Any]:
    """Return each context's record and messages."""
    found = {}
    for chat in await list_ids(node.service, status="any"):
        context = node.node.shards.replica_for(chat).context(chat)
        messages = await history(node.service, chat)
        found[chat] = context.meta.copy(), messages
    return found


@pytest.mark.parametrize("seed", [0, *[pytest.param(n, marks=pytest.mark.full) for n in (1, 2, 3)]])
async def test_b4_random_chats_have_the_messages_and_the_branch_of_the_target_time(
    tmp_path: Path, dsn: str, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(drafts, "TICK_S", 3_600)  # Otherwise a running turn may end meanwhile.
    steps = iter(range(seed * 1_000, (seed + 1) * 1_000))

    async def live(service: Any, count: int) -> None:
        for _ in range(count):
            await random_step(service, next(steps))

    async with original(tmp_path, dsn) as (old, _):
        await live(old.service, 30)
        backups = folder(tmp_path / "backups")
        if seed % 2 == 0:
            await back_up(old.service, backups)
        await live(old.service, 50)
        expected, target = await readable_state(old.life), await moment()
        await live(old.service, 50)
        await all_archived(old, dsn)
        latest = await readable_state(old.life)

    async with running(tmp_path / "new", now_ms, shards=3) as new:
        await recover(new.service, dsn, tmp_path, "--target-time", target)
        found = await readable_state(new)
        for chat in await list_ids(new.service):
            await new.service.windows.window(chat, ReadWindow(format="anthropic"))
            await append(new.service, chat)
    surviving = {
        chat: state
        for chat, state in expected.items()
        if chat in latest and latest[chat][0].created_at_ms == state[0].created_at_ms
    }
    assert found.keys() == surviving.keys()
    for chat, (then, messages) in surviving.items():
        meta, recovered = found[chat]
        changed = {each.seq for each in (*then.opened, *latest[chat][0].history.erasures)}
        said = {one["seq"]: one["parts"] for one in messages if one["seq"] not in changed}
        assert {one["seq"]: one["parts"] for one in recovered if one["seq"] not in changed} == said
        assert meta.status == then.status, chat
        assert then.opened or meta.chosen_seq == then.chosen_seq, chat
