"""A writer that is healthy is never taken for dead, and one that is dead always is (H9)."""

import asyncio
import re
import signal
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from context_node.base.security.api_keys import create_key
from context_node.service.answers.live import drafts
from context_node.state.api.turns import Progress
from context_node.state.shard.turns import TRANSITIONS
from contextstore import RateLimited, Store
from support.api.http_api import Api
from support.machine.manual import ROOT
from support.machine.waiting import until, wait_until
from support.nodes.in_process import NodeLife, Served, http_api, life, served
from support.nodes.processes import running_node, three_nodes

QUESTION = {"id": "q", "role": "user", "content": "Oslo?"}
ANSWER = {"role": "assistant", "content": "Cold and wet."}
TURN = "/contexts/c/turns/t"


@asynccontextmanager
async def begun(path: Path) -> AsyncIterator[Served]:
    async with served(path) as one:
        await one.ask("POST", "/contexts/c/turns?create=true", {"message": QUESTION, "token": "t"})
        yield one


async def report(api: Api, text: str, **fields: Any) -> dict[str, Any]:
    body = {"turns": [{"context_id": "c", "token": "t", "text": text, **fields}]}
    return dict((await api.call("POST", "/v1/live", body)).json["turns"][0])


def turn_state(node: NodeLife) -> str | None:
    contexts = [replica.context("c") for replica in node.replicas]
    return next((each.meta.turn.view.state for each in contexts if each and each.meta.turn), None)


async def said(one: Served) -> list[tuple[str, Any]]:
    messages = (await one.ask("GET", "/contexts/c/messages"))["messages"][1:]
    return [(each["parts"][0]["text"], each["metadata"].get("ending")) for each in messages]


@pytest.fixture
def quick_ticks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drafts, "TICK_S", 0.01)


@pytest.mark.usefixtures("quick_ticks")
async def test_h9_a_silent_writer_is_abandoned_and_gets_its_turn_back_if_it_lives(tmp_path: Path):
    async with begun(tmp_path) as one:
        await report(one.api, "Cold")
        await until(lambda: turn_state(one.node) == "abandoned", "the ending")
        assert await said(one) == [("Cold", "abandoned")]

        await one.ask("POST", f"{TURN}/messages", {"messages": [ANSWER]})

        assert await said(one) == [("Cold and wet.", "completed")]


@pytest.mark.usefixtures("quick_ticks")
async def test_h9_a_question_whose_sender_is_gone_gets_an_ending_too(tmp_path: Path) -> None:
    async with begun(tmp_path) as one:
        await one.ask("POST", "/contexts/c/turns", {"message": {**QUESTION, "id": "next"}})
        await until(lambda: turn_state(one.node) == "abandoned", "both endings")

        assert await said(one) == [("", "abandoned"), ("Oslo?", None), ("", "abandoned")]
        late = await one.api.call("POST", f"/v1{TURN}/messages", {"messages": [ANSWER]})
        assert (late.status, late.json["details"]) == (409, {"state": "abandoned"})


async def test_h9_a_restarted_node_finds_a_running_turn_without_a_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with begun(tmp_path):
        pass
    monkeypatch.setattr(drafts, "TICK_S", 0.01)
    node = await life(tmp_path).start()
    await until(lambda: turn_state(node) == "abandoned", "the ending")
    await node.stop()


async def test_text_is_added_once_and_sent_again_after_the_node_has_lost_it(tmp_path: Path) -> None:
    async with begun(tmp_path) as one:
        for offset, text in (0, "Cold"), (0, "Cold"), (2, "ld and"), (20, "a gap"):
            status = await report(one.api, text, offset=offset)
        assert status == {"state": "running", "seq": 2, "length": 8, "followed": False}
    node = await life(tmp_path).start()
    async with http_api(node.service) as api:
        lost = await report(api, " wet", offset=8)
        assert (lost["state"], lost["length"]) == ("running", 0)
    await node.stop()


