"""A delta has the effect of a whole save, costs what is new, and is safe to retry."""

import gc
import os
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from copy import deepcopy
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from context_node.base.config.settings import HttpLimits
from context_node.cluster.replication.command_needs import id_rows
from context_node.cluster.replication.local_history import hot_rows
from context_node.cluster.replication.replica import Replica
from context_node.server.node import Node
from context_node.server.options import NodeOptions
from context_node.service.appends import deltas
from context_node.service.appends.deltas import Deltas
from context_node.state.shard.commands import encode_command
from context_node.state.shard.open_messages import FOLLOWERS_MAX
from context_node.state.window.stored_items import info_decoder
from context_windows import tokens
from context_windows.messages.cuts import all_cuts
from context_windows.window.window import Window
from contextstore.core.deltas import Saved, apply_changes, find_delta
from contextstore.core.following import Lines
from support.api.http_api import Api, Response, appended
from support.contexts.growing_forms import FORMS
from support.machine.effort import examples
from support.nodes.in_process import http_api

PIECES = [
    " word",
    "s",
    " 12",
    "3",
    ".\n",
    '"',
    "e",
    "\u0301",
    "漢字。",
    "👩",
    " Some more words." * 12,
]
PATH = "/v1/contexts/c"


@asynccontextmanager
async def running(folder: Path, **options: Any) -> AsyncIterator[tuple[Api, Replica]]:
    """A node of one shard whose clock stands still."""
    failures: list[BaseException] = []
    node = Node(
        NodeOptions(data_dir=folder, shards=1),
        now_ms=lambda: 1_700_000_000_000,
        random_bytes=os.urandom,
        on_fatal=failures.append,
    )
    await node.start()
    try:
        async with http_api(node.service, **options) as api:
            yield api, node.service._shards.replica(0)
    finally:
        await node.stop()
    assert not failures, failures


async def begin(api: Api, text: str = "It is", **settings: Any) -> int:
    """Begin the open message `a`. Returns the version."""
    await api.call("PUT", PATH, {"token_budget": 100_000, **settings})
    message = {"id": "a", "role": "assistant", "content": text, "open": True}
    version: int = (await api.call("POST", f"{PATH}/messages", {"message": message})).json[
        "version"
    ]
    return version


async def grow(api: Api, version: int, text: str, **more: Any) -> Response:
    body = {"id": "a", "base_version": version, "changes": [{"path": ["content"], "text": text}]}
    return await api.call("POST", f"{PATH}/deltas", {**body, **more})


async def said(api: Api) -> str:
    text: str = (await api.get(f"{PATH}/messages/by-id/a")).json["parts"][0]["text"]
    return text


