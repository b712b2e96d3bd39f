"""Winds back what apps have set on a context: its status, metadata, members and settings."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from context_node.cli.backup.rewind.backed_up import BackedUp
from context_node.cli.backup.rewind.timeline import Timeline
from context_node.state.api.patched_metadata import PatchedRow
from context_node.state.shard import write_times as parts
from context_node.state.shard.commands import PolicySpec
from context_node.state.shard.context import ACTIVE, TOMBSTONED, Config, ContextMeta
from context_node.state.shard.erasures import erased_seqs
from context_node.state.shard.member_records import store_members
from context_node.state.shard.members import OWNER, VISIBILITY, member_fields, split_members
from context_node.state.shard.sharing import OPT_OUT_KEY
from context_node.state.shard.titles import GENERATED, TYPED
from context_windows.messages.parts import encode_json


def recorded_parts(meta: ContextMeta, timeline: Timeline) -> list[int]:
    """Return the parts whose earlier values follow from the record of their changes alone."""
    members = member_fields(msgspec.json.decode(meta.shown_metadata))
    pins = map(parts.pin_part, timeline.former_pins(meta.last_seq))
    return [parts.STATUS, parts.RETENTION, *map(parts.metadata_part, members), *pins]


def rewind_status(meta: ContextMeta, timeline: Timeline, backed_up: BackedUp | None) -> None:
    was_deleted = (meta.status == TOMBSTONED) != timeline.is_flipped(parts.STATUS)
    is_deleted_later = (meta.tombstoned_at_ms or 0) > timeline.target_ms
    if not was_deleted or (is_deleted_later and not timeline.is_complete):
        meta.status, meta.tombstoned_at_ms, meta.purge_after_ms = ACTIVE, None, None
        meta.ancestry = replace(meta.ancestry, closed_forks=False)
    elif parts.STATUS in timeline.later:
        times = [change.at_ms for change in timeline.earlier if change.part == parts.STATUS]
        meta.status, meta.tombstoned_at_ms = TOMBSTONED, max(times, default=timeline.target_ms)
        meta.purge_after_ms = None
        if backed_up is not None and backed_up.meta.tombstoned_at_ms == meta.tombstoned_at_ms:
            meta.purge_after_ms = backed_up.meta.purge_after_ms


def rewind_metadata(meta: ContextMeta, timeline: Timeline, backed_up: BackedUp | None) -> None:
    """Wind back the metadata, the members and their own fields."""
    latest, members = split_members(meta.shown_metadata)
    older = None if backed_up is None else split_members(backed_up.meta.shown_metadata)[0]
    fields = _rewound(latest, older, timeline, parts.metadata_part)
    if older is None and not timeline.is_complete:
        fields = {name: fields[name] for name in fields if name not in (TYPED, GENERATED)}
    # No erasure would find a chat without its owner.
    if OWNER in latest and timeline.age(parts.metadata_part(OWNER)) != "added":
        fields.setdefault(OWNER, latest[OWNER])
    if latest.get(OPT_OUT_KEY) in (False, "false"):  # The erasure of a member sets it too.
        fields[OPT_OUT_KEY] = latest[OPT_OUT_KEY]
    if fields.get(GENERATED) != latest.get(GENERATED):
        _rewind_title(meta, fields, backed_up)
    if fields.get(VISIBILITY) != latest.get(VISIBILITY):
        closed_by = () if backed_up is None else backed_up.meta.ancestry.closed_by
        meta.ancestry = replace(meta.ancestry, closed_by=closed_by)
    _rewind_own_fields(meta, timeline, backed_up)
    # An erased member is not among the latest ones, and so never returns.
    earlier_members = {
        name: is_in != timeline.is_flipped(parts.metadata_part(name))
        for name, is_in in members.items()
        if timeline.age(parts.metadata_part(name)) != "added"
    }
    store_members(meta, fields, earlier_members)


def rewound_patches(
    rows: Sequence[PatchedRow], meta: ContextMeta, timeline: Timeline, backed_up: BackedUp | None
) -> list[PatchedRow]:
    """Return the patched metadata of a context's messages at the target time."""
    latest = {row.seq: row.members for row in rows}
    older = None if backed_up is None else backed_up.patched
    patched = _rewound(latest, older, timeline, parts.patched_part)
    erased = set(erased_seqs(meta.history.erasures))
    return [PatchedRow(seq, 1, patched[seq]) for seq in sorted(patched.keys() - erased)]


