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
"""The number of audit events that each Raft group keeps. Older events are deleted."""

EVENT_BYTES: Final = 256
"""The approximate size of a stored audit event."""

PURGE: Final = "purgeContext"
ERASE_MESSAGE: Final = "eraseMessage"

Cause = Literal["request", "selector", "retention", "restore"]


class Actor(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Who caused an audited action. The strings are empty if no request caused it."""

    key_id: str = ""
    key_name: str = ""
    prefix: str = ""
    """The prefix of context ids to which the API key is restricted."""
    request_id: str = ""
    cause: Cause = "request"


NO_ACTOR: Final = Actor()


class AuditEvent(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An entry in the audit log: an erasure, or an audited API call."""

    at_ms: int
    action: str
    """What was done: `PURGE` for a purged context, `ERASE_MESSAGE` for an erased message, or else
    the name of the API route that was called."""
    actor: Actor
    subject: str = ""
    """The hash of the affected context's id, or of the filter that selected contexts."""
    target: str = ""
    """The policy, node or shard that the call acted on. It never contains user data."""
    outcome: str = "ok"
    """"ok", or the error code if the call failed."""
    count: int | None = None
    """The number of messages in a purged context, or of contexts that a filter selected."""
    seq: int = 0
    """The seq of the erased message, or 0 for other events."""
    incarnation: int = 0
    created_at_ms: int = 0
    """When the affected context was created. This tells it apart from other contexts with the same
    id, even after a restore."""
    reached_ms: int = 0
    """If the shard's clock was once wrongly ahead, the latest time that it showed. This erasure is
    newer than any backup dated up to that time, even if `at_ms` is earlier."""


class AuditFilter(msgspec.Struct, frozen=True):
    """The criteria for a query of the audit log. An empty field matches every event."""

    action: str = ""
    key_name: str = ""
    request_id: str = ""
    subject: str = ""
    prefix: str = ""
    """Selects the events of API keys whose tenant prefix begins with this string."""
    since_ms: int = 0


class NoteCall(msgspec.Struct, frozen=True, array_like=True, tag="audit/1"):
    """Record an API call in the cluster's audit log. The event's time is set when the command is
    applied."""

    at_ms: int
    event: AuditEvent


class RestoreEvents(msgspec.Struct, frozen=True, array_like=True, tag="audit-restore/1"):
    """Store one batch of a backup's audit events, replacing those of any earlier restore. Of the
    `total` events, ordered by time, `skipped` come before this batch."""

    at_ms: int
    total: int
    skipped: int
    events: list[AuditEvent]


def subject_hash(text: str) -> str:
    """Hash a context id or a filter for the audit log, as the first 32 hex digits of its
    SHA-256."""
    return sha256(text.encode()).hexdigest()[:32]
