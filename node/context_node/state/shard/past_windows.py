"""Reconstructs earlier versions of a window, to show what a model saw when it answered.

A snapshot is stored whenever a window is compacted or edited. Between snapshots, a window only
grows at its end (see docs/promises.md). So any version can be rebuilt from the preceding snapshot
and the messages appended since.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from context_node.state.api.errors import VersionGone
from context_node.state.records import record_encoder
from context_node.state.shard.branches import Branch
from context_node.state.shard.context import Context
from context_node.state.shard.prompts import Prompt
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
from context_windows.window.speakers import UNNAMED
from context_windows.window.window import Window

LaterMessage = tuple[int, bytes, Info]
"""A message as `(seq, JSON body, details such as its role)`. A past window is reconstructed by
adding such messages to an earlier saved copy of the window."""


class RewriteRecord(msgspec.Struct, frozen=True, array_like=True):
    """A snapshot of a window, saved after it was compacted or edited, so that clients can later see
    what the model saw.

    To save space, summaries and text added by recall are stored only in the first snapshot that
    contains them.
    """

    last_seq: int
    """The context's newest seq when this snapshot of its window was taken.

    A record with -1 only marks that the context was restored from the archive, so its windows
    before that point are unknown.
    """
    extents: list[Extent]
    forced: bool = False
    stable_seq: int = 0
    stable_count: int = 0
    rewritten_version: int = 0
    why: Why = UNCHANGED
    head: int | None = None
    """The seq at which the conversation ended when this window was saved, if the user had gone back
    to an earlier message. None if it ended at the newest message."""
    base_version: int | None = None
    """The version number of the older window from which this one was rebuilt, or None. A window is
    rebuilt when, for example, the user goes back to an earlier answer."""
    uncovered: tuple[Range, ...] = ()
    """The sorted seq ranges whose summaries have been deleted from this snapshot of a window. A
    summary is deleted when one of the messages that it covers is erased."""
    rewrites: tuple[Rewrite, ...] = ()
    open_seqs: tuple[int, ...] = ()
    """The seqs of the messages that were still streaming when this snapshot of the window was
    saved. Includes messages that had no content yet."""
    limits: Limits = Limits()
    """The budget and settings for which the window was built."""
    is_trimmed: bool = False
    """Whether compaction had removed anything from the window by the time of this snapshot."""
    speakers: int = UNNAMED
    prompt: Prompt | None = None
    is_redacted: bool = False
    """Whether an erasure has taken text from this snapshot. Set from revision 6 of the rules on."""

    @property
    def head_seq(self) -> int:
        """The seq of the conversation's last message when this window was saved. That need not be
        the newest message, because the user may have switched back to an earlier answer."""
        return self.last_seq if self.head is None else self.head


encode_rewrite = record_encoder(RewriteRecord)
read_rewrite = msgspec.msgpack.Decoder(RewriteRecord).decode


def rewrite_record(
    context: Context,
    limits: Limits,
    why: Why = UNCHANGED,
    base_version: int | None = None,
    last_seq: int | None = None,
) -> bytes:
    """Encode a snapshot of a context's window, so that the window can be looked up later. Text
    recalled from other chats is left out.

    Args:
        limits: The context's token budget and related settings.
        why: What has changed in the window, and for what reason.
        base_version: If the window was rebuilt from an older snapshot, that one's version.
        last_seq: The newest message that it covers, by default the context's.
    """
    last_seq = context.meta.last_seq if last_seq is None else last_seq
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
            last_seq,
            extents,
            window.forced,
            window.stable_seq,
            stable_count,
            window.rewritten_version,
            why,
            context.meta.tree.head,
            base_version,
            rewrites=window.rewrites,
            open_seqs=tuple(seq for seq in _open_seqs(context) if seq <= last_seq),
            limits=trimmed_for or limits,
            is_trimmed=trimmed_for is not None,
            speakers=window.speakers,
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
    """Encode a placeholder for a context's past windows, which are lost when it is restored from
    the archive.

    The placeholder holds only the current summaries. Windows saved later refer to these instead of
    repeating their text.
    """
    summaries: list[Extent] = [
        extent for extent in context.window_extents() if isinstance(extent, WithBody)
    ]
    return encode_rewrite(RewriteRecord(-1, summaries, speakers=context.window.speakers))


def needed_versions(record: RewriteRecord) -> set[int]:
    """Return the version numbers of the older saved windows that are needed to rebuild the saved
    window `record`.

    To save space, a summary's text is stored only with the first window that contained it.
    """
    return {
        extent.origin[0]
        for extent in record.extents
        if isinstance(extent, WithBody) and extent.body is None
    }


def whole_extents(record: RewriteRecord, others: Iterable[RewriteRecord]) -> list[Extent]:
    """Return the contents of a saved window (`record`), with the text of its summaries filled in.

    To save space, only the first saved window that contains a summary stores its text. Pass those
    earlier windows as `others`.
    """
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
        # An erasure that is still in progress may have removed a summary's text already.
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
    """The seq at which the conversation ended when this window was current. That is usually the
    newest message of the time, unless the user had gone back to an earlier answer."""
    changed: tuple[int, ...] = ()
    """The seqs of its messages that are erased, or have other content now."""
    is_redacted: bool = False
    """Whether an erasure has taken a summary, a quote or passages from it."""


def past_window(
    version: int,
    rewrite: RewriteRecord | None,
    extents: Sequence[Extent],
    messages: Mapping[int, BodyWithInfo],
    later: Iterable[LaterMessage],
    *,
    is_strict: bool = True,
) -> PastWindow:
    """Reconstruct an earlier version of a context's window. Starts from a saved snapshot of the
    window, and adds the messages that were appended up to `version`.

    Args:
        rewrite: The newest snapshot that is not newer than `version`, if any.
        extents: The snapshot's contents: seq ranges and summaries.
        messages: The messages in those ranges, by seq.
        later: The messages appended after the snapshot, read only as far as needed.
        is_strict: If False, a message that has changed since appears as it is now.

    Raises:
        VersionGone: A message has changed, and its old content is no longer stored.
    """
    window = Window(speakers=rewrite.speakers if rewrite else UNNAMED)
    newest = head = 0
    changed = list[int]()

    def check(seq: int, info: Info) -> None:
        if is_strict:
            _check_revision(info, version)
        if info.version > version or not info.parts:
            changed.append(seq)

    for seq, (_, info) in messages.items():
        check(seq, info)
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
        check(seq, info)
        if seq == 1:
            first_version = info.version
        window.join(live_item(seq, body, info))
        newest = head = seq
        if info.version == first_version:  # the first append begins the stable part
            window.mark_stable(newest)
    window.settle()
    return PastWindow(window, newest, head, tuple(changed), bool(rewrite and rewrite.is_redacted))


def are_alone(infos: Iterable[Info]) -> bool:
    """Return whether all these messages are independent of their neighbours, so that they can
    simply be concatenated into a window.

    For example, a tool call is not independent, because it must be paired with its result.
    """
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
