"""Kills leaders and writers in the middle of answers, and erases some of those answers."""

import asyncio
from collections import Counter
from pathlib import Path

from contextstore import AsyncStore
from contextstore.events import ErasedEvent, MessageEvent, TextEvent
from support.clients.answer_workers import ENDLESS, WAYS, Job, running_worker, said
from support.fault_runs.chaos_run import ChaosRun

WORDS = 80


class AnswerRun(ChaosRun):
    """`play` raises if a finished answer is lost, a reader hangs, or erased text is sent."""

    def __init__(self, folder: Path, seed: int) -> None:
        super().__init__(folder, nodes=3, seed=seed)
        self.outcomes = Counter[str]()

    async def play(self, rounds: int) -> None:
        async with self._running(), AsyncStore(self._urls()) as store:
            for machine in self.machines:
                await machine.start()
            await self._settled()
            for _ in range(rounds):
                streaming = asyncio.Barrier(len(WAYS) + 1)
                async with asyncio.TaskGroup() as tasks:
                    for way in WAYS:
                        tasks.create_task(self._hold_chats(store, way, streaming))
                    await streaming.wait()
                    await self._kill_leader()
            assert not (await self._compare_replicas())[1]

    def _urls(self) -> str:
        return ",".join(self._random.sample([machine.url for machine in self.machines], 3))

    async def _hold_chats(self, store: AsyncStore, way: str, streaming: asyncio.Barrier) -> None:
        finished, killed, erased = ([f"a{next(self._names)}" for _ in range(4)] for _ in range(3))
        async with (
            running_worker(way, self._urls()) as lasting,
            running_worker(way, self._urls()) as doomed,
        ):
            asked = {id: doomed.ask(id, words=ENDLESS, pause_s=0.1) for id in killed}
            asked |= {id: lasting.ask(id, words=ENDLESS, pause_s=0.1) for id in erased}
            asked |= {id: lasting.ask(id, words=WORDS, pause_s=0.1) for id in finished}
            for job in asked.values():
                await job.shown()
            followed = {id: lasting.follow(id) for id in finished + killed}
            for job in followed.values():
                await job.shown(3)
            await streaming.wait()
            await asyncio.sleep(self._random.uniform(0, 3))
            doomed.process.kill()
            await asyncio.gather(*[self._erase(store, id, asked[id]) for id in erased])
            for id in finished:
                assert (await asked[id].done()).error is None, asked[id].error
                assert await self._ending(store, id, followed[id]) == "completed"
                assert followed[id].text == said(WORDS)
            for id in killed:
                assert await self._ending(store, id, followed[id]) == "abandoned"
                assert (await lasting.ask(id).done()).text == said(5)

    async def _ending(self, store: AsyncStore, id: str, reader: Job) -> str:
        """Wait for a reader, which must agree with the stored answer."""
        await reader.done()
        answer = (await store.context(id).page()).messages[-1]
        text = "".join(part.get("text", "") for part in answer["parts"])
        assert (reader.text, reader.ending) == (text, answer["metadata"]["ending"]), id
        self.outcomes[str(reader.ending)] += 1
        return str(reader.ending)

    async def _erase(self, store: AsyncStore, id: str, asked: Job) -> None:
        """Follow on any node, erase the draft, and read on until its writer has given up."""
        is_erased = False
        async with AsyncStore(self._urls(), discover=False) as other:
            stream = other.context(id).events(1)
            while not isinstance(await anext(stream), TextEvent):
                pass
            await store.context(id).erase_message(2)
            await asked.done()
            await store.context(id).append({"id": "end", "role": "user", "content": "Well?"})
            async for event in stream:
                if isinstance(event, MessageEvent):
                    if event.message.id == "end":
                        break
                    assert not (is_erased and event.message.parts), event
                assert not (is_erased and isinstance(event, TextEvent) and event.text), event
                is_erased |= isinstance(event, ErasedEvent)
            await stream.aclose()
        assert is_erased and (await store.context(id).page()).erased == [2]
        self.outcomes["erased"] += 1
