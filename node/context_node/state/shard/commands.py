"""The commands that are written to the Raft log to change a shard. Each is encoded as MessagePack,
with a versioned tag such as "append/1".

Every replica must get the same result from a command. So the leader includes everything that could
differ between nodes, such as times, token counts and defaults.

Replicas must agree even during an upgrade, when they run different releases. If you add a command,
list it in `SINCE`. If you change what one does, make the change depend on
`Rules.compaction_revision`. CONTRIBUTING.md has the steps.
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
    """Limits and settings that the leader includes with a write in the Raft log. All replicas then
    apply the write alike, even if their nodes are configured differently."""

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
    """The version of the compaction algorithm to use. It is recorded in the Raft log, so that
    replicas on different releases build the same window."""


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
    """The context's count of message erasures when the leader prepared a write. The write is
    refused if the count has changed by the time it is applied."""
    epoch: tuple[int, int] | None = None
    """The value of `Context.epoch` when the leader prepared the command. That value changes when
    the context is recreated, or its window is compacted or edited. The command is then refused as
    out of date."""
    version: int | None = None
    trimmed_seq: int | None = None
    """The seq of the last message that had been moved from the nodes' disks to the archive when
    this command was prepared. If more have moved since, the command is refused, because it may need
    them."""


class Recount(msgspec.Struct, frozen=True, array_like=True):
    """The token counts of one message or summary, recomputed because its context has switched to
    another model.

    `kind` and `seq` identify it in the window. `counts` has one number for each of its content
    parts, such as a text or a tool call, including parts that the window omits.
    """

    kind: int
    seq: int
    counts: tuple[int, ...]
    cut_tokens: tuple[tuple[int, ...], ...] = ()
    """How many tokens each part of the message would take if it were truncated to save room.
    `cut_tokens[i][j]` is the count for part i at the j-th of several fixed lengths."""
    bare_tokens: tuple[int, ...] = ()
    """How many tokens each content part of the message would take with its images and other media
    removed. Empty if the message has no media."""


class StoredMessage(msgspec.Struct, frozen=True, array_like=True):
    """A message from a chat's history, included in a Raft command so that replicas can put it back
    into the window.

    `body` is the message's JSON. `info` is its encoded metadata, such as its role and token counts.
    """

    seq: int
    body: bytes
    info: bytes
    skipped: tuple[int, ...] = ()
    """The indexes of the message's content blocks, such as tool calls, that the window should leave
    out."""
    recount: Recount | None = None
    """The message's token counts for the context's current model. Set only if its stored counts
    were made for a different model."""


class FoundCall(msgspec.Struct, frozen=True, array_like=True):
    """A tool call that has left the window, and must be put back because its result has now
    arrived.

    `unit` holds the calling message and its related tool calls and results, in window order. It is
    empty if the call was not found in the chat's history.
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
    """The message ranges and summaries that make up the window after the chat switches branches.
    None if the chat is already on the requested branch."""
    messages: tuple[StoredMessage, ...] = ()
    """The messages that must be added to the window when a chat switches branches. Those that can
    be reused from the current window are not included."""
    prompt_seq: int = 0
    """The seq at which the system prompt ends on the branch that the chat is switching to, or 0 if
    that branch has no system prompt."""
    base_version: int = 0
    """The version of the chat's earlier window from which the new window was built, or 0 if it was
    built from scratch."""
    rewrites: tuple[Rewrite, ...] = ()
    changed_seq: int | None = None
    """The seq of the first message that differs from the saved window snapshot on which this branch
    switch is based, or None. The model's reasoning from there on was written for a different
    prompt, and may be invalid."""
    trimmed_for: Limits | None = None
    """The limits, such as the token budget, to which the new window was cut down. None if
    everything fit.

    They are kept so that dropped messages can be brought back if the budget grows.
    """
    evicted: tuple[Range, ...] = ()
    """The seq ranges that were dropped during a branch switch, because the branch's earlier window
    did not fit the current settings."""
    skipped: tuple[Range, ...] = ()
    """When a chat switches to another branch, its window is rebuilt. These are the seq ranges that
    the policy filtered out of the new window. They will not be summarized."""
    too_old: tuple[Range, ...] = ()
    """The seq ranges of the old messages that are left out of the new window, because newer
    messages already fill it."""
    hidden: tuple[Range, ...] = ()
    """The seq ranges left out of the chat's new window because a user has hidden them from the
    model. The API uses them to explain why those messages are missing."""


