"""The audit log, which records who erased data or administered the cluster, and when.

An erasure is logged atomically with the deletion itself. After a backup is restored, the logged
erasures are repeated, so that the data stays gone.

The log never contains text from a chat. Context ids are hashed, because they often name a person.
"""

from hashlib import sha256
from typing import Final, Literal

import msgspec

EVENTS_MAX: Final = 100_000
"""The number of audit events that each Raft group keeps. Older events are deleted, unless they
are erasures that a backup lacks."""

SAVED_ERASURES_LEVEL: Final = 7
"""The feature level from which a shard knows which of its erasures its backups lack."""

EVENT_BYTES: Final = 256
"""The approximate size of a stored audit event."""

PURGE: Final = "purgeContext"
ERASE_MESSAGE: Final = "eraseMessage"
ERASE_MEMBER: Final = "eraseMember"

Cause = Literal["request", "selector", "retention", "restore"]


class Actor(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Identifies the API key and request behind an entry in the audit log. The key and request
    fields are empty for automatic actions, such as deleting an expired context."""

    key_id: str = ""
    key_name: str = ""
    prefix: str = ""
    """The caller's API key can access only contexts whose ids begin with this prefix."""
    request_id: str = ""
    cause: Cause = "request"


NO_ACTOR: Final = Actor()


class AuditEvent(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An entry in the audit log: an erasure, or an audited API call."""

    at_ms: int
    action: str
    """The name of the audited action. It is "purgeContext" if a whole context was erased,
    "eraseMessage" if one message was, and "eraseMember" if a member was. For an API call, it is the
    name of the route."""
    actor: Actor
    subject: str = ""
    """A hash of the id of the context that the audited action affected. For an action on many
    contexts, it is a hash of the filter that selected them."""
    target: str = ""
    """The policy, node or shard that the audited API call acted on. It never contains user data."""
    outcome: str = "ok"
    """The result of the audited action: "ok", or an error code if it failed."""
    count: int | None = None
    """How much the audited action affected. If it erased one context, this is the number of
    messages. If it selected contexts with a filter, this is the number of contexts."""
    seq: int = 0
    """The seq of the erased message, or 0 for other events."""
    incarnation: int = 0
    created_at_ms: int = 0
    """When the affected context was created. This tells it apart from other contexts with the same
    id, even after a restore."""
    reached_ms: int = 0
    """The highest time (Unix ms) that the shard's clock showed before it was set back, or 0 if it
    never was.

    It shows that this event happened after any backup dated up to that time, even if the event's
    own timestamp is earlier.
    """
    revision: int = 0
    """For a member: the context's revision after the erasure. A copy with this revision or a later
    one has the user only if they were invited again."""
    keeps_forks: bool = False
    """For a purge, from feature level 7 on: it has left the context's public forks public."""


class AuditFilter(msgspec.Struct, frozen=True):
    """The criteria for a query of the audit log. An empty field matches every event."""

    action: str = ""
    key_name: str = ""
    request_id: str = ""
    subject: str = ""
    prefix: str = ""
    """Match only the events caused by API keys whose tenant prefix begins with this string. A
    tenant prefix, such as `acme:`, is the start of all of a tenant's context ids."""
    since_ms: int = 0


class NoteCall(msgspec.Struct, frozen=True, array_like=True, tag="audit/1"):
    """Record an API call in the cluster's audit log. The event's time is set when the command is
    applied."""

    at_ms: int
    event: AuditEvent


class NoteSavedErasures(msgspec.Struct, frozen=True, array_like=True, tag="erasures-saved/1"):
    """A command that records that a backup has a shard's events up to this `number`. From then on,
    the shard keeps all later ones."""

    at_ms: int
    number: int


class RestoreEvents(msgspec.Struct, frozen=True, array_like=True, tag="audit-restore/1"):
    """A command that imports one batch of a backup's audit log, oldest events first.

    The whole log has `total` events, of which `skipped` came in earlier batches. It replaces any
    log that an earlier restore imported.
    """

    at_ms: int
    total: int
    skipped: int
    events: list[AuditEvent]


def member_hash(context_id: str, user: str) -> str:
    """Return the subject of a member's erasure. It must differ from that of the context, or a
    restore by release 0.6 would take the event for a purge."""
    return subject_hash(f"{context_id} {user}")


def subject_hash(text: str) -> str:
    """Return the hash that the audit log stores in place of a context id or a search filter, which
    might name a person. It is the first 32 hex digits of the SHA-256."""
    return sha256(text.encode()).hexdigest()[:32]
