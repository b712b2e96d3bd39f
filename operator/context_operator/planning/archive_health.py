"""The condition ArchiveHealthy, from the nodes' reports about the archive. Pure.

A node without a report counts neither as healthy nor as unhealthy. Of several problems, the one
with the most pending bytes is reported.
"""

from collections.abc import Sequence

from context_node.health.cluster_view import ArchiveView, bytes_text
from context_operator.planning.observed import Observed
from context_operator.resources.spec import Cluster, Object

KIND = "ArchiveHealthy"
RUNBOOK = "docs/operating/troubleshooting.md#the-archive-is-not-healthy"
CONNECTING = "connecting"
"""Cause of a node that has not tried to connect yet."""

FRESH_S = 30.0
"""Age up to which a message only waits for the next copy."""

REASONS = {
    "unreachable": "PostgresUnreachable",
    "timeout": "PostgresTimeout",
    "login": "LoginRefused",
    "permission": "PermissionDenied",
    "disk_full": "PostgresDiskFull",
    "stopped": "PostgresStopped",
    "foreign": "ForeignArchive",
    "other_archive": "OtherArchive",
    "newer_schema": "NewerSchema",
    "late": "LagHigh",
}
"""The condition's reason by a node's cause. For other causes it is derived from the cause."""


def condition(cluster: Cluster, observed: Observed) -> tuple[bool | None, str, str]:
    """The condition's status, reason and message."""
    if cluster.spec.archive.postgres is None:
        return (
            None,
            "NotConfigured",
            "There is no archive: spec.archive.postgres is not set.",
        )
    if observed.view is None:
        return None, "NoResponse", "No node reports the state of the archive."
    nodes = [
        node for node in observed.view.nodes if node.is_alive and node.number in observed.ordinals
    ]
    reports = {
        node.name: node.archive
        for node in nodes
        if node.archive is not None and node.archive.cause != CONNECTING
    }
    ill = {name: archive for name, archive in reports.items() if not archive.is_healthy}
    if ill:
        worst = max(ill.values(), key=lambda archive: archive.lag_bytes)
        where = "" if len(ill) == len(nodes) else f"{', '.join(sorted(ill))}: "
        reason = worst.reason.rstrip(".")
        return (
            False,
            to_reason(worst.cause),
            f"{where}{reason}. {_lag(observed.view.archive or worst)} Runbook: {RUNBOOK}",
        )
    if silent := sorted(node.name for node in nodes if node.name not in reports):
        return (
            None,
            "Connecting",
            f"{', '.join(silent)} {'has' if len(silent) == 1 else 'have'} not copied anything yet.",
        )
    if not reports or observed.view.archive is None:
        return None, "NoResponse", "No node reports the state of the archive."
    return True, "Copying", coarse_lag(observed.view.archive)


def _lag(archive: ArchiveView) -> str:
    late = (
        " This is more than archive_lag_warn_bytes, and fills the nodes' disks."
        if archive.is_late
        else ""
    )
    return (
        f"Appends still work. {coarse_lag(archive)}{late}"
        if archive.lag_messages
        else "Nothing is pending yet."
    )


def to_reason(cause: str) -> str:
    """The condition's reason for a node's cause, in CamelCase as Kubernetes requires."""
    return (
        REASONS.get(cause)
        or "".join(word.capitalize() for word in cause.split("_") if word.isalnum())
        or "Unknown"
    )


def coarse_lag(archive: ArchiveView) -> str:
    """The backlog as a sentence."""
    if archive.is_healthy and archive.lag_s <= FRESH_S:
        return "Messages are copied within seconds."
    count, size = _coarse(archive.lag_messages), bytes_text(_coarse(archive.lag_bytes))
    age = _coarse_age(archive.lag_s)
    return f"About {count:,} messages ({size}) are pending, the oldest for {age}."


def _coarse(number: int) -> int:
    """Round down to a power of two."""
    return 1 << max(0, number.bit_length() - 1)


def _coarse_age(seconds: float) -> str:
    """The age as a text that changes only a few times an hour."""
    steps = (
        (60, "some seconds"),
        (300, "more than a minute"),
        (900, "more than 5 minutes"),
        (3600, "more than 15 minutes"),
    )
    for limit, words in (
        *steps,
        (6 * 3600, "more than an hour"),
        (86400, "more than 6 hours"),
        (2 * 86400, "more than a day"),
    ):
        if seconds < limit:
            return words
    return f"more than {seconds // 86400:.0f} days"


class Transitions:
    """Finds when the archive becomes healthy and when it ceases to be. An unknown state is
    skipped."""

    def __init__(self) -> None:
        self._was: bool | None = None

    def event(self, before: Sequence[Object], now: Sequence[Object]) -> tuple[str, str, str] | None:
        """The event of a transition (type, reason, sentence), or None. `before` are the conditions
        in the status: the operator may have been restarted after it reported a failure."""
        if self._was is None:
            self._was = _known(before, True)
        is_healthy = _known(now, self._was)
        if is_healthy == self._was:
            return None
        self._was = is_healthy
        condition = next(one for one in now if one["type"] == KIND)
        if is_healthy:
            return "Normal", KIND, f"History is copied to Postgres again. {condition['message']}"
        what = "Some history" if condition["reason"] == "Hole" else "History"
        return (
            "Warning",
            condition["reason"],
            f"{what} is not copied to Postgres. {condition['message']}",
        )


def _known(conditions: Sequence[Object], otherwise: bool) -> bool:
    status = next((one["status"] for one in conditions if one["type"] == KIND), "Unknown")
    return otherwise if status == "Unknown" else bool(status == "True")
