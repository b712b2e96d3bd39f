"""Audit events: who erased or administered what, and when.

A shard records each erasure with the command that makes it, so neither exists without the other.
The system group records calls. Restores repeat the recorded erasures (`backup/erasures.py`).
They also bring the old cluster's events along, which only `GET /v1/audit` reads.

Invariant: an event has no content. It names a context only by a hash, because ids often name a
person, and must leave the disk with their context.
"""

from hashlib import sha256
from typing import Final, Literal

import msgspec

EVENTS_MAX: Final = 100_000
"""Number of its newest events that each shard, and the system group, keeps."""

EVENT_BYTES: Final = 256
"""About the size of a stored event."""

PURGE: Final = "purgeContext"
ERASE_MESSAGE: Final = "eraseMessage"

Cause = Literal["request", "selector", "retention", "restore"]


class Actor(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Who asked for something. Without a request, the texts are empty."""

    key_id: str = ""
    key_name: str = ""
    prefix: str = ""
    """That of the key."""
    request_id: str = ""
    cause: Cause = "request"


NO_ACTOR: Final = Actor()


class AuditEvent(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An erasure or a call."""

    at_ms: int
    action: str
    """`PURGE`, `ERASE_MESSAGE`, or the name of a route."""
    actor: Actor
    subject: str = ""
    """`subject_hash` of a context's id or of a selector."""
    target: str = ""
    """What a call names, as far as that is no user's data: a policy, a node, a shard."""
    outcome: str = "ok"
    """Or the code of the error."""
    count: int | None = None
    """The messages of a purged context, or the contexts of a selector."""
    seq: int = 0
    """The erased message."""
    incarnation: int = 0
    created_at_ms: int = 0
    """Both of the context. A restore changes only its incarnation."""
    reached_ms: int = 0
    """The erasure also came after this time, which a wrong clock had given to its shard."""


class AuditFilter(msgspec.Struct, frozen=True):
    """Selects events. An empty value selects all."""

    action: str = ""
    key_name: str = ""
    request_id: str = ""
    subject: str = ""
    prefix: str = ""
    """The prefix of the key begins with it."""
    since_ms: int = 0


class NoteCall(msgspec.Struct, frozen=True, array_like=True, tag="audit/1"):
    """In the system group: record a call. Applying sets the time of `event`."""

    at_ms: int
    event: AuditEvent


class RestoreEvents(msgspec.Struct, frozen=True, array_like=True, tag="audit-restore/1"):
    """Store some of the `total` events that a group gets from a restore, ordered by time: those
    after the first `skipped`. They replace the events of an earlier restore."""

    at_ms: int
    total: int
    skipped: int
    events: list[AuditEvent]


def subject_hash(text: str) -> str:
    """The first 32 hexadecimal digits of the SHA-256."""
    return sha256(text.encode()).hexdigest()[:32]