def rewind_settings(meta: ContextMeta, timeline: Timeline, backed_up: BackedUp | None) -> None:
    """Without a backup, the latest settings stay, because a context cannot do without any. Only the
    retention is known from the record."""
    retention, age = meta.config, timeline.age(parts.RETENTION)
    if backed_up is not None and age != "unchanged":
        retention = backed_up.meta.config
    # An incomplete record has only the oldest value that it knows, so the backup comes first.
    if (former := timeline.former_retention) and (timeline.is_complete or backed_up is None):
        retention = replace(retention, retention=former[0], retention_floor=former[1])
    if backed_up is not None and timeline.age(parts.SETTINGS) != "unchanged":
        older = backed_up.meta
        if older.config.tokenizer != meta.config.tokenizer:
            meta.history.recounted_seq = meta.last_seq
        meta.config, meta.overridden = older.config, older.overridden
        meta.approvals = older.approvals
    kept = {"retention": retention.retention, "retention_floor": retention.retention_floor}
    meta.config = replace(meta.config, **kept)
    meta.overridden = meta.overridden and replace(meta.overridden, **kept)


def rewound_preamble(latest: bytes, timeline: Timeline, backed_up: BackedUp | None) -> bytes:
    """Return a context's own instructions and tools at the target time, encoded."""
    older = None if backed_up is None else {parts.PREAMBLE: backed_up.preamble}
    return _rewound({parts.PREAMBLE: latest}, older, timeline, int).get(parts.PREAMBLE, b"")


def with_default_policy(config: Config) -> Config:
    sources = config.sources and replace(config.sources, names_policy=False)
    return replace(config, policy=PolicySpec(), sources=sources)


def _rewound[Key, Value](
    latest: Mapping[Key, Value],
    older: Mapping[Key, Value] | None,
    timeline: Timeline,
    part_of: Callable[[Key], int],
) -> dict[Key, Value]:
    """Return values as of the target time. `older` is None if no backup has the context."""
    values = {}
    for key in {**latest, **(older or {})}:
        match timeline.age(part_of(key)):
            case "unchanged":
                source = latest
            case "added":
                source = {}
            case "overwritten":
                source = older or {}
            case "unknown":
                source = latest if older is None else older
        if key in source:
            values[key] = source[key]
    return values


def _rewind_title(meta: ContextMeta, fields: dict[str, Any], backed_up: BackedUp | None) -> None:
    """The backup's generated title returns only if its question has not been lost since."""
    made_from: tuple[int, ...] = ()
    if backed_up is not None and GENERATED in fields:
        now, then = meta.history, backed_up.meta.history
        lost = {*now.title.lost, *erased_seqs(now.erasures)} - {*erased_seqs(then.erasures)}
        made_from = then.title.made_from
        if lost.intersection(made_from or lost):
            del fields[GENERATED]
    meta.history.title = replace(meta.history.title, made_from=made_from)


def _rewind_own_fields(meta: ContextMeta, timeline: Timeline, backed_up: BackedUp | None) -> None:
    older = None if backed_up is None else backed_up.meta.readers
    for user in sorted({*meta.readers.own, *(older.own if older else ())}):
        own = meta.readers.own_of(user), None if older is None else older.own_of(user)
        fields = _rewound(*own, timeline, partial(parts.own_part, user))
        meta.readers = meta.readers.with_own(user, encode_json(fields))
