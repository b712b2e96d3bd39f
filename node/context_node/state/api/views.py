"""Results of reads: contexts, policies, windows, pages of a history, and frames of a stream.

Most are also the bodies of HTTP responses, so their docstrings are descriptions in the OpenAPI
document. A field that is `UNSET` is absent from the JSON.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import UNSET, Meta, UnsetType

from context_node.state.api.fields import (
    ANY_WINDOW,
    Budget,
    Count,
    Instructions,
    Ranges,
    Retention,
    Seq,
    Timestamp,
    Tools,
    Version,
)
from context_node.state.api.searches import Recall
from context_windows.compaction.explanations import State
from context_windows.messages.rewrites import Rewrite
from context_windows.preparation.fields import JsonObject


def shown_setting(json: bytes) -> Any:
    """Decode stored instructions or tools for a response. Return `UNSET` if there are none."""
    return msgspec.json.decode(json) if json else UNSET


class UsageSum(msgspec.Struct, frozen=True):
    """Tokens as providers counted them. `input_tokens` includes those of the cache, and
    `output_tokens` includes the reasoning."""

    input_tokens: Count
    output_tokens: Count
    cache_read_tokens: Count
    cache_write_tokens: Count
    reasoning_tokens: Count


class PolicyView(msgspec.Struct, frozen=True):
    """The policy of a context."""

    strategy: str | UnsetType = UNSET
    config: JsonObject | UnsetType = UNSET
    ref: str | UnsetType = UNSET
    generation: int | UnsetType = UNSET
    deleted: bool | UnsetType = UNSET
    recall: Recall | UnsetType = UNSET


class CompactionView(msgspec.Struct, frozen=True):
    """The status of a context's latest call to its summarizer or webhook. A `running` call times
    out at `until`. `failures` counts the failed calls since the last success, and the next call
    waits until `retry_at`."""

    state: Literal["running", "done", "failed"]
    covers: list[Seq]
    failures: Count
    until: Timestamp | UnsetType = UNSET
    last_error: str | UnsetType = UNSET
    retry_at: Timestamp | UnsetType = UNSET


class ContextView(msgspec.Struct, frozen=True):
    """A context's settings, counters and times. The settings are those in force, which the last
    call may have overridden.

    `used_tokens` is the size of the window, including `instructions_tokens` and `tools_tokens`.
    `preview` is the start of the first user message with text. `last_message_at` is null without
    messages. `instructions` and `tools` are returned only when you get, put or create a single
    context. For an API key without the scope `read` they are absent, `metadata` is empty, and
    `preview` is null.
    """

    id: str
    status: Literal["active", "tombstoned"]
    token_budget: int
    trigger_ratio: float
    target_ratio: float
    policy: PolicyView
    tokenizer: str
    metadata: JsonObject
    version: int
    revision: int
    incarnation: str
    last_seq: Count
    head_seq: Annotated[int, Meta(ge=0)]
    """The last message of the active branch."""
    archived_seq: Count
    used_tokens: Count
    created_at: Timestamp
    updated_at: Timestamp
    tombstoned_at: Timestamp | None
    usage: dict[str, UsageSum]
    """The total token usage of the messages on all branches, by model."""
    last_message_at: Timestamp | None
    preview: str | None
    own_settings: JsonObject
    """The context's own settings, which apply unless a request overrides them. A budget or
    tokenizer that comes from the model is omitted."""
    model: str | UnsetType = UNSET
    model_family: str | UnsetType = UNSET
    model_known: bool | UnsetType = UNSET
    warnings: list[str] | UnsetType = UNSET
    compaction: CompactionView | UnsetType = UNSET
    instructions_tokens: Count | UnsetType = UNSET
    tools_tokens: Count | UnsetType = UNSET
    instructions: Instructions | UnsetType = UNSET
    tools: Tools | UnsetType = UNSET
    retention: Retention | UnsetType = UNSET
    expires_at: Timestamp | UnsetType = UNSET
    cleared_seq: Count | UnsetType = UNSET
    """The seq up to which clearing the context has hidden messages from the model."""
    withheld_seq: Count | UnsetType = UNSET
    """Messages up to this seq are never quoted in the user's other chats, because they may mention
    a remembered fact that has since been deleted or corrected."""


class StoredContext(NamedTuple):
    """A context after a write, and whether that write created it."""

    is_created: bool
    view: ContextView


class ContextPage(NamedTuple):
    """A page of the list of contexts. `next_cursor` starts the next page; None at the end."""

    views: list[ContextView]
    next_cursor: str | None


class NamedPolicyView(msgspec.Struct, frozen=True):
    """A named policy. `generation` increases by one with each change. Without the scope `admin`,
    the parts of `config` that can hold credentials are `[redacted]`."""

    name: str
    generation: int
    strategy: str
    config: JsonObject
    token_budget: int | None
    trigger_ratio: float | None
    target_ratio: float | None
    tokenizer: str | None
    default: bool
    created_at: Timestamp
    updated_at: Timestamp
    instructions: Instructions | UnsetType = UNSET
    tools: Tools | UnsetType = UNSET
    retention: Retention | UnsetType = UNSET
    recall: Recall | UnsetType = UNSET
    retention_begins_at: Timestamp | UnsetType = UNSET
    """When the policy's `retention` starts to purge contexts that already existed when it was set.
    The delay leaves time to undo a mistake."""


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
    """For each message on the page that was edited or regenerated, the seqs of all its variants,
    including its own."""


class Segment(msgspec.Struct, frozen=True):
    """A range of messages, and how the window represents them: as themselves (`live`), by a
    `summary`, or not at all (`gap`)."""

    type: Literal["live", "summary", "gap"]
    from_seq: Seq
    to_seq: Seq


class Explained(msgspec.Struct, frozen=True):
    """Explains why a range of messages is in the window, or missing from it.

    The messages got their `state` at `version`. `reason` names the exceeded limit or the request
    that caused this. A `recalled` message is quoted before the user message `question_seq`.
    `identifiers` and `notes` are what the window still keeps of these messages, and `saved_tokens`
    is what compressing them has saved.
    """

    from_seq: Seq
    to_seq: Seq
    state: State
    version: Version | UnsetType = UNSET
    reason: str | UnsetType = UNSET
    question_seq: Seq | UnsetType = UNSET
    identifiers: list[str] | UnsetType = UNSET
    notes: list[str] | UnsetType = UNSET
    saved_tokens: Count | UnsetType = UNSET


class WindowMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The fields that describe a window in a response, such as its version and token count. They
    are the same for every message format."""

    version: Version
    last_seq: Count
    head_seq: Count
    token_budget: Budget
    used_tokens: Count
    tokenizer: str
    token_count: Count
    needs_compaction: bool
    over_budget: bool
    segments: list[Segment]
    prefix_hash: str
    stable_through_seq: Count
    rewritten_version: Annotated[int, Meta(ge=0)]
    """The version at which the window last changed other than by growing at its end, or 0 if it
    never has."""
    rewrites: tuple[Rewrite, ...] | UnsetType = UNSET
    """The messages whose stored reasoning may be invalid, because the window before them changed
    after the model wrote them. Each entry is [first seq, last seq, version of the change]."""
    over_budget_reason: str | UnsetType | None = UNSET
    forced: bool | UnsetType = UNSET
    model: str | UnsetType = UNSET
    model_family: str | UnsetType = UNSET
    model_known: bool | UnsetType = UNSET
    warnings: list[str] | UnsetType = UNSET
    explanation: list[Explained] | UnsetType = UNSET
    stale_thinking: list[Seq] | UnsetType = UNSET
    """The seqs of the messages whose reasoning the model would reject, because the messages before
    them have changed. Every format except `parts` already omits that reasoning. Present only if you
    read with `explain`."""
    cache_breakpoints: str | UnsetType = UNSET
    """Which provider's style of prompt cache breakpoints the model accepts, such as `anthropic`.
    Present only if you read with `explain`."""
    instructions_tokens: Count | UnsetType = UNSET
    tools_tokens: Count | UnsetType = UNSET
    base: str | UnsetType = UNSET
    """Identifies this window. Send it as `base` with your next read to get only what has changed.
    Present only if this request had a `base` too."""
    keep: dict[str, int | bool] | UnsetType = UNSET
    """If you asked only for the changes since your last window, what to reuse from each field of
    that window. A number means: keep that many leading elements, and append those in this response.
    `true` means that the field is unchanged and was not sent."""


