"""One context: its configuration, counters and window, and the record that stores them.

Invariants: `record()` and `read_context` are inverse; equal contexts have equal records, byte for
byte (W5).
"""

import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Literal, NamedTuple
from zlib import crc32

import msgspec
from msgspec.structs import replace

from context_node.state.api.errors import Unavailable
from context_node.state.api.requests import Attention
from context_node.state.api.results import CommandResult
from context_node.state.api.usage import Sums
from context_node.state.records import record_encoder
from context_node.state.shard.branches import Branch, Tree
from context_node.state.shard.commands import PolicySpec
from context_node.state.shard.compactor_runs import Run, rewritten
from context_node.state.shard.derived import DerivedMessages
from context_node.state.shard.erasures import Erasure
from context_node.state.shard.file_state import HeldFile
from context_node.state.shard.hiding import Hidden, Hiding, spans
from context_node.state.shard.index_terms import index_terms
from context_node.state.shard.open_messages import (
    FOLLOWER_BYTES_MAX,
    FOLLOWERS_MAX,
    OPEN_MS,
    OpenMessage,
)
from context_node.state.shard.preamble_changes import PreambleInfo
from context_node.state.shard.sharing import NOT_SHARING, Sharing
from context_node.state.window.limits import Limits
from context_node.state.window.stored_items import (
    drop_last,
    extents_between,
    info_decoder,
    shared_blocks,
    without_shared,
)
from context_windows.compaction.plan import Plan
from context_windows.messages.rewrites import Rewrite, with_rewrite
from context_windows.window.extents import (
    Extent,
    add_extents,
    held_ranges,
    restore_items,
    to_extents,
)
from context_windows.window.items import Item
from context_windows.window.preambles import NO_PREAMBLE, Preamble
from context_windows.window.ranges import Range, merged, without
from context_windows.window.window import Totals, UnloadedPrefix, Window

ACTIVE, TOMBSTONED = 0, 1

LONG_ITEMS, STEP_ITEMS = 1_000, 200
"""A window with more than `LONG_ITEMS` items would block the event loop, so it is processed in a
thread or in steps of `STEP_ITEMS`. Reading one item takes 20 to 60 microseconds."""
LONG_BYTES = 4 << 20
"""The window size above which a command is applied in a thread, even if there are few items."""

Status = Literal["active", "tombstoned"]
STATUSES: tuple[Status, ...] = ("active", "tombstoned")


class Sources(msgspec.Struct, frozen=True, array_like=True):
    """The inputs to a context's configuration other than its policy: the values that clients set
    explicitly, and the fallback defaults. They are kept so that the configuration can be recomputed
    when the policy changes."""

    token_budget: int | None
    trigger_ratio: float | None
    target_ratio: float | None
    names_policy: bool
    """Whether the context chose a policy. If not, it follows the current default policy."""
    default_budget: int
    default_trigger: float | None
    default_target: float | None
    token_limit: int
    """The maximum input tokens that the context's model accepts, or 0 if unknown."""


class Config(msgspec.Struct, frozen=True, array_like=True):
    """A context's effective settings, combined from its requests, its policy and the defaults. A
    compaction ratio that is None is derived later, by `resolve_ratios`."""

    token_budget: int
    trigger_ratio: float | None
    target_ratio: float | None
    policy: PolicySpec
    tokenizer: str
    model: str = ""
    has_own_budget: bool = False
    """Whether a request or a policy set the budget. If not, it follows the model."""
    has_own_tokenizer: bool = False
    """Whether a request or a policy set the tokenizer. If not, it follows the model."""
    # The HTTP API calls the alias `model`, and the real name `model_family`.
    alias: str = ""
    """The name by which the app calls the model, such as a deployment name, if that is not the real
    name in `model`."""
    opening_tokens: int = 0
    """The number of tokens that the model's chat template adds to every prompt."""
    # How long the context is kept without a write. If empty, its policy or the cluster decides.
    retention: str = ""
    """Its own; see `retention.py`."""
    sources: Sources | None = None
    """The explicit settings and defaults from which this configuration is recomputed when its
    policy changes. None for a context created by release 0.2, whose budget and ratios do not follow
    such changes."""

    @property
    def follows_default(self) -> bool:
        """Whether the context has chosen no policy, and so uses whichever policy is currently the
        default."""
        return self.sources is not None and not self.sources.names_policy

    @property
    def own_budget(self) -> int | None:
        """The budget that a request has set, if any."""
        if self.sources is not None:
            return self.sources.token_budget
        return self.token_budget if self.has_own_budget else None


