"""The live channel: many turns share its requests, and keys and limits apply to it."""

import asyncio
import json
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from typing import Any

import httpx
import pytest

from context_node.admission.storage_limits import StorageLimits
from context_node.base.security.api_keys import create_key
from context_node.http.handlers import live
from contextstore import AsyncStore, StorageLimitExceeded, Store
from contextstore.events import TextEvent
from support.clients.answer_workers import ENDLESS, running_worker
from support.machine.waiting import until, wait_until
from support.nodes.in_process import Served, served
from support.nodes.processes import running_node, three_nodes

QUESTION = {"id": "q", "role": "user", "content": "Oslo?"}


async def begin(one: Served, *ids: str) -> None:
    for id in ids:
        await one.ask(
            "POST", f"/contexts/{id}/turns?create=true", {"message": QUESTION, "token": "t"}
        )


async def report(one: Served, **texts: str) -> list[dict[str, Any]]:
    turns = [{"context_id": id, "token": "t", "text": text} for id, text in texts.items()]
    return list((await one.ask("POST", "/live", {"turns": turns}))["turns"])


@pytest.mark.parametrize("tokens", [["t", "t"], [""]], ids=["twice", "without its token"])
async def test_a_turn_is_named_once_and_with_its_token(tmp_path: Path, tokens: list[str]) -> None:
    async with served(tmp_path) as one:
        turns = [{"context_id": "c", "token": token} for token in tokens]
        refusal = await one.api.call("POST", "/v1/live", {"turns": turns})

    assert refusal.json["details"]["field"] == "turns"


async def test_a_turn_that_is_gone_or_stuck_does_not_fail_the_others_in_its_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live, "TURN_TIMEOUT_S", 0.05)
    async with served(tmp_path) as one:
        await begin(one, "stuck", "fine")
        async with one.node.service.drafts.write_locks.hold("stuck"):
            told = await report(one, stuck="Cold", gone="Mild", fine="Warm")

        assert [each["state"] for each in told] == ["unknown", "stopped", "running"]
        assert (told[0]["error"]["error"], told[2]["length"]) == ("unavailable", 4)


async def test_text_for_another_part_loses_none_of_the_first(tmp_path: Path) -> None:
    parts = [{"type": "reasoning", "text": ""}, {"type": "text", "text": ""}]
    draft = {"id": "a", "role": "assistant", "parts": parts, "open": True}
    async with served(tmp_path) as one:
        await begin(one, "c")
        await one.ask("POST", "/contexts/c/turns/t/messages", {"messages": [draft]})
        for part, text in enumerate(("Hm", "Cold")):
            turn = {"context_id": "c", "token": "t", "text": text, "part": part}
            await one.ask("POST", "/live", {"turns": [turn]})
        await one.ask("POST", "/contexts/c/stop", {})

        stored = (await one.ask("GET", "/contexts/c/messages"))["messages"][1]
        assert [each["text"] for each in stored["parts"]] == ["Hm", "Cold"]


async def test_text_that_is_not_saved_yet_keeps_its_share_of_a_storage_limit() -> None:
    async def measure(prefix: str) -> int:
        return 0

    limits, taken = StorageLimits(measure, lambda: 5.0 * len(taken)), list[bool]()
    for _ in range(4):
        taken.append(await limits.take("a:", 100, 60, within_s=11))

    assert taken == [True, False, False, True]


async def test_the_turns_of_a_client_share_their_requests(tmp_path: Path) -> None:
    batches: list[list[str]] = []

    async def note(request: httpx.Request) -> None:
        if request.url.path == "/v1/live":
            batches.append([each["text"] for each in json.loads(request.content)["turns"]])

    http = httpx.AsyncClient(event_hooks={"request": [note]}, verify=False)
    async with served(tmp_path) as one, AsyncExitStack() as stack:
        store = await stack.enter_async_context(AsyncStore(one.api.server.url, http=http))
        turns = [await stack.enter_async_context(store.context(id).turn(QUESTION)) for id in "abc"]
        for turn in turns:
            await turn.write("Cold")

        await until(lambda: any(len(each) == 3 for each in batches), "a request for all")


