"""The bodies of requests.

The same types validate bodies and generate the OpenAPI document; their docstrings are its
descriptions. Unknown fields are rejected, and `null` is the same as an omitted field, except
where it removes a setting.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from context_node.contexts.api.fields import (
    MESSAGE,
    SEQ_MAX,
    Base,
    Budget,
    Instructions,
    JsonObject,
    MessageId,
    MessageName,
    MetadataObject,
    ModelFamily,
    Parent,
    Parts,
    Ratio,
    Retention,
    Role,
    Seq,
    Tokens,
    Tools,
    Version,
)
from context_node.contexts.api.views import Recall
from context_node.http.schema.queries import Cursor, Format, Prefix

Epoch = Annotated[
    int, Meta(ge=0, le=2**62, description="Epoch of the administrator; 0 disables the check.")
]
NodeNumber = Annotated[int, Meta(ge=1, le=2**22)]
ReplicaId = Annotated[int, Meta(ge=1, le=2**62)]
Time = Annotated[int, Meta(ge=0, le=2**45)]
Total = Annotated[int, Meta(ge=0, le=2**53)]


class MessageBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """A message with `role` and `parts`. The fields that reads add (`seq`, `revision`,
    `inserted_at`, `covers`) are ignored, so messages of a window can be sent back unchanged."""

    role: Role
    parts: Parts
    metadata: MetadataObject | None = None
    token_count: (
        Annotated[
            Tokens,
            Meta(description="Size of the message in tokens; replaces the server's count."),
        ]
        | None
    ) = None
    id: MessageId | None = None
    pinned: bool | None = None
    source: (
        Annotated[
            JsonObject,
            Meta(description="How an SDK wrote the message, as reads return it."),
        ]
        | None
    ) = None
    window_version: (
        Annotated[int, Meta(description="Ignored; the request's own `window_version` applies.")]
        | None
    ) = None
    shortened: Annotated[bool, Meta(description="Ignored; the server sets it.")] | None = None
    overtaken: Annotated[int, Meta(description="Ignored; the server sets it.")] | None = None
    erased: Annotated[bool, Meta(description="For the tombstone in an export.")] | None = None
    open: (
        Annotated[
            bool,
            Meta(
                description="The message is not finished: until the next message follows, an "
                "append with the same `id` replaces it."
            ),
        ]
        | None
    ) = None
    usage: (
        Annotated[
            JsonObject,
            Meta(description="What the provider counted, as any SDK has it; with its `model`."),
        ]
        | None
    ) = None
    seq: (
        Annotated[int, Meta(ge=-SEQ_MAX, le=SEQ_MAX, description="Ignored; the server assigns it.")]
        | None
    ) = None
    parent: Parent | None = None
    revision: Annotated[int, Meta(description="Ignored; the server counts it.")] | None = None
    inserted_at: Annotated[str, Meta(description="Ignored; the server sets it.")] | None = None
    covers: (
        Annotated[list[int], Meta(description="Ignored; the request's own `covers` applies.")]
        | None
    ) = None


class WindowBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """The window that an append returns. The fields are the parameters of a read of the window.
    The key also needs the scope `read`."""

    format: Format | None = None
    model: Annotated[str, Meta(max_length=200)] | None = None
    model_family: ModelFamily | None = None
    budget_tokens: Budget | None = None
    explain: bool | None = None
    base: Base | None = None


class AppendBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Either `message`, or `messages` for an atomic batch. They join the active branch, or begin
    a new one: behind the message `parent` (0: at the beginning), or as an alternative to the
    message `replaces`. Both take a seq or a message id."""

    message: Annotated[msgspec.Raw, Meta(extra_json_schema=MESSAGE)] | msgspec.UnsetType = (
        msgspec.UNSET
    )
    messages: (
        Annotated[list[msgspec.Raw], Meta(min_length=1, extra_json_schema={"x-items": MESSAGE})]
        | None
    ) = None
    if_version: Version | None = None
    if_seq: Annotated[int, Meta(ge=0, le=SEQ_MAX, description="Must equal `last_seq`.")] | None = (
        None
    )
    window_version: (
        Annotated[
            int,
            Meta(
                ge=0,
                le=SEQ_MAX,
                description="The `version` of the window that the model answered. It is kept with"
                " the messages of role `assistant`.",
            ),
        ]
        | None
    ) = None
    window: WindowBody | None = None
    parent: MessageName | None = None
    replaces: MessageName | None = None


class BranchBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The branch that becomes active, by one seq or message id: it ends at `head`, at the parent of
    `before`, or at the newest message under `through`. `if_seq` must equal `last_seq`."""

    head: MessageName | None = None
    before: MessageName | None = None
    through: MessageName | None = None
    if_version: Version | None = None
    if_seq: Annotated[int, Meta(ge=0, le=SEQ_MAX)] | None = None


class NewTextBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Text for the end of a string. `path` has the names and indexes that lead to the string in the
    message as you appended it, such as `["content", 0, "text"]`."""

    path: Annotated[
        list[str | Annotated[int, Meta(ge=0, le=SEQ_MAX)]], Meta(min_length=1, max_length=64)
    ]
    text: str


class DeltaBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """The next form of the open message `id`, as the text that is new. `base_version` is the
    `version` in the response to its last save. `open: false` seals it. `window_version` is as in an
    append."""

    id: MessageId
    base_version: Version
    changes: Annotated[list[NewTextBody], Meta(max_length=64)]
    open: bool | None = None
    window_version: Annotated[int, Meta(ge=0, le=SEQ_MAX)] | None = None


class PolicyBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The policy for compacting the window: either a `strategy` with its `config` and `recall`,
    or `ref`, the name of a policy. With `recall`, the strategy is `last_n` by default."""

    strategy: Annotated[str, Meta(min_length=1, max_length=64)] | None = None
    config: JsonObject | None = None
    ref: Annotated[str, Meta(min_length=1, max_length=256)] | None = None
    recall: Recall | None = None


class ContextBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The configuration of a context. Omitted fields keep their values. In a new context they get
    the cluster's defaults. `instructions` and `tools` count against the budget and come with each
    window; `null` removes them, so that those of the named policy apply. `metadata` replaces the
    metadata; `default_metadata` only adds the fields that it lacks."""

    token_budget: Budget | None = None
    trigger_ratio: (
        Annotated[Ratio, Meta(description="Compaction starts above this share of the room.")] | None
    ) = None
    target_ratio: (
        Annotated[
            Ratio,
            Meta(
                description="Compaction ends at or below this share of the room. Must be less than "
                "`trigger_ratio`."
            ),
        ]
        | None
    ) = None
    policy: PolicyBody | None = None
    tokenizer: Annotated[str, Meta(min_length=1, max_length=64)] | None = None
    model: (
        Annotated[
            str,
            Meta(
                min_length=1,
                max_length=200,
                description="The model that gets the windows. It decides `token_budget` and "
                "`tokenizer`, unless these are set.",
            ),
        ]
        | None
    ) = None
    model_family: ModelFamily | None = None
    metadata: MetadataObject | None = None
    default_metadata: MetadataObject | None = None
    recount: Annotated[bool, Meta(description="Recount the window, also given counts.")] | None = (
        None
    )
    instructions: Instructions | msgspec.UnsetType | None = msgspec.UNSET
    tools: Tools | msgspec.UnsetType | None = msgspec.UNSET
    retention: Retention | msgspec.UnsetType | None = msgspec.UNSET


class ForkBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A new context that begins with the history of another one."""

    seq: (
        Annotated[
            int,
            Meta(
                ge=0,
                le=SEQ_MAX,
                description="The last message of the fork. The default is the newest one.",
            ),
        ]
        | None
    ) = None
    id: (
        Annotated[
            str,
            Meta(
                min_length=1,
                max_length=1024,
                description="The default is a generated id.",
            ),
        ]
        | None
    ) = None
    prefix: (
        Annotated[
            str,
            Meta(
                min_length=1,
                max_length=1024,
                description="The beginning of a generated id. The default is the API key's prefix.",
            ),
        ]
        | None
    ) = None
    metadata: Annotated[MetadataObject, Meta(description="Replaces the source's.")] | None = None


class PatchBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A JSON merge patch (RFC 7396) for the metadata. `null` removes a key."""

    metadata: JsonObject


class UsageBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a provider counted for a window."""

    usage: Annotated[
        JsonObject,
        Meta(description='`usage` of the provider\'s response, or `{"input_tokens": N}`.'),
    ]
    used_tokens: (
        Annotated[
            int,
            Meta(
                ge=0,
                le=10_000_000,
                description="`used_tokens` of the window that was sent. The default is that of "
                "the present window.",
            ),
        ]
        | None
    ) = None


class CompactBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A rewrite of the window. `replacement` replaces the range `covers`, or everything up to
    `through_seq`, or the whole window. `rebuild` builds the window again from the history."""

    replacement: (
        Annotated[list[msgspec.Raw], Meta(extra_json_schema={"x-items": MESSAGE})] | None
    ) = None
    covers: (
        Annotated[
            list[Seq],
            Meta(min_length=2, max_length=2, description="[from_seq, to_seq], inclusive."),
        ]
        | None
    ) = None
    through_seq: Seq | None = None
    replace_system: (
        Annotated[
            bool,
            Meta(
                description="Put system messages of the replacement in place of those at the "
                "beginning. Otherwise they become user messages. Not with `covers`."
            ),
        ]
        | None
    ) = None
    if_version: Version | None = None
    if_incarnation: (
        Annotated[
            str,
            Meta(
                pattern="^[0-9]{1,19}$",
                description="The `incarnation` of the context. Refuses the request if the context "
                "was purged and another one has its id.",
            ),
        ]
        | None
    ) = None
    rebuild: (
        Annotated[bool, Meta(description="Build the window again from the history.")] | None
    ) = None
    dry_run: (
        Annotated[bool, Meta(description="Change nothing, and say what would change.")] | None
    ) = None
    include_window: (
        Annotated[bool, Meta(description="With `dry_run`: also return the new window.")] | None
    ) = None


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
    """A conversation, and settings to try on it: either the id of a stored `context`, or
    `messages`. Omitted settings are those of the context, or of a new one."""

    context: Annotated[str, Meta(min_length=1, max_length=1024)] | None = None
    messages: (
        Annotated[list[msgspec.Raw], Meta(min_length=1, extra_json_schema={"x-items": MESSAGE})]
        | None
    ) = None
    policy: PolicyBody | None = None
    token_budget: Budget | None = None
    trigger_ratio: Ratio | None = None
    target_ratio: Ratio | None = None
    model: Annotated[str, Meta(min_length=1, max_length=200)] | None = None
    include_window: Annotated[bool, Meta(description="Also return the last windows.")] | None = None


class ErasureBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Selects the contexts that have the `prefix` and all values of `metadata`, and all their
    forks. At least one of the two is required."""

    prefix: Prefix = ""
    metadata: Annotated[dict[str, str | int | float | bool], Meta(max_length=32)] = {}
    dry_run: Annotated[bool, Meta(description="Only report what would be erased.")] = False
    cursor: Cursor | None = None


class BeginBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The id of the new cluster: 32 hexadecimal digits, unique for each cluster."""

    cluster_id: Annotated[str, Meta(pattern="^[0-9a-f]{32}$")]


class BackupBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A complete backup. Times are Unix milliseconds."""

    name: Annotated[str, Meta(pattern="^[A-Za-z0-9._-]{1,256}$")]
    started_at_ms: Time
    finished_at_ms: Time
    contexts: Total
    messages: Total
    bytes: Total


class ClusterBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Changes to the cluster. Omitted fields keep their values. `replication_factor` is odd.
    `feature_level` can only increase, and every node must support it."""

    replication_factor: Annotated[int, Meta(ge=1, le=9)] | None = None
    feature_level: Annotated[int, Meta(ge=1, le=1_000_000)] | None = None
    epoch: Epoch = 0


class NodeBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Changes to a node. Omitted fields keep their values. A removed node cannot return with the
    same number."""

    cordoned: bool | None = None
    draining: bool | None = None
    removed: bool | None = None
    epoch: Epoch = 0


class LearnerBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    node: NodeNumber
    epoch: Epoch = 0


class MembersBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Replica ids: `promote` turns learners into voters, `remove` removes replicas."""

    promote: Annotated[list[ReplicaId], Meta(max_length=9)] = []
    remove: Annotated[list[ReplicaId], Meta(max_length=9)] = []
    epoch: Epoch = 0


class LeaderBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    node: NodeNumber
    epoch: Epoch = 0
