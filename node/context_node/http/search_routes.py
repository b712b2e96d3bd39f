"""The routes that search messages."""

from context_node.http.handlers import searches
from context_node.http.routing import Confinement, Route
from context_node.http.schema.searches import ContextsSearchQuery, SearchQuery, SearchResponse
from context_node.security.key_format import Scope


def search_routes() -> tuple[Route, ...]:
    return (
        Route(
            method="GET", path="/v1/contexts/{id}/search", name="searchContext", tag="Search",
            scope=Scope.READ, confinement=Confinement.PATH,
            summary="Search the history of a context",
            description="It finds text, calls and results, also of messages that have left the "
            "window or are only in the archive.",
            handler=searches.in_context, query=SearchQuery, responses={200: SearchResponse},
            errors=(400, 401, 403, 404, 422, 503),
        ),
        Route(
            method="GET", path="/v1/search", name="searchContexts", tag="Search",
            scope=Scope.READ, confinement=Confinement.HANDLER,
            summary="Search the histories of many contexts",
            description="`prefix` and `metadata.KEY=VALUE` select them as for a list. It searches "
            "the active branch of each, and no deleted context.",
            handler=searches.in_contexts, query=ContextsSearchQuery,
            responses={200: SearchResponse}, errors=(400, 401, 403, 422, 503),
        ),
    )  # fmt: skip
