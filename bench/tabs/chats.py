"""Stores the chats of `make bench NAME=tabs`, and runs the processes that hold their tabs."""

import asyncio
import base64
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import cycle, islice
from pathlib import Path
from random import Random
from typing import Any

import msgspec

from browsers import LAST_WORDS, USER, Counts, Order
from contextstore import AsyncStore
from processes import cpu_of_tree_s
from support.formats.datasets import SAMPLE, read_conversations
from support.media import b64, png

BROWSERS = Path(__file__).with_name("browsers.py")
PHOTOS, PHOTO_BYTES = 5, 2_000_000
WRITERS, BATCH = 8, 500
WAIT_S = 600

Message = dict[str, Any]


def dialogue(length: int) -> list[Message]:
    """Return questions and answers with the texts of the sample conversations."""
    texts = [
        message["content"]
        for conversation in read_conversations(SAMPLE)
        for message in conversation["messages"]
        if message["role"] in ("user", "assistant") and isinstance(message.get("content"), str)
    ]
    said = [*islice(cycle(texts), length - 1), LAST_WORDS.decode()]
    roles = cycle(("user", "assistant"))
    return [{"role": role, "content": text} for role, text in zip(roles, said, strict=False)]


def album() -> list[Message]:
    """Return a chat in which each question has a photo."""
    messages = dialogue(2 * PHOTOS)
    for number, question in enumerate(messages[::2]):
        data = b64(base64.b64decode(png(1500, 900)) + Random(number).randbytes(PHOTO_BYTES))
        photo = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{data}"}}
        question["content"] = [{"type": "text", "text": question["content"]}, photo]
    return messages


def store_chats(urls: list[str], chat_ids: list[str], messages: list[Message]) -> None:
    async def write(store: AsyncStore, waiting: Iterator[str]) -> None:
        for chat_id in waiting:
            chat = store.context(chat_id, model="gpt-5.2", metadata={"user": USER})
            for start in range(0, len(messages), BATCH):
                await chat.append(messages[start : start + BATCH])

    async def write_all() -> None:
        waiting = iter(chat_ids)
        async with AsyncStore(urls) as store:
            await asyncio.gather(*[write(store, waiting) for _ in range(WRITERS)])

    asyncio.run(write_all())


class Browsers:
    """A running browsers.py."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process

    def ask(self, line: bytes = b"") -> Any:
        assert self._process.stdin and self._process.stdout
        self._process.stdin.write(line + b"\n")
        self._process.stdin.flush()
        if not (response := self._process.stdout.readline()):
            raise SystemExit("FAILED: the process of the tabs has ended.")
        return msgspec.json.decode(response)

    def counts(self) -> Counts:
        return msgspec.convert(self.ask(), Counts)

    def wait(self, condition: Callable[[Counts], bool]) -> Counts:
        deadline = time.monotonic() + WAIT_S
        while not condition(counts := self.counts()):
            if time.monotonic() > deadline:
                raise SystemExit(f"FAILED: the tabs are still at {counts}.")
            time.sleep(0.25)
        return counts

    def cpu_s(self) -> float:
        return cpu_of_tree_s(self._process.pid)


@contextmanager
def browsers(command: Path, order: Order) -> Iterator[tuple[Browsers, Any]]:
    """Run tabs with the client of the build whose `contextstore` is `command`. Yields them with
    their first response."""
    line = [command.with_name("python"), BROWSERS]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            running = Browsers(process)
            yield running, running.ask(msgspec.json.encode(order))
        finally:
            process.kill()
