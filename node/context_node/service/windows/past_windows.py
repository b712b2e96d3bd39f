"""Reads windows of earlier times: at a version, or when a message was the head.

Only the last revision of a message that grew is stored. So the versions from its first save to the
one before its last are gone: most versions of a streamed chat. Those before a restore from the
archive are gone too, and in a fork those of other branches. The error names the versions to try
instead.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import count
from typing import NamedTuple

from context_node.admission.scheduler import in_thread, in_thread_if, next_slice
from context_node.contexts.api.errors import VersionConflict, VersionGone
from context_node.contexts.compaction.explanations import first_change
from context_node.contexts.shard.branches import Branch, seqs_in
from context_node.contexts.shard.commands import StoredMessage
from context_node.contexts.shard.context import Context, ContextMeta
from context_node.contexts.shard.hiding import may_reveal, spans, without_derived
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
    Edited,
    Extent,
    Summary,
    Unchanged,
    held_ranges,
    restore_items,
    to_extents,
)
from context_node.contexts.window.items import (
    SUMMARY,
    are_alone,
    info_decoder,
    live_item,
    recent_info,
    stored_tokens,
)
from context_node.contexts.window.ranges import Range, merged, without
from context_node.contexts.window.tombstones import (
    mark_erased_results,
    with_returned,
    with_revision,
    without_messages,
    without_tombstones,
)
from context_node.contexts.window.window import Window
from context_node.messages.rewrites import Rewrite
from context_node.replication.replica import Replica
from context_node.service.history import HistoryReader

MESSAGES_PER_READ = 16
PROMPT_MESSAGES_PER_READ = 4
REWRITES_PER_SLICE = 50

MESSAGES_AT_ONCE = 1_000
"""Number of messages above which a thread makes a window. It takes up to 5 µs for each."""


class WindowAtMessage(NamedTuple):
    """An earlier window, for a fork or a switch of the branch."""

    base_version: int
    """The version of the rewrite that it comes from; 0 if there was none."""
    prompt_seq: int
    extents: list[Extent]
    messages: tuple[StoredMessage, ...]
    """Those at the extents."""
    rewrites: tuple[Rewrite, ...] = ()
    changed_seq: int | None = None
    """Both as in `NewHead`."""


class _Changes(NamedTuple):
    """What an earlier window must learn."""

    revised: Sequence[int]
    """The messages that were open, and have been replaced since."""
    returning: Sequence[Range]
    """They take the place of lost summaries."""
    hidden: Branch
    summaries: Sequence[Summary]
    covered: Branch
    """The messages whose place the `summaries` take."""


class PastWindows:
    """The earlier windows of one context. Reads raise `ArchiveUnavailable`, and `ContextNotFound`
    after a purge."""

    def __init__(self, histories: HistoryReader, replica: Replica, context: Context) -> None:
        self._replica = replica
        self._context = context
        self._read = partial(histories.stored_messages, replica, context)
        self._last_rewrite = partial(replica.store.last_rewrite, context.ordinal)
        self._rewrites = partial(replica.store.rewrites, context.ordinal)

    async def at_version(self, version: int) -> PastWindow:
        """The window at `version`, and the newest seq at that time. Raises `VersionConflict` for a
        version that the context has not reached, and `VersionGone` for one from before a restore or
        with an earlier revision of a message."""
        meta = self._context.meta
        if version > meta.version:
            raise VersionConflict(
                f"The context is at version {meta.version}, not yet at {version}.",
                version=meta.version,
                last_seq=meta.last_seq,
            )
        await self._replica.stored()
        found = self._last_rewrite(version)
        rewrite: RewriteRecord | None = None
        extents = []
        if found is not None:
            rewrite = read_rewrite(found.record)
            if rewrite.last_seq < 0:
                oldest = self.next_known_version(version)
                raise VersionGone(
                    f"The window at version {version} is not stored: it is from before a restore"
                    " from the archive, or of a branch that this fork lacks."
                    f" The next one has {oldest}.",
                    oldest_version=oldest,
                )
            extents = self._extents(rewrite)

        held = await self._read(held_ranges(extents))
        later: list[StoredMessage] = []
        seq = 1 if rewrite is None else rewrite.last_seq + 1
        while seq <= meta.last_seq and (
            not later or info_decoder.decode(later[-1].info).first_version <= version
        ):
            end = min(meta.last_seq, seq + MESSAGES_PER_READ - 1)
            later += await self._read([(seq, end)])
            seq = end + 1
            await next_slice()
        if self._replica.context(self._context.id) is not self._context:
            raise not_found(self._context.id)  # It was purged during the read.

        def build() -> PastWindow:
            return past_window(
                version,
                rewrite,
                extents,
                {row.seq: (row.body, info_decoder.decode(row.info)) for row in held},
                ((row.seq, row.body, info_decoder.decode(row.info)) for row in later),
            )

        # In a thread, because a large window takes up to 0.2 s.
        return await in_thread(build)

    async def at_message(
        self,
        meta: ContextMeta,
        seq: int,
        known: Mapping[int, StoredMessage] | None = None,
        present: Sequence[Extent] = (),
    ) -> WindowAtMessage:
        """The window of the last time when message `seq` was the head, without what `meta` hides.
        It gets the newer summaries of the `present` window that are about its branch. `known` are
        messages that need not be read.

        If the window is not known, because the context was restored since, it is the newest
        messages of the branch that the budget takes, and the system messages at its beginning."""
        if not seq:
            return WindowAtMessage(0, 0, [], ())
        branch, prompt_seq = meta.tree.branch(seq), await self.prompt_seq(seq)
        base_version, rewrite, changed = await self._last_rewrite_on(meta, branch)
        hidden, visible = meta.hidden(prompt_seq), meta.visible(seq, prompt_seq)
        old = [] if rewrite.last_seq < 0 else self._extents(rewrite)
        extents, lost = without_derived(old, hidden, meta.history.provider_summaries)
        await next_slice()
        later = branch.between(max(0, rewrite.head_seq) + 1, seq)
        returning = merged([*rewrite.uncovered, *lost])
        if changed or returning:  # These may be any number of messages.
            too_old = [(prompt_seq + 1, await self._budget_start(visible, prompt_seq) - 1)]
            wanted = without(returning, merged([*too_old, *held_ranges(extents)]))
            returning = [each for bounds in wanted for each in visible.between(*bounds)]
            later = without(later, merged(too_old)) if changed else later
        newer = _newer_summaries(present, extents, base_version, branch.shared_seq(meta.branch))
        shown = Branch(without(spans(self._context.meta.hidden(prompt_seq)), spans(hidden)))
        summaries = [
            each
            for each in newer
            if not may_reveal(each, hidden) and not shown.between(each.first, each.last)
        ]
        covered = without(merged((at.first, at.last) for at in summaries), held_ranges(present))
        await next_slice()
        rows = dict(known or {})
        revised = [at for at in rewrite.open_seqs if await self._version_of(at) > base_version]
        wanted = merged([*held_ranges(extents), *later, *returning, *[(at, at) for at in revised]])
        missing = without(wanted, merged((at, at) for at in rows))
        rows.update((row.seq, row) for row in await self._read(missing))
        rows = {at: rows[at] for at in seqs_in(wanted)}
        gone = without(wanted, visible.ranges)
        changes = _Changes(revised, returning, Branch(gone), summaries, Branch(covered))
        changed += [at + 1 for at in revised if at < rewrite.head_seq]
        changed += [first for first, _ in (*gone, *returning, *covered)]
        if (first := first_change(old, extents)) is not None:
            changed.append(first)
        if meta.sharing.received_seq:  # No record has the quotes of other contexts.
            changed.append(0)
        preamble_version = meta.window.preamble.version
        if preamble_version is None or base_version < max(
            preamble_version, meta.history.erased_version
        ):
            changed.append(0)
        join = partial(_with_later, extents, later, rows, changes)
        extents = await in_thread_if(len(rows) > MESSAGES_AT_ONCE, join)
        messages = tuple(rows[at] for at in seqs_in(held_ranges(extents)))
        changed_seq = min(changed, default=None)
        return WindowAtMessage(
            base_version, prompt_seq, extents, messages, rewrite.rewrites, changed_seq
        )

    async def version_at_message(self, seq: int) -> int:
        """The newest version at which the context had no message after `seq`, which is not its
        newest."""
        if not seq:
            return 0
        if not self._is_stored(seq + 1):
            await self._replica.stored()
        rows = await self._read([(seq, seq + 1)])
        infos = [info_decoder.decode(row.info) for row in rows]
        following = infos[1].first_version
        own = min(infos[0].version, following)
        found = self._last_rewrite(following)
        while found is not None and read_rewrite(found.record).last_seq > seq:
            found = self._last_rewrite(found.version - 1)
        # A batch has one version, so a fork within it begins before that.
        is_within = own == following or any(
            read_rewrite(record).last_seq > seq for _, record in self._rewrites(own, own)
        )
        return max(0 if found is None else found.version, own - is_within)

    async def prompt_seq(self, head: int) -> int:
        """`HistoryMeta.prompt_seq` for the branch that ends at message `head`."""
        meta, branch = self._context.meta, self._context.meta.tree.branch(head)
        prompt_seq = branch.shared_seq(meta.branch)
        if prompt_seq > meta.history.prompt_seq:
            return meta.history.prompt_seq
        while ranges := branch.after(prompt_seq, PROMPT_MESSAGES_PER_READ):
            await self._replica.stored()
            for row in await self._read(ranges):
                info = info_decoder.decode(row.info)
                if not info.is_prompt and not all(part.is_unseen() for part in info.parts):
                    return prompt_seq
                prompt_seq = row.seq
        return prompt_seq

    def next_known_version(self, version: int) -> int:
        """The first version from this one on whose last rewrite is stored."""
        store, context, found = self._replica.store, self._context, self._last_rewrite(version)
        while found is not None and read_rewrite(found.record).last_seq < 0:
            (found,) = store.rewrites(context.ordinal, found.version + 1, context.meta.version, 1)
            version = found.version
        return version

    async def _version_of(self, seq: int) -> int:
        (row,) = await self._read([(seq, seq)])
        return info_decoder.decode(row.info).version

    def _extents(self, rewrite: RewriteRecord) -> list[Extent]:
        """The extents of a rewrite's window, with the summaries that earlier rewrites have."""
        others = [
            read_rewrite(record)
            for at in (0, *needed_versions(rewrite))
            for _, record in self._rewrites(at, at)
        ]
        return whole_extents(rewrite, others)

    async def _last_rewrite_on(
        self, meta: ContextMeta, branch: Branch
    ) -> tuple[int, RewriteRecord, list[int]]:
        """The last rewrite from which the window of a branch can be made, with its version. Also
        the first message behind each later rewrite on the branch that cannot be used."""
        seq, skipped = branch.head, list[int]()
        # It stopped being the head when a message followed it, or with a switch.
        newest = max([seq, *meta.tree.children(seq, meta.last_seq)])
        version = meta.version if seq == meta.head_seq else dict(meta.tree.left).get(seq, 0)
        if not self._is_stored(newest):
            await self._replica.stored()
        version = max(version, await self._version_of(newest))
        undone = Branch(list(meta.history.hiding.undone if meta.history.hiding else ()))
        for number in count(1):
            found = self._last_rewrite(version)
            if found is None:
                break
            rewrite = read_rewrite(found.record)
            head = rewrite.head_seq
            if not found.version:  # It says that the windows before a restore are unknown.
                return 0, rewrite, [0] if rewrite.last_seq < 0 else skipped
            if not head or head in branch:
                if found.version not in undone:
                    return found.version, rewrite, skipped
                skipped.append(head + 1)
            version = found.version - 1
            if number % REWRITES_PER_SLICE == 0:
                await next_slice()
        return 0, RewriteRecord(0, []), skipped

    async def _budget_start(self, branch: Branch, prompt_seq: int) -> int:
        """The first of as many newest messages as the budget takes, behind the system messages at
        the beginning."""
        await self._replica.stored()
        rest = Branch(branch.between(prompt_seq + 1, branch.head))
        first, tokens = branch.head + 1, 0
        while tokens <= self._context.meta.config.token_budget and (
            ranges := rest.before(first, MESSAGES_PER_READ)
        ):
            rows = await self._read(ranges)
            tokens += sum(stored_tokens(row.info) for row in rows)
            first = ranges[0][0]
            await next_slice()
        return first

    def _is_stored(self, seq: int) -> bool:
        """Whether the database has everything that windows up to message `seq` need. A flush
        takes longer than to read them."""
        context, pending = self._context, self._replica.machine.changes.rewrites
        return seq < context.tail_from and all(row[0] != context.ordinal for row in pending)


