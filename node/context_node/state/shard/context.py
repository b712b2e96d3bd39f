"""The state of one context (its settings, counters and window), and how it is serialized.

`Context.record()` encodes a context, and `read_context` decodes it. Equal contexts must encode to
identical bytes, so that all replicas store the same data (promise W5 in docs/promises.md).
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
"""Limits that keep long windows from blocking the event loop.

A window with more than `LONG_ITEMS` messages and summaries is processed either in a thread or in
batches of `STEP_ITEMS`. One item takes 20 to 60 microseconds to read.
"""
LONG_BYTES = 4 << 20
"""If a context's window is larger than this many bytes, commands that process it are applied in a
thread, so that they do not block the event loop."""

Status = Literal["active", "tombstoned"]
STATUSES: tuple[Status, ...] = ("active", "tombstoned")


class Sources(msgspec.Struct, frozen=True, array_like=True):
    """A context's explicit settings and its fallback defaults. They are merged with its policy to
    give the effective configuration, and are kept so that they can be merged again when the policy
    changes."""

    token_budget: int | None
    trigger_ratio: float | None
    target_ratio: float | None
    names_policy: bool
    """Whether a client explicitly chose a policy for the context. If not, the context uses
    whichever policy is currently the default."""
    default_budget: int
    default_trigger: float | None
    default_target: float | None
    token_limit: int
    """The maximum input tokens that the context's model accepts, or 0 if unknown."""


class Config(msgspec.Struct, frozen=True, array_like=True):
    """A context's effective settings, combined from what clients have set, its policy and the
    defaults.

    `trigger_ratio` and `target_ratio` are the shares of the token budget at which compaction starts
    and stops. None leaves the choice to `resolve_ratios`.
    """

    token_budget: int
    trigger_ratio: float | None
    target_ratio: float | None
    policy: PolicySpec
    tokenizer: str
    model: str = ""
    has_own_budget: bool = False
    """Whether a request or a policy set the token budget explicitly. If not, the budget is the
    default for the context's model."""
    has_own_tokenizer: bool = False
    """Whether a request or a policy set the tokenizer explicitly. If not, the context uses its
    model's tokenizer."""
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
    """The explicit values and defaults from which the context's settings were computed. They are
    needed again when its policy changes.

    None for contexts from release 0.2, which keep their original budget and compaction ratios.
    """

    @property
    def follows_default(self) -> bool:
        """Whether the context has chosen no policy, and so uses whichever policy is currently the
        default."""
        return self.sources is not None and not self.sources.names_policy

    @property
    def own_budget(self) -> int | None:
        """The token budget that a client set explicitly for this context, or None if there is
        none."""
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
    """Facts about a context's message history as a whole, such as its total size and token usage.
    They go along with the messages when the context is copied."""

    size_bytes: int = 0
    """The total size of the chat's history. It counts the JSON of all messages, even archived ones,
    and the saved snapshots of earlier windows."""
    tokens: int = 0
    """The total token count of the chat's messages. In a fork (a copy of another chat), the count
    starts at the size of the window, not of the whole copied history."""
    usage: Sums = ()
    """The tokens that providers have billed for this chat, totalled per model over all branches. A
    context that was forked from another does not inherit its usage."""
    prompt_seq: int = 0
    """The seq of the last message of the system prompt, meaning the system messages with which the
    chat begins. Empty messages do not end the prompt."""
    recounted_seq: int = 0
    """Messages up to this seq were stored before the context last changed its model. Their tokens
    must be counted again if they return to the window."""
    grown_seq: int = 0
    """The seq of the newest message that has been updated since it was appended, such as a streamed
    answer. It is 0 if there is none."""
    overlapped_seq: int = 0
    """The seq of the latest answer that kept streaming after another message had followed it, or 0
    if none did. This happens when the user writes again before the answer is finished."""
    questions: tuple[tuple[int, int], ...] = ()
    """The recent user messages, as (seq, context version when it arrived). Used to place a late
    answer after the right question if the user has already asked another."""
    erasures: tuple[Erasure, ...] = ()
    erased_version: int = 0
    """The context's version after the latest erasure of a message, or 0 if there was none. Windows
    from earlier versions may contain the erased text."""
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
    """The window's size in tokens, kept here so that it can be read without loading the window."""
    policy_generation: int = 0
    """The version of the context's named policy that was last applied to its window. If the policy
    has changed since, the window must be compacted again."""
    extras: tuple[int, int, int] = (0, 0, 0)
    """How many more input tokens the provider counted than we did, in each of the last three
    reported model calls. We correct our own counts by the median."""
    run: Run | None = None
    """The state of the context's latest call to its summarizer or webhook, or None if there was
    none."""
    preamble: PreambleInfo = PreambleInfo()
    """The hash and token counts of the system instructions and tool definitions that are sent with
    the window. These may come from the context or from its policy."""
    unsummarized: tuple[Range, ...] = ()
    """The messages that have left the window but are still waiting to be summarized, as ascending
    seq ranges."""
    trimmed_for: Limits | None = None
    """The limits, such as the token budget, that applied when the window was last trimmed. None if
    it never was. Used to tell whether a new budget leaves room to bring messages back."""
    by_hand: tuple[Range, ...] = ()
    """The sorted seq ranges that a client has explicitly replaced in the window, for example with
    its own summary. These messages stay out even if the token budget grows."""
    earlier_extras: tuple[tuple[int, tuple[int, int, int]], ...] = ()
    """How far our token counts were from the provider's under earlier models and prompts. If the
    context switches back to one of them, these differences correct its counts.

    Each entry is (checksum of the settings, last three differences). The newest is last.
    """

    def note_by_hand(self, covers: Range) -> None:
        """Record that a client has replaced the messages in the seq range `covers`, for example
        with its own summary.

        Unlike messages that were dropped for lack of space, these must not return to the window
        when the token budget grows.
        """
        ranges = merged([*self.by_hand, covers])
        # Merge the two oldest ranges instead of dropping one, so that no replaced message returns.
        if len(ranges) > REWRITTEN_MAX:
            ranges[:2] = [(ranges[0][0], ranges[1][1])]
        self.by_hand = tuple(ranges)

    def give_up(self, first: int, last: int) -> None:
        """Take the messages with seqs `first` through `last` off the backlog of messages that wait
        to be summarized."""
        self.unsummarized = tuple(without(self.unsummarized, [(first, last)]))