class WindowJson(msgspec.Struct, frozen=True, array_like=True):
    """The encoded response to a read of a window, with its ETag. It has either the whole window, or
    only the changes since the client's last read."""

    pieces: list[bytes] | None
    """The response's JSON in chunks, which avoids copying a large window. None if the client's ETag
    shows that it already has this window."""
    etag: str
    version: int
    file_keys: frozenset[str] = frozenset()
    """The JSON has placeholders where the content of files belongs. Only those marked with one of
    these keys are real placeholders; see `file_stubs`."""

    @property
    def body(self) -> bytes | None:
        """The JSON in one piece."""
        return None if self.pieces is None else b"".join(self.pieces)


class TrialResult(msgspec.Struct, frozen=True):
    """The result of replaying a conversation under some settings: the size of its final window, and
    the messages that are left out (`leaves`)."""

    used_tokens: Count
    over_budget: bool
    leaves: Ranges
    summarized: list[tuple[int, int]]
    """The messages that have left the window but are covered by a summary or another
    replacement."""
    rewrites: Annotated[int, Meta(ge=0)]
    """How often the window changed other than by growing at its end."""
    stable_share: Annotated[float, Meta(ge=0, le=1)]
    """The share of all input tokens that a prompt cache could serve from the previous call."""
    window: Annotated[bytes, Meta(extra_json_schema=ANY_WINDOW)] | UnsetType = UNSET


class PolicyPreview(msgspec.Struct, frozen=True):
    """A conversation replayed under its present settings (`before`) and under the new ones. Of a
    very long conversation only the newest messages are replayed, from `from_seq` on."""

    from_seq: Seq
    last_seq: Count
    before: TrialResult
    after: TrialResult


@dataclass(frozen=True, slots=True)
class Frame:
    """One server-sent event for a client that follows a context. `event` is its type: message,
    delta or branch, which have a `seq`, or context, compaction, tombstoned, purged or gap. `data`
    is JSON."""

    event: str
    seq: int | None
    data: bytes


class Totals(msgspec.Struct, frozen=True, gc=False):
    """The number and total size of a set of contexts. Deleted contexts count until they are
    purged."""

    contexts: int = 0
    messages: int = 0
    bytes: int = 0
    """The uncompressed size of one copy of the contexts, as counted for storage limits."""

    def __add__(self, other: "Totals") -> "Totals":
        return Totals(
            self.contexts + other.contexts, self.messages + other.messages, self.bytes + other.bytes
        )
