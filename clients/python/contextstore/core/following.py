"""A live stream of messages over Server-Sent Events, without I/O."""

import json
import math
from collections.abc import Callable, Iterator
from copy import deepcopy
from typing import Any
from urllib.parse import quote

from contextstore.core.deltas import apply_changes
from contextstore.core.errors import Unavailable, parse_error
from contextstore.core.exchange import Exchange, Lost, Response, RetryBudget, Send
from contextstore.core.messages import with_bytes


class Follower:
    """The state of one stream, over any number of connections.

    while not follower.is_over:
        open `follower.request()`; give each chunk to `follower.messages`
        wait for `follower.pause_s`
    """

    def __init__(
        self,
        exchange: Exchange,
        path: str,
        after_seq: int,
        format: str,
        on_delta: Callable[[dict[str, Any]], object] | None = None,
        on_branch: Callable[[dict[str, Any]], object] | None = None,
        media: str = "inline",
        on_metadata: Callable[[dict[str, Any]], object] | None = None,
        on_erased: Callable[[int], object] | None = None,
    ) -> None:
        """Begins behind the message with this seq; -1 is the newest one."""
        self.is_over = False
        """Whether the context was purged."""
        self.is_behind = False
        """Whether the server has skipped messages. A new connection brings them."""
        self._exchange = exchange
        self._path = path
        self._node = 0
        self._retries = RetryBudget(exchange.nodes, exchange.retry_s)
        self._last: tuple[int, float] = (after_seq, 0)
        """The seq and the revision of the last message."""
        self._newest: dict[str, Any] = {}
        """The data of the last message, which the next delta changes."""
        self._on_delta = on_delta
        self._on_branch = on_branch
        self._on_metadata = on_metadata
        self._on_erased = on_erased
        self._is_formatted = format != "parts"
        self._format = format
        self._media = media
        self._lines = Lines()

    def request(self) -> Send:
        """The request of the next connection."""
        self.is_behind = False
        self._lines = Lines()
        self._node = self._exchange.nodes.current
        query = f"cursor={self._last[0]}&format={quote(self._format)}&media={quote(self._media)}"
        url = f"{self._exchange.nodes.urls[self._node]}{self._path}/stream?{query}"
        headers = {**self._exchange.headers, "Accept": "text/event-stream"}
        return Send("GET", url, headers, None)

    def messages(self, chunk: bytes) -> Iterator[dict[str, Any]]:
        """The new messages in these bytes."""
        self._retries.renew()
        for event, text in self._lines.events(chunk):
            if event in ("message", "delta"):
                data = json.loads(text)
                if event == "delta":
                    apply_changes(self._newest, deepcopy(data["changes"]))
                else:
                    self._newest = data
                position = (data["seq"], data.get("revision", 0))
                if position > self._last:
                    self._last = position
                    if event == "delta" and self._on_delta is not None:
                        self._on_delta(data)
                    message = with_bytes(deepcopy(self._newest), self._format)
                    yield from message["messages"] if self._is_formatted else [message]
            elif event == "branch":
                data = json.loads(text)
                self._last = (data["keep_seq"], math.inf)
                if self._on_branch is not None:
                    self._on_branch(data)
            elif event == "context" and self._last[0] < 0:
                state = json.loads(text)
                # A sealed message never grows again.
                revision = state.get("open_revision")
                self._last = (state["head_seq"], math.inf if revision is None else revision)
            elif event == "metadata" and self._on_metadata is not None:
                self._on_metadata(json.loads(text))
            elif event == "erased" and self._on_erased is not None:
                self._on_erased(json.loads(text)["seq"])
            elif event == "gap":
                self.is_behind = True
                return
            elif event == "purged":
                self.is_over = True

    def pause_s(self, outcome: Response | Lost) -> float:
        """The time until the next connection, after the end of one. Raises a `ContextStoreError` if
        a further one would not help."""
        if self.is_behind or self.is_over:
            return 0.0
        if isinstance(outcome, Response) and outcome.status != 200:
            request_id = outcome.headers.get("X-Request-Id", "")
            error = parse_error(outcome.status, outcome.body, request_id)
            if error.code in ("context_not_found", "cursor_ahead"):
                # The server waits for a new context. So this one was purged, and maybe another one
                # has its id.
                self.is_over = True
                return 0.0
            if not isinstance(error, Unavailable):
                raise error
        return self._retries.after(self._node, outcome)


class Lines:
    """Parses server-sent events (https://html.spec.whatwg.org/multipage/server-sent-events.html)."""

    def __init__(self) -> None:
        self._rest = bytearray()
        self._fields: dict[str, str] = {}

    def events(self, chunk: bytes) -> Iterator[tuple[str, str]]:
        """The name and data of each event that these bytes complete."""
        self._rest += chunk
        if b"\n" not in chunk:  # A line with a file has thousands of chunks.
            return
        *lines, self._rest = self._rest.split(b"\n")
        for line in lines:
            name, _, value = line.rstrip(b"\r").decode().partition(":")
            if name:
                self._fields[name] = value.removeprefix(" ")
            elif self._fields and not value:
                found, self._fields = self._fields, {}
                if "data" in found:
                    yield found.get("event", "message"), found["data"]
