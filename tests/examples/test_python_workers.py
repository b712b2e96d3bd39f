"""The example chat in Python, in a uvicorn of two workers, when tabs close and users press stop."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

import httpx
import pytest

from contextstore import Context, Store
from support.clients.web_apps import EXAMPLE, both_workers, browser, open_tab, serving
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import running_node
from support.turns.puppet import Call, Puppet, running_puppet

pytestmark = [pytest.mark.slow, pytest.mark.full]


class Site(NamedTuple):
    store: Store
    puppet: Puppet
    workers: list[httpx.Client]
    tabs: httpx.Client
    """Its connections reach any worker."""

    def model(self) -> Call:
        return self.puppet.calls["", "model"].get(timeout=60)

    def ask(self, chat: Context, id: str = "q") -> Call:
        question = {"id": id, "role": "user", "parts": [{"type": "text", "text": "Oslo?"}]}
        self.workers[0].post(f"/chats/{chat.id}", json={"message": question}).raise_for_status()
        return self.model()

    def collect(self) -> int:
        return sum(each.post("/gc/collect").raise_for_status().json() for each in self.workers)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    port, folders = free_port(), (EXAMPLE, Path(__file__).with_name("web"))
    with running_node(tmp_path_factory.mktemp("node")) as node, running_puppet() as puppet:
        model = {"OPENAI_BASE_URL": f"{puppet.url}/v1", "OPENAI_API_KEY": "none"}
        with (
            serving(
                "uvicorn", "probed:app", port, *folders, CONTEXTSTORE_URL=node.url, **model
            ) as app,
            both_workers(port) as workers,
            browser(port) as tabs,
            Store(node.url) as store,
        ):
            for worker in workers:
                worker.post("/gc/disable")
            yield Site(store, puppet, workers, tabs)
            assert "Traceback" not in (log := "".join(app.errors)), log


@pytest.fixture
def chat(site: Site) -> Context:
    return site.store.context(uuid4().hex)


@pytest.mark.parametrize("resumes", [False, True], ids=["reload", "reconnect"])
def test_an_answer_goes_on_when_its_tab_closes(site: Site, chat: Context, resumes: bool) -> None:
    call, path = site.ask(chat), f"/chats/{chat.id}/live"
    with open_tab(site.tabs, path) as closed:
        call.say("Cold")
        closed.read_text("Cold")

    call.say(" and")

    with open_tab(site.tabs, path, closed if resumes else None) as tab:
        tab.read_text("Cold and")
        call.finish(" wet.")
        assert tab.read_ending(2) == ("Cold and wet.", "completed")
    assert len(tab.messages) == 2


def test_collecting_a_turn_under_the_pools_lock_gives_it_up(site: Site, chat: Context) -> None:
    """Starlette leaves a plain generator to the garbage collector when the tab closes."""
    with site.tabs.stream("GET", f"/old/{chat.id}/sync") as response:
        (call := site.model()).say("Cold")
        assert next(response.iter_text()) == "Cold"

    def is_given_up() -> bool:
        call.say(".")  # A thread that waits for the model notices nothing.
        site.collect()
        return chat.message(2).ending == "abandoned"

    wait_until(is_given_up, "the turn to be given up", 10, every_s=0.1)
    assert chat.message(2).text.startswith("Cold") and call.cancelled.wait(10)


def test_collecting_a_stream_under_the_pools_lock_closes_it(site: Site, chat: Context) -> None:
    call = site.ask(chat)
    with open_tab(site.tabs, f"/old/{chat.id}/events") as tab:
        call.say("Cold")
        tab.read_text("Cold")
        assert site.collect() == 1

    def is_closed() -> bool:
        call.say(".")
        return site.collect() == 0

    wait_until(is_closed, "the stream to be closed", every_s=0.1)
    call.finish()


def test_a_turn_in_an_async_generator_can_be_retried_after_its_tab_closes(
    site: Site, chat: Context
) -> None:
    with site.tabs.stream("GET", f"/old/{chat.id}/async") as response:
        (call := site.model()).say("Cold")
        assert next(response.iter_text()) == "Cold"

    def is_given_up() -> bool:
        call.say(".")
        site.collect()
        return chat.message(2).ending == "abandoned"

    wait_until(is_given_up, "the turn to be given up", 10, every_s=0.1)
    with site.tabs.stream("GET", f"/old/{chat.id}/async") as response:
        site.model().finish("Warm.")
        assert response.read() == b"Warm."


def test_a_stop_in_the_other_worker_reaches_the_page_and_a_silent_model_within_a_second(
    site: Site, chat: Context
) -> None:
    call = site.ask(chat)
    with open_tab(site.tabs, f"/chats/{chat.id}/live") as tab:
        site.workers[1].delete(f"/chats/{chat.id}/live").raise_for_status()
        stopped_at = time.monotonic()

        assert tab.read_ending(2) == ("", "stopped")
        assert call.cancelled.wait(10)
        assert time.monotonic() - stopped_at < 1


def test_the_pieces_of_each_answer_add_up(site: Site, chat: Context) -> None:
    words = [f"word{number} " for number in range(20)]
    site.ask(chat).finish("Hello.")
    with open_tab(site.tabs, f"/chats/{chat.id}/live") as tab:
        tab.read_ending(2)
        for seq in range(4, 24, 2):
            call = site.ask(chat, f"q{seq}")
            call.say(words[0])
            tab.read_text(words[0])
            for word in words[1:]:
                call.say(word)
            call.finish()

            assert tab.read_ending(seq) == ("".join(words), "completed")
            assert chat.message(seq).text == "".join(words)
    assert len(tab.messages) == 22
