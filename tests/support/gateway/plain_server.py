"""A model's server that records any request, and whose responses a test sets by path."""

import json
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from support.gateway.model_server import Json


class Received(NamedTuple):
    target: str
    """The path with its query."""
    headers: Message
    body: bytes


class Response(NamedTuple):
    pieces: Sequence[bytes | threading.Event]
    """Bytes to send, or an event to wait for."""
    content_type: str = "application/json"
    status: int = 200
    is_complete: bool = True


def as_json(body: Json, status: int = 200) -> Response:
    return Response([json.dumps(body).encode()], status=status)


def as_events(*events: Json) -> Response:
    """A stream in the format of Anthropic's API."""
    texts = [f"event: {each['type']}\ndata: {json.dumps(each)}\n\n" for each in events]
    return Response([text.encode() for text in texts], "text/event-stream")


@dataclass
class PlainServer:
    url: str = ""
    """With `/v1`."""
    routes: dict[str, Response | Callable[[Json], Response]] = field(default_factory=dict)
    """A function gets the request's JSON. Other paths get a 404."""
    posts: list[Received] = field(default_factory=list)


@contextmanager
def running_plain_server() -> Iterator[PlainServer]:
    with ThreadingHTTPServer(("127.0.0.1", 0), lambda *call: _Handler(plain, *call)) as server:
        plain = PlainServer(f"http://127.0.0.1:{server.server_port}/v1")
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield plain
        finally:
            server.shutdown()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def __init__(self, plain: PlainServer, *call: Any) -> None:
        self.plain = plain
        super().__init__(*call)

    def do_GET(self) -> None:
        self._respond(b"{}")

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.plain.posts.append(Received(self.path, self.headers, body))
        self._respond(body)

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def _respond(self, body: bytes) -> None:
        found = self.plain.routes.get(self.path.partition("?")[0], as_json({"error": "No."}, 404))
        response = found if isinstance(found, Response) else found(json.loads(body))
        with suppress(ConnectionError):
            self.send_response(response.status)
            self.send_header("Content-Type", response.content_type)
            self.send_header("Access-Control-Allow-Origin", "*")  # As vLLM does.
            self.send_header("Transfer-Encoding", "chunked")
            self.send_header("Connection", "close")
            self.end_headers()
            for piece in response.pieces:
                if isinstance(piece, bytes):
                    self.wfile.write(b"%x\r\n%b\r\n" % (len(piece), piece))
                else:
                    piece.wait(60)
            self.wfile.write(b"0\r\n\r\n" if response.is_complete else b"")
