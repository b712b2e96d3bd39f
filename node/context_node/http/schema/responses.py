"""The bodies of responses, and the fields of an exported context as `contextstore import` reads
them.

The OpenAPI document has these types, with their docstrings as descriptions."""

from collections.abc import Mapping
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from context_node.control.health.cluster_view import NodePolicies
from context_node.state.api.answers import LeaseStatus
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
from context_node.state.api.views import ContextView, NamedPolicyView, UsageSum, WindowMetadata
from context_node.state.shard.audit import Cause
from context_windows.formats.omissions import OmissionCode
from context_windows.preparation.fields import JsonObject, Parent, Parts


class MessageUsage(UsageSum, frozen=True):
    """The provider's token counts for the call that produced this message. `input_tokens` includes
    cached tokens, and `output_tokens` includes reasoning."""

    model: str


class Part(msgspec.Struct, frozen=True):
    """One piece of a message's content, such as a text, a file or a tool call. Its other fields
    depend on its `type`."""

    type: Annotated[str, Meta(min_length=1)]


class AppendResponse(msgspec.Struct, frozen=True):
    """The result of an append. `seq` is the seq of the last appended message. Some fields appear
    only in certain cases:

    - `first_seq` and `last_seq`: a batch was appended.
    - `token_budget` and `tokenizer`: the request had `create=true`.
    - `window`: the request asked for the window. `window_error` replaces it if that read failed.
    - `forced`: the window was full before a summary arrived, so the node dropped messages from it.
    - `repaired`: a text had half a UTF-16 surrogate pair, which was replaced by U+FFFD.
    """

    seq: Seq
    version: Version
    token_estimate: Count
    token_budget: Budget | UnsetType = UNSET
    tokenizer: str | UnsetType = UNSET
    first_seq: Seq | UnsetType = UNSET
    last_seq: Seq | UnsetType = UNSET
    forced: Literal[True] | UnsetType = UNSET
    repaired: Literal[True] | UnsetType = UNSET
    recall: RecallResult | UnsetType = UNSET
    window: Annotated[msgspec.Raw, Meta(extra_json_schema=ANY_WINDOW)] | UnsetType = UNSET
    window_error: "Problem | UnsetType" = UNSET
    lease: LeaseStatus | UnsetType = UNSET
    """The status of the lease, the lock on answering a question, that the request named in its
    `Context-Lease` header. It is missing if the messages were appended but the lease could not be
    updated."""
    page: "MessagesResponse | UnsetType" = UNSET
    """The appended messages as they were stored, and any later messages on any branch. Ask for them
    with `Prefer: return=representation`. The field is missing if the messages have files or cannot
    be read now."""


class StopResponse(msgspec.Struct, frozen=True):
    """The number of answers that were stopped."""

    stopped: Count


class VersionResponse(msgspec.Struct, frozen=True):
    """The version of the window after a change. `repaired` means that half a surrogate pair in a
    text was replaced by U+FFFD."""

    version: Version
    repaired: Literal[True] | UnsetType = UNSET


class ContextsResponse(msgspec.Struct, frozen=True):
    """A page of contexts. `next_cursor` is null on the last page."""

    contexts: list[ContextView]
    next_cursor: str | None


Hidden = Annotated[bool, Meta(description="The message is hidden from the model, or cleared.")]
Erased = Annotated[bool, Meta(description="The message was erased, and has no content.")]


class Message(msgspec.Struct, frozen=True):
    """A stored message."""

    seq: Seq
    role: str
    parts: Parts
    metadata: JsonObject
    token_count: Count
    inserted_at: Timestamp
    window_version: Version | UnsetType = UNSET
    overtaken: Overtaken | UnsetType = UNSET
    parent: Parent | UnsetType = UNSET
    source: Source | UnsetType = UNSET
    revision: Revision | UnsetType = UNSET
    id: str | UnsetType = UNSET
    pinned: bool | UnsetType = UNSET
    usage: MessageUsage | UnsetType = UNSET
    erased: Erased | UnsetType = UNSET
    hidden: Hidden | UnsetType = UNSET
    live: bool | UnsetType = UNSET
    """Only in streams: the message has text that is not saved yet."""


