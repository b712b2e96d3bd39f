"""The commands in the Raft log: frozen, versioned values, encoded as MessagePack.

A command carries everything that does not follow from the log: times, token counts, digests,
defaults and limits come from the proposer. So every replica has the same result (W5). The tag of a
type contains its revision.

Nodes of two releases must apply the same log alike. So a change of what an existing command does
depends on its `Rules.compaction_revision`, and a new type of command gets a row in `SINCE`. Leaders
propose neither above the cluster's feature level, so a node can be downgraded until that level is
raised. CONTRIBUTING.md has the steps.
"""

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Final

import msgspec

from context_node.state.api.searches import Coverage, Recall, Skipped
from context_node.state.api.usage import Payer
from context_node.state.records import record_encoder
from context_node.state.shard.audit import Actor, NoteCall, RestoreEvents
from context_node.state.shard.cluster_state import ClusterCommand
from context_node.state.shard.file_state import FileCommand
from context_node.state.shard.hiding import Hiding
from context_node.state.shard.ledger import NoteUsage
from context_node.state.shard.loads import Completion, LoadCommand
from context_node.state.shard.preamble_changes import PreambleChange
from context_node.state.shard.retention import ForgetKeys, WatchRetention
from context_node.state.shard.sharing import RecallScope
from context_node.state.shard.splices import Splice
from context_node.state.window.limits import Limits
from context_node.state.window.recalled_blocks import Quote
from context_windows.compaction.revisions import OLDEST_REVISION, REVISION
from context_windows.messages.parts import PartInfo
from context_windows.messages.rewrites import Rewrite
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.window.extents import Extent
from context_windows.window.preambles import NO_PREAMBLE, Preamble, Sizes
from context_windows.window.ranges import Range


