"""The types of the HTTP API's response bodies. Their docstrings are published in the OpenAPI
document."""

from collections.abc import Mapping
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from context_node.control.health.cluster_view import NodePolicies
from context_node.state.api.fields import (
    ANY_WINDOW,
    Budget,
    Count,
    Instructions,
    Overtaken,
    Revision,
    Seq,
    Siblings,
    Source,
    Timestamp,
    Tools,
    Version,
)
from context_node.state.api.searches import RecallResult
from context_node.state.api.turns import Takeover, ToolCall
from context_node.state.api.views import (
    ContextView,
    NamedPolicyView,
    TurnState,
    TurnView,
    UsageSum,
    WindowMetadata,
)
from context_node.state.shard.audit import Cause
from context_windows.formats.omissions import OmissionCode
from context_windows.preparation.fields import JsonObject, Parent, Parts
from context_windows.preparation.new_messages import StepOf


class MessageUsage(UsageSum, frozen=True):
    """The provider's token counts for the call that produced this message. `input_tokens` includes
    cached tokens, and `output_tokens` includes reasoning."""

    model: str


class Part(msgspec.Struct, frozen=True):
    """One piece of a message's content, such as a text, a file or a tool call. Its other fields
    depend on its `type`."""

    type: Annotated[str, Meta(min_length=1)]


class AppendResponse(msgspec.Struct, frozen=True):
    """The result of an append."""

    seq: Seq
    """The seq of the last appended message."""
    version: Version
    token_estimate: Count
    token_budget: Budget | UnsetType = UNSET
    """Present if the request had `create=true`."""
    tokenizer: str | UnsetType = UNSET
    """Present if the request had `create=true`."""
    first_seq: Seq | UnsetType = UNSET
    """After a batch: the seq of its first message."""
    last_seq: Seq | UnsetType = UNSET
    """After a batch: the seq of its last message."""
    forced: Literal[True] | UnsetType = UNSET
    """Present if the window overflowed while waiting for a summary, so that messages were
    evicted."""
    repaired: Literal[True] | UnsetType = UNSET
    """Present if invalid Unicode (a lone surrogate) in a message was replaced with U+FFFD."""
    recall: RecallResult | UnsetType = UNSET
    window: Annotated[msgspec.Raw, Meta(extra_json_schema=ANY_WINDOW)] | UnsetType = UNSET
    """Present if the request asked for the window."""
    window_error: Problem | UnsetType = UNSET
    """Present if the append succeeded, but the requested window could not be read."""


class WindowSize(msgspec.Struct, frozen=True):
    """How full a chat's window is. These are the context's fields of the same names."""

    used_tokens: Count
    token_budget: int


class ChatState(msgspec.Struct, frozen=True):
    """What a page may know about its chat."""

    title: str | None
    """The context's `title`. A visitor never gets the preview as a title."""
    visibility: Any
    """This field of the context's metadata, or null."""
    cleared_seq: Count
    """The last message that a clear has hidden from the model, or 0."""
    window: WindowSize | None
    """Null if the chat is missing or deleted. Events renew it after each step, not each word."""


class UiPageResponse(msgspec.Struct, frozen=True):
    """A page of a chat, as the AI SDK's UI messages."""

    messages: list[dict[str, Any]]
    previous: Seq | None
    """The `before` for older messages, or null if there are none."""
    turn: TurnView | None
    chat: ChatState


class UiNode(msgspec.Struct, frozen=True, rename="camel"):
    """A UI message, and the id of the one that it follows."""

    parent_id: str | None
    message: dict[str, Any]


class UiTreeResponse(msgspec.Struct, frozen=True, rename="camel"):
    """All branches of a chat. `headId` is the last message of the active one."""

    head_id: str | None
    messages: list[UiNode]


class TakeoversResponse(msgspec.Struct, frozen=True):
    """Turns that are reserved for you."""

    takeovers: list[Takeover]


class UncheckedMessage(msgspec.Struct, frozen=True):
    """A user's message that you have to pass or reject."""

    key: str
    """Names it in `passed` or `reject`."""
    check: Literal["guard", "passages"]
    """Which of your functions is to get it."""
    text: str
    message: Message


