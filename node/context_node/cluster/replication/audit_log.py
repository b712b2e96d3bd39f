"""Writes audit events to the log of the process, and counts them for the metrics."""

import logging
from collections import Counter
from typing import get_args

from prometheus_client.core import CounterMetricFamily, Metric

from context_node.state.shard.audit import ERASE_MESSAGE, PURGE, AuditEvent, Cause

logger = logging.getLogger("contextstore.audit")

_ERASURES = Counter(
    {(PURGE, cause): 0 for cause in get_args(Cause)} | {(ERASE_MESSAGE, "request"): 0}
)
"""The counts behind the `contextstore_erasures` metric: how many contexts and messages this node
has permanently deleted as a shard's leader. Keys are (action, cause)."""


def log_event(event: AuditEvent, context_id: str = "") -> None:
    """Write an audit event to the process's log, leaving out empty fields."""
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
    """Log the audit event of a purged context or an erased message, and count it for the
    metrics."""
    _ERASURES[event.action, event.actor.cause] += 1
    log_event(event, context_id)


def erasure_counts() -> Metric:
    """Return the Prometheus counter of permanently deleted contexts and messages. Only a shard's
    leader counts a deletion, so summing over all nodes gives the cluster's total."""
    counts = CounterMetricFamily(
        "contextstore_erasures",
        "Purged chats and erased messages. The cause `retention` counts expired chats. Sum"
        " it over all nodes.",
        labels=["action", "cause"],
    )
    for labels, count in sorted(_ERASURES.items()):
        counts.add_metric(labels, count)
    return counts
