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
    """Settings of the proposer that affect the state."""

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
    """Both as in `Config`."""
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
    """The number of its erasures."""
    epoch: tuple[int, int] | None = None
    """Its incarnation, and the version of its last rewrite."""
    version: int | None = None
    trimmed_seq: int | None = None
    """Only more trimmed messages count as a difference: an offline replay trims none."""


class Recount(msgspec.Struct, frozen=True, array_like=True):
    """New part costs for the window item with this `Item.kind` and seq, for all its parts,
    including skipped ones. Recounts of summaries with the same seq apply in window order."""

    kind: int
    seq: int
    counts: tuple[int, ...]
    cut_tokens: tuple[tuple[int, ...], ...] = ()
    """As in `PartInfo`, for all parts of a message."""
    bare_tokens: tuple[int, ...] = ()
    """The same; empty if none has media."""


class StoredMessage(msgspec.Struct, frozen=True, array_like=True):
    """A message of the history, with its JSON body and its encoded `Info`. The leader reads it for
    commands that return a message to the window."""

    seq: int
    body: bytes
    info: bytes
    skipped: tuple[int, ...] = ()
    """Positions of parts that do not return."""
    recount: Recount | None = None
    """Its counts for the context's model, if `info` has those of another."""


class FoundCall(msgspec.Struct, frozen=True, array_like=True):
    """The unit of a call that the window lacks, in window order. Empty if the history lacks the
    call too."""

    call_id: str
    unit: tuple[StoredMessage, ...] = ()


class NewHead(msgspec.Struct, frozen=True, array_like=True):
    """The message that becomes the last one of the active branch, with that branch's window."""

    seq: int
    extents: list[Extent] | None = None
    """None if the leader expects that no switch is needed."""
    messages: tuple[StoredMessage, ...] = ()
    """Those at `extents` that the present window does not have unchanged."""
    prompt_seq: int = 0
    """See `HistoryMeta`."""
    base_version: int = 0
    """The version of the rewrite that the window comes from; 0 if there was none."""
    rewrites: tuple[Rewrite, ...] = ()
    changed_seq: int | None = None
    """The rewrites of that window, and the first message behind what has changed in it since."""
    trimmed_for: Limits | None = None
    """See `WindowMeta`."""
    evicted: tuple[Range, ...] = ()
    """The messages that have left it since, to fit the present settings."""
    skipped: tuple[Range, ...] = ()
    """Those of `evicted` that the strategy's edits removed. No compactor makes up for them."""
    too_old: tuple[Range, ...] = ()
    """Messages that were not even read, because newer ones fill the window, and that the records up
    to `base_version` do not explain. They count as evicted, but only for explanations."""
    hidden: tuple[Range, ...] = ()
    """Messages that it would have if they were not hidden. The record names them, because its
    explanation must still hold when they are shown again."""


class Shared(msgspec.Struct, frozen=True, array_like=True):
    """The part of `Candidates` that is about the other contexts of a scope."""

    scope: RecallScope
    searched_index: int
    """The shard had applied the entries up to here when the search began."""
    profile: tuple[Quote, ...] | None = None
    """Its entries; None if they were not read."""
    profile_frame_tokens: int = 0


class Candidates(msgspec.Struct, frozen=True, array_like=True):
    """What the leader has found for the question of an append, in this `incarnation`."""

    skipped: Skipped | None = None
    """Why there is no block if the window has all `quotes`."""
    quotes: tuple[Quote, ...] = ()
    """The best first. Those in the window are there because the append may evict them."""
    incarnation: int = 0
    tokens_max: int = 0
    frame_tokens: int = 0
    """The cost of a block without quotes."""
    ratio: float = 0
    """As in `Recall`; 0 recalls in any case."""
    other_score: float = 0
    """The best score of a message in the window that is not among the `quotes`."""
    embeddings: Coverage = "off"
    shared: Shared | None = None
    is_partial: bool = False
    """As in `RecallResult`."""