class ErasedResponse(msgspec.Struct, frozen=True):
    """The result of erasing a message.

    `forks` lists the contexts that were forked from this one and may still have a copy.
    `forks_complete` is false if there may be more, because the list was too long, a shard was
    unavailable, or the API key lacks the scope `read`. `also_erased` has the seqs of tool results
    that quoted the message and were erased with it.
    """

    seq: Seq
    version: Version
    forks: list[str]
    forks_complete: bool
    also_erased: list[Seq] | UnsetType = UNSET


class MessagesResponse(msgspec.Struct, frozen=True):
    """A page of messages. To get older messages, pass `previous` as `before_seq`; to get newer
    ones, pass `next` as `after_seq`. Each is null if there are no more. `last_seq` is the context's
    newest message. `head_seq` is the last message of the active branch, which differs if the user
    has switched back to an earlier version of the chat."""

    messages: list[Message]
    last_seq: Count
    previous: Seq | None
    next: Seq | None
    head_seq: Count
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
    """For each item of `messages`, the seq of the first stored message that it came from."""
    metadata: dict[str, JsonObject]
    """The metadata of each message that has any, by seq."""
    last_seq: Count
    previous: Seq | None
    next: Seq | None
    head_seq: Count
    siblings: Siblings
    times: dict[str, Timestamp]
    """By seq, when each message was written."""
    erased: list[Seq] | UnsetType = UNSET
    """The seqs of this page's messages that were permanently erased, if there are any."""
    hidden: list[Seq] | UnsetType = UNSET
    """The seqs of the page's messages that are hidden from the model, if there are any."""


class WindowItem(msgspec.Struct, frozen=True):
    """A message in the window. `seq` is null if it is not a message of the history, but one of
    these: a summary (`covers` has the seqs that it replaces), a stand-in for a missing tool result,
    or a quotation of old messages (marked by `metadata.recalled`)."""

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
    window_version: Version | UnsetType = UNSET
    overtaken: Overtaken | UnsetType = UNSET
    parent: Parent | UnsetType = UNSET
    source: Source | UnsetType = UNSET
    revision: Revision | UnsetType = UNSET
    id: str | UnsetType = UNSET
    inserted_at: Timestamp | UnsetType = UNSET


class WindowResponse(WindowMetadata, frozen=True, kw_only=True):
    """The window, the input for the model, in the store's own message format. `over_budget` is true
    if even the messages that cannot be dropped, such as pinned ones, exceed the token budget.
    `instructions` and `tools` are returned exactly as the app set them."""

    messages: list[WindowItem]
    instructions: Instructions | UnsetType = UNSET
    tools: Tools | UnsetType = UNSET


class Omission(msgspec.Struct, frozen=True):
    """One difference between the stored chat and what the model gets, such as a file left out
    because the format does not support it. `seq` is the affected message, and `part` is the index
    in its content, or null for the whole message. If `setting` is present, `part` is an index in
    the instructions or tools instead."""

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
    """The window as arguments for a provider's SDK, with facts such as its token count. It is ready
    to send if no tool result is missing (`waits_for` is empty) and the last message is not the
    assistant's (`ends_with`)."""

    omitted: list[Omission]
    waits_for: list[str]
    """The ids of the tool calls that have no result yet, spelled as in this window's messages."""
    waiting_calls: list[WaitingCall]
    """The tool calls at the end of the window that have no result yet."""
    ends_with: Literal["user", "assistant", "system", ""]
    messages: list[JsonObject] | UnsetType = UNSET
    """The messages, in all formats except `openai-responses` and `gemini`."""
    system: str | list[JsonObject] | UnsetType = UNSET
    """The system prompt, in the formats `anthropic` and `bedrock`."""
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
    """The system prompt, in the format `openai-responses`."""
    tools: Tools | UnsetType = UNSET


