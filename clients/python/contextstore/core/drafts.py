"""Saves an answer in the background, about every two seconds, while the model streams it.

If someone is watching the answer, say in a second tab, new text is also relayed through the node
between saves.
"""

import threading
from collections.abc import Callable, Mapping
from typing import Any

from contextstore.core.contexts import ContextCalls, new_key
from contextstore.core.endings import ENDING, Ending
from contextstore.core.errors import Conflict, ContextStoreError, Stopped, Unavailable
from contextstore.core.exchange import Lost, Pause, Signal, Spawn, Steps, Upload, Wait, logger
from contextstore.core.leases import RETRY_S, Lease
from contextstore.core.messages import encode
from contextstore.core.responses import Window

SAVE_INTERVAL_S = 2.0
SAVED_CHARS_PER_S = 20_000
"""Limits how often a long answer is saved while it streams, because each save resends the whole
text. At this rate, an answer of 100,000 characters is saved every five seconds."""
PIECE_INTERVAL_S = 0.08
PIECE_CHARS_MAX = 8192
UPLOAD_IDLE_S = 5.0
"""The idle timeout of the request that streams a model's answer to the node. If the model pauses
for this long, the request is closed, and later text opens a new one."""


class Draft:
    """An answer that the model is still streaming. The text so far is saved periodically, always to
    the same message."""

    def __init__(
        self,
        context: ContextCalls,
        lease: Lease,
        metadata: Mapping[str, Any],
        new_signal: Callable[[], Signal],
    ) -> None:
        self.id = f"answer-{new_key()}"
        self.text = ""
        self.window: Window | None = None
        """The window that was sent to the model to produce this answer."""
        self.ending: Ending | None = None
        """How the streamed answer ended, such as `stopped` or `abandoned`. None while it can still
        grow."""
        self._context, self._lease, self._metadata = context, lease, metadata
        self._clock = context.exchange.nodes.clock
        self.seq = 0
        """The seq of the message in which this unfinished answer is saved, or 0 before the first
        save."""
        self._saved_chars = self._shown_chars = 0
        self._save_at = self._show_at = 0.0
        self._error: ContextStoreError | None = None
        self._is_closed = self._is_saving = self._is_showing = False
        self._needs_check = False
        """Whether the answer seems to have been ended from outside, for example by the user's stop
        button. If so, the stored message must be fetched to find out what happened."""
        self._saver, self._sender, self._saved = new_signal(), new_signal(), new_signal()
        self._stopping = threading.Lock()
        """A lock that keeps new text from being added while the answer is being stopped, so that
        the stored answer has exactly the text that was accepted."""

    def begin(self) -> Steps[None]:
        """Start the background task that saves a model's answer to the server while it is being
        generated."""
        self._is_saving, self._lease.on_change = True, self._on_lease_change
        yield Spawn(self._keep_saving())

    def add(self, text: str) -> None:
        """Add newly streamed text to the answer.

        Raises `Stopped` if the user has stopped the answer. If saving earlier text failed in the
        background, that error is raised here.
        """
        with self._stopping:
            if self._lease.is_stopped or self.ending == "stopped":
                raise Stopped("The answer was stopped.")
            if self._error is not None:
                raise self._error
            self.text += text
        if self._clock() >= self._save_at:
            self._saver.set()
        if self._is_showing:
            self._sender.set()

    def close(self) -> None:
        """Tell the background tasks that save and broadcast this streaming answer to stop. Does not
        wait for them."""
        self._is_closed = True
        self._saver.set()
        self._sender.set()

    def settle(self) -> Steps[None]:
        """Stop the background saving of a partial answer, and wait for any save in progress. Call
        this before storing the final answer, so that no partial save arrives after it."""
        self.close()
        while self._is_saving:
            yield Wait(self._saved)

    def seal(self, ending: Ending) -> Steps[None]:
        """Save an interrupted answer's text so far, and mark the answer as ended. `ending` is the
        reason, such as `stopped`. Raises `Conflict` if the answer has already ended on the
        server."""
        with self._stopping:
            text = self.text
        yield from self._save(text, {ENDING: ending})
        self.ending = ending

    def check(self) -> Steps[None]:
        """Ask the node whether this answer was ended from outside, for example by a stop button,
        and set `self.ending` if so. Raises `Conflict` if the answer was erased."""
        stored = yield from self._context.message(self.seq or self.id, "reference")
        if stored.get("erased"):
            raise Conflict("This answer was erased. Use regenerate for another.")
        if not stored["metadata"].get("unfinished"):
            is_abandoned = stored["metadata"].get(ENDING) == "abandoned"
            self.ending = "abandoned" if is_abandoned else "stopped"

    def _on_lease_change(self) -> None:
        self._needs_check = bool(self.seq) and self._lease.draft_seq != self.seq
        self._saver.set()
        self._sender.set()

    def _keep_saving(self) -> Steps[None]:
        try:
            while not (self._is_closed or self.ending):
                try:
                    yield from self._work()
                except Unavailable as error:  # The user's answer goes on.
                    logger.warning("A draft was not saved: %s", error.message)
                    yield Pause(RETRY_S)
        except ContextStoreError as error:
            self._error = error
        finally:
            self._is_saving = False
            self._saved.set()
            self.close()

    def _work(self) -> Steps[None]:
        """Run one iteration of the background loop that saves an answer while it streams."""
        lease, wait_s = self._lease, self._save_at - self._clock()
        if self._needs_check:
            self._needs_check = False
            yield from self.check()
        elif lease.is_stopped:
            yield from self._unless_sealed(self.seal("stopped"))
        elif not lease.is_held:
            self.close()  # Another worker may have the turn. The last append finds out.
        elif lease.is_followed and self.seq and not self._is_showing:
            self._is_showing = True
            yield Spawn(self._keep_showing())
        elif len(self.text) > self._saved_chars and wait_s <= 0:
            yield from self._unless_sealed(self._save_open())
        else:
            yield Wait(self._saver, wait_s if wait_s > 0 else None)

    def _unless_sealed(self, save: Steps[None]) -> Steps[None]:
        try:
            yield from save
        except Stopped:
            self.ending = "stopped"
        except Conflict:
            yield from self.check()
            if self.ending is None:
                raise

    def _save_open(self) -> Steps[None]:
        text, lease = self.text, self._lease
        self._save_at = self._clock() + max(SAVE_INTERVAL_S, len(text) / SAVED_CHARS_PER_S)
        yield from self._save(text, {"unfinished": True, "lease": lease.id})
        lease.draft_seq = self.seq
        lease.listen(not self._is_closed)

    def _save(self, text: str, marks: Mapping[str, Any]) -> Steps[None]:
        message = {
            "id": self.id,
            "role": "assistant",
            "content": text,
            "metadata": {**self._metadata, **marks},
            "open": ENDING not in marks,
        }
        # With the lease, the node refuses a new answer to a question that was replaced meanwhile.
        headers = {} if self.seq else {"Context-Lease": self._lease.id}
        saved = yield from self._context.append(
            [message], window=self.window, create=False, headers=headers
        )
        self.seq, self._saved_chars = saved.seq, len(text)

    def _keep_showing(self) -> Steps[None]:
        exchange, path = self._context.exchange, self._context.path + "/live"
        headers = {**exchange.headers, "Content-Type": "application/x-ndjson"}
        while not self._is_closed:
            if not self._has_piece():
                yield Wait(self._sender)
                continue
            url = exchange.leader_url(path) or exchange.nodes.urls[exchange.nodes.current]
            outcome = yield Upload(url + path, headers, self._next_piece)
            if isinstance(outcome, Lost) or (outcome and outcome.status >= 300):
                logger.debug(
                    "Live text was not sent: %s", outcome
                )  # Followers still get each save.
                if not self._is_closed:
                    yield Pause(RETRY_S)

    def _has_piece(self) -> bool:
        is_new = len(self.text) > max(self._saved_chars, self._shown_chars)
        return is_new and self._lease.is_followed

    def _next_piece(self) -> Steps[bytes]:
        """Wait for more of the model's answer, and return the unsaved text as a line of JSON.
        Returns `b""` when the stream should end.

        The client streams these lines to the node, so that readers see new text without waiting for
        the next periodic save.
        """
        idle_at = self._clock() + UPLOAD_IDLE_S
        while not (self._is_closed or self._has_piece()) and self._clock() < idle_at:
            yield Wait(self._sender, idle_at - self._clock())
        if (pause_s := self._show_at - self._clock()) > 0 and not self._is_closed:
            yield Pause(pause_s)
        if self._is_closed or self._clock() >= idle_at:
            return b""
        # Each piece starts at the last save and replaces the piece before it, so a lost piece does
        # no harm.
        offset, text = self._saved_chars, self.text
        self._shown_chars, self._show_at = len(text), self._clock() + PIECE_INTERVAL_S
        piece = {
            "seq": self.seq,
            "offset": offset,
            "text": text[offset : offset + PIECE_CHARS_MAX],
        }
        return encode(piece) + b"\n"