class Preview(msgspec.Struct, frozen=True, array_like=True):
    """The start of a context's first user message, used to label a chat without a title. If that
    message is erased, the next user message supplies the text."""

    text: str = ""
    seq: int = 0
    """The seq of the user message from which the chat's preview text was taken, or 0 if there is no
    preview."""

    @property
    def made_from(self) -> tuple[Range, ...]:
        return ((self.seq, self.seq),)


class HistoryMeta(msgspec.Struct, array_like=True):
    """Totals and other facts that are derived from a context's messages, and are copied with
    them."""

    size_bytes: int = 0
    """The size of all messages as JSON, including archived ones, plus the records of past windows
    with their summaries."""
    tokens: int = 0
    """The total tokens of all messages. For a fork, the count starts at the size of its first
    window."""
    usage: Sums = ()
    """The billed token usage of the messages on all branches, by model. A fork starts at zero."""
    prompt_seq: int = 0
    """The seq of the last message of the system prompt, that is, of the system messages at the
    start of the active branch. Empty messages among them count as part of it."""
    recounted_seq: int = 0
    """The newest seq at the time when the context last changed its model. The stored token counts
    of messages up to this seq are for an earlier model, so they must be recounted if they return to
    the window."""
    grown_seq: int = 0
    """The newest message that was updated after it was appended, as a streaming answer is."""
    overlapped_seq: int = 0
    """The newest message that was updated when it was no longer at the end of the window."""
    questions: tuple[tuple[int, int], ...] = ()
    """The seq of each recent user message, with the context's version when it arrived. If a user
    writes again before the answer comes, this tells which message the answer belongs to."""
    erasures: tuple[Erasure, ...] = ()
    erased_version: int = 0
    """The context's version after its last erasure."""
    provider_summaries: tuple[int, ...] = ()
    """The seqs of the messages in which the model provider itself has summarized the chat so far.
    Erasing an earlier message must erase these summaries too."""
    preview: Preview = Preview()
    hiding: Hiding | None = None
    derived: DerivedMessages | None = None
    began_at_ms: int = 0
    """The time of the first message, if that is older than the context, as after an import."""
    # The metadata has this number too, but clients may replace the metadata.
    copied_seq: int = 0
    """If this context was forked from another, the seq of the last message that was copied."""


EARLIER_EXTRAS_MAX = 3


class WindowMeta(msgspec.Struct, array_like=True):
    """Bookkeeping for a context's window, such as its size in tokens and the progress of its
    summaries."""

    tokens: int = 0
    """The tokens of the stored window."""
    policy_generation: int = 0
    """The version of the context's named policy that was last applied to its window. If the policy
    has changed since, the window must be compacted again."""
    extras: tuple[int, int, int] = (0, 0, 0)
    """By how many tokens the provider's count exceeded ours, in each of the last three usage
    reports."""
    run: Run | None = None
    """The state of the context's latest call to its summarizer or webhook, or None if there was
    none."""
    preamble: PreambleInfo = PreambleInfo()
    """The hash and token counts of the instructions and tools in force, whether the context's or
    its policy's."""
    unsummarized: tuple[Range, ...] = ()
    """The ascending seq ranges of the messages that had to be evicted before the summarizer got to
    them, and still wait for a summary."""
    trimmed_for: Limits | None = None
    """The budget and settings under which content was last removed from the window, or None if
    nothing was. They show whether a later budget could bring content back."""
    by_hand: tuple[Range, ...] = ()
    """The ascending ranges of messages that a client has replaced. A larger budget does not bring
    them back."""
    earlier_extras: tuple[tuple[int, tuple[int, int, int]], ...] = ()
    """By how much the provider's token counts differed from ours under the context's previous
    models or prompts, as (checksum of those settings, last three differences), newest last. They
    are reused if the context switches back."""

    def note_by_hand(self, covers: Range) -> None:
        """Record that a client has replaced these messages in the window."""
        ranges = merged([*self.by_hand, covers])
        # Merge the two oldest ranges instead of dropping one, so that no replaced message returns.
        if len(ranges) > REWRITTEN_MAX:
            ranges[:2] = [(ranges[0][0], ranges[1][1])]
        self.by_hand = tuple(ranges)

    def give_up(self, first: int, last: int) -> None:
        """Remove the messages [first, last] from those that wait to be summarized."""
        self.unsummarized = tuple(without(self.unsummarized, [(first, last)]))


class KeyRange(msgspec.Struct, array_like=True):
    """Which idempotency keys of a context are valid. Keys are numbered. Those with a number below
    `first`, or from before `since_ms`, are forgotten for good, even if the settings change."""

    newest: int = 0
    first: int = 1
    since_ms: int = 0


