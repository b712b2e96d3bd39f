"""Measures an agent's step in systems that take turns: one app appends a message of a recorded
conversation, and reads the window in the format of its SDK. The CPU time of the app and of
the servers counts.

Our window is half full after a compaction, and the table's is always full. So the budgets
differ, and all windows have the same size on average. Each of our turns has a compaction for each
chat, or as many as its steps bring about if there are many chats.
"""

import contextlib
import gc
import itertools
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import contextstore
from apps import (
    TIMEOUT_S,
    App,
    Step,
    WithTable,
    with_async_store,
    with_store,
    with_table,
    with_typescript,
)
from dialogue import Dialogue, Message, Said
from results import StepComparison, StepTurn
from stacks import KEPT_ROWS, TABLE, Stack, Start, asleep, context_store, postgres_only, three_nodes

BATCH = 500
"""Number of messages in one request that fills a chat."""
STEPS_AT_ONCE = 20
"""Number of steps that an app takes between two looks at the clock."""
SETTLE_S = 6.0
"""A node stores the changes of a filled chat within this time."""


class WrongResponse(Exception):
    """An app has got a wrong window."""


@dataclass(frozen=True, slots=True)
class Size:
    """Chats that are stepped in turn."""

    name: str
    tokens: int
    """Of the average window."""
    chats: int = 1
    target_ratio: float = 0.5
    steps_max: int = 1000
    """Of one turn."""
    memory_limit: str | None = None
    """Our node's setting of this name. With it, the chats are filled only once."""

    @property
    def budget(self) -> int:
        return round(2 * self.tokens / (1 + self.target_ratio))

    def steps(self, dialogue: Dialogue) -> int:
        """The steps from one compaction of all chats to the next."""
        freed = self.budget * (1 - self.target_ratio)
        return min(self.steps_max, round(self.chats * freed / dialogue.message_tokens))


SIZES = (
    Size("7k tokens", 7_000, chats=8),
    Size("100k tokens", 100_000),
    # With the default ratio a turn would need 6,000 steps. This one compacts 13 times as often.
    Size("800k tokens", 800_000, target_ratio=0.95),
    # They take turns, and are too many for the caches of the node and of the client.
    Size("cold chats of 100k tokens", 100_000, chats=500, steps_max=100, memory_limit="256MiB"),
)


@dataclass(frozen=True, slots=True)
class Way:
    """A system, and how an app calls it."""

    option: str
    """Its name in `--ways`."""
    name: str
    start: Start
    client: Callable[[str], contextlib.AbstractContextManager[App]] | None = None
    """Opens an app with one of our clients. None for an app that queries a table."""
    keeps_rows: bool = False

    @property
    def is_ours(self) -> bool:
        return self.client is not None


WITHOUT_CACHE = partial(with_store, window_cache_bytes=0)
WAYS = (
    Way("python", "one node, Python", context_store, with_store),
    Way("no-cache", "one node, Python without a cache", context_store, WITHOUT_CACHE),
    Way("asyncio", "one node, Python with asyncio", context_store, with_async_store),
    Way("typescript", "one node, TypeScript", context_store, with_typescript),
    Way("three-nodes", "three nodes, Python", three_nodes, with_store),
    Way("table", TABLE, postgres_only),
    Way("kept-rows", KEPT_ROWS, postgres_only, keeps_rows=True),
)


class Nodes:
    """Fills our chats and reads their whole windows, as `WithTable` does for a table."""

    def __init__(self, store: contextstore.Store, size: Size, format: str) -> None:
        self._store = store
        self._settings = {"token_budget": size.budget, "target_ratio": size.target_ratio}
        self._format = format

    def append(self, chat: str, messages: list[Message]) -> None:
        self._store.request("PUT", f"/v1/contexts/{chat}", self._settings)
        self._store.context(chat).append(messages)

    def read(self, chat: str) -> list[Any]:
        return self._store.context(chat).window(self._format).messages


