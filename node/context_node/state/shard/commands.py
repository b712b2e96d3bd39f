"""The commands that are written to the Raft log to change a shard. Each is encoded as MessagePack,
with a versioned tag such as "append/1".

Every replica must get the same result from a command. So the leader includes everything that could
differ between nodes, such as times, token counts and defaults.

Replicas must agree even during an upgrade, when they run different releases. If you add a command,
list it in `SINCE`. If you change what one does, make the change depend on
`Rules.compaction_revision`. Leaders use neither until the cluster's feature level is raised, so a
node can be downgraded until then. CONTRIBUTING.md has the steps.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Any, Final, Literal

import msgspec

from context_node.state.api.accounts import ACCOUNTS_LEVEL
from context_node.state.api.ancestry import ANCESTRY_LEVEL, Ancestry, Closure, EarlierSource
from context_node.state.api.chat_lists import CHAT_LISTS_LEVEL
from context_node.state.api.searches import Coverage, Recall, Skipped
from context_node.state.api.usage import Payer
from context_node.state.records import record_encoder
from context_node.state.shard.accounts import EraseUsage, RestoreUsage
from context_node.state.shard.approvals import Approvals
from context_node.state.shard.audit import (
    SAVED_ERASURES_LEVEL,
    Actor,
    AuditEvent,
    NoteCall,
    NoteSavedErasures,
    RestoreEvents,
)
from context_node.state.shard.cluster_state import ClusterCommand
from context_node.state.shard.file_state import FileCommand
from context_node.state.shard.hiding import Hiding
from context_node.state.shard.ledger import NoteUsage
from context_node.state.shard.lineage import LINEAGE_LEVEL, SetLineage
from context_node.state.shard.loads import Completion, LoadCommand
from context_node.state.shard.members import MEMBERS_LEVEL
from context_node.state.shard.preamble_changes import PreambleChange
from context_node.state.shard.retention import ForgetKeys, WatchRetention
from context_node.state.shard.sharing import RecallScope
from context_node.state.shard.turns import TurnChange
from context_node.state.window.limits import Limits
from context_node.state.window.recalled_blocks import Place, Quote
from context_windows.compaction.revisions import OLDEST_REVISION, REVISION
from context_windows.messages.rewrites import Rewrite
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.window.extents import Extent
from context_windows.window.preambles import NO_PREAMBLE, Preamble, Sizes
from context_windows.window.ranges import Range
from context_windows.window.speakers import UNNAMED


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
    # No release applies the default, so an entry that lacks the field is refused. New commands
    # start from `NEWEST_RULES`.
    compaction_revision: int = 1
    """The version of the compaction algorithm to use. It is recorded in the Raft log, so that
    replicas on different releases build the same window."""
    has_default_budget: bool = False
    """Whether the leader's operator has set `default_token_budget`."""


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
    """How many of the context's messages had been erased when the leader prepared this write. If
    another is erased before the write is applied, the write is refused as stale."""
    epoch: tuple[int, int] | None = None
    """Identifies the window for which this command was prepared (see `Context.epoch`).

    The command is refused if that window has since been compacted or edited, or if the context has
    been recreated.
    """
    version: int | None = None
    trimmed_seq: int | None = None
    """Nodes may delete old messages once those are archived. This is the last seq that they had
    deleted when the command was built.

    If more have been deleted since, the command is refused, because it may need them.
    """


class Recount(msgspec.Struct, frozen=True, array_like=True):
    """New token counts for one message or summary, as after its context has switched to another
    model.

    `counts` has a number for every content part of the full message, such as a text or a tool call.
    `kind` and `seq` identify the item. Summaries with the same seq are matched in order.
    """

    kind: int
    seq: int
    counts: tuple[int, ...]
    cut_tokens: tuple[tuple[int, ...], ...] = ()
    """The message's token counts after truncation. `cut_tokens[i][j]` is the count for its i-th
    content block when cut to the j-th of several preset lengths."""
    bare_tokens: tuple[int, ...] = ()
    """How many tokens each content part of the message would take with its images and other media
    removed. Empty if the message has no media."""


