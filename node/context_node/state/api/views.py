"""The types that reads return: contexts, policies, windows, pages of messages and stream events.

Most are also the bodies of HTTP responses, so their docstrings appear in the OpenAPI document. A
field that is `UNSET` is absent from the JSON.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
from msgspec import UNSET, Meta, UnsetType

from context_node.state.api.ancestry import Ancestry
from context_node.state.api.context_keys import ContextKey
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
from context_node.state.api.sent import SentView
from context_windows.compaction.explanations import State
from context_windows.messages.rewrites import Rewrite
from context_windows.preparation.fields import JsonObject

TurnState = Literal[
    "waiting",
    "running",
    "paused",
    "completed",
    "length",
    "step_limit",
    "stopped",
    "failed",
    "abandoned",
]


class TurnView(msgspec.Struct, frozen=True):
    """A context's newest turn: one or more questions, and the answer to them."""

    id: str
    """The id of its first question."""
    state: TurnState
    """`waiting` for a worker, `running`, `paused` until a person has decided about a tool call, or
    how its answer has ended."""
    seq: Count
    """Its newest message."""
    waiting: Count = 0
    """How many questions no turn has begun to answer yet."""
    undecided: tuple[str, ...] | UnsetType = UNSET
    """While it is paused: the ids of the tool calls that wait for a decision. For a tool part of
    a UI message, that is the id of its approval."""
    approved: tuple[str, ...] | UnsetType = UNSET
    """While it is paused: the ids of the approved calls that wait for the other decisions."""


def shown_setting(json: bytes) -> Any:
    """Decode the stored JSON of a context's or policy's instructions or tools, for use in an API
    response. Empty bytes give `UNSET`, which omits the field from the response."""
    return msgspec.json.decode(json) if json else UNSET


class UsageSum(msgspec.Struct, frozen=True):
    """Total token usage, as reported by model providers. `input_tokens` includes cached tokens, and
    `output_tokens` includes reasoning tokens."""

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
    """The status of the latest attempt to summarize a context's old messages with a model or a
    webhook.

    A `running` attempt times out at `until`. `failures` counts the failures since the last success,
    and `retry_at` is the earliest time of the next attempt.
    """

    state: Literal["running", "done", "failed"]
    covers: list[Seq]
    failures: Count
    until: Timestamp | UnsetType = UNSET
    last_error: str | UnsetType = UNSET
    retry_at: Timestamp | UnsetType = UNSET


Role = Literal["owner", "member", "visitor"]
MarkReason = Literal["failed", "abandoned", "rated_down"]


class MarkedAnswerView(msgspec.Struct, frozen=True):
    """An answer that has failed, was abandoned, or was rated down."""

    seq: Seq
    reason: MarkReason
    at: Timestamp
    """When the answer ended so, or got the rating."""
    member: str | UnsetType = UNSET
    """Who has rated it, unless that is the chat's owner."""


class ContextView(msgspec.Struct, frozen=True):
    """A context's current settings, counters and timestamps. The settings include any overrides
    that were sent with an append or a read. `instructions` and `tools` are returned only when you
    get, put or create a single context.

    An API key without the scope `read` sees no content: `instructions`, `tools` and `ancestry`
    are absent, `metadata` is empty, and `preview` and `title` are null.
    """

    id: str
    status: Literal["active", "tombstoned"]
    """`tombstoned` means that the context is deleted, and can still be restored."""
    token_budget: int
    trigger_ratio: float
    target_ratio: float
    policy: PolicyView
    tokenizer: str
    metadata: JsonObject
    version: int
    """The version of the window."""
    revision: int
    """Grows whenever the context changes. Pass it to a `PUT` as `if_revision`."""
    incarnation: str
    """Tells the context from others that have had its id."""
    last_seq: Count
    """The seq of the newest message, on any branch."""
    head_seq: Annotated[int, Meta(ge=0)]
    """The seq of the last message on the chat's current branch. A chat has several branches if
    messages were edited or regenerated."""
    archived_seq: Count
    """The seq of the newest message that has been copied to the archive."""
    used_tokens: Count
    """The size of the window, including `instructions_tokens` and `tools_tokens`."""
    created_at: Timestamp
    updated_at: Timestamp
    tombstoned_at: Timestamp | None
    usage: dict[str, UsageSum]
    """The total token usage by model, including that of answers that were later replaced by an edit
    or a regeneration."""
    last_message_at: Timestamp | None
    """When the newest message was written, or null if there is none. Only new messages change
    it."""
    preview: str | None
    """The first 100 characters of the first user message that has text, and is for both the model
    and the page."""
    own_settings: JsonObject
    """The settings saved on the context itself, without the overrides that individual requests can
    send. The token budget and tokenizer are omitted if they are just the model's defaults."""
    title: str | None = None
    """What to show as the chat's name: the `title` in its metadata, or else the `suggested_title`,
    or else the `preview`. It has at most 200 characters."""
    suggested_title_seq: Count | UnsetType = UNSET
    """The message from which the `suggested_title` was generated, if that is known."""
    preview_seq: Count | UnsetType = UNSET
    """The message that `preview` comes from. Send it as `suggested_title_seq` with a title that you
    have generated from the preview."""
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
    purge_at: Timestamp | UnsetType = UNSET
    """For a context that was deleted with `purge_after`: when that time ends."""
    cleared_seq: Count | UnsetType = UNSET
    """Clearing a context hides its earlier messages from the model. This is the seq up to which the
    context has been cleared."""
    needs_approval: tuple[str, ...] | UnsetType = UNSET
    """The tools whose calls wait for a person's decision, as far as a request has named them."""
    may_need_approval: tuple[str, ...] | UnsetType = UNSET
    """The tools whose calls your app judges one by one."""
    withheld_seq: Count | UnsetType = UNSET
    """Messages up to this seq are never recalled in the user's other chats. This is set when a
    remembered fact about the user is deleted or corrected, so that recall cannot bring the old fact
    back."""
    turn: TurnView | UnsetType = UNSET
    """The newest turn."""
    members: list[str] | UnsetType = UNSET
    """The users besides its owner who may read and ask."""
    role: Role | UnsetType = UNSET
    """With the parameter `user`: what that user is to the context."""
    ancestry: Ancestry | UnsetType = UNSET
    marked_answers: list[MarkedAnswerView] | UnsetType = UNSET
    """Only in a list with `attention=failed_answer` or `rated_down`: the context's 50 newest
    answers with that problem, the newest first."""

    @property
    def key(self) -> ContextKey:
        return ContextKey.parse(self.id, self.incarnation)


