"""Types for message search and for recall. Recall is an automatic search that adds old messages to
the window when they are relevant to the user's question."""

from collections.abc import Iterable, Mapping
from typing import Annotated, Literal, get_args

import msgspec

from context_node.state.api.fields import Count, Seq, Timestamp

Coverage = Literal["off", "complete", "partial", "unavailable"]
"""Whether a search could use embeddings in addition to keywords.

- `off`: no embedding model is configured.
- `complete`: all finished messages had embeddings.
- `partial`: only some messages had embeddings.
- `unavailable`: the embedding model failed or timed out.
"""


def least_coverage(parts: Iterable[Coverage]) -> Coverage:
    """Return how fully a merged search could use embeddings: the worst status among its parts. For
    example, if all messages had embeddings in one part (`complete`) but only some in another
    (`partial`), the result is `partial`."""
    return max(parts, key=get_args(Coverage).index, default="off")


class SearchContexts(msgspec.Struct, frozen=True):
    """A request to search for `text` in the messages of many contexts, selected by id `prefix` and
    `metadata`.

    `limit` caps the total number of results, and `per_context` the number from one context. Both
    are in [1, 100]. Deleted contexts are skipped, and so are messages that are not on a chat's
    current branch.
    """

    text: str
    prefix: str = ""
    metadata: Mapping[str, str] = {}
    limit: int = 20
    per_context: int = 3


class Hit(msgspec.Struct, frozen=True):
    """One search result: a message that matches the query. `role`, `snippet` and `inserted_at` are
    null if the message has moved to the archive and the archive is unavailable."""

    context_id: str
    seq: Count
    """The seq of the matching message. If the match is in the context's title instead, this is 0
    and `role` is `title`."""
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
    """The results of a search, best match first. `complete` is false if some messages were not
    searched, because there are too many contexts or the index is still being built."""

    results: list[Hit]
    complete: bool
    embeddings: Coverage
    """Whether the search used embeddings in addition to keywords. `partial` means that only some
    messages had embeddings, and `unavailable` that the embedding model failed or timed out."""


PROFILE_CHARS_MAX, ENTRY_CHARS_MAX = 4_000, 500


class Source(msgspec.Struct, frozen=True):
    """A reference to the message from which recalled text was taken.

    It also records where a fact about a user was learned. In that case it stands for the whole chat
    up to this message.
    """

    context_id: str
    seq: Seq


class ProfileEntry(msgspec.Struct, frozen=True):
    """A fact that is remembered about a user across chats.

    `sources` lists the chats in which the fact was learned or corrected, each as a context id and
    its last seq at the time. If a message up to that seq is erased or purged from such a chat, the
    fact is erased too.
    """

    id: Seq
    text: str
    inserted_at: Timestamp
    sources: list[Source]


class Profile(msgspec.Struct, frozen=True):
    """The facts that are remembered about a user across chats, oldest first. `context_id` names the
    context in which they are stored."""

    context_id: str
    entries: list[ProfileEntry]
    chars_max: Count
    """The maximum total length, in characters, of the facts that can be remembered about one
    user."""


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
"""When a user asks a question, the store can search older messages and quote them in the window.
These are the reasons why it may quote nothing:

- `not_needed`: the window already has all messages, or a good enough match.
- `no_match`: nothing outside the window matches.
- `no_room`: the token budget has no room for quotes.
- Any other value: the search failed or is turned off.
"""

TOKENS_MAX = 32_000
"""The most tokens that recall may add to a window for one question. There is a limit because the
added text is stored with the context."""


class Recall(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Settings for recall, which reminds the model of messages that have left the window. When a
    user writes, the store searches those messages and quotes the best matches before the user's
    message.

    - `when` is `always`, `asked` (only for an append with `recall=true`) or `auto`, the default.
    - `tokens` limits the size of the quotes. The default depends on the token budget.
    - `ratio` is the threshold for `auto`: the best match outside the window must score more than
      this many times the best match inside. The default is 1.5, or 1 for budgets of 8,000 and more.
    - `scope` names a metadata field, such as `user`. Chats with the same value in it are searched
      too. A chat's first question then also gets the facts remembered about that user. A chat opts
      out with the metadata `"memory": false`.
    """

    when: When | None = None
    tokens: Annotated[int, msgspec.Meta(ge=64, le=TOKENS_MAX)] | None = None
    ratio: Annotated[float, msgspec.Meta(ge=0, le=100)] | None = None
    scope: Annotated[str, msgspec.Meta(min_length=1, max_length=128)] | None = None


class RecallResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """Lists the older messages that the store found and quoted in the window to help answer a new
    user message. `tokens` is the size of the quotes. If nothing was quoted, `skipped` says why.
    Returned only to API keys with the scope `read`."""

    seqs: tuple[Seq, ...]
    tokens: Count
    skipped: Skipped | msgspec.UnsetType = msgspec.UNSET
    embeddings: Coverage | msgspec.UnsetType = msgspec.UNSET
    """Whether embeddings were used, in addition to keywords, to find older messages that are
    relevant to the user's question. Present only if the node has an embedding model."""
    other_contexts: tuple[str, ...] = ()
    """The ids of the user's other chats from which messages were quoted in this chat's window."""
    partial: bool = False
    """True if recall could not search all of the user's other chats. A chat is skipped if it keeps
    changing, or if its shard is slow or unavailable."""
    profile: Literal["added", "no_room"] | msgspec.UnsetType = msgspec.UNSET
    """Whether the facts remembered about the user were added to the window. `no_room` means that
    they did not all fit, so none were added."""


def skipped(reason: Skipped) -> RecallResult:
    """Build the result of a recall that added no earlier messages to the window. `reason` says why,
    such as "no_match"."""
    return RecallResult((), 0, reason)
