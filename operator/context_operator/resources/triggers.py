"""Handles annotations such as `restartedAt`, which a user sets to a new value to trigger an action
once.

A GitOps tool may later remove the annotation or put back an older value, which must not trigger the
action again. So the handled values are recorded on the affected StatefulSet or Secret.
"""

from collections.abc import Mapping
from hashlib import sha256

from context_operator.resources import names

EARLIER_VALUES_MAX = 100


def record_request(recorded: Mapping[str, str], name: str, value: str | None) -> dict[str, str]:
    """Return the annotations to save so that a user's request, such as a restart, is carried out
    only once.

    The user asks by setting the Kubernetes annotation `name` to a new `value`. `recorded` holds the
    annotations saved for earlier requests. Returns {} if `value` is None or was already handled.
    """
    handled = recorded.get(names.EARLIER_REQUESTS, "").split()
    if name in recorded:
        handled.append(_hash(recorded[name]))
    if value is None or _hash(value) in handled:
        return {}
    return {name: value, names.EARLIER_REQUESTS: " ".join(handled[-EARLIER_VALUES_MAX:])}


def _hash(value: str) -> str:
    return sha256(value.encode()).hexdigest()[:12]
