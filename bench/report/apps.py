"""The apps of `make bench NAME=step`. In a step, an app appends a message and gets the window as
objects of its language. It holds each window until it has the next one."""

import asyncio
import contextlib
import json
import subprocess
import time
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import asyncpg  # type: ignore[import-untyped]

import contextstore
from context_windows.tokens.tokenizers import encoding
from dialogue import Message
from postgres_table import APPEND, SCHEMA, WINDOW
from processes import threads_cpu_s
from support.clients.typescript_client import CLIENT, build_client

TIMEOUT_S = 120.0
NEWER = "SELECT seq, message, tokens FROM messages WHERE chat_id = $1 AND seq > $2 ORDER BY seq"

Step = tuple[str, Message]
"""A chat, and the message that it gets."""


class App(Protocol):
    def play(self, steps: Sequence[Step], format: str) -> int:
        """Take the steps. Returns the number of messages in all their windows."""

    def last_window(self) -> list[Any]:
        """The messages that the last step has returned."""

    def cpu_s(self) -> float:
        """CPU time of the app's process."""


class _PythonApp:
    """An app that runs in the benchmark's process."""

    _window: list[Any]

    def last_window(self) -> list[Any]:
        return self._window

    def cpu_s(self) -> float:
        return time.process_time()


class WithStore(_PythonApp):
    def __init__(self, store: contextstore.Store) -> None:
        self._store = store

    def play(self, steps: Sequence[Step], format: str) -> int:
        messages = 0
        for chat, message in steps:
            self._window = self._store.context(chat).step(format, message).messages
            messages += len(self._window)
        return messages


class _AsyncApp(_PythonApp):
    def __init__(self, runner: asyncio.Runner) -> None:
        self._runner = runner

    def play(self, steps: Sequence[Step], format: str) -> int:
        async def play() -> int:
            messages = 0
            for chat, message in steps:
                self._window = await self._step(chat, message, format)
                messages += len(self._window)
            return messages

        return self._runner.run(play())

    async def _step(self, chat: str, message: Message, format: str) -> list[Any]:
        raise NotImplementedError


class WithAsyncStore(_AsyncApp):
    def __init__(self, runner: asyncio.Runner, store: contextstore.AsyncStore) -> None:
        super().__init__(runner)
        self._store = store

    async def _step(self, chat: str, message: Message, format: str) -> list[Any]:
        return (await self._store.context(chat).step(format, message)).messages


class WithTable(_AsyncApp):
    """Inserts a row with its token count, and queries the newest rows that fit the budget."""

    def __init__(self, runner: asyncio.Runner, connection: asyncpg.Connection, budget: int) -> None:
        super().__init__(runner)
        self._connection = connection
        self._budget = budget
        self._tokenizer = encoding("o200k_base")

    def append(self, chat: str, messages: list[Message]) -> None:
        self._runner.run(self._append(chat, messages))

    def read(self, chat: str) -> list[Any]:
        return self._runner.run(self._read(chat))

    async def _step(self, chat: str, message: Message, format: str) -> list[Any]:
        await self._append(chat, [message])
        return await self._read(chat)

    async def _append(self, chat: str, messages: list[Message]) -> None:
        texts = [json.dumps(message, separators=(",", ":")) for message in messages]
        tokens = [len(self._tokenizer.encode_ordinary(text)) for text in texts]
        await self._connection.fetchval(APPEND, chat, texts, tokens)

    async def _read(self, chat: str) -> list[Any]:
        rows = await self._connection.fetch(WINDOW, chat, self._budget)
        return [json.loads(row[0]) for row in reversed(rows)]


@dataclass(slots=True)
class _KeptRows:
    messages: deque[Message] = field(default_factory=deque)
    tokens: deque[int] = field(default_factory=deque)
    total_tokens: int = 0
    last_seq: int = 0


class WithKeptRows(WithTable):
    """Keeps the rows of each window, and queries only newer ones. Its windows share their messages,
    so nothing may change them."""

    def __init__(self, runner: asyncio.Runner, connection: asyncpg.Connection, budget: int) -> None:
        super().__init__(runner, connection, budget)
        self._kept: defaultdict[str, _KeptRows] = defaultdict(_KeptRows)

    async def _step(self, chat: str, message: Message, format: str) -> list[Any]:
        await self._append(chat, [message])
        kept = self._kept[chat]
        for seq, text, tokens in await self._connection.fetch(NEWER, chat, kept.last_seq):
            kept.last_seq = seq
            kept.messages.append(json.loads(text))
            kept.tokens.append(tokens)
            kept.total_tokens += tokens
        while kept.total_tokens > self._budget:
            kept.messages.popleft()
            kept.total_tokens -= kept.tokens.popleft()
        return list(kept.messages)


class WithTypeScript:
    """Calls `app.mjs`, which runs in Node.js."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def play(self, steps: Sequence[Step], format: str) -> int:
        return int(self._call({"steps": steps, "format": format}))

    def last_window(self) -> list[Any]:
        return list(self._call({}))

    def cpu_s(self) -> float:
        return threads_cpu_s(self._process.pid)

    def _call(self, request: object) -> Any:
        assert self._process.stdin and self._process.stdout
        print(json.dumps(request), file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())


@contextlib.contextmanager
def with_store(url: str, **options: Any) -> Iterator[App]:
    with contextstore.Store(url, timeout_s=TIMEOUT_S, **options) as store:
        yield WithStore(store)


@contextlib.contextmanager
def with_async_store(url: str) -> Iterator[App]:
    store = contextstore.AsyncStore(url, timeout_s=TIMEOUT_S)
    with asyncio.Runner() as runner:
        yield WithAsyncStore(runner, store)
        runner.run(store.close())


@contextlib.contextmanager
def with_typescript(url: str) -> Iterator[App]:
    """Raises `SystemExit` if the client cannot be built."""
    if missing := build_client():
        raise SystemExit(missing)
    app, client = Path(__file__).with_name("app.mjs"), CLIENT / "dist/esm/index.js"
    command = ["node", str(app), client.as_uri(), url]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as node:
        yield WithTypeScript(node)


@contextlib.contextmanager
def with_table(dsn: str, budget: int, *, keeps_rows: bool) -> Iterator[WithTable]:
    with asyncio.Runner() as runner:
        connection = runner.run(asyncpg.connect(dsn))
        runner.run(connection.execute(SCHEMA))
        yield (WithKeptRows if keeps_rows else WithTable)(runner, connection, budget)
        runner.run(connection.close())
