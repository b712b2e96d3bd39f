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
    compaction_revision: int = 1
    """The revision of the rules by which every replica applies the command. The default is for the
    entries of 0.1, which name none; other code starts from `NEWEST_RULES`."""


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
    """The model that gave the budget and the tokenizer, if any."""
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
    """Identifies the context's creation, and the last change to its window other than an append."""
    version: int | None = None
    trimmed_seq: int | None = None
    """The seq up to which messages were only in the archive. Only an increase makes the command
    stale, because an offline replay of the log archives nothing."""


class Recount(msgspec.Struct, frozen=True, array_like=True):
    """New token counts for all parts of one window item, including the parts that are left out. The
    item is identified by kind and seq; summaries that share a seq are matched in window order."""

    kind: int
    seq: int
    counts: tuple[int, ...]
    cut_tokens: tuple[tuple[int, ...], ...] = ()
    """For each part, the token counts of its truncated forms."""
    bare_tokens: tuple[int, ...] = ()
    """For each part, its token count without media. Empty if no part has media."""


class StoredMessage(msgspec.Struct, frozen=True, array_like=True):
    """A message of the history, with its JSON body and its encoded `Info`. The leader reads it for
    commands that return a message to the window."""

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
    """The message that becomes the last one of the active branch, with that branch's window."""

    seq: int
    extents: list[Extent] | None = None
    """The branch's window in stored form, or None if the leader expects the branch to be active
    already."""
    messages: tuple[StoredMessage, ...] = ()
    """The messages of the new window that cannot be taken unchanged from the current window."""
    prompt_seq: int = 0
    """The last of the system messages that open the branch."""
    base_version: int = 0
    """The version of the recorded past window from which this window was built, or 0 if none."""
    rewrites: tuple[Rewrite, ...] = ()
    changed_seq: int | None = None
    """The first message after the point where this window differs from the past window that it was
    built from."""
    trimmed_for: Limits | None = None
    """The limits for which the window was last compacted, or None if it has lost nothing."""
    evicted: tuple[Range, ...] = ()
    """The messages that were removed from the branch's past window to fit the current settings."""
    skipped: tuple[Range, ...] = ()
    """The evicted messages that the strategy dropped on purpose. They are never summarized."""
    too_old: tuple[Range, ...] = ()
    """Messages that were not read because newer ones fill the window, and whose absence no earlier
    record explains. Only a window's explanation counts them as evicted."""
    hidden: tuple[Range, ...] = ()
    """The messages that are missing from the window because they are hidden. They are recorded so
    that its explanation stays correct after they are shown again."""


class Shared(msgspec.Struct, frozen=True, array_like=True):
    """Details of a recall search in a user's other contexts, and that user's profile."""

    scope: RecallScope
    searched_index: int
    """The shard's applied log index when the search began."""
    profile: tuple[Quote, ...] | None = None
    """The remembered facts about the user, or None if they were not read."""
    profile_frame_tokens: int = 0


class Candidates(msgspec.Struct, frozen=True, array_like=True):
    """The earlier messages that the leader's search found for a new user message. Recall chooses
    which of them to quote in the window."""

    skipped: Skipped | None = None
    """The reason to report if there is nothing to recall from outside the window."""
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
    """The best score of a message in the window that is not among the `quotes`."""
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
    """Activate the branch that ends at `head`. With `hiding`, the branch stays the same, and the
    command changes which messages are hidden from the model."""

    head: NewHead
    if_version: int | None = None
    if_seq: int | None = None
    key: KeyUse | None = None
    basis: Basis | None = None
    hiding: Hiding | None = None


class AppendMessages(ContextWrite, frozen=True, tag="append/1"):
    """Append messages to a context. With `create`, a missing context is created with these
    defaults. `found` has the tool calls that left the window before their results arrived."""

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
    """The updated message, without its JSON fields."""
    fields: tuple[Splice, ...]
    """The edits that build the message's new JSON fields from its stored body."""
    delta_digest: bytes
    """The hash of the request, used to recognise a retry."""
    has_cut_bounds: bool = False
    """Whether the token counts of the message's truncated forms are only upper bounds."""
    found: tuple[FoundCall, ...] = ()
    basis: Basis | None = None


class CountCuts(ContextWrite, frozen=True, tag="cuts/1"):
    """Replace upper bounds by exact token counts for the truncated forms of a streaming message. It
    applies only if the message was last saved at `base_version`."""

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
    """Fields (a JSON object) that the metadata gets if it lacks them."""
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
    """Whether the request includes a setting that affects the window. Only then does a PUT discard
    the temporary settings of an earlier call."""


class PatchMetadataCommand(ContextWrite, frozen=True, tag="patch/1"):
    """RFC 7396 merge patch (JSON bytes) of the metadata."""

    patch: bytes
    key: KeyUse | None = None


class PatchMessageMetadata(ContextWrite, frozen=True, tag="patch-message/1"):
    """RFC 7396 merge patch (JSON bytes) of the metadata of message `seq`."""

    incarnation: int
    seq: int
    appended: bytes
    """The metadata in the stored message, which may be only in the archive."""
    patch: bytes
    key: KeyUse | None = None


