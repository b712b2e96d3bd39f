"""The commands in the Raft log. They are immutable, and are encoded as MessagePack with a versioned
tag such as "append/1".

Every replica must get the same result from a command (promise W5 in docs/promises.md). So the
leader puts into it everything that could differ between nodes: times, token counts, hashes,
defaults and limits.

That must also hold during an upgrade, when nodes run different releases. Make any change to an
existing command's effect conditional on `Rules.compaction_revision`, and list any new command type
in `SINCE`. Leaders use these additions only after the cluster's protocol version (its feature
level) has been raised. Until then, a node can still be downgraded. CONTRIBUTING.md has the steps.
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
    """The maximum number of entries, such as messages and summaries, in a window."""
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
    """Pair an idempotency key with a hash of the request's `content`, or return None if there is no
    key."""
    # A short hash is enough. It only has to catch a client that reuses a key by mistake.
    return None if key is None else KeyUse(key, blake2b(content, digest_size=8).digest())


class Defaults(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The fallback settings for a new context. Each applies only if neither the request nor the
    policy sets a value."""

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
    """The maximum number of input tokens that the model accepts, or 0 if unknown."""


class PolicySpec(msgspec.Struct, frozen=True, array_like=True):
    """Says which policy a context uses. It either refers to a named policy (`ref`), or defines one
    inline with a `strategy` and its JSON `config`."""

    strategy: str | None = None
    config: bytes = b"{}"
    ref: str | None = None
    recall: Recall | None = None