class ArchivePosition(msgspec.Struct, array_like=True):
    """How much of a context an archive has."""

    epoch: int = 0
    """Which archive this progress refers to. A shard increments its `archive_epoch` when it gets
    another archive, which invalidates all progress recorded under a lower number."""
    seq: int = 0
    """The archive has the messages up to here."""
    revision: int = 0
    """The value of the context's change counter (`revision`) when its settings and window were last
    copied to the archive."""
    trimmed_seq: int = 0
    """Messages up to here are only in the archive, except those in the window."""


class SideRows(msgspec.Struct, array_like=True):
    """Sizes and change counters for the data that a context stores in separate rows: instructions,
    tools, edited message metadata and files. Backups and the archive use them to tell what must be
    copied again."""

    preamble_revision: int = 0
    """The revision that last changed the context's own instructions or tools, or 0 if it never had
    any."""
    patched_revision: int = 0
    """The value of the context's change counter (`revision`) when the metadata of any of its
    messages was last edited, or 0 if never."""
    patched_bytes: int = 0
    """The total size of the stored changes to message metadata."""
    file_changes: int = 0
    """The number of times that a file was added to the context or removed from it."""
    file_bytes: int = 0
    """Size of its files, each counted once."""


class ContextMeta(msgspec.Struct, array_like=True):
    """A context's settings and counters, which can be read without its window, as for a list of
    contexts.

    Related fields form nested structs. A fork or a restore keeps or resets each struct as a whole
    where it can, so a new field needs no rule of its own. The structs are mutable; see `copy`.
    """

    incarnation: int
    config: Config
    created_at_ms: int
    updated_at_ms: int
    last_message_at_ms: int
    """The time of the context's latest message, or of its creation if it has no messages."""
    status: int = ACTIVE
    tombstoned_at_ms: int | None = None
    metadata: bytes = b"{}"
    version: int = 0
    revision: int = 0
    last_seq: int = 0
    tree: Tree = Tree()
    history: HistoryMeta = msgspec.field(default_factory=HistoryMeta)
    window: WindowMeta = msgspec.field(default_factory=WindowMeta)
    opened: list[OpenMessage] = []
    """The messages that can still be updated, such as streaming answers, in order of seq. Some may
    have timed out."""
    keys: KeyRange = msgspec.field(default_factory=KeyRange)
    archive: ArchivePosition = msgspec.field(default_factory=ArchivePosition)
    rows: SideRows = msgspec.field(default_factory=SideRows)
    sharing: Sharing = NOT_SHARING
    overridden: Config | None = None
    """The context's permanent settings, kept here while `config` holds temporary ones that a client
    sent with an append or a read. None if nothing is overridden."""
    settings_hash: str = ""
    """The hash that the client sent with the current settings, or empty. Later requests may send
    only this hash instead of repeating the settings."""

    def copy(self) -> "ContextMeta":
        """Return a copy that shares no mutable state with the original."""
        groups = "history", "window", "keys", "archive", "rows"
        opened = [replace(each) for each in self.opened]
        return replace(
            self, opened=opened, **{name: replace(getattr(self, name)) for name in groups}
        )

    @property
    def began_at_ms(self) -> int:
        """When the chat began, as shown to users: the time of the first message for an imported
        chat, and otherwise when the context was created."""
        # An import does not backdate `created_at_ms`, which tells this context from others with the
        # same id.
        return self.history.began_at_ms or self.created_at_ms

    @property
    def head_seq(self) -> int:
        """The last message of the active branch; 0 if it has none."""
        return self.last_seq if self.tree.head is None else self.tree.head

    @property
    def branch(self) -> Branch:
        """The active branch."""
        return self.tree.branch(self.head_seq)

    def hidden(self, prompt_seq: int | None = None) -> list[Hidden]:
        """Return the ranges of messages that a user has hidden from the model. Clearing a chat does
        not hide its system prompt, which ends at `prompt_seq` (by default, as on the active
        branch)."""
        history = self.history
        if history.hiding is None:
            return []
        prompt_seq = history.prompt_seq if prompt_seq is None else prompt_seq
        return history.hiding.on_branch(prompt_seq, history.provider_summaries)

    def visible(self, head: int | None = None, prompt_seq: int | None = None) -> Branch:
        """Return the messages that are not hidden from the model, on the branch that ends at
        `head`, or by default on the active branch."""
        branch = self.branch if head is None else self.tree.branch(head)
        return Branch(without(branch.ranges, spans(self.hidden(prompt_seq))))

    def shared(self) -> Branch:
        """Return the messages of this context that may be quoted in the same user's other chats."""
        return Branch(self.visible().between(self.sharing.withheld_seq + 1, self.last_seq))

    def is_visible(self, seq: int) -> bool:
        """Return whether a message is on the active branch and not hidden from the model."""
        is_head = seq == self.head_seq and self.history.hiding is None
        return is_head or seq in self.visible()

    @property
    def sealed_seq(self) -> int:
        """The seq up to which all messages are final, meaning that none of them is still being
        streamed."""
        return self.opened[0].seq - 1 if self.opened else self.last_seq

    @property
    def stable_seq(self) -> int:
        """The newest seq, not counting a message that is still streaming at the end of the
        window."""
        return self.last_seq - bool(self.open_seq)

    @property
    def open_seq(self) -> int:
        """The seq of the message that is still streaming at the very end of both the history and
        the window, or 0 if there is none."""
        if not self.opened or (last := self.opened[-1]).is_late or self.tree.head is not None:
            return 0
        return last.seq if last.seq == self.last_seq else 0

    @property
    def seals_at_ms(self) -> int | None:
        """When the oldest unfinished message times out and becomes final, or None if no message can
        time out."""
        first = self.opened[0] if self.opened else None
        return first.saved_at_ms + OPEN_MS if first and first.seq < self.last_seq else None

    def open_message(self, seq: int, now_ms: int = 0) -> OpenMessage | None:
        """Return the state of message `seq` if it can still be updated at `now_ms`, or else
        None."""
        for each in self.opened:
            if each.seq == seq and not each.has_timed_out(self.last_seq, now_ms):
                return each
        return None


