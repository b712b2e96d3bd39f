"""Results of reads: contexts, policies, windows, pages of a history, and frames of a stream.

Field names are those of the HTTP API. Times are milliseconds since the Unix epoch.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import msgspec

from context_node.contexts.api.recall import RecallSettings
from context_node.contexts.api.usage import Sums


class PolicyView(msgspec.Struct, frozen=True, omit_defaults=True):
    """A context's policy as it was given. `deleted` marks a named policy that was deleted."""

    strategy: str | None = None
    config: dict[str, Any] | None = None
    ref: str | None = None
    generation: int | None = None
    deleted: bool = False
    recall: RecallSettings | None = None


class CompactionView(msgspec.Struct, frozen=True):
    """The newest run of the external compactor the state machine."""

    state: Literal["running", "done", "failed"]
    covers: tuple[int, int]
    until_ms: int
    """The deadline of a running one; else 0."""
    failures: int
    """Failures since the last success."""
    last_error: str
    retry_at_ms: int
    """No run begins before this time; 0 if one may begin at once."""


class ContextView(msgspec.Struct, frozen=True):
    """A context as GET returns it. `used_tokens` is the size of its window."""

    id: str
    status: Literal["active", "tombstoned"]
    token_budget: int
    trigger_ratio: float
    target_ratio: float
    policy: PolicyView
    tokenizer: str
    metadata: dict[str, Any]
    version: int
    revision: int
    incarnation: str
    last_seq: int
    head_seq: int
    archived_seq: int
    used_tokens: int
    created_at_ms: int
    updated_at_ms: int
    tombstoned_at_ms: int | None
    model: str = ""
    alias: str = ""
    compaction: CompactionView | None = None
    instructions_tokens: int = 0
    tools_tokens: int = 0
    instructions: bytes = b""
    """Its own, as JSON, like `tools`. Only GET and PUT of one context have the two."""
    tools: bytes = b""
    usage: Sums = ()
    last_message_at_ms: int = 0
    """Without a message it is the time of creation."""
    preview: str = ""
    forked_from: tuple[str, int] | None = None
    """The id of the source, and the last message that the fork has from it."""
    retention: str = ""
    """Its own."""
    expires_at_ms: int | None = None


class StoredContext(NamedTuple):
    """A context after a write, and whether that write created it."""

    is_created: bool
    view: ContextView


class ContextPage(NamedTuple):
    """A page of the list of contexts. `next_cursor` starts the next page; None at the end."""

    views: list[ContextView]
    next_cursor: str | None


class TakenRange(msgspec.Struct, frozen=True):
    """A range that a worker must replace until `until_ms`. Its replacement is valid if no message
    of the range was rewritten after `version`."""

    context_id: str
    policy: str
    covers: tuple[int, int]
    version: int
    incarnation: int
    until_ms: int
    used_tokens: int
    """What the range costs in the window."""
    max_tokens: int
    """The maximum size of the replacement."""
    tokenizer: str
    model: str
    messages: bytes
    """A JSON array."""


class NamedPolicyView(msgspec.Struct, frozen=True):
    """A named policy. `generation` grows by one with each change."""

    name: str
    generation: int
    strategy: str
    config: dict[str, Any]
    token_budget: int | None
    trigger_ratio: float | None
    target_ratio: float | None
    tokenizer: str | None
    default: bool
    created_at_ms: int
    updated_at_ms: int
    instructions: bytes = b""
    """As JSON, like `tools`; no bytes if there are none."""
    tools: bytes = b""
    retention: str = ""
    recall: RecallSettings | None = None


@dataclass(frozen=True, slots=True)
class Page:
    """Messages of a history as JSON, in the requested order. `next_seq` starts the next page; None
    at the end."""

    messages: Sequence[bytes]
    last_seq: int
    next_seq: int | None
    head_seq: int
    previous: int | None
    """The oldest seq of the page, if there are older messages."""
    next: int | None
    """The newest seq of the page, if there are newer messages."""
    siblings: dict[int, list[int]]
    """See `Tree.siblings`."""


class RenderedWindow(msgspec.Struct, frozen=True, array_like=True):
    """A window or a patch, with the window's ETag."""

    pieces: list[bytes] | None
    """The JSON, not joined because it may be large. None if the caller has this ETag."""
    etag: str
    version: int
    file_keys: frozenset[str] = frozenset()
    """The keys of the stubs in `pieces`; see `file_stubs`."""

    @property
    def body(self) -> bytes | None:
        """The JSON in one piece."""
        return None if self.pieces is None else b"".join(self.pieces)


class WindowChange(msgspec.Struct, frozen=True):
    """What a rewrite would do to a window at `version`. `leaves` and `returns` are ranges of
    messages; `window` is the new window as JSON."""

    version: int
    tokens_before: int
    tokens_after: int
    leaves: list[tuple[int, int]]
    returns: list[tuple[int, int]]
    window: bytes | None = None


class TrialResult(msgspec.Struct, frozen=True):
    """What a policy does to a conversation. All fields but `rewrites` and `stable_share` describe
    its last window."""

    used_tokens: int
    over_budget: bool
    leaves: list[tuple[int, int]]
    """The messages that it does not have, as ranges."""
    window: bytes | None
    """As JSON."""
    rewrites: int
    """How often the policy changed the window before its end."""
    stable_share: float
    """The share of all tokens sent to the model that the call before had sent at the same
    position."""
    summarized: list[tuple[int, int]]
    """The messages of `leaves` that a replacement of an external compactor stands for."""


class PolicyPreview(msgspec.Struct, frozen=True):
    """A conversation under the present settings and under others, from message `from_seq` on."""

    from_seq: int
    last_seq: int
    before: TrialResult
    after: TrialResult


@dataclass(frozen=True, slots=True)
class Frame:
    """A frame of a stream. `event` is message, delta, branch, context, compaction, tombstoned,
    purged or gap; `seq` is set for the first three; `data` is JSON."""

    event: str
    seq: int | None
    data: bytes


class Totals(msgspec.Struct, frozen=True, gc=False):
    """How much some contexts hold. Deleted contexts count until they are purged."""

    contexts: int = 0
    messages: int = 0
    bytes: int = 0
    """The sum of `context_size_bytes`."""

    def __add__(self, other: "Totals") -> "Totals":
        return Totals(
            self.contexts + other.contexts, self.messages + other.messages, self.bytes + other.bytes
        )
