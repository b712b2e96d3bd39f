"""A write whose context changes before its command is applied is prepared again."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from context_node.service.preparation import MessagePreparer
from context_node.service.service import Service
from context_node.service.windows.loader import WindowLoader
from context_node.service.windows.window_reads import WindowReads
from context_node.service.write_locks import FREE_ATTEMPTS, RETRIES_MAX, WriteLocks
from context_node.state.api.errors import Stale, Unavailable
from context_node.state.api.requests import Append, CallSettings, Compact, PutContext, ReadWindow
from context_node.state.api.turns import Begin
from context_windows.tokens import count_parts
from support.api.service_calls import append, message
from support.nodes.in_process import life, run

HINDI = "मेरा ऑर्डर अभी तक नहीं आया है।"
CLAUDE = PutContext(model="claude-opus-4-7")


def overtake(
    monkeypatch: pytest.MonkeyPatch, method: str, other: Callable[[], Awaitable[Any]]
) -> None:
    """Run `other` after the next count by this method of the preparer."""
    count, waiting = getattr(MessagePreparer, method), [other]

    async def overtaken(*arguments: Any, **named: Any) -> Any:
        counted = await count(*arguments, **named)
        if waiting:
            await waiting.pop()()
        return counted

    monkeypatch.setattr(MessagePreparer, method, overtaken)


async def claimed_and_fresh_counts(service: Service) -> list[tuple[int, int]]:
    """For each message of the window."""
    view = await service.reads.get_context("c")
    window = await service.windows.window("c", ReadWindow())
    return [
        (each["token_count"], 4 + sum(count_parts(view.tokenizer, each["parts"], view.model)))
        for each in msgspec.json.decode(b"".join(window.pieces))["messages"]
    ]


@pytest.mark.parametrize("overtaken", ["append", "change of the model"])
def test_w1_an_append_beside_a_change_of_the_model_has_the_new_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, overtaken: str
) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        await append(node.service, "c", HINDI)
        if overtaken == "append":
            overtake(monkeypatch, "make", lambda: node.service.writes.put_context("c", CLAUDE))
            await append(node.service, "c", HINDI)
        else:
            overtake(monkeypatch, "recount", lambda: append(node.service, "c", HINDI))
            await node.service.writes.put_context("c", CLAUDE)
        counts = await claimed_and_fresh_counts(node.service)
        assert [claimed - fresh for claimed, fresh in counts] == [0, 0]
        await node.stop()

    run(check())


def test_w1_an_erasure_returns_no_message_with_old_counts_if_the_budget_grows_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        service = node.service
        await append(service, "c", *[HINDI] * 20)
        await service.compactions.compact("c", Compact([message("A summary.")], covers=(1, 19)))
        await service.writes.put_context("c", PutContext(model=CLAUDE.model, token_budget=400))
        larger = PutContext(token_budget=4_000)
        overtake(monkeypatch, "recount", lambda: service.writes.put_context("c", larger))
        # The loader has kept the method from before.
        monkeypatch.setattr(service.erasures.loader, "_recount", service.writes.preparer.recount)

        await service.erasures.erase_message("c", 1)

        counts = await claimed_and_fresh_counts(service)
        assert len(counts) > 10 and all(claimed >= fresh for claimed, fresh in counts)
        await node.stop()

    run(check())


@pytest.mark.parametrize(
    ("owner", "slow_step"),
    [(WindowLoader, "window_at"), (WindowReads, "read_on")],
    ids=["refill", "read"],
)
def test_a_stop_does_not_wait_for_a_large_window(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: type, slow_step: str
) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        service = node.service
        await service.writes.put_context("c", replace(CLAUDE, token_budget=400))
        await append(service, "c", *[HINDI] * 60)
        question = Append([replace(message("And now?"), id="q")])
        await service.turns.begin_turn("c", Begin("token", question), None, 10)
        step, has_begun, may_end = getattr(owner, slow_step), asyncio.Event(), asyncio.Event()

        async def slow(*arguments: Any) -> Any:
            has_begun.set()
            await may_end.wait()
            return await step(*arguments)

        monkeypatch.setattr(owner, slow_step, slow)
        larger = CallSettings(PutContext(token_budget=40_000))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(service.appends.window_for("c", larger, ReadWindow(), True))
            await has_begun.wait()
            assert await service.turns.stop_turns("c", None) == 1
            assert await service.turns.stop_turns("c", None) == 0
            may_end.set()
        assert len(await claimed_and_fresh_counts(service)) == 61
        await node.stop()

    run(check())


def test_a_write_that_is_cancelled_while_it_has_lent_its_lock_leaves_it_to_the_borrower() -> None:
    async def check() -> None:
        write_locks, is_lent = WriteLocks(), asyncio.Event()

        async def lend() -> None:
            async with write_locks.hold("c"), write_locks.lent("c"):
                is_lent.set()
                await asyncio.sleep(0)

        lender = asyncio.create_task(lend())
        await is_lent.wait()
        async with write_locks.borrow("c"):
            for _ in range(2):  # The first may end the block, and the second its wait for the lock.
                lender.cancel()
                await asyncio.sleep(0)
            await asyncio.wait([lender])
            other = asyncio.create_task(write_locks.repeat("c", lambda: asyncio.sleep(0)))
            for _ in range(10):
                await asyncio.sleep(0)
            assert not other.done()
        await other

    run(check())


def test_a_lent_lock_still_keeps_out_a_request_with_other_settings() -> None:
    async def check() -> None:
        write_locks, order = WriteLocks(), []

        async def write(take: Any, name: str) -> None:
            async with take("c"):
                order.append(name)

        async with asyncio.TaskGroup() as tasks, write_locks.hold("c"):
            tasks.create_task(write(write_locks.hold, "other settings"))
            stop = tasks.create_task(write(write_locks.borrow, "stop"))
            async with write_locks.lent("c"):
                await stop
            order.append("holder")
        assert order == ["stop", "holder", "other settings"]

    run(check())


def test_other_writes_to_the_context_wait_while_one_is_repeated() -> None:
    async def check() -> None:
        write_locks, order = WriteLocks(), []
        is_repeated, may_end = asyncio.Event(), asyncio.Event()

        async def slow() -> None:
            order.append("slow")
            if len(order) <= FREE_ATTEMPTS:
                raise Stale("")
            is_repeated.set()
            await may_end.wait()

        async def note(name: str) -> None:
            order.append(name)

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(write_locks.repeat("c", slow))
            await is_repeated.wait()
            tasks.create_task(write_locks.repeat("c", lambda: note("same context")))
            await tasks.create_task(write_locks.repeat("d", lambda: note("other context")))
            assert order == ["slow"] * (FREE_ATTEMPTS + 1) + ["other context"]
            may_end.set()
        assert order[-1] == "same context"

    run(check())


def test_a_write_that_is_always_stale_ends_with_an_error_that_clients_retry() -> None:
    async def check() -> None:
        write_locks, attempts = WriteLocks(), []

        async def stale() -> None:
            attempts.append(None)
            raise Stale("")

        with pytest.raises(Unavailable):
            await write_locks.repeat("c", stale)
        assert len(attempts) == FREE_ATTEMPTS + RETRIES_MAX
        assert await write_locks.repeat("c", lambda: asyncio.sleep(0, "free")) == "free"

    run(check())
