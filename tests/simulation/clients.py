"""Clients of a simulated cluster, and the checks of their responses.

A client calls any node, as if through a load balancer. It retries a write without a response only
if the write has a message id or an idempotency key. A write whose response was lost counts as
possibly done.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import msgspec

from context_node.cluster.replication.pending import STEP_DOWN_WAIT_ELECTIONS
from context_node.control.placement.shard_ids import shard_for
from context_node.service.service import Service
from context_node.state.api.errors import ApiError, ContextNotFound, OutcomeUnknown
from context_node.state.api.requests import Append as AppendRequest
from context_node.state.api.requests import (
    Compact,
    Fork,
    PatchMetadata,
    PolicyChoice,
    PutContext,
    PutPolicy,
    ReadWindow,
)
from simulation.growing import GrowingMessages
from simulation.private_chats import PrivateChats
from simulation.validator import Validator
from simulation.world import ELECTION_TICKS, Life, World, settle
from support.api.service_calls import history, message
from support.fault_runs.histories import (
    Append,
    LogOperation,
    Mark,
    Operation,
    Read,
    Seen,
    Tail,
    by_context,
    check_log,
)

LOGS = ("by-id-0", "by-id-1", "by-key-0", "by-key-1", "plain-0")
RANDOM_IDS = ("wild-0", "wild-1", "wild-2")
TAIL = 4
BURST = 6
CLIENT_TIMEOUT_S = 6.0
SILENCE_S = 60.0
"""Maximum time that a live process takes to respond (P4)."""

OUTLIVES_TICKS = STEP_DOWN_WAIT_ELECTIONS * ELECTION_TICKS
"""Maximum time between the step-down of a leader and the response to its pending writes (P4)."""

RESPONSE_S = 45.0
"""Time after the cluster's recovery within which every operation must have ended. Calls between
nodes time out after 30 s."""


class NotSent(Exception):
    """The node could not be reached, so the operation did not happen."""


class Lost(Exception):
    """The response was lost, so the operation may have happened."""


@dataclass
class Question:
    """A request that a process works on, kept to check that it responds."""

    life: Life
    process: Any
    asked: float
    task: asyncio.Task[Any]
    was_paused: bool = False


class Clients:
    """All clients, their operations and the checks of them."""

    failures = (NotSent, Lost)

    def __init__(self, world: World, validator: Validator, count: int = 5) -> None:
        self.world = world
        self.validator = validator
        self.operations: list[LogOperation] = []
        self.acknowledged = 0
        self.asked = 0
        self.is_over = False
        self._random = random.Random(world.loop.random.getrandbits(64))
        self._windows: dict[tuple[str, int, int], bytes] = {}
        self._floors: dict[str, int] = {}
        """By context: the greatest last seq that a client has seen. No later read may return less
        (H5)."""
        self._forks: list[str] = []
        self._numbers = 0
        self._questions: list[Question] = []
        self._count = count
        self.growing = GrowingMessages(self)
        self.private = PrivateChats(self)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            for number in range(self._count):
                tasks.create_task(self._client(number))
            tasks.create_task(self._watch_silence())

    async def _client(self, number: int) -> None:
        chosen = random.Random(self._random.getrandbits(64))
        while not self.is_over:
            await asyncio.sleep(chosen.random() * 0.02)
            dice = chosen.random()
            if dice < 0.06:
                await self.growing.append(chosen)
            elif dice < 0.1:
                await self.growing.read(chosen)
            elif dice < 0.46:
                await self._append(number, chosen)
            elif dice < 0.5:
                await self._burst(number, chosen)
            elif dice < 0.8:
                await self._look(number, chosen)
            elif dice < 0.85:
                await self.private.act(chosen)
            else:
                await self._random_write(chosen)

    # --- calls --------------------------------------------------------------------------------

    async def ask(self, life: Life, work: Callable[[Service], Awaitable[Any]]) -> Any:
        """Call a node's service. Raises `NotSent`, `Lost`, or the `ApiError` that the node
        returned."""
        loop, process = self.world.loop, life.process
        if process is None or not life.is_serving or life.node is None:
            await asyncio.sleep(0.01)
            raise NotSent
        service: Any = life.node.service
        response: asyncio.Future[Any] = loop.create_future()
        keep = self._random.random() >= 0.01
        self.asked += 1

        async def handle() -> None:
            result: Any = None
            error: Exception | None = None
            try:
                result = await work(service)
            except ApiError as api_error:
                error = api_error
            if keep:
                loop.call_soon(settle, response, result, error, context=self.world.outside)

        def died() -> None:
            loop.call_soon(settle, response, None, Lost(), context=self.world.outside)

        process.on_death.append(died)
        self._questions.append(Question(life, process, loop.time(), process.spawn(handle())))
        try:
            async with asyncio.timeout(CLIENT_TIMEOUT_S):
                return await response
        except TimeoutError:
            raise Lost from None
        finally:
            if died in process.on_death:
                process.on_death.remove(died)

    def _someone(self, chosen: random.Random) -> Life:
        return chosen.choice(self.world.lives)

    async def _watch_silence(self) -> None:
        """P4: a live process responds to every request."""
        while not self.is_over:
            await asyncio.sleep(1.0)
            self.check_silence()

    def check_silence(self) -> None:
        now = self.world.loop.time()
        left = []
        for question in self._questions:
            if question.task.done() or question.process.is_dead:
                continue
            question.was_paused |= question.process.is_paused
            left.append(question)
            if not question.was_paused and now - question.asked > SILENCE_S:
                self.validator.fail(
                    "P4",
                    f"{question.life.name} has not responded for {SILENCE_S:g} s:"
                    f" {question.task.get_coro()}",
                )
        self._questions = left
        for life in self.world.lives:
            for replica in life.replicas:
                waiting = replica._proposals._waiting.values()
                since = min(
                    (one.since for one in waiting if one.since is not None), default=replica.ticks
                )
                if replica.ticks - since > OUTLIVES_TICKS:
                    self.validator.fail(
                        "P4",
                        f"{life.name} stopped leading shard {replica.shard}"
                        f" {replica.ticks - since} ticks ago and has not responded to a write",
                    )

    def pending(self) -> list[str]:
        """Unfinished requests of live processes, from clients and from other nodes."""
        asked = [
            each for each in self._questions if not each.task.done() and not each.process.is_dead
        ]
        calls = [
            each
            for each in self.world.network.listening.values()
            if each.running and not each.process.is_dead
        ]
        return [f"{each.life.name}: {each.task.get_coro()}" for each in asked] + [
            f"{each.host}: a call from another node" for each in calls
        ]

    # --- operations ---------------------------------------------------------------------------

    async def _burst(self, client: int, chosen: random.Random) -> None:
        """Send several writes at once through one node, so that an isolated leader has more than
        one pending write."""
        life = self._someone(chosen)
        async with asyncio.TaskGroup() as tasks:
            for _ in range(BURST):
                tasks.create_task(self._append(client, random.Random(chosen.getrandbits(64)), life))

    async def _append(self, client: int, chosen: random.Random, first: Life | None = None) -> None:
        """Append to one of the logs through any node. The first attempt uses `first` if given."""
        context = chosen.choice(LOGS)
        count = 1 if chosen.random() < 0.8 else 3
        texts = []
        for _ in range(count):
            self._numbers += 1
            texts.append(f"m{self._numbers}" + (" and more" * 40 if chosen.random() < 0.2 else ""))
        if context.startswith("by-id"):
            request = AppendRequest(
                [message(text, id=text.split()[0]) for text in texts], batch=count > 1, create=True
            )
        elif context.startswith("by-key"):
            request = AppendRequest(
                [message(text) for text in texts],
                batch=count > 1,
                create=True,
                key=f"k{self._numbers}",
            )
        else:
            request = AppendRequest([message(text) for text in texts], batch=count > 1, create=True)
        is_safe = not context.startswith("plain")
        for attempt in range(6):
            called = self._now_ns()
            try:
                life = self._someone(chosen) if first is None or attempt else first
                result = await self.ask(
                    life, lambda service: service.appends.append(context, request)
                )
            except NotSent:
                continue
            except (Lost, OutcomeUnknown) as error:
                self.validator.mark(
                    "a write had an unknown outcome", isinstance(error, OutcomeUnknown)
                )
                for text in texts:
                    self._note(client, called, None, Append(text.split()[0], context), Mark.UNKNOWN)
                if not is_safe:
                    return
                self.validator.mark("a write with an unknown outcome was retried")
                continue
            except ApiError as api_error:
                self.validator.mark(f"a write was refused: {api_error.code}")
                await asyncio.sleep(0.05)
                continue
            self.acknowledged += 1
            self.validator.mark("a retried write was acknowledged", attempt > 0)
            for seq, text in enumerate(texts, result.first_seq):
                self._note(client, called, self._now_ns(), Append(text.split()[0], context), seq)
            self._floors[context] = max(self._floors.get(context, 0), result.first_seq + count - 1)
            return

    async def _look(self, client: int, chosen: random.Random) -> None:
        context = chosen.choice(LOGS)
        life, floor, called = self._someone(chosen), self._floors.get(context, 0), self._now_ns()
        kind = chosen.choice(("read", "tail", "window", "page"))
        last = 0
        what: Read | Tail = Read(context)
        seen: int | Seen = 0
        try:
            if kind == "read":
                last = (
                    await self.ask(life, lambda service: service.reads.get_context(context))
                ).last_seq
                seen = last
            elif kind == "tail":
                page = await self.ask(life, lambda service: service.reads.tail(context, 0, TAIL))
                last = page.last_seq
                what = Tail(TAIL, context)
                seen = Seen(tuple(_name(body) for body in page.messages), last)
            elif kind == "window":
                await self._window(life, context)
                return
            else:
                page = await self.ask(
                    life, lambda service: service.reads.page(context, 1, 1000, False)
                )
                last = seen = page.last_seq
        except ContextNotFound:
            pass
        except NotSent, Lost:
            return
        except ApiError as error:
            self.validator.mark(f"a read was refused: {error.code}")
            return
        self.validator.check(
            last >= floor,
            "H5",
            f"{life.name} returns {context} up to {last}, but an earlier response had {floor}",
        )
        self.validator.mark("a read was served by a follower", not self._leads(life, context))
        self._floors[context] = max(self._floors.get(context, 0), last)
        self._note(client, called, self._now_ns(), what, seen)

    def _leads(self, life: Life, context: str) -> bool:
        if life.node is None or life.node.store.engine is None:
            return False
        replica = life.node.store.engine.replicas.get(shard_for(context, life.node.options.shards))
        return replica is not None and replica.failure is None and replica.group.is_leader

    async def _window(self, life: Life, context: str) -> None:
        """W5: all nodes return the same window for a version."""
        budget = 8000
        response = await self.ask(
            life, lambda service: service.windows.window(context, ReadWindow(budget_tokens=budget))
        )
        known = self._windows.setdefault((context, response.version, budget), response.body)
        self.validator.check(
            known == response.body,
            "W5",
            f"the window of {context} at version {response.version} differs on {life.name}",
        )
        self.validator.mark("a window was compared")

    async def _random_write(self, chosen: random.Random) -> None:
        """One of all other operations that change contexts. Only the comparison of the replicas at
        the end checks their effects."""
        context = chosen.choice((*RANDOM_IDS, *self._forks[-2:]))
        seq, number = chosen.randint(1, 6), chosen.randint(0, 9)
        short = message("short", "assistant")
        moves: list[Callable[[Service], Awaitable[Any]]] = [
            lambda service: service.writes.put_context(
                context, PutContext(token_budget=60 + 40 * number, metadata={"n": number})
            ),
            lambda service: service.writes.put_context(
                context, PutContext(policy=PolicyChoice(ref="p"))
            ),
            lambda service: service.writes.patch_metadata(
                context, PatchMetadata({"k": number}, key=f"patch-{number}")
            ),
            lambda service: service.compactions.compact(
                context, Compact([short], covers=(seq, seq + 2))
            ),
            lambda service: service.compactions.compact(context, Compact(rebuild=True)),
            lambda service: service.writes.pin(context, seq, number < 7),
            lambda service: service.writes.hide(context, seq, number < 6),
            lambda service: service.writes.clear(context, seq * (number < 5)),
            lambda service: service.writes.delete_context(context),
            lambda service: service.writes.purge_context(context),
            lambda service: self._fork(service, context, Fork(seq, key=f"fork-{number}")),
            lambda service: service.policies.put_policy(
                "p", PutPolicy("last_n", {"limit": 1 + number})
            ),
        ]
        # The same id for a while, so that the message grows, also behind others.
        prepared = message(f"prepared {number}", id=f"d{self._numbers // 8}", open=number > 0)
        appends: list[Callable[[Service], Awaitable[Any]]] = [
            lambda service: service.appends.append(context, AppendRequest([prepared], create=True)),
            lambda service: service.appends.append(
                context,
                AppendRequest(
                    [message(f"wild {number} " * number + ".")], create=True, key=f"w{number}"
                ),
            ),
            lambda service: service.appends.append(
                context,
                AppendRequest(
                    [message(f"pair {number}"), message("its other half", "assistant")],
                    create=True,
                    batch=True,
                ),
            ),
        ]
        try:
            await self.ask(self._someone(chosen), chosen.choice(moves + appends * 4))
        except NotSent, Lost, ApiError:
            return

    async def _fork(self, service: Service, context: str, request: Fork) -> None:
        fork_id = service.writes.new_id("", "wild", request.key)
        await service.forks.fork_context(context, request, fork_id)
        self._forks.append(fork_id)
        self.validator.mark("a context was forked")

    def _note(
        self, client: int, called: int, returned: int | None, asked: Any, output: Any
    ) -> None:
        self.operations.append(Operation(client, called, returned, asked, output))

    def _now_ns(self) -> int:
        return int(self.world.loop.time() * 1e9)

    # --- the end ------------------------------------------------------------------------------

    async def validate_all(self) -> None:
        """After recovery: all nodes have the same histories, and these explain every response (H1,
        H2, H4, H5)."""
        await self.growing.validate_all()
        await self.private.validate_all()
        for context, operations in sorted(by_context(self.operations).items()):
            for life in self.world.lives:
                found = await self._history(life, context)
                violations = check_log(operations, found)
                if violations:
                    self.validator.fail(
                        violations[0].rule.name, f"{context} on {life.name}: {violations[0]}"
                    )

    async def _history(self, life: Life, context: str) -> list[tuple[int, str]]:
        for _ in range(40):
            try:
                messages = await self.ask(life, lambda service: history(service, context))
                return [(one["seq"], one["parts"][0]["text"].split()[0]) for one in messages]
            except ContextNotFound:
                return []
            except NotSent, Lost, ApiError:
                await asyncio.sleep(0.1)
        self.validator.fail(
            "LIVENESS", f"{life.name} does not return {context} although all faults have ended"
        )
        return []


def _name(body: bytes) -> str:
    text: str = msgspec.json.decode(body)["parts"][0]["text"]
    return text.split()[0]