class StoredMessage(msgspec.Struct, frozen=True, array_like=True):
    """A copy of a stored message, carried in a Raft command. Replicas need it when an old message
    returns to the window, for example after the budget is raised.

    `body` is the message's JSON. `info` encodes details such as its role and token counts.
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
    """A tool call that was dropped from the window, and must be put back because its result has now
    arrived.

    `unit` holds the messages to put back, in order: the one that made the call, and its related
    calls and results. It is empty if the chat's history has no such call.
    """

    call_id: str
    unit: tuple[StoredMessage, ...] = ()


class NewHead(msgspec.Struct, frozen=True, array_like=True):
    """The message from which a chat will continue, and the window to use from there. For example,
    when a user goes back to an earlier answer, `seq` is that answer's seq."""

    seq: int
    extents: list[Extent] | None = None
    """The contents of the chat's new window, as message ranges and summaries. None if the current
    window stays."""
    messages: tuple[StoredMessage, ...] = ()
    """The messages that the window gains when a chat switches branches, for example from a
    regenerated answer back to the original. This includes any that the current window holds only in
    an altered form."""
    prompt_seq: int = 0
    """The seq of the last of the system messages that open the conversation, or 0 if there are
    none."""
    base_version: int = 0
    """The version of the saved window from which the chat's new window was built, or 0 if none was
    used. For example, undoing an edit can reuse the window from before the edit."""
    rewrites: tuple[Rewrite, ...] = ()
    changed_seq: int | None = None
    """The first seq at which a rewound chat's window differs from what the model originally saw, or
    None.

    The model's stored reasoning from that seq on may be invalid, because it was written for a
    different prompt.
    """
    trimmed_for: Limits | None = None
    """The token limits that last forced content out of the new window, or None if everything has
    always fit. If the budget later grows, that content can be brought back."""
    evicted: tuple[Range, ...] = ()
    """The seq ranges of the messages dropped to make the window fit when a chat switches branches,
    for example back to the version before an edit."""
    skipped: tuple[Range, ...] = ()
    """The seq ranges of the messages that the policy's filters excluded from a rebuilt window.
    Unlike messages dropped for lack of room, they will not be summarized."""
    too_old: tuple[Range, ...] = ()
    """When a window is rebuilt, for example after a user edits a question, these are the seq ranges
    of the old messages that were not even read, because newer ones fill it. They are reported as
    evicted."""
    hidden: tuple[Range, ...] = ()
    """The seq ranges of the messages that a user has hidden from the model. Recorded when a window
    is rebuilt, so that the API can explain why they are missing."""
    speakers: int = UNNAMED
    """`Window.speakers` of the window from which the new one was built."""


class Shared(msgspec.Struct, frozen=True, array_like=True):
    """The data that an append carries when a user's chats share memory, such as the remembered
    facts about the user to put into the window."""

    scope: RecallScope
    searched_index: int
    """The Raft log index at which recall began to search the user's other chats.

    If anything in those chats is erased or hidden after this index, the search results must not be
    added to the window.
    """
    profile: tuple[Quote, ...] | None = None
    """The remembered facts about the user, to be put into the window when a message is appended.
    None if they were not looked up."""
    profile_frame_tokens: int = 0


class Candidates(msgspec.Struct, frozen=True, array_like=True):
    """The older messages that recall has found for a new question.

    They travel in the Raft command that appends the question, so that every replica adds the same
    excerpts to the window.
    """

    skipped: Skipped | None = None
    """Why recall was skipped for an appended question, such as `timeout`, or None if it was not.
    The reason is reported to the client."""
    quotes: tuple[Quote, ...] = ()
    """The earlier messages that recall has found for a new question, best match first. Messages
    that are still in the window can be among them, because compaction may be about to drop them."""
    incarnation: int = 0
    tokens_max: int = 0
    frame_tokens: int = 0
    """When older messages are quoted in a window, they are wrapped in a fixed explanatory text.
    This is the token count of that text."""
    ratio: float = 0
    """A threshold that skips recall when the window already matches the question well. With 1.5,
    old messages are recalled only if the best one has 1.5 times the search score of the window's
    best message. 0 disables the check."""
    other_score: float = 0
    """The best search score among the window's messages, not counting those in `quotes` (the search
    results).

    It is used to skip recall when the window already matches the user's question well.
    """
    embeddings: Coverage = "off"
    shared: Shared | None = None
    is_partial: bool = False
    """Whether these search results are incomplete because some of the user's other chats could not
    be searched."""
    needs: tuple[tuple[Place, tuple[Place, ...]], ...] = ()
    """The messages without which a quote would mislead, such as its correction, by its place. This
    and the next field are set from feature level 6 on."""
    gap_tokens: int = 0
    """The tokens of the line between quotes that did not follow each other, or 0 for no line."""
    repeats_needs: bool = False
    """Whether a block quotes `needs` even if the window has them. The model reads the block last,
    so it would take an outdated quote for the newer one. It is set from feature level 7 on."""