class KeyRange(msgspec.Struct, array_like=True):
    """Tracks which of a context's idempotency keys are still valid.

    Keys are numbered in order of use. Those from `first` to `newest` are valid, unless they were
    used before `since_ms`. An expired key stays expired, even if the node is later configured to
    keep keys longer.
    """

    newest: int = 0
    first: int = 1
    since_ms: int = 0


class ArchivePosition(msgspec.Struct, array_like=True):
    """Tracks how much of a context has been copied to the Postgres archive."""

    epoch: int = 0
    """The serial number of the archive database to which the context was copied. When the shard
    switches to a new database, this number no longer matches, so the context is copied again."""
    seq: int = 0
    """The seq of the newest message that has been copied to the archive."""
    revision: int = 0
    """The value of the context's change counter (`revision`) when its settings and window were last
    copied to the archive."""
    trimmed_seq: int = 0
    """The seq up to which messages have been deleted from the nodes' disks, and exist only in the
    archive. Messages that are in the window are exempt, and stay on disk."""


class SideRows(msgspec.Struct, array_like=True):
    """Tracks changes to a context's instructions, tools, message metadata and files, which have
    their own database rows. Backups and the archive compare these counters to see what must be
    copied again."""

    preamble_revision: int = 0
    """The value of the context's change counter (`revision`) when its system instructions or tool
    definitions were last changed. It is 0 if none were ever set on the context itself."""
    patched_revision: int = 0
    """The value of the context's change counter (`revision`) when the metadata of any of its
    messages was last edited, or 0 if never."""
    patched_bytes: int = 0
    """The bytes taken by edits to the metadata of this context's messages. Such edits are stored
    apart from the messages."""
    file_changes: int = 0
    """The number of times that a file was added to the context or removed from it."""
    file_bytes: int = 0
    """The total size of the files attached to the context's messages. A file that is attached
    several times counts once."""


