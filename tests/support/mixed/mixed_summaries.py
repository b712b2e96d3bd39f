"""The operations of `mixed_operations`, also with the strategies that call a model or a webhook."""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Any

from aiohttp import web

from context_node.jobs.summaries.runner import Compactors
from support.compactors.compacting_node import compacting
from support.compactors.endpoints import Asked, chat
from support.machine.waiting import until
from support.mixed.mixed_operations import MARKER, OPERATIONS, POLICIES, Chats, Operation
from support.nodes.in_process import NodeLife

NAMED = ({"ref": "summarize"}, {"ref": "webhook"})
DURING_A_RUN = (
    *(Chats.erase, Chats.erase, Chats.hide, Chats.edit, Chats.switch, Chats.fork),
    *(Chats.talk, Chats.summarize, Chats.rebuild, Chats.change_model),
)
MARKERS_MAX = 8
"""More would not fit into the summary of a small window."""


class SummarizedChats(Chats):
    """An endpoint at `url` must call `respond`. The compactors of `nodes` run only during one
    operation, so that no summary arrives between two reads of a check."""

    policies = (*POLICIES, *NAMED)

    def __init__(self, *arguments: Any, nodes: Sequence[NodeLife], url: str) -> None:
        super().__init__(*arguments)
        self.nodes, self._url = nodes, url
        self.summarized_by: set[str] = set()
        """The strategies whose results were accepted."""
        self._may_respond = asyncio.Event()
        self._waiting = 0

    async def begin(self, seed: int, **settings: Any) -> None:
        configs = {
            "summarize": {"endpoint": self._url, "model": "small", "clear_tool_results": True},
            "webhook": {"url": self._url, "clear_media": True},
        }
        for name, config in configs.items():
            policy = {"strategy": name, "config": {**config, "runs_per_hour": 10_000}}
            assert (await self.api.call("PUT", f"/v1/policies/{name}", policy)).status == 200
        await super().begin(seed, **settings)

    def operations(self) -> dict[Operation, int]:
        return {**OPERATIONS, SummarizedChats.run_compactors: 5}

    async def run_compactors(self) -> None:
        """Another operation comes between the request for a summary and its response."""
        if {"ref": (await self._ask("GET", ""))["policy"].get("ref")} not in NAMED:
            await self._ask("PUT", "", {"policy": self._random.choice(NAMED)})
        for _ in range(3):
            await self.talk()
        self._may_respond.clear()
        async with AsyncExitStack() as stack:
            running = [await stack.enter_async_context(compacting(each)) for each in self.nodes]
            await until(lambda: self._all_wait(running), "the requests for summaries")
            await self._random.choice(DURING_A_RUN)(self)
            self._may_respond.set()
            await until(lambda: not self._waiting and self._all_wait(running), "the summaries")
        for context_id in self.ids:
            context = (await self.api.get(f"/v1/contexts/{context_id}")).json
            if context.get("compaction", {}).get("state") == "done":
                self.summarized_by.add(context["policy"].get("ref"))
            await self.check(context_id)

    async def respond(self, asked: Asked) -> web.StreamResponse:
        """A summary with markers from the beginning to the end of the request."""
        self._waiting += 1
        await self._may_respond.wait()
        self._waiting -= 1
        markers = list(dict.fromkeys(MARKER.findall(asked.raw.decode())))
        text = " ".join(["Earlier:", *markers[:: len(markers) // MARKERS_MAX + 1]])
        if asked.path.endswith("/chat/completions"):
            return web.json_response(chat(text))
        return web.json_response({"replacement": [{"role": "user", "content": text}]})

    def _all_wait(self, running: Sequence[Compactors]) -> bool:
        """Whether no run can begin, and all that have begun wait for the endpoint."""
        begun = sum(len(each._busy) for each in running)
        return begun == self._waiting and not any(each._candidates() for each in running)