class ContextWrite(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The base class of commands that write to one context."""

    context_id: str
    at_ms: int
    """The time on the node that proposed the command, in Unix milliseconds."""
    rules: Rules


class SwitchBranch(ContextWrite, frozen=True, tag="branch/1"):
    """A command that changes which messages of a chat the model sees.

    Editing a message or regenerating an answer splits a chat into branches, and this command
    selects one. If `hiding` is set, it instead hides or unhides messages on the current branch.
    """

    head: NewHead
    if_version: int | None = None
    if_seq: int | None = None
    key: KeyUse | None = None
    basis: Basis | None = None
    hiding: Hiding | None = None
    is_detour: bool = False
    """Whether it begins a detour, ends one, or belongs to one. It then moves only the window, and
    leaves the user's choice as it is. Set from feature level 7 on."""
    is_removal: bool = False
    """As in `PatchMessageMetadata`."""


class AppendMessages(ContextWrite, frozen=True, tag="append/1"):
    """A command that appends messages to a context.

    If the context is missing and `create` is set, it is created with those settings.

    A tool's result can arrive after its call has left the window. `found` holds such calls, so that
    they can be put back.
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
    """How far our token count was off for the model call that produced these messages: the
    provider's count of input tokens minus ours. Used to correct future estimates."""
    payer: Payer | None = None
    """The tenant and API key to which the messages' token usage is attributed."""
    turn: TurnChange | None = None
    """What the append does to the context's turn. With it, `messages` may be empty."""
    guessed_budget: int | None = None
    """The budget to which a guessed one rises, because a response has named its model. The rules
    before revision 6 know no guessed budget, so it has no effect under them."""
    is_detour: bool = False
    """Whether it belongs to the detour that the context is on. Set from feature level 7 on."""
    served_budget: int | None = None
    """The model's new `LearnedLimit` of the kind `served`, or 0 to forget it. Set from feature
    level 7 on."""


LimitKind = Literal["limit", "trial", "lifted", "served"]


class LearnedLimit(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The largest budget for a model, as its provider's refusals or responses have shown it."""

    model: str
    """The name by which the app calls it."""
    token_budget: int
    until_ms: int
    """When the next question may try the whole budget again, in Unix milliseconds."""
    kind: LimitKind = "limit"
    """See `learned_limits.py`. The other kinds are set from feature level 7 on."""


class PutConfig(ContextWrite, frozen=True, tag="put/1"):
    """A Raft command that creates a context or changes its settings. A field that is None leaves
    its setting unchanged.

    The model is an exception: it changes to `defaults.model` if `sets_model` is true.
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
    """Whether the new settings are temporary, so that the context's permanent settings are kept
    too. True for settings that a client sends along with an append or a window read."""
    settings_hash: str = ""
    """A hash that the client computed of the context's settings. In later requests, the client can
    send just this hash instead of repeating the settings."""
    may_create: bool = True
    """Whether the command may create the context if it does not exist, or reactivate it if it was
    soft-deleted."""
    sets_window: bool = True
    """Whether the command changes a window setting, such as the token budget. Such a change also
    ends any temporary override of the context's settings."""
    approvals: Approvals | None = None
    learned: tuple[LearnedLimit, ...] | None = None
    ancestry: Ancestry | None = None
    """For an imported context, from feature level 7 on. An existing context keeps its own."""
    gaps: tuple[Range, ...] | None = None
    """The `Tree.omitted` of an imported fork, from feature level 7 on."""
    retention_floor: str | None = None
    """Is stored together with `retention`. From feature level 7 on, as is `owners_policy`."""
    owners_policy: str | None = None


class PatchMetadataCommand(ContextWrite, frozen=True, tag="patch/1"):
    """A command that updates a context's metadata with a JSON merge patch (RFC 7396)."""

    patch: bytes
    key: KeyUse | None = None


class PatchMessageMetadata(ContextWrite, frozen=True, tag="patch-message/1"):
    """A command that updates the metadata of message `seq` with a JSON merge patch (RFC 7396)."""

    incarnation: int
    seq: int
    appended: bytes
    """The message's original metadata, as JSON, which replicas need in order to apply the patch.
    They cannot always look it up, because the message may have moved to the archive."""
    patch: bytes
    key: KeyUse | None = None
    is_removal: bool = False
    """Whether it takes a message back, which a deleted context allows too. Set from feature level 7
    on."""


class ReportUsage(ContextWrite, frozen=True, tag="usage/1"):
    """Record how far our count of a window's tokens was off. `extra_tokens` is the provider's count
    minus ours."""

    extra_tokens: int
    key: KeyUse | None = None


class Tombstone(ContextWrite, frozen=True, tag="tombstone/1"):
    """A command that soft-deletes a context. The context can still be read, but no longer written
    to."""

    closed_prefix: str | None = None
    """From feature level 7 on: the owner's public forks whose ids begin with it become private.
    None keeps them all."""
    purge_after_ms: int | None = None
    """From feature level 7 on: the time until the context is purged, unless it is restored."""


class Purge(ContextWrite, frozen=True, tag="purge/1"):
    """A command that erases a context permanently.

    Set `incarnation`, the context's unique number, to avoid erasing a newer context that has reused
    the same id. A mismatch fails with "not found".
    """

    actor: Actor = Actor()
    incarnation: int | None = None
    if_expired: bool = False
    """If true, erase the context only if it has been idle for its whole retention period."""
    is_archived: bool = False
    """Whether the archive may have a copy of the context. If so, the shard keeps the context on a
    list of pending erasures until that copy is deleted too."""
    closed_prefix: str | None = None
    """As in `Tombstone`."""


class AddMembers(ContextWrite, frozen=True, tag="members-add/1"):
    """A command that lets users join a context."""

    users: tuple[str, ...]


class RemoveMembers(ContextWrite, frozen=True, tag="members-remove/1"):
    """A command that makes users former members of a context."""

    users: tuple[str, ...]


class EraseMember(ContextWrite, frozen=True, tag="member-erase/1"):
    """A command that takes a former member's id out of a context, once their messages are gone."""

    user: str
    actor: Actor


class PatchOwn(ContextWrite, frozen=True, tag="own/1"):
    """A command that changes one user's own fields by a JSON merge patch, and their read mark."""

    incarnation: int
    user: str
    patch: bytes
    read_seq: int


class MergeUser(ContextWrite, frozen=True, tag="user-merge/1"):
    """A command that gives the place of `user` in a context to the user `into`. It has no effect
    unless `user` is the owner or a member."""

    user: str
    into: str


class CloseFork(ContextWrite, frozen=True, tag="close-fork/1"):
    """A command that makes a public fork private because an ancestor was deleted, or undoes that.
    It has no effect unless the fork has this `uid`."""

    uid: str
    closure: Closure
    closes: bool


class AddSources(ContextWrite, frozen=True, tag="fork-sources/1"):
    """A command that records the sources of a purged ancestor in a fork. It has no effect unless
    the fork has this `uid`."""

    uid: str
    sources: tuple[EarlierSource, ...]


class EndForkTasks(msgspec.Struct, frozen=True, array_like=True, tag="fork-tasks-end/1"):
    """A command that marks the tasks for forks as finished, which the entries with these `indexes`
    have left."""

    at_ms: int
    indexes: tuple[int, ...]


class ResetTimes(ContextWrite, frozen=True, tag="reset-times/1"):
    """A command that sets a context's timestamps back to the present if a wrong clock has left them
    in the future."""


class EraseMessage(ContextWrite, frozen=True, tag="erase-message/1"):
    """A command that erases a message's content and leaves an empty placeholder.

    Any summary that covers the message is deleted too, and the other summarized messages may return
    to the window. If some of those exist only in Postgres, the command carries them in `archived`.
    """

    incarnation: int
    seq: int
    archived: tuple[StoredMessage, ...] = ()
    actor: Actor = Actor()
    basis: Basis | None = None
    recounts: tuple[Recount, ...] = ()
    """Erasing a message can bring older messages back into the window. These are new token counts
    for them, needed if the chat has switched models since they were stored."""
    first_version: int = 0
    """An erased message must also be removed from the chat's saved past windows, which can take
    several commands. This command handles the windows from this version number on."""
    last_version: int | None = None
    """Splits a large erasure into several commands.

    An erased message must also be removed from the saved snapshots of the chat's window. If this is
    set, the command only cleans the snapshots up to this version number. The final command has
    None, and erases the message itself.
    """
    asked_seq: int | None = None
    """For a step of an answer: the first question whose passages go with it."""
    more: tuple[tuple[int, int], ...] | None = None
    """From feature level 7 on: further messages to erase, each as `(seq, asked_seq or 0)`."""

    @property
    def asked_seqs(self) -> dict[int, int]:
        """The `asked_seq` of each message to erase, or 0, by its seq."""
        return {self.seq: self.asked_seq or 0, **dict(self.more or ())}


class Archived(msgspec.Struct, frozen=True, array_like=True):
    """Records how much of one context has been copied to the Postgres archive.

    - `seq`: the newest message copied.
    - `revision`: the copied version of the context's settings and window.
    - `trimmed_seq`: nodes may delete their own copies of the messages up to this seq,
      except those still in the window.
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

    If the message has already left the window, pinning brings it back. The field `restored` then
    holds the message and any tool calls and results that belong with it, in window order.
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
    """A command that finishes restoring or copying a context, and makes it visible to clients.

    Earlier commands have uploaded the messages in batches. `parts` is the number of those batches.
    `completion` holds the rest, such as the settings and the window, already validated by the
    leader.
    """

    name: str
    parts: int
    completion: Completion
    base_version: int | None = None
    """For a fork, which version of the original chat's window was copied. None for a restore."""
    key: KeyUse | None = None
    actor: Actor = Actor()
    too_old: tuple[Range, ...] = ()
    """When a chat is copied, the seq ranges of the old messages that did not fit into the copy's
    window. Used only to report what was left out."""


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
    """When this policy last changed its `retention`, or became or ceased to be the default. A grace
    period starts then, so that the change does not delete old chats at once.

    0 for policies written by release 0.2.
    """
    default_until_ms: int = 0
    """When this policy last stopped being the default policy, in Unix milliseconds, or 0 if that
    never happened."""
    is_withdrawn: bool = False
    """Whether this deleted policy has left the contexts that followed it as the default. They keep
    one that was deleted below feature level 6."""
    owner: str = ""
    """The tool that manages this policy, in its own words. Empty below `POLICY_OWNERS_LEVEL`."""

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
    withdraws: bool = False
    """False only in entries from below feature level 6. See `PolicyRecord.is_withdrawn`."""


class CopyPolicy(msgspec.Struct, frozen=True, array_like=True, tag="policy-copy/1"):
    """A command that copies a cluster-wide policy into one shard, unless the shard has a newer
    version.

    `sizes` gives the token counts of the policy's instructions and tools, by tokenizer. To add
    counts for another tokenizer, send the command again.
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
    """A command that marks a chat as shared, before recall first copies its text into another of
    the user's chats. If a message is erased later, the mark shows that there may be copies to
    remove."""

    scope: RecallScope


class BeginWithdrawal(msgspec.Struct, frozen=True, array_like=True, tag="withdrawal-begin/1"):
    """A command that discards the results of recall searches in progress, after a message has been
    erased or hidden.

    Such a search may already have found the message, and would otherwise copy it into another
    chat's window. `scopes` selects the affected chats, such as all chats of one user.
    """

    at_ms: int
    scopes: tuple[RecallScope, ...]


class WithdrawQuotes(ContextWrite, frozen=True, tag="withdraw/1"):
    """A command that removes excerpts of other chats from a context's window.

    Recall adds such excerpts, and they must go when, for example, the original text is erased.
    `sources` has the ids of the chats whose excerpts to remove.
    """

    sources: tuple[str, ...]


class WithholdMessages(ContextWrite, frozen=True, tag="withhold/2"):
    """A command that keeps recall from showing a chat's messages in other chats. It is used when
    the user wants a fact forgotten.

    It covers the messages up to `through_seq`. `last_seq` is the newest seq that the sender knew
    of. If the chat has grown since, all its messages are covered, to be safe.
    """

    through_seq: int
    last_seq: int


class EndWithdrawals(msgspec.Struct, frozen=True, array_like=True, tag="withdrawal-end/1"):
    """A command that marks cleanup tasks as finished.

    Recall can copy a message's text into the user's other chats. When the message is erased or
    hidden, a task removes those copies. `indexes` identifies the tasks by the Raft log entries that
    created them.
    """

    at_ms: int
    indexes: tuple[int, ...]


class ResetClock(msgspec.Struct, frozen=True, array_like=True, tag="reset-clock/1"):
    """Set the shard's clock, which otherwise only moves forward, to `at_ms`. This repairs it after
    a node's wrong clock has pushed it into the future."""

    at_ms: int


ContextCommand = (
    AppendMessages
    | SwitchBranch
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
    | CloseFork
    | AddSources
    | AddMembers
    | RemoveMembers
    | EraseMember
    | PatchOwn
    | MergeUser
)
PreparedCommand = (
    AppendMessages
    | SwitchBranch
    | PutConfig
    | EraseMessage
    | RewriteWindow
    | RebuildWindow
    | PinMessage
)
"""The Raft commands that the leader computes from a context's current state. They are rejected if
that state changes before they are applied."""
BranchWrite = AppendMessages | SwitchBranch | RewriteWindow | RebuildWindow
"""The Raft commands that are meant for one branch. A detour refuses all but its own."""
KeyedWrite = SwitchBranch | PatchMetadataCommand | ReportUsage | RewriteWindow | RebuildWindow
"""The Raft commands that share the code for handling idempotency keys. A retry of one returns the
original result. A first attempt fails if the context has been deleted."""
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
    | EndForkTasks
    | NoteCall
    | NoteUsage
    | EraseUsage
    | RestoreUsage
    | NoteSavedErasures
    | RestoreEvents
    | WatchRetention
    | ForgetKeys
    | NoteArchived
    | UseArchive
)

_encode = msgspec.msgpack.Encoder().encode


def _encode_messages(messages: Sequence[PreparedMessage]) -> bytes:
    return _encode([*map(_without_unused_fields, messages)])


def _encode_turn(turn: TurnChange) -> bytes:
    if turn.draft is None:
        return _encode(turn)
    return _encode(msgspec.structs.replace(turn, draft=_without_unused_fields(turn.draft)))


def _without_unused_fields(message: PreparedMessage) -> Any:
    """Do what `record_encoder` would, but without its walk over all parts of each append."""
    if message.checks:
        return message
    return msgspec.structs.astuple(message)[: -2 if message.sources is None else -1]


_GROWN_FIELDS: Final[Mapping[type, Mapping[str, Callable[[Any], bytes]]]] = {
    RewriteWindow: {"replacement": _encode_messages},
    AppendMessages: {
        "messages": _encode_messages,
        "turn": _encode_turn,
        "create": record_encoder(Defaults),
        "parent": record_encoder(NewHead),
        "recall": record_encoder(Candidates),
    },
    NoteCall: {"event": record_encoder(AuditEvent)},
    RestoreEvents: {"events": record_encoder(list[AuditEvent])},
    PutConfig: {
        "defaults": record_encoder(Defaults),
        "head": record_encoder(NewHead),
        "learned": record_encoder(list[LearnedLimit]),
    },
    SwitchBranch: {"head": record_encoder(NewHead)},
    PutPolicyCommand: {"record": record_encoder(PolicyRecord)},
    CopyPolicy: {"record": record_encoder(PolicyRecord)},
    RestorePolicies: {"records": record_encoder(list[PolicyRecord])},
}
"""Special encoders for the command attributes whose records have gained fields, as
`{command type: {attribute name: encoder}}`.

They omit those fields when they are unused, so that a command has the bytes that 0.4 gives it.
"""
_decoder: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)


