"""Reads windows of earlier times: at a version, or when a message was the newest."""

from collections.abc import Iterable, Mapping

from context_node.admission.scheduler import in_thread
from context_node.contexts.api.errors import VersionConflict, VersionGone
from context_node.contexts.shard.commands import StoredMessage
from context_node.contexts.shard.context import Context
from context_node.contexts.shard.past_windows import (
    PastWindow,
    RewriteRecord,
    needed_versions,
    past_window,
    read_rewrite,
    whole_extents,
)
from context_node.contexts.shard.shard_state import not_found
from context_node.contexts.window.extents import (
    Extent,
    Unchanged,
    held_ranges,
    restore_items,
    to_extents,
)
from context_node.contexts.window.items import (
    LIVE,
    are_alone,
    info_decoder,
    live_item,
    recent_info,
    stored_tokens,
)
from context_node.contexts.window.window import Window
from context_node.replication.replica import Replica
from context_node.service.history import HistoryReader

MESSAGES_PER_READ = 200

MESSAGES_AT_ONCE = 1_000
"""Number of messages above which a thread makes a window. It takes up to 5 µs for each."""


async def read_past_window(
    histories: HistoryReader, replica: Replica, context: Context, version: int
) -> PastWindow:
    """The window at `version`, and the newest seq at that time. Raises `VersionConflict` for a
    version that the context has not reached, `VersionGone` for one from before a restore or with an
    earlier form of a message, and `ArchiveUnavailable`."""
    meta = context.meta
    if version > meta.version:
        raise VersionConflict(
            f"The context is at version {meta.version}, not yet at {version}.",
            version=meta.version,
            last_seq=meta.last_seq,
        )
    await replica.stored()
    store, ordinal, sources = replica.store, context.ordinal, meta.sources
    found = store.last_rewrite(ordinal, version, sources)
    rewrite: RewriteRecord | None = None
    extents = []
    if found is not None:
        rewrite = read_rewrite(found.record)
        if rewrite.last_seq < 0:
            (oldest, _), *_ = store.rewrites(ordinal, 1, meta.version, sources)
            raise VersionGone(
                f"The context was restored from an archive, which has no windows before version"
                f" {oldest}.",
                oldest_version=oldest,
            )
        extents = _extents(replica, context, rewrite)

    held: list[StoredMessage] = []
    for first, last in held_ranges(extents):
        held += await histories.stored_messages(replica, context, first, last)
    later: list[StoredMessage] = []
    seq = 1 if rewrite is None else rewrite.last_seq + 1
    while seq <= meta.last_seq and (
        not later or info_decoder.decode(later[-1].info).version <= version
    ):
        end = min(meta.last_seq, seq + MESSAGES_PER_READ - 1)
        later += await histories.stored_messages(replica, context, seq, end)
        seq = end + 1
    if replica.context(context.id) is not context:
        raise not_found(context.id)  # It was purged during the read.

    def build() -> PastWindow:
        return past_window(
            version,
            0 if found is None else found.version,
            rewrite,
            extents,
            {row.seq: (row.body, info_decoder.decode(row.info)) for row in held},
            ((row.seq, row.body, info_decoder.decode(row.info)) for row in later),
        )

    # In a thread, because a large window takes up to 0.2 s.
    return await in_thread(build)


def _extents(replica: Replica, context: Context, rewrite: RewriteRecord) -> list[Extent]:
    """The extents of a rewrite's window, with the summaries that earlier rewrites have."""
    others = [
        read_rewrite(record)
        for at in (0, *needed_versions(rewrite))
        for _, record in replica.store.rewrites(context.ordinal, at, at, context.meta.sources)
    ]
    return whole_extents(rewrite, others)


