"""Reconstructs earlier versions of a window, to show what a model saw when it answered.

A snapshot is stored whenever a window is compacted or edited. Between snapshots it only grows at
its end (W4), so any version is the last snapshot before it plus the messages appended since.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from context_node.state.api.errors import VersionGone
from context_node.state.records import record_encoder
from context_node.state.shard.branches import Branch
from context_node.state.shard.context import Context
from context_node.state.window.limits import Limits
from context_node.state.window.stored_items import info_decoder, without_shared
from context_node.state.window.tombstones import without_tombstones
from context_windows.compaction.explanations import UNCHANGED, Why
from context_windows.messages.rewrites import Rewrite
from context_windows.window.extents import (
    BodyWithInfo,
    Extent,
    WithBody,
    held_ranges,
    restore_items,
)
from context_windows.window.items import Info, are_plain, live_item
from context_windows.window.ranges import Range
from context_windows.window.window import Window

LaterMessage = tuple[int, bytes, Info]
"""(seq, body, info) of a message that was appended after a window was recorded."""


class RewriteRecord(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot of a window after a compaction or another rewrite. The text of a summary or of
    recalled quotes is stored only in the snapshot that introduced it."""

    last_seq: int
    """The context's newest seq when this snapshot of its window was taken. -1 marks the snapshot of
    a restored context whose earlier windows are unknown."""
    extents: list[Extent]
    forced: bool = False
    stable_seq: int = 0
    stable_count: int = 0
    rewritten_version: int = 0
    why: Why = UNCHANGED
    head: int | None = None
    """The seq at which the chat's active branch ended when this snapshot was taken, or None if that
    was `last_seq`."""
    base_version: int | None = None
    """After a branch switch, the version of the past window from which this window was built."""
    uncovered: tuple[Range, ...] = ()
    """The ascending seq ranges that this snapshot of a window no longer represents, because their
    summary included an erased message and was removed."""
    rewrites: tuple[Rewrite, ...] = ()
    open_seqs: tuple[int, ...] = ()
    """The unfinished messages in the window, including any that were left out for being empty."""
    limits: Limits = Limits()
    """The budget and settings for which the window was built."""
    is_trimmed: bool = False
    """Whether compaction had removed anything from the window."""

    @property
    def head_seq(self) -> int:
        """The seq at which the chat's active branch ended when this snapshot was taken."""
        return self.last_seq if self.head is None else self.head


encode_rewrite = record_encoder(RewriteRecord)
read_rewrite = msgspec.msgpack.Decoder(RewriteRecord).decode


def rewrite_record(
    context: Context, limits: Limits, why: Why = UNCHANGED, base_version: int | None = None
) -> bytes:
    """Encode a snapshot of the context's window at its current version, under the current `limits`.
    Quotes from other contexts are left out."""
    version, window = context.meta.version, context.window
    trimmed_for = context.meta.window.trimmed_for
    own, stable_count = context.window_extents(), window.stable_count
    if context.meta.sharing.received_seq:
        own, stable_count = without_shared(own, stable_count)
    # A summary's text is stored once, in the record of the version that introduced it.
    extents = [
        msgspec.structs.replace(extent, body=None)
        if isinstance(extent, WithBody) and extent.origin[0] != version
        else extent
        for extent in own
    ]
    return encode_rewrite(
        RewriteRecord(
            context.meta.last_seq,
            extents,
            window.forced,
            window.stable_seq,
            stable_count,
            window.rewritten_version,
            why,
            context.meta.tree.head,
            base_version,
            rewrites=window.rewrites,
            open_seqs=_open_seqs(context),
            limits=trimmed_for or limits,
            is_trimmed=trimmed_for is not None,
        )
    )


def _open_seqs(context: Context) -> tuple[int, ...]:
    if not context.meta.opened:
        return ()
    held = Branch(held_ranges(context.window_extents()))
    return tuple(
        seq
        for seq in [each.seq for each in context.meta.opened]
        if seq in held
        or (
            context.meta.is_visible(seq)
            and all(
                part.is_unseen() for part in info_decoder.decode(context.recent_row(seq)[2]).parts
            )
        )
    )