def _newer_summaries(
    present: Sequence[Extent], earlier: Sequence[Extent], base_version: int, shared_seq: int
) -> list[Summary]:
    """The summaries of the present window that an earlier one can take: they were made after
    `base_version`, end within the messages that both branches share, and split none of its own."""
    own = [each for each in earlier if type(each) is Summary]
    return [
        new
        for new in present
        if type(new) is Summary
        and new.origin[0] > base_version
        and 0 < new.last <= shared_seq
        and not any(
            old.body == new.body
            or old.first < new.first <= old.last
            or old.first <= new.last < old.last
            for old in own
        )
    ]


def _with_later(
    extents: list[Extent],
    later: Sequence[Range],
    rows: Mapping[int, StoredMessage],
    changes: _Changes,
) -> list[Extent]:
    """The extents of a window after the messages `later` have joined it."""
    revised, returning, hidden, summaries, covered = changes
    infos = {seq: recent_info(row.info) for seq, row in rows.items()}
    is_changed = revised or returning or hidden.ranges or summaries
    is_plain = not is_changed and all(type(each) is Unchanged for each in extents)
    if is_plain and are_alone(infos.values()):
        # The window has these messages and nothing else. To build it would double the time of a
        # switch.
        return [*extents, *[Unchanged(*each) for each in later]]
    window = Window()
    messages = {seq: (row.body, infos[seq]) for seq, row in rows.items()}
    # The edits of a message do not fit its later revisions.
    extents = [
        Unchanged(each.seq, each.seq) if type(each) is Edited and each.seq in revised else each
        for each in extents
    ]
    items = earlier = restore_items(extents, messages)
    for seq in revised:
        items = with_revision(items, live_item(seq, *messages[seq]))
    window.replace_items(without_tombstones(items))
    if returning:
        returned = [live_item(seq, *messages[seq]) for seq in seqs_in(returning)]
        window.replace_items(with_returned(window.items, returned))
    joining = [live_item(seq, *messages[seq]) for seq in seqs_in(later)]
    for item in joining:
        window.join(item)
    mark_erased_results(window, [*earlier, *joining])
    items = window.items
    if hidden.ranges:
        items = without_messages(items, lambda seq: seq in hidden)
    if summaries:
        items = [
            item
            for item in items
            if not (
                any(new.first <= item.seq <= new.last for new in summaries)
                if item.kind == SUMMARY
                else item.seq in covered
            )
        ]
        items = with_returned(items, restore_items(summaries, {}))
    return to_extents(items)