_ADDED_FIELDS: Final[Mapping[type, int]] = {
    PutConfig: 6,
    AppendMessages: 4,
    DeletePolicyCommand: 1,
    EraseMessage: 2,
    Tombstone: 2,
    Purge: 1,
    NoteUsage: 1,
    PatchMessageMetadata: 1,
    SwitchBranch: 2,
}
"""How many last fields each command has got since its release. Their default is None or False."""

_encode_rules = lru_cache(maxsize=16)(record_encoder(Rules))


def encode_command(command: Command) -> bytes:
    """Encode a command for the Raft log. Newer fields are omitted if they have their default
    values."""
    grown = _GROWN_FIELDS.get(type(command), {}).items()
    encoded = {
        name: msgspec.Raw(encode(value))
        for name, encode in grown
        if (value := getattr(command, name)) is not None
    }
    if isinstance(command, ContextWrite):
        encoded["rules"] = msgspec.Raw(_encode_rules(command.rules))
    fields = list(msgspec.structs.astuple(msgspec.structs.replace(command, **encoded)))
    for _ in range(_ADDED_FIELDS.get(type(command), 0)):
        if fields[-1] is None or fields[-1] is False:
            fields.pop()
    return _encode([command.__struct_config__.tag, *fields])


def is_append(data: bytes) -> bool:
    """Return whether an encoded command is an `AppendMessages`, without decoding it."""
    # A MessagePack array has a header of one byte, or of three (0xdc) from 16 elements on.
    return data.startswith(_APPEND_TAG, 1 if data[:1] < b"\xdc" else 3)


