"""A delta has the effect of a whole save, and is safe to retry."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

from context_node.base.config.settings import HttpLimits
from context_node.cluster.replication.command_needs import id_rows
from context_node.cluster.replication.local_history import hot_rows
from context_node.cluster.replication.replica import Replica
from context_node.server.node import Node
from context_node.server.options import NodeOptions
from context_node.service.streams.subscriptions import _changes
from context_node.state.shard.open_messages import FOLLOWERS_MAX
from support.api.http_api import Api, Response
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


def find_delta(saved: Any, version: int, form: Any) -> Any:
    """The delta that a client of 0.2 sends; None if more than the ends of strings has changed."""
    changes = _changes({**saved, "open": None}, {**form, "open": None}, ())
    delta = {"id": form["id"], "base_version": version, "changes": changes, "open": form["open"]}
    return delta if all("text" in each for each in changes) else None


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
            delta = saved and find_delta(*saved, form)
            request = (f"{ours}/deltas", {**delta, **more}) if delta else (ours + path, whole)
            result = await self.api.call("POST", *request)
            assert result.status == 201, result.body
            assert result.json == (await self.api.call("POST", other + path, whole)).json
            saved, self.deltas = (
                (form, result.json["version"]),
                self.deltas + bool(delta),
            )
            if rng.random() < 0.2:
                await self.replica.flusher.stored()
            if rng.random() < 0.2:
                assert (await self.api.call("POST", *request)).json["version"] == saved[1]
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


async def test_a_delta_is_proposed_as_a_whole_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So the next release need not apply deltas."""
    async with running(tmp_path) as (api, _):
        version, kinds, propose = await begin(api), [], Replica.propose

        def noted(self: Replica, command: Any) -> Any:
            kinds.append(type(command).__name__)
            return propose(self, command)

        monkeypatch.setattr(Replica, "propose", noted)
        await grow(api, version, " on")
        assert kinds == ["AppendMessages"]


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
