"""Passes a node's responses for web pages on to a browser. This module does no I/O.

The node has the whole protocol (docs/api/streams.md). An app's server only checks who may read.
"""

import json
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Protocol
from urllib.parse import parse_qsl, quote, urlencode, urlsplit

from contextstore.core.contexts import ContextCalls
from contextstore.core.errors import ContextStoreError, InvalidRequest, NotFound, ServerError
from contextstore.core.exchange import Exchange, Lost, Request, Response, RetryBudget, Send, Steps
from contextstore.core.messages import JsonObject, encode

UNBUFFERED_HEADERS = {"Cache-Control": "no-store, no-transform", "X-Accel-Buffering": "no"}
"""Without these, a proxy would hold bytes back to compress them, and nginx to fill its buffer."""

SSE_HEADERS = {
    "Content-Type": "text/event-stream",
    **UNBUFFERED_HEADERS,
    "X-Vercel-AI-UI-Message-Stream": "v1",
}
"""The headers for a response whose body is `reply.sse()`."""

BROWSER_JS = Path(__file__).parents[1] / "browser.js"
"""The client for pages, as one ES module. Serve this file to your page."""

_FILE_HEADERS = (
    *("Content-Type", "Content-Disposition", "Content-Security-Policy", "Content-Range"),
    *("Accept-Ranges", "ETag", "Cache-Control"),
)
PIECE_BYTES = 1 << 20
"""How much of a file is read from the node at once."""

JSON_HEADERS = {"Content-Type": "application/json", "Cache-Control": "no-store"}


class Served(NamedTuple):
    """An HTTP response, in the order in which Starlette's and Flask's responses take it."""

    body: Any
    """An iterator of bytes. That of `AsyncStore` is asynchronous."""
    status: int
    headers: dict[str, str]


NO_CHUNKS = b"data: [DONE]\n\n"
"""The stream of a greeting that has come too late."""

_ID_CHARS_MAX = 256
"""No node takes a longer id."""

ASKING_AGAIN = "regenerate-message", "retry-message"
"""The triggers with which a page posts the message before an answer, if there is one."""


@dataclass(frozen=True)
class ChatRequest:
    """What the AI SDK's `useChat` or assistant-ui has posted. Pass it to `respond` as the question.

    It may be a question, an edit, a retry, a regeneration, an approval, or the result of a tool of
    the page. Only what a page may say is stored, so the body needs no checks of your own.
    """

    body: Mapping[str, Any]
    """The request's JSON, with `messages`, or only the last one as `message`."""
    branches: bool = False
    """Whether a question follows the page's messages and not the stored ones, as assistant-ui needs
    for its edits. A tab that lacks the newest messages then starts a new branch."""
    server_tools: Collection[str] = ()
    """With UI chunks, a page may give the result of any call that has none when they end. Name the
    tools here for which it must not."""
    metadata: Mapping[str, Any] | None = None
    """The metadata to store with a question. What the page has posted as metadata is dropped."""

    @property
    def chat_id(self) -> str:
        """The `id` that `useChat` has posted. Raises `InvalidRequest` if there is none."""
        id = self._object.get("id")
        # The node checks the characters, if the id fits into a URL.
        if not (isinstance(id, str) and id.isascii() and 0 < len(id) <= _ID_CHARS_MAX):
            raise _refusal("The request has no id of a chat.")
        return id

    @property
    def _object(self) -> Mapping[str, Any]:
        """A page may post any JSON."""
        posted: object = self.body
        return posted if isinstance(posted, Mapping) else {}

    def fields(self) -> JsonObject:
        """Return what the node needs of it. Raises `InvalidRequest`."""
        body = self._object
        messages = body.get("messages") if isinstance(body.get("messages"), list) else []
        message = body.get("message") or (messages[-1] if messages else None)
        if message is None and body.get("trigger") not in ASKING_AGAIN:
            raise _refusal("The request has no message.")
        fields = {"trigger": body.get("trigger"), "message_id": body.get("messageId")}
        if self.branches and messages:
            fields["path"] = [
                str(each.get("id")) for each in messages[:-1] if isinstance(each, dict)
            ]
        if self.metadata:
            fields["metadata"] = self.metadata
        return {**fields, "message": message, "server_tools": list(self.server_tools)}


def _refusal(text: str) -> InvalidRequest:
    return InvalidRequest(text, code="invalid_request", status=400)


