"""`make bench NAME=delays`: what the users of live answers feel.

- `steps`: the node's CPU time for the last steps of an agent's answer with 160 steps, against its
  first ones, while a tab is open.
- `first`: the time from the model's first token to the tab, by the Python recipe, for one user.
- `crowd`: how many answers one node streams at once, before the 99th percentile of the time from a
  question to its window is twice that of 20 answers. Each has a tab, and each user asks again as
  soon as an answer has ended. The benchmark is itself the app, without a web framework or an SDK,
  because a real one would need several cores. It has a client for each 20 answers, as that app
  would have a worker. All builds get this checkout's client.

The chats have 200 messages and a full window, and the model is that of `make bench NAME=answers`.

    against another commit:  --ref COMMIT
    a shorter run:           --quick
"""

import argparse
import asyncio
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import batched, product
from pathlib import Path
from random import Random, random
from typing import Any
from uuid import uuid4

import aiohttp

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "cluster"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "peers"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "report"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from contextstore import AsyncContext, AsyncStore, ToolCall, Usage, Window
from contextstore.core.stream_bytes import READ_EVERY_S
from machine import machine
from processes import cpu_of_tree_s
from runs import Run
from scripted_model import ScriptedModel
from sides import NODE_DELAY_S, Side, all_sides
from users import BATCH
from workload import ANSWER_TOKENS, RESULT_CHARS, TOKEN_S, Json, Texts

MESSAGES = 200
SETTINGS: Json = {"model": "gpt-5.2", "budget": 32_000}
STEPS, COMPARED_STEPS = 160, 32
"""Each end of the answer has several compactions, so that both have a fair share of them."""
COMPACTION_TURNS = 20
"""About how many plain turns lie between two compactions."""
ANSWERS_PER_WORKER = 20
ANSWER_S = ANSWER_TOKENS * TOKEN_S


@dataclass(frozen=True, slots=True)
class Effort:
    long_answers: int
    first_tokens: int
    turns_per_crowd: int
    crowds: tuple[int, ...]


FULL = Effort(5, 20, 800, (20, 50, 70, 100, 140, 200))
QUICK = Effort(1, 3, 100, (20, 70, 140))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("rows", nargs="*", choices=ROWS, help="by default all")
    parser.add_argument("--ref", metavar="COMMIT", help="add a column for this commit")
    parser.add_argument("--quick", action="store_true", help="take fewer samples")
    options = parser.parse_args()
    sides, texts = all_sides(options.ref), Texts()
    builds = {"this": sides["python"]} | ({options.ref: sides["python-ref"]} if options.ref else {})
    effort = QUICK if options.quick else FULL
    print(machine())
    print(f"| | {' | '.join(builds)} |\n|{' --- |' * (len(builds) + 1)}", flush=True)
    for title, measure in [ROWS[name] for name in options.rows or ROWS]:
        cells = asyncio.run(measure([*builds.values()], texts, effort))
        print(f"| {title} | {' | '.join(cells)} |", flush=True)


async def in_turn(
    measure: Callable[[Side, Texts, Effort], Awaitable[str]],
    sides: list[Side],
    texts: Texts,
    effort: Effort,
) -> list[str]:
    return [await measure(side, texts, effort) for side in sides]


async def compare_steps(side: Side, texts: Texts, effort: Effort) -> str:
    pairs = []
    with side.servers() as node:
        async with AsyncStore(node.urls) as store:
            for number in range(effort.long_answers):
                chat = await filled_chat(store, texts, f"agent-{number}")
                async with open_tab(node.urls[0], chat.id):
                    readings_s = await take_steps(chat, texts, node.pids[0])
                first_s = readings_s[COMPARED_STEPS] - readings_s[0]
                last_s = readings_s[-1] - readings_s[-1 - COMPARED_STEPS]
                pairs.append((1000 * last_s / COMPARED_STEPS, 1000 * first_s / COMPARED_STEPS))
    ratio = statistics.median(last_ms / first_ms for last_ms, first_ms in pairs)
    last_ms, first_ms = map(statistics.median, zip(*pairs, strict=True))
    return f"{ratio:.2f} ({last_ms:.1f} ms against {first_ms:.1f})"


