"""The requests and responses of searches."""

from typing import Annotated

import msgspec
from msgspec import Meta

from context_node.contexts.api.searches import Coverage
from context_node.http.schema.fields import Count, Seq, Timestamp
from context_node.http.schema.queries import Branches, Through

Text = Annotated[str, Meta(description="Any text. A message needs only one of its words.")]
Limit = Annotated[int, Meta(ge=1, le=100, description="Maximum number of results.")]


class SearchQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    q: Text
    limit: Limit = 20
    branch: Branches = "active"
    through: Through | None = None


class ContextsSearchQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    q: Text
    prefix: Annotated[str, Meta(max_length=256, description="Beginning of the id.")] = ""
    limit: Limit = 20
    per_context: Annotated[
        int, Meta(ge=1, le=100, description="Maximum number of results from one context.")
    ] = 3


class SearchResult(msgspec.Struct, frozen=True):
    """A message that matches. `role`, `snippet` and `inserted_at` are null if only the archive has
    the message, and it cannot be read now."""

    context_id: str
    seq: Seq
    score: Annotated[float, Meta(description="Higher is better. Only for this one response.")]
    role: str | None
    snippet: Annotated[str, Meta(description="Plain text; escape it for HTML.")] | None
    highlights: Annotated[
        list[tuple[Count, Count]],
        Meta(description="The matches in `snippet`, as [start, end) in Unicode code points."),
    ]
    inserted_at: Timestamp | None


class SearchResponse(msgspec.Struct, frozen=True):
    """The results, the best first. `complete` is false if some messages were not searched: there
    are too many contexts, or the index is still being built."""

    results: list[SearchResult]
    complete: bool
    embeddings: Annotated[
        Coverage,
        Meta(
            description="Whether meanings were compared too. `partial`: not those of all messages."
            " `unavailable`: the model failed or was late."
        ),
    ]
