"""Annotations that ask for an action once for each value, such as `restartedAt`.

After `kubectl annotate`, a GitOps tool removes the annotation or restores the value from Git.
Neither is a new request. So the object that the action changes records the last value, and the
hashes of the values before it.
"""

from collections.abc import Mapping
from hashlib import sha256

from context_operator.resources import names

EARLIER_VALUES_MAX = 100


def record_request(recorded: Mapping[str, str], name: str, value: str | None) -> dict[str, str]:
    """Return the annotations that record a new request, or {} if the request is not new.

    `value` is the cluster's annotation `name`, if it has one. `recorded` are the present
    annotations of the object that records the requests.
    """
    handled = recorded.get(names.EARLIER_REQUESTS, "").split()
    if name in recorded:
        handled.append(_hash(recorded[name]))
    if value is None or _hash(value) in handled:
        return {}
    return {name: value, names.EARLIER_REQUESTS: " ".join(handled[-EARLIER_VALUES_MAX:])}


def _hash(value: str) -> str:
    return sha256(value.encode()).hexdigest()[:12]
