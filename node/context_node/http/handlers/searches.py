"""Handlers that search messages."""

import msgspec
from aiohttp import web

from context_node.contexts.api.searches import Hits, SearchContexts
from context_node.http import tenants
from context_node.http.environment import ENVIRONMENT
from context_node.http.handlers.messages import shown_branch
from context_node.http.requests import IDENTITY, read_context_id, read_query
from context_node.http.responses import json_response
from context_node.http.schema.queries import parse_with_metadata
from context_node.http.schema.searches import (
    ContextsSearchQuery,
    SearchQuery,
    SearchResponse,
    SearchResult,
)


async def in_context(request: web.Request) -> web.Response:
    """GET /v1/contexts/{id}/search"""
    context_id, query = read_context_id(request), read_query(request, SearchQuery)
    service = request.app[ENVIRONMENT].service
    return _response(
        await service.searches.search(context_id, query.q, query.limit, shown_branch(query))
    )


async def in_contexts(request: web.Request) -> web.Response:
    """GET /v1/search"""
    query, metadata = parse_with_metadata(request.rel_url.raw_query_string, ContextsSearchQuery)
    prefix = tenants.listed_prefix(request[IDENTITY], query.prefix)
    if prefix is None:
        return _response(Hits([], True))
    operation = SearchContexts(query.q, prefix, metadata, query.limit, query.per_context)
    return _response(await request.app[ENVIRONMENT].service.searches.search_contexts(operation))


def _response(hits: Hits) -> web.Response:
    results = [SearchResult(**msgspec.structs.asdict(hit)) for hit in hits.results]
    return json_response(
        200, msgspec.json.encode(SearchResponse(results, hits.is_complete, hits.embeddings))
    )