async def test_an_ordinary_streamed_turn_takes_two_log_entries(tmp_path: Path) -> None:
    async def ask(window: object) -> AsyncIterator[str]:
        for word in "Cold", " and", " wet", " today.":
            yield word
            assert await anext(texts) == word

    async with served(tmp_path) as one, AsyncStore(one.api.server.url) as store:
        chat = store.context("c", model="gpt-5.2")
        await chat.append({"role": "system", "content": "Be brief."})
        before = one.node.engine.applied
        async with aclosing(chat.events()) as events:
            await anext(events)
            texts = (each.text async for each in events if isinstance(each, TextEvent))
            answer = await (await chat.respond(QUESTION, ask)).result()

        assert (answer.ending, one.node.engine.applied - before) == ("completed", 2)


@pytest.mark.slow
async def test_s2_a_flood_of_pieces_piles_up_nowhere_for_a_follower_that_does_not_read(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        await begin(one, "c")
        follower = await one.node.service.streams.subscribe("c", 0)
        while await follower.next(0):
            pass
        for _ in range(2_000):
            await report(one, c="word " * 10)

        piece = one.node.service.drafts.answers.piece("c", 2)
        assert follower.held_bytes + len(piece.text if piece else "") < 10_000
        frame = await follower.next(0)
        assert frame and frame.data.count(b"word") == 20_000


@pytest.mark.slow
def test_live_text_counts_against_the_storage_limit_and_made_up_tokens_against_the_rate(
    tmp_path: Path,
) -> None:
    def endless(window: object) -> Iterator[str]:
        yield "word " * 20_000
        while True:
            yield ""

    keys = tmp_path / "keys"
    small = create_key(keys, "small", prefix="a:", storage_bytes=6_000).plain
    slow = {"Authorization": f"Bearer {create_key(keys, 'slow', requests_per_second=0.1).plain}"}
    with (
        running_node(tmp_path / "data", "--shards", "1", "--api-keys-file", str(keys)) as node,
        Store(node.url, small, prefix="a:") as store,
        httpx.Client(base_url=node.url, headers=slow, verify=False) as http,
    ):
        answer = store.context("c").respond(QUESTION, endless).result()
        assert isinstance(answer.error, StorageLimitExceeded)
        assert store.context("c").message(2).ending == "failed"

        body = {"turns": [{"context_id": "c", "token": "made-up"}]}
        wait_until(lambda: http.post("/v1/live", json=body).status_code == 429, "the limit")


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.crash
@pytest.mark.parametrize(
    ("killed", "lost_words_max"), [("writer", 10), ("leader", 0), ("both", 120)]
)
async def test_h9_a_kill_in_mid_answer_loses_little_text_and_no_finished_answer(
    tmp_path: Path, killed: str, lost_words_max: int
) -> None:
    """The model says ten words a second, and nobody follows, which is the worst case."""
    with three_nodes(tmp_path) as nodes:
        urls = ",".join(node.url for node in nodes)
        async with AsyncStore(urls) as store, running_worker("python", urls) as writer:
            chat, finished = store.context("c"), await writer.ask("c").done()
            words = 200 if killed == "leader" else ENDLESS
            asked = await writer.ask("c", question="q2", words=words, pause_s=0.1).shown(150)
            if killed != "writer":
                async with httpx.AsyncClient(verify=False) as http:
                    told = [(await http.get(f"{at.url}/v1/contexts/c")).headers for at in nodes]
                names = [each["X-Context-Node"] for each in told]
                nodes[names.index(told[0]["X-Context-Leader"])].send(signal.SIGKILL)
            if killed != "leader":
                writer.process.kill()
            await asked.done()
            async with asyncio.timeout(60):
                while (answer := await chat.message(4)).is_unfinished:  # noqa: ASYNC110
                    await asyncio.sleep(0.2)

            lost_words = asked.text.count(" ") - answer.text.count(" ")
            print(f"{killed}: {lost_words} words lost")
            assert answer.ending == ("completed" if killed == "leader" else "abandoned")
            assert lost_words <= lost_words_max and (await chat.message(2)).text == finished.text