class ContextWrite(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The fields with which each command for one context begins."""

    context_id: str
    at_ms: int
    """The proposer's time, in Unix milliseconds."""
    rules: Rules


class SwitchBranch(ContextWrite, frozen=True, tag="branch/1"):
    """Make the branch that ends at `head` the active one. With `hiding`, the head stays, and gets
    a window that hides other messages."""

    head: NewHead
    if_version: int | None = None
    if_seq: int | None = None
    key: KeyUse | None = None
    basis: Basis | None = None
    hiding: Hiding | None = None


class AppendMessages(ContextWrite, frozen=True, tag="append/1"):
    """Append messages to a context. `create` holds the defaults if an unknown context is to be
    created. `found` holds the calls of late results."""

    messages: tuple[PreparedMessage, ...]
    batch: bool = False
    if_version: int | None = None
    if_seq: int | None = None
    create: Defaults | None = None
    key: KeyUse | None = None
    found: tuple[FoundCall, ...] = ()
    parent: NewHead | None = None
    """The message that the first new one follows, if the request names it."""
    recall: Candidates | None = None
    basis: Basis | None = None
    extra_tokens: int | None = None
    """As in `ReportUsage`, from the usage of the last message."""
    payer: Payer | None = None
    """For the usage of its messages."""


class GrowMessage(ContextWrite, frozen=True, tag="grow/1"):
    """Replace an open message, as an append with its id does, by a revision that has most of its
    bytes. It applies only to the revision that the context got at `base_version`."""

    incarnation: int
    base_version: int
    message: PreparedMessage
    """Without its `fields`."""
    fields: tuple[Splice, ...]
    """They are made from the body of the present revision."""
    delta_digest: bytes
    """Of the request, to recognise a retry."""
    has_cut_bounds: bool = False
    """See `OpenMessage`."""
    found: tuple[FoundCall, ...] = ()
    basis: Basis | None = None


class CountCuts(ContextWrite, frozen=True, tag="cuts/1"):
    """Give the open message exact costs for its cuts, in place of bounds. It applies only to the
    revision that the context got at `base_version`."""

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
    """An empty one removes it."""
    basis: Basis | None = None
    head: NewHead | None = None
    """The window for the new settings, unless the present one serves them. It has its counts."""
    is_override: bool = False
    """Whether the settings are those of one call. The context's own ones apply where it omits any,
    and they apply again after it."""
    settings_hash: str = ""
    """See `ContextMeta`."""
    may_create: bool = True
    """Whether a missing context is created, and a deleted one restored."""
    sets_window: bool = True
    """Whether it names a setting of the window. Only then does a PUT end an override."""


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
    """Note what a provider counted for a window: `extra_tokens` more than the window's own counts,
    or fewer if negative."""

    extra_tokens: int
    key: KeyUse | None = None


class Tombstone(ContextWrite, frozen=True, tag="tombstone/1"):
    """Mark a context deleted: readable, but closed to writes."""


class Purge(ContextWrite, frozen=True, tag="purge/1"):
    """Erase a context for good. With `incarnation`, another one counts as not found."""

    actor: Actor = Actor()
    incarnation: int | None = None
    if_expired: bool = False
    """Only if its retention has ended at `at_ms`."""
    is_archived: bool = False
    """Whether the archive may hold the context too. The shard then remembers that, until
    `NoteArchived` reports its erasure there."""


class ResetTimes(ContextWrite, frozen=True, tag="reset-times/1"):
    """Replace the future times of a context by that of its shard; see `clock_resets`."""


class EraseMessage(ContextWrite, frozen=True, tag="erase-message/1"):
    """Make a message a tombstone, in this context only. `archived` are trimmed messages that may
    return to the window in place of a summary."""

    incarnation: int
    seq: int
    archived: tuple[StoredMessage, ...] = ()
    actor: Actor = Actor()
    basis: Basis | None = None
    recounts: tuple[Recount, ...] = ()
    """The counts for what returns, if the context has changed its model."""
    first_version: int = 0
    """The past windows before this version have lost the message already."""
    last_version: int | None = None
    """If given, only the past windows up to this version lose it, and a later command goes on."""


class Archived(msgspec.Struct, frozen=True, array_like=True):
    """The archive holds all messages of a context up to `seq`, and its record as of `revision`.
    Messages up to `trimmed_seq` may leave the hot store, except those in the window."""

    context_id: str
    incarnation: int
    seq: int
    revision: int = 0
    trimmed_seq: int = 0


class NoteArchived(msgspec.Struct, frozen=True, array_like=True, tag="archived/1"):
    """Report how far the archive holds contexts, and which (id, incarnation) it has erased."""

    at_ms: int
    archived: tuple[Archived, ...] = ()
    erased: tuple[tuple[str, int], ...] = ()


class UseArchive(msgspec.Struct, frozen=True, array_like=True, tag="archive/1"):
    """Relate all later positions to this archive. If it replaces another one, everything is copied
    again."""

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
    """Pin or unpin a message. If it has left the window, `restored` is its whole unit in window
    order."""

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
    """End run `number` without a result. The next one begins at `retry_at_ms` or later."""

    number: int
    error: str
    retry_at_ms: int


class FinishLoad(ContextWrite, frozen=True, tag="load-end/1"):
    """Create the context whose rows the first `parts` parts of a load have brought. The leader has
    validated `completion`."""

    name: str
    parts: int
    completion: Completion
    base_version: int | None = None
    """Only a fork has one; see `NewHead`. Other contexts have no earlier windows."""
    key: KeyUse | None = None
    actor: Actor = Actor()
    too_old: tuple[Range, ...] = ()
    """Of a fork; see `NewHead`."""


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
    """In the system group: create or replace a policy. Applying sets the generation and the times
    of `record`."""

    at_ms: int
    record: PolicyRecord


class DeletePolicyCommand(msgspec.Struct, frozen=True, array_like=True, tag="policy-delete/1"):
    """In the system group: refuse new references to a policy."""

    at_ms: int
    name: str


class CopyPolicy(msgspec.Struct, frozen=True, array_like=True, tag="policy-copy/1"):
    """In a shard: copy a policy from the system group if it is newer than the present copy.
    `sizes` are those of its preamble, by tokenizer; for the present generation they are added."""

    at_ms: int
    record: PolicyRecord
    sizes: dict[str, Sizes] = {}


class RestorePolicies(msgspec.Struct, frozen=True, array_like=True, tag="backup-policies/1"):
    """In the system group: add some policies of a backup, unless its last were added before."""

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
    """Mark a context of which others in a scope are about to get quotes."""

    scope: RecallScope


class BeginWithdrawal(msgspec.Struct, frozen=True, array_like=True, tag="withdrawal-begin/1"):
    """Refuse the quotes of other contexts that were searched in these scopes before this entry."""

    at_ms: int
    scopes: tuple[RecallScope, ...]


class WithdrawQuotes(ContextWrite, frozen=True, tag="withdraw/1"):
    """Remove the blocks that quote any of the contexts with these ids."""

    sources: tuple[str, ...]


class WithholdMessages(ContextWrite, frozen=True, tag="withhold/2"):
    """Keep the messages up to `through_seq` from other contexts. The leader has looked for the end
    of that turn up to `last_seq`. If the context has grown since, all its messages are withheld."""

    through_seq: int
    last_seq: int


class EndWithdrawals(msgspec.Struct, frozen=True, array_like=True, tag="withdrawal-end/1"):
    """No context has the quotes any more that the entries with these indexes have withdrawn."""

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
"""The commands with a `Basis`."""
KeyedWrite = SwitchBranch | PatchMetadataCommand | ReportUsage | RewriteWindow | RebuildWindow
"""The commands that need an active context, unless their idempotency key is known."""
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
"""By type of command: its field with a record that has gained fields since 0.2, and the encoder."""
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
"""The revisions of commands that came after the first."""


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