class Twins:
    """Two contexts with the same life. One gets deltas where the other gets whole messages."""

    def __init__(self, api: Api, replica: Replica, seed: int) -> None:
        self.api, self.replica, self.rng = api, replica, Random(seed)
        self.ids = f"deltas-{seed}", f"whole-{seed}"
        self.deltas = 0

    async def both(self, method: str, path: str, body: Any = None) -> None:
        for name in self.ids:
            response = await self.api.call(method, f"/v1/contexts/{name}{path}", body)
            assert response.status < 300, response.body

    async def answer(self, name: str, kind: str) -> None:
        """Save an answer while it grows. It may stay open."""
        rng, (format, make) = self.rng, FORMS[kind]
        path = f"/messages?format={format}" if format else "/messages"
        ours, other = (f"/v1/contexts/{each}" for each in self.ids)
        texts, saved, count = ["", ""], None, rng.randint(2, 10)
        more = rng.choice([{}, {"window_version": 1}])
        for number in range(count):
            texts[number >= count // 2] += "".join(rng.choices(PIECES, k=rng.randint(1, 16)))
            form = {**make(*texts), "id": name, "open": number < count - 1 or rng.random() < 0.6}
            whole = {"message": form, **more}
            delta = saved and find_delta(saved, form)
            request = (f"{ours}/deltas", {**delta, **more}) if delta else (ours + path, whole)
            result = await self.api.call("POST", *request)
            assert result.status == 201, result.body
            assert result.json == (await self.api.call("POST", other + path, whole)).json
            saved, self.deltas = (
                Saved(form, format, result.json["version"]),
                self.deltas + bool(delta),
            )
            if rng.random() < 0.2:
                await self.replica.flusher.stored()
            if rng.random() < 0.2:
                assert (await self.api.call("POST", *request)).json["version"] == saved.version
            if rng.random() < 0.1 and form["open"]:
                await self.both("PUT", f"/messages/{result.json['seq']}/pin")
            await self.compare()

    async def compare(self) -> None:
        ours, other = [await self.api.get(f"/v1/contexts/{name}/context") for name in self.ids]
        assert ours.body == other.body
        for name in self.ids:
            context = self.replica.context(name)
            assert context is not None
            again = context.window.copy()
            again.replace_items(again.items)
            for total in ("tokens", "prefix_tokens", "size_bytes", "waiting"):
                assert getattr(context.window, total) == getattr(again, total)

    def stored(self, name: str, ids: list[str]) -> object:
        """The rows of a context's messages, with their costs and cuts, and their digests."""
        context = self.replica.context(name)
        assert context is not None
        rows = id_rows(context, ids, self.replica.store)
        messages = list(hot_rows(self.replica, context, 1, context.meta.last_seq))
        return messages, {each: row.digest[:16] for each, row in rows.items()}


@pytest.mark.slow
@pytest.mark.full
async def test_h1_a_life_with_deltas_equals_one_with_whole_saves(tmp_path: Path) -> None:
    async with running(tmp_path) as (api, replica):
        for seed in range(max(len(FORMS), examples(150))):
            twins = Twins(api, replica, seed)
            rng = twins.rng
            settings = rng.choice([{}, {"model": "gpt-4o"}, {"model": "claude-sonnet-4-5"}])
            budget = rng.choice([400, 1_500, 100_000])
            await twins.both("PUT", "", {**settings, "token_budget": budget})
            ids = ["a1", "a2"]
            for name, kind in zip(
                ids, ([*FORMS][seed % len(FORMS)], rng.choice([*FORMS])), strict=True
            ):
                if kind == "tool's output":
                    before = FORMS["openai, arguments"][1]("Wait.", "x")
                else:
                    before = {"role": "user", "content": "Why? " * 40}
                await twins.both("POST", "/messages", {"message": before})
                await twins.answer(name, kind)
            if rng.random() < 0.5:
                await twins.both("POST", "/messages", {"message": {"role": "user", "content": "?"}})
            else:
                await twins.both("DELETE", "")
            await twins.compare()
            assert twins.deltas, seed
            assert twins.stored(twins.ids[0], ids) == twins.stored(twins.ids[1], ids), seed


async def test_w1_the_bounds_of_an_open_messages_cuts_are_not_too_low(tmp_path: Path) -> None:
    async with running(tmp_path) as (api, replica):
        version = await begin(api, "Plain words. " * 200)
        for text in (" More.", "𒀀𒀁" * 300, " Plain again." * 50, "𒀂" * 100):
            version = (await grow(api, version, text)).json["version"]
        context = replica.context("c")
        assert context is not None and context.meta.opened[0].has_cut_bounds
        (mark,) = info_decoder.decode(context.recent_row(1)[2]).parts
        cuts = all_cuts({"type": "text", "text": await said(api)})
        for bound, cut in zip(mark.cut_tokens, cuts, strict=True):
            assert bound >= tokens.count_part("o200k_base", cut)
        window = (await api.get(f"{PATH}/context?budget_tokens=1000")).json
        assert window["used_tokens"] <= 1_000 and window["messages"][0]["shortened"]


async def test_a_delta_costs_what_is_new(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It has a short command, counts no cuts, walks no window, and leaves one row to store."""
    async with running(tmp_path) as (api, replica):
        await appended(api, "c", 100)
        version = await begin(api, " ".join(map(str, range(5_000))))
        version = (await grow(api, version, " and")).json["version"]
        await replica.flusher.stored()
        sizes, propose = [], Replica.propose

        def measured(self: Replica, command: Any) -> Any:
            sizes.append(len(encode_command(command)))
            return propose(self, command)

        monkeypatch.setattr(Replica, "propose", measured)
        monkeypatch.delattr(Window, "items")
        monkeypatch.delattr("context_windows.preparation.costs.all_cuts")
        for _ in range(20):
            response = await grow(api, version, " so on")
            assert response.status == 201
            version = response.json["version"]
        assert len(sizes) == 20 and max(sizes) < 500
        changes = replica.machine.changes
        assert len(changes.messages) <= 1 and len(changes.message_ids) <= 1
        assert len(replica.machine.contexts["c"].window.recent) == 1
        monkeypatch.undo()


async def test_h4_a_repeated_delta_has_no_second_effect(tmp_path: Path) -> None:
    async with running(tmp_path) as (api, _):
        version = await begin(api)
        first = await grow(api, version, " on")
        second = await grow(api, first.json["version"], " its")
    async with running(tmp_path) as (api, _):
        assert (await grow(api, version, " on")).json == first.json
        last = await grow(api, second.json["version"], " way.", open=False)
        assert (await grow(api, second.json["version"], " way.", open=False)).json == last.json
        assert await said(api) == "It is on its way."


async def test_a_node_that_keeps_no_forms_takes_deltas(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deltas, "REVISIONS_BYTES_MAX", 0)
    async with running(tmp_path) as (api, _):
        await grow(api, (await grow(api, await begin(api), " on")).json["version"], " time")
        assert await said(api) == "It is on time"


@pytest.mark.parametrize("is_during_delta", [False, True])
async def test_a_purge_drops_the_form_of_the_open_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_during_delta: bool
) -> None:
    forms: weakref.WeakSet[deltas.OpenRevision] = weakref.WeakSet()
    with_bounds = Deltas._with_bounds

    async def watched(self: Deltas, form: deltas.OpenRevision, *others: Any) -> Any:
        forms.add(form)
        if is_during_delta:
            await api.call("DELETE", "/v1/contexts/c?purge=true")
        return await with_bounds(self, form, *others)

    monkeypatch.setattr(Deltas, "_with_bounds", watched)
    async with running(tmp_path) as (api, _):
        response = await grow(api, await begin(api), " secret")
        assert response.status == (404 if is_during_delta else 201)
        if not is_during_delta:
            assert forms
            await api.call("DELETE", f"{PATH}?purge=true")
        gc.collect()
        assert not forms


async def test_a_delta_that_does_not_fit_is_refused_and_changes_nothing(tmp_path: Path) -> None:
    async with running(tmp_path, limits=HttpLimits(message_bytes_max=1_000)) as (api, _):
        base = await begin(api)
        version = (await grow(api, base, " on")).json["version"]
        two = [{"path": path, "text": "x"} for path in (["content"], ["parts", 1, "text"])]
        for response, expected in [
            (await grow(api, base, " off"), (409, "version_conflict")),
            (await grow(api, version + 1, " way"), (409, "version_conflict")),
            (await grow(api, version, " its", id="b"), (404, "message_not_found")),
            (await grow(api, version, "", changes=two), (422, "unprocessable")),
            (await grow(api, version, "x" * 990), (413, "too_large")),
        ]:
            assert (response.status, response.error) == expected
        half = b'{"id":"a","base_version":%d,"changes":[{"path":["content"],"text":"\\ud83d"}]}'
        headers = {"Content-Type": "application/json"}
        url = f"{api.server.url}{PATH}/deltas"
        async with api.session.post(url, data=half % version, headers=headers) as refused:
            assert refused.status == 400 and "surrogate" in await refused.text()
        version = (await grow(api, version, " time")).json["version"]
        questions = [{"role": "user", "content": "?"}] * (FOLLOWERS_MAX + 1)
        await api.call("POST", f"{PATH}/messages", {"messages": questions})
        response = await grow(api, version, "!")
        assert response.status == 409 and "sealed" in response.json["message"]
        assert await said(api) == "It is on time"


@pytest.mark.parametrize("format", ["parts", "openai", "gemini", "ai-sdk"])
async def test_a_follower_gets_the_message_once_and_then_deltas(
    tmp_path: Path, format: str
) -> None:
    async with running(tmp_path) as (api, _):
        version = (await grow(api, await begin(api, "Long. " * 500), " It")).json["version"]
        url = f"{api.server.url}{PATH}/stream?format={format}"
        for last_id in ("0", "1"):  # A late follower, and one that comes back.
            headers = {"Accept": "text/event-stream", "Last-Event-ID": last_id}
            async with api.session.get(url, headers=headers) as response:
                lines, chunks = Lines(), response.content.iter_any()
                stream = (event async for chunk in chunks for event in lines.events(chunk))
                (event, data), (after, _) = await anext(stream), await anext(stream)
                assert (event, after) == ("message", "context")
                message = msgspec.json.decode(data)
                for text in (" is", " e", "\u0301"):
                    version = (await grow(api, version, text)).json["version"]
                    event, data = await anext(stream)
                    assert event == "delta" and len(data) < 300
                    apply_changes(message, deepcopy(msgspec.json.decode(data)["changes"]))
                    whole = await api.get(f"{PATH}/messages/by-id/a?format={format}")
                    assert message == whole.json
                await stream.aclose()