class Basis(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The state of a context that a command assumes, for optimistic concurrency control.

    A context can change between the leader preparing a command and the replicas applying it. The
    command is then refused as stale if any of these fields no longer matches. Fields that are None
    are not compared.
    """

    tokenizer: str
    model: str
    erasures: int | None = None
    """How many message erasures the context had seen when the leader prepared the command. The
    command is refused if there has been another since."""
    epoch: tuple[int, int] | None = None
    """Detects that the context was recreated, or its window compacted or edited, after the leader
    prepared the command. It is a pair: the number that the context got at its creation, and the
    version of the last such change to its window."""
    version: int | None = None
    trimmed_seq: int | None = None
    """The seq up to which messages had been moved from the nodes' disks to the archive when the
    leader prepared the command. The command is refused if more have moved since, because it may
    need to read them."""


class Recount(msgspec.Struct, frozen=True, array_like=True):
    """New token counts for one message or summary in a window, needed when a context changes
    models.

    `kind` and `seq` say which message or summary is meant. Several summaries with the same seq are
    matched in order. `counts` has a number for each content part (text, tool call and so on), even
    for parts that the window leaves out.
    """

    kind: int
    seq: int
    counts: tuple[int, ...]
    cut_tokens: tuple[tuple[int, ...], ...] = ()
    """Precomputed token counts for truncated forms of the message. Compaction can truncate a
    content part, such as a long tool result, to one of several fixed lengths. There is one tuple
    per part, with one count per length."""
    bare_tokens: tuple[int, ...] = ()
    """How many tokens each content part of the message would take with its images and other media
    removed. Empty if the message has no media."""


class StoredMessage(msgspec.Struct, frozen=True, array_like=True):
    """An old message that a command carries in order to put it back into a window.

    `body` is the message's JSON. `info` is the binary description that the database stores next to
    it, with its role and token counts.
    """

    seq: int
    body: bytes
    info: bytes
    skipped: tuple[int, ...] = ()
    """The indexes of the message's content parts (text, tool calls and so on) to leave out when
    this old message is put back into the window."""
    recount: Recount | None = None
    """The message's token counts for the context's current model. Set only if its stored counts
    were made for a different model."""


class FoundCall(msgspec.Struct, frozen=True, array_like=True):
    """An old tool call that must be put back into the window, because its result arrived after the
    call had been evicted.

    `unit` holds the message with the call and the messages that belong with it, in window order. It
    is empty if the leader did not find the call in the chat's history.
    """

    call_id: str
    unit: tuple[StoredMessage, ...] = ()


class NewHead(msgspec.Struct, frozen=True, array_like=True):
    """Describes the branch that a chat is switching to, as when a user returns to an earlier
    variant of an answer.

    `seq` is the last message of that branch. The other fields describe the window that the leader
    has built for it.
    """

    seq: int
    extents: list[Extent] | None = None
    """The layout of the window after a chat switches branches: the ranges of messages and the
    summaries that it consists of. None if the requested branch was already active, so that no new
    window was built."""
    messages: tuple[StoredMessage, ...] = ()
    """The messages that must be added to the window when a chat switches branches. Those that can
    be reused from the current window are not included."""
    prompt_seq: int = 0
    """The seq at which the system prompt ends on the branch that the chat is switching to, or 0 if
    that branch has no system prompt."""
    base_version: int = 0
    """When a chat switches branches, the leader may build the new window from a saved snapshot of
    an earlier one. This is that snapshot's version, or 0 if none was used."""
    rewrites: tuple[Rewrite, ...] = ()
    changed_seq: int | None = None
    """When a chat switches branches, its new window is built from a saved earlier window. This is
    the first seq at which the two differ, or None. Reasoning that the model wrote from there on may
    no longer be valid."""
    trimmed_for: Limits | None = None
    """The token budget and other limits that last forced content out of the new branch's window, or
    None if everything fit. They are used later to tell whether a larger budget could bring messages
    back."""
    evicted: tuple[Range, ...] = ()
    """When a chat switches back to a branch, that branch's old window may no longer fit the current
    settings. These are the seq ranges that were removed to make it fit."""
    skipped: tuple[Range, ...] = ()
    """The seq ranges that the policy deliberately left out of the window built for a branch switch.
    Unlike messages that merely did not fit, they will not be summarized."""
    too_old: tuple[Range, ...] = ()
    """The seq ranges that were too old to be considered for the window built for a branch switch,
    because newer messages already filled it. The API reports them as evicted."""
    hidden: tuple[Range, ...] = ()
    """The seq ranges left out of the window built for a branch switch because a user had hidden
    them from the model. They are saved so that the API can explain the gap even after they are
    unhidden."""


class Shared(msgspec.Struct, frozen=True, array_like=True):
    """Extra data for an append that uses memory across a user's chats. It says which other chats
    were searched for relevant messages and when, and carries the facts remembered about the
    user."""

    scope: RecallScope
    searched_index: int
    """Before an append, the leader may search the user's other chats for text to quote. This is the
    Raft log index at which it began to search. If text in those chats was erased or hidden after
    this index, the append is refused as stale, so that it cannot quote that text."""
    profile: tuple[Quote, ...] | None = None
    """The facts remembered about the user across chats, to be shown to the model in the window.
    None if the leader did not look them up for this append."""
    profile_frame_tokens: int = 0


class Candidates(msgspec.Struct, frozen=True, array_like=True):
    """Older messages that may help the model answer a new user message.

    The leader finds them by searching, and sends them with the append command. When the command is
    applied, the best of them may be quoted in the window.
    """

    skipped: Skipped | None = None
    """An append can search for older messages to quote in the window. If that search produced
    nothing, this is the reason reported to the client, such as `timeout`."""
    quotes: tuple[Quote, ...] = ()
    """The older messages that are relevant to the user message being appended, best match first.
    Messages that are still in the window are listed too, because the append may evict them."""
    incarnation: int = 0
    tokens_max: int = 0
    frame_tokens: int = 0
    """When older messages are quoted in a window, they are wrapped in a fixed explanatory text.
    This is the token count of that text."""
    ratio: float = 0
    """The threshold for quoting old messages that a search found for a new question. The best match
    outside the window must outscore the best match already inside it by this factor. 0 turns the
    check off."""
    other_score: float = 0
    """A baseline for deciding whether old messages are relevant enough to quote in the window. It
    is the best search score among the messages already in the window, not counting those that are
    candidates for quoting themselves."""
    embeddings: Coverage = "off"
    shared: Shared | None = None
    is_partial: bool = False
    """Whether these search results are incomplete because some of the user's other chats could not
    be searched."""


class ContextWrite(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The base class of commands that write to one context."""

    context_id: str
    at_ms: int
    """The time on the node that proposed the command, in Unix milliseconds."""
    rules: Rules


class SwitchBranch(ContextWrite, frozen=True, tag="branch/1"):
    """A command that switches a chat to another branch, such as an earlier variant of a regenerated
    answer.

    It is also used to hide messages from the model or to unhide them. In that case `hiding` is set,
    and the branch stays the same.
    """

    head: NewHead
    if_version: int | None = None
    if_seq: int | None = None
    key: KeyUse | None = None
    basis: Basis | None = None
    hiding: Hiding | None = None


class AppendMessages(ContextWrite, frozen=True, tag="append/1"):
    """A command that appends messages to a context.

    If the context does not exist and `create` is set, it is created with the settings in `create`.
    A new message may be the result of a tool call that has already left the window. `found` carries
    such calls, so that they can be put back.
    """

    messages: tuple[PreparedMessage, ...]
    batch: bool = False
    if_version: int | None = None
    if_seq: int | None = None
    create: Defaults | None = None
    key: KeyUse | None = None
    found: tuple[FoundCall, ...] = ()
    parent: NewHead | None = None
    """The earlier message after which to append, as when a user edits a question and the chat
    branches. None appends at the chat's current end."""
    recall: Candidates | None = None
    basis: Basis | None = None
    extra_tokens: int | None = None
    """The provider's count of input tokens minus our own, taken from the usage reported with the
    last appended message. It is used to correct our future counts."""
    payer: Payer | None = None
    """The tenant and API key to which the messages' token usage is attributed."""


class GrowMessage(ContextWrite, frozen=True, tag="grow/1"):
    """A command that updates a streaming message, and carries only the bytes that changed.
    `base_version` is the context's version at the message's previous save. The command is refused
    if the message has been saved again since."""

    incarnation: int
    base_version: int
    message: PreparedMessage
    """The id, role and token counts of the streaming message after this update. The content is left
    out, because each replica rebuilds it by patching its stored copy."""
    fields: tuple[Splice, ...]
    """The byte-level edits that turn the stored JSON of a streaming message into its updated JSON
    fields."""
    delta_digest: bytes
    """The hash of the request, used to recognise a retry."""
    has_cut_bounds: bool = False
    """Whether the token counts for truncated forms of the streaming message are only upper bounds.
    Compaction uses those counts when it shortens a long message. A later `CountCuts` command
    supplies the exact values."""
    found: tuple[FoundCall, ...] = ()
    basis: Basis | None = None


class CountCuts(ContextWrite, frozen=True, tag="cuts/1"):
    """A command that replaces a streaming message's estimated token counts with exact ones.

    Compaction needs to know how many tokens a long message would take if truncated. A save that
    sends only the new text may store just upper bounds for those numbers. The command is refused if
    the message was saved again after the context's version `base_version`.
    """

    incarnation: int
    base_version: int
    parts: tuple[PartInfo, ...]


class PutConfig(ContextWrite, frozen=True, tag="put/1"):
    """A command that creates a context or changes its settings. A field that is None leaves its
    setting unchanged.

    If `sets_model` is true, the context switches to the model named in `defaults`. If the change
    alters how tokens are counted, `recounts` holds the new counts for the window.
    """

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
    """How long the context may go without a write before it is deleted, such as "30d". An empty
    string removes the setting, and None leaves it unchanged."""
    basis: Basis | None = None
    head: NewHead | None = None
    """A replacement window that the leader has built to suit the context's new settings, or None if
    the current window can stay."""
    is_override: bool = False
    """Whether these settings are temporary ones that a client sent with an append or a read. The
    context's permanent settings are then kept aside, to be restored later."""
    settings_hash: str = ""
    """The client's hash of these settings, which later calls may send instead of the settings."""
    may_create: bool = True
    """Whether the command may create the context if it does not exist, or reactivate it if it was
    soft-deleted."""
    sets_window: bool = True
    """Whether the request sets anything that affects the window, such as the token budget. It is
    false if only metadata or retention is set. If true, the command also cancels any temporary
    override of the context's settings."""


class PatchMetadataCommand(ContextWrite, frozen=True, tag="patch/1"):
    """A command that updates a context's metadata with a JSON merge patch (RFC 7396)."""

    patch: bytes
    key: KeyUse | None = None


class PatchMessageMetadata(ContextWrite, frozen=True, tag="patch-message/1"):
    """A command that updates the metadata of message `seq` with a JSON merge patch (RFC 7396)."""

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
    """A command that soft-deletes a context. The context can still be read, but no longer written
    to."""


class Purge(ContextWrite, frozen=True, tag="purge/1"):
    """A command that erases a context permanently.

    Context ids can be reused, so each new context also gets a unique number, its `incarnation`. If
    that field is set and does not match, the command fails with "not found".
    """

    actor: Actor = Actor()
    incarnation: int | None = None
    if_expired: bool = False
    """Whether to erase the context only if its retention period has run out at the time of the
    command."""
    is_archived: bool = False
    """Whether the archive may have a copy of the context. If so, the shard keeps the context on a
    list of pending erasures until that copy is deleted too."""


class ResetTimes(ContextWrite, frozen=True, tag="reset-times/1"):
    """A command that sets a context's timestamps back to the present if a wrong clock has left them
    in the future."""


class EraseMessage(ContextWrite, frozen=True, tag="erase-message/1"):
    """A command that erases a message's content and leaves an empty placeholder.

    Any summary of the message is removed too, so the other summarized messages may return to the
    window. `archived` carries those that are no longer on the nodes' disks.
    """

    incarnation: int
    seq: int
    archived: tuple[StoredMessage, ...] = ()
    actor: Actor = Actor()
    basis: Basis | None = None
    recounts: tuple[Recount, ...] = ()
    """Erasing a message also removes any summary of it, so the other summarized messages return to
    the window. These are their new token counts, which are needed only if the context has changed
    models since they were stored."""
    first_version: int = 0
    """Erasing a message also removes its traces from saved snapshots of the window, which can take
    several commands. This is the version of the first snapshot that this command handles."""
    last_version: int | None = None
    """Set if an erasure is split over several commands, and this is not the final one. The command
    then only removes the message's traces from saved snapshots of the window, up to this version.
    The final command erases the message itself."""


class Archived(msgspec.Struct, frozen=True, array_like=True):
    """Reports how much of one context has been copied to the archive.

    `seq` is the newest message copied. `revision` is the context's change counter at the time its
    settings and window were copied. Nodes may delete their own copies of the messages up to
    `trimmed_seq`, except those in the window.
    """

    context_id: str
    incarnation: int
    seq: int
    revision: int = 0
    trimmed_seq: int = 0


class NoteArchived(msgspec.Struct, frozen=True, array_like=True, tag="archived/1"):
    """A command that tells a shard's replicas what has been done in the archive. `archived` says
    how far each context has been copied. `erased` lists the deleted contexts whose archived copies
    are now gone too."""

    at_ms: int
    archived: tuple[Archived, ...] = ()
    erased: tuple[tuple[str, int], ...] = ()


class UseArchive(msgspec.Struct, frozen=True, array_like=True, tag="archive/1"):
    """Set the archive that the shard copies to. If it replaces another archive, everything is
    copied again."""

    at_ms: int
    archive_id: str


class RewriteWindow(ContextWrite, frozen=True, tag="rewrite/1"):
    """A command that replaces messages in the window with others, typically a summary. It replaces
    either the seq range `covers`, or everything up to `through_seq`."""

    replacement: tuple[PreparedMessage, ...]
    covers: tuple[int, int] | None = None
    through_seq: int | None = None
    if_version: int | None = None
    key: KeyUse | None = None
    replace_system: bool = False
    basis: Basis | None = None


class RebuildWindow(ContextWrite, frozen=True, tag="rebuild/1"):
    """A command that discards a context's window and builds a new one from the chat's history.
    `messages` holds the most recent messages, ending at `through_seq`."""

    messages: tuple[StoredMessage, ...]
    through_seq: int
    if_version: int | None = None
    key: KeyUse | None = None
    basis: Basis | None = None


class PinMessage(ContextWrite, frozen=True, tag="pin/1"):
    """A command that pins a message so that it stays in the window, or unpins it.

    Pinning an evicted message brings it back. `restored` then carries that message and its related
    tool calls and results, in window order.
    """

    seq: int
    pinned: bool
    restored: tuple[StoredMessage, ...] = ()
    basis: Basis | None = None


class BeginRun(ContextWrite, frozen=True, tag="run/1"):
    """A command that records the start of a call to the model or webhook that summarizes old
    messages.

    `covers` is the seq range to summarize, and `until_ms` is the deadline for the response. The
    command is refused if the context has a call in progress, or has used up its `per_hour` calls.
    """

    covers: tuple[int, int]
    until_ms: int
    per_hour: int


class FailRun(ContextWrite, frozen=True, tag="run-failed/1"):
    """A command that records a failed call to the model or webhook that summarizes old messages.
    `number` is the call's serial number, and `retry_at_ms` is the earliest time for another
    attempt."""

    number: int
    error: str
    retry_at_ms: int


class FinishLoad(ContextWrite, frozen=True, tag="load-end/1"):
    """The last command of a fork or a restore from the archive, which makes the new context
    visible.

    Earlier commands have sent the context's rows in batches, and `parts` is the number of batches.
    `completion` holds the remaining state, which the leader has already validated.
    """

    name: str
    parts: int
    completion: Completion
    base_version: int | None = None
    """A forked context gets its first window from a saved snapshot of the original's window. This
    is that snapshot's version. It is None if the command restores a context instead of forking
    one."""
    key: KeyUse | None = None
    actor: Actor = Actor()
    too_old: tuple[Range, ...] = ()
    """When a context is forked, the seq ranges of old messages that are left out of the copy's
    window because newer ones fill it. They are reported as evicted."""


class PolicyRecord(msgspec.Struct, frozen=True, array_like=True, weakref=True):
    """A named policy, in the form that is stored and sent through the Raft log. `config` holds its
    strategy's options as JSON."""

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
    """When the policy last changed its retention period, or its status as the default policy.
    Contexts get a grace period from this time, so that such a change does not delete them at once.
    It is 0 for a policy written by release 0.2."""
    default_until_ms: int = 0
    """When this policy last stopped being the default policy, in Unix milliseconds, or 0 if that
    never happened."""

    @property
    def size_bytes(self) -> int:
        """The combined size of the policy's options, system instructions and tool definitions."""
        return len(self.config) + len(self.preamble.instructions) + len(self.preamble.tools)


class PutPolicyCommand(msgspec.Struct, frozen=True, array_like=True, tag="policy-put/1"):
    """A command that creates or replaces a named policy for the whole cluster. The policy's version
    number and timestamps are assigned when the command is applied."""

    at_ms: int
    record: PolicyRecord


class DeletePolicyCommand(msgspec.Struct, frozen=True, array_like=True, tag="policy-delete/1"):
    """Mark a named policy as deleted, so that no further context can refer to it."""

    at_ms: int
    name: str


class CopyPolicy(msgspec.Struct, frozen=True, array_like=True, tag="policy-copy/1"):
    """A command that updates a shard's local copy of a cluster-wide named policy. It never replaces
    a newer version.

    `sizes` maps each tokenizer to the token counts of the policy's instructions and tools. If the
    shard's copy is already up to date, the command only adds the counts that it lacks.
    """

    at_ms: int
    record: PolicyRecord
    sizes: dict[str, Sizes] = {}


class RestorePolicies(msgspec.Struct, frozen=True, array_like=True, tag="backup-policies/1"):
    """A command that imports a batch of named policies from a backup. If that backup's policies
    have already been imported in full, it does nothing."""

    at_ms: int
    backup: str
    records: list[PolicyRecord]
    is_last: bool


class Compare(msgspec.Struct, frozen=True, array_like=True, tag="compare/1"):
    """A command that makes every replica hash its state at the same point in the Raft log, to check
    that they agree. `mark` is a label by which the hashes are fetched afterwards. The state does
    not change."""

    at_ms: int
    mark: str


class ShareContext(ContextWrite, frozen=True, tag="share/1"):
    """A command that flags a context before its messages are quoted in the same user's other chats.
    If something in a flagged context is later erased, those chats are cleaned too."""

    scope: RecallScope


class BeginWithdrawal(msgspec.Struct, frozen=True, array_like=True, tag="withdrawal-begin/1"):
    """A command that starts removing erased or hidden text from the other chats that quote it.

    `scopes` selects those chats. Searches among them that are still in progress are invalidated, so
    that their results cannot bring the text back.
    """

    at_ms: int
    scopes: tuple[RecallScope, ...]


class WithdrawQuotes(ContextWrite, frozen=True, tag="withdraw/1"):
    """A command that removes the text that a context's window has quoted from certain other chats,
    for example because the original was erased. `sources` has the ids of those chats."""

    sources: tuple[str, ...]


class WithholdMessages(ContextWrite, frozen=True, tag="withhold/2"):
    """A command that stops a user's other chats from quoting this context's messages up to
    `through_seq`. It is used when those messages may mention a fact that should be forgotten.

    `last_seq` is the newest message that the leader had seen. If more have arrived since, the ban
    covers all messages so far.
    """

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
"""The command types that share the same checks before they are applied. A retry with a known
idempotency key gets its original result. Otherwise, the command fails if its context has been
deleted."""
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
"""Special encoders that keep commands byte-compatible with release 0.2.

Some commands contain a struct that has gained fields since then. This maps each such command type
to (the attribute that holds the struct, an encoder that omits the new fields while they are
unused).
"""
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
    """Decode the command in a Raft log entry. Raises `msgspec.DecodeError` if the bytes are
    damaged, or use a format that only a newer release knows."""
    return _decoder.decode(data)


NEWEST: Final = 3
"""The newest version of the Raft command set that this release supports. A newly created cluster
uses it from the start."""

SINCE: Final[Mapping[type, int]] = {WithholdMessages: 2}
"""Maps a command type to the version of the Raft command set that introduced it. Types that are not
listed have existed since version 1."""


class OlderRevision(Exception):
    """Raised for a command in the Raft log that was written by a release too old for this one to
    reproduce its effect. Applying it differently could lose an acknowledged write (promise H1 in
    docs/promises.md)."""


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
    """Return the old messages that a command puts back into a window, for example when the chat
    switches branches.

    A large command may leave the messages' bodies empty, in which case the caller must read them
    from the database.
    """
    if type(command) is AppendMessages:
        return () if command.parent is None else command.parent.messages
    if type(command) is SwitchBranch or type(command) is PutConfig:
        return () if command.head is None else command.head.messages
    return command.messages if type(command) is RebuildWindow else ()
