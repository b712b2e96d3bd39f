"""The requests and results of searches."""

from collections.abc import Iterable, Mapping
from typing import Literal, get_args

import msgspec

Coverage = Literal["off", "complete", "partial", "unavailable"]
"""How vectors took part in a search: the node has no model; all sealed messages were compared; some
were not; or the model failed or was late, so that only keywords counted."""


def least_coverage(parts: Iterable[Coverage]) -> Coverage:
    """That of a search with these parts."""
    return max(parts, key=get_args(Coverage).index, default="off")


class SearchContexts(msgspec.Struct, frozen=True):
    """A search in the active branches of the active contexts that a list with this `prefix` and
    `metadata` has. `limit` and `per_context` are in [1, 100]."""

    text: str
    prefix: str = ""
    metadata: Mapping[str, str] = {}
    limit: int = 20
    per_context: int = 3


class Hit(msgspec.Struct, frozen=True):
    """A message that matches. If only the archive has it, and that cannot be read, the fields with
    defaults keep them."""

    context_id: str
    seq: int
    score: float
    role: str | None = None
    snippet: str | None = None
    highlights: list[tuple[int, int]] = []
    """[start, end) of the matches in `snippet`, in code points."""
    inserted_at: str | None = None


class Hits(msgspec.Struct, frozen=True):
    """The results of a search, the best first."""

    results: list[Hit]
    is_complete: bool
    """False if there were too many contexts, or an index still lacks messages."""
    embeddings: Coverage = "off"
