"""The lease with which a worker shows that it is still answering a question.

It is renewed in the background. While the answer streams, each renewal is a long poll, which
returns as soon as a client starts to read the answer or stops it.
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
"""Time without a renewal after which the node assumes that the worker has died."""
RENEW_S = LEASE_S / 2
RETRY_S = 1.0
"""Minimum interval between two renewals if the lease's state has not changed."""

_UNSUPPORTED = "route_not_found", "unprocessable"
"""The error codes that mean that leases are not supported: by a node of 0.2, or before an upgrade
is finalized."""


class Lease:
    """One worker's exclusive right to answer a question.

    The worker gives it up after `idle_s` without a `touch`, so that a hung app does not block the
    question for ever. `timeout_s` is that of the client's requests.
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
        """The seq of the question, or of the newest message that answers it."""
        self.draft_seq = 0
        """The seq of this worker's unfinished answer as the node last reported it, or 0 if there is
        none."""
        self.is_followed = False
        self.is_stopped = False
        self.error: ContextStoreError | None = None
        """The error that ended the lease, if the context was deleted or purged."""
        self.on_change: Callable[[], None] = lambda: None
        """Called from the background when the lease's state changes, for example when the answer is
        stopped."""
        self._context, self._path = context, f"/leases/{id}"
        self._clock = context.exchange.nodes.clock
        self._claim = Claim(context, id)
        self._new_signal = new_signal
        self._keeper: Signal | None = None
        """Wakes the renewal loop. None while the lease is not held."""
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
        """Whether the lease may have expired at the node, for example after the event loop was
        blocked."""
        return not self.is_held or self._has_lapsed or self._clock() > self._renewed_at + LEASE_S

    def acquire(self) -> Steps[bool]:
        """Take the lease, or return False if another worker has the turn."""
        response = yield from self._send("POST", body={"seq": self.seq})
        if not (response["status"] != "lost" if response else (yield from self._claim.acquire())):
            return False
        self.is_stopped |= bool(response) and response["status"] == "stopped"
        yield from self.hold()
        return True

    def hold(self) -> Steps[None]:
        """Begin to renew a lease that the node has just granted."""
        self._touched_at = self._renewed_at = self._clock()
        self._has_lapsed = False
        if self._keeper is None:
            self._keeper = self._new_signal()
            yield Spawn(self._keep(self._keeper))

    def touch(self) -> None:
        """Note that the app is still at work."""
        self._touched_at = self._clock()

    def listen(self, is_listening: bool) -> None:
        """Turn long polling on or off. It reports live readers and stop requests at once, but
        occupies a connection."""
        was_listening, self._is_listening = self._is_listening, is_listening
        if is_listening and not was_listening and (keeper := self._keeper):
            keeper.set()

    def release(self, ending: Ending | None = None) -> Steps[None]:
        """Release the lease, so that another worker can answer. The node records `ending` unless
        the answer has already ended."""
        if self.is_held:
            self.drop()
            with suppress(NotFound, Deleted):
                yield from self._send("DELETE", query={"seq": self.seq, "ending": ending})
                yield from self._claim.release()

    def drop(self) -> None:
        """Stop renewing the lease, without notifying the node."""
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
        """Renew the lease, and let the node wait up to `wait_s` for a change. Returns whether the
        lease's state has changed."""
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
        """Send a lease request and return its JSON. Returns None if the response is empty, or if
        the cluster does not support leases yet."""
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