class Shared(msgspec.Struct, frozen=True, array_like=True):
    """What an append takes from the user's other chats: the facts remembered about the user, and a
    record of which chats were searched for text to quote."""

    scope: RecallScope
    searched_index: int
    """The Raft log index at which the leader began to search the user's other chats for quotes.

    It keeps erased text from being quoted: the append is refused if anything in those chats has
    been erased or hidden since.
    """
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
    """Why the search for relevant old messages gave no results, such as `timeout`, or None. The
    client sees this reason in the response to its append."""
    quotes: tuple[Quote, ...] = ()
    """Earlier messages that could be quoted to help answer a new question, best match first. Some
    may still be in the window, since appending the question could push them out."""
    incarnation: int = 0
    tokens_max: int = 0
    frame_tokens: int = 0
    """When older messages are quoted in a window, they are wrapped in a fixed explanatory text.
    This is the token count of that text."""
    ratio: float = 0
    """How much more relevant old messages must be than the window's content in order to be added to
    it. With 1.5, the best old message needs 1.5 times the search score of the best one in the
    window. 0 disables the check."""
    other_score: float = 0
    """The best search score among the window's messages, not counting those in `quotes`. Old
    messages are compared with it to decide whether they are worth quoting."""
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

    If `create` is set, a missing context is created with those settings.

    A tool result may arrive after its call was dropped from the window. `found` holds such calls,
    so that they can be put back.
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
    """How many more input tokens the model provider counted than we did, used to correct our future
    counts. It comes from the usage that the client reported with the last appended message."""
    payer: Payer | None = None
    """The tenant and API key to which the messages' token usage is attributed."""


class GrowMessage(ContextWrite, frozen=True, tag="grow/1"):
    """A Raft command that updates a streaming message with a diff instead of its whole content.

    The diff is against the message as saved at context version `base_version`. The command is
    refused if the message has been saved again since.
    """

    incarnation: int
    base_version: int
    message: PreparedMessage
    """The id, role and token counts of the streaming message after this update. The content is left
    out, because each replica rebuilds it by patching its stored copy."""
    fields: tuple[Splice, ...]
    """The new content of a streaming message, as a byte-level diff against its stored JSON."""
    delta_digest: bytes
    """The hash of the request, used to recognise a retry."""
    has_cut_bounds: bool = False
    """Whether this message's truncated sizes are upper bounds rather than exact.

    A long message records how many tokens it would take if truncated to fit a window. While it
    streams, upper bounds may stand in until a `CountCuts` command supplies the exact counts.
    """
    found: tuple[FoundCall, ...] = ()
    basis: Basis | None = None


class CountCuts(ContextWrite, frozen=True, tag="cuts/1"):
    """A command that stores how many tokens a streaming message would have if it were truncated to
    fit a window.

    While the message grows, these counts may be only estimates. This command makes them exact. It
    is refused if the message has changed since the context was at `base_version`.
    """

    incarnation: int
    base_version: int
    parts: tuple[PartInfo, ...]


class PutConfig(ContextWrite, frozen=True, tag="put/1"):
    """A command that creates a context or changes its settings. A field that is None leaves its
    setting unchanged.

    The model changes only if `sets_model` is true, and is then taken from `defaults`. A new model
    or tokenizer may count tokens differently, so `recounts` carries new token counts for the
    window's messages.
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
    """Whether the command sets a window option, such as the token budget, and not just metadata or
    retention. Doing so discards any temporary settings that a client sent with an earlier append or
    read."""


class PatchMetadataCommand(ContextWrite, frozen=True, tag="patch/1"):
    """A command that updates a context's metadata with a JSON merge patch (RFC 7396)."""

    patch: bytes
    key: KeyUse | None = None