class StoredContext(NamedTuple):
    """A context after a write, and whether that write created it."""

    is_created: bool
    view: ContextView


class ContextPage(NamedTuple):
    """A page of the list of contexts. `next_cursor` starts the next page; None at the end."""

    views: list[ContextView]
    next_cursor: str | None


class NamedPolicyView(msgspec.Struct, frozen=True):
    """A policy that is stored under a name, so that many contexts can share it. `generation`
    increases by one with each change. Values in `config` that can hold credentials are shown as
    `[redacted]`, unless the API key has the scope `admin`."""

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
    """The earliest time at which this policy's retention period can delete existing contexts. A
    newly set period takes effect after a delay, so that a mistake can be undone."""
    owner: str | UnsetType = UNSET
    """The tool that manages the policy, as it has named itself. Only a key with the scope `admin`
    sees it."""


@dataclass(frozen=True, slots=True)
class Page:
    """One page of a chat's messages, each encoded as JSON. `next_seq` is the seq at which the next
    page starts, or None on the last page."""

    messages: Sequence[bytes]
    last_seq: int
    next_seq: int | None
    head_seq: int
    previous: int | None
    """The cursor for paging to older messages: the lowest seq on this page, or None if there are no
    older messages."""
    next: int | None
    """The cursor for paging to newer messages: the highest seq on this page, or None if there are
    no newer messages."""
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

    - `state`: what happened to the messages.
    - `version`: the window version in which it happened.
    - `reason`: the limit or request that caused it.
    - `question_seq`: the user message for which recall brought them back.
    - `identifiers`: values, such as ids and URLs, that the window kept when the messages
      were dropped or shortened.
    - `notes`: sentences that the window kept from them.
    - `saved_tokens`: the tokens saved by compressing them.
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
    """The seq of the newest message, on any branch."""
    head_seq: Count
    """The seq of the last message of the active branch."""
    token_budget: Budget
    used_tokens: Count
    """The size of the window in tokens, including its instructions and tools."""
    tokenizer: str
    """The tokenizer that has counted the tokens."""
    token_count: Count
    """The same as `used_tokens`."""
    needs_compaction: bool
    """Whether the window is above its trigger and can still shrink."""
    over_budget: bool
    """Whether even the messages that must stay exceed the token budget."""
    segments: list[Segment]
    """How the window represents each range of messages. Messages of other branches are in a
    `gap`."""
    prefix_hash: str
    """The SHA-256 of the window up to `stable_through_seq`."""
    stable_through_seq: Count
    """The seq that was newest when the window last changed other than at its end."""
    rewritten_version: Annotated[int, Meta(ge=0)]
    """The context's version number when content already in the window last changed, for example
    because old messages were dropped. It is 0 if messages have only ever been appended."""
    rewrites: tuple[Rewrite, ...] | UnsetType = UNSET
    """Where the window has changed other than by appends, for example because a summary replaced
    old messages.

    Each entry is `[first seq, last seq, version]`. It means that the text preceding those messages
    may have changed in that version of the window. Some providers reject the model's reasoning
    blocks in such messages.
    """
    over_budget_reason: str | UnsetType | None = UNSET
    forced: bool | UnsetType = UNSET
    """Whether the node had to evict messages to keep the budget, while the window was waiting for a
    summary."""
    model: str | UnsetType = UNSET
    model_family: str | UnsetType = UNSET
    model_known: bool | UnsetType = UNSET
    """Whether the node knows the name of the model that gets the window."""
    warnings: list[str] | UnsetType = UNSET
    """What you should check, such as summaries that fail."""
    explanation: list[Explained] | UnsetType = UNSET
    """Why each range of messages is in the window or not. Present only if you read with
    `explain`."""
    stale_thinking: list[Seq] | UnsetType = UNSET
    """The seqs of messages with outdated reasoning (thinking) blocks. Present only if you read the
    window with `explain`.

    The model would reject these blocks, because the messages before them have changed. Only Context
    Store's own format (`format=parts`) still includes them.
    """
    cache_breakpoints: str | UnsetType = UNSET
    """Which provider's style of prompt cache breakpoints the model accepts, such as `anthropic`.
    Present only if you read with `explain`."""
    instructions_tokens: Count | UnsetType = UNSET
    tools_tokens: Count | UnsetType = UNSET
    passages_tokens: Count | UnsetType = UNSET
    sent: SentView | UnsetType = UNSET
    """Present only if you read with `for_seq`."""
    base: str | UnsetType = UNSET
    """Identifies this window. Send it as `base` with your next read to get only what has changed.

    Present only if the request has the `base` parameter, so start with `base=none`.
    """
    keep: dict[str, int | bool] | UnsetType = UNSET
    """If you asked only for the changes since your last read, this says how to rebuild each field
    of the window. For example, `{"messages": 8, "tools": true}` means: keep your first 8 messages,
    append those in this response, and reuse your `tools` unchanged."""