class ReportUsage(ContextWrite, frozen=True, tag="usage/1"):
    """Record that a provider counted `extra_tokens` more for a window than we did, or fewer if
    negative."""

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
    """Whether the archive may hold the context too. The shard then remembers that, until
    `NoteArchived` reports its erasure there."""


class ResetTimes(ContextWrite, frozen=True, tag="reset-times/1"):
    """Reset a context's future timestamps to the shard's current time; see `clock_resets`."""


class EraseMessage(ContextWrite, frozen=True, tag="erase-message/1"):
    """Replace a message by a tombstone, in this context only. `archived` has messages from the
    archive that may refill the window if a summary is erased too."""

    incarnation: int
    seq: int
    archived: tuple[StoredMessage, ...] = ()
    actor: Actor = Actor()
    basis: Basis | None = None
    recounts: tuple[Recount, ...] = ()
    """Token counts for the items that return to the window, if the context's model has changed."""
    first_version: int = 0
    """The version of the first past window to clean. Earlier commands have cleaned the older
    ones."""
    last_version: int | None = None
    """If set, this command only cleans the past windows up to this version, and a later command
    continues the erasure."""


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
    """Reserve a range for the external compactor until `until_ms`, unless another run is in
    progress or `per_hour` runs have begun within an hour."""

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
    """For a fork, the version of the past window that it starts from. None for a restored
    context."""
    key: KeyUse | None = None
    actor: Actor = Actor()
    too_old: tuple[Range, ...] = ()
    """For a fork, the messages that were not read because newer ones fill its window."""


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
    """When `retention` or `default` was last changed; 0 for a policy of 0.2."""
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
    counts of its instructions and tools by tokenizer; for an equal generation, only these are
    added."""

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
    """Begin removing quotes from other contexts: refuse the results of all recall searches in these
    scopes that started before this entry."""

    at_ms: int
    scopes: tuple[RecallScope, ...]


class WithdrawQuotes(ContextWrite, frozen=True, tag="withdraw/1"):
    """Remove from a window all recalled quotes of the contexts in `sources`."""

    sources: tuple[str, ...]


class WithholdMessages(ContextWrite, frozen=True, tag="withhold/2"):
    """Stop other contexts from recalling the messages up to `through_seq`. If the context has grown
    past `last_seq`, the newest message that the leader saw, all of its messages are withheld."""

    through_seq: int
    last_seq: int


class EndWithdrawals(msgspec.Struct, frozen=True, array_like=True, tag="withdrawal-end/1"):
    """Record that the quotes withdrawn by these log entries are gone from all contexts."""

    at_ms: int
    indexes: tuple[int, ...]


class ResetClock(msgspec.Struct, frozen=True, array_like=True, tag="reset-clock/1"):
    """Set the shard's time to `at_ms`. No other command makes it go back."""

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
"""Maps a command type to the field whose record has been extended since 0.2, and to that record's
encoder."""
_decoder: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)


def encode_command(command: Command) -> bytes:
    """Return the bytes for the log. As in stored records, unused new fields are left out."""
    if grown := _GROWN_FIELDS.get(type(command)):
        name, encode = grown
        raw = msgspec.Raw(encode(getattr(command, name)))
        command = msgspec.structs.replace(command, **{name: raw})
    return _encode(command)


def is_append(data: bytes) -> bool:
    """Whether an encoded command is `AppendMessages`. Its tag follows the header of its array."""
    # A MessagePack array has a header of one byte, or of three (0xdc) from 16 elements on.
    return data.startswith(_APPEND_TAG, 1 if data[:1] < b"\xdc" else 3)


_APPEND_TAG = _encode(AppendMessages.__struct_config__.tag)


def decode_command(data: bytes) -> Command:
    """The command in an entry. Raises `msgspec.DecodeError` if the bytes are damaged or from a
    newer revision."""
    return _decoder.decode(data)


NEWEST: Final = 3
"""The newest revision that this version understands, and the feature level of the clusters that it
creates."""

SINCE: Final[Mapping[type, int]] = {WithholdMessages: 2}
"""Maps each command type that was added after revision 1 to the revision that introduced it."""


class OlderRevision(Exception):
    """The log holds a command whose rules this version no longer has. Under other rules, a write
    that was acknowledged could be refused (H1)."""


class NewerRevision(Exception):
    """The log holds a command that this version does not understand. Skipping it would make the
    replicas differ."""


def command_revision(command: object) -> int:
    """The revision that introduced a command."""
    return SINCE.get(type(command), 1)


def check_rules(command: Command) -> None:
    """Raise `OlderRevision` or `NewerRevision` unless this version has the command's rules."""
    if not isinstance(command, ContextWrite):
        return
    revision = command.rules.compaction_revision
    if not OLDEST_REVISION <= revision <= REVISION:
        raise (NewerRevision if revision > REVISION else OlderRevision)(
            f"an entry needs revision {revision} of the rules for windows, and this version has"
            f" {OLDEST_REVISION} to {REVISION}"
        )


def returning(command: Command) -> Sequence[StoredMessage]:
    """The messages that a command brings back to a window, with or without their bodies."""
    if type(command) is AppendMessages:
        return () if command.parent is None else command.parent.messages
    if type(command) is SwitchBranch or type(command) is PutConfig:
        return () if command.head is None else command.head.messages
    return command.messages if type(command) is RebuildWindow else ()
