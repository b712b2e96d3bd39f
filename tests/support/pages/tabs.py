"""Stands for a browser: a tab that follows a chat, and the reader of an answer's chunks."""

import json
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from typing import Any

from contextstore import Context, NotFound
from contextstore.core.server_sent import Lines
from contextstore.core.ui_parts import UiParts
from support.machine.waiting import wait_until

Json = dict[str, Any]
URL = "/chat/live"


def read_page(chat: Context, query: str = "before=", **options: Any) -> Json:
    served = chat.serve(f"{URL}?{query}", {}, **options)
    assert served.status == 200
    return dict(json.loads(b"".join(served.body)))


def outline(message: Json) -> list[str]:
    """Return a UI message's parts in a few words each, without the marks between steps."""

    def words(part: Json) -> str:
        if "toolCallId" in part:
            return f"{part['type']} {part['state']}"
        return str(part["text"]) if part["type"] == "text" else str(part["type"])

    parts = [part for part in message["parts"] if part["type"] != "step-start"]
    return [words(part) for part in parts if part.get("text") != ""]


class Tab:
    """Does what docs/api/streams.md asks of a page, in a thread. `open_chat` is the app's check."""

    def __init__(self, open_chat: Callable[[], Context], duration_s: float = 0.5) -> None:
        self.messages: list[Json] = []
        self.turn: Json | None = None
        self.chat: Json = {}
        self.events: list[str] = []
        self.received_bytes = 0
        self.is_refused = False
        self._open_chat, self._duration_s = open_chat, duration_s
        self._is_closed, self._last_id = False, ""
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._follow, daemon=True)

    def __enter__(self) -> Tab:
        self._thread.start()
        self.wait(lambda: bool(self.events) or self.is_refused, "the first event")
        return self

    def __exit__(self, *_: object) -> None:
        self._is_closed = True
        if self._error is not None:
            raise self._error

    def wait(self, condition: Callable[[], object], what: str) -> None:
        wait_until(lambda: self._error or condition(), what, every_s=0.005)
        assert self._error is None, repr(self._error)

    def wait_for(self, *outlines: list[str]) -> None:
        try:
            self.wait(lambda: [*map(outline, self.messages)] == [*outlines], "the messages")
        except AssertionError:
            assert [*map(outline, self.messages)] == [*outlines]
            raise

    def wait_until_current(self) -> None:
        """Wait until the tab shows what a fresh one would."""
        try:
            self.wait(lambda: self.messages == read_page(self._open_chat())["messages"], "a match")
        except AssertionError:
            assert self.messages == read_page(self._open_chat())["messages"]
            raise

    def _follow(self) -> None:
        try:
            while not self._is_closed and "deleted" not in self.events:
                self._connect()
        except NotFound:
            self.is_refused = True
        except BaseException as error:
            self._error = None if self._is_closed else error

    def _connect(self) -> None:
        headers = {"Last-Event-ID": self._last_id}
        served, lines = self._open_chat().serve(URL, headers, duration_s=self._duration_s), Lines()
        with closing(served.body) as body:
            for piece in body:
                self.received_bytes += len(piece)
                for line in piece.split(b"\n"):
                    if line.startswith(b"id:"):
                        self._last_id = line[3:].strip().decode()
                for name, data in lines.events(piece):
                    self._apply(name, json.loads(data))
                    self.events.append(name)

    def _apply(self, name: str, data: Json) -> None:
        self.messages = after_event(self.messages, name, data)
        self.turn, self.chat = data.get("turn", self.turn), data.get("chat", self.chat)


def after_event(messages: list[Json], name: str, data: Json) -> list[Json]:
    """Return what a page shows after an event of its live route."""
    messages = [*messages]
    ids = [each["id"] for each in messages]
    if name == "page":
        messages = data["messages"]
    elif name == "message":
        new = data["message"]
        index = ids.index(new["id"]) if new["id"] in ids else len(ids)
        kept = messages[index]["parts"][: data["keep"]] if data["keep"] else []
        messages[index : index + 1] = [{**new, "parts": kept + new["parts"]}]
    elif name == "text":
        messages[ids.index(data["id"])]["parts"][data["part"]]["text"] += data["text"]
    elif name == "deleted":
        messages = []
    return messages


def chunks_in(body: Iterable[bytes]) -> Iterator[Json]:
    """Yield the chunks of a response to `useChat`, which must end properly."""
    lines = Lines()
    for piece in body:
        for _, data in lines.events(piece):
            if data == "[DONE]":
                return
            yield json.loads(data)
    raise AssertionError("The stream has no end.")


def rebuilt(chunks: Iterable[Json], message: Json | None = None) -> Json:
    """Return the message that `useChat` makes of these chunks, with the last one as `last`."""
    message = json.loads(json.dumps(message or {"role": "assistant", "parts": []}))
    parts = UiParts(message["parts"])
    for chunk in chunks:
        kind, message["last"] = chunk["type"], chunk
        if kind.startswith(("text-", "reasoning-")):
            parts.text_part(chunk)["text"] += chunk.get("delta", "")
        elif kind.startswith("tool-"):
            parts.add_tool_chunk(chunk)
        elif kind == "start":
            message["id"] = chunk["messageId"]
        elif kind == "message-metadata":
            message["metadata"] = message.get("metadata", {}) | chunk["messageMetadata"]
        elif kind == "start-step":
            parts.parts.append({"type": "step-start"})
        elif kind == "reset-step":
            parts.reset_step()
        elif kind.startswith(("data-", "source-", "file")) and not chunk.get("transient"):
            name = kind, chunk.get("id", object())
            same = [part for part in parts.parts if (part["type"], part.get("id")) == name]
            same[0].update(chunk) if same else parts.parts.append(chunk)
    return dict(message)
