"""Guesses the source of a fork that has no record of its ancestors. This module is pure.

Such a fork was made before feature level 7, or imported from an export of that time. Only its
metadata names its source, so the link is lost if an app removes those fields. For what happens at
its purge, see `state/apply/earlier_sources.py`.
"""

from collections.abc import Mapping
from typing import Any

from context_node.state.api.requests import FORKED_AT_SEQ, FORKED_FROM, ListContexts
from context_node.state.api.views import ContextView
from context_node.state.shard.index_terms import field_term


def candidates(source_id: str, prefix: str) -> ListContexts:
    """Return the request that lists a context's forks. Check each result with `inherited_seq`."""
    return ListContexts(prefix, "any", {FORKED_FROM: source_id})


def term(source_id: str) -> int:
    """Return the index term of the candidates, except for those with too many fields."""
    return field_term(FORKED_FROM, source_id)


def inherited_seq(fork: ContextView, source_created_at: str) -> int | None:
    """Return the last seq that a candidate has copied, or None if it is no older fork of the
    context that was created at this time."""
    if fork.ancestry and fork.ancestry.ancestors:
        return None
    if fork.created_at < source_created_at:
        return None  # It comes from an earlier context with the same id.
    return copied_seq(fork.metadata)


def source_id(metadata: Mapping[str, Any]) -> str | None:
    """Return the id of the context that a fork was made from."""
    return named if type(named := metadata.get(FORKED_FROM)) is str else None


def copied_seq(metadata: Mapping[str, Any]) -> int | None:
    """Return the last seq that a fork has copied from its source."""
    return seq if type(seq := metadata.get(FORKED_AT_SEQ)) is int else None