class TurnResponse(msgspec.Struct, frozen=True):
    """A turn, after you have begun it or written to it."""

    state: TurnState
    messages: list[Message]
    """The answer's finished messages: after a begin those so far (the newest 200), and after a
    write the new ones. Empty without the scope `read`."""
    calls: list[ToolCall] | UnsetType = UNSET
    """For the writer: the tool calls to run before the model is asked again."""
    started: list[str] | UnsetType = UNSET
    """After a write with `start_next`: the ids of those that you may run without asking again."""
    undecided: list[ToolCall] | UnsetType = UNSET
    """The calls that wait for a person's decision, without the tool parts of a UI message."""
    needs_approval: tuple[str, ...] | UnsetType = UNSET
    """For the writer, after a begin: the tools of which it gets no call undecided."""
    sender: str | UnsetType = UNSET
    """For the writer, after a begin: the user for whom the answer counts in its account."""
    silent: Literal[True] | UnsetType = UNSET
    """The turn's writer has not been heard since your retry. Wait with the same `token`: if it is
    dead, you get the turn."""
    waits_for: Literal["answer", "approval"] | UnsetType = UNSET
    """Why your `cue` is not stored yet. Send the same request again."""
    token: str | UnsetType = UNSET
    """Present while you are the turn's writer."""
    question_seq: Seq | UnsetType = UNSET
    seq: Seq | UnsetType = UNSET
    """The draft: the message that the model is writing."""
    draft: Message | UnsetType = UNSET
    """The draft, if it has content that your next write must keep: after a begin, such as the calls
    that were approved, and after a write with `more`."""
    chunks: list[dict[str, Any]] | UnsetType = UNSET
    """After a retry for a page, with `answer`: the chunks of the earlier steps, which you send to
    the page before your own."""
    position: dict[str, Any] | UnsetType = UNSET
    """After a begin with `request` or `cue`: what to pass to `POST /ui/chunks`."""
    incarnation: str | UnsetType = UNSET
    """After a begin with `owner`: pass it to the routes for pages, because an id may be reused."""
    answer: str | UnsetType = UNSET
    """The text of the answer, once the turn has ended."""
    token_estimate: Count | UnsetType = UNSET
    """The size of the messages that were written."""
    query: str | UnsetType = UNSET
    """After a begin with `passages`: the text of the questions. It is absent if the answer goes on
    with the passages that it has."""
    passages: Count | UnsetType = UNSET
    """After a write with `passages`: how many of them have fitted the budget."""
    sources: list[dict[str, Any]] | UnsetType = UNSET
    """Their parts for pages. Begin your answer with them."""
    ask_again: Literal[True] | UnsetType = UNSET
    """After a write with `refusal`: the window has changed, so call the model again."""
    token_budget: Count | UnsetType = UNSET
    """The context's lower budget for this model, after a refusal of the window's size. 0 if a lower
    budget has not helped, and is taken back."""
    hidden: list[Seq] | UnsetType = UNSET
    """The earlier messages that are hidden now, because the model has answered without them."""
    withdrawn: str | UnsetType = UNSET
    """The reason, if the answer was withdrawn. Send its text to nobody. The error `turn_ended` has
    the same in its `details`."""
    unchecked: list[UncheckedMessage] | UnsetType = UNSET
    """What you must check before you get the window that you have asked for. A writer with `guard`
    always gets this list then, and must take no window from another route."""
    repaired: Literal[True] | UnsetType = UNSET
    window: Annotated[msgspec.Raw, Meta(extra_json_schema=ANY_WINDOW)] | UnsetType = UNSET
    """The input of the model's next call, if you have asked for it and have the token."""
    window_error: Problem | UnsetType = UNSET


class LiveStatus(msgspec.Struct, frozen=True, gc=False):
    """What a turn's writer must know in order to go on."""

    state: Literal[TurnState, "unknown"]
    """Stop the model's call if the turn has ended. With `unknown`, `error` has the reason."""
    seq: Count = 0
    """The draft, or 0 while tools run."""
    length: Count = 0
    """How many code points of the part the node has. Send the text from there on. It falls back
    after a change of leader."""
    followed: bool = False
    """Whether somebody is reading along. If not, let the text wait for the next heartbeat."""
    error: Problem | UnsetType = UNSET


class LiveResponse(msgspec.Struct, frozen=True):
    """The status of each turn, in the order of the request."""

    turns: list[LiveStatus]


