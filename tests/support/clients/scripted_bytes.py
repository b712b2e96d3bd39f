"""The events of providers' streams, and a server that sends them as a test has scripted."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Literal, NamedTuple

from formats.validators.processes import Command
from support.machine.environments import PYTHON_SDKS, ROOT

Json = dict[str, Any]
MODEL = "claude-opus-5-5"


class Body(NamedTuple):
    text: str
    end: Literal["whole", "cut", "open"] = "whole"
    """What becomes of the connection after the text."""


class Script:
    def __init__(self) -> None:
        self.url = ""
        self.bodies: list[Body] = []
        self.requests: list[Json] = []


@contextmanager
def serving() -> Iterator[Script]:
    script = Script()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            script.requests.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            text, end = script.bodies.pop(0)
            self.send_response(200)
            self.send_header("Content-Type", "text/event-stream")
            self.send_header("Transfer-Encoding", "chunked")
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(b"%x\r\n%s\r\n" % (len(text.encode()), text.encode()))
            if end == "whole":
                self.wfile.write(b"0\r\n\r\n")
            elif end == "open":
                self.rfile.read(1)  # It returns when the client hangs up.

        def log_message(self, format: str, *arguments: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        script.url = f"http://127.0.0.1:{server.server_port}"
        (thread := threading.Thread(target=server.serve_forever, args=(0.05,))).start()
        try:
            yield script
        finally:
            server.shutdown()
            thread.join()


def python_worker(node_url: str = "") -> Command:
    """Return the command of sdk_worker.py."""
    arguments = PYTHON_SDKS.folder / "bin/python", ROOT / "tests/support/clients/sdk_worker.py"
    path = ":".join(str(ROOT / folder) for folder in PYTHON_SDKS.sources)
    return Command([*map(str, arguments)], {"PYTHONPATH": path, "CONTEXTSTORE_URL": node_url})


def unnamed(*events: Json) -> str:
    return "".join(f"data: {json.dumps(event)}\n\n" for event in events)


def named(*events: Json) -> str:
    return "".join(f"event: {event['type']}\n{unnamed(event)}" for event in events)


def chunk(finish_reason: str | None = None, **delta: Any) -> Json:
    choice = {"index": 0, "delta": delta, "finish_reason": finish_reason}
    return {"id": "c", "object": "chat.completion.chunk", "model": "any", "choices": [choice]}


def claude_events(stop_reason: str, *blocks: Json) -> list[Json]:
    """A block with `incomplete` is closed as such, and the next one has its index."""
    usage = {"input_tokens": 9, "output_tokens": 9}
    message = {"id": "m", "type": "message", "role": "assistant", "model": MODEL, "usage": usage}
    events: list[Json] = [{"type": "message_start", "message": {**message, "content": []}}]
    index = 0
    for given in blocks:
        block = {name: value for name, value in given.items() if name != "incomplete"}
        start, deltas = _streamed(block)
        events.append({"type": "content_block_start", "index": index, "content_block": start})
        events += [{"type": "content_block_delta", "index": index, "delta": it} for it in deltas]
        mark = {"incomplete": True} if "incomplete" in given else {}
        events.append({"type": "content_block_stop", "index": index, **mark})
        index += not mark
    end = {"type": "message_delta", "delta": {"stop_reason": stop_reason}, "usage": usage}
    return [*events, end, {"type": "message_stop"}]


def _streamed(block: Json) -> tuple[Json, list[Json]]:
    match block:
        case {"type": "text", "text": text}:
            pieces = filter(None, (text[:2], text[2:4], text[4:]))
            return {**block, "text": ""}, [{"type": "text_delta", "text": it} for it in pieces]
        case {"type": "thinking", "thinking": thought, "signature": signature}:
            return {"type": "thinking", "thinking": "", "signature": ""}, [
                {"type": "thinking_delta", "thinking": thought},
                {"type": "signature_delta", "signature": signature},
            ]
        case {"type": "tool_use", "input": arguments} if arguments:
            delta = {"type": "input_json_delta", "partial_json": json.dumps(arguments)}
            return {**block, "input": {}}, [delta]
    return block, []
