"""The health of the outside services that a node calls.

The part that calls a service keeps its `ServiceHealth`. The node's status and metrics, and so the
operator's conditions and the alerts, are the same for all services.
"""

from collections import Counter
from collections.abc import Mapping
from enum import StrEnum

import msgspec


class OutsideService(StrEnum):
    """The names in the API and in the label `service` of metrics, the most urgent first."""

    FILES = "files"
    """The object storage of files."""
    ARCHIVE = "archive"
    EMBEDDINGS = "embeddings"
    SUMMARIES = "summaries"
    """The models and webhooks of all policies."""


SERVICE_RUNBOOK = {
    OutsideService.FILES: "the-bucket-of-files-is-not-healthy",
    OutsideService.ARCHIVE: "the-archive-is-not-healthy",
    OutsideService.EMBEDDINGS: "embeddings-fail",
    OutsideService.SUMMARIES: "summaries-or-webhooks-fail",
}
"""The section of the runbook for each service."""


class ServiceView(msgspec.Struct, frozen=True):
    """An outside service, as one node or all nodes together see it. `cause` is one word, such as
    `login` or `unreachable`; it is `connecting` before the first call has ended, and empty while
    the service is healthy. `reason` is a sentence without secrets."""

    is_healthy: bool
    cause: str = ""
    reason: str = ""

    @property
    def is_failing(self) -> bool:
        """Whether it is known not to work."""
        return not self.is_healthy and self.cause != CONNECTING.cause


HEALTHY = ServiceView(True)
CONNECTING = ServiceView(False, "connecting", "It has not been connected yet.")


class ServiceHealth:
    """The state of one service on one node."""

    def __init__(self, view: ServiceView = CONNECTING) -> None:
        self.view = view
        self.failures: Counter[str] = Counter()
        """Failed calls by cause, also those after which the service still counts as healthy."""

    def count(self, cause: str) -> None:
        """Count a failed call."""
        self.failures[cause] += 1

    def set_failing(self, cause: str, reason: str) -> None:
        """The arguments are as in `ServiceView`."""
        self.view = ServiceView(False, cause, reason)

    def set_healthy(self) -> None:
        self.view = HEALTHY


def combined_services(nodes: Mapping[str, Mapping[str, ServiceView]]) -> dict[str, ServiceView]:
    """The worst view of each service, from the reports of the live nodes by their names. A service
    that only some nodes have is not healthy."""
    combined: dict[str, ServiceView] = {}
    for service in OutsideService:
        if not (views := [own[service] for own in nodes.values() if service in own]):
            continue
        worst = min(views, key=lambda view: (view.is_healthy, not view.is_failing))
        lacking = ", ".join(sorted(name for name, own in nodes.items() if service not in own))
        if lacking and not worst.is_failing:
            reason = f"It is not configured on {lacking}; give all nodes the same settings."
            worst = ServiceView(False, "not_everywhere", reason)
        combined[service.value] = worst
    return combined