async def take_steps(chat: AsyncContext, texts: Texts, pid: int) -> list[float]:
    """Hold one long answer. Returns the node's CPU time at each call of the model."""
    readings_s: list[float] = []

    async def ask(window: Window[Any]) -> Json:
        readings_s.append(cpu_of_tree_s(pid))
        if (number := len(readings_s)) > STEPS:
            return {"role": "assistant", "content": "All are on their way."}
        function = {"name": "track", "arguments": f'{{"order":{number * RESULT_CHARS}}}'}
        call = {"id": f"call-{number}", "type": "function", "function": function}
        return {"role": "assistant", "tool_calls": [call]}

    async def track(call: ToolCall) -> str:
        start = call.arguments["order"]
        return texts.results[start : start + RESULT_CHARS]

    question = {"id": "long", "role": "user", "content": "Where are my orders?"}
    reply = await chat.respond(question, ask, format="openai", run_tool=track, steps_max=STEPS + 1)
    answer = await reply.result()
    assert (answer.ending, len(readings_s)) == ("completed", STEPS + 1), answer
    return readings_s


async def time_first_tokens(side: Side, texts: Texts, effort: Effort) -> str:
    model = ScriptedModel(texts.results)
    async with AsyncExitStack() as stack:
        environment = await stack.enter_async_context(model.serving())
        node = stack.enter_context(side.servers())
        app = stack.enter_context(side.app({**environment, "SERVER_URLS": node.urls[0]}))
        run = Run(side, app, node, texts, model)
        async with aiohttp.ClientSession(raise_for_status=True, read_bufsize=2**22) as http:
            await run.fill(http, MESSAGES, users=1)
            await run.hold_quickly("plain", MESSAGES)
            for _ in range(effort.first_tokens):
                await run.measure("plain", MESSAGES)
            await run.end_kind("plain")
    turns = [turn for wave in run.waves for turn in wave.turns]
    delays_ms = [1000 * (turn.shown_at[0] - turn.first_token_at) for turn in turns]
    return f"{statistics.median(delays_ms):.0f} ms (at most {max(delays_ms):.0f})"


async def find_largest_crowds(sides: list[Side], texts: Texts, effort: Effort) -> list[str]:
    async with AsyncExitStack() as stack:
        nodes = [stack.enter_context(side.servers()) for side in sides]
        size = effort.crowds[-1]
        crowds = [await stack.enter_async_context(crowd_at(n.urls[0], texts, size)) for n in nodes]
        await asyncio.sleep(NODE_DELAY_S)
        for size, crowd in product(effort.crowds, crowds):
            if not crowd.has_doubled:
                await crowd.measure(size, max(effort.turns_per_crowd, 2 * size))
    return [crowd.cell() for crowd in crowds]