class StopResponse(msgspec.Struct, frozen=True):
    """The result of a request to stop generating. `stopped` is the number of unfinished model
    answers that were stopped."""

    stopped: Count


class WithdrawResponse(msgspec.Struct, frozen=True):
    """The messages that no model reads any more."""

    seqs: list[Seq]


class VersionResponse(msgspec.Struct, frozen=True):
    """The window's new version number after a change. `repaired` is present if invalid Unicode (a
    lone surrogate) in the request was replaced with U+FFFD."""

    version: Version
    repaired: Literal[True] | UnsetType = UNSET


class RewriteResponse(VersionResponse, frozen=True):
    """The window's version after a compaction.

    - `repaired`: present if invalid Unicode in the request was replaced with U+FFFD.
    - `discarded`: present if the window is unchanged, because the replacement may have been written
      before a message in its range was erased. Read the window again, and send its version as
      `if_version` with the new summary.
    """

    discarded: Literal[True] | UnsetType = UNSET


class ContextsResponse(msgspec.Struct, frozen=True):
    """A page of contexts. `next_cursor` is null on the last page."""

    contexts: list[ContextView]
    next_cursor: str | None


Hidden = Annotated[bool, Meta(description="The message is hidden from the model, or cleared.")]
CopyOf = Annotated[
    int, Meta(description="The seq of the message that it was copied from, and is erased with.")
]
Erased = Annotated[bool, Meta(description="The message was erased, and has no content.")]


class Message(msgspec.Struct, frozen=True):
    """A stored message."""

    seq: Seq
    role: str
    parts: Parts
    metadata: JsonObject
    token_count: Count
    """The size of the message in a window."""
    inserted_at: Timestamp
    window_version: Version | UnsetType = UNSET
    overtaken: Overtaken | UnsetType = UNSET
    parent: Parent | UnsetType = UNSET
    source: Source | UnsetType = UNSET
    revision: Revision | UnsetType = UNSET
    id: str | UnsetType = UNSET
    """The id that you gave the message."""
    pinned: bool | UnsetType = UNSET
    """Whether the message always stays in the window."""
    usage: MessageUsage | UnsetType = UNSET
    erased: Erased | UnsetType = UNSET
    hidden: Hidden | UnsetType = UNSET
    step_of: StepOf | UnsetType = UNSET
    copy_of: CopyOf | UnsetType = UNSET
    live: bool | UnsetType = UNSET
    """True if the message is still being generated and includes text that has not been saved yet.
    This field appears only in event streams."""


class ErasedResponse(msgspec.Struct, frozen=True):
    """The result of erasing a message."""

    seq: Seq
    version: Version
    forks: list[str]
    """The ids of the contexts that were forked from this one or from its owner's forks, and may
    still have the message."""
    forks_complete: bool
    """False if `forks` may be incomplete. That happens if there are too many, or if the API key
    lacks the scope `read`."""
    also_erased: list[Seq] | UnsetType = UNSET
    """The other steps of an answer, and the tool results that quoted the message."""
    advice: str | UnsetType = UNSET
    """Present if the bucket of files may keep erased files, as it does with versioning."""
    threads: list[str] | UnsetType = UNSET
    """The ids of the chats whose LangGraph checkpoints may still have some of the text."""


class MessagesResponse(msgspec.Struct, frozen=True):
    """A page of messages."""

    messages: list[Message]
    last_seq: Count
    """The seq of the context's newest message."""
    previous: Seq | None
    """Pass it as `before_seq` to get older messages. Null if there are none."""
    next: Seq | None
    """Pass it as `after_seq` to get newer messages. Null if there are none."""
    head_seq: Count
    """The seq at which the chat currently ends. It differs from `last_seq` if the user has switched
    back to an earlier branch."""
    siblings: Siblings


class MessageMetadataResponse(msgspec.Struct, frozen=True):
    """A message's complete metadata after a change. It is empty if the API key lacks the scope
    `read`."""

    seq: Seq
    metadata: JsonObject


class FormattedMessage(msgspec.Struct, frozen=True):
    """A stored message, converted to the requested SDK format. The conversion may yield several
    messages."""

    seq: Seq
    messages: list[JsonObject]
    revision: Revision | UnsetType = UNSET
    erased: Erased | UnsetType = UNSET
    hidden: Hidden | UnsetType = UNSET


