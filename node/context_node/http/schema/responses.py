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
    """The status of the lease in `Context-Lease`. It is missing if only the append succeeded."""
    page: "MessagesResponse | UnsetType" = UNSET
    """With `Prefer: return=representation`: the stored messages of all branches, from the first
    appended one on. It is missing if they have files or cannot be read now."""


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
    """The erased message, and the version of the context. `forks` has the ids of the forks that
    were made at this message or a later one; the erasure does not change them. `forks_complete` is
    false if there may be more: the list was cut, a shard was unavailable, or the key lacks the
    scope `read`. `also_erased` has the results of history tools that quoted the message."""

    seq: Seq
    version: Version
    forks: list[str]
    forks_complete: bool
    also_erased: list[Seq] | UnsetType = UNSET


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
    """The erased messages of the page, if it has any."""
    hidden: list[Seq] | UnsetType = UNSET
    """The seqs of the page's messages that are hidden from the model, if there are any."""


class WindowItem(msgspec.Struct, frozen=True):
    """A message of the window. `seq` is null for summaries, which have `covers`, for markers of
    missing tool results, and for blocks of recalled messages, which have `metadata.recalled`."""

    seq: Seq | None
    role: str
    parts: Parts
    metadata: JsonObject
    token_count: Count
    covers: list[Seq] | UnsetType = UNSET
    usage: MessageUsage | UnsetType = UNSET
    shortened: bool | UnsetType = UNSET
    """Whether the middle of long parts was cut out. The history keeps the full text."""
    window_version: Version | UnsetType = UNSET
    overtaken: Overtaken | UnsetType = UNSET
    parent: Parent | UnsetType = UNSET
    source: Source | UnsetType = UNSET
    revision: Revision | UnsetType = UNSET
    id: str | UnsetType = UNSET
    inserted_at: Timestamp | UnsetType = UNSET


class WindowResponse(WindowMetadata, frozen=True, kw_only=True):
    """The window, the input for the model. `over_budget` is true only if the messages that must
    stay exceed the budget. `instructions` and `tools` are the settings as they were given."""

    messages: list[WindowItem]
    instructions: Instructions | UnsetType = UNSET
    tools: Tools | UnsetType = UNSET


class Omission(msgspec.Struct, frozen=True):
    """Something that is left out, changed or added for the model. `part` is its position in the
    message, or null for the whole message. With `setting`, it is a position in that setting."""

    seq: Seq | None
    part: Count | None
    code: OmissionCode
    """The kind of change, for programs."""
    why: str
    """The reason, for people. Its wording may change."""
    setting: Literal["instructions", "tools"] | UnsetType = UNSET


class WaitingCall(msgspec.Struct, frozen=True):
    """A tool call that waits for its result. Append the result as
    `{"role": "tool", "tool_call_id": id, "content": …}`."""

    id: str
    name: str
    input: JsonObject


class FormattedWindow(WindowMetadata, frozen=True, kw_only=True):
    """The window as arguments for a provider's SDK, together with its properties. It is ready for
    the model if `waits_for` is empty and `ends_with` is not `assistant`."""

    omitted: list[Omission]
    waits_for: list[str]
    """Ids of the calls in `waiting_calls`, as they are in the window."""
    waiting_calls: list[WaitingCall]
    """The tool calls at the end that have no result yet."""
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
    """A short-lived ticket for one stream, for clients that cannot set headers. Send it as
    `?ticket=`."""

    ticket: str
    expires_in_s: float


class ErasureResponse(msgspec.Struct, frozen=True):
    """The receipt for one erasure request. If it has a `next_cursor`, repeat the request with that
    cursor. The last receipt is `complete`, unless any receipt had `kept_profiles`."""

    request_id: str
    dry_run: bool
    complete: bool
    contexts: Count
    messages: Count
    ids: list[str]
    next_cursor: str | None
    kept_profiles: list[str]
    """The ids of profiles that stay, because contexts outside the prefix also use them."""
    advice: str | UnsetType = UNSET
    """What to do about `kept_profiles`."""


class UsageRow(UsageSum, frozen=True):
    """The total token usage of a group of model calls. `left_out_tokens` counts the tokens of
    history that their windows left out."""

    name: str
    calls: Count
    left_out_tokens: Count


class UsageResponse(msgspec.Struct, frozen=True):
    """A report of token usage. `summaries` is the part of `total` that policies spent on summaries.
    `days` have names such as 2026-05-03, oldest first. `models` and `keys` list the 100 with the
    most input tokens; the key without a name is the store itself."""

    total: UsageRow
    summaries: UsageRow
    days: list[UsageRow]
    models: list[UsageRow]
    keys: list[UsageRow]


class AuditEventResponse(msgspec.Struct, frozen=True):
    """An erasure or an administrative call. `subject` is the first half of the SHA-256 of a
    context's id, or of a selector. `outcome` is `ok`, or the code of an error."""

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
    """A page of events, the newest first. `next_cursor` is null on the last page."""

    events: list[AuditEventResponse]
    next_cursor: str | None


class KeyUsage(msgspec.Struct, frozen=True):
    """The amount of data under an API key's prefix, whichever key wrote it. Deleted contexts count
    until they are purged. `storage_bytes` is the size of one uncompressed copy."""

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
    """Maximum number of open streams on each node, and of running answers in each gateway."""
    refused: KeyErrors
    usage: KeyUsage | UnsetType = UNSET


class KeysResponse(msgspec.Struct, frozen=True):
    """The active keys."""

    keys: list[KeyResponse]


class NodePoliciesResponse(msgspec.Struct, frozen=True):
    """For each node, the generation of each named policy that its replicas apply."""

    nodes: list[NodePolicies]


class ClockResetResponse(msgspec.Struct, frozen=True):
    """The number of contexts whose times this call has reset."""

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
    """Strip a policy from a response of the fields that requests do not accept, such as its
    generation."""
    return {
        name: policy[name] for name in policy if name in ("strategy", "config", "ref", "recall")
    }