class Relay(Protocol):
    """Passes on one of a node's streams. Until `is_over`, the caller sends `request()`, gives each
    piece of the body to `pass_on`, and sleeps for `pause_s` when the connection ends."""

    is_over: bool
    keep_alive: bytes
    """What the browser gets before each such pause."""

    def request(self) -> Send: ...
    def pass_on(self, piece: bytes) -> bytes: ...
    def pause_s(self, outcome: Response | Lost) -> float: ...


class _Stream:
    """Finds a node that serves a stream."""

    def __init__(self, context: ContextCalls, path: str, query: JsonObject) -> None:
        self.is_over = False
        self._exchange = exchange = context.exchange
        self._path = f"{context.path}/ui/{path}?{urlencode(query | context.view)}"
        self._retries = RetryBudget(exchange.nodes, exchange.retry_s)
        # The leader has live text first. If that connection fails, any node will do.
        self._leader = exchange.leader_url(context.path)
        self._node: int | None = None

    def _send(self, method: str, headers: Mapping[str, str], body: bytes | None) -> Send:
        leader, self._leader, nodes = self._leader, None, self._exchange.nodes
        self._node = None if leader else nodes.current
        url = (leader or nodes.urls[nodes.current]) + self._path
        return Send(method, url, {**self._exchange.headers, **headers}, body)

    def pause_s(self, outcome: Response | Lost) -> float:
        """Raises a `ContextStoreError` if another attempt would not help."""
        if self.is_over or self._node is None:
            return 0.0
        return self._retries.after_stream(self._node, outcome)


class EventRelay(_Stream):
    """Passes on a chat's events. Once they have begun, the browser itself connects again."""

    keep_alive = b""
    """A page takes the first byte as the end of an outage."""

    def __init__(self, context: ContextCalls, query: JsonObject, last_event_id: str) -> None:
        super().__init__(context, "events", query)
        self._last_event_id = last_event_id if re.fullmatch(r"[\d-]{1,60}", last_event_id) else ""

    def request(self) -> Send:
        return self._send("GET", {"Last-Event-ID": self._last_event_id}, None)

    def pass_on(self, piece: bytes) -> bytes:
        self.is_over = True
        return piece


class ChunkRelay(_Stream):
    """Passes on the chunks of one answer. If their node fails, another goes on where it was."""

    keep_alive = b":\n\n"

    def __init__(self, context: ContextCalls, position: JsonObject) -> None:
        super().__init__(context, "chunks", {})
        self._position = dict(position)
        self._unsent = bytearray()
        """The beginning of a batch. Only its `id`, which comes last, tells the new position."""

    def request(self) -> Send:
        self._unsent.clear()
        body = encode({"position": self._position})
        return self._send("POST", {"Content-Type": "application/json"}, body)

    def pass_on(self, piece: bytes) -> bytes:
        self._unsent += piece
        if b"\n" not in piece:  # A line with a file has thousands of pieces.
            return b""
        *batches, rest = re.split(rb"\nid: (.*)\n\n", self._unsent)
        for news in batches[1::2]:
            self._position |= json.loads(news)
        whole = b"".join([batch + b"\n\n" for batch in batches[::2]])
        if heartbeats := re.match(rb"(:.*\n\n)+", rest):
            whole, rest = whole + self.keep_alive, rest[heartbeats.end() :]
        self._unsent = bytearray(rest)
        self.is_over |= b"data: [DONE]\n\n" in whole
        if batches:
            self._retries.renew()
        return whole

    def pause_s(self, outcome: Response | Lost) -> float:
        self.is_over |= isinstance(outcome, Response) and outcome.status in (204, 404)  # Deleted.
        return super().pause_s(outcome)


class Download:
    """Reads the bytes [start, stop) of a file in pieces, each when the browser is ready for it.

    A piece is a request of its own, so a slow browser holds nothing on the node, and another node
    goes on after a failure. A file never changes, because its path has its hash.
    """

    def __init__(self, exchange: Exchange, path: str, start: int, stop: int, first: bytes) -> None:
        """`first` is a piece from `start` on that has been read already, or is empty."""
        self._exchange, self._path = exchange, path
        self._start, self._stop, self._first = start, stop, first

    def read(self) -> Steps[bytes]:
        """Return the next piece, which is empty at the end. Raises a `ContextStoreError`."""
        piece, self._first = self._first, b""
        if not piece and self._start < self._stop:
            wanted = _range(self._start, min(self._stop, self._start + PIECE_BYTES))
            response = yield from self._exchange.send(Request("GET", self._path, headers=wanted))
            if response.status != 206:
                raise ServerError("A proxy before the node ignores the header Range.")
            piece = response.body
        self._start += len(piece)
        return piece


