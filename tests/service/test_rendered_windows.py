"""W8: windows that were written step by step, and patched by their clients, equal the window that
is written from nothing. Generated lives of contexts, on real nodes."""

import json
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Any, cast
from urllib.parse import urlencode

import pytest

from context_node.control.placement.shard_ids import shard_for
from context_node.service.preparation import MessagePreparer
from context_node.service.service import Service
from context_node.service.windows import rendering, window_reads
from context_node.service.windows.window_cache import Recounted
from context_node.service.windows.window_reads import fitted_to_model, may_exceed
from context_node.state.render import render_window
from context_node.state.shard.commands import NEWEST_RULES
from context_windows import formats
from context_windows.models.budgets import default_budget
from formats.replays.talks import POLICIES, made_up
from formats.replays.targets import MODELS
from support.api.http_api import Api, Response
from support.contexts.rendered_windows import patched, window_as
from support.machine.effort import examples
from support.nodes.clusters import TestCluster, cluster_admin, cluster_parts, until
from support.nodes.in_process import NodeLife, http_api, life, run

Json = dict[str, Any]

ACTIONS = {
    "say": 50,
    "grow": 5,
    "call": 3,
    "late_result": 3,
    "replace_recent": 8,
    "large_message": 1,
    "configure": 2,
    "change_policy": 1,
    "rewrite": 1,
    "pin": 1,
    "report_usage": 1,
    "fork": 0.5,
    "purge": 1,
    "fold": 3,
    "evict": 3,
    "restart": 1,
    "move_leader": 2,
}
ACTIONS_PER_LIFE = 35
SMALL_MODEL = "gpt-4"
"""A large message makes a window too large for it."""
TOOLS = [{"name": "look", "description": "Looks.", "input_schema": {"type": "object"}}]


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    """Short windows have several slices and chunks."""
    monkeypatch.setattr(rendering, "SLICE_BYTES", 1_500)
    monkeypatch.setattr(rendering, "CHUNK_BYTES", 1_000)
    monkeypatch.setattr(rendering, "PACKED_BYTES_MIN", 300)


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.generated
def test_w8_patched_windows_equal_those_written_from_nothing(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path, shards=1, window_cache_bytes=40_000).start()
        seen = await live_through([node], None, range(examples(100) // 2))
        await node.stop()
        assert seen["evictions"] and seen["restart"] and seen["purge"], seen

    run(check(), 280)


@pytest.mark.slow
@pytest.mark.full
def test_w8_any_node_patches_a_window_through_restarts_and_changes_of_leader(
    tmp_path: Path,
) -> None:
    async def check() -> None:
        cluster = TestCluster(tmp_path, shards=1, window_cache_bytes=40_000)
        await cluster.start(3)
        await cluster.add()  # It has no replica, so it forwards all requests.
        seen = await live_through(cluster.nodes, cluster, range(1000, 1000 + examples(100) // 2))
        await cluster.stop()
        assert seen["restart"] and seen["move_leader"], seen

    run(check(), 280)


@pytest.mark.parametrize("format", ["openai", "anthropic"])
def test_w8_a_regeneration_keeps_the_start_of_a_rendered_window(
    tmp_path: Path, format: str
) -> None:
    async def check() -> None:
        node = await life(tmp_path, shards=1).start()
        async with apis_of([node]) as (api,):

            async def say(role: str, text: str, **options: int) -> None:
                body = {"message": {"role": role, "content": text}, **options}
                assert (await api.call("POST", "/v1/contexts/c/messages", body)).status == 201
                window = (await api.get(f"/v1/contexts/c/context?format={format}")).json
                parts = (await api.get("/v1/contexts/c/context?format=parts")).body
                assert window == json.loads(window_as(parts, format, None))

            await api.call("PUT", "/v1/contexts/c", {})
            for number in range(20):
                await say(("user", "assistant")[number % 2], f"Message {number}. " * 20)
            counts = node.node.windows.counts
            counts.writes_from_nothing = 0

            await say("assistant", "Another answer.", replaces=20)
            await say("user", "An edited question.", replaces=19)
            assert counts.writes_from_nothing == 2, "only the format `parts` begins again"

            await say("user", "An earlier question, edited.", replaces=3)
            assert counts.writes_from_nothing == 4
        await node.stop()

    run(check())


async def live_through(
    nodes: Sequence[NodeLife], cluster: TestCluster | None, seeds: range
) -> Counter[str]:
    """One life for each seed. Returns what has happened how often."""
    seen: Counter[str] = Counter()
    async with apis_of(nodes) as apis:
        for seed in seeds:
            one = Life(seed, nodes, apis, cluster, seen)
            try:
                await one.run(ACTIONS_PER_LIFE)
            except AssertionError as error:
                error.add_note(f"seed {seed}, after {one.done}")
                raise
    for node in nodes:
        note_counts(node, seen)
    assert {name for name in formats.FORMATS if seen[name]} == set(formats.FORMATS)
    assert seen["only_new"] > seen["reads"] / 3, seen
    assert seen["hits"] > seen["reads"] / 3, seen
    return seen


def note_counts(node: NodeLife, seen: Counter[str]) -> None:
    counts = node.node.windows.counts
    seen.update(hits=counts.hits, evictions=counts.evictions)


@asynccontextmanager
async def apis_of(nodes: Sequence[NodeLife]) -> AsyncIterator[list[Api]]:
    async with AsyncExitStack() as stack:
        services = [cast(Service, PresentService(node)) for node in nodes]
        yield [await stack.enter_async_context(http_api(each)) for each in services]


@dataclass
class PresentService:
    """The service of a node, also after its restart."""

    node: NodeLife

    def __getattr__(self, name: str) -> Any:
        return getattr(self.node.service, name)


@dataclass
class Reader:
    """A client with the windows that it has read, each with its base."""

    options: Json
    held: list[tuple[str, Json]] = field(default_factory=lambda: [("none", {})])


class Life:
    """One context, and its readers. Each request goes to any node."""

    def __init__(
        self,
        seed: int,
        nodes: Sequence[NodeLife],
        apis: Sequence[Api],
        cluster: TestCluster | None,
        seen: Counter[str],
    ) -> None:
        self.done: list[str] = []
        self._random = Random(seed)
        self._nodes, self._apis, self._cluster, self._seen = nodes, apis, cluster, seen
        self._id = f"c{seed}"
        self._messages = self._talks()
        self._calls: list[str] = []
        self._requests = 0
        names = [formats.FORMATS[(3 * seed + n) % len(formats.FORMATS)] for n in range(3)]
        self._readers = [Reader(self._options(name)) for name in names]
        # This format settles every sealed item, so it shows a wrong epoch at once.
        self._readers.append(
            Reader({"format": "parts"} | ({"budget_tokens": 900} if seed % 2 else {}))
        )

    async def run(self, count: int) -> None:
        await self.change_policy()
        await self._create()
        for name in self._random.choices(list(ACTIONS), list(ACTIONS.values()), k=count):
            self.done.append(name)
            self._seen[name] += 1
            await getattr(self, name)()
            for reader in self._readers:
                if self._random.random() < 0.5:
                    await self._read(reader)

    # --- what happens to the context ----------------------------------------------------------

    async def say(self) -> None:
        await self._append([next(self._messages) for _ in range(self._random.choice((1, 1, 3)))])

    async def grow(self) -> None:
        name, text = f"open-{len(self.done)}", "It"
        for is_open in (True, True, self._random.random() < 0.5):
            text += " grows" * self._random.randrange(1, 9)
            parts = [{"type": "text", "text": text}]
            form = {"id": name, "role": "assistant", "parts": parts, "open": is_open}
            assert (await self._send("POST", "/messages", {"message": form})).status == 201
            for reader in self._readers:
                await self._read(reader)

    async def call(self) -> None:
        self._calls.append(name := f"call_{len(self.done)}")
        call = {"id": name, "type": "function", "function": {"name": "look", "arguments": "{}"}}
        await self._append([{"role": "assistant", "content": None, "tool_calls": [call]}])

    async def late_result(self) -> None:
        """It may also be in time, repeated, or without a call."""
        name = self._random.choice(self._calls or ["unknown"])
        await self._append([{"role": "tool", "tool_call_id": name, "content": f"{len(self.done)}"}])

    async def replace_recent(self) -> None:
        """As a regeneration or an edit does, after which a cache can keep its start."""
        for _ in range(3):
            await self.say()
            for reader in self._readers:
                await self._read(reader)
        seq = (await self._send("GET", "")).json["last_seq"] - self._random.randrange(4)
        await self._send("POST", "/messages", {"message": next(self._messages), "replaces": seq})
        for reader in self._readers:
            await self._read(reader)

    async def large_message(self) -> None:
        words = " ".join(str(self._random.randrange(10**6)) for _ in range(1_500))
        await self._append([{"role": "user", "content": words}])

    async def configure(self) -> None:
        policy = self._random.choice(POLICIES)
        settings = [
            {"token_budget": self._random.choice((600, 2_000, 30_000))},
            {"policy": {"strategy": policy.strategy, "config": dict(policy.config)}},
            {"policy": {"ref": "named"}},
            {"instructions": self._random.choice((None, "Be brief.", "Be kind."))},
            {"tools": self._random.choice((None, TOOLS))},
            {"model": self._random.choice(MODELS["ai-sdk"]), "token_budget": 30_000},
        ]
        await self._send("PUT", "", self._random.choice(settings))

    async def change_policy(self) -> None:
        limit = self._random.choice((10, 1_000))
        body = {"strategy": "last_n", "config": {"limit": limit}, "instructions": f"Keep {limit}."}
        response = await self._call("PUT", "/v1/policies/named", body)
        assert response.status in (200, 201)

        async def is_copied() -> bool:
            """A shard that another node leads gets the policy a moment later."""
            node = self._nodes[0] if self._cluster is None else await self._cluster.leader(0)
            copy = node.engine.replicas[0].machine.policies.get("named")
            return copy is not None and copy.record.generation >= response.json["generation"]

        await until(is_copied)

    async def rewrite(self) -> None:
        first = await self._any_seq()
        summary = [{"role": "user", "content": f"Summary {len(self.done)}."}]
        bodies = ({"replacement": summary, "covers": [first, first + 2]}, {"rebuild": True})
        await self._send("POST", "/compact", self._random.choice(bodies))

    async def pin(self) -> None:
        method = self._random.choice(("PUT", "PUT", "DELETE"))
        await self._send(method, f"/messages/{await self._any_seq()}/pin")

    async def report_usage(self) -> None:
        used = (await self._send("GET", "")).json["used_tokens"]
        for _ in range(2):
            await self._send("POST", "/usage", {"usage": {"input_tokens": used + 90}})

    async def fork(self) -> None:
        """The readers send their bases to the fork."""
        forked = await self._send("POST", "/fork", {"seq": await self._any_seq()})
        self._id = forked.json.get("id", self._id)

    async def purge(self) -> None:
        await self._send("DELETE", "?purge=true")
        await self._create()

    # --- what happens to the nodes ------------------------------------------------------------

    async def fold(self) -> None:
        node = self._random.choice(self._nodes)
        await node.flush_all()
        node.forget_all()

    async def evict(self) -> None:
        for node in self._nodes:
            node.node.windows.forget(self._id)

    async def restart(self) -> None:
        node = self._random.choice(self._nodes)
        note_counts(node, self._seen)
        await node.restart(hard=self._random.random() < 0.5)

    async def move_leader(self) -> None:
        if (cluster := self._cluster) is None:
            return
        node = self._random.choice(self._nodes[:3])

        async def leads() -> bool:
            if await cluster.leader(0) is not node:
                await cluster_admin(node).transfer_leader(0, cluster_parts(node).members.number)
            return await cluster.leader(0) is node

        await until(leads)

    # --- reads --------------------------------------------------------------------------------

    async def _append(self, messages: list[Json]) -> None:
        """Half of the appends return a window. Some are refused, such as a repeated id."""
        if self._random.random() < 0.5:
            await self._send("POST", "/messages", {"messages": messages})
            return
        reader = self._random.choice(self._readers)
        base, old = self._base(reader)
        body = {"messages": messages, "window": {**reader.options, "base": base}}
        response = await self._send("POST", "/messages", body)
        if response.status == 201:
            await self._check(reader, old, response.json["window"])

    async def _read(self, reader: Reader) -> None:
        path = f"/context?{urlencode(reader.options)}"
        base, old = self._base(reader)
        await self._check(reader, old, (await self._send("GET", f"{path}&base={base}")).json)
        if self._random.random() < 0.2:
            assert (await self._send("GET", path)).json == reader.held[-1][1]

    def _base(self, reader: Reader) -> tuple[str, Json]:
        """Mostly the newest; otherwise an older one, or one of another format."""
        if self._random.random() < 0.85:
            return reader.held[-1]
        return self._random.choice(self._random.choice((reader, *self._readers)).held[-8:])

    async def _check(self, reader: Reader, old: Json, patch: Json) -> None:
        window = patched(old, patch)
        assert window == await self._from_nothing(**reader.options), reader.options
        reader.held.append((patch["base"], window))
        self._seen.update(["reads", reader.options["format"]])

        name = next(name for name in ("messages", "input", "contents") if name in window)
        for each in (name, "omitted"):
            before, now = old.get(each), window.get(each)
            if before and now and before == now[: len(before)]:
                assert patch[each] == now[len(before) :], "only what is new is sent"
                self._seen["only_new"] += each == name
        for each in ("system", "system_instruction", "instructions", "tools", "toolConfig"):
            assert each not in patch or each not in old or old[each] != patch[each]

    async def _from_nothing(
        self, format: str, model: str | None = None, budget_tokens: int | None = None
    ) -> Json:
        """The window from the leader's state, without anything that a read has kept."""
        node = self._nodes[0] if self._cluster is None else await self._cluster.leader(0)
        await until(lambda: node.service.reads.get_context(self._id))
        replica = node.engine.replicas[shard_for(self._id, 1)]
        context = replica.context(self._id)
        assert context is not None
        # A copy, so that the node's window stays folded.
        context = replace(context, window=replace(context.window))
        context.window.recent = context.window.recent[:]
        source = window_reads.present_view(replica, context, NEWEST_RULES).copy()
        if budget_tokens is not None or replica.machine.follows_newer_policy(context):
            source, _ = await window_reads.fitted(source, budget_tokens, None)
        config = source.meta.config
        chosen = budget_tokens or (config.token_budget if config.has_own_budget else None)
        budget = default_budget(model or "", chosen=chosen)
        if model is not None and may_exceed(source, model, budget):
            preparer = MessagePreparer(1)
            source, _ = await fitted_to_model(source, model, budget, preparer, Recounted())
        source.model = model
        whole = render_window(source.metadata(), source.window.items, source.preamble)
        return cast(Json, json.loads(window_as(whole, format, model)))

    # --- helpers ------------------------------------------------------------------------------

    def _options(self, format: str) -> Json:
        models = MODELS.get(format, MODELS["ai-sdk"])
        model = self._random.choice((None, self._random.choice(models), SMALL_MODEL))
        budget = self._random.choice((None, None, None, 900))
        options = {"format": format, "model": model, "budget_tokens": budget}
        return {name: value for name, value in options.items() if value is not None}

    def _talks(self) -> Iterator[Json]:
        while True:
            yield from made_up(self._random.randrange(1 << 30)).messages

    async def _create(self) -> None:
        settings: Json = {"token_budget": self._random.choice((2_000, 30_000))}
        if self._random.random() < 0.5:
            settings |= {"instructions": "Be brief.", "tools": TOOLS}
        assert (await self._send("PUT", "", settings)).status == 201
        await self.say()

    async def _any_seq(self) -> int:
        return self._random.randint(1, max(1, (await self._send("GET", "")).json["last_seq"]))

    async def _send(self, method: str, path: str, body: Json | None = None) -> Response:
        return await self._call(method, f"/v1/contexts/{self._id}{path}", body)

    async def _call(self, method: str, path: str, body: Json | None) -> Response:
        """Retries as a client does."""
        self._requests += 1
        headers = {"Idempotency-Key": f"{self._id}-{self._requests}"}
        first = self._random.randrange(len(self._apis))

        async def served() -> Response | None:
            response = await self._apis[first].call(method, path, body, headers)
            assert response.status != 500, response.body
            return None if response.status == 503 else response

        return cast(Response, await until(served))
