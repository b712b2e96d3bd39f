"""Every streamed answer has an ending, and all its readers learn of it: in both clients.

Each test runs all ways at once, because it mostly waits for a lease."""

import asyncio
import signal
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from contextstore import AsyncContext, AsyncStore
from support.clients.answer_workers import ENDLESS, WAYS, Worker, running_worker, said
from support.clients.proxies import PROXIES, running_proxy
from support.clients.typescript_client import build_client
from support.machine.missing import skip_outside_ci
from support.machine.waiting import until
from support.nodes.processes import RunningNode

pytestmark = pytest.mark.slow


@dataclass
class Scene:
    """A chat, the app that writes its answer, and another instance of that app."""

    chat: AsyncContext
    writer: Worker
    other: Worker
    is_relayed: bool
    """Whether the writer's own page reads the answer from the node, as a second tab does."""

    @property
    def id(self) -> str:
        return self.chat.id

    async def answers(self, branch: Any = "active") -> list[tuple[str, str]]:
        """The text and the ending of each stored answer that has one."""
        return [
            ("".join(part.get("text", "") for part in each["parts"]), each["metadata"]["ending"])
            async for each in self.chat.history(branch=branch)
            if "ending" in each["metadata"]
        ]


Play = Callable[..., Awaitable[object]]


@pytest.fixture
def in_each_way(node: RunningNode, chat: Any) -> Play:
    if missing := build_client():
        skip_outside_ci(missing)

    async def play(way: str, check: Play, url: str) -> None:
        async with (
            AsyncStore(node.url) as store,
            running_worker(way, url) as writer,
            running_worker(way, url) as other,
        ):
            try:
                await check(Scene(store.context(f"{chat.id}-{way}"), writer, other, way == "sdk"))
            except Exception as error:
                error.add_note(f"in the way {way}")
                raise

    async def play_all(check: Play, url: str = node.url, ways: Sequence[str] = WAYS) -> None:
        async with asyncio.TaskGroup() as tasks:
            for way in ways:
                tasks.create_task(play(way, check, url))

    return play_all


async def test_a_stop_leaves_the_same_text_in_both_tabs_and_in_the_store(in_each_way: Play) -> None:
    async def check(scene: Scene) -> None:
        asked = await scene.writer.ask(scene.id, words=ENDLESS).shown()
        followed = scene.other.follow(scene.id)
        await until(lambda: len(followed.texts) > 15, "live text", 60)

        await scene.other.stop(scene.id).done()

        for job in await asked.done(), await followed.done():
            assert (await scene.answers(), job.error) == ([(job.text, job.ending)], None)
        assert asked.ending == "stopped"
        assert all(after.startswith(before) for before, after in pairwise(followed.texts))
        assert (await scene.chat.page()).messages[1]["revision"] < len(followed.texts)

    await in_each_way(check)


async def test_a_failed_answer_is_marked_and_an_empty_one_hides_nothing(in_each_way: Play) -> None:
    async def check(scene: Scene) -> None:
        assert (await scene.writer.ask(scene.id, reason="error").done()).error
        assert await scene.answers() == [(said(5), "failed")]
        assert (await scene.other.ask(scene.id, words=3).done()).has_asked
        await scene.writer.ask(scene.id, question="q2", reason="length").done()
        good = [(said(3), "completed"), (said(5), "length")]
        assert await scene.answers() == good

        again = await scene.writer.ask(scene.id, regenerate="r", words=0, reason="error").done()

        assert again.error and await scene.answers() == good
        assert (await scene.answers("all"))[-1] == ("", "failed")

    await in_each_way(check)


@pytest.mark.parametrize("tool_s", [0, pytest.param(600, marks=pytest.mark.full)])
async def test_h9_readers_learn_that_a_writer_was_killed(in_each_way: Play, tool_s: int) -> None:
    async def check(scene: Scene) -> None:
        asked = scene.writer.ask(scene.id, words=ENDLESS, tool_s=tool_s)
        await until(lambda: asked.has_asked, "the model's call", 60)
        followed = await scene.other.follow(scene.id).shown(0 if tool_s else 10)
        async with aclosing(scene.chat.follow()) as saves:
            while tool_s and "c1" not in str((await anext(saves))["parts"]):
                pass

        scene.writer.process.kill()

        await followed.done()
        assert await scene.answers() == [(followed.text, "abandoned")]
        assert followed.ending == "abandoned" and followed.text == max(followed.texts, key=len)
        assert (await scene.other.ask(scene.id).done()).has_asked
        assert await scene.answers() == [(said(5), "completed")]

    await in_each_way(check)


