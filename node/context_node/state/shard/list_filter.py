"""Filters and orders lists of contexts, either by testing one context or by index lookups.

Invariant: every context that `matches` is found by one of the `searches`.
"""

from typing import Any, NamedTuple

import msgspec

from context_node.state.api.requests import ListContexts, ListOrder
from context_node.state.shard import index_terms as terms
from context_node.state.shard.context import STATUSES, ContextMeta, problems
from context_node.state.shard.sharing import is_profile

CHECKPOINTS_SIGN = "~langgraph:"
"""Marks the ids of the contexts in which the Python client stores LangGraph's checkpoints."""

Position = tuple[int, str]
"""A context's sort key in a list: the negated time in Unix milliseconds (0 when sorting by id), and
the id."""


class Search(NamedTuple):
    """An index lookup for the contexts that have all `terms`. Unless `is_exact`, its results must
    still be checked against the filter."""

    terms: tuple[int, ...]
    is_exact: bool


class ListFilter:
    """The filter of a request that lists contexts."""

    def __init__(self, request: ListContexts) -> None:
        self.order = request.order
        self.prefix = request.prefix
        self.statuses = [
            number for number, name in enumerate(STATUSES) if request.status in (name, "any")
        ]
        self._request = request

    def matches(self, context_id: str, meta: ContextMeta) -> bool:
        """Return whether a context has the status, id prefix, metadata and problem that the request
        asks for."""
        if meta.status not in self.statuses or not context_id.startswith(self.prefix):
            return False
        if self._request.attention and self._request.attention not in problems(meta):
            return False
        wanted = self._request.metadata
        present = msgspec.json.decode(meta.metadata) if wanted else {}
        return all(name in present and _equals(present[name], wanted[name]) for name in wanted)

    def skips(self, context_id: str) -> bool:
        """Return whether to leave a context out of the list because it is not a chat. LangGraph
        checkpoints are left out unless the prefix asks for them. Contexts that store a user's
        remembered facts are left out when filtering by metadata."""
        request = self._request
        # Erasures and exports list all statuses, and must find every context.
        if request.status == "any":
            return False
        if CHECKPOINTS_SIGN in context_id:
            return CHECKPOINTS_SIGN not in self.prefix
        return bool(request.metadata) and is_profile(context_id)

    def searches(self) -> list[Search]:
        """Return the index lookups that find all matching contexts. The caller must still check
        `statuses` and `prefix`."""
        request, is_exact = self._request, True
        problem = [terms.problem_term(request.attention)] if request.attention else []
        if not request.metadata:
            return [Search((*problem,), is_exact)]
        fields = [*problem]
        spellings: list[list[int]] = [[]]
        for name, text in request.metadata.items():
            if (number := terms.number_text(text)) == text:
                fields.append(terms.field_term(name, text))
            else:  # "1.0" finds that text, and the number 1, but not the text "1"
                spellings = [[terms.field_term(name, each)] for each in (text, number)]
                is_exact = False
        narrow = [Search((*spelling, *fields), is_exact) for spelling in spellings]
        # The metadata of a context with very many fields is not indexed, so it may always match.
        return [*narrow, Search((terms.WIDE,), False)]


def position(order: ListOrder, context_id: str, meta: ContextMeta) -> Position:
    """Where a context is in a list with this order."""
    if order == "id":
        return 0, context_id
    return -(meta.updated_at_ms if order == "-updated_at" else meta.last_message_at_ms), context_id


def _equals(value: Any, text: str) -> bool:
    """Compare a JSON value with the text of a query: numbers by value, other scalars by text."""
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    return terms.scalar_text(value) == (terms.number_text(text) if is_number else text)
