"""Tracks the health of the external services that a node calls, such as Postgres.

The code that calls a service records its successes and failures in a `ServiceHealth`. The node's
status, metrics and alerts are all derived from those objects.
"""

from collections import Counter
from collections.abc import Mapping
from enum import StrEnum

import msgspec


class OutsideService(StrEnum):
    """The external services that nodes call, the most critical first. The values appear in the API
    and in the metrics label `service`."""

    FILES = "files"
    """The object storage for files that are attached to messages."""
    ARCHIVE = "archive"
    EMBEDDINGS = "embeddings"
    SUMMARIES = "summaries"
    """The models and webhooks that policies call to summarize or shorten long chats."""


SERVICE_RUNBOOK = {
    OutsideService.FILES: "the-bucket-of-files-is-not-healthy",
    OutsideService.ARCHIVE: "the-archive-is-not-healthy",
    OutsideService.EMBEDDINGS: "embeddings-fail",
    OutsideService.SUMMARIES: "summaries-or-webhooks-fail",
}
"""Maps each external service to the section of the troubleshooting guide on its failures."""


class ServiceView(msgspec.Struct, frozen=True):
    """The health of an external service, such as Postgres, as seen by one node or the whole
    cluster. `cause` names a failure in one word, such as `login` or `unreachable`. It is
    `connecting` until the first call has ended, and empty while the service is healthy. `reason`
    explains the failure, or warns about a healthy service, and contains no secrets."""

    is_healthy: bool
    cause: str = ""
    reason: str = ""

    @property
    def is_failing(self) -> bool:
        """Whether this external service, such as Postgres, is known to be failing. False while the
        node is still connecting to it."""
        return not self.is_healthy and self.cause != CONNECTING.cause


HEALTHY = ServiceView(True)
CONNECTING = ServiceView(False, "connecting", "It has not been connected yet.")


class ServiceHealth:
    """Records whether this node's calls to an external service, such as Postgres, are working."""

    def __init__(self, view: ServiceView = CONNECTING) -> None:
        self.view = view
        self.failures: Counter[str] = Counter()
        """How many calls to the external service have failed, by cause. This includes failures that
        did not make the service unhealthy."""

    def count(self, cause: str) -> None:
        """Count a failed call to an external service, such as Postgres, under its `cause`."""
        self.failures[cause] += 1

    def set_failing(self, cause: str, reason: str) -> None:
        """Record that calls to an external service, such as Postgres, are failing. `cause` is a
        one-word code, such as `login`. `reason` explains it in a sentence, and must not contain
        secrets."""
        self.view = ServiceView(False, cause, reason)

    def set_healthy(self, warning: str = "") -> None:
        self.view = ServiceView(True, reason=warning)


def combined_services(nodes: Mapping[str, Mapping[str, ServiceView]]) -> dict[str, ServiceView]:
    """Combine the nodes' reports on external services, such as Postgres, into one health status per
    service. `nodes` has the form `{node name: {service name: health}}`.

    The worst report wins. A service that is configured on only some of the nodes counts as
    unhealthy.
    """
    combined: dict[str, ServiceView] = {}
    for service in OutsideService:
        if not (views := [own[service] for own in nodes.values() if service in own]):
            continue
        worst = min(views, key=lambda view: (view.is_healthy, not view.is_failing, not view.reason))
        lacking = ", ".join(sorted(name for name, own in nodes.items() if service not in own))
        if lacking and not worst.is_failing:
            reason = f"It is not configured on {lacking}; give all nodes the same settings."
            worst = ServiceView(False, "not_everywhere", reason)
        combined[service.value] = worst
    return combined