class FormattedMessagesResponse(msgspec.Struct, frozen=True):
    """A page of messages, converted to the requested SDK format. The conversion may split or merge
    messages."""

    messages: list[JsonObject]
    seqs: list[Seq]
    """The seq of each entry in `messages`, in the same order. If the format merges several stored
    messages into one entry, the first one's seq is given."""
    metadata: dict[str, JsonObject]
    """The metadata of each message that has any, by seq."""
    last_seq: Count
    previous: Seq | None
    """Pass it as `before_seq` to get older messages. Null if there are none."""
    next: Seq | None
    """Pass it as `after_seq` to get newer messages. Null if there are none."""
    head_seq: Count
    siblings: Siblings
    times: dict[str, Timestamp]
    """The time at which each message was stored, keyed by seq."""
    erased: list[Seq] | UnsetType = UNSET
    """The seqs of this page's messages that were permanently erased, if there are any."""
    hidden: list[Seq] | UnsetType = UNSET
    """The seqs of the page's messages that are hidden from the model, if there are any."""


class WindowItem(msgspec.Struct, frozen=True):
    """A message in the window.

    It is usually a message from the chat's history. Otherwise its `seq` is null, and it is one of
    these:

    - A summary of older messages, whose seqs are given in `covers`.
    - A placeholder for a missing tool result.
    - Earlier messages quoted by recall, marked by `metadata.recalled`.
    """

    seq: Seq | None
    role: str
    parts: Parts
    metadata: JsonObject
    token_count: Count
    covers: list[Seq] | UnsetType = UNSET
    usage: MessageUsage | UnsetType = UNSET
    shortened: bool | UnsetType = UNSET
    """Whether long content of this message had its middle cut out to fit the window. The history
    keeps the full text."""
    said_by: str | UnsetType = UNSET
    """Who wrote this user message, such as `user (Ann)`, if the window has several speakers. Other
    formats put it into a label around the message's content."""
    window_version: Version | UnsetType = UNSET
    overtaken: Overtaken | UnsetType = UNSET
    parent: Parent | UnsetType = UNSET
    source: Source | UnsetType = UNSET
    revision: Revision | UnsetType = UNSET
    id: str | UnsetType = UNSET
    inserted_at: Timestamp | UnsetType = UNSET
    step_of: StepOf | UnsetType = UNSET
    copy_of: CopyOf | UnsetType = UNSET


class WindowResponse(WindowMetadata, frozen=True, kw_only=True):
    """The window, the input for the model, in the store's own message format. `over_budget` is true
    if even the messages that cannot be dropped, such as pinned ones, exceed the token budget.
    `instructions` and `tools` are returned exactly as the app set them."""

    messages: list[WindowItem]
    instructions: Instructions | UnsetType = UNSET
    tools: Tools | UnsetType = UNSET


class Omission(msgspec.Struct, frozen=True):
    """Describes content that was left out of the window or changed, such as a file that the
    requested format does not support.

    If the content is in a message, `seq` identifies the message. `part` is the index of the content
    block, or null for the whole message.

    If it is in the context's `instructions` or `tools`, `setting` says which of the two, and `part`
    is its index there.
    """

    seq: Seq | None
    part: Count | None
    code: OmissionCode
    """A machine-readable code for what was left out or changed, such as `media_unsupported`."""
    why: str
    """A human-readable reason why the content was left out or changed. Its wording may change."""
    setting: Literal["instructions", "tools"] | UnsetType = UNSET


class WaitingCall(msgspec.Struct, frozen=True):
    """A tool call that waits for its result. Append the result as
    `{"role": "tool", "tool_call_id": id, "content": …}`."""

    id: str
    name: str
    input: JsonObject