@dataclass(slots=True)
class Player:
    """Steps the chats of one running system."""

    way: Way
    stack: Stack
    chats: Nodes | WithTable
    app: App
    size: Size
    dialogue: Dialogue
    next_steps: Iterator[Step] = field(init=False)

    def fill(self, prefix: str) -> None:
        """Begin new chats. Ours are at different distances from their next compaction."""
        size = self.size
        said = {f"{prefix}-{number}": self.dialogue.begin(number) for number in range(size.chats)}
        self.next_steps = ((chat, next(said[chat]).message) for chat in itertools.cycle(said))
        with self.stack.awake():
            for number, chat in enumerate(said):
                wanted = float(size.tokens)
                if self.way.is_ours:
                    # 0.618 spreads any number of neighbours evenly.
                    share = (0.5 + 0.618 * number) % 1
                    wanted = size.budget * (size.target_ratio + share * (1 - size.target_ratio))
                messages = _take(said[chat], wanted)
                while batch := list(itertools.islice(messages, BATCH)):
                    self.chats.append(chat, batch)

    def warm_up(self, steps: int) -> None:
        """Take steps that are not measured."""
        with self.stack.awake():
            self.app.play(list(itertools.islice(self.next_steps, steps)), self.dialogue.format)

    def turn(self, seconds: float) -> StepTurn:
        """Our turn has a fixed number of steps. A table's steps are all alike, so its turn ends
        after `seconds`."""
        steps = messages = 0
        steps_max = self.size.steps(self.dialogue)
        # What a server has put off in its last turn is counted in this one.
        servers_before_s = self.stack.cpu_s()
        with self.stack.awake(), _frozen_heap():
            app_before_s, begun = self.app.cpu_s(), time.monotonic()
            while steps < steps_max and (self.way.is_ours or time.monotonic() < begun + seconds):
                batch = list(itertools.islice(self.next_steps, STEPS_AT_ONCE))
                messages += self.app.play(batch, self.dialogue.format)
                steps += len(batch)
            waited_s, app_s = time.monotonic() - begun, self.app.cpu_s() - app_before_s
            servers_s = self.stack.cpu_s() - servers_before_s
            self._check(batch[-1][0])
        ms = 1e3 / steps
        return StepTurn(app_s * ms, servers_s * ms, waited_s * ms, messages / steps)

    def _check(self, chat: str) -> None:
        """The app has the window that a whole read gives, and that ends with a new question."""
        name = f"{self.way.name}, {self.size.name}, {self.dialogue.format}"
        if self.app.last_window() != self.chats.read(chat):
            raise WrongResponse(f"{name}: the window of the last step is not the whole window")
        question = f"Is it {time.time_ns()}?"
        self.app.play([(chat, {"role": "user", "content": question})], self.dialogue.format)
        if question not in str(self.app.last_window()[-1]):
            raise WrongResponse(f"{name}: the window does not end with the newest message")


@contextlib.contextmanager
def _frozen_heap() -> Iterator[None]:
    """Keep the garbage collector from charging one app for the objects of all the others."""
    gc.collect()
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


def _take(messages: Iterator[Said], tokens: float) -> Iterator[Message]:
    while tokens > 0:
        said = next(messages)
        tokens -= said.tokens
        yield said.message


@contextlib.contextmanager
def player(way: Way, size: Size, dialogue: Dialogue) -> Iterator[Player]:
    """Start a system of its own for one way."""
    with contextlib.ExitStack() as started:
        folder = Path(started.enter_context(tempfile.TemporaryDirectory(prefix="bench-report-")))
        budget = round(size.tokens * dialogue.json_ratio)
        limit = ("--memory-limit", size.memory_limit) if size.memory_limit and way.is_ours else ()
        stack = started.enter_context(way.start(folder, budget, *limit))
        chats: Nodes | WithTable
        if way.client is None:
            chats = started.enter_context(with_table(stack.url, budget, keeps_rows=way.keeps_rows))
            app: App = chats
        else:
            store = contextstore.Store(stack.url, timeout_s=TIMEOUT_S, window_cache_bytes=0)
            chats = Nodes(started.enter_context(store), size, dialogue.format)
            app = started.enter_context(way.client(stack.url))
        yield Player(way, started.enter_context(asleep(stack)), chats, app, size, dialogue)


def compare_steps(
    size: Size, dialogue: Dialogue, ways: Sequence[Way], turns: int, seconds: float
) -> StepComparison:
    """Compare the steps of `dialogue` in each of the `ways`. Raises `WrongResponse`."""
    found = StepComparison(size.name, dialogue.format, {way.name: [] for way in ways})
    with contextlib.ExitStack() as started:
        players = [started.enter_context(player(way, size, dialogue)) for way in ways]
        for one in players:
            one.fill("chat")
            one.warm_up(max(STEPS_AT_ONCE, size.chats))
        with contextlib.ExitStack() as awake:
            for one in players:
                awake.enter_context(one.stack.awake())
            time.sleep(SETTLE_S)
        for turn in range(turns):
            first = turn % len(players)
            for one in players[first:] + players[:first]:
                # A longer history would slow the table down.
                if turn and not one.way.is_ours and size.memory_limit is None:
                    one.fill(f"turn-{turn}")
                    one.warm_up(size.chats)
                found.turns[one.way.name].append(one.turn(seconds))
    return found
