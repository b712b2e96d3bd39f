"""Leases: expiring locks that keep two workers of an app from answering the same question.

The worker that holds a lease renews it in the background. The node's responses also tell the worker
when a user stops the answer or starts watching it.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from contextstore.core.claims import Claim
from contextstore.core.contexts import ContextCalls, warn_once
from contextstore.core.endings import Ending
from contextstore.core.errors import ContextStoreError, Deleted, NotFound
from contextstore.core.exchange import Signal, Spawn, Steps, Wait, logger

LEASE_S = 12.0
"""The lifetime, in seconds, of the lock that an app's worker holds while it answers a question. If
the lock is not renewed in time, the node assumes that the worker has died."""
RENEW_S = LEASE_S / 2
RETRY_S = 1.0
"""The minimum seconds between two long polls for a streaming answer's status, unless the status has
changed. This prevents a busy loop if the polls return immediately."""

_UNSUPPORTED = "route_not_found", "unprocessable"
"""The error codes with which a cluster says that it is too old to support leases. A lease is a lock
that keeps two workers from answering the same question. Release 0.2 lacks them, as does a cluster
whose upgrade from 0.2 is not yet finalized."""


class Lease:
    """An expiring lock that keeps two workers of an app from answering the same user message. It is
    renewed in the background.

    Call `touch` at least every `idle_s` seconds, or the worker is assumed to hang and the lock is
    released. `timeout_s` is the client's request timeout.
    """

    def __init__(
        self,
        context: ContextCalls,
        id: str,
        new_signal: Callable[[], Signal],
        idle_s: float,
        timeout_s: float,
    ) -> None:
        self.id = id
        self.seq = 0
        """The seq of the message that the model is responding to, such as the user's question or
        the latest tool result."""
        self.draft_seq = 0
        """The seq under which the node has stored the answer that this client is still streaming,
        or 0 if there is none."""
        self.is_followed = False
        self.is_stopped = False
        self.error: ContextStoreError | None = None
        """Set if a background request finds that the chat has been deleted. The error is raised the
        next time the app streams text to the chat."""
        self.on_change: Callable[[], None] = lambda: None
        """A callback for changes in the status of the answer being written, for example when the
        user presses stop or a second tab starts reading. It runs in the background."""
        self._context, self._path = context, f"/leases/{id}"
        self._clock = context.exchange.nodes.clock
        self._claim = Claim(context, id)
        self._new_signal = new_signal
        self._keeper: Signal | None = None
        """Wakes the background loop that renews the lease, this client's expiring lock on answering
        in a chat. None while the lease is not held."""
        # A long poll must return well before the client's own timeout.
        self._idle_s, self._wait_s = idle_s, min(RENEW_S, 0.6 * timeout_s)
        self._touched_at = self._renewed_at = 0.0
        self._is_listening = False
        self._has_lapsed = False

    @property
    def is_held(self) -> bool:
        return self._keeper is not None

    @property
    def may_be_lost(self) -> bool:
        """Whether this process may have lost its lease, the exclusive right to answer a user's
        message.

        A lease expires unless it is renewed in time, which a blocked event loop can prevent.
        """
        return not self.is_held or self._has_lapsed or self._clock() > self._renewed_at + LEASE_S

    def acquire(self) -> Steps[bool]:
        """Try to take the lock that keeps two app processes from answering the same user message.
        Returns False if another process holds it. Once taken, the lock is renewed in the
        background."""
        response = yield from self._send("POST", body={"seq": self.seq})
        # There is no response if the cluster has no leases yet, so the fallback lock decides.
        if not (response["status"] != "lost" if response else (yield from self._claim.acquire())):
            return False
        self.is_stopped |= bool(response) and response["status"] == "stopped"
        yield from self.hold()
        return True

    def hold(self) -> Steps[None]:
        """Record that the node has just granted this lock, and start a background loop that keeps
        it from expiring."""
        self._touched_at = self._renewed_at = self._clock()
        self._has_lapsed = False
        if self._keeper is None:
            self._keeper = self._new_signal()
            yield Spawn(self._keep(self._keeper))

    def touch(self) -> None:
        """Record that the app is still working on its answer. Without such activity, its lease (the
        exclusive right to answer the question) is eventually released."""
        self._touched_at = self._clock()

    def listen(self, is_listening: bool) -> None:
        """Start or stop long polling the node for news about the answer that this client is
        writing. Long polling occupies a connection, but the client learns at once when a user stops
        the answer or starts watching it."""
        was_listening, self._is_listening = self._is_listening, is_listening
        if is_listening and not was_listening and (keeper := self._keeper):
            keeper.set()

    def release(self, ending: Ending | None = None) -> Steps[None]:
        """Release the lock that an app's worker holds while it answers a user's message, so that
        another worker can take over.

        If the answer is unfinished, it gets the status `ending`, such as `failed`.
        """
        if self.is_held:
            self.drop()
            with suppress(NotFound, Deleted):
                yield from self._send("DELETE", query={"seq": self.seq, "ending": ending})
                yield from self._claim.release()

    def drop(self) -> None:
        """Treat this lock as no longer held, and stop renewing it. No request is sent to the
        node."""
        keeper, self._keeper = self._keeper, None
        if keeper is not None:
            keeper.set()

    def _keep(self, keeper: Signal) -> Steps[None]:
        asked_at, has_changed = self._clock(), True
        # A lease that is acquired again gets a new signal, which ends the old loop.
        while self._keeper is keeper:
            is_waiting = self._is_listening and not self.is_stopped
            pause_s = (0.0 if has_changed else RETRY_S) if is_waiting else RENEW_S
            now, idle_at = self._clock(), self._touched_at + self._idle_s
            if now >= idle_at:
                logger.warning(
                    "Giving up a turn that wrote nothing for %g s (answer_s).", self._idle_s
                )
                yield from self.release("abandoned")
                self.on_change()
            elif now < asked_at + pause_s:
                yield Wait(keeper, min(asked_at + pause_s, idle_at) - now)
            else:
                asked_at = now
                if has_changed := (
                    yield from self._renew(keeper, self._wait_s if is_waiting else 0)
                ):
                    self.on_change()

    def _renew(self, keeper: Signal, wait_s: float) -> Steps[bool]:
        """Renew the lock that this process holds while it generates an answer.

        The request is a long poll of up to `wait_s` seconds. Returns True if the answer's status
        has changed, for example because the user pressed stop.

        `keeper` identifies the calling task, so that a task that has been replaced cannot update
        the status.
        """
        known = {"followed": self.is_followed, "draft_seq": self.draft_seq}
        asked_at = self._clock()
        self._has_lapsed = self.may_be_lost
        try:
            state = yield from self._send("PUT", body={**known, "seq": self.seq, "wait_s": wait_s})
        except (NotFound, Deleted) as error:
            self.error = error
            self.drop()
            return True
        except ContextStoreError as error:
            logger.warning("The lease of a turn was not renewed: %s", error.message)
            return False
        # Count from the request, because the node may have renewed the lease long before it
        # responded.
        self._renewed_at = asked_at
        if state is None or self._keeper is not keeper or state == {**known, "status": "held"}:
            return False
        self.is_followed, self.draft_seq = state["followed"], state["draft_seq"]
        self.is_stopped |= state["status"] == "stopped"
        if state["status"] == "lost":
            self.drop()
        return True

    def _send(self, method: str, **options: Any) -> Steps[Any]:
        """Send a request to acquire, renew or release a lease. A lease is a lock that keeps two of
        the app's processes from answering the same user message.

        Returns the response's JSON, or None if the body is empty or the cluster is too old to
        support leases.
        """
        try:
            response = yield from self._context.send(method, self._path, **options)
        except ContextStoreError as error:
            if error.code not in _UNSUPPORTED:
                raise
            warn_once(
                "The cluster has no leases until it is upgraded and finalized. Until then,"
                " followers get only saved text, and a dead worker is noticed late."
            )
            return None
        return response.json() if response.body else None
