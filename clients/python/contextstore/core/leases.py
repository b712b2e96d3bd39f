"""The lease by which a worker shows that it is still answering a turn.

It is renewed in the background. While the answer streams, each renewal waits at the node, and
returns as soon as somebody begins to follow the answer or stops it.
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
"""Time without a renewal after which a node takes the worker for dead."""
RENEW_S = LEASE_S / 2
RETRY_S = 1.0
"""Minimum time between two renewals that bring no news."""

_UNSUPPORTED = "route_not_found", "unprocessable"
"""The errors of a node of 0.2, and of a cluster whose upgrade is not finalized."""


class Lease:
    """One worker's lease on one turn.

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
        """The newest message of the turn."""
        self.draft_seq = 0
        """The worker's draft, as far as the node has told; 0 if there is none."""
        self.is_followed = False
        self.is_stopped = False
        self.error: ContextStoreError | None = None
        """Set if the context was deleted or purged."""
        self.on_news: Callable[[], None] = lambda: None
        """Called from the background when one of these fields has changed."""
        self._context, self._path = context, f"/leases/{id}"
        self._clock = context.exchange.nodes.clock
        self._claim = Claim(context, id)
        self._new_signal = new_signal
        self._keeper: Signal | None = None
        """Wakes the work that renews the lease. None while it is not held."""
        self._idle_s, self._wait_s = idle_s, min(RENEW_S, 0.6 * timeout_s)
        self._touched_at = self._renewed_at = 0.0
        self._is_listening = False
        self._has_lapsed = False

    @property
    def is_held(self) -> bool:
        return self._keeper is not None

    @property
    def may_be_lost(self) -> bool:
        """Whether the node may have taken the worker for dead, as after a blocked event loop."""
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
        """Say whether followers and stops must be learned at once, which takes a connection."""
        was_listening, self._is_listening = self._is_listening, is_listening
        if is_listening and not was_listening and (keeper := self._keeper):
            keeper.set()

    def release(self, ending: Ending | None = None) -> Steps[None]:
        """Let another worker answer. The node stores `ending`, unless the answer has one."""
        if self.is_held:
            self.drop()
            with suppress(NotFound, Deleted):
                yield from self._send("DELETE", query={"seq": self.seq, "ending": ending})
                yield from self._claim.release()

    def drop(self) -> None:
        """Stop renewing, without a request."""
        keeper, self._keeper = self._keeper, None
        if keeper is not None:
            keeper.set()

    def _keep(self, keeper: Signal) -> Steps[None]:
        asked_at, has_news = self._clock(), True
        while self._keeper is keeper:
            is_waiting = self._is_listening and not self.is_stopped
            pause_s = (0.0 if has_news else RETRY_S) if is_waiting else RENEW_S
            now, idle_at = self._clock(), self._touched_at + self._idle_s
            if now >= idle_at:
                logger.warning(
                    "A turn is given up: it wrote nothing for answer_s, %g s.", self._idle_s
                )
                yield from self.release("abandoned")
                self.on_news()
            elif now < asked_at + pause_s:
                yield Wait(keeper, min(asked_at + pause_s, idle_at) - now)
            else:
                asked_at = now
                if has_news := (yield from self._renew(keeper, self._wait_s if is_waiting else 0)):
                    self.on_news()

    def _renew(self, keeper: Signal, wait_s: float) -> Steps[bool]:
        """Returns whether the node had news."""
        known = {"followed": self.is_followed, "draft_seq": self.draft_seq}
        asked_at = self._clock()
        self._has_lapsed = self.may_be_lost
        try:
            told = yield from self._send("PUT", body={**known, "seq": self.seq, "wait_s": wait_s})
        except (NotFound, Deleted) as error:
            self.error = error
            self.drop()
            return True
        except ContextStoreError as error:
            logger.warning("The lease of a turn was not renewed: %s", error.message)
            return False
        self._renewed_at = asked_at
        if told is None or self._keeper is not keeper or told == {**known, "status": "held"}:
            return False
        self.is_followed, self.draft_seq = told["followed"], told["draft_seq"]
        self.is_stopped |= told["status"] == "stopped"
        if told["status"] == "lost":
            self.drop()
        return True

    def _send(self, method: str, **options: Any) -> Steps[Any]:
        """The response's JSON; None if it has none, or the cluster has no leases yet."""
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