class FormattedWindow(WindowMetadata, frozen=True, kw_only=True):
    """The window, converted to the request arguments of an LLM provider's SDK, plus details such as
    its token count.

    Check two fields before sending it to the model. `waits_for` lists the tool calls that still
    need a result, and should be empty. `ends_with` is the role of the last message, and should not
    be `assistant`.
    """

    omitted: list[Omission]
    waits_for: list[str]
    """The ids of the tool calls that have no result yet. They match the ids used in this response's
    messages."""
    waiting_calls: list[WaitingCall]
    """The tool calls at the end of the window that have no result yet."""
    ends_with: Literal["user", "assistant", "system", ""]
    messages: list[JsonObject] | UnsetType = UNSET
    """The window's messages. The format `openai-responses` uses `input` instead, and `gemini` uses
    `contents`."""
    system: str | list[JsonObject] | UnsetType = UNSET
    """The system prompt, in the formats `anthropic` and `bedrock`."""
    container: str | UnsetType = UNSET
    """In the format `anthropic`, the container of a program that waits for the app's tools."""
    input: list[JsonObject] | UnsetType = UNSET
    """The messages, in the format `openai-responses`."""
    contents: list[JsonObject] | UnsetType = UNSET
    """The messages, in the format `gemini`."""
    system_instruction: JsonObject | UnsetType | None = UNSET
    """The system prompt, in the format `gemini`."""
    tool_config: Annotated[JsonObject, Meta(description="For `bedrock`.")] | UnsetType = (
        msgspec.field(default=UNSET, name="toolConfig")
    )
    instructions: str | UnsetType = UNSET
    """The system prompt. This field is used only with `format=openai-responses`."""
    tools: Tools | UnsetType = UNSET


REDACTED = "[redacted]"
"""Stands for a setting of a policy that only a key with the scope `admin` may read."""


class PoliciesResponse(msgspec.Struct, frozen=True):
    """A list of named policies."""

    policies: list[NamedPolicyView]


class TicketResponse(msgspec.Struct, frozen=True):
    """A short-lived token that opens a context's stream without an API key, for clients that cannot
    set headers. Send it as `?ticket=`."""

    ticket: str
    expires_in_s: float


class ErasureResponse(msgspec.Struct, frozen=True):
    """The result of a request to erase a user's contexts.

    Large erasures take several requests. While `next_cursor` is not null, repeat the request with
    that cursor. `complete` is true once everything has been erased.

    A user's profile (the facts remembered about them) is kept if other contexts still use it. The
    response then lists it in `kept_profiles`, and `complete` stays false. It also stays false if
    the bucket of files may keep erased files, as it does with versioning.
    """

    request_id: str
    dry_run: bool
    complete: bool
    contexts: Count
    messages: Count
    ids: list[str]
    next_cursor: str | None
    kept_profiles: list[str]
    """The ids of the user profiles that were not erased. A profile holds the facts remembered about
    a user. It is kept if the erasure was limited to an id prefix, and chats outside that prefix
    still use it."""
    shared: list[str] | UnsetType = UNSET
    """The contexts of others in which the user was a member. They have lost that user's messages,
    and the answers to them."""
    advice: str | UnsetType = UNSET
    """What keeps the erasure from being complete, and how to finish it."""
    selection: str | UnsetType = UNSET
    """After a dry run: names the contexts of this page. Send it as `if_selection` to erase no
    others."""


class UsageRow(UsageSum, frozen=True):
    """One row of a usage report: the token totals for the day, model or API key given in `name`.
    The rows `total` and `summaries` cover the whole period. `left_out_tokens` is the amount of chat
    history that windows left out, and that was therefore not sent to the model."""

    name: str
    calls: Count
    left_out_tokens: Count


class UsageResponse(msgspec.Struct, frozen=True):
    """A report of the tokens used by model calls.

    - `total`: all calls together.
    - `summaries`: only the calls that summarized chats.
    - `days`: one row for each date, such as 2026-05-03, oldest first.
    - `models`: the 100 models with the most input tokens.
    - `keys`: the 100 API keys with the most input tokens. The row with an empty name counts the
      calls that Context Store made itself.
    """

    total: UsageRow
    summaries: UsageRow
    days: list[UsageRow]
    models: list[UsageRow]
    keys: list[UsageRow]


class AuditEventResponse(msgspec.Struct, frozen=True):
    """An entry in the audit trail, which records an erasure or an administrative call. `outcome` is
    `ok` or an error code.

    `subject` is a hash of the affected context's id, so that the trail does not reveal the id
    itself. If a filter selected many contexts, the filter is hashed instead. The hash is the first
    half of a SHA-256 digest.
    """

    at: Timestamp
    action: str
    cause: Cause
    outcome: str
    key_id: str | UnsetType = UNSET
    key_name: str | UnsetType = UNSET
    request_id: str | UnsetType = UNSET
    subject: str | UnsetType = UNSET
    target: str | UnsetType = UNSET
    seq: Seq | UnsetType = UNSET
    count: Count | UnsetType = UNSET