_APPEND_TAG = _encode(AppendMessages.__struct_config__.tag)


def decode_command(data: bytes) -> Command:
    """Decode the command in a Raft log entry. Raises `msgspec.DecodeError` if the bytes are
    damaged, or use a format that only a newer release knows."""
    return _decoder.decode(data)


NEWEST: Final = 7
"""The newest version of the Raft command set that this release supports. A newly created cluster
uses it from the start."""

SINCE: Final[Mapping[type, int]] = {
    CloseFork: ANCESTRY_LEVEL,
    AddSources: ANCESTRY_LEVEL,
    NoteSavedErasures: SAVED_ERASURES_LEVEL,
    EndForkTasks: ANCESTRY_LEVEL,
    AddMembers: MEMBERS_LEVEL,
    RemoveMembers: MEMBERS_LEVEL,
    EraseMember: MEMBERS_LEVEL,
    MergeUser: MEMBERS_LEVEL,
    PatchOwn: CHAT_LISTS_LEVEL,
    EraseUsage: ACCOUNTS_LEVEL,
    RestoreUsage: ACCOUNTS_LEVEL,
    SetLineage: LINEAGE_LEVEL,
}
"""Maps a command type to the version of the Raft command set that introduced it. Release 0.4
knows the types that are not listed."""


class OlderRevision(Exception):
    """The Raft log holds a command from an old release that is no longer supported.

    Applying the command with the current code might give a different result, and so lose an
    acknowledged write.
    """


class NewerRevision(Exception):
    """The Raft log holds a command from a newer release, which this node cannot apply. It must not
    be skipped, or the replicas would diverge."""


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
    """Return the old messages that `command` puts back into a window, for example when the user
    edits an earlier question.

    If a message's `body` is empty, the caller must read it from the database.
    """
    if type(command) is AppendMessages:
        return () if command.parent is None else command.parent.messages
    if type(command) is SwitchBranch or type(command) is PutConfig:
        return () if command.head is None else command.head.messages
    return command.messages if type(command) is RebuildWindow else ()
