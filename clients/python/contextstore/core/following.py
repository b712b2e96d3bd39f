"""Parses a chat's live stream of server-sent events, and tracks where to resume after a reconnect.
The caller does the I/O."""

import json
from collections.abc import Iterable, Iterator, Mapping
from copy import deepcopy
from typing import Any, NamedTuple
from urllib.parse import urlencode

from contextstore.core.errors import Unavailable, parse_error
from contextstore.core.exchange import Exchange, Lost, Response, RetryBudget, Send
from contextstore.core.messages import JsonObject
from contextstore.core.server_sent import Lines

REVISIONS_MAX = 256
"""How many streaming answers the client keeps track of, in order to ignore updates that it receives
twice. Must be at least 100, because a node may resend that many answers."""


class Frame(NamedTuple):
    """An event of a node's stream, as docs/api/streams.md lists them."""

    name: str
    data: Any


class Follower:
    """Tracks the position in a context's live stream across reconnects, so that no message is lost
    or repeated.

    The caller does the I/O. Until `is_over`, it sends `request()`, passes each received chunk to
    `messages`, and sleeps for `pause_s` when the connection ends.
    """

    def __init__(
        self,
        exchange: Exchange,
        path: str,
        after_seq: int,
        format: str,
        media: str,
        view: Mapping[str, str],
    ) -> None:
        self.is_over = False
        """Whether the stream has ended for good, because its context was permanently deleted."""
        self.is_behind = False
        """Whether the server has skipped messages because this client read too slowly. The client
        must then reconnect to get them."""
        self._exchange = exchange
        self._path = path
        self._node = 0
        self._is_first, self._is_direct = True, False
        self._retries = RetryBudget(exchange.nodes, exchange.retry_s)
        self.cursor = after_seq
        """The highest seq delivered to the app. After a reconnect, the stream resumes from
        there."""
        self._revisions: dict[int, int] = {}
        """The latest revision number delivered to the app for each streamed answer, by seq. An
        answer gets a new revision each time it is saved, so this lets the client drop
        duplicates."""
        self._sealed_seq = 0
        """The chat's last seq when the app subscribed. Finished messages up to this seq are not
        delivered. It is 0 if the app asked for earlier messages too."""
        self._newest: dict[str, Any] = {}
        """The last message received on the stream. While a message grows, the server may send only
        its changes, which are applied to this copy."""
        self._format = format
        self._media = media
        self._view = dict(view)
        """Gains the `incarnation` that was followed. After its purge, another may take its id."""
        self._lines = Lines()

    def request(self) -> Send:
        """Build the HTTP request that opens a context's stream of server-sent events, or resumes it
        after a disconnect."""
        self.is_behind = False
        self._lines = Lines()
        self._node = self._exchange.nodes.current
        options = {"cursor": self.cursor, "format": self._format, "media": self._media}
        # The leader has live text first. If that connection fails, any node will do.
        leader = self._exchange.leader_url(self._path) if self._is_first else None
        self._is_first, self._is_direct = False, leader is not None
        node = leader or self._exchange.nodes.urls[self._node]
        url = f"{node}{self._path}/stream?{urlencode(options | self._view)}"
        headers = {**self._exchange.headers, "Accept": "text/event-stream"}
        return Send("GET", url, headers, None)

    def frames(self, chunk: bytes) -> Iterator[Frame]:
        """Yield the events in a piece of the stream, without those that a reconnection repeats.

        A `delta` comes with the whole message that it gives. Later deltas change that object, so
        give the app a copy. A piece without events is a heartbeat.
        """
        self._retries.renew()
        if chunk.startswith(b":"):
            yield Frame("heartbeat", None)
        for event, text in self._lines.events(chunk):
            data = json.loads(text)
            if event in ("message", "delta"):
                if event == "delta":
                    _apply_changes(self._newest, data["changes"])
                else:
                    self._newest = data
                # Live text is not saved yet, so it comes without a new revision.
                is_live = "live" in self._newest and data.get("changes") != []
                if self._advance(data["seq"], data.get("revision", 0)) or is_live:
                    yield Frame(event, self._newest)
                continue
            if event == "gap":
                self.is_behind = True
                return
            if event == "branch":
                self.cursor = data["keep_seq"]
                self._sealed_seq = min(self._sealed_seq, self.cursor)
            elif event in ("context", "compaction"):
                self._note_state(data)
            self.is_over |= event == "purged"
            yield Frame(event, data)

    def _advance(self, seq: int, revision: int) -> bool:
        """Record that a message has arrived on the stream, and return False if it is a duplicate.
        `revision` tells apart the successive saves of an answer that is still growing."""
        known = self._revisions.get(seq, revision if seq <= self._sealed_seq else 0)
        if seq <= self.cursor and revision <= known:
            return False
        self.cursor = max(self.cursor, seq)
        if revision:
            self._revisions[seq] = revision
            if len(self._revisions) > REVISIONS_MAX:
                del self._revisions[next(iter(self._revisions))]
        return True

    def _note_state(self, state: dict[str, Any]) -> None:
        if "incarnation" in state:
            self._view.setdefault("incarnation", state["incarnation"])
        # Replace -1 by a real seq, so that a reconnection skips no messages.
        if self.cursor < 0:
            self.cursor = self._sealed_seq = head = state["head_seq"]
            for seq in state["open_seqs"]:
                self._revisions[seq] = state["open_revision"] if seq == head else 0

    def pause_s(self, outcome: Response | Lost) -> float:
        """Return the seconds to wait before reconnecting. Raises a `ContextStoreError` if
        reconnecting would not help."""
        if self.is_behind or self.is_over or self._is_direct:
            return 0.0
        if isinstance(outcome, Response) and outcome.status != 200:
            request_id = outcome.headers.get("X-Request-Id", "")
            error = parse_error(outcome.status, outcome.body, request_id)
            if error.code in ("context_not_found", "cursor_ahead"):
                # The server waits for a context that is yet to be created. So these errors mean
                # that the context was purged, and its id may have been reused.
                self.is_over = True
                return 0.0
            if not isinstance(error, Unavailable):
                raise error
        return self._retries.after(self._node, outcome)


def _apply_changes(data: JsonObject, changes: Iterable[JsonObject]) -> None:
    """Apply the changes from a stream's `delta` event to the message `data`, in place. Each change
    appends text or sets a value at a JSON path."""
    for change in changes:
        *path, name = change["path"]
        holder = data
        for step in path:
            holder = holder[step]
        is_text = "text" in change
        holder[name] = holder[name] + change["text"] if is_text else deepcopy(change["value"])