class AuditResponse(msgspec.Struct, frozen=True):
    """A page of the audit trail, newest event first. `next_cursor` is null on the last page."""

    events: list[AuditEventResponse]
    next_cursor: str | None


class KeyUsage(msgspec.Struct, frozen=True):
    """The amount of data in all contexts that an API key can access, whichever key wrote it.
    Deleted contexts count until they are permanently erased. `storage_bytes` is measured before
    compression and replication."""

    contexts: Count
    messages: Count
    storage_bytes: Count


class KeyErrors(msgspec.Struct, frozen=True):
    """How many of an API key's requests were rejected for exceeding its rate limit or storage
    limit. The counts cover the whole cluster, from the time when the responding node started."""

    rate_limited: Count
    storage_limit_exceeded: Count


class KeyResponse(msgspec.Struct, frozen=True):
    """An API key's permissions, limits and usage. The key can access only contexts whose ids start
    with `prefix`, so an empty prefix allows all. A limit of null means unlimited."""

    id: str
    name: str
    scopes: list[str]
    prefix: str
    requests_per_second: float | None
    storage_bytes: Count | None
    streams_max: Count | None
    """Maximum number of event streams that this API key may have open on each node. If you use the
    gateway (the proxy for model servers), this also limits the key's concurrent model calls on each
    gateway."""
    refused: KeyErrors
    usage: KeyUsage | UnsetType = UNSET


class KeysResponse(msgspec.Struct, frozen=True):
    """All API keys that are not revoked, without their secrets."""

    keys: list[KeyResponse]


class NodePoliciesResponse(msgspec.Struct, frozen=True):
    """Lists which version (`generation`) of each named policy each node applies. It shows whether a
    policy change has reached all nodes."""

    nodes: list[NodePolicies]


class ClockResetResponse(msgspec.Struct, frozen=True):
    """The result of repairing timestamps that a wrong clock set in the future: the number of
    contexts that this call repaired."""

    contexts: int


class HealthResponse(msgspec.Struct, frozen=True):
    """The result of a health check."""

    status: Literal["live", "ready", "not_ready"]
    version: str | UnsetType = UNSET
    reason: str | UnsetType = UNSET


class Problem(msgspec.Struct, frozen=True):
    """The body of every error response."""

    error: Annotated[str, Meta(extra_json_schema={"pattern": "^[a-z_]+$"})]
    """A stable code for your program."""
    message: str
    """Tells a person what went wrong, and how to fix it."""
    details: JsonObject
    """Further data, such as the name of an invalid field."""


def exported_fields(view: Mapping[str, Any]) -> dict[str, Any]:
    """Select the fields of a context that belong in an export, such as its id, settings and
    metadata. `view` is the context as `GET /v1/contexts/{id}` returns it. Messages are exported
    separately."""
    fields = {
        "id": view["id"],
        **view["own_settings"],
        **{at: view[at] for at in ("metadata", "retention", "instructions", "tools") if at in view},
    }
    if "policy" in fields:
        fields["policy"] = policy_for_request(fields["policy"])
    if view["head_seq"] != view["last_seq"]:
        fields["head_seq"] = view["head_seq"]
    fields |= {
        name: view[name] for name in ("withheld_seq", "cleared_seq", "purge_at") if name in view
    }
    fields |= {"ancestry": view["ancestry"]} if "ancestry" in view else {}
    approvals = {name: view.get(name, []) for name in ("needs_approval", "may_need_approval")}
    fields |= approvals if any(approvals.values()) else {}
    return fields | {"deleted": True} if view["status"] == "tombstoned" else fields


def exported_own(own_fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the field of an export's line for people's own fields, if there are any."""
    return {"own_fields": own_fields} if own_fields else {}


def policy_for_request(policy: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a policy as the API returns it into the form that requests accept, by dropping
    read-only fields such as `generation`."""
    return {
        name: policy[name] for name in policy if name in ("strategy", "config", "ref", "recall")
    }