class Rules(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Settings that affect how a command is applied. The leader puts them into the command, so that
    all replicas use the same values."""

    window_items_max: int = 10_000
    """Maximum number of items in a window."""
    keys_max: int = 4_096
    """Maximum number of idempotency keys per context."""
    keys_ttl_ms: int = 86_400_000
    """Time after which an idempotency key is forgotten."""
    metadata_bytes_max: int = 16_384
    # The default is for log entries of 0.1, which lack this field. New commands start from
    # `NEWEST_RULES`.
    compaction_revision: int = 1
    """The version of the compaction algorithm with which to apply the command, so that replicas on
    different releases build the same window."""


NEWEST_RULES: Final = Rules(compaction_revision=REVISION)


class KeyUse(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An idempotency key and the digest of the request that carries it."""

    key: str
    digest: bytes


def key_use(key: str | None, content: bytes) -> KeyUse | None:
    """An idempotency key with the digest of the request's content. The digest is short: it only has
    to reveal a client that uses a key for two requests by mistake."""
    return None if key is None else KeyUse(key, blake2b(content, digest_size=8).digest())


class Defaults(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The configuration of a new context where neither its request nor its policy sets a value."""

    token_budget: int = 8_192
    trigger_ratio: float | None = None
    target_ratio: float | None = None
    tokenizer: str = "o200k_base"
    policy_ref: str | None = None
    model: str = ""
    """The name of the model from which the default budget and tokenizer were derived, or empty for
    none."""
    alias: str = ""
    opening_tokens: int = 0
    """The tokens that the model's chat template adds to every prompt."""
    token_limit: int = 0
    """The largest window that `model` takes; 0 if that is unknown."""


class PolicySpec(msgspec.Struct, frozen=True, array_like=True):
    """The policy of a context: a strategy with its config (JSON bytes), or the name of a policy."""

    strategy: str | None = None
    config: bytes = b"{}"
    ref: str | None = None
    recall: Recall | None = None


class Basis(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What the leader saw of a context when it prepared a command. The command is stale if the
    context differs in a field that is not None; see `apply.checks`."""

    tokenizer: str
    model: str
    erasures: int | None = None
    """The number of message erasures in the context."""
    epoch: tuple[int, int] | None = None
    """The context's (creation number, version of the last change to its window other than an
    append). It differs if the context was recreated or compacted after the leader prepared the
    command."""
    version: int | None = None
    trimmed_seq: int | None = None
    """The seq up to which the nodes had deleted their copies of archived messages when the command
    was prepared. If more have been deleted since, the command is refused, because it may need
    them."""


class Recount(msgspec.Struct, frozen=True, array_like=True):
    """New token counts for each part of one message or summary in a window, as after a change of
    model. Parts that the window omits are counted too. `kind` and `seq` identify the item;
    summaries with the same seq are matched in order."""

    kind: int
    seq: int
    counts: tuple[int, ...]
    cut_tokens: tuple[tuple[int, ...], ...] = ()
    """For each part of the message, its token count at each of the lengths to which compaction may
    truncate it."""
    bare_tokens: tuple[int, ...] = ()
    """For each part, its token count without media. Empty if no part has media."""


class StoredMessage(msgspec.Struct, frozen=True, array_like=True):
    """A message as the database stores it: its JSON `body`, and `info`, which encodes its role,
    parts and token counts. Commands use this type to put old messages back into a window."""

    seq: int
    body: bytes
    info: bytes
    skipped: tuple[int, ...] = ()
    """The positions of the parts to leave out when the message returns to the window."""
    recount: Recount | None = None
    """Token counts for the context's current model, if `info` was counted for another model."""


class FoundCall(msgspec.Struct, frozen=True, array_like=True):
    """A tool call that has left the window, looked up in the history because its result has
    arrived. `unit` has the messages to bring back, in window order, and is empty if the call was
    not found."""

    call_id: str
    unit: tuple[StoredMessage, ...] = ()


class NewHead(msgspec.Struct, frozen=True, array_like=True):
    """The target of a switch between a chat's branches: the `seq` of the message at which the chat
    will end, and the window that the leader has built for that branch."""

    seq: int
    extents: list[Extent] | None = None
    """The contents of the target branch's window, as ranges of messages, summaries and other items.
    None if the leader saw that branch already active, and so built no window."""
    messages: tuple[StoredMessage, ...] = ()
    """The messages of the new window that cannot be taken unchanged from the current window."""
    prompt_seq: int = 0
    """The seq of the last message of the system prompt on the target branch, or 0 if it has
    none."""
    base_version: int = 0
    """The version of the earlier snapshot of the window from which the leader built the target
    branch's window, or 0 if it used none."""
    rewrites: tuple[Rewrite, ...] = ()
    changed_seq: int | None = None
    """The seq from which the new window differs from the earlier snapshot that it was built from,
    or None. The model's reasoning in messages from there on may no longer be valid."""
    trimmed_for: Limits | None = None
    """The budget and settings under which content was last removed from this window, or None if
    nothing was. They show whether a later budget could bring content back."""
    evicted: tuple[Range, ...] = ()
    """The messages that were removed from the branch's past window to fit the current settings."""
    skipped: tuple[Range, ...] = ()
    """The seq ranges that the policy removed from the new window on purpose, rather than for lack
    of room. These messages are not sent to the summarizer."""
    too_old: tuple[Range, ...] = ()
    """The seq ranges of old messages that the leader did not even read for the new window, because
    newer ones fill it. A client that asks why they are missing is told that they were evicted."""
    hidden: tuple[Range, ...] = ()
    """The seq ranges that the new window lacks because a user hid them from the model. They are
    recorded so that a client can still learn that reason after the messages are unhidden."""


class Shared(msgspec.Struct, frozen=True, array_like=True):
    """Accompanies an append for which the user's other chats were searched for relevant messages:
    which chats (`scope`), when, and the facts remembered about the user."""

    scope: RecallScope
    searched_index: int
    """The shard's applied log index when the search of the user's other chats began. The results
    are refused if text in those chats has been erased or hidden since."""
    profile: tuple[Quote, ...] | None = None
    """The remembered facts about the user, or None if they were not read."""
    profile_frame_tokens: int = 0


class Candidates(msgspec.Struct, frozen=True, array_like=True):
    """The earlier messages that the leader's search found for a new user message. Recall chooses
    which of them to quote in the window."""

    skipped: Skipped | None = None
    """The reason to give the client if the search found no older message to quote, such as
    `timeout`."""
    quotes: tuple[Quote, ...] = ()
    """The matching messages, best first. Messages in the window are included, because the append
    may evict them."""
    incarnation: int = 0
    tokens_max: int = 0
    frame_tokens: int = 0
    """The tokens of the fixed text around the recalled quotes."""
    ratio: float = 0
    """Messages are recalled only if the best score outside the window exceeds the best score inside
    by this factor. 0 always recalls."""
    other_score: float = 0
    """The highest search score among the messages that are already in the window and not listed in
    `quotes`. An older message must beat it to be worth quoting."""
    embeddings: Coverage = "off"
    shared: Shared | None = None
    is_partial: bool = False
    """Whether some of the user's other contexts could not be searched."""


class ContextWrite(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The base class of commands that write to one context."""

    context_id: str
    at_ms: int
    """The proposer's time, in Unix milliseconds."""
    rules: Rules


class SwitchBranch(ContextWrite, frozen=True, tag="branch/1"):
    """Switch a chat to the branch that ends at `head`, such as an earlier variant of a regenerated
    answer. If `hiding` is set, the branch stays the same, and the command changes which messages
    are hidden from the model."""

    head: NewHead
    if_version: int | None = None
    if_seq: int | None = None
    key: KeyUse | None = None
    basis: Basis | None = None
    hiding: Hiding | None = None


class AppendMessages(ContextWrite, frozen=True, tag="append/1"):
    """Append messages to a context. If the context is missing and `create` is set, it is created
    with those default settings. If the messages have results for evicted tool calls, `found` has
    these calls, to put back into the window."""

    messages: tuple[PreparedMessage, ...]
    batch: bool = False
    if_version: int | None = None
    if_seq: int | None = None
    create: Defaults | None = None
    key: KeyUse | None = None
    found: tuple[FoundCall, ...] = ()
    parent: NewHead | None = None
    """The parent of the first new message, if the request names one."""
    recall: Candidates | None = None
    basis: Basis | None = None
    extra_tokens: int | None = None
    """How many more input tokens the provider counted than we did, according to the last message's
    usage."""
    payer: Payer | None = None
    """The tenant and API key to which the messages' token usage is attributed."""


class GrowMessage(ContextWrite, frozen=True, tag="grow/1"):
    """Update a streaming message by sending only the changed bytes. It applies only if the message
    was last saved at `base_version`."""

    incarnation: int
    base_version: int
    message: PreparedMessage
    """The updated message's id, role and token counts. Its content is left out, and is rebuilt from
    the edits in `fields`."""
    fields: tuple[Splice, ...]
    """The edits that build the message's new JSON fields from its stored body."""
    delta_digest: bytes
    """The hash of the request, used to recognise a retry."""
    has_cut_bounds: bool = False
    """Whether the message has only upper bounds for the tokens that it would take if compaction
    truncated it. `CountCuts` supplies the exact numbers later."""
    found: tuple[FoundCall, ...] = ()
    basis: Basis | None = None


class CountCuts(ContextWrite, frozen=True, tag="cuts/1"):
    """Store exactly how many tokens a streaming message would take if compaction truncated it,
    where saves of partial text had left only upper bounds. It applies only if the message was last
    saved at `base_version`."""

    incarnation: int
    base_version: int
    parts: tuple[PartInfo, ...]


class PutConfig(ContextWrite, frozen=True, tag="put/1"):
    """Create a context or change its configuration; None keeps a value. `recounts` holds the new
    token counts if the window is counted again. With `sets_model`, the context gets the model of
    `defaults`."""

    defaults: Defaults
    token_budget: int | None = None
    trigger_ratio: float | None = None
    target_ratio: float | None = None
    policy: PolicySpec | None = None
    tokenizer: str | None = None
    metadata: bytes | None = None
    recounts: tuple[Recount, ...] | None = None
    key: KeyUse | None = None
    sets_model: bool = False
    preamble: PreambleChange | None = None
    default_metadata: bytes | None = None
    """Default values for the context's metadata, as a JSON object. Each field is added only if it
    is missing."""
    retention: str | None = None
    """How long the context is kept without a write. An empty string removes the setting."""
    basis: Basis | None = None
    head: NewHead | None = None
    """A window built and counted for the new settings, or None if the current window can stay."""
    is_override: bool = False
    """Whether the settings apply to one API call only. They temporarily override the context's own
    settings."""
    settings_hash: str = ""
    """The client's hash of these settings, which later calls may send instead of the settings."""
    may_create: bool = True
    """Whether a missing context is created, and a deleted one restored."""
    sets_window: bool = True
    """Whether the request has a setting that affects the window, such as the budget, and not just
    metadata or retention. Such a PUT also ends any temporary settings that an earlier append or
    read had sent."""


class PatchMetadataCommand(ContextWrite, frozen=True, tag="patch/1"):
    """RFC 7396 merge patch (JSON bytes) of the metadata."""

    patch: bytes
    key: KeyUse | None = None


class PatchMessageMetadata(ContextWrite, frozen=True, tag="patch-message/1"):
    """RFC 7396 merge patch (JSON bytes) of the metadata of message `seq`."""

    incarnation: int
    seq: int
    appended: bytes
    """The metadata with which the message was originally appended, as JSON. The command carries it
    because replicas may have deleted the message after archiving it."""
    patch: bytes
    key: KeyUse | None = None


class ReportUsage(ContextWrite, frozen=True, tag="usage/1"):
    """Record how far our count of a window's tokens was off. `extra_tokens` is the provider's count
    minus ours."""

    extra_tokens: int
    key: KeyUse | None = None


class Tombstone(ContextWrite, frozen=True, tag="tombstone/1"):
    """Mark a context deleted: readable, but closed to writes."""


class Purge(ContextWrite, frozen=True, tag="purge/1"):
    """Erase a context permanently. If `incarnation` is given, a newer context with the same id is
    treated as not found."""

    actor: Actor = Actor()
    incarnation: int | None = None
    if_expired: bool = False
    """Whether to purge the context only if its retention has ended by `at_ms`."""
    is_archived: bool = False
    """Whether the archive may have a copy of the context. If so, the shard keeps the context on a
    list of pending erasures until that copy is deleted too."""


class ResetTimes(ContextWrite, frozen=True, tag="reset-times/1"):
    """Reset a context's future timestamps to the shard's current time; see `clock_resets`."""


class EraseMessage(ContextWrite, frozen=True, tag="erase-message/1"):
    """Erase a message's content, leaving an empty placeholder. Summaries that include the message
    are removed too, and `archived` has messages from the archive that may take their place in the
    window."""

    incarnation: int
    seq: int
    archived: tuple[StoredMessage, ...] = ()
    actor: Actor = Actor()
    basis: Basis | None = None
    recounts: tuple[Recount, ...] = ()
    """Token counts for the items that return to the window, if the context's model has changed."""
    first_version: int = 0
    """An erasure also cleans the snapshots of earlier windows, which may take several commands.
    This is the version of the first snapshot that this command cleans."""
    last_version: int | None = None
    """If set, this command only removes the message's traces from the snapshots of earlier windows
    up to this version. A later command cleans the rest and erases the message itself."""


class Archived(msgspec.Struct, frozen=True, array_like=True):
    """Reports that the archive has a context's messages up to `seq`, and its record at `revision`.
    Nodes may delete their copies up to `trimmed_seq`, except for messages in the window."""

    context_id: str
    incarnation: int
    seq: int
    revision: int = 0
    trimmed_seq: int = 0


class NoteArchived(msgspec.Struct, frozen=True, array_like=True, tag="archived/1"):
    """Record the archive's progress for some contexts, and which purged contexts it has erased."""

    at_ms: int
    archived: tuple[Archived, ...] = ()
    erased: tuple[tuple[str, int], ...] = ()


class UseArchive(msgspec.Struct, frozen=True, array_like=True, tag="archive/1"):
    """Set the archive that the shard copies to. If it replaces another archive, everything is
    copied again."""

    at_ms: int
    archive_id: str


class RewriteWindow(ContextWrite, frozen=True, tag="rewrite/1"):
    """Replace a range of the window (`covers`), or all of it up to `through_seq`."""

    replacement: tuple[PreparedMessage, ...]
    covers: tuple[int, int] | None = None
    through_seq: int | None = None
    if_version: int | None = None
    key: KeyUse | None = None
    replace_system: bool = False
    basis: Basis | None = None


class RebuildWindow(ContextWrite, frozen=True, tag="rebuild/1"):
    """Rebuild the window from `messages`, the newest part of the history up to `through_seq`."""

    messages: tuple[StoredMessage, ...]
    through_seq: int
    if_version: int | None = None
    key: KeyUse | None = None
    basis: Basis | None = None


class PinMessage(ContextWrite, frozen=True, tag="pin/1"):
    """Pin or unpin a message. If it has left the window, `restored` has the message with its
    related tool calls and results, in window order."""

    seq: int
    pinned: bool
    restored: tuple[StoredMessage, ...] = ()
    basis: Basis | None = None


class BeginRun(ContextWrite, frozen=True, tag="run/1"):
    """Record that the messages in `covers` are being sent to the summarizer or webhook, which has
    until `until_ms` to respond. Refused if another call is in progress, or the limit of `per_hour`
    calls is reached."""

    covers: tuple[int, int]
    until_ms: int
    per_hour: int


class FailRun(ContextWrite, frozen=True, tag="run-failed/1"):
    """Record that run `number` of the summarizer or webhook has failed. The next run may begin at
    `retry_at_ms`."""

    number: int
    error: str
    retry_at_ms: int


class FinishLoad(ContextWrite, frozen=True, tag="load-end/1"):
    """Finish a fork or a restore from the archive, by creating the context from the rows that were
    sent in `parts` parts. The leader has validated `completion`."""

    name: str
    parts: int
    completion: Completion
    base_version: int | None = None
    """When a context is forked, the version of the source's window snapshot from which the copy's
    window was built. None if the context is being restored instead."""
    key: KeyUse | None = None
    actor: Actor = Actor()
    too_old: tuple[Range, ...] = ()
    """When a context is forked, the seq ranges of old messages that are left out of the copy's
    window because newer ones fill it. They are reported as evicted."""


class PolicyRecord(msgspec.Struct, frozen=True, array_like=True, weakref=True):
    """A named policy, as it is replicated. `config` is JSON bytes."""

    name: str
    generation: int
    strategy: str
    config: bytes
    token_budget: int | None
    trigger_ratio: float | None
    target_ratio: float | None
    tokenizer: str | None
    default: bool
    created_at_ms: int
    updated_at_ms: int
    deleted: bool = False
    preamble: Preamble = NO_PREAMBLE
    retention: str = ""
    recall: Recall | None = None
    retention_since_ms: int = 0
    """When the policy's `retention`, or its status as the default policy, last changed. Existing
    contexts get a grace period from then on. 0 for a policy written by release 0.2."""
    default_until_ms: int = 0
    """When `default` was last turned off; 0 if never."""

    @property
    def size_bytes(self) -> int:
        """The size of its config, instructions and tools."""
        return len(self.config) + len(self.preamble.instructions) + len(self.preamble.tools)


class PutPolicyCommand(msgspec.Struct, frozen=True, array_like=True, tag="policy-put/1"):
    """Create or replace a named policy in the cluster-wide Raft group. Its generation and times are
    set when the command is applied."""

    at_ms: int
    record: PolicyRecord


class DeletePolicyCommand(msgspec.Struct, frozen=True, array_like=True, tag="policy-delete/1"):
    """Mark a named policy as deleted, so that no further context can refer to it."""

    at_ms: int
    name: str


class CopyPolicy(msgspec.Struct, frozen=True, array_like=True, tag="policy-copy/1"):
    """Copy a named policy into a shard, if it is newer than the shard's copy. `sizes` has the token
    counts of its instructions and tools, by tokenizer. If the shard already has this version of the
    policy, only missing counts are added."""

    at_ms: int
    record: PolicyRecord
    sizes: dict[str, Sizes] = {}


class RestorePolicies(msgspec.Struct, frozen=True, array_like=True, tag="backup-policies/1"):
    """Add one batch of a backup's policies to the cluster. It is ignored once that backup's last
    batch has been applied."""

    at_ms: int
    backup: str
    records: list[PolicyRecord]
    is_last: bool


class Compare(msgspec.Struct, frozen=True, array_like=True, tag="compare/1"):
    """Make every replica hash its state directly after this entry and keep the digest under `mark`.
    The state does not change."""

    at_ms: int
    mark: str


class ShareContext(ContextWrite, frozen=True, tag="share/1"):
    """Mark a context before other contexts quote it, so that a later erasure removes those
    quotes."""

    scope: RecallScope


class BeginWithdrawal(msgspec.Struct, frozen=True, array_like=True, tag="withdrawal-begin/1"):
    """The first step of removing erased or hidden text from a user's other chats. Searches of the
    chats in `scopes` that began before this log entry are invalidated, so that they cannot quote
    the text again."""

    at_ms: int
    scopes: tuple[RecallScope, ...]


class WithdrawQuotes(ContextWrite, frozen=True, tag="withdraw/1"):
    """Remove from a context's window all quotes from the chats whose ids are in `sources`, for
    example after an erasure there."""

    sources: tuple[str, ...]


class WithholdMessages(ContextWrite, frozen=True, tag="withhold/2"):
    """Stop the user's other chats from quoting this context's messages up to `through_seq`, because
    they may mention a fact that was to be forgotten. If messages have arrived after `last_seq`, the
    newest that the leader saw, all messages so far are excluded."""

    through_seq: int
    last_seq: int


class EndWithdrawals(msgspec.Struct, frozen=True, array_like=True, tag="withdrawal-end/1"):
    """Record that erased or hidden text has been removed from all other chats that quoted it.
    `indexes` identifies the finished cleanup tasks by the log entries that created them."""

    at_ms: int
    indexes: tuple[int, ...]


class ResetClock(msgspec.Struct, frozen=True, array_like=True, tag="reset-clock/1"):
    """Set the shard's clock, which otherwise only moves forward, to `at_ms`. This repairs it after
    a node's wrong clock has pushed it into the future."""

    at_ms: int


ContextCommand = (
    AppendMessages
    | SwitchBranch
    | GrowMessage
    | CountCuts
    | PutConfig
    | PatchMetadataCommand
    | PatchMessageMetadata
    | ReportUsage
    | Tombstone
    | Purge
    | ResetTimes
    | EraseMessage
    | RewriteWindow
    | RebuildWindow
    | PinMessage
    | BeginRun
    | FailRun
    | FinishLoad
    | ShareContext
    | WithdrawQuotes
    | WithholdMessages
)
PreparedCommand = (
    AppendMessages
    | GrowMessage
    | SwitchBranch
    | PutConfig
    | EraseMessage
    | RewriteWindow
    | RebuildWindow
    | PinMessage
)
"""The commands that are refused if their context has changed since the leader prepared them."""
KeyedWrite = SwitchBranch | PatchMetadataCommand | ReportUsage | RewriteWindow | RebuildWindow
"""The commands that fail on a deleted context, unless they are retries with a known idempotency
key."""
PolicyCommand = PutPolicyCommand | DeletePolicyCommand | CopyPolicy | RestorePolicies
Command = (
    ContextCommand
    | PolicyCommand
    | ClusterCommand
    | LoadCommand
    | FileCommand
    | Compare
    | ResetClock
    | BeginWithdrawal
    | EndWithdrawals
    | NoteCall
    | NoteUsage
    | RestoreEvents
    | WatchRetention
    | ForgetKeys
    | NoteArchived
    | UseArchive
)

_encode = msgspec.msgpack.Encoder().encode
_GROWN_FIELDS: Final = {
    AppendMessages: ("create", record_encoder(Defaults)),
    PutConfig: ("defaults", record_encoder(Defaults)),
    PutPolicyCommand: ("record", record_encoder(PolicyRecord)),
    CopyPolicy: ("record", record_encoder(PolicyRecord)),
    RestorePolicies: ("records", record_encoder(list[PolicyRecord])),
}
"""The commands that contain a struct which has gained fields since release 0.2. Each maps to the
name of the field with that struct, and to an encoder that omits unused new fields, so that the
bytes stay as in 0.2."""
_decoder: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)


def encode_command(command: Command) -> bytes:
    """Encode a command for the Raft log. Fields added since release 0.2 are omitted while they have
    their defaults."""
    if grown := _GROWN_FIELDS.get(type(command)):
        name, encode = grown
        raw = msgspec.Raw(encode(getattr(command, name)))
        command = msgspec.structs.replace(command, **{name: raw})
    return _encode(command)


def is_append(data: bytes) -> bool:
    """Return whether an encoded command is an `AppendMessages`, without decoding it."""
    # A MessagePack array has a header of one byte, or of three (0xdc) from 16 elements on.
    return data.startswith(_APPEND_TAG, 1 if data[:1] < b"\xdc" else 3)


_APPEND_TAG = _encode(AppendMessages.__struct_config__.tag)


def decode_command(data: bytes) -> Command:
    """The command in an entry. Raises `msgspec.DecodeError` if the bytes are damaged or from a
    newer revision."""
    return _decoder.decode(data)


NEWEST: Final = 3
"""The newest version of the log's command set that this release understands. A new cluster starts
with it as its feature level."""

SINCE: Final[Mapping[type, int]] = {WithholdMessages: 2}
"""Maps each command type that was added after revision 1 to the revision that introduced it."""


class OlderRevision(Exception):
    """The Raft log has a command from a release so old that this one cannot apply it in the same
    way. Applying it differently could lose an acknowledged write (H1)."""


class NewerRevision(Exception):
    """The log holds a command that this version does not understand. Skipping it would make the
    replicas differ."""


def command_revision(command: object) -> int:
    """Return the version of the log's command set in which this type of command was introduced."""
    return SINCE.get(type(command), 1)


def check_rules(command: Command) -> None:
    """Raise `OlderRevision` or `NewerRevision` if a command needs a version of the compaction
    algorithm that this release does not have."""
    if not isinstance(command, ContextWrite):
        return
    revision = command.rules.compaction_revision
    if not OLDEST_REVISION <= revision <= REVISION:
        raise (NewerRevision if revision > REVISION else OlderRevision)(
            f"an entry needs revision {revision} of the rules for windows, and this version has"
            f" {OLDEST_REVISION} to {REVISION}"
        )


def returning(command: Command) -> Sequence[StoredMessage]:
    """Return the old messages that a command puts back into a window, as for a switch of branch. In
    a large command their bodies may be empty, and must be read from the database."""
    if type(command) is AppendMessages:
        return () if command.parent is None else command.parent.messages
    if type(command) is SwitchBranch or type(command) is PutConfig:
        return () if command.head is None else command.head.messages
    return command.messages if type(command) is RebuildWindow else ()