class PoliciesResponse(msgspec.Struct, frozen=True):
    policies: list[NamedPolicyView]


class TicketResponse(msgspec.Struct, frozen=True):
    """A short-lived token that opens a context's stream without an API key, for clients that cannot
    set headers. Send it as `?ticket=`."""

    ticket: str
    expires_in_s: float


class ErasureResponse(msgspec.Struct, frozen=True):
    """The result of one request to erase a user's contexts. If it has a `next_cursor`, repeat the
    request with that cursor to erase the rest. `complete` is true in the last response, unless some
    remembered facts about users had to stay (see `kept_profiles` in each response)."""

    request_id: str
    dry_run: bool
    complete: bool
    contexts: Count
    messages: Count
    ids: list[str]
    next_cursor: str | None
    kept_profiles: list[str]
    """The ids of the profiles (remembered facts about a user) that were not erased, because
    contexts outside the requested id prefix also use them."""
    advice: str | UnsetType = UNSET
    """Instructions for finishing the erasure, if some remembered facts about users had to stay
    (`kept_profiles`)."""


class UsageRow(UsageSum, frozen=True):
    """The total token usage of a group of model calls. `left_out_tokens` counts the tokens of
    history that their windows left out."""

    name: str
    calls: Count
    left_out_tokens: Count


class UsageResponse(msgspec.Struct, frozen=True):
    """A report of the tokens that model calls have used. `summaries` is the part of `total` that
    was spent on summarizing chats. `days` has a row for each date, such as 2026-05-03, oldest
    first. `models` and `keys` list the 100 models and API keys with the most input tokens. In
    `keys`, the row with an empty name counts the store's own model calls."""

    total: UsageRow
    summaries: UsageRow
    days: list[UsageRow]
    models: list[UsageRow]
    keys: list[UsageRow]


class AuditEventResponse(msgspec.Struct, frozen=True):
    """An entry in the audit trail, which records an erasure or an administrative call. `subject`
    identifies the affected data without revealing it: it is the first half of the SHA-256 of the
    context id, or of the filter that selected a user's contexts. `outcome` is `ok`, or an error
    code."""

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
    """The number of 429 responses to an API key on all nodes, since the responding node started."""

    rate_limited: Count
    storage_limit_exceeded: Count


class KeyResponse(msgspec.Struct, frozen=True):
    """An API key without its secret. With an empty `prefix` it can use all contexts. A limit is
    null if there is none."""

    id: str
    name: str
    scopes: list[str]
    prefix: str
    requests_per_second: float | None
    storage_bytes: Count | None
    streams_max: Count | None
    """Maximum number of streams that this API key may have open on each node. Each gateway applies
    the same limit to the key's concurrent model calls."""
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
    status: Literal["live", "ready", "not_ready"]
    version: str | UnsetType = UNSET
    reason: str | UnsetType = UNSET


class Problem(msgspec.Struct, frozen=True):
    """The body of every error. `error` is a stable code for programs, `message` explains the
    solution, and `details` has the invalid field or the current state."""

    error: Annotated[str, Meta(extra_json_schema={"pattern": "^[a-z_]+$"})]
    message: str
    details: JsonObject


def exported_fields(view: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields that an export has for a context, apart from its messages. `view` is the
    context as the API returns it."""
    fields = {
        "id": view["id"],
        **view["own_settings"],
        **{at: view[at] for at in ("metadata", "retention", "instructions", "tools") if at in view},
    }
    if "policy" in fields:
        fields["policy"] = policy_for_request(fields["policy"])
    if view["head_seq"] != view["last_seq"]:
        fields["head_seq"] = view["head_seq"]
    if "withheld_seq" in view:
        fields["withheld_seq"] = view["withheld_seq"]
    return fields | {"deleted": True} if view["status"] == "tombstoned" else fields


def policy_for_request(policy: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a policy as the API returns it into the form that requests accept, by dropping
    read-only fields such as `generation`."""
    return {
        name: policy[name] for name in policy if name in ("strategy", "config", "ref", "recall")
    }