async def read_window_at_message(
    histories: HistoryReader, replica: Replica, context: Context, seq: int
) -> tuple[int, list[Extent], tuple[StoredMessage, ...]]:
    """The window of the time when `seq` was the newest message, for a fork: its extents, and the
    messages at them. With it the newest version at which the context had no later message.

    If the window is not known, because the context was restored since, it is the newest messages
    that the budget takes, and the system messages at the beginning."""
    if not _is_stored(replica, context, seq + 1):
        await replica.stored()
    store, ordinal, meta = replica.store, context.ordinal, context.meta

    async def read(first: int, last: int) -> list[StoredMessage]:
        rows = await histories.stored_messages(replica, context, first, last)
        if len(rows) < last - first + 1:
            raise not_found(context.id)  # it was purged during the read
        return rows

    if not seq:
        return 0, [], ()
    versions = [info_decoder.decode(row.info).version for row in await read(seq, seq + 1)]
    found = store.last_rewrite(ordinal, versions[1], meta.sources)
    while found is not None and read_rewrite(found.record).last_seq > seq:
        found = store.last_rewrite(ordinal, found.version - 1, meta.sources)
    rewrite = None if found is None else read_rewrite(found.record)

    extents: list[Extent] = []
    if rewrite is not None and rewrite.last_seq >= 0:
        extents = _extents(replica, context, rewrite)
        later = range(rewrite.last_seq + 1, seq + 1)
    elif rewrite is None:
        later = range(1, seq + 1)
    else:
        prompt_seq = min(seq, meta.prompt_seq)
        if prompt_seq:
            extents = [Unchanged(1, prompt_seq)]
        first, tokens = seq + 1, 0
        while first > prompt_seq + 1 and tokens <= meta.config.token_budget:
            newest = await read(max(prompt_seq + 1, first - MESSAGES_PER_READ), first - 1)
            tokens += sum(stored_tokens(row.info) for row in newest)
            first = newest[0].seq
        later = range(first, seq + 1)
    rows: dict[int, StoredMessage] = {}
    for held in (*held_ranges(extents), (later.start, seq)):
        rows.update((row.seq, row) for row in await read(*held))
    if len(rows) > MESSAGES_AT_ONCE:
        extents, held_seqs = await in_thread(_with_later, extents, later, rows)
    else:
        extents, held_seqs = _with_later(extents, later, rows)

    # A batch has one version, so a fork within it begins before that.
    batch = store.rewrites(ordinal, versions[0], versions[0], meta.sources)
    is_within = versions[0] == versions[1] or any(
        read_rewrite(record).last_seq > seq for _, record in batch
    )
    version = max(0 if found is None else found.version, versions[0] - is_within)
    return version, extents, tuple(rows[each] for each in sorted(held_seqs))


def _is_stored(replica: Replica, context: Context, seq: int) -> bool:
    """Whether the database has everything that windows up to message `seq` need. A flush takes
    longer than to read them."""
    changes = replica.machine.changes
    owners = {context.ordinal, *(source.ordinal for source in context.meta.sources)}
    return (
        seq < context.tail_from
        and not context.unstored_seq
        and owners.isdisjoint(changes.kept)
        and owners.isdisjoint([ordinal for ordinal, _, _ in changes.rewrites])
    )


def _with_later(
    extents: list[Extent], later: range, rows: Mapping[int, StoredMessage]
) -> tuple[list[Extent], Iterable[int]]:
    """The extents of a window after the messages `later` have joined it, and the seqs of the
    messages that it then has."""
    infos = {seq: recent_info(row.info) for seq, row in rows.items()}
    if all(type(extent) is Unchanged for extent in extents) and are_alone(infos.values()):
        # The window has these messages and nothing else. To build it would double the time of a
        # fork.
        return [*extents, Unchanged(later.start, later.stop - 1)] if later else extents, infos
    window = Window()
    window.replace_items(
        restore_items(extents, {seq: (row.body, infos[seq]) for seq, row in rows.items()})
    )
    for seq in later:
        window.join(live_item(seq, rows[seq].body, infos[seq]))
    return to_extents(window.items), {item.seq for item in window.items if item.kind == LIVE}
