"""The requests and results of searches, the settings of recall, and what an append reports."""

from collections.abc import Iterable, Mapping
from typing import Annotated, Literal, get_args

import msgspec

from context_node.state.api.fields import Count, Seq, Timestamp

Coverage = Literal["off", "complete", "partial", "unavailable"]
"""How far a search used embeddings: `off` without an embedding model, `complete` for all finished
messages, `partial` for some, and `unavailable` if the model failed or timed out."""


def least_coverage(parts: Iterable[Coverage]) -> Coverage:
    """Combine the embedding coverage of several partial searches, by taking the worst."""
    return max(parts, key=get_args(Coverage).index, default="off")


class SearchContexts(msgspec.Struct, frozen=True):
    """Search the contexts that match `prefix` and `metadata`. Deleted contexts and inactive
    branches are skipped. `limit` and `per_context` are in [1, 100]."""

    text: str
    prefix: str = ""
    metadata: Mapping[str, str] = {}
    limit: int = 20
    per_context: int = 3


class Hit(msgspec.Struct, frozen=True):
    """A message that matches. `role`, `snippet` and `inserted_at` are null if only the archive has
    the message, and it cannot be read now."""

    context_id: str
    seq: Count
    """The seq of the matching message. It is 0, with the role `title`, if the context's title
    matches."""
    score: float
    """The relevance, where higher is better. Scores are comparable only within one response."""
    role: str | None
    snippet: str | None
    """An excerpt around the match, as plain text. Escape it for HTML."""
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
    """Whether the search also used embeddings. `partial`: only for some messages. `unavailable`:
    the embedding model failed or timed out."""


PROFILE_CHARS_MAX, ENTRY_CHARS_MAX = 4_000, 500


class Source(msgspec.Struct, frozen=True):
    """Identifies a message in a context. A fact in a profile may come from this message or any
    earlier one."""

    context_id: str
    seq: Seq


class ProfileEntry(msgspec.Struct, frozen=True):
    """A fact about a user. `sources` lists the contexts in which this fact or an earlier version
    was written, each with its newest message at that time. The fact is erased if one of these
    contexts is purged, or a message up to that one is erased."""

    id: Seq
    text: str
    inserted_at: Timestamp
    sources: list[Source]


class Profile(msgspec.Struct, frozen=True):
    """What is remembered about a user, the oldest first. The context `context_id` stores it."""

    context_id: str
    entries: list[ProfileEntry]
    chars_max: Count
    """The maximum total length of all entries, in characters."""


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
"""Why nothing was recalled. `not_needed`: the window has all messages or, with `auto`, a good
enough match. `no_match`: nothing outside the window matches. `no_room`: the messages that must stay
fill the budget. The other values mean that the search failed or is off."""

TOKENS_MAX = 32_000
"""The maximum tokens that one recall may add to a window. The quotes are stored in the context's
record."""


class Recall(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Brings back messages that have left the window, as a block of at most `tokens` before a
    user's message. `when` is `always`, `asked` (only for an append with `recall=true`) or `auto`,
    the default: if the best match outside the window scores more than `ratio` times as much as
    the best one in it. By default `tokens` follows the budget, and `ratio` is 1.5, or 1 from a
    budget of 8,000 on.

    With `scope`, a key of the metadata such as `user`, it also searches the other contexts that
    have the same value there. The first question also gets that user's profile.
    A context with the metadata `"memory": false` stays out."""

    when: When | None = None
    tokens: Annotated[int, msgspec.Meta(ge=64, le=TOKENS_MAX)] | None = None
    ratio: Annotated[float, msgspec.Meta(ge=0, le=100)] | None = None
    scope: Annotated[str, msgspec.Meta(min_length=1, max_length=128)] | None = None


class RecallResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """The messages that were recalled for the question, and the size of their block. If there is
    none, `skipped` says why. Only for a key with the scope `read`."""

    seqs: tuple[Seq, ...]
    tokens: Count
    skipped: Skipped | msgspec.UnsetType = msgspec.UNSET
    embeddings: Coverage | msgspec.UnsetType = msgspec.UNSET
    """Whether the search also used embeddings. Present only if the node has an embedding model."""
    other_contexts: tuple[str, ...] = ()
    """The ids of the other contexts from which messages were quoted."""
    partial: bool = False
    """Whether some of the scope was not searched, because a shard was slow or unavailable, or
    because the user's other contexts kept changing."""
    profile: Literal["added", "no_room"] | msgspec.UnsetType = msgspec.UNSET
    """Whether the user's profile was added to the window. It is added whole or not at all."""


def skipped(reason: Skipped) -> RecallResult:
    """Return a result that says why nothing was recalled."""
    return RecallResult((), 0, reason)