@dataclass(slots=True)
class Crowd:
    """The chats of one node, each with a tab."""

    chats: list[AsyncContext]
    texts: Texts
    p99s_ms: dict[int, float] = field(default_factory=dict)
    """Of the time until the window, by the number of answers at once."""

    @property
    def has_doubled(self) -> bool:
        p99s_ms = [*self.p99s_ms.values()]
        return bool(p99s_ms) and p99s_ms[-1] > 2 * p99s_ms[0]

    def cell(self) -> str:
        sizes = [*self.p99s_ms]
        largest = sizes[-2] if self.has_doubled else f"at least {sizes[-1]}"
        details = ", ".join(f"{p99_ms:.0f} ms at {size}" for size, p99_ms in self.p99s_ms.items())
        return f"{largest} ({details})"

    async def measure(self, size: int, turns: int) -> None:
        """Let `size` users ask, until so many turns have begun while all of them were active."""
        waits_s: list[float] = []
        counts_from = time.monotonic() + ANSWER_S

        async def converse(index: int) -> None:
            await asyncio.sleep(ANSWER_S * index / size)
            while len(waits_s) < turns:
                # Answers end in step with their worker's reads, but people do not ask in step.
                await asyncio.sleep(READ_EVERY_S * random())
                await self._ask(index, waits_s if time.monotonic() > counts_from else [])

        async with asyncio.TaskGroup() as tasks:
            for index in range(size):
                tasks.create_task(converse(index))
        self.p99s_ms[size] = 1000 * statistics.quantiles(waits_s, n=100, method="inclusive")[-1]

    async def _ask(self, index: int, waits_s: list[float]) -> None:
        """Hold a turn in one chat, and add its time until the window to `waits_s`."""
        turn = self.texts.turn(uuid4().hex, "plain", "")
        phase_s = READ_EVERY_S * Random(index // ANSWERS_PER_WORKER).random()

        async def model(window: Window[Any]) -> AsyncIterator[str | Usage]:
            """Yield text as often as a worker reads it from an SDK's stream."""
            waits_s.append(time.monotonic() - asked_at)
            yield turn.tokens[0]
            for batch in batched(turn.tokens[1:], round(READ_EVERY_S / TOKEN_S), strict=False):
                await asyncio.sleep((phase_s - time.monotonic()) % READ_EVERY_S)
                yield "".join(batch)
            yield Usage(window.used_tokens, len(turn.tokens))

        question = {"id": turn.id, "role": "user", "content": turn.question}
        asked_at = time.monotonic()
        reply = await self.chats[index].respond(question, model, format="openai")
        answer = await reply.result()
        assert answer.text == turn.answer, answer


@asynccontextmanager
async def crowd_at(node_url: str, texts: Texts, size: int) -> AsyncIterator[Crowd]:
    chats = []
    async with AsyncExitStack() as stack:
        for numbers in batched(range(size), ANSWERS_PER_WORKER, strict=False):
            store = await stack.enter_async_context(AsyncStore(node_url))
            for number in numbers:
                chats.append(await filled_chat(store, texts, f"crowd-{number}"))
                await stack.enter_async_context(open_tab(node_url, chats[-1].id))
        yield Crowd(chats, texts)


async def filled_chat(store: AsyncStore, texts: Texts, id: str) -> AsyncContext:
    """Create a chat whose window is full, and is in the caches of the node and the client."""
    chat = store.context(id, **SETTINGS)
    for batch in batched(texts.history(id, MESSAGES), BATCH, strict=False):
        await chat.append(list(batch))
    # Otherwise all chats would be compacted in the same turn.
    await chat.append(texts.history(f"more-{id}", 2 * Random(id).randint(1, COMPACTION_TURNS)))
    question = {"id": "first", "role": "user", "content": "Are you there?"}
    await (await chat.respond(question, lambda _: "Yes.", format="openai")).result()
    return chat


@asynccontextmanager
async def open_tab(node_url: str, chat_id: str) -> AsyncIterator[None]:
    """Take a page's events until the block ends. Raises if their stream ends before."""
    url = f"{node_url}/v1/contexts/{chat_id}/ui/events?duration_s=3600"
    timeout = aiohttp.ClientTimeout(total=None)

    async def read(response: aiohttp.ClientResponse) -> None:
        async for _ in response.content.iter_any():
            pass
        raise RuntimeError(f"The stream of {chat_id} has ended.")

    async with (
        aiohttp.request("GET", url, timeout=timeout, raise_for_status=True) as response,
        asyncio.TaskGroup() as tasks,
    ):
        reading = tasks.create_task(read(response))
        yield
        reading.cancel()


ROWS: dict[str, tuple[str, Callable[[list[Side], Texts, Effort], Awaitable[list[str]]]]] = {
    "steps": (
        f"a step of an answer with {STEPS} steps, times the first ones",
        partial(in_turn, compare_steps),
    ),
    "first": (
        "the model's first token to the tab, at the median",
        partial(in_turn, time_first_tokens),
    ),
    "crowd": ("answers at once, before the p99 until the window doubles", find_largest_crowds),
}

if __name__ == "__main__":
    main()