class PatchMessageMetadata(ContextWrite, frozen=True, tag="patch-message/1"):
    """A command that updates the metadata of message `seq` with a JSON merge patch (RFC 7396)."""

    incarnation: int
    seq: int
    appended: bytes
    """The message's original metadata, as JSON. Replicas need it to apply the patch, but may have
    deleted their copy of the message after archiving it."""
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

    Set `incarnation`, the context's unique number, to avoid erasing a newer context that has reused
    the same id. A mismatch fails with "not found".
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

    A summary that includes the message is removed too, and the window is refilled with the original
    messages. If some of these exist only in Postgres, the command carries them in `archived`.
    """

    incarnation: int
    seq: int
    archived: tuple[StoredMessage, ...] = ()
    actor: Actor = Actor()
    basis: Basis | None = None
    recounts: tuple[Recount, ...] = ()
    """New token counts for the messages that this erasure puts back into the window, if the chat
    has changed models since they were stored.

    For example, erasing message 3 deletes a summary of messages 1 to 5, so the other four come
    back.
    """
    first_version: int = 0
    """The oldest saved version of the window from which this command removes the message.

    An erased message must also disappear from past windows. If there are many, that work is split
    over several commands.
    """
    last_version: int | None = None
    """Used to split a large erasure into steps. If set, this command only removes the message from
    past versions of the window, up to this version. It is None in the final step, which erases the
    message itself."""


class Archived(msgspec.Struct, frozen=True, array_like=True):
    """Reports how much of one context has been copied to the archive.

    - `seq`: the newest message copied.
    - `revision`: the version of the settings and window that was copied.
    - `trimmed_seq`: the newest message that nodes may now delete from their disks. Messages in
      the window are kept regardless.
    """

    context_id: str
    incarnation: int
    seq: int
    revision: int = 0
    trimmed_seq: int = 0


class NoteArchived(msgspec.Struct, frozen=True, array_like=True, tag="archived/1"):
    """A command that records the progress of archiving to Postgres.

    `archived` says how far each context has been copied. `erased` lists the contexts that have now
    been deleted from Postgres.
    """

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
    """A command that finishes copying a context into a shard, and makes it visible to clients. The
    copy comes from the archive or from another context (a fork).

    `parts` is the number of batches of database rows that earlier commands have delivered.
    `completion` holds the rest of the context's state, already validated by the leader.
    """

    name: str
    parts: int
    completion: Completion
    base_version: int | None = None
    """When forking a chat, the version of the original's window that the copy starts from. None
    when restoring a chat."""
    key: KeyUse | None = None
    actor: Actor = Actor()
    too_old: tuple[Range, ...] = ()
    """The seq ranges of the old messages that do not fit into a newly copied chat's window. They
    are reported as evicted."""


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
    """A command that updates a shard's copy of a named policy, unless the shard has a newer
    version.

    `sizes` gives the token counts of the policy's system instructions and tools, for each
    tokenizer. Sending the same version again only adds the counts for new tokenizers.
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
    """A command that marks a chat as one that the user's other chats may have quoted. It precedes
    the first quote, so that a later erasure knows to clean those chats too."""

    scope: RecallScope


class BeginWithdrawal(msgspec.Struct, frozen=True, array_like=True, tag="withdrawal-begin/1"):
    """A command that begins removing quotes of erased or hidden messages from other chats. `scopes`
    names the affected groups of chats, such as all chats of one user.

    It invalidates the searches running in those chats, which could otherwise quote the messages
    again.
    """

    at_ms: int
    scopes: tuple[RecallScope, ...]


class WithdrawQuotes(ContextWrite, frozen=True, tag="withdraw/1"):
    """A command that removes the text that a context's window has quoted from certain other chats,
    for example because the original was erased. `sources` has the ids of those chats."""

    sources: tuple[str, ...]


class WithholdMessages(ContextWrite, frozen=True, tag="withhold/2"):
    """A command that stops sharing this chat's messages, up to `through_seq`, with the user's other
    chats. It is used when they may mention a fact that should be forgotten.

    `last_seq` was the chat's newest seq when the command was created. If the chat has grown since,
    all its messages so far are withheld, to be safe.
    """

    through_seq: int
    last_seq: int


class EndWithdrawals(msgspec.Struct, frozen=True, array_like=True, tag="withdrawal-end/1"):
    """A command that marks cleanup tasks as finished. Each task removed erased or hidden text from
    the other chats that had quoted it. `indexes` holds the Raft log index at which each task was
    created."""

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
"""The Raft commands that the leader computes from a context's current state. They are rejected if
that state changes before they are applied."""
KeyedWrite = SwitchBranch | PatchMetadataCommand | ReportUsage | RewriteWindow | RebuildWindow
"""Commands that share the code for handling retries and deleted contexts. A retry, recognized by
its idempotency key, gets the original result. A new command fails if its context has been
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
"""Encoders for the nested structs that have gained fields since release 0.2, as `{command type:
(attribute name, encoder)}`. They omit unused new fields, so that the output matches that of 0.2."""
_decoder: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)


def encode_command(command: Command) -> bytes:
    """Encode a command for the Raft log. To stay compatible with release 0.2, newer fields are
    omitted if they have their default values."""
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
    """Raised when the Raft log holds a command from a release that is no longer supported.

    This release might apply the command differently, which could lose an acknowledged write
    (promise H1 in docs/promises.md).
    """


class NewerRevision(Exception):
    """The log holds a command that this version does not understand. Skipping it would make the
    replicas differ."""


def command_revision(command: object) -> int:
    """Return the version of the Raft command format that introduced this type of command."""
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
    """Return the old messages that a Raft command puts back into a window, as when a chat switches
    branches.

    Their bodies may have been left out to keep the command small. The caller must then read them
    from the database.
    """
    if type(command) is AppendMessages:
        return () if command.parent is None else command.parent.messages
    if type(command) is SwitchBranch or type(command) is PutConfig:
        return () if command.head is None else command.head.messages
    return command.messages if type(command) is RebuildWindow else ()
