"""The example chat in Python, with OpenAI's client and a strict provider."""

import json
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx
import pytest

from formats.provider import Answer, Provider, Request, running, tool_loop
from formats.validators.installation import PYTHON
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode, running_node, running_process

EXAMPLE = Path(__file__).resolve().parents[2] / "examples/chat-python/chat.py"
WORDS = "It is 21 degrees and sunny."
QUESTION = {"id": "m-1", "role": "user", "content": "Where is A-17?"}


class Chat:
    """The example with its node and the provider."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self._store_port = free_port()
        self.store = self.start_store()
        self.provider: Provider = stack.enter_context(running())
        port = free_port()
        self.url = f"http://localhost:{port}/chats/c1"
        environment = {
            **PYTHON.environment,
            **self.provider.environment,
            "CONTEXTSTORE_URL": f"http://127.0.0.1:{self._store_port}",
            "PORT": str(port),
        }
        command = [sys.executable, str(EXAMPLE)]
        app = stack.enter_context(running_process(command, ready=False, **environment))
        wait_until(lambda: app.said or app.process.poll() is not None, "the chat to start", 60.0)
        assert app.process.poll() is None, app.errors

    def start_store(self) -> RunningNode:
        options = ("--port", str(self._store_port), "--shards", "2")
        return self._stack.enter_context(running_node(self._folder, *options))

    def ask(self, question: dict[str, Any]) -> str:
        answer = httpx.post(f"{self.url}/messages", json=question, timeout=60.0)
        return answer.raise_for_status().text

    def page(self, **query: int) -> dict[str, Any]:
        page: dict[str, Any] = httpx.get(f"{self.url}/messages", params=query, timeout=60.0).json()
        return page

    def follow(self, count: int, seqs: list[int]) -> None:
        """Be an open tab, until `count` messages have come."""
        url = f"{self.url}/live?after_seq=0"
        with httpx.stream("GET", url, timeout=60.0) as events:
            for line in events.iter_lines():
                if line.startswith("data: "):
                    seqs.append(json.loads(line[6:])["seq"])
                    if len(seqs) == count:
                        return


@pytest.fixture
def chat(tmp_path: Path, installed_validators: None) -> Iterator[Chat]:
    with ExitStack() as stack:
        yield Chat(tmp_path, stack)


def test_every_tab_follows_and_a_repeated_question_is_answered_once(chat: Chat) -> None:
    tabs: list[list[int]] = [[], []]
    threads = [threading.Thread(target=chat.follow, args=(6, seqs)) for seqs in tabs]
    for thread in threads:
        thread.start()

    assert [chat.ask(QUESTION) for _ in range(2)] == [WORDS] * 2
    assert len(chat.provider.answered) == 2  # with the tool's result once more
    chat.provider.answer = tool_loop(0)
    assert chat.ask({**QUESTION, "id": "m-2"}) == WORDS

    for thread in threads:
        thread.join(60.0)
    assert tabs == [[1, 2, 3, 4, 5, 6]] * 2
    roles = [message["role"] for message in chat.page()["messages"]]
    assert roles == ["user", "assistant", "tool", "assistant", "user", "assistant"]
    assert [message["seq"] for message in chat.page(before_seq=3)["messages"]] == [1, 2]
    assert not chat.provider.refused


def test_an_answer_survives_the_death_of_the_store(chat: Chat) -> None:
    """The node dies while the model speaks."""

    def answer(request: Request) -> Answer:
        chat.store.stop(signal.SIGKILL)
        chat.store = chat.start_store()
        return Answer(text="It arrives tomorrow.")

    chat.provider.answer = answer
    assert [chat.ask(QUESTION) for _ in range(2)] == ["It arrives tomorrow."] * 2
    assert len(chat.provider.answered) == 1
    assert len(chat.page()["messages"]) == 2


def test_an_answer_is_finished_after_its_page_was_closed(chat: Chat) -> None:
    is_closed = threading.Event()

    def answer(request: Request) -> Answer:
        assert is_closed.wait(60.0)
        return Answer(text=WORDS)

    chat.provider.answer = answer
    with httpx.stream("POST", f"{chat.url}/messages", json=QUESTION, timeout=60.0):
        wait_until(lambda: chat.page()["messages"], "the question to be stored")
    is_closed.set()
    assert chat.ask(QUESTION) == WORDS
    assert len(chat.provider.answered) == 1