@pytest.mark.full
async def test_a_second_tab_gets_the_answer_after_a_tool_of_135_seconds(in_each_way: Play) -> None:
    async def check(scene: Scene) -> None:
        asked = scene.writer.ask(scene.id, tool_s=135)
        await until(lambda: asked.has_asked, "the model's call", 60)
        for job in scene.other.follow(scene.id), scene.other.ask(scene.id):
            await job.done()
            assert (job.text, job.has_asked, job.error) == (said(5), False, None)
        assert await scene.answers("all") == [(said(5), "completed")]

    await in_each_way(check)


@pytest.mark.full
async def test_a_writer_that_was_taken_for_dead_stores_no_erased_text(in_each_way: Play) -> None:
    async def check(scene: Scene) -> None:
        asked = await scene.writer.ask(scene.id, words=150).shown(20)
        scene.writer.process.send_signal(signal.SIGSTOP)
        await scene.other.follow(scene.id).done()
        await scene.chat.erase_message(2)
        scene.writer.process.send_signal(signal.SIGCONT)

        await asked.done()
        assert not any(text for text, _ in await scene.answers("all"))

    await in_each_way(check)


@pytest.mark.full
async def test_a_writer_that_was_taken_for_dead_still_stores_its_answer(in_each_way: Play) -> None:
    async def check(scene: Scene) -> None:
        asked = await scene.writer.ask(scene.id, words=60).shown(20)
        scene.writer.process.send_signal(signal.SIGSTOP)
        assert (await scene.other.follow(scene.id).done()).ending == "abandoned"
        scene.writer.process.send_signal(signal.SIGCONT)

        assert (await asked.done()).error is None or scene.is_relayed
        assert await scene.answers() == [(said(60), "completed")]

    await in_each_way(check)


@pytest.mark.full
async def test_the_user_gets_every_word_while_the_node_is_paused(
    in_each_way: Play, node: RunningNode
) -> None:
    ways = [way for way in WAYS if way != "sdk"]  # Its page reads the answer from the node.
    together = asyncio.Barrier(len(ways))

    async def check(scene: Scene) -> None:
        asked = await scene.writer.ask(scene.id, words=400).shown()  # It outlasts a lease.
        await together.wait()
        node.send(signal.SIGSTOP)
        try:
            await asked.shown(400)
            await together.wait()
        finally:
            node.send(signal.SIGCONT)

        assert (await asked.done()).error is None
        assert await scene.answers("all") == [(said(400), "completed")]

    await in_each_way(check, ways=ways)


@pytest.mark.full
async def test_h8_an_erasure_ends_the_answer_and_nothing_brings_it_back(in_each_way: Play) -> None:
    async def check(scene: Scene) -> None:
        asked = await scene.writer.ask(scene.id, words=ENDLESS).shown()
        await scene.other.follow(scene.id).shown(10)
        await scene.chat.erase_message(2)
        await asked.done()
        assert [each["parts"] async for each in scene.chat.history(branch="all")][1:] == [[]]

    await in_each_way(check)


@pytest.mark.full
@pytest.mark.parametrize("name", PROXIES)
async def test_live_text_passes_a_proxy_with_the_manuals_settings(
    in_each_way: Play, node: RunningNode, name: str, tmp_path: Path
) -> None:
    async def check(scene: Scene) -> None:
        asked = await scene.writer.ask(scene.id, words=ENDLESS, pause_s=0.1).shown()
        followed = await scene.other.follow(scene.id).shown(80)
        await scene.other.stop(scene.id).done()
        assert (await asked.done()).text == (await followed.done()).text
        # Saves alone would give two updates, and heartbeats alone 17.
        assert len(followed.texts) > 40
        print(f"{name}: {len(followed.texts) - 1} updates for {asked.text.count(' ')} words")

    with running_proxy(name, node.url, tmp_path) as url:
        await in_each_way(check, url)


@pytest.mark.full
@pytest.mark.parametrize("status", [403, 503])
async def test_an_answer_outlasts_its_lease_behind_a_proxy_that_refuses_live_text(
    in_each_way: Play,
    node: RunningNode,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
    status: int,
) -> None:
    async def check(scene: Scene) -> None:
        assert (await scene.writer.ask(scene.id, words=320).done()).error is None
        assert await scene.answers("all") == [(said(320), "completed")]
        asked = scene.writer.ask(scene.id, question="q2", words=ENDLESS)
        await (until(lambda: asked.has_asked, "the model") if scene.is_relayed else asked.shown())
        await scene.other.stop(scene.id).done()
        assert (await asked.done()).ending == "stopped"

    refusal = f"  http-request deny deny_status {status} if {{ path /v1/live }}\n"
    with running_proxy("haproxy", node.url, tmp_path, refusal) as url:
        await in_each_way(check, url)
    warnings = capfd.readouterr().err
    assert warnings.count("Other tabs get no live text") == (len(WAYS) if status == 403 else 0)
