"""Handlers that search messages."""

from context_node.contexts.api.searches import Hits, SearchContexts
from context_node.http import tenants
from context_node.http.calls import Call
from context_node.http.handlers.messages import shown_branch
from context_node.http.routing import CONTEXT, HANDLER, PATH, READ, Routes
from context_node.http.schema.queries import ContextsSearchQuery, SearchQuery

routes = Routes("Search")


@routes.add("GET", CONTEXT + "/search", READ, PATH, errors=(404, 422))
async def search_context(call: Call, context_id: str, query: SearchQuery) -> Hits:
    """Search the history of a context.

    It finds text, calls and results, also of messages that have left the window or are only in the
    archive."""
    branch = shown_branch(query)
    return await call.service.searches.search(context_id, query.q, query.limit, branch)


@routes.add("GET", "/v1/search", READ, HANDLER, errors=(422,))
async def search_contexts(call: Call, query: ContextsSearchQuery, filters: dict[str, str]) -> Hits:
    """Search the histories of many contexts.

    `prefix` and `metadata.KEY=VALUE` select them as for a list. It searches the active branch of
    each, and no deleted context."""
    prefix = tenants.listed_prefix(call.identity, query.prefix)
    if prefix is None:
        return Hits([], True, "off")
    operation = SearchContexts(query.q, prefix, filters, query.limit, query.per_context)
    return await call.service.searches.search_contexts(operation)