def extra_tokens(meta: ContextMeta) -> int:
    """Return the tokens that a model request needs besides its messages: instructions, tools, the
    chat template, and the amount by which the provider's recent counts exceeded ours."""
    return meta.window.preamble.sizes.tokens + opening_tokens(meta.config) + calibration(meta)


def opening_tokens(config: Config) -> int:
    """Return the tokens to reserve for the text that the model's chat template adds to every
    prompt, capped at half of the budget."""
    return min(config.opening_tokens, config.token_budget // 2)


def calibration(meta: ContextMeta) -> int:
    """Return how many more tokens the provider counts for a request than we do. This is the median
    of its last three counts, so that one outlier has no effect, capped by `calibration_max`."""
    bound = calibration_max(meta)
    return max(-bound, min(bound, sorted(meta.window.extras)[1]))


def calibration_max(meta: ContextMeta) -> int:
    """Return by how many tokens our count of a window may at most be adjusted to match the
    provider's: half of the budget that remains after the instructions, tools and chat template."""
    return (
        max(
            0,
            meta.config.token_budget
            - meta.window.preamble.sizes.tokens
            - opening_tokens(meta.config),
        )
        // 2
    )


def adopt_preamble(meta: ContextMeta, preamble: Preamble) -> None:
    """Record the hash and token counts of the instructions and tools that a context now uses. If
    they have changed and the context has messages, the caller must then store a snapshot of the
    window (`note_rewrite`)."""
    old, digest = meta.window.preamble, preamble.digest()
    # Earlier reports may contain what the preamble now adds, or the error of what it drops.
    step = abs(preamble.sizes.tokens - old.sizes.tokens)
    first, second, third = (extra - max(-step, min(step, extra)) for extra in meta.window.extras)
    meta.window.extras = first, second, third
    is_same = digest == old.digest or not meta.last_seq
    meta.window.preamble = PreambleInfo(digest, preamble.sizes, old.version if is_same else None)


def reconfigure(meta: ContextMeta, config: Config, preamble: Preamble, is_recounted: bool) -> None:
    """Put a configuration in force, with its instructions and tools. Set `is_recounted` if it
    changes the token counts of messages."""
    window, before, extras = meta.window, _counted_with(meta), meta.window.extras
    if is_recounted:
        window.extras = (0, 0, 0)  # they belong to the old counts
        meta.history.recounted_seq = meta.last_seq
    meta.config = config
    adopt_preamble(meta, preamble)
    # A correction is valid for one model and prompt only. Save it in case the context switches
    # back.
    if (now := _counted_with(meta)) != before:
        earlier = dict(window.earlier_extras)
        window.extras = earlier.pop(now, window.extras)
        earlier |= {before: extras} if any(extras) else {}
        window.earlier_extras = tuple(earlier.items())[-EARLIER_EXTRAS_MAX:]


def _counted_with(meta: ContextMeta) -> int:
    """Return a checksum of a context's model, tokenizer, instructions and tools. A measured
    difference between the provider's token count and ours holds only while this stays the same."""
    named = f"{meta.config.model} {meta.config.tokenizer} ".encode()
    return crc32(named + meta.window.preamble.digest)


def messages_budget(meta: ContextMeta) -> int:
    """Return the part of the token budget that is available for messages."""
    return meta.config.token_budget - extra_tokens(meta)


class WindowRecord(msgspec.Struct, array_like=True):
    """A context's window as the database stores it.

    `rewritten` lists recent edits, such as summaries and pins, as (version, from_seq, to_seq),
    newest last, to detect conflicting writes. Edits before version `rewritten_floor` are forgotten.
    """

    extents: list[Extent]
    stable_seq: int
    stable_count: int
    rewritten_version: int
    forced: bool
    rewritten: list[tuple[int, int, int]]
    rewritten_floor: int
    closed: Totals
    """The number, tokens and size of the window's older items, which an append does not need to
    read. Storing these totals lets a context be loaded without those items."""
    prefix_hash: bytes
    rewrites: tuple[Rewrite, ...] = ()


class IdRow(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What is stored for a message id, so that a retried append gets its original result: the seq,
    version and token estimate. It is kept until the context is purged."""

    seq: int
    version: int
    estimate: int
    digest: bytes
    """The hash of the message, followed by those of its earlier revisions; see
    `message_ids.with_former`."""


class CopiedMessage(msgspec.Struct, frozen=True, array_like=True):
    """A message with all that is needed to copy it elsewhere: its JSON `body`, its encoded token
    counts and parts (`info`), and the row that detects retries if it has an id."""

    body: bytes
    info: bytes
    id_row: IdRow | None


class Record(msgspec.Struct, array_like=True):
    """A context as the database and the archive store it."""

    meta: ContextMeta
    window: msgspec.Raw
    unsealed: Sequence[CopiedMessage] = ()
    """The first message that is still streaming, and all later messages. Set only in the archive,
    whose table of messages takes them only once they are final."""


class DecodedRecord(NamedTuple):
    """A `Record` with its window decoded."""

    meta: ContextMeta
    window: WindowRecord


_encode = record_encoder(Record)
_encode_window = record_encoder(WindowRecord)
_records = msgspec.msgpack.Decoder(Record)
_windows = msgspec.msgpack.Decoder(WindowRecord)

MessageRow = tuple[int, bytes, bytes]
"""A message to store: its key in the database, its JSON, and its encoded role and token counts."""

BodyRow = tuple[int, bytes]
"""(seq, body as JSON) of a message. A plain tuple, as SQLite returns it."""

BodyInfoRow = tuple[int, bytes, bytes]
"""(seq, body as JSON, packed `Info`) of a message. A plain tuple, as SQLite returns it."""

Rows = Callable[[list[Range]], Iterable[BodyInfoRow]]
"""Reads messages by ranges of seq (inclusive, ascending)."""

SEQ_BITS = 32
SEQ_MASK = (1 << SEQ_BITS) - 1


def rowid(ordinal: int, seq: int) -> int:
    """Return a message's database key, from its context's number within the shard (`ordinal`) and
    its seq. The messages of one context get adjacent keys."""
    return ordinal << SEQ_BITS | seq


CONTEXT_BYTES = 1024
"""The fixed overhead that each context counts towards storage limits, for its id and record."""

HISTORY_TOKENS_MAX = 2**53 - 1
"""The cap on a history's token total. Clients may supply any count, but the database has 64-bit
integers."""

POOR_CACHE_TOKENS_MIN = 50_000
"""The input tokens that a context must have been billed before it is flagged for a low prompt cache
hit rate. Below that, the waste is negligible."""

REWRITTEN_MAX = 256
"""How many recent edits of its window, such as summaries and pins, a context remembers in order to
detect conflicting writes. A summary based on a version before all of them is refused."""


class KeyRow(msgspec.Struct, frozen=True, array_like=True):
    """What is stored for an idempotency key: its serial number within the context, when it was
    used, the request's hash, and the result to return for a retry."""

    number: int
    at_ms: int
    digest: bytes
    result: CommandResult


class Epoch(NamedTuple):
    """A value that changes whenever a window is compacted or edited, or its context is recreated.
    While it stays the same, the window has only grown at its end, so cached work on it stays valid.
    All replicas agree on it, even after a restart."""

    incarnation: int
    rewritten_version: int


@dataclass(slots=True, eq=False)
class Context:
    """A context that is loaded in memory, with its settings and its window.

    `fresh_ids`, `fresh_keys` and `tail` hold the message ids, idempotency keys and messages that
    are not in the database yet. `tail` also keeps any message that is still streaming, and all
    later ones.
    """

    id: str
    ordinal: int
    meta: ContextMeta
    window: Window
    rewritten: list[tuple[int, int, int]] = field(default_factory=list)
    rewritten_floor: int = 0
    fresh_ids: dict[str, IdRow] = field(default_factory=dict)
    fresh_keys: dict[str, KeyRow] = field(default_factory=dict)
    tail: list[MessageRow] = field(default_factory=list)
    plan: Plan | None = None
    preamble: Preamble = NO_PREAMBLE
    """The context's own instructions and tools, which are stored in a separate row."""
    files: dict[bytes, HeldFile] = field(default_factory=dict)
    """The files attached to the context's messages, by SHA-256. Their content is stored
    separately."""
    _terms: tuple[object, frozenset[int]] | None = None

    @property
    def status(self) -> Status:
        return STATUSES[self.meta.status]

    @property
    def size_bytes(self) -> int:
        return context_size_bytes(self.meta, self.preamble)

    @property
    def epoch(self) -> Epoch:
        return Epoch(self.meta.incarnation, self.window.rewritten_version)

    @property
    def sealed_count(self) -> int:
        """The number of items at the start of the window that stay the same when a streaming answer
        is updated or a message is added at the end."""
        return self.window.sealed_count(self.meta.open_seq)

    @property
    def tail_from(self) -> int:
        """The seq of the first of the recent messages kept in memory, or `last_seq + 1` if there
        are none."""
        return self.meta.last_seq - len(self.tail) + 1

    @property
    def cold_seq(self) -> int:
        """Messages up to here must be read from the archive."""
        return min(self.meta.archive.trimmed_seq, self.meta.last_seq - len(self.tail))

    def recent_row(self, seq: int) -> BodyInfoRow:
        """Return the row of a recent message that is still in memory (`tail`)."""
        return seq, *self.tail[seq - self.tail_from][1:]

    def seal_overdue(self, now_ms: int) -> None:
        """Finalize the unfinished messages that have timed out, or are followed by too many
        messages or bytes."""
        meta, first, size = self.meta, self.meta.last_seq, 0
        while first > max(meta.sealed_seq, meta.last_seq - FOLLOWERS_MAX):
            if (size := size + len(self.recent_row(first)[1])) > FOLLOWER_BYTES_MAX:
                break
            first -= 1
        meta.opened = [
            each
            for each in meta.opened
            if each.seq >= first and not each.has_timed_out(meta.last_seq, now_ms)
        ]

    def index_terms(self) -> frozenset[int]:
        """Return the hashes under which the context is indexed for listing. The result is
        cached."""
        meta, known = self.meta, self._terms
        meta.window.tokens = self.window.tokens
        inputs = meta.metadata, problems(meta)
        if known is None or known[0] != inputs:
            known = self._terms = inputs, index_terms(self.id, *inputs)
        return known[1]

    def note_stored(self) -> None:
        """Drop the pending rows from memory, after a flush has written them to the database."""
        self.fresh_ids.clear()
        self.fresh_keys.clear()
        # The rows from the first open message on stay, because its next save reads them.
        del self.tail[: len(self.tail) - (self.meta.last_seq - self.meta.sealed_seq)]
        self.window.stored_count = self.window.closed_count

    def calibrate(self, extra_tokens: int) -> bool:
        """Record how many more tokens a provider counted than we did. Return whether that changes
        the budget for messages."""
        before, window = messages_budget(self.meta), self.meta.window
        window.extras = (*window.extras[1:], extra_tokens)
        is_changed = messages_budget(self.meta) != before
        self.plan = None if is_changed else self.plan
        return is_changed

    def mark_stable(self) -> None:
        """Mark the window's current items, except a streaming message at the end, as the prefix
        that later appends leave unchanged and a provider can therefore cache."""
        self.window.mark_stable(self.meta.stable_seq, self.meta.open_seq)

    def mark_grown(self, version: int, seq: int) -> None:
        """Record that the streaming message `seq` was updated at `version`, so that a summary of
        its older content is refused."""
        # Consecutive saves share one entry, or a long answer would push all other entries out.
        if self.rewritten and self.rewritten[-1][1:] == (seq, seq):
            self.rewritten.pop()
        self.mark_rewritten(version, seq, seq)

    def mark_rewritten(self, version: int, from_seq: int, to_seq: int) -> None:
        """Record that these messages were explicitly changed in the window at `version`, to detect
        conflicting writes."""
        self.rewritten.append((version, from_seq, to_seq))
        if len(self.rewritten) > REWRITTEN_MAX:
            self.rewritten_floor = self.rewritten.pop(0)[0]

    def mark_replaced(self, version: int, from_seq: int, to_seq: int) -> None:
        """Record that these messages were replaced in the window, and cancel any running or pending
        summary of them."""
        self.mark_rewritten(version, from_seq, to_seq)
        self.meta.window.run = rewritten(self.meta.window.run, (from_seq, to_seq))
        self.meta.window.give_up(from_seq, to_seq)

    def was_rewritten_since(self, version: int, from_seq: int, to_seq: int) -> bool:
        """Return whether any of these messages was explicitly changed in the window after
        `version`. Return True if that version is too old to tell."""
        if version < self.rewritten_floor:
            return True
        return any(
            at > version and first <= to_seq and last >= from_seq
            for at, first, last in self.rewritten
        )

    def note_joined(self, count_before: int, left: int = 0) -> None:
        """After an append, update the cached list of message ranges under which the window is
        saved. The last `left` items are removed from that list, and the window's items from
        position `count_before` on are added."""
        if (extents := self.window.extents) is not None:
            drop_last(extents, left)
            add_extents(extents, self.window.items_from(count_before))

    def window_extents(self) -> list[Extent]:
        """Return the window in its stored form, as ranges of messages and other items. The result
        is cached."""
        if self.window.extents is None:
            self.window.extents = to_extents(self.window.items)
        return self.window.extents

    def unload_prefix(self, rows: Rows) -> None:
        """Save memory by dropping the window's older items, which appends do not need. They are
        read from the database through `rows` when they are needed again."""
        self.window.unload_closed(self.meta.open_seq)
        self.window.release(partial(_read_items, self.window_extents(), rows))

    def record(self, unsealed: Sequence[CopiedMessage] = ()) -> bytes:
        """Encode the context for storage. For the archive, `unsealed` adds the messages that are
        not final yet."""
        self.meta.window.tokens = self.window.tokens
        window = self.window
        stored = WindowRecord(
            self.window_extents(),
            window.stable_seq,
            window.stable_count,
            window.rewritten_version,
            window.forced,
            self.rewritten,
            self.rewritten_floor,
            window.closed_totals(self.meta.open_seq),
            window.prefix_hash(),
            window.rewrites,
        )
        return encode_record(self.meta, stored, unsealed)


def encode_record(
    meta: ContextMeta, window: WindowRecord, unsealed: Sequence[CopiedMessage] = ()
) -> bytes:
    """Encode a context's settings, counters and window for storage. `read_record` decodes them."""
    return _encode(Record(meta, msgspec.Raw(_encode_window(window)), unsealed))


def exported_record(record: bytes) -> bytes:
    """Prepare a context's record for a backup or the archive. Quotes from other contexts are
    removed, because an erasure could not reach them there."""
    stored = _records.decode(record)
    meta, sharing = stored.meta, stored.meta.sharing
    if sharing == NOT_SHARING:
        return record
    window = _windows.decode(stored.window)
    meta.sharing = replace(sharing, received_in=None, has_no_profile=False)
    if blocks := shared_blocks(window.extents):
        meta.window.tokens -= sum([block.tokens for block in blocks])
        window.extents, window.stable_count = without_shared(window.extents, window.stable_count)
        # The totals and the hash included the removed blocks.
        window.closed, window.prefix_hash = Totals(), b""
        window.rewrites = with_rewrite(window.rewrites, Rewrite(0, meta.last_seq, meta.version))
    return encode_record(meta, window, stored.unsealed)


def saved_tokens(meta: ContextMeta) -> int:
    """By how many tokens the stored window is shorter than the history."""
    return max(0, meta.history.tokens - meta.window.tokens)


def is_over_budget(meta: ContextMeta) -> bool:
    """Whether the stored window of an active context exceeds its budget."""
    return meta.status == ACTIVE and meta.window.tokens > messages_budget(meta)


def problems(meta: ContextMeta) -> list[Attention]:
    """Return the reasons why a context needs attention. `poor_cache` means that the prompt cache
    served less than half of the input, although the window was sent several times."""
    run, used = meta.window.run, meta.history.usage
    billed = sum([each.input_tokens for each in used])
    is_repeated = billed >= max(POOR_CACHE_TOKENS_MIN, 4 * meta.window.tokens)
    found: dict[Attention, bool] = {
        "over_budget": is_over_budget(meta),
        "failing_summaries": run is not None and run.failures > 0,
        "poor_cache": is_repeated and 2 * sum([each.cache_read_tokens for each in used]) < billed,
    }
    return [name for name in found if found[name]]


def context_size_bytes(meta: ContextMeta, own: Preamble) -> int:
    """Return a context's size for storage limits and metrics, including its `own` instructions and
    tools. It measures one uncompressed copy, so it is the same on all replicas and after a
    restore."""
    settings = meta.metadata, meta.config.policy.config, own.instructions, own.tools
    return (
        CONTEXT_BYTES
        + meta.rows.patched_bytes
        + meta.history.size_bytes
        + meta.rows.file_bytes
        + sum(map(len, (*settings, *filter(None, own.overridden))))
    )


def archived_upto(meta: ContextMeta, archive_epoch: int) -> int:
    """The newest message that the shard's present archive has confirmed; 0 without one."""
    return meta.archive.seq if meta.archive.epoch == archive_epoch else 0


def read_meta(record: bytes) -> ContextMeta:
    """Decode only the settings and counters of a stored context, skipping its window."""
    return _records.decode(record).meta


def read_unsealed(record: bytes) -> Sequence[CopiedMessage]:
    """Return the messages that are embedded in an archived context's record: any message that was
    still streaming, and all later ones. Raises `msgspec.MsgspecError` for invalid bytes."""
    return _records.decode(record).unsealed


def read_record(record: bytes) -> DecodedRecord:
    """Decode a stored context's settings, counters and window. Raises `msgspec.MsgspecError` for
    invalid bytes."""
    stored = _records.decode(record)
    return DecodedRecord(stored.meta, _windows.decode(stored.window))


class RowsGone(Unavailable):
    """Messages that a window needs are no longer in the database. This happens if a reader holds on
    to a context that has since been unloaded and changed."""


def read_context(context_id: str, ordinal: int, record: bytes, rows: Rows) -> Context:
    """Load a context from its stored record. The older items of its window are read lazily through
    `rows`."""
    meta, stored = read_record(record)
    read = partial(_read_items, stored.extents, rows)
    window = Window(
        read(stored.closed.count, sys.maxsize),
        UnloadedPrefix(stored.closed, read=read),
        stable_seq=stored.stable_seq,
        stable_count=stored.stable_count,
        rewritten_version=stored.rewritten_version,
        rewrites=stored.rewrites,
        forced=stored.forced,
        stable_digest=stored.prefix_hash,
        extents=stored.extents,
        closed_count=stored.closed.count,
        stored_count=stored.closed.count,
    )
    window.retotal()
    context = Context(context_id, ordinal, meta, window, stored.rewritten, stored.rewritten_floor)
    if meta.opened:
        unsealed = rows([(meta.sealed_seq + 1, meta.last_seq)])
        context.tail = [(rowid(ordinal, seq), body, info) for seq, body, info in unsealed]
        if context.tail_from > meta.sealed_seq + 1:
            raise RowsGone("The database lacks an open message.")
    return context


class WindowLoad:
    """Loads a long window in small steps. The context may change or be unloaded between steps."""

    def __init__(self) -> None:
        self._epoch: Epoch | None = None
        self._items: list[Item] = []
        """The leading window items that have been read so far."""

    def step(self, context: Context) -> bool:
        """Read the next batch of window items. Return True once few enough remain to be read at
        once (`LONG_ITEMS`). Raises `RowsGone`."""
        window, unloaded = context.window, context.window.unloaded
        # A rewrite since the last step invalidates the items that were read.
        if context.epoch != self._epoch:
            self._epoch, self._items = context.epoch, []
        if not self._items and unloaded.unread_count <= LONG_ITEMS:
            return True
        if (start := len(self._items)) < unloaded.unread_count:
            assert unloaded.read is not None
            self._items += unloaded.read(start, min(start + STEP_ITEMS, unloaded.unread_count))
        if len(self._items) < unloaded.unread_count:
            return False
        window.unloaded = unloaded.with_first(self._items)
        return True


def _read_items(extents: Sequence[Extent], rows: Rows, start: int, stop: int) -> list[Item]:
    """Read the items at positions [start, stop) of a stored window from the database. Raises
    `RowsGone` if a message is no longer there."""
    wanted = extents_between(extents, start, stop)
    ranges = held_ranges(wanted)
    messages = {seq: (body, info_decoder.decode(info)) for seq, body, info in rows(ranges)}
    if len(messages) < sum([last - first + 1 for first, last in ranges]):
        raise RowsGone("The window has just changed; try again.", retry_after_s=1)
    return restore_items(wanted, messages)
