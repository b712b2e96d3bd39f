"""A lock that keeps two workers of an app from answering the same question. It is needed only for
clusters without built-in locks: those that run version 0.2 or have not finished upgrading. Remove
this module when 0.2 is no longer supported.

Each worker sends a no-op write with the same idempotency key. The server accepts only one, and its
sender holds the lock. The holder later uses a second key to signal that it has finished.
"""

from itertools import count

from contextstore.core.contexts import ContextCalls
from contextstore.core.errors import Conflict
from contextstore.core.exchange import Steps

TIMEOUT_S = 120.0
"""How many seconds to wait for another of the app's workers that is answering the same user
message, before assuming that it has died."""


class Claim:
    """A lock that keeps two workers of an app from answering the same user message.

    This is a fallback for old servers, which have no built-in locks. `lease_id` has the form
    `MESSAGE:WORKER`.
    """

    def __init__(self, context: ContextCalls, lease_id: str) -> None:
        self._context, self._lease_id = context, lease_id
        self._began_at = context.exchange.nodes.clock()
        self._key = ""

    def acquire(self) -> Steps[bool]:
        """Try to take the lock that lets this worker answer the user's message. Returns False if
        another of the app's workers holds it."""
        waited_s = self._context.exchange.nodes.clock() - self._began_at
        first = "lease-" + self._lease_id.partition(":")[0]
        # A key can be used only once, so each new holder of the lock needs the next key in the
        # series.
        for attempt in count():
            key = f"{first}-{attempt}" if attempt else first
            if (yield from self._use(key)):
                self._key = key
                return True
            if not (yield from self._is_used(f"{key}-left")):
                # Each earlier holder that never released the lock gets a full timeout.
                waited_s -= TIMEOUT_S
                if waited_s < 0:
                    break
        return False

    def release(self) -> Steps[None]:
        if self._key:
            yield from self._use(f"{self._key}-left")

    def _use(self, key: str) -> Steps[bool]:
        body = {"metadata": {f"lease {self._lease_id}": None}}  # This field never existed.
        return _is_free(self._context.send("PATCH", "/metadata", body=body, key=key))

    def _is_used(self, key: str) -> Steps[bool]:
        body = {"message": {"role": "user", "content": "?"}, "if_seq": 0}  # It is always refused.
        return not (
            yield from _is_free(self._context.send("POST", "/messages", body=body, key=key))
        )


def _is_free(request: Steps[object]) -> Steps[bool]:
    """Send `request`, and return False if a different request has already used its idempotency key.

    Version 0.2 servers have no locks, so the client treats a used key as a lock that someone else
    has taken.
    """
    try:
        yield from request
    except Conflict as error:
        return error.code != "idempotency_conflict"
    return True
