"""A model and a tool that do nothing until a test tells them to.

    call = puppet.calls["chat-1", "model"].get()  # waits until an app asks the model
    assert call.window == ["user: Oslo?"]
    call.say("Cold")
    call.finish(".")

The model speaks OpenAI's Chat Completions, with and without `stream`. An app names its chat in the
header `X-Chat`, and posts a call's arguments to `/tool`. Without the header, the chat is "".
"""

import json
import select
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count
from queue import Empty, Queue
from typing import Any
from uuid import uuid4

Json = dict[str, Any]


@dataclass
class Call:
    """A request that an app has sent to the model or to the tool."""

    body: Json
    steps: Queue[tuple[str, Any]] = field(default_factory=Queue)
    cancelled: threading.Event = field(default_factory=threading.Event)
    """Set when the app closes the connection before the response has ended."""

    @property
    def window(self) -> list[str]:
        return lines_of(self.body["messages"])

    def say(self, text: str) -> None:
        self.steps.put(("say", text))

    def finish(self, text: str = "", reason: str = "stop") -> None:
        """End the model's answer with this text, or give the tool's result."""
        self.say(text)
        self.steps.put(("end", reason))

    def call_tool(
        self, name: str = "work", arguments: str = "{}", reason: str = "tool_calls"
    ) -> str:
        """End the model's response with one call, and return the call's id."""
        id = self.add_call(name, arguments)
        self.steps.put(("end", reason))
        return id

    def add_call(self, name: str = "work", arguments: str = "{}", id: str = "") -> str:
        """Add a call to the model's response, and return its id."""
        id = id or f"call_{uuid4().hex[:8]}"
        function = {"name": name, "arguments": arguments}
        self.steps.put(("call", {"id": id, "type": "function", "function": function}))
        return id

    def fail(self) -> None:
        self.steps.put(("fail", ""))


def lines_of(messages: list[Json]) -> list[str]:
    """Chat Completions messages as "ROLE: TEXT", and each call as "call"."""
    lines = []
    for message in messages:
        content = message.get("content") or ""
        if message["role"] == "tool" and str(content).startswith('{"error":'):
            content = json.loads(content)["error"]  # The AI SDK wraps a tool's error.
        texts = [content] if isinstance(content, str) else [each["text"] for each in content]
        lines += [f"{message['role']}: {text}" for text in texts if text]
        lines += ["call"] * len(message.get("tool_calls") or ())
    return lines


class Puppet:
    def __init__(self) -> None:
        self.url = ""
        self.calls: defaultdict[tuple[str, str], Queue[Call]] = defaultdict(Queue)
        self.is_closed = False

    def is_unasked(self, chat: str) -> bool:
        """Whether the test has taken every call for this chat."""
        return self.calls[chat, "model"].empty() and self.calls[chat, "tool"].empty()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    puppet: Puppet

    def do_POST(self) -> None:
        call = Call(json.loads(self.rfile.read(int(self.headers["Content-Length"])) or "{}"))
        kind = "tool" if self.path == "/tool" else "model"
        self.puppet.calls[self.headers.get("X-Chat", ""), kind].put(call)
        self.close_connection = True
        with suppress(ConnectionError):
            return self._stream(call) if call.body.get("stream") else self._whole(call)
        call.cancelled.set()

    def _steps(self, call: Call) -> Iterator[tuple[str, Any]]:
        while not self.puppet.is_closed:
            if select.select([self.connection], [], [], 0)[0]:
                raise ConnectionResetError
            with suppress(Empty):
                yield (step := call.steps.get(timeout=0.02))
                if step[0] in ("end", "fail"):
                    return

    def _whole(self, call: Call) -> None:
        steps = [*self._steps(call)]
        message: Json = {"role": "assistant", "content": "".join(b for a, b in steps if a == "say")}
        if calls := [each for kind, each in steps if kind == "call"]:
            message["tool_calls"] = calls
        kind, reason = steps[-1] if steps else ("fail", "")
        choice = {"index": 0, "message": message, "finish_reason": reason}
        data = json.dumps(_envelope("chat.completion", choice)).encode()
        self.send_response(400 if kind == "fail" else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(data)

    def _stream(self, call: Call) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Transfer-Encoding", "chunked")
        self.send_header("Connection", "close")
        self.end_headers()
        indexes = count()
        for kind, value in self._steps(call):
            if kind == "fail":
                # Node.js would take a body that only breaks off for complete.
                self.wfile.write(b"no chunk\r\n")
                return
            delta: Json = {}
            if kind == "say":
                delta = {"role": "assistant", "content": value}
            elif kind == "call":
                delta = {"role": "assistant", "tool_calls": [{"index": next(indexes), **value}]}
            reason = value if kind == "end" else None
            choice = {"index": 0, "delta": delta, "finish_reason": reason}
            self._event(json.dumps(_envelope("chat.completion.chunk", choice)))
        self._event("[DONE]")
        self.wfile.write(b"0\r\n\r\n")

    def _event(self, data: str) -> None:
        event = f"data: {data}\n\n".encode()
        self.wfile.write(b"%x\r\n%b\r\n" % (len(event), event))

    def log_message(self, format: str, *arguments: Any) -> None:
        pass


def _envelope(kind: str, choice: Json) -> Json:
    return {"id": "c-1", "object": kind, "created": 1, "model": "gpt-5.2", "choices": [choice]}


@contextmanager
def running_puppet() -> Iterator[Puppet]:
    puppet = Puppet()
    server = ThreadingHTTPServer(("127.0.0.1", 0), type("Handler", (_Handler,), {"puppet": puppet}))
    puppet.url = f"http://127.0.0.1:{server.server_port}"
    thread = threading.Thread(target=server.serve_forever, args=(0.02,))
    thread.start()
    try:
        yield puppet
    finally:
        puppet.is_closed = True
        server.shutdown()
        server.server_close()
        thread.join()
