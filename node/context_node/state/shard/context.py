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

from context_node.state.api.ancestry import NO_ANCESTRY, Ancestry
from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import Unavailable
from context_node.state.api.requests import Attention
from context_node.state.api.results import CommandResult
from context_node.state.api.usage import Sums
from context_node.state.records import record_encoder
from context_node.state.shard.approvals import Approvals
from context_node.state.shard.branches import Branch, Tree
from context_node.state.shard.commands import LearnedLimit, PolicySpec
from context_node.state.shard.compactor_runs import Run, rewritten
from context_node.state.shard.derived import DerivedMessages
from context_node.state.shard.erasures import Erasure
from context_node.state.shard.file_state import HeldFile
from context_node.state.shard.hiding import Hidden, Hiding, spans
from context_node.state.shard.index_terms import index_terms
from context_node.state.shard.marked_answers import Marked, day_flag, newest_times
from context_node.state.shard.members import with_members
from context_node.state.shard.open_messages import (
    FOLLOWER_BYTES_MAX,
    FOLLOWERS_MAX,
    OPEN_MS,
    OpenMessage,
)
from context_node.state.shard.origins import Origins
from context_node.state.shard.preamble_changes import PreambleInfo
from context_node.state.shard.prompts import KeptPrompt
from context_node.state.shard.readers import NO_READERS, Readers
from context_node.state.shard.screening import Screening
from context_node.state.shard.sharing import NOT_SHARING, Sharing
from context_node.state.shard.turns import Turn
from context_node.state.shard.write_times import WriteTimes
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
from context_windows.window.speakers import UNNAMED, as_spoken
from context_windows.window.window import Totals, UnloadedPrefix, Window

ACTIVE, TOMBSTONED = 0, 1

LONG_ITEMS, STEP_ITEMS = 1_000, 200
"""A window counts as long if it has more than `LONG_ITEMS` messages and summaries. Reading each
takes 20 to 60 microseconds. To keep the event loop free, a long window is processed in a thread, or
`STEP_ITEMS` at a time."""
LONG_BYTES = 4 << 20
"""Windows larger than this many bytes are processed in a thread when a write is applied, so that
they do not block the event loop."""

Status = Literal["active", "tombstoned"]
STATUSES: tuple[Status, ...] = ("active", "tombstoned")


class Sources(msgspec.Struct, frozen=True, array_like=True):
    """The inputs from which a context's settings are computed: the values that clients have set,
    and the defaults.

    They are stored so that the settings can be recomputed when the context's policy changes.
    """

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
    learned: tuple[LearnedLimit, ...] = ()


class Config(msgspec.Struct, frozen=True, array_like=True):
    """A context's effective settings, combined from its own values, its policy and the defaults.

    `trigger_ratio` is how full the window must be for compaction to start, and `target_ratio` is
    how full it may be afterwards. For both, None means the default.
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
    """The inputs from which this config was computed, such as the budget that a client asked for.
    They allow recomputing the config when the context's policy changes.

    None for contexts created by release 0.2, which did not store them.
    """
    retention_floor: str | None = None
    """If a call has set `retention`: the one that a PUT had set, or empty. None if a PUT has set
    it, or if nobody knows who has, as before feature level 7."""
    owners_policy: str | None = None
    """While a member's call is in force: see `ContextMeta.owners_policy`."""

    @property
    def follows_default(self) -> bool:
        """Whether the context has chosen no policy, and so uses whichever policy is currently the
        default."""
        return self.sources is not None and not self.sources.names_policy

    @property
    def learned(self) -> tuple[LearnedLimit, ...]:
        return () if self.sources is None else self.sources.learned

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


class TitleSources(msgspec.Struct, frozen=True, array_like=True):
    """The questions that a generated title may repeat. `state/apply/titles.py` has the rules."""

    made_from: tuple[int, ...] = ()
    """The seqs of which one is the source of the stored title. Empty if they are unknown."""
    lost: tuple[int, ...] = ()
    """The erased or rejected questions from which a title may still be on its way."""

    def up_to(self, last_seq: int) -> TitleSources:
        return replace(self, lost=tuple(seq for seq in self.lost if seq <= last_seq))