class ContextMeta(msgspec.Struct, array_like=True):
    """A context's settings and counters. They can be read without loading its window, which keeps
    listing contexts cheap."""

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
    # Related fields are grouped in structs. Where it can, a fork or a restore keeps or resets a
    # group as a whole, so that a new field needs no rule of its own. The groups are mutable; see
    # `copy`.
    history: HistoryMeta = msgspec.field(default_factory=HistoryMeta)
    window: WindowMeta = msgspec.field(default_factory=WindowMeta)
    opened: list[OpenMessage] = []
    """The context's unfinished messages, such as answers that are still streaming, sorted by seq. A
    message may stay in this list for a while after it has timed out."""
    keys: KeyRange = msgspec.field(default_factory=KeyRange)
    archive: ArchivePosition = msgspec.field(default_factory=ArchivePosition)
    rows: SideRows = msgspec.field(default_factory=SideRows)
    sharing: Sharing = NOT_SHARING
    overridden: Config | None = None
    """A request can temporarily override a context's settings. This holds the original settings in
    the meantime, and is None otherwise."""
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
        """The seq of the last message on the chat's active branch, or 0 if that branch is empty."""
        return self.last_seq if self.tree.head is None else self.tree.head

    @property
    def branch(self) -> Branch:
        """The chat's active branch: the path through its edited and regenerated messages that the
        window follows."""
        return self.tree.branch(self.head_seq)

    def hidden(self, prompt_seq: int | None = None) -> list[Hidden]:
        """Return the ranges of messages that a user has hidden from the model, including by
        clearing the chat.

        Clearing spares the system prompt, which ends at `prompt_seq`. By default, the active
        branch's system prompt is used.
        """
        history = self.history
        if history.hiding is None:
            return []
        prompt_seq = history.prompt_seq if prompt_seq is None else prompt_seq
        return history.hiding.on_branch(prompt_seq, history.provider_summaries)

    def visible(self, head: int | None = None, prompt_seq: int | None = None) -> Branch:
        """Return the seqs of the messages on the chat's active branch that are not hidden from the
        model.

        To use another branch, pass its last seq as `head`, and the last seq of its system prompt as
        `prompt_seq`.
        """
        branch = self.branch if head is None else self.tree.branch(head)
        return Branch(without(branch.ranges, spans(self.hidden(prompt_seq))))

    def shared(self) -> Branch:
        """Return the seqs of this chat's messages that the model may also see in the user's other
        chats."""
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
        """The seq of the chat's newest message if it is still streaming and is also last in the
        window. Otherwise 0."""
        if not self.opened or (last := self.opened[-1]).is_late or self.tree.head is not None:
            return 0
        return last.seq if last.seq == self.last_seq else 0

    @property
    def seals_at_ms(self) -> int | None:
        """When the oldest message that is still streaming will time out and be marked as finished.

        None if no message can time out. A chat's newest message never does.
        """
        first = self.opened[0] if self.opened else None
        return first.saved_at_ms + OPEN_MS if first and first.seq < self.last_seq else None

    def open_message(self, seq: int, now_ms: int = 0) -> OpenMessage | None:
        """Return the streaming state of message `seq`. Return None if the message is finished, or
        has timed out by `now_ms`."""
        for each in self.opened:
            if each.seq == seq and not each.has_timed_out(self.last_seq, now_ms):
                return each
        return None


def extra_tokens(meta: ContextMeta) -> int:
    """Return the tokens that a model request needs besides its messages.

    These are for instructions, tools and the chat template. A correction is added if the provider
    has recently counted more tokens than we did.
    """
    return meta.window.preamble.sizes.tokens + opening_tokens(meta.config) + calibration(meta)