async def test_followers_see_no_text_that_a_stop_would_take_back(tmp_path: Path) -> None:
    async with begun(tmp_path) as one:
        service = one.node.service
        await report(one.api, "Cold")
        stop, shown = asyncio.create_task(service.turns.stop_turns("c", None)), 0
        while not stop.done():
            status = await service.drafts.report_progress("c", Progress("c", "t", "!"), 1 << 20)
            shown = max(shown, status.length)
            await asyncio.sleep(0)

        ((text, ending),) = await said(one)
        assert (len(text), ending) == (shown, "stopped")


async def test_a_stop_after_an_erasure_ends_the_draft_and_the_waiting_question(tmp_path: Path):
    async with begun(tmp_path) as one:
        await one.ask("POST", "/contexts/c/turns", {"message": {**QUESTION, "id": "next"}})
        await one.ask("DELETE", "/contexts/c/messages/1")

        assert await one.ask("POST", "/contexts/c/stop", {}) == {"stopped": 1}
        assert await said(one) == [("", "stopped"), ("Oslo?", None), ("", "stopped")]


@pytest.mark.slow
async def test_a_flood_of_text_is_saved_in_pieces_and_refused_above_the_limit(tmp_path: Path):
    async with begun(tmp_path) as one:
        statuses = [await report(one.api, "a " * 99_000) for _ in range(6)]

        assert [each["state"] for each in statuses] == ["running"] * 5 + ["unknown"]
        assert statuses[-1]["error"]["error"] == "too_large"
        assert [len(text) for text, _ in await said(one)] == [990_000]


def test_a_key_at_its_limits_finishes_the_turns_that_it_has_begun(tmp_path: Path) -> None:
    key = create_key(tmp_path / "keys", "app", requests_per_second=1).plain
    limits = "--api-keys-file", str(tmp_path / "keys"), "--key-streams-max", "1"
    with (
        running_node(tmp_path / "data", "--shards", "1", *limits) as node,
        Store(node.url, key, retry_s=0, discover=False) as store,
        httpx.Client(headers={"Authorization": f"Bearer {key}"}, verify=False) as http,
        http.stream(
            "GET", f"{node.url}/v1/contexts/c/stream", headers={"Accept": "text/event-stream"}
        ) as tab,
        store.context("c").turn(QUESTION) as turn,
    ):
        with pytest.raises(RateLimited):
            wait_until(lambda: not store.context("c").info(), "the limit")
        turn.write("Cold")
        assert any("Cold" in line for line in tab.iter_lines())
        ended = {"turns": [{"context_id": "c", "token": "of a stopped turn"}]}
        assert http.post(f"{node.url}/v1/live", json=ended).status_code == 200
    assert (turn.ending, turn.answer) == ("completed", "Cold")


@pytest.mark.slow
@pytest.mark.full
def test_h9_no_healthy_answer_is_abandoned_while_a_node_is_frozen(tmp_path: Path) -> None:
    with three_nodes(tmp_path) as nodes, ExitStack() as stack:
        store = stack.enter_context(Store([node.url for node in nodes]))
        observer = stack.enter_context(Store(nodes[1].url, discover=False))
        turns = [stack.enter_context(store.context(f"c{n}").turn(QUESTION)) for n in range(12)]
        for turn in turns:
            turn.write("Cold")
        nodes[0].send(signal.SIGSTOP)
        # A writer that is really dead shows that the time for a wrong verdict has passed, twice.
        for name in "first", "second":
            with observer.context(name).turn(QUESTION, answer_s=0.01):
                ended = observer.context(name).info
                wait_until(lambda: ended().turn.state != "running", "a verdict", 60, every_s=0.2)  # noqa: B023
        with ThreadPoolExecutor(12) as pool:
            list(pool.map(lambda turn: turn.append(ANSWER), turns))
        nodes[0].send(signal.SIGCONT)

        histories = [list(observer.context(f"c{n}").history(branch="all")) for n in range(12)]
        assert [[at["metadata"].get("ending") for at in each] for each in histories] == [
            [None, "completed"]
        ] * 12


def test_the_design_page_has_the_table_of_transitions() -> None:
    page = (ROOT / "docs/design/answers.md").read_text("utf-8")
    rows = re.findall(r"^\| `(\w+)` \| (\w+) \| `(\w+)` \|", page, re.MULTILINE)
    assert {(old, action): new for old, action, new in rows} == TRANSITIONS
