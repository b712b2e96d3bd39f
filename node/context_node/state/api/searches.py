"""Types for searching messages, and for recall, which quotes relevant older messages in the window
when a user asks a question."""

from collections.abc import Iterable, Mapping
from typing import Annotated, Literal, get_args

import msgspec

from context_node.state.api.fields import Count, Seq, Timestamp

Coverage = Literal["off", "complete", "partial", "unavailable"]
"""How far a search used embeddings: `off` without an embedding model, `complete` for all finished
messages, `partial` for some, and `unavailable` if the model failed or timed out."""


def least_coverage(parts: Iterable[Coverage]) -> Coverage:
    """Return how fully a search used embeddings, given that status for each of its sub-searches.
    The worst status wins: `complete` and `partial` give `partial`."""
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
    """Return a search result with only the message's location and score, without its role, snippet
    or time."""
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
    """A message from which something was copied or learned. As the source of a remembered fact
    about a user, it stands for the whole conversation up to that message."""

    context_id: str
    seq: Seq


class ProfileEntry(msgspec.Struct, frozen=True):
    """A remembered fact about a user. `sources` lists the chats in which the fact was written or
    corrected, each with the seq that the chat had reached. Purging such a chat, or erasing a
    message up to that seq, erases the fact too."""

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
"""Why no older messages were quoted in the window for a user's question. `not_needed`: the window
already has all messages, or a good enough match. `no_match`: nothing outside the window matches.
`no_room`: the messages that must stay fill the budget. The other values mean that the search failed
or is off."""

TOKENS_MAX = 32_000
"""The maximum tokens of older messages that may be quoted in a window for one user question. It is
limited because the quotes are stored with the context."""


class Recall(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Settings for recall: when a user writes, the store searches the messages that have left the
    window, and quotes the best matches before the user's message.

    `tokens` limits the quotes, and by default follows the budget. `when` is `always`, `asked` (only
    for an append with `recall=true`) or `auto`, the default. `auto` recalls if the best match
    outside the window scores more than `ratio` times the best match inside. `ratio` defaults to
    1.5, or to 1 for budgets of 8,000 and more.

    `scope` names a metadata field, such as `user`. Contexts with the same value in that field are
    searched too, and a chat's first question also gets the facts remembered about that user. A
    context opts out with the metadata `"memory": false`.
    """

    when: When | None = None
    tokens: Annotated[int, msgspec.Meta(ge=64, le=TOKENS_MAX)] | None = None
    ratio: Annotated[float, msgspec.Meta(ge=0, le=100)] | None = None
    scope: Annotated[str, msgspec.Meta(min_length=1, max_length=128)] | None = None


class RecallResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """The older messages that an append has quoted in the window to help answer the user's
    question, and their size in tokens. If there are none, `skipped` says why. Returned only to API
    keys with the scope `read`."""

    seqs: tuple[Seq, ...]
    tokens: Count
    skipped: Skipped | msgspec.UnsetType = msgspec.UNSET
    embeddings: Coverage | msgspec.UnsetType = msgspec.UNSET
    """Whether the search also used embeddings. Present only if the node has an embedding model."""
    other_contexts: tuple[str, ...] = ()
    """The ids of the other contexts from which messages were quoted."""
    partial: bool = False
    """Whether some of the user's other contexts could not be searched, because they kept changing
    or their shard was slow or unavailable."""
    profile: Literal["added", "no_room"] | msgspec.UnsetType = msgspec.UNSET
    """Whether the user's profile was added to the window. It is added whole or not at all."""


def skipped(reason: Skipped) -> RecallResult:
    """Return a result that says why nothing was recalled."""
    return RecallResult((), 0, reason)
