"""What a key with a prefix may name: contexts and policies (S6).

Invariant: each decision follows from the name and the key alone. So a response never tells whether
a context or a policy of another tenant exists.
"""

from collections.abc import Mapping

from context_node.http.responses import Forbidden
from context_node.http.routing import Confinement, Route
from context_node.security.key_format import Identity

SHARED_POLICIES = "shared-"


def confine(identity: Identity, route: Route, path_parameters: Mapping[str, str]) -> None:
    """Raises `Forbidden` unless the route is open to the key, for this path."""
    if not identity.prefix:
        return
    if route.confinement is Confinement.CLOSED:
        raise Forbidden("This route needs an API key without a prefix.", prefix=identity.prefix)
    if route.confinement is Confinement.PATH:
        check_context(identity, path_parameters["id"])


def check_context(identity: Identity, context_id: str) -> None:
    """Raises `Forbidden` unless the id has the key's prefix."""
    if not context_id.startswith(identity.prefix):
        raise Forbidden(
            f"This API key can use only contexts whose ids begin with {identity.prefix!r}.",
            prefix=identity.prefix,
        )


def listed_prefix(identity: Identity, wanted: str) -> str | None:
    """The prefix of those ids that begin with `wanted` and belong to the key; None if no id can."""
    if wanted.startswith(identity.prefix):
        return wanted
    return identity.prefix if identity.prefix.startswith(wanted) else None


def may_use_policy(identity: Identity, name: str) -> bool:
    """Whether the key may read a policy and refer to it. Policies have instructions and tools, so
    they are private too. A name without a separator can have no tenant's prefix."""
    return name.startswith((identity.prefix, SHARED_POLICIES)) or name.isalnum()


def check_policy(identity: Identity, name: str) -> None:
    """Raises `Forbidden` unless `may_use_policy`."""
    if not may_use_policy(identity, name):
        raise Forbidden(
            f"This API key can use only policies whose names begin with {identity.prefix!r} or"
            f" {SHARED_POLICIES!r}, or have only letters and digits.",
            prefix=identity.prefix,
        )