def restored_record(context: Context) -> bytes:
    """Encode the snapshot that stands in for the earlier windows of a context restored from the
    archive. Stored as version 0, it marks those windows as unknown, and holds the text of the
    current summaries for later snapshots to refer to."""
    summaries: list[Extent] = [
        extent for extent in context.window_extents() if isinstance(extent, WithBody)
    ]
    return encode_rewrite(RewriteRecord(-1, summaries))


def needed_versions(record: RewriteRecord) -> set[int]:
    """Return the versions of the earlier window snapshots that hold the text of this snapshot's
    summaries."""
    return {
        extent.origin[0]
        for extent in record.extents
        if isinstance(extent, WithBody) and extent.body is None
    }


def whole_extents(record: RewriteRecord, others: Iterable[RewriteRecord]) -> list[Extent]:
    """Return the contents of a window snapshot, with the text of its summaries filled in from
    `others`. A summary is left out if an erasure that is still in progress has removed its text."""
    bodies = {
        extent.origin: extent.body
        for other in others
        for extent in other.extents
        if isinstance(extent, WithBody) and extent.body is not None
    }
    return [
        msgspec.structs.replace(extent, body=_recounted(bodies[extent.origin], extent.tokens))
        if isinstance(extent, WithBody) and extent.body is None
        else extent
        for extent in record.extents
        if not isinstance(extent, WithBody) or extent.body is not None or extent.origin in bodies
    ]


def _recounted(body: bytes, tokens: int) -> bytes:
    """Return a summary's JSON with its `token_count` set to `tokens`."""
    fields = msgspec.json.decode(body)
    if fields["token_count"] == tokens:
        return body
    return msgspec.json.encode({**fields, "token_count": tokens})


class PastWindow(NamedTuple):
    """A window as it was at an earlier version."""

    window: Window
    last_seq: int
    """The context's newest seq when it had this window, or 0 if it had no messages."""
    head_seq: int
    """The seq at which the chat's active branch ended when it had this window."""


def past_window(
    version: int,
    rewrite: RewriteRecord | None,
    extents: Sequence[Extent],
    messages: Mapping[int, BodyWithInfo],
    later: Iterable[LaterMessage],
) -> PastWindow:
    """Reconstruct a context's window as it was at `version`.

    `rewrite` is the last snapshot up to that version, if any, and `extents` and `messages` are its
    contents. `later` yields the messages appended after it, and is read only as far as needed.

    Raises `VersionGone` if a message has been updated since, because only its last revision is
    stored.
    """
    window = Window()
    newest = head = 0
    for _, info in messages.values():
        _check_revision(info, version)
    if rewrite is not None:
        newest, head = rewrite.last_seq, rewrite.head_seq
        window.replace_items(without_tombstones(restore_items(extents, messages)))
        window.forced = rewrite.forced
        window.stable_seq = rewrite.stable_seq
        window.stable_count = min(rewrite.stable_count, window.count)  # fewer after an erasure
        window.rewritten_version, window.rewrites = rewrite.rewritten_version, rewrite.rewrites
    first_version = None
    for seq, body, info in later:
        if info.first_version > version:
            break
        _check_revision(info, version)
        if seq == 1:
            first_version = info.version
        window.join(live_item(seq, body, info))
        newest = head = seq
        if info.version == first_version:  # the first append begins the stable part
            window.mark_stable(newest)
    window.settle()
    return PastWindow(window, newest, head)


def are_alone(infos: Iterable[Info]) -> bool:
    """Return whether each message can be added to a window independently: it has no tool calls or
    results, did not arrive out of order, and does not begin with a blank part."""
    for info in infos:
        parts = info.parts
        if not parts or parts[0].blank or info.precedes or not are_plain(parts):
            return False
    return True


def _check_revision(info: Info, version: int) -> None:
    if info.version > version:
        raise VersionGone(
            f"At version {version} a message had other content, which is not stored; read the"
            " window at a later version, or add nearest=earlier or nearest=later.",
            earlier_version=info.first_version - 1,
            later_version=info.version,
        )
