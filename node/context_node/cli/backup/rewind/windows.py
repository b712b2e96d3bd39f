"""Winds back a context's branches, its hidden messages and its window."""

from collections.abc import Iterable

from msgspec.structs import replace

from context_node.cli.backup.rewind.backed_up import BackedUp
from context_node.cli.backup.rewind.history import HistoryCut
from context_node.cli.backup.rewind.timeline import Timeline
from context_node.jobs.backup.copies import meta_upto
from context_node.state.api.usage import add_usage
from context_node.state.apply.switches import pinned_seqs
from context_node.state.shard.branches import Branch
from context_node.state.shard.context import ContextMeta, Preview
from context_node.state.shard.hiding import Hidden, Hiding, without_derived
from context_node.state.shard.write_times import summary_part
from context_windows.window.extents import (
    Edited,
    Extent,
    Listed,
    Summary,
    Unchanged,
    held_ranges,
)
from context_windows.window.ranges import Range, merged, without


def version_at(cut: HistoryCut, timeline: Timeline) -> int:
    """Return the newest version that the window is known to have had by the target time."""
    return max([cut.version, *[each.version for each in timeline.earlier_versions]])


def cut_meta(
    latest: ContextMeta, cut: HistoryCut, timeline: Timeline, backed_up: BackedUp | None
) -> ContextMeta:
    """Return a context's state with the history of the target time. It has no turn."""
    meta = meta_upto(latest, cut.last_seq, _head(latest, cut, timeline))
    history, window = meta.history, meta.window
    if meta.head_seq not in latest.branch:
        history.prompt_seq = max([0, *[seq for seq in cut.prompt_seqs if seq in meta.branch]])
    history.hiding = _hiding(meta, cut, timeline, backed_up)
    history.size_bytes = cut.size_bytes
    for tokens, usage in cut.dropped:
        history.tokens = max(0, history.tokens - tokens)
        history.usage = history.usage if usage is None else add_usage(history.usage, usage, -1)
    if history.preview.seq in cut.emptied:
        history.preview = Preview()
    history.began_at_ms = history.began_at_ms if cut.last_seq else 0
    meta.last_message_at_ms = cut.inserted_at_ms or meta.created_at_ms
    meta.sharing = replace(meta.sharing, withheld_seq=min(meta.sharing.withheld_seq, cut.last_seq))
    window.run = None
    window.unsummarized = tuple(Branch([*window.unsummarized]).between(1, cut.last_seq))
    window.by_hand = tuple(Branch([*window.by_hand]).between(1, cut.last_seq))
    return meta


def rebuild_basis(
    meta: ContextMeta,
    extents: list[Extent],
    cut: HistoryCut,
    timeline: Timeline,
    backed_up: BackedUp | None,
) -> list[Extent]:
    """Return what the cluster builds a new window from: the system prompt, the pins, and the
    summaries that were written by the target time. It adds the newest messages that fit.

    Args:
        meta: The result of `cut_meta`.
        extents: The latest window.
    """
    empty = merged([(seq, seq) for seq in cut.empty_seqs])
    visible, kept = Branch(without(meta.visible().ranges, empty)), list[Extent]()
    former = timeline.former_pins(cut.last_seq)
    latest_pins = {*meta.tree.pins, *pinned_seqs(extents)}
    all_pins = {seq for seq in {*latest_pins, *former} if former.get(seq, True)}
    for extent in extents:
        match extent:
            case Unchanged(first, last):
                kept += _with_pins(visible.between(first, last), all_pins)
            case Edited(seq) if seq in visible:
                kept += _with_pins([(seq, seq)], all_pins)
            case Listed():
                kept += extent.with_entries(lambda entry: entry.seq in visible)
    held = Branch(held_ranges(kept))
    outside = sorted(all_pins.intersection({*meta.tree.pins, *former}))
    pins = [seq for seq in outside if seq in visible and seq not in held]
    meta.tree = replace(meta.tree, pins=tuple(seq for seq in outside if seq not in visible))
    prompt = [seq for seq in cut.prompt_seqs if seq in visible and seq not in held]
    return [
        *[Unchanged(seq, seq) for seq in prompt if seq not in pins],
        *map(_pinned, pins),
        *_summaries(meta, extents, version_at(cut, timeline), timeline, backed_up),
        *kept,
    ]


def _head(latest: ContextMeta, cut: HistoryCut, timeline: Timeline) -> int:
    """Return the last message of the branch that readers saw at the target time."""
    head = cut.last_seq
    if timeline.earlier_versions:
        newest = timeline.earlier_versions[-1]
        head = newest.chosen_seq if newest.version >= cut.last_first_version else head
    elif not (cut.dropped or timeline.later_versions):
        head = latest.chosen_seq
    return Branch(latest.tree.branch(head).between(1, cut.last_seq)).head


def _hiding(
    meta: ContextMeta, cut: HistoryCut, timeline: Timeline, backed_up: BackedUp | None
) -> Hiding | None:
    if (latest := meta.history.hiding) is None:
        return None
    later = [each.version for each in timeline.later_versions]
    first_later = min([cut.later_version or meta.version + 1, *later])

    def earlier(entries: Iterable[Hidden]) -> tuple[Hidden, ...]:
        return tuple(each for each in entries if each.version < first_later)

    hiding = replace(latest, hidden=earlier(latest.hidden), cleared=earlier(latest.cleared))
    # Only the backup knows which messages were hidden in a period that has ended since.
    older = backed_up and backed_up.meta.history.hiding
    if older and first_later - 1 in Branch([*latest.undone]):
        older = older.up_to(cut.last_seq, meta.version)
        for each in older.hidden:
            hiding = hiding.with_hidden([each[:2]], each.version, each.newest_seq)
        if older.cleared_seq > hiding.cleared_seq:
            hiding = replace(hiding, cleared=older.cleared)
    return hiding


def _summaries(
    meta: ContextMeta,
    extents: list[Extent],
    version: int,
    timeline: Timeline,
    backed_up: BackedUp | None,
) -> list[Summary]:
    """If a later summary has replaced those of the target time, the backup's take their place."""

    def is_earlier(summary: Summary) -> bool:
        age = timeline.age(summary_part(summary.first, summary.last))
        return summary.origin[0] <= version or age == "unchanged"

    kept = [*filter(is_earlier, _usable_summaries(meta, extents))]
    if backed_up is not None and backed_up.meta.history.erasures == meta.history.erasures:
        covered = Branch(merged([(each.first, each.last) for each in kept]))
        older = _usable_summaries(meta, backed_up.window.extents)
        kept += [each for each in older if not covered.between(each.first, each.last)]
    return sorted(kept, key=lambda summary: summary.first)


def _usable_summaries(meta: ContextMeta, extents: list[Extent]) -> list[Summary]:
    harmless, _ = without_derived(extents, meta.hidden())
    summaries = [each for each in harmless if type(each) is Summary]
    return [each for each in summaries if not each.last or each.last in meta.branch]


def _with_pins(ranges: list[Range], pins: set[int]) -> list[Extent]:
    """Return the extents for some messages, in their order."""
    inside = sorted(seq for seq in pins if seq in Branch(ranges))
    others = without(ranges, merged([(seq, seq) for seq in inside]))
    by_seq: dict[int, Extent] = {first: Unchanged(first, last) for first, last in others}
    by_seq |= {seq: _pinned(seq) for seq in inside}
    return [by_seq[seq] for seq in sorted(by_seq)]


def _pinned(seq: int) -> Edited:
    return Edited(seq, True, (), (), None)