def opening_tokens(config: Config) -> int:
    """Return the tokens to reserve for the text that the model's chat template adds to every
    prompt, capped at half of the budget."""
    return min(config.opening_tokens, config.token_budget // 2)


def calibration(meta: ContextMeta) -> int:
    """Return the correction to add to our token count of a request, so that it matches the
    provider's count."""
    bound = calibration_max(meta)
    # Take the median of the last three differences, so that one outlier has no effect.
    return max(-bound, min(bound, sorted(meta.window.extras)[1]))


def calibration_max(meta: ContextMeta) -> int:
    """Return the most tokens by which a provider's usage report may correct our estimate of a
    window's size. The limit is half of the token budget that is available for messages."""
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
    """Record in `meta` that a context now uses the instructions and tools in `preamble`. Only their
    hash and token counts are recorded.

    If they have changed and the context has messages, the caller must also save the window with
    `ShardState.note_rewrite`.
    """
    old, digest = meta.window.preamble, preamble.digest()
    # The measured differences from the provider's counts may stem from instructions or tools that
    # are now added or dropped. So move each towards zero by the change in size.
    step = abs(preamble.sizes.tokens - old.sizes.tokens)
    first, second, third = (extra - max(-step, min(step, extra)) for extra in meta.window.extras)
    meta.window.extras = first, second, third
    is_same = digest == old.digest or not meta.last_seq
    meta.window.preamble = PreambleInfo(digest, preamble.sizes, old.version if is_same else None)


def reconfigure(meta: ContextMeta, config: Config, preamble: Preamble, is_recounted: bool) -> None:
    """Give a context new settings (`config`), and new system instructions and tools (`preamble`).
    Pass `is_recounted=True` if messages have different token counts under the new settings, as
    after a change of model."""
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
    """Return a checksum of the settings that affect a context's token count: model, tokenizer,
    instructions and tools.

    We calibrate our count against the provider's. A changed checksum means that the calibration is
    outdated.
    """
    named = f"{meta.config.model} {meta.config.tokenizer} ".encode()
    return crc32(named + meta.window.preamble.digest)


def messages_budget(meta: ContextMeta) -> int:
    """Return the tokens left for messages once instructions, tools and other overhead are
    subtracted from the context's budget."""
    return meta.config.token_budget - extra_tokens(meta)


class WindowRecord(msgspec.Struct, array_like=True):
    """A context's window in the form that the database stores. It refers to the chat's messages by
    seq instead of repeating them."""

    extents: list[Extent]
    stable_seq: int
    stable_count: int
    rewritten_version: int
    forced: bool
    # Recent edits, such as summaries and pins, as (version, from_seq, to_seq), newest last. They
    # serve to detect conflicting writes. Edits before version `rewritten_floor` are forgotten.
    rewritten: list[tuple[int, int, int]]
    rewritten_floor: int
    closed: Totals
    """The size of the window's older part, in entries, tokens and bytes. Storing these totals lets
    an append run without loading that part from disk."""
    prefix_hash: bytes
    rewrites: tuple[Rewrite, ...] = ()


class IdRow(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What the database stores for a client-chosen message id, so that a retried append gets its
    original result. The row is kept until the context is permanently deleted."""

    seq: int
    version: int
    estimate: int
    digest: bytes
    """The hash of the message's content, used to recognise a retried append.

    A streamed message is saved repeatedly as it grows. The hashes of its earlier versions are
    appended to this value, so that retries of those saves are recognised too.
    """


class CopiedMessage(msgspec.Struct, frozen=True, array_like=True):
    """A stored message in a form that can be copied out of its shard, for example to the archive.

    `body` is its JSON, and `info` encodes its role and token counts. `id_row` records the id that
    the client gave it, if any, so that retries are still recognised.
    """

    body: bytes
    info: bytes
    id_row: IdRow | None


class Record(msgspec.Struct, array_like=True):
    """A context's settings, counters and encoded window, in the form that the database and the
    archive store."""

    meta: ContextMeta
    window: msgspec.Raw
    unsealed: Sequence[CopiedMessage] = ()
    """The chat's first unfinished (streaming) message and all later ones. This is filled only when
    the record is written to the Postgres archive, whose messages table accepts only final
    messages."""


class DecodedRecord(NamedTuple):
    """A stored context after decoding: its settings and counters (`meta`), and the layout of its
    window."""

    meta: ContextMeta
    window: WindowRecord


_encode = record_encoder(Record)
_encode_window = record_encoder(WindowRecord)
_records = msgspec.msgpack.Decoder(Record)
_windows = msgspec.msgpack.Decoder(WindowRecord)

MessageRow = tuple[int, bytes, bytes]
"""A message to store: its key in the database, its JSON, and its encoded role and token counts."""

BodyRow = tuple[int, bytes]
"""A message as SQLite returns it: (seq, the message's JSON)."""

BodyInfoRow = tuple[int, bytes, bytes]
"""A message as SQLite returns it: (seq, the message's JSON, its encoded role and token counts)."""

Rows = Callable[[list[Range]], Iterable[BodyInfoRow]]
"""A function that reads one context's messages, given sorted inclusive ranges of seqs."""

SEQ_BITS = 32
SEQ_MASK = (1 << SEQ_BITS) - 1


def rowid(ordinal: int, seq: int) -> int:
    """Return a message's database key, from its context's number within the shard (`ordinal`) and
    its seq. The messages of one context get adjacent keys."""
    return ordinal << SEQ_BITS | seq


CONTEXT_BYTES = 1024
"""The bytes that each context counts towards storage limits even when it is empty. They stand for
its id, settings and counters."""

HISTORY_TOKENS_MAX = 2**53 - 1
"""The cap on a chat's total token count. Clients may supply arbitrarily large counts, which could
otherwise overflow the database's 64-bit integers."""

POOR_CACHE_TOKENS_MIN = 50_000
"""The input tokens that a context must have been billed before it is flagged for a low prompt cache
hit rate. Below that, the waste is negligible."""

REWRITTEN_MAX = 256
"""How many recent changes to its window a context remembers.

Writing a summary takes time, so the summarized messages may change meanwhile. The remembered
changes are used to detect that and refuse the summary. If they do not reach back far enough, it is
refused too.
"""


class KeyRow(msgspec.Struct, frozen=True, array_like=True):
    """The stored result of a request with an idempotency key, to be returned again on a retry.

    `digest` is the request's hash. `number` counts up with each key in the context, so that the
    oldest keys can be dropped.
    """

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

    It also buffers what is not in the database yet: messages (`tail`), message ids (`fresh_ids`)
    and idempotency keys (`fresh_keys`). While a message is streaming, it and all later messages
    stay in `tail`.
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
    """The system instructions and tool definitions that were set on this context itself, as opposed
    to its policy. The database stores them in a separate row."""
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
        """The number of entries at the start of the window that streaming cannot change. It
        excludes any answer still streaming at the window's end, and trailing placeholders for
        missing tool results."""
        return self.window.sealed_count(self.meta.open_seq)

    @property
    def tail_from(self) -> int:
        """The seq of the oldest message in `tail`, the in-memory list of the context's newest
        messages. If that list is empty, this is the seq that the next message will get."""
        return self.meta.last_seq - len(self.tail) + 1

    @property
    def cold_seq(self) -> int:
        """The seq up to which the chat's history must be read from the Postgres archive, because
        those messages have been removed from the nodes' disks."""
        return min(self.meta.archive.trimmed_seq, self.meta.last_seq - len(self.tail))

    def recent_row(self, seq: int) -> BodyInfoRow:
        """Return message `seq` from memory, as (seq, JSON, encoded role and token counts). It must
        be one of the recent messages that the context keeps in `tail`."""
        return seq, *self.tail[seq - self.tail_from][1:]

    def seal_overdue(self, now_ms: int) -> None:
        """Mark abandoned streaming messages as final, so that they can no longer be updated. A
        message counts as abandoned if it has timed out, or if too much has been appended after
        it."""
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
        """Return the keys under which this context is indexed, so that listing contexts with a
        filter such as `user=42` finds it. The result is cached."""
        meta, known = self.meta, self._terms
        meta.window.tokens = self.window.tokens
        inputs = meta.metadata, problems(meta)
        if known is None or known[0] != inputs:
            known = self._terms = inputs, index_terms(self.id, *inputs)
        return known[1]

    def note_stored(self) -> None:
        """Free the memory held by this context's pending writes. Call this once they have been
        flushed to the database."""
        self.fresh_ids.clear()
        self.fresh_keys.clear()
        # The rows from the first open message on stay, because its next save reads them.
        del self.tail[: len(self.tail) - (self.meta.last_seq - self.meta.sealed_seq)]
        self.window.stored_count = self.window.closed_count

    def calibrate(self, extra_tokens: int) -> bool:
        """Record that the provider counted `extra_tokens` more input tokens for a request than we
        did, to correct our future counts. Return True if this changes how many tokens are available
        for messages."""
        before, window = messages_budget(self.meta), self.meta.window
        window.extras = (*window.extras[1:], extra_tokens)
        is_changed = messages_budget(self.meta) != before
        self.plan = None if is_changed else self.plan
        return is_changed

    def mark_stable(self) -> None:
        """Record that appends will not change the window's current messages, so a provider can
        cache them as a prompt prefix. A last message that is still streaming is excluded."""
        self.window.mark_stable(self.meta.stable_seq, self.meta.open_seq)

    def mark_grown(self, version: int, seq: int) -> None:
        """Record that the streaming message `seq` changed in context version `version`. Any summary
        that is being made from its earlier text will be refused as outdated."""
        # Consecutive saves share one entry, or a long answer would push all other entries out.
        if self.rewritten and self.rewritten[-1][1:] == (seq, seq):
            self.rewritten.pop()
        self.mark_rewritten(version, seq, seq)

    def mark_rewritten(self, version: int, from_seq: int, to_seq: int) -> None:
        """Record that the window's messages `from_seq` through `to_seq` changed at `version`. Any
        summary of them that is still being written is now outdated, and will be refused."""
        self.rewritten.append((version, from_seq, to_seq))
        if len(self.rewritten) > REWRITTEN_MAX:
            self.rewritten_floor = self.rewritten.pop(0)[0]

    def mark_replaced(self, version: int, from_seq: int, to_seq: int) -> None:
        """Record that the messages `from_seq` through `to_seq` were replaced in the window, for
        example by a summary. Any other attempt to summarize them, whether running or queued, is
        cancelled."""
        self.mark_rewritten(version, from_seq, to_seq)
        self.meta.window.run = rewritten(self.meta.window.run, (from_seq, to_seq))
        self.meta.window.give_up(from_seq, to_seq)

    def was_rewritten_since(self, version: int, from_seq: int, to_seq: int) -> bool:
        """Return whether any message from `from_seq` through `to_seq` has been edited in the window
        since the context was at `version`, for example by being pinned or summarized. Also return
        True if `version` is too old to tell."""
        if version < self.rewritten_floor:
            return True
        return any(
            at > version and first <= to_seq and last >= from_seq
            for at, first, last in self.rewritten
        )

    def note_joined(self, count_before: int, left: int = 0) -> None:
        """After an append, update the cached description of the window that is saved to the
        database.

        The new entries begin at index `count_before` of the window. They replace the last `left`
        old entries, as when a streaming answer is updated.
        """
        if (extents := self.window.extents) is not None:
            drop_last(extents, left)
            add_extents(extents, self.window.items_from(count_before))

    def window_extents(self) -> list[Extent]:
        """Return the window in the compact form used for storage, in which consecutive messages are
        listed as seq ranges. The result is cached."""
        if self.window.extents is None:
            self.window.extents = to_extents(self.window.items)
        return self.window.extents

    def unload_prefix(self, rows: Rows) -> None:
        """Drop the window's older messages from memory. If they are needed again, the function
        `rows` is called to read them from the database."""
        self.window.unload_closed(self.meta.open_seq)
        self.window.release(partial(_read_items, self.window_extents(), rows))

    def record(self, unsealed: Sequence[CopiedMessage] = ()) -> bytes:
        """Serialize the context's settings, counters and window.

        `unsealed` are unfinished messages to include, such as a streaming answer. Pass them when
        writing to the Postgres archive.
        """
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
    """Encode a context's settings, counters and window for storage. `read_record` decodes them.

    When writing to the archive, pass the messages that are not final yet as `unsealed`, to include
    them too.
    """
    return _encode(Record(meta, msgspec.Raw(_encode_window(window)), unsealed))


def exported_record(record: bytes) -> bytes:
    """Return a copy of a serialized context that is safe to put in a backup or the archive.

    Text that its window quotes from other chats is removed. Otherwise, that text would survive in
    the copy after the original had been erased.
    """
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
    """Return how many fewer tokens the context's window has than its whole history."""
    return max(0, meta.history.tokens - meta.window.tokens)


def is_over_budget(meta: ContextMeta) -> bool:
    """Return whether a context's window exceeds its token budget. This is always False for a
    deleted context."""
    return meta.status == ACTIVE and meta.window.tokens > messages_budget(meta)


def problems(meta: ContextMeta) -> list[Attention]:
    """Return the problems for which a context is flagged: a window that is over budget, summaries
    that keep failing, or a prompt cache hit rate below 50%."""
    run, used = meta.window.run, meta.history.usage
    billed = sum([each.input_tokens for each in used])
    # A cache can only help once the window has been sent several times.
    is_repeated = billed >= max(POOR_CACHE_TOKENS_MIN, 4 * meta.window.tokens)
    found: dict[Attention, bool] = {
        "over_budget": is_over_budget(meta),
        "failing_summaries": run is not None and run.failures > 0,
        "poor_cache": is_repeated and 2 * sum([each.cache_read_tokens for each in used]) < billed,
    }
    return [name for name in found if found[name]]


def context_size_bytes(meta: ContextMeta, own: Preamble) -> int:
    """Return a context's size for storage limits and metrics. `own` holds the instructions and
    tools that are set on the context, which count too.

    The size is that of one uncompressed copy, so it is the same on all replicas and after a
    restore.
    """
    settings = meta.metadata, meta.config.policy.config, own.instructions, own.tools
    return (
        CONTEXT_BYTES
        + meta.rows.patched_bytes
        + meta.history.size_bytes
        + meta.rows.file_bytes
        + sum(map(len, (*settings, *filter(None, own.overridden))))
    )


def archived_upto(meta: ContextMeta, archive_epoch: int) -> int:
    """Return the seq up to which a context is known to be archived, or 0.

    `archive_epoch` goes up whenever the shard switches to another archive database. Progress from
    before such a switch is ignored.
    """
    return meta.archive.seq if meta.archive.epoch == archive_epoch else 0


def read_meta(record: bytes) -> ContextMeta:
    """Decode only the settings and counters of a stored context, skipping its window."""
    return _records.decode(record).meta


def read_unsealed(record: bytes) -> Sequence[CopiedMessage]:
    """Return the messages that were not final yet when a context was archived: a streaming message
    and everything after it.

    The archive keeps these in the context's own `record` rather than in its messages table. Raises
    `msgspec.MsgspecError` if the record is invalid.
    """
    return _records.decode(record).unsealed


def read_record(record: bytes) -> DecodedRecord:
    """Decode a stored context's settings, counters and window. Raises `msgspec.MsgspecError` for
    invalid bytes."""
    stored = _records.decode(record)
    return DecodedRecord(stored.meta, _windows.decode(stored.window))


class RowsGone(Unavailable):
    """Raised when a window refers to messages that are no longer in the node's database. This can
    happen if a reader is still using an outdated in-memory copy of the context."""


def read_context(context_id: str, ordinal: int, record: bytes, rows: Rows) -> Context:
    """Rebuild a context from its serialized form, `record`.

    `ordinal` is the context's database key, and `rows` is a function that reads its messages. The
    window's older messages are not read until they are needed.
    """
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
    """Reads a long window from the database in small steps, so that the event loop is not blocked.
    It is safe for the context to change or to be dropped from memory between steps."""

    def __init__(self) -> None:
        self._epoch: Epoch | None = None
        self._items: list[Item] = []
        """The window's messages and summaries that have been read from the database so far, in
        order."""

    def step(self, context: Context) -> bool:
        """Load the next batch of a long window's messages from the database. Call this repeatedly
        until it returns True.

        A short window needs no preloading, so the first call returns True. Raises `RowsGone` if a
        message is no longer in the database.
        """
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
    """Load the entries `[start:stop]` of a saved window.

    A saved window (`extents`) refers to its messages by seq, so `rows` is called to fetch them from
    the database. Raises `RowsGone` if one no longer exists.
    """
    wanted = extents_between(extents, start, stop)
    ranges = held_ranges(wanted)
    messages = {seq: (body, info_decoder.decode(info)) for seq, body, info in rows(ranges)}
    if len(messages) < sum([last - first + 1 for first, last in ranges]):
        raise RowsGone("The window has just changed; try again.", retry_after_s=1)
    return restore_items(wanted, messages)
