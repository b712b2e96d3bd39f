"""The bodies of requests.

The same types validate bodies and generate the OpenAPI document; the docstrings of types and
fields are its descriptions. Unknown fields are rejected, and `null` is the same as an omitted
field, except where it removes a setting.
"""

from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType

from context_node.http.schema.queries import Cursor, Format, Prefix
from context_node.state.api.fields import (
    MESSAGE,
    Base,
    Budget,
    Count,
    Instructions,
    MessageName,
    ModelFamily,
    Ratio,
    Retention,
    Seq,
    Tools,
    Version,
)
from context_node.state.api.requests import NewText
from context_node.state.api.searches import ENTRY_CHARS_MAX, Recall
from context_windows.formats.reading.usage import COUNT_MAX
from context_windows.preparation.fields import JsonObject, MessageId, MetadataObject, Tokens

Epoch = Annotated[
    int, Meta(ge=0, le=2**62, description="Epoch of the administrator; 0 disables the check.")
]
Batch = Annotated[list[msgspec.Raw], Meta(min_length=1, extra_json_schema={"x-items": MESSAGE})]
SettingsHash = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=64,
        description="A name for the settings, such as their hash. While they are in force, later"
        " calls can send it alone. Otherwise those get 409 `settings_needed`.",
    ),
]
NodeNumber = Annotated[int, Meta(ge=1, le=2**22)]
ReplicaId = Annotated[int, Meta(ge=1, le=2**62)]
Time = Annotated[int, Meta(ge=0, le=2**45)]
Total = Annotated[int, Meta(ge=0, le=2**53)]


class PolicyBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The policy that decides what a full window leaves out. Give either `ref`, the name of a
    stored policy, or a `strategy` with its `config`. Without `ref`, you can add `recall`, which
    brings relevant old messages back; the strategy then defaults to `auto`."""

    strategy: Annotated[str, Meta(min_length=1, max_length=64)] | None = None
    config: JsonObject | None = None
    ref: Annotated[str, Meta(min_length=1, max_length=256)] | None = None
    recall: Recall | None = None


class SettingsBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Settings for one request, such as the model and the token budget. Omitted fields come from
    the context. If the request creates the context, the context keeps these settings.

    `instructions` (the system prompt) and `tools` are part of each window and count against its
    budget; `null` selects those of the named policy. Two fields always have a lasting effect:
    `retention`, and `default_metadata`, which adds the metadata fields that the context lacks.
    """

    token_budget: Budget | None = None
    trigger_ratio: Ratio | None = None
    """Compaction starts when the messages fill more than this share of the tokens available to
    them."""
    target_ratio: Ratio | None = None
    """Compaction shrinks the messages to at most this share of the tokens available to them. Must
    be less than `trigger_ratio`."""
    policy: PolicyBody | None = None
    tokenizer: Annotated[str, Meta(min_length=1, max_length=64)] | None = None
    model: Annotated[str, Meta(min_length=1, max_length=200)] | None = None
    """The model that gets the windows. It decides `token_budget` and `tokenizer`, unless these are
    set."""
    model_family: ModelFamily | None = None
    default_metadata: MetadataObject | None = None
    instructions: Instructions | UnsetType | None = UNSET
    tools: Tools | UnsetType | None = UNSET
    retention: Retention | UnsetType | None = UNSET


class ContextBody(SettingsBody, frozen=True):
    """The configuration of a context. Omitted fields keep their values. In a new context they get
    the cluster's defaults. `instructions` and `tools` count against the budget and come with each
    window; `null` removes them, so that those of the named policy apply. `metadata` replaces the
    metadata; `default_metadata` only adds the fields that it lacks."""

    metadata: MetadataObject | None = None
    recount: bool | None = None
    """Count the window's tokens again, even for messages whose counts the client supplied."""
    follow_policy: bool | None = None
    """Remove the context's own `token_budget`, `trigger_ratio` and `target_ratio`, so that its
    policy's values apply."""
    withheld_seq: Count | None = None
    """Keep this chat's earlier messages from being quoted in the user's other chats. It covers
    everything up to the end of the question and answer that contain this seq, and cannot be undone.
    Imports use it to restore an exported value."""


class CallBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The settings to use for this request's window."""

    settings: SettingsBody | None = None
    settings_hash: SettingsHash | None = None


class WindowBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Asks an append to also return the new window. The fields mean the same as the parameters of
    `GET /v1/contexts/{id}/context`. The API key also needs the scope `read`."""

    format: Format | None = None
    model: Annotated[str, Meta(max_length=200)] | None = None
    model_family: ModelFamily | None = None
    budget_tokens: Budget | None = None
    explain: bool | None = None
    segments: bool | None = None
    cache_marks: bool | None = None
    base: Base | None = None


class AppendBody(CallBody, frozen=True):
    """The messages to append: either `message`, or `messages` for an atomic batch. `settings` are
    applied first.

    By default the messages go at the end of the chat. To edit or regenerate a message, name it in
    `replaces`, or name the message to continue from in `parent` (0 for the beginning). Both take a
    seq or a message id, and keep the old messages on another branch.
    """

    message: Annotated[msgspec.Raw, Meta(extra_json_schema=MESSAGE)] | UnsetType = UNSET
    messages: Batch | None = None
    if_version: Version | None = None
    if_seq: Count | None = None
    """Append only if the context's `last_seq` has this value."""
    window_version: Count | None = None
    """The `version` of the window that was sent to the model. It is stored with the appended
    assistant messages, so that you can later look up what the model saw."""
    window: WindowBody | None = None
    parent: MessageName | None = None
    replaces: MessageName | None = None


class BranchBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Selects which branch of an edited chat becomes active. Give a seq or message id in one of
    three fields: `head` ends the branch at that message, `before` ends it just before that message,
    and `through` continues to that message's newest descendant. If given, `if_seq` must equal the
    context's `last_seq`."""

    head: MessageName | None = None
    before: MessageName | None = None
    through: MessageName | None = None
    if_version: Version | None = None
    if_seq: Count | None = None


class ClearBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to hide the earlier messages of a chat from the model. `through` is the seq or id
    of the last message to hide, by default the newest."""

    through: MessageName | None = None


class AcquireBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request for a lease, the lock that lets only one worker answer a question. `seq` is the seq
    of the question, or of the newest message that answers it."""

    seq: Count = 0


class StopBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to stop answers that are still streaming. `seq` selects one answer; without it, all
    of the context's unfinished answers stop."""

    seq: Seq | None = None


class DeltaBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """New text for the streaming message `id`. `base_version` is the `version` that its last save
    returned. `open: false` finishes the message. `window_version` is the version of the window that
    the model answered."""

    id: MessageId
    base_version: Version
    changes: Annotated[list[NewText], Meta(max_length=64)]
    open: bool | None = None
    window_version: Count | None = None


class ForkBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A new context that begins with the history of another one."""

    seq: Count | None = None
    """The seq of the last message to copy into the new context. By default the whole active branch
    is copied."""
    id: Annotated[str, Meta(min_length=1, max_length=1024)] | None = None
    """The id of the fork. By default one is generated."""
    prefix: Annotated[str, Meta(min_length=1, max_length=1024)] | None = None
    """The text with which the new context's generated id begins. The default is the id prefix to
    which the API key is restricted."""
    metadata: MetadataObject | None = None
    """The metadata of the fork. By default it is copied from the original context."""


class PatchBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A JSON merge patch (RFC 7396) for the metadata. `null` removes a key."""

    metadata: JsonObject


class UsageBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The provider's token count for a window."""

    usage: JsonObject
    """`usage` of the provider's response, or `{"input_tokens": N}`."""
    used_tokens: Tokens | None = None
    """The store's own token count (`used_tokens`) for the window that was sent to the model, to
    compare with the provider's count. By default the current window's count is used."""


class EntryBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A fact to remember about a user across all of their chats."""

    text: Annotated[str, Meta(max_length=ENTRY_CHARS_MAX)]
    replaces: Annotated[list[Seq], Meta(max_length=100)] = []
    """The ids of the remembered facts that this fact corrects or merges. They are erased."""


class CallUsageBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The provider's token counts for one model call."""

    usage: JsonObject
    """`usage` of the provider's response."""
    model: Annotated[str, Meta(max_length=200)] | None = None
    left_out_tokens: Annotated[int, Meta(ge=0, le=COUNT_MAX)] = 0
    """The number of tokens in the history that the window left out."""


class CompactBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to replace messages in the window with the messages in `replacement`, such as your
    own summary. Select the old messages with `covers` or `through_seq`; by default the whole window
    is replaced. Alternatively, `rebuild` builds the window again from the history."""

    replacement: (
        Annotated[list[msgspec.Raw], Meta(extra_json_schema={"x-items": MESSAGE})] | None
    ) = None
    covers: Annotated[list[Seq], Meta(min_length=2, max_length=2)] | None = None
    """The messages to replace, as [from_seq, to_seq], inclusive."""
    through_seq: Seq | None = None
    replace_system: bool | None = None
    """Let the system messages in `replacement` replace the window's leading system messages.
    Otherwise they become user messages. Cannot be combined with `covers`."""
    if_version: Version | None = None
    if_incarnation: Annotated[str, Meta(pattern="^[0-9]{1,19}$")] | None = None
    """Compact only if the context still has this `incarnation`, which changes when a context is
    purged and its id is reused."""
    rebuild: bool | None = None
    """Build the window again from the history."""


class NamedPolicyBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A named policy. Contexts refer to it with `policy.ref`. They get its `instructions` and
    `tools` unless they have their own."""

    strategy: Annotated[str, Meta(min_length=1, max_length=64)]
    config: JsonObject | None = None
    token_budget: Budget | None = None
    trigger_ratio: Ratio | None = None
    target_ratio: Ratio | None = None
    tokenizer: Annotated[str, Meta(min_length=1, max_length=64)] | None = None
    default: bool | None = None
    instructions: Instructions | None = None
    tools: Tools | None = None
    retention: Retention | None = None
    recall: Recall | None = None


class PolicyPreviewBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to try a policy on a conversation without changing anything. Give the conversation
    as the id of a stored `context`, or as `messages`. Omitted settings come from that context, or
    from the defaults."""

    context: Annotated[str, Meta(min_length=1, max_length=1024)] | None = None
    messages: Batch | None = None
    policy: PolicyBody | None = None
    token_budget: Budget | None = None
    trigger_ratio: Ratio | None = None
    target_ratio: Ratio | None = None
    model: Annotated[str, Meta(min_length=1, max_length=200)] | None = None
    model_family: ModelFamily | None = None
    instructions: Instructions | None = None
    tools: Tools | None = None
    include_window: bool | None = None
    """Also return the final window under both the current and the new settings."""
    format: Format | None = None
    """The format of the returned windows. Only allowed with `messages`."""


class ErasureBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Selects the contexts to erase: those whose id begins with `prefix` and whose metadata has all
    values of `metadata`. At least one of the two is required."""

    prefix: Prefix = ""
    metadata: Annotated[dict[str, str | int | float | bool], Meta(max_length=32)] = {}
    dry_run: bool = False
    """Only report what would be erased."""
    cursor: Cursor | None = None


class BeginBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The id of the new cluster: 32 hexadecimal digits, unique for each cluster."""

    cluster_id: Annotated[str, Meta(pattern="^[0-9a-f]{32}$")]


class BackupBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A report that a backup has finished, with its name and size. Times are Unix milliseconds."""

    name: Annotated[str, Meta(pattern="^[A-Za-z0-9._-]{1,256}$")]
    started_at_ms: Time
    finished_at_ms: Time
    contexts: Total
    messages: Total
    bytes: Total


class ClusterBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Changes to the cluster. Omitted fields keep their values. `replication_factor` must be odd.
    `feature_level` turns on a new release's features after an upgrade; it can only increase, and
    every node must support it."""

    replication_factor: Annotated[int, Meta(ge=1, le=9)] | None = None
    feature_level: Annotated[int, Meta(ge=1, le=1_000_000)] | None = None
    epoch: Epoch = 0


class NodeBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to cordon, drain or remove a node. Omitted fields keep their values. A removed node
    can rejoin only as a new node."""

    cordoned: bool | None = None
    draining: bool | None = None
    removed: bool | None = None
    epoch: Epoch = 0


class LearnerBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    node: NodeNumber
    epoch: Epoch = 0


class MembersBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A change to a shard's Raft membership. `promote` lists the ids of the learners that become
    voters, and `remove` the ids of the replicas to remove."""

    promote: Annotated[list[ReplicaId], Meta(max_length=9)] = []
    remove: Annotated[list[ReplicaId], Meta(max_length=9)] = []
    epoch: Epoch = 0


class ClockBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A request to repair timestamps that a wrong clock has set in the future. `now_ms` is the
    caller's time in Unix milliseconds, and the node refuses the request if its own clock
    disagrees."""

    now_ms: Annotated[int, msgspec.Meta(ge=0, le=2**47)]


class LeaderBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    node: NodeNumber
    epoch: Epoch = 0
