"""Names one life of a context. A purge frees an id, and anybody may then take it."""

from typing import Final, NamedTuple

from context_node.state.api.errors import ContextNotFound

MISSING: Final = "none"
"""The `incarnation` that a request names if its caller has found no context with the id."""

_NO_INCARNATION: Final = -1


class ContextKey(NamedTuple):
    """A context's id and its incarnation. Whatever outlives a wait keeps this in place of the id,
    and asks `matches` before it goes on."""

    id: str
    incarnation: int | None = None
    """None while any context with this id will do."""

    @classmethod
    def parse(cls, context_id: str, incarnation: str | None) -> ContextKey:
        """Read an `incarnation` of the HTTP API, which is a decimal number or `MISSING`."""
        if incarnation is None:
            return cls(context_id)
        return cls(context_id, _NO_INCARNATION if incarnation == MISSING else int(incarnation))

    @property
    def is_bound(self) -> bool:
        """Whether a context that is created from now on cannot be the one that is meant."""
        return self.incarnation is not None

    @property
    def has_existed(self) -> bool:
        """Whether a missing context must have been purged, and is not still to come."""
        return self.incarnation not in (None, _NO_INCARNATION)

    def matches(self, present: ContextKey) -> bool:
        """Whether the context that has the key `present` is the one that this key means."""
        return self.id == present.id and self.incarnation in (None, present.incarnation)


def was_purged(context_id: str) -> ContextNotFound:
    """The error for a request whose context is gone, whether or not another one has its id."""
    text = "The context that this request means was purged. Its id may now be another one's."
    return ContextNotFound(text, id=context_id)
