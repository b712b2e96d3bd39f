"""Winds one archived context back to a target time."""

import dataclasses
from collections.abc import Container
from contextlib import aclosing
from typing import NamedTuple

from msgspec.structs import replace

from context_node.cli.archive.uploader import Restorable, history_pages, patched_rows
from context_node.cli.backup.rewind import fields, windows
from context_node.cli.backup.rewind.backed_up import BackedUp
from context_node.cli.backup.rewind.history import HistoryCut
from context_node.cli.backup.rewind.timeline import Timeline
from context_node.jobs.archive.reader import ArchiveReader
from context_node.jobs.backup.copies import new_window
from context_node.jobs.backup.row_checks import parse_preamble
from context_node.state.apply.chat_previews import replace_lost
from context_node.state.shard import write_times as parts
from context_node.state.shard.commands import NEWEST
from context_node.state.shard.context import ContextMeta, WindowRecord, adopt_preamble
from context_node.state.window.stored_items import info_decoder
from context_windows.messages.rewrites import Rewrite
from context_windows.window.extents import cut_after


class Rewound(NamedTuple):
    """A context at the target time."""

    context: Restorable | None
    """None if the backup's state of it is the nearest."""
    is_exact: bool


async def rewind(
    archive: ArchiveReader,
    latest: Restorable,
    timeline: Timeline,
    backed_up: BackedUp | None,
    policies: Container[str],
) -> Rewound:
    """Wind back a context that was written after the target time. `policies` are the names of
    those that existed then.

    Raises `ContextFailed`, `ArchiveError` or one of the exceptions in `MALFORMED`.
    """
    cut = HistoryCut(timeline.target_ms)
    async with aclosing(history_pages(archive, latest)) as pages:
        async for first, page in pages:
            for seq, message in enumerate(page, first):
                cut.add(seq, message)
    version = windows.version_at(cut, timeline)
    if backed_up is not None:
        # The backup also has the past windows and the idempotency keys.
        between = timeline.written_since(backed_up.meta)
        has_changes = bool(timeline.earlier if between is None else between)
        is_same = version <= backed_up.meta.version and not has_changes
        if is_same or cut.last_seq < backed_up.meta.last_seq:
            return Rewound(None, is_same and timeline.is_complete)

    meta = latest.meta.copy()
    fields.rewind_status(meta, timeline, backed_up)
    fields.rewind_metadata(meta, timeline, backed_up)
    preamble = _rewind_settings(meta, latest.preamble, timeline, backed_up, policies)
    has_other_settings = (meta.config, preamble) != (latest.meta.config, latest.preamble)
    is_window_same = meta.version <= version and not (cut.dropped or has_other_settings)
    window, is_rebuilt = latest.window, False
    if not is_window_same or latest.last_seq < meta.last_seq or meta.status > latest.meta.status:
        meta = windows.cut_meta(meta, cut, timeline, backed_up)
        window, is_rebuilt = _window(meta, latest, cut, timeline, backed_up, has_other_settings)
    _rewind_times(meta, cut, timeline)

    patched = await patched_rows(archive, latest)
    patched = fields.rewound_patches(patched, meta, timeline, backed_up)
    unsealed = {seq: one for seq, one in latest.unsealed.items() if seq <= cut.last_seq}
    context = dataclasses.replace(
        latest,
        meta=meta,
        window=window,
        last_seq=cut.last_seq,
        unsealed=unsealed,
        preamble=preamble,
        replaced=cut.emptied,
        patched=[row for row in patched if row.seq not in cut.emptied],
        is_rebuilt=is_rebuilt,
    )
    await _find_preview(archive, context)
    recorded = fields.recorded_parts(latest.meta, timeline)
    return Rewound(context, timeline.is_exact(backed_up.meta if backed_up else None, recorded))


def _rewind_settings(
    meta: ContextMeta,
    latest_preamble: bytes,
    timeline: Timeline,
    backed_up: BackedUp | None,
    policies: Container[str],
) -> bytes:
    """Returns the context's own instructions and tools."""
    latest_config = meta.config
    fields.rewind_settings(meta, timeline, backed_up)
    if (ref := meta.config.policy.ref) is not None and ref not in policies:
        meta.config = fields.with_default_policy(meta.config)
    if meta.overridden and (ref := meta.overridden.policy.ref) and ref not in policies:
        meta.overridden = fields.with_default_policy(meta.overridden)
    preamble = fields.rewound_preamble(latest_preamble, timeline, backed_up)
    if (meta.config, preamble) != (latest_config, latest_preamble):
        # The next call must send its settings again, and the policy must be applied again.
        meta.settings_hash, meta.window.policy_generation = "", 0
        meta.rows.preamble_revision = meta.revision if preamble else 0
        adopt_preamble(meta, parse_preamble(preamble))
        meta.window.preamble = replace(meta.window.preamble, version=meta.version)
    return preamble


def _window(
    meta: ContextMeta,
    latest: Restorable,
    cut: HistoryCut,
    timeline: Timeline,
    backed_up: BackedUp | None,
    has_other_settings: bool,
) -> tuple[WindowRecord, bool]:
    """Return the window for a history that was cut, and whether the cluster must rebuild it."""
    old, version = latest.window, windows.version_at(cut, timeline)
    has_only_grown = old.rewritten_version <= version and not (cut.emptied or has_other_settings)
    if has_only_grown and (earlier := cut_after(old.extents, cut.last_seq)) is not None:
        return replace(
            new_window(earlier, meta.version, old.speakers), rewrites=old.rewrites
        ), False
    extents = windows.rebuild_basis(meta, old.extents, cut, timeline, backed_up)
    # No model has seen this window, so none takes its reasoning back.
    rewrites = (Rewrite(0, cut.last_seq, meta.version),)
    return replace(new_window(extents, meta.version, old.speakers), rewrites=rewrites), True


def _rewind_times(meta: ContextMeta, cut: HistoryCut, timeline: Timeline) -> None:
    target_ms = timeline.target_ms
    if meta.updated_at_ms > target_ms:
        changes = [each.at_ms for each in timeline.earlier if each.part != parts.STATUS]
        versions = [each.at_ms for each in timeline.earlier_versions]
        meta.updated_at_ms = max([meta.created_at_ms, cut.written_at_ms, *changes, *versions])
    meta.history.marked = tuple(mark for mark in meta.history.marked if mark.at_ms <= target_ms)
    meta.written = timeline.record()


async def _find_preview(archive: ArchiveReader, context: Restorable) -> None:
    """Give a context that has lost its preview the first question of its branch."""
    meta = context.meta
    async with aclosing(history_pages(archive, context)) as pages:
        while not meta.history.preview.seq and (found := await anext(pages, None)):
            first, page = found
            questions = (
                (seq, message.body)
                for seq, message in enumerate(page, first)
                if info_decoder.decode(message.info).role == "user"
            )
            replace_lost(meta, questions, NEWEST)