def serve(
    context: ContextCalls, url: str, headers: Mapping[str, str], limit: int, duration_s: float
) -> Steps[Served]:
    """See `Context.serve`. The body is still bytes, a `Download` or a `Relay`."""
    address = urlsplit(url)
    asked = dict(parse_qsl(address.query, keep_blank_values=True))
    given = {name.lower(): value for name, value in headers.items()}
    files = asked.get("files", f"{address.path}?file=")[:2048]
    query: JsonObject = {"files": files} if files else {}
    if "check" in asked:
        return Served(b"{}", 200, JSON_HEADERS | _reader_headers(context))
    try:
        if "file" in asked:
            return (yield from _file(context, asked["file"], given))
        if "tree" in asked:
            return (yield from _json(context, "tree", query))
        if "before" in asked:
            before = {"before": asked["before"]} if asked["before"] else {}
            return (yield from _json(context, "messages", {**query, **before, "limit": limit}))
    except (InvalidRequest, NotFound) as error:
        return Served(encode({"error": error.code}), error.status, dict(JSON_HEADERS))
    query |= {"limit": limit, "duration_s": duration_s}
    events = EventRelay(context, query, given.get("last-event-id", ""))
    return Served(events, 200, SSE_HEADERS | _reader_headers(context))


def _reader_headers(context: ContextCalls) -> dict[str, str]:
    """Tell a page what `open_chat` has found: whom the app serves, and whether the chat exists."""
    if "user" not in (view := context.view):
        return {}
    exists = view.get("incarnation") != "none"
    return {"Chat-User": quote(view["user"], safe=""), "Chat-Exists": json.dumps(exists)}


def _json(context: ContextCalls, path: str, query: JsonObject) -> Steps[Served]:
    response = yield from context.send("GET", f"/ui/{path}", query=query | context.view)
    return Served(response.body, 200, dict(JSON_HEADERS))


def _file(context: ContextCalls, sha256: str, given: Mapping[str, str]) -> Steps[Served]:
    """The node's headers keep a browser from running the file as a page of the app."""
    if not re.fullmatch("[0-9a-f]{64}", sha256):
        raise NotFound("There is no such file.", code="file_not_found", status=404)
    names = "if-none-match", "range", "if-range"
    conditions = {name: given[name] for name in names if name in given and given[name].isascii()}
    path = f"{context.path}/files/{sha256}?{urlencode(context.view)}"
    # The node says which bytes the browser's range means. Otherwise the first piece comes at once.
    has_range = "range" in conditions
    request = Request("HEAD", path, headers=conditions)
    if not has_range:
        conditions.pop("if-range", None)
        request = Request("GET", path, headers=conditions | _range(0, PIECE_BYTES))
    try:
        response = yield from context.exchange.send(request)
    except ContextStoreError as error:
        if has_range and error.status == 404:  # The response to HEAD has no code.
            raise NotFound("There is no such file.", code="file_not_found", status=404) from None
        if error.status != 416:
            raise
        return Served(b"", error.status, {})
    kept = {name: response.headers[name] for name in _FILE_HEADERS if name in response.headers}
    kept["X-Content-Type-Options"] = "nosniff"
    if response.status == 304:
        return Served(b"", 304, kept)
    status, (start, stop, size) = response.status, _span(response)
    if not has_range:
        status, stop = 200, size
        kept.pop("Content-Range", None)
    kept["Content-Length"] = str(stop - start)  # A browser then notices a download that breaks off.
    return Served(Download(context.exchange, path, start, stop, response.body), status, kept)


def _range(start: int, stop: int) -> dict[str, str]:
    return {"range": f"bytes={start}-{stop - 1}"}


def _span(response: Response) -> tuple[int, int, int]:
    """Return which bytes [start, stop) of a file a response is about, and the file's size."""
    if response.status != 206:
        size = len(response.body) or int(response.headers["Content-Length"])
        return 0, size, size
    first, last, size = map(int, re.findall("[0-9]+", response.headers["Content-Range"]))
    return first, last + 1, size
