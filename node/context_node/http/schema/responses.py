"""The bodies of responses.

The OpenAPI document has these types, with their docstrings as descriptions."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from context_node.http.schema.fields import (
    ANY_WINDOW,
    WINDOW,
    Budget,
    Count,
    Instructions,
    JsonObject,
    Overtaken,
    Parent,
    Parts,
    Ranges,
    Retention,
    Revision,
    Seq,
    Siblings,
    Source,
    Timestamp,
    Tools,
    Version,
)
from context_node.http.schema.recall import Recall, RecallResponse
from context_node.http.schema.usage import MessageUsage, UsageSum


class Part(msgspec.Struct, frozen=True):
    """A part of a message. All parts have a `type`; the documentation lists the known types."""

    type: Annotated[str, Meta(min_length=1)]


class AppendResponse(msgspec.Struct, frozen=True):
    """The result of an append. `seq` is the seq of the last message. Only batches have `first_seq`
    and `last_seq`. `forced` means that messages had to leave the window to keep the budget,
    although the policy leaves compaction to others. `repaired` means that a text had half a
    surrogate pair, which is now U+FFFD. Only appends with `create=true` have `token_budget` and
    `tokenizer`. An append that asked for the window has `window`, or `window_error` if only the
    append has succeeded."""

    seq: Seq
    version: Version
    token_estimate: Count
    token_budget: Budget | msgspec.UnsetType = msgspec.UNSET
    tokenizer: str | msgspec.UnsetType = msgspec.UNSET
    first_seq: Seq | msgspec.UnsetType = msgspec.UNSET
    last_seq: Seq | msgspec.UnsetType = msgspec.UNSET
    forced: Literal[True] | msgspec.UnsetType = msgspec.UNSET
    repaired: Literal[True] | msgspec.UnsetType = msgspec.UNSET
    recall: RecallResponse | msgspec.UnsetType = msgspec.UNSET
    window: Annotated[msgspec.Raw, Meta(extra_json_schema=ANY_WINDOW)] | msgspec.UnsetType = (
        msgspec.UNSET
    )
    window_error: "Problem | msgspec.UnsetType" = msgspec.UNSET


class VersionResponse(msgspec.Struct, frozen=True):
    """The version of the window after a change. `repaired` as for an append."""

    version: Version
    repaired: Literal[True] | msgspec.UnsetType = msgspec.UNSET


class DryRunResponse(msgspec.Struct, frozen=True):
    """What a rewrite would do to the window at `version`: its size in tokens before and after, the
    messages that would leave, and those that would return."""

    version: Version
    tokens_before: Count
    tokens_after: Count
    leaves: Ranges
    returns: Ranges
    window: Annotated[msgspec.Raw, Meta(extra_json_schema=WINDOW)] | msgspec.UnsetType = (
        msgspec.UNSET
    )


class PolicyTrialResponse(msgspec.Struct, frozen=True):
    """What settings do to a conversation: the size of its last window, and the messages that this
    window does not have."""

    used_tokens: Count
    over_budget: bool
    leaves: Ranges
    summarized: Annotated[
        list[tuple[int, int]],
        Meta(description="Those of `leaves` that a summary or another replacement stands for."),
    ]
    rewrites: Annotated[int, Meta(ge=0, description="How often the window changed before its end.")]
    stable_share: Annotated[
        float,
        Meta(
            ge=0,
            le=1,
            description="The share of the tokens sent to the model that a prompt cache has from "
            "the call before.",
        ),
    ]
    window: Annotated[msgspec.Raw, Meta(extra_json_schema=WINDOW)] | msgspec.UnsetType = (
        msgspec.UNSET
    )


class PolicyPreviewResponse(msgspec.Struct, frozen=True):
    """A conversation replayed under its present settings (`before`) and under the new ones. Of a
    very long conversation only the newest messages are replayed, from `from_seq` on."""

    from_seq: Seq
    last_seq: Count
    before: PolicyTrialResponse
    after: PolicyTrialResponse


class RestoreResponse(msgspec.Struct, frozen=True):
    """The progress of a restore: the newest restored seq, and whether the context is complete."""

    last_seq: Count
    whole: bool


class PolicyResponse(msgspec.Struct, frozen=True):
    """The policy of a context."""

    strategy: str | msgspec.UnsetType = msgspec.UNSET
    config: JsonObject | msgspec.UnsetType = msgspec.UNSET
    ref: str | msgspec.UnsetType = msgspec.UNSET
    generation: int | msgspec.UnsetType = msgspec.UNSET
    deleted: bool | msgspec.UnsetType = msgspec.UNSET
    recall: Recall | msgspec.UnsetType = msgspec.UNSET


class CompactionResponse(msgspec.Struct, frozen=True):
    """The newest run of a `summarize`, `webhook`, `plugin` or `worker` policy. A `running` one ends
    at `until`. `failures` counts those since the last success; until `retry_at` no run begins."""

    state: Literal["running", "done", "failed"]
    covers: list[Seq]
    failures: Count
    until: Timestamp | msgspec.UnsetType = msgspec.UNSET
    last_error: str | msgspec.UnsetType = msgspec.UNSET
    retry_at: Timestamp | msgspec.UnsetType = msgspec.UNSET


class ForkedFrom(msgspec.Struct, frozen=True):
    """The source of a fork, and the last message that the fork has from it."""

    id: str
    seq: Count


class ContextResponse(msgspec.Struct, frozen=True):
    """A context. `used_tokens` is the size of its window, counted by `tokenizer`, with the
    `instructions_tokens` and `tools_tokens` of its own settings or its policy's. Only GET, PUT and
    creation of one context return its own `instructions` and `tools`. Without the scope `read`
    these are absent, `metadata` is empty, and `preview` is null. `preview` is the start of the
    first user message with text. `last_message_at` is null without messages."""

    id: str
    status: Literal["active", "tombstoned", "restoring"]
    token_budget: int
    trigger_ratio: float
    target_ratio: float
    policy: PolicyResponse
    tokenizer: str
    metadata: JsonObject
    version: int
    revision: int
    incarnation: str
    last_seq: Count
    head_seq: Annotated[int, Meta(ge=0, description="The last message of the active branch.")]
    archived_seq: Count
    used_tokens: Count
    created_at: Timestamp
    updated_at: Timestamp
    tombstoned_at: Timestamp | None
    usage: Annotated[
        dict[str, UsageSum],
        Meta(description="By model, the sum of the `usage` of its messages on all branches."),
    ]
    last_message_at: Timestamp | None
    preview: str | None
    forked_from: ForkedFrom | None
    model: str | msgspec.UnsetType = msgspec.UNSET
    model_family: str | msgspec.UnsetType = msgspec.UNSET
    model_known: bool | msgspec.UnsetType = msgspec.UNSET
    warnings: list[str] | msgspec.UnsetType = msgspec.UNSET
    compaction: CompactionResponse | msgspec.UnsetType = msgspec.UNSET
    instructions_tokens: Count | msgspec.UnsetType = msgspec.UNSET
    tools_tokens: Count | msgspec.UnsetType = msgspec.UNSET
    instructions: Instructions | msgspec.UnsetType = msgspec.UNSET
    tools: Tools | msgspec.UnsetType = msgspec.UNSET
    retention: Retention | msgspec.UnsetType = msgspec.UNSET
    expires_at: Timestamp | msgspec.UnsetType = msgspec.UNSET


class ContextsResponse(msgspec.Struct, frozen=True):
    """A page of contexts. `next_cursor` is null on the last page."""

    contexts: list[ContextResponse]
    next_cursor: str | None


Erased = Annotated[bool, Meta(description="The message was erased, and has no content.")]


class Message(msgspec.Struct, frozen=True):
    """A stored message."""

    seq: Seq
    role: str
    parts: Parts
    metadata: JsonObject
    token_count: Count
    inserted_at: Timestamp
    window_version: Version | msgspec.UnsetType = msgspec.UNSET
    overtaken: Overtaken | msgspec.UnsetType = msgspec.UNSET
    parent: Parent | msgspec.UnsetType = msgspec.UNSET
    source: Source | msgspec.UnsetType = msgspec.UNSET
    revision: Revision | msgspec.UnsetType = msgspec.UNSET
    id: str | msgspec.UnsetType = msgspec.UNSET
    pinned: bool | msgspec.UnsetType = msgspec.UNSET
    usage: MessageUsage | msgspec.UnsetType = msgspec.UNSET
    erased: Erased | msgspec.UnsetType = msgspec.UNSET


class ErasedResponse(msgspec.Struct, frozen=True):
    """The erased message, and the version of the context."""

    seq: Seq
    version: Version


class MessagesResponse(msgspec.Struct, frozen=True):
    """A page of messages. `last_seq` is the newest seq of the context. `previous` is the
    `before_seq` of the page with older messages, `next` the `after_seq` of the page with newer
    ones; null if there are none. `head_seq` is the last message of the active branch."""

    messages: list[Message]
    last_seq: Count
    previous: Seq | None
    next: Seq | None
    head_seq: Count
    siblings: Siblings


class MessageMetadataResponse(msgspec.Struct, frozen=True):
    """All metadata of a message. Without the scope `read` it is empty."""

    seq: Seq
    metadata: JsonObject


class FormattedMessage(msgspec.Struct, frozen=True):
    """A stored message as the SDK of `format` has it. A message from another SDK may become
    several."""

    seq: Seq
    messages: list[JsonObject]
    revision: Revision | msgspec.UnsetType = msgspec.UNSET
    erased: Erased | msgspec.UnsetType = msgspec.UNSET


class FormattedMessagesResponse(msgspec.Struct, frozen=True):
    """A page of messages as the SDK of `format` has them. A message from another SDK may become
    several, and several may become one."""

    messages: list[JsonObject]
    seqs: Annotated[
        list[Seq], Meta(description="For each of `messages`, the seq at which it begins.")
    ]
    metadata: Annotated[
        dict[str, JsonObject], Meta(description="By seq, for the messages that have any.")
    ]
    last_seq: Count
    head_seq: Count
    siblings: Siblings
    erased: (
        Annotated[list[Seq], Meta(description="The erased messages of the page, if it has any.")]
        | msgspec.UnsetType
    ) = msgspec.UNSET


class WindowItem(msgspec.Struct, frozen=True):
    """A message of the window. `seq` is null for summaries, which have `covers`, for markers of
    missing tool results, and for blocks of recalled messages, which have `metadata.recalled`."""

    seq: Seq | None
    role: str
    parts: Parts
    metadata: JsonObject
    token_count: Count
    covers: list[Seq] | msgspec.UnsetType = msgspec.UNSET
    usage: MessageUsage | msgspec.UnsetType = msgspec.UNSET
    shortened: (
        Annotated[bool, Meta(description="Long parts lack their middle. The history has it.")]
        | msgspec.UnsetType
    ) = msgspec.UNSET
    window_version: Version | msgspec.UnsetType = msgspec.UNSET
    overtaken: Overtaken | msgspec.UnsetType = msgspec.UNSET
    parent: Parent | msgspec.UnsetType = msgspec.UNSET
    source: Source | msgspec.UnsetType = msgspec.UNSET
    revision: Revision | msgspec.UnsetType = msgspec.UNSET
    id: str | msgspec.UnsetType = msgspec.UNSET
    inserted_at: Timestamp | msgspec.UnsetType = msgspec.UNSET


class Segment(msgspec.Struct, frozen=True):
    """A range of the history: `live` in the window, replaced by a `summary`, or a `gap`."""

    type: Literal["live", "summary", "gap"]
    from_seq: Seq
    to_seq: Seq


class Explained(msgspec.Struct, frozen=True):
    """What became of a range of messages. `version` is that of the rewrite which led to this state,
    `reason` the limit that the window exceeded, or the kind of the request. A `recalled` message
    is quoted in the block before the message `question_seq`. `identifiers` are the values of these
    messages in the window's list. Compression has saved `saved_tokens` in them."""

    from_seq: Seq
    to_seq: Seq
    state: Literal[
        "here",
        "shortened",
        "cleared",
        "partial",
        "recalled",
        "summarized",
        "skipped",
        "evicted",
        "replaced",
        "blank",
        "unknown",
        "other_branch",
    ]
    version: Version | msgspec.UnsetType = msgspec.UNSET
    reason: str | msgspec.UnsetType = msgspec.UNSET
    question_seq: Seq | msgspec.UnsetType = msgspec.UNSET
    identifiers: list[str] | msgspec.UnsetType = msgspec.UNSET
    saved_tokens: Count | msgspec.UnsetType = msgspec.UNSET


class WindowFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The properties of a window in every format."""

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
    rewritten_version: Annotated[
        int, Meta(ge=0, description="`version` after the last rewrite; 0 if there was none.")
    ]
    over_budget_reason: str | msgspec.UnsetType | None = msgspec.UNSET
    forced: bool | msgspec.UnsetType = msgspec.UNSET
    model: str | msgspec.UnsetType = msgspec.UNSET
    model_family: str | msgspec.UnsetType = msgspec.UNSET
    model_known: bool | msgspec.UnsetType = msgspec.UNSET
    warnings: list[str] | msgspec.UnsetType = msgspec.UNSET
    explanation: list[Explained] | msgspec.UnsetType = msgspec.UNSET
    instructions_tokens: Count | msgspec.UnsetType = msgspec.UNSET
    tools_tokens: Count | msgspec.UnsetType = msgspec.UNSET
    base: (
        Annotated[str, Meta(description="Only in a patch: the name of the patched window.")]
        | msgspec.UnsetType
    ) = msgspec.UNSET
    keep: (
        Annotated[
            dict[str, int | bool],
            Meta(
                description="Only in a patch: the members to take from the window that you have."
                " With a number, that many first elements come before those in the patch. With"
                " `true`, the whole member is unchanged and not sent."
            ),
        ]
        | msgspec.UnsetType
    ) = msgspec.UNSET


class WindowResponse(WindowFacts, frozen=True, kw_only=True):
    """The window, the input for the model. `over_budget` is true only if the messages that must
    stay exceed the budget. `instructions` and `tools` are the settings as they were given."""

    messages: list[WindowItem]
    instructions: Instructions | msgspec.UnsetType = msgspec.UNSET
    tools: Tools | msgspec.UnsetType = msgspec.UNSET


class Omission(msgspec.Struct, frozen=True):
    """Something that is left out, changed or added for the model. `part` is its position in the
    message, or null for the whole message. With `setting`, it is a position in that setting."""

    seq: Seq | None
    part: Count | None
    why: str
    setting: Literal["instructions", "tools"] | msgspec.UnsetType = msgspec.UNSET


class WaitingCall(msgspec.Struct, frozen=True):
    """A tool call that waits for its result. Append the result as
    `{"role": "tool", "tool_call_id": id, "content": …}`."""

    id: str
    name: str
    input: JsonObject


class FormattedWindow(WindowFacts, frozen=True, kw_only=True):
    """The window as the provider's client takes it: its arguments, and the properties of the
    window. A model can answer if `waits_for` is empty and `ends_with` is not `assistant`."""

    omitted: list[Omission]
    waits_for: Annotated[
        list[str],
        Meta(description="Ids of the calls in `waiting_calls`, as they are in the window."),
    ]
    waiting_calls: Annotated[
        list[WaitingCall], Meta(description="The tool calls at the end that have no result yet.")
    ]
    ends_with: Literal["user", "assistant", "system", ""]
    messages: (
        Annotated[
            list[JsonObject],
            Meta(description="For all formats but `openai-responses` and `gemini`."),
        ]
        | msgspec.UnsetType
    ) = msgspec.UNSET
    system: (
        Annotated[str | list[JsonObject], Meta(description="For `anthropic` and `bedrock`.")]
        | msgspec.UnsetType
    ) = msgspec.UNSET
    input: (
        Annotated[list[JsonObject], Meta(description="For `openai-responses`.")] | msgspec.UnsetType
    ) = msgspec.UNSET
    contents: Annotated[list[JsonObject], Meta(description="For `gemini`.")] | msgspec.UnsetType = (
        msgspec.UNSET
    )
    system_instruction: (
        Annotated[JsonObject | None, Meta(description="For `gemini`.")] | msgspec.UnsetType
    ) = msgspec.UNSET
    tool_config: Annotated[JsonObject, Meta(description="For `bedrock`.")] | msgspec.UnsetType = (
        msgspec.field(default=msgspec.UNSET, name="toolConfig")
    )
    instructions: (
        Annotated[str, Meta(description="For `openai-responses`.")] | msgspec.UnsetType
    ) = msgspec.UNSET
    tools: Tools | msgspec.UnsetType = msgspec.UNSET


class NamedPolicyResponse(msgspec.Struct, frozen=True):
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
    instructions: Instructions | msgspec.UnsetType = msgspec.UNSET
    tools: Tools | msgspec.UnsetType = msgspec.UNSET
    retention: Retention | msgspec.UnsetType = msgspec.UNSET
    recall: Recall | msgspec.UnsetType = msgspec.UNSET


class PoliciesResponse(msgspec.Struct, frozen=True):
    policies: list[NamedPolicyResponse]


class TicketResponse(msgspec.Struct, frozen=True):
    """A short-lived ticket for one stream, for clients that cannot set headers. Send it as
    `?ticket=`."""

    ticket: str
    expires_in_s: float


class HealthResponse(msgspec.Struct, frozen=True):
    status: Literal["live", "ready", "not_ready"]
    version: str | msgspec.UnsetType = msgspec.UNSET
    reason: str | msgspec.UnsetType = msgspec.UNSET
    identifiers: list[str] | msgspec.UnsetType = msgspec.UNSET
    saved_tokens: Count | msgspec.UnsetType = msgspec.UNSET


class Problem(msgspec.Struct, frozen=True):
    """The body of every error. `error` is a stable code for programs, `message` explains the
    solution, and `details` has the invalid field or the current state."""

    error: Annotated[str, Meta(extra_json_schema={"pattern": "^[a-z_]+$"})]
    message: str
    details: JsonObject
