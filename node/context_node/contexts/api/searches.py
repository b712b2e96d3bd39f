"""The requests and results of searches, the settings of recall, and what an append reports."""

from collections.abc import Iterable, Mapping
from typing import Literal, get_args

import msgspec

from context_node.contexts.api.fields import Count, Seq, Timestamp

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
    """A message that matches. `role`, `snippet` and `inserted_at` are null if only the archive has
    the message, and it cannot be read now."""

    context_id: str
    seq: Seq
    score: float
    """Higher is better. Only for this one response."""
    role: str | None
    snippet: str | None
    """Plain text; escape it for HTML."""
    highlights: list[tuple[Count, Count]]
    """The matches in `snippet`, as [start, end) in Unicode code points."""
    inserted_at: Timestamp | None


def bare_hit(context_id: str, seq: int, score: float) -> Hit:
    """A hit whose message has not been read."""
    return Hit(context_id, seq, score, role=None, snippet=None, highlights=[], inserted_at=None)


class Hits(msgspec.Struct, frozen=True):
    """The results, the best first. `complete` is false if some messages were not searched: there
    are too many contexts, or the index is still being built."""

    results: list[Hit]
    complete: bool
    embeddings: Coverage
    """Whether meanings were compared too. `partial`: not those of all messages. `unavailable`: the
    model failed or was late."""


When = Literal["asked", "auto", "always"]

Skipped = Literal[
    "not_needed",
    "no_match",
    "no_room",
    "timeout",
    "archive_unavailable",
    "search_off",
    "search_failed",
]
"""Why a question has no block. `not_needed`: the window has all messages, or with `auto` a match
that is good enough. `no_match`: no message outside the window matches. `no_room`: the messages that
must stay leave none. With the others the search gave no result."""

TOKENS_MAX = 32_000
"""Maximum of `RecallSettings.tokens`. The record of a context has the blocks of its window."""


class RecallSettings(msgspec.Struct, frozen=True):
    """For which questions a policy brings back messages that have left the window."""

    when: When = "auto"
    tokens: int | None = None
    """Maximum size of a block, [64, `TOKENS_MAX`]; None follows the budget."""
    ratio: float | None = None
    """`auto` recalls if the best message outside the window scores more than so many times as much
    as the best one in it; None follows the budget."""


class RecallResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """The messages in the block of a question and its size, or why it has none."""

    seqs: tuple[int, ...]
    tokens: int
    skipped: Skipped | None = None
    embeddings: Coverage = "off"
    """Of its search, if there was one."""


def skipped(reason: Skipped) -> RecallResult:
    """The result for a question without a block."""
    return RecallResult((), 0, reason)