class WindowJson(msgspec.Struct, frozen=True, array_like=True):
    """The encoded response to a read of a window, with its ETag. It has either the whole window, or
    only the changes since the client's last read."""

    pieces: list[bytes] | None
    """The response's JSON in chunks, which avoids copying a large window. None if the client's ETag
    shows that it already has this window."""
    etag: str
    version: int
    file_keys: frozenset[str] = frozenset()
    """Random secrets that keep users from forging file attachments.

    The window's JSON has a placeholder for each attached file. When the response is sent, a
    placeholder is replaced with its file only if it contains one of these secrets.
    """
    incarnation: int | None = None
    """That of the context. None from a node of 0.6."""

    @property
    def body(self) -> bytes | None:
        """The whole JSON body of the response, or None if the client's ETag shows that it already
        has this window."""
        return None if self.pieces is None else b"".join(self.pieces)


class TrialResult(msgspec.Struct, frozen=True):
    """The result of trying out a policy on a conversation.

    `used_tokens` is the size of the window that the policy would produce. `leaves` lists the ranges
    of messages that the policy would drop.
    """

    used_tokens: Count
    over_budget: bool
    leaves: Ranges
    summarized: list[tuple[int, int]]
    """The messages that a summary or another replacement stands for, or that wait for the policy's
    next summary. Each entry is a range: the first and the last seq."""
    rewrites: Annotated[int, Meta(ge=0)]
    """How many times the previewed policy changed the window's existing content, for example by
    dropping old messages. Appends do not count."""
    stable_share: Annotated[float, Meta(ge=0, le=1)]
    """The estimated prompt cache hit rate if the chat had used this policy. It is the share of
    input tokens that could be reused from the preceding model call."""
    window: Annotated[bytes, Meta(extra_json_schema=ANY_WINDOW)] | UnsetType = UNSET
    summary_due: bool = False
    """Whether the policy will ask for a summary, which changes this window when it arrives."""


class SettingChange(msgspec.Struct, frozen=True):
    """A setting of a context that a `PUT` would change, whether the context has it itself or from
    a policy. A value is null if there is none."""

    name: str
    before: Any
    after: Any
    set_by_calls: Literal["yes", "maybe", "no"]
    """Whether the app's calls carry this setting, so that its next call undoes the change. `maybe`:
    they carry settings, and this one has the context's own value."""


class PolicyPreview(msgspec.Struct, frozen=True):
    """Compares the windows that a conversation gets with its current settings (`before`) and with
    proposed settings (`after`). `rewrites` and `stable_share` come from a replay of the messages
    from `from_seq` on."""

    from_seq: Seq
    last_seq: Count
    before: TrialResult
    after: TrialResult
    changes: list[SettingChange] | UnsetType = UNSET
    """For a stored context: all settings that would change."""
    revision: int | UnsetType = UNSET
    """For a stored context: its revision. Pass it to the `PUT` as `if_revision`."""


@dataclass(frozen=True, slots=True)
class Frame:
    """One server-sent event for a client that is watching a context.

    `event` is its type, and `data` is its JSON payload. `seq` is the message that it concerns, or
    None for events about the whole context, such as a compaction.
    """

    event: str
    seq: int | None
    data: bytes


@dataclass(frozen=True, slots=True)
class TextDelta(Frame):
    """A `delta` in the format `parts` that only adds `text` to one part. A reader in this node need
    not decode its `data`."""

    part: int
    text: str


class Totals(msgspec.Struct, frozen=True, gc=False):
    """The number and total size of a set of contexts. Deleted contexts count until they are
    purged."""

    contexts: int = 0
    messages: int = 0
    bytes: int = 0
    """The total size of the contexts in bytes, before compression and replication. Storage limits
    apply to this number."""

    def __add__(self, other: Totals) -> Totals:
        return Totals(
            self.contexts + other.contexts, self.messages + other.messages, self.bytes + other.bytes
        )