class HistoryMeta(msgspec.Struct, array_like=True):
    """Facts about a context's message history as a whole, such as its total size and token usage.
    They go along with the messages when the context is copied."""

    size_bytes: int = 0
    """The total size of the chat's history. It counts the JSON of all messages, even archived ones,
    and the saved snapshots of earlier windows."""
    tokens: int = 0
    """The total token count of the chat's messages. In a copy of another chat, this leaves out the
    messages that were outside the window when the copy was made."""
    usage: Sums = ()
    """The tokens that providers have billed for this chat, per model. This includes answers that
    were later regenerated. A copy of a chat starts again from zero."""
    prompt_seq: int = 0
    """The seq at which the chat's opening run of system messages ends. Empty messages within that
    run are ignored."""
    recounted_seq: int = 0
    """Messages up to this seq were stored before the context last changed its model. Their tokens
    must be counted again if they return to the window."""
    grown_seq: int = 0
    """The highest seq of any message that was saved more than once, as an answer is while it
    streams. 0 if there is none."""
    overlapped_seq: int = 0
    """The seq of the latest answer that kept streaming after another message had followed it, or 0
    if none did. This happens when the user writes again before the answer is finished."""
    questions: tuple[tuple[int, int], ...] = ()
    """The recent user messages, each as (its seq, the context's version number when it arrived).
    They are used to match answers to questions when a user asks again without waiting for an
    answer."""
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
    """The time of the chat's first message, in Unix milliseconds. It is set only if that message
    predates the context, as in an imported chat, and is otherwise 0."""
    # The metadata has this number too, but clients may replace the metadata.
    copied_seq: int = 0
    """If this context was forked from another, the seq of the last message that was copied."""
    title: TitleSources = TitleSources()
    origins: Origins | None = None
    """Which messages are copies of which. None until the first append after the upgrade to 0.7."""
    screening: Screening = Screening()
    marked: Marked = ()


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
    """How far off our token estimate was in each of the last three model calls, as the provider's
    input count minus ours. The median is used to correct later estimates."""
    run: Run | None = None
    """The state of the latest attempt to summarize this context's old messages, or None if there
    has been no attempt."""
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
    """How far our token counts differed from the provider's, for the last few models and prompts
    that the context used earlier. Kept to correct our counts if the context switches back.

    Each entry is `(checksum of the model and prompt, last three differences)`. The newest is last.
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
        """Stop trying to summarize the messages with seqs `first` through `last`."""
        self.unsummarized = tuple(without(self.unsummarized, [(first, last)]))


class KeyRange(msgspec.Struct, array_like=True):
    """Tracks which of a context's idempotency keys have not expired.

    Keys are numbered in order of use. A key is valid if its number is from `first` to `newest` and
    it was used no earlier than `since_ms`. An expired key never becomes valid again.
    """

    newest: int = 0
    first: int = 1
    since_ms: int = 0


class ArchivePosition(msgspec.Struct, array_like=True):
    """Tracks how much of a context has been copied to the Postgres archive."""

    epoch: int = 0
    """Identifies the Postgres database to which the context was archived. If the archive is
    switched to another database, this number no longer matches, and the context is archived
    again."""
    seq: int = 0
    """The seq of the newest message that has been copied to the archive."""
    revision: int = 0
    """Which revision of the context's settings and window the Postgres archive holds. A context's
    revision number grows whenever the context changes."""
    trimmed_seq: int = 0
    """Messages up to this seq are kept only in the archive, unless the window still needs them. The
    nodes have deleted their own copies."""


class SideRows(msgspec.Struct, array_like=True):
    """Sizes and change counters for a context's instructions, tools, message metadata and files.
    Backups and the archive use the counters to copy only what has changed."""

    preamble_revision: int = 0
    """The context's revision number when its own system instructions or tool definitions last
    changed, or 0 if they were never set. Backups use it to avoid copying them again."""
    patched_revision: int = 0
    """The context's revision number at the latest edit of a message's metadata, or 0 if there has
    been no such edit."""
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
    """A counter that increases whenever the context's window changes."""
    revision: int = 0
    """A counter that increases with every change to the context, including one to its metadata."""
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
    """The context's own settings, set aside while a request's temporary settings are in force. None
    if nothing is overridden."""
    settings_hash: str = ""
    """The hash that the client sent with the current settings, or empty. Later requests may send
    only this hash instead of repeating the settings."""

    turn: Turn | None = None
    approvals: Approvals = Approvals()
    prompts: tuple[KeptPrompt, ...] = ()
    """The newest instructions and tools of its turns, and those that a takeover may need."""
    had_passages: bool = False
    ancestry: Ancestry = NO_ANCESTRY
    """Its `uid` is stored only for an imported context; see `full_ancestry`."""
    purge_after_ms: int | None = None
    """For a deleted context: how long after `tombstoned_at_ms` it is purged at the latest."""
    members: bytes = b""
    """A JSON object with a field for each present and former member; see `members.py`."""
    readers: Readers = NO_READERS
    written: WriteTimes | None = None
    """None until the first write at feature level 7."""

    def copy(self) -> ContextMeta:
        """Return a copy that shares no mutable state with the original."""
        groups = "history", "window", "keys", "archive", "rows"
        opened = [replace(each) for each in self.opened]
        return replace(
            self, opened=opened, **{name: replace(getattr(self, name)) for name in groups}
        )

    @property
    def shown_metadata(self) -> bytes:
        """The metadata that readers see, which has the members too."""
        return with_members(self.metadata, self.members)

    @property
    def full_ancestry(self) -> Ancestry:
        """The ancestry with the context's uid. Unless an import has set one, that is the time of
        its creation, which every context of any release has, and which no restore changes."""
        return replace(self.ancestry, uid=self.ancestry.uid or str(self.created_at_ms))

    @property
    def purge_at_ms(self) -> int | None:
        if self.tombstoned_at_ms is None or self.purge_after_ms is None:
            return None
        return self.tombstoned_at_ms + self.purge_after_ms

    @property
    def owners_policy(self) -> str:
        """The policy that the last call of the owner or the staff has named, or empty. It may keep
        the context for longer than the context's own."""
        config = self.config
        if self.overridden is None or config.owners_policy is not None:
            return config.owners_policy or ""
        is_own = config.follows_default or config.policy.ref == self.overridden.policy.ref
        return "" if is_own else config.policy.ref or ""

    @property
    def began_at_ms(self) -> int:
        """When the chat began, as shown to users: the time of the first message for an imported
        chat, and otherwise when the context was created."""
        # An import does not backdate `created_at_ms`, which tells this context from others with the
        # same id.
        return self.history.began_at_ms or self.created_at_ms

    @property
    def head_seq(self) -> int:
        """The seq of the message at which the conversation currently ends, or 0 if there is none.
        It need not be the newest message, since a user can go back to an earlier answer."""
        return self.last_seq if self.tree.head is None else self.tree.head

    @property
    def branch(self) -> Branch:
        """The chat's active branch, from which its window is built. A chat gains a branch whenever
        a message is edited or an answer is regenerated."""
        return self.tree.branch(self.head_seq)

    @property
    def is_on_detour(self) -> bool:
        """Whether a turn has taken the window to a branch that the user has left."""
        return self.tree.chosen is not None

    @property
    def chosen_seq(self) -> int:
        """The head that readers see. It differs from `head_seq` only during a detour."""
        return self.head_seq if self.tree.chosen is None else self.tree.chosen

    @property
    def chosen_branch(self) -> Branch:
        """The branch that readers see. It differs from `branch` only during a detour."""
        return self.tree.branch(self.chosen_seq)

    def hidden(self, prompt_seq: int | None = None) -> list[Hidden]:
        """Return the ranges of messages that a user has hidden from the model.

        Clearing a chat hides all its messages except the system prompt. `prompt_seq` overrides the
        seq at which that prompt ends.
        """
        history = self.history
        if history.hiding is None:
            return []
        prompt_seq = history.prompt_seq if prompt_seq is None else prompt_seq
        return history.hiding.on_branch(prompt_seq, history.provider_summaries)

    def only_cleared(self) -> Branch:
        """Return the seqs of the messages that undoing the chat's clearing would show again."""
        history = self.history
        if history.hiding is None:
            return Branch([])
        undone = msgspec.structs.replace(history.hiding, cleared=())
        rest = undone.on_branch(history.prompt_seq, history.provider_summaries)
        cleared = Branch(spans(self.hidden())).between(1, history.hiding.cleared_seq)
        return Branch(without(cleared, spans(rest)))

    def visible(self, head: int | None = None, prompt_seq: int | None = None) -> Branch:
        """Return the seqs of the chat's messages that are not hidden from the model.

        Args:
            head: The last seq of the conversation. Pass it to look at an alternative
                history, such as the one before an edit. Defaults to the current one.
            prompt_seq: The last seq of that conversation's system prompt.
        """
        branch = self.branch if head is None else self.tree.branch(head)
        return Branch(without(branch.ranges, spans(self.hidden(prompt_seq))))

    def readable(self) -> Branch:
        """Return the seqs of the messages that a model may read outside its window, as through a
        history tool: those of the user's branch that are not hidden, and do not lack a guard."""
        visible = self.visible(self.chosen_seq)
        return Branch(without(visible.ranges, self.history.screening.withheld))

    def shared(self) -> Branch:
        """Return the seqs of the messages that recall may show in the same user's other chats."""
        return Branch(self.readable().between(self.sharing.withheld_seq + 1, self.last_seq))

    def has_withheld(self, first: int, last: int) -> bool:
        """Whether the chat's guard has yet to pass a visible message in this range."""
        visible = self.visible().between(first, last)
        return without(visible, self.history.screening.withheld) != visible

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
        """The seq of the chat's last message, or the seq before it if that message is still
        streaming."""
        return self.last_seq - bool(self.open_seq)

    @property
    def open_seq(self) -> int:
        """The seq of the message that is still streaming at the end of both the chat and its
        window, or 0 if there is none."""
        if not self.opened or (last := self.opened[-1]).is_late or self.tree.head is not None:
            return 0
        return last.seq if last.seq == self.last_seq else 0

    @property
    def seals_at_ms(self) -> int | None:
        """The time at which the chat's oldest streaming message will be closed as abandoned.

        None if no message is streaming. Also None if only the chat's last message is, because that
        one never times out.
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

    This covers the context's instructions, tool definitions and the model's chat template. If the
    provider's usage reports show that we have been counting too few or too many tokens, the result
    is corrected by the difference.
    """
    return meta.window.preamble.sizes.tokens + opening_tokens(meta.config) + calibration(meta)


