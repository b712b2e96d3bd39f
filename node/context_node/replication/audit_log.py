"""Writes audit events to the log of the process, and counts them for the metrics."""

import logging
from collections import Counter

from context_node.contexts.shard.audit import AuditEvent

logger = logging.getLogger("contextstore.audit")

ERASURES: Counter[tuple[str, str]] = Counter()
"""The erasures that this process has proposed, by action and cause."""


def log_event(event: AuditEvent, context_id: str = "") -> None:
    """Log an event with those of its fields that have a value."""
    actor = event.actor
    fields = {
        "action": event.action,
        "cause": actor.cause,
        "key": actor.key_id,
        "key_name": actor.key_name,
        "request_id": actor.request_id,
        "context_id": context_id,
        "seq": event.seq or None,
        "subject": event.subject,
        "target": event.target,
        "count": event.count,
        "outcome": event.outcome,
    }
    given = {name: value for name, value in fields.items() if value not in ("", None)}
    logger.info("audit", extra={"event": "audit", **given})


def log_erasure(event: AuditEvent, context_id: str) -> None:
    """Log and count an erasure."""
    ERASURES[event.action, event.actor.cause] += 1
    log_event(event, context_id)