def opening_tokens(config: Config) -> int:
    """Return the tokens to reserve for the text that the model's chat template adds to every
    prompt, capped at half of the budget."""
    return min(config.opening_tokens, config.token_budget // 2)


def calibration(meta: ContextMeta) -> int:
    """Return how many tokens to add to our count of a prompt to match the model provider's count.
    This is estimated from the context's recent model calls, and may be negative."""
    bound = calibration_max(meta)
    # Take the median of the last three differences, so that one outlier has no effect.
    return max(-bound, min(bound, sorted(meta.window.extras)[1]))


def calibration_max(meta: ContextMeta) -> int:
    """Return the most tokens by which our estimate of a window's size may be adjusted to match the
    model provider's count. The limit is half of the tokens available for messages."""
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
    """Update a context's state (`meta`) with the hash and token counts of `preamble`, its
    instructions and tools.

    If the preamble has changed and the chat already has messages, the caller must also save a
    snapshot of the window with `ShardState.note_rewrite`.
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
    """Return a checksum of the settings that affect a context's token count: its model, tokenizer,
    instructions and tools.

    If the checksum changes, token counts that the LLM provider reported earlier no longer apply.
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
    """The size of the window's older part, in entries, tokens and bytes. This lets an append work
    out the whole window's size without loading that part from disk."""
    prefix_hash: bytes
    rewrites: tuple[Rewrite, ...] = ()
    speakers: int = UNNAMED


class IdRow(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The database row that maps a client-chosen message id to the result of appending that
    message, so that a retry gets the same response. It is kept until the context is permanently
    deleted."""

    seq: int
    version: int
    estimate: int
    digest: bytes
    """The hash of the message's content, used to recognise a retried append.

    A streamed answer is saved many times. In that case, this holds the hashes of its recent
    versions concatenated, starting with the current one.
    """


class CopiedMessage(msgspec.Struct, frozen=True, array_like=True):
    """A stored message, packaged for copying out of its shard, for example to the archive.

    Attributes:
        body: The message's JSON.
        info: Its encoded role and token counts.
        id_row: The record of its client-chosen id, if any, for detecting retries.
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
    """An answer that is still streaming, and all messages after it.

    Set only when the context is archived to Postgres, where the table of messages accepts only
    finished ones.
    """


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
"""How many recent changes to its window a context remembers. They are used to detect conflicting
writes, such as a summary that became outdated while a model was writing it. A summary that predates
a forgotten change is refused."""


class KeyRow(msgspec.Struct, frozen=True, array_like=True):
    """The stored result of a request with an idempotency key, to be returned again on a retry.

    `digest` is the request's hash. `number` orders a context's rows by age, so that the oldest can
    be dropped.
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

    It also buffers new messages (`tail`), message ids (`fresh_ids`) and idempotency keys
    (`fresh_keys`) until they are written to the database. A streaming message stays buffered until
    it ends, as do the messages after it.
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
    tail_words: dict[bytes, tuple[int, bytes]] = field(default_factory=dict, compare=False)
    """The word counts and hashes that searches have computed for messages of `tail`, by body."""
    plan: Plan | None = None
    preamble: Preamble = NO_PREAMBLE
    """The system instructions and tool definitions that were set on this context itself, as opposed
    to its policy. The database stores them in a separate row."""
    files: dict[bytes, HeldFile] = field(default_factory=dict)
    """The files attached to the context's messages, by SHA-256. Their content is stored
    separately."""
    _terms: tuple[object, frozenset[int]] | None = None

    @property
    def key(self) -> ContextKey:
        return ContextKey(self.id, self.meta.incarnation)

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
        """How many of the window's first entries stay the same when a message is appended or a
        streaming answer grows, so that their JSON can be cached."""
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
        """Return a recent message from memory, in the form of a database row: `(seq, JSON body,
        info)`. `info` encodes its role and token counts. The message must still be cached in
        `self.tail`."""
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
        inputs = meta.shown_metadata, flags(meta)
        if known is None or known[0] != inputs:
            known = self._terms = inputs, index_terms(self.id, *inputs)
        return known[1]

    def note_stored(self) -> None:
        """Free the memory held by this context's pending writes. Call this once they have been
        flushed to the database."""
        self.fresh_ids.clear()
        self.fresh_keys.clear()
        self.tail_words = {}  # A running search may still add to the old one.
        # The rows from the first open message on stay, because its next save reads them.
        del self.tail[: len(self.tail) - (self.meta.last_seq - self.meta.sealed_seq)]
        self.window.stored_count = self.window.closed_count

    def calibrate(self, extra_tokens: int) -> bool:
        """Correct future token counts, given that the provider counted `extra_tokens` more than we
        did for a prompt. Return whether the window now has a different amount of room for
        messages."""
        before, window = messages_budget(self.meta), self.meta.window
        window.extras = (*window.extras[1:], extra_tokens)
        is_changed = messages_budget(self.meta) != before
        self.plan = None if is_changed else self.plan
        return is_changed

    def mark_stable(self) -> None:
        """Mark the window's current messages as suitable for the provider's prompt cache, because
        appends will not change them. The last message is left unmarked if it is still streaming."""
        self.window.mark_stable(self.meta.stable_seq, self.meta.open_seq)

    def mark_grown(self, version: int, seq: int) -> None:
        """Record that the streaming message `seq` has gained text. `version` is the context's new
        version.

        A summary of the chat may be in progress. If it used the message's shorter text, this record
        causes it to be rejected.
        """
        # Consecutive saves share one entry, or a long answer would push all other entries out.
        if self.rewritten and self.rewritten[-1][1:] == (seq, seq):
            self.rewritten.pop()
        self.mark_rewritten(version, seq, seq)

    def mark_rewritten(self, version: int, from_seq: int, to_seq: int) -> None:
        """Record that the messages `from_seq` through `to_seq` have changed in the window, so that
        any summary of them still in progress is refused as outdated.

        `version` is the window's version number after the change.
        """
        self.rewritten.append((version, from_seq, to_seq))
        if len(self.rewritten) > REWRITTEN_MAX:
            self.rewritten_floor = self.rewritten.pop(0)[0]

    def mark_replaced(self, version: int, from_seq: int, to_seq: int) -> None:
        """Record that the messages `from_seq` through `to_seq` were replaced in the window, for
        example by a summary. This cancels any pending attempt to summarize them.

        `version` is the context's version after the change.
        """
        self.mark_rewritten(version, from_seq, to_seq)
        self.meta.window.run = rewritten(self.meta.window.run, (from_seq, to_seq))
        self.meta.window.give_up(from_seq, to_seq)

    def was_rewritten_since(self, version: int, from_seq: int, to_seq: int) -> bool:
        """Return whether any of the messages `from_seq` through `to_seq` has been summarized or
        otherwise explicitly changed in the window since the context had this `version`.

        Only recent changes are remembered, so a `version` that is too old to tell gives True.
        """
        if version < self.rewritten_floor:
            return True
        return any(
            at > version and first <= to_seq and last >= from_seq
            for at, first, last in self.rewritten
        )

    def note_joined(self, count_before: int, left: int = 0) -> None:
        """Update the cached record of which seqs are in the window, after an append.

        The new messages start at index `count_before` of the window. `left` is the number of
        messages that they replaced, as when a streaming answer is saved again.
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
        self.window.release(partial(_read_items, self.window_extents(), self.window.speakers, rows))

    def record(self, unsealed: Sequence[CopiedMessage] = ()) -> bytes:
        """Serialize the context's settings, counters and window.

        `unsealed` lists any unfinished messages to include, such as a streaming answer. This is how
        they get into the Postgres archive.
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
            window.speakers,
        )
        return encode_record(self.meta, stored, unsealed)


def encode_record(
    meta: ContextMeta, window: WindowRecord, unsealed: Sequence[CopiedMessage] = ()
) -> bytes:
    """Encode a context's settings, counters and window for storage. `read_record` decodes them.

    When encoding for the Postgres archive, pass any unfinished answer and the messages after it as
    `unsealed`, so that they are saved too.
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
    """Return the problems for which a context is flagged: a window that is over budget, failing
    summaries, a prompt cache hit rate below 50% although the window was sent several times, or
    bad answers."""
    run, used = meta.window.run, meta.history.usage
    billed = sum([each.input_tokens for each in used])
    # A cache can only help once the window has been sent several times.
    is_repeated = billed >= max(POOR_CACHE_TOKENS_MIN, 4 * meta.window.tokens)
    found: dict[Attention, bool] = {
        "over_budget": is_over_budget(meta),
        "failing_summaries": run is not None and run.failures > 0,
        "poor_cache": is_repeated and 2 * sum([each.cache_read_tokens for each in used]) < billed,
    }
    return [*[name for name in found if found[name]], *newest_times(meta.history.marked)]


def flags(meta: ContextMeta) -> list[str]:
    """Return what lists can filter a context by, besides its id and its metadata."""
    turn = [] if meta.turn is None else [f"turn {meta.turn.view.state}"]
    days = [day_flag(*newest) for newest in newest_times(meta.history.marked).items()]
    # Each append updates all terms of its context, so only the root of a fork gets one.
    roots = [root_flag(root.id) for root in meta.ancestry.ancestors[:1]]
    # An earlier source has no ancestors, so its forks are searched for under its own id.
    roots += [root_flag(source.id) for source in meta.ancestry.earlier_sources]
    return [*problems(meta), *turn, *days, *dict.fromkeys(roots)]


def root_flag(root_id: str) -> str:
    """Return the flag of all forks that descend from a context with this id."""
    return f"root {root_id}"


def context_size_bytes(meta: ContextMeta, own: Preamble) -> int:
    """Return a context's size for storage limits and metrics. `own` holds the instructions and
    tools that are set on the context, which count too.

    The size is that of one uncompressed copy, so it is the same on all replicas and after a
    restore.
    """
    settings = meta.shown_metadata, meta.config.policy.config, own.instructions, own.tools
    return (
        CONTEXT_BYTES
        + meta.rows.patched_bytes
        + meta.history.size_bytes
        + meta.rows.file_bytes
        + sum(map(len, meta.readers.own.values()))
        + sum([len(each.id) + len(each.uid) for each in meta.ancestry.ancestors])
        + sum([len(each.id) + len(each.uid) for each in meta.ancestry.closed_by])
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
    """Return the messages that are stored inside a context's own archive `record`, rather than in
    the archive's table of messages.

    These are an answer that was still streaming when the context was archived, and any later
    messages. Raises `msgspec.MsgspecError` if the record is invalid.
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
    read = partial(_read_items, stored.extents, stored.speakers, rows)
    window = Window(
        read(stored.closed.count, sys.maxsize),
        UnloadedPrefix(stored.closed, read=read),
        stable_seq=stored.stable_seq,
        stable_count=stored.stable_count,
        rewritten_version=stored.rewritten_version,
        rewrites=stored.rewrites,
        speakers=stored.speakers,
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


def _read_items(
    extents: Sequence[Extent], speakers: int, rows: Rows, start: int, stop: int
) -> list[Item]:
    """Load the slice `[start:stop]` of a window from the database.

    `extents` lists the window's messages by seq, and the callback `rows` fetches their content.
    Raises `RowsGone` if a message no longer exists.
    """
    wanted = extents_between(extents, start, stop)
    ranges = held_ranges(wanted)
    messages = {seq: (body, info_decoder.decode(info)) for seq, body, info in rows(ranges)}
    if len(messages) < sum([last - first + 1 for first, last in ranges]):
        raise RowsGone("The window has just changed; try again.", retry_after_s=1)
    items = restore_items(wanted, messages)
    return [as_spoken(item, speakers) for item in items] if speakers else items
