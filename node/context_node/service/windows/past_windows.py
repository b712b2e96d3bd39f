"""Reconstructs the window that a context had at some point in the past.

After a change such as a compaction, a snapshot of the window is stored (a `RewriteRecord`). A past
window is rebuilt from the preceding snapshot and the messages appended after it.

`VersionGone` is raised if the data no longer exists. For example, the window may have held a
partial answer that the full answer has since overwritten.
"""

from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import count
from typing import NamedTuple

from context_node.admission.scheduler import in_thread, in_thread_if, next_slice
from context_node.cluster.replication.replica import Replica
from context_node.service.history import HistoryReader
from context_node.service.lookups import same_context
from context_node.service.windows.refills import (
    NewestMessages,
    Replacement,
    Rewritten,
    Wanted,
    replacements_in,
    replacements_since,
    without_replaced_entries,
)
from context_node.state.api.errors import VersionConflict, VersionGone
from context_node.state.shard.branches import Branch, seqs_in
from context_node.state.shard.commands import Rules, StoredMessage
from context_node.state.shard.context import Context, ContextMeta
from context_node.state.shard.erasures import erased_seqs, omitted
from context_node.state.shard.hiding import Hidden, may_reveal, spans, without_derived
from context_node.state.shard.past_windows import (
    PastWindow,
    RewriteRecord,
    are_alone,
    needed_versions,
    past_window,
    read_rewrite,
    whole_extents,
)
from context_node.state.shard.shard_state import not_found
from context_node.state.window.limits import Limits
from context_node.state.window.stored_items import info_decoder, recent_info
from context_node.state.window.tombstones import (
    mark_erased_results,
    with_returned,
    with_revision,
    without_entries,
    without_messages,
    without_tombstones,
)
from context_windows.compaction.explanations import first_change
from context_windows.compaction.plan import Plan, share
from context_windows.messages.rewrites import Rewrite
from context_windows.window.extents import (
    Edited,
    Extent,
    Summary,
    Unchanged,
    held_ranges,
    restore_items,
    to_extents,
)
from context_windows.window.items import GREETED_PROMPT_MAX, live_item, may_precede_prompt
from context_windows.window.ranges import Range, merged, without
from context_windows.window.speakers import UNNAMED
from context_windows.window.synthetic_items import SummaryItem
from context_windows.window.window import Window

MESSAGES_PER_READ = 16
PROMPT_MESSAGES_PER_READ = 4
REWRITES_PER_SLICE = 50

MESSAGES_AT_ONCE = 1_000
"""An earlier window with more messages than this is reconstructed in a thread instead of on the
event loop. Each message takes up to 5 µs."""


class WindowAtMessage(NamedTuple):
    """A window reconstructed as it was at an earlier message, so that the chat can continue from
    there, for example after the user has edited a question."""

    base_version: int
    """The version number of the saved earlier window from which this one was rebuilt, or 0 if it
    was built from the messages alone."""
    prompt_seq: int
    extents: list[Extent]
    messages: tuple[StoredMessage, ...]
    """The stored messages that the window contains."""
    rewrites: tuple[Rewrite, ...] = ()
    changed_seq: int | None = None
    trimmed_for: Limits | None = None
    """The token budget and other limits that this window was compacted to fit. None if no message
    has been removed or shortened."""
    is_refill: bool = False
    """Whether this window was rebuilt from the history for other settings, which can bring dropped
    messages back. If so, it may exceed its token budget, and the caller must compact it."""
    too_old: tuple[Range, ...] = ()
    hidden: tuple[Range, ...] = ()
    """The seq ranges of the messages that were left out of this window because a client has hidden
    them from the model."""
    speakers: int = UNNAMED
    """`Window.speakers` of the newest saved window on the branch."""


class _Changes(NamedTuple):
    """What has happened to a chat's messages since a snapshot of its window was taken, such as
    being hidden or summarized. Used to build a new window from that snapshot."""

    revised: Sequence[int]
    """The seqs of the messages that are outdated in a window's snapshot, because they were still
    streaming when the snapshot was taken."""
    returning: Sequence[Range]
    """The seq ranges of messages to put back into the window, for example because their summary has
    been removed."""
    hidden: Branch
    summaries: Sequence[Summary]
    covered: Branch
    """The seqs to leave out when a window is rebuilt from an older saved copy, because summaries
    have since replaced those messages."""


class PastWindows:
    """Reconstructs the earlier windows of one context. Its methods raise `ArchiveUnavailable` if
    the archive is needed but down, and `ContextNotFound` if the context has been erased."""

    def __init__(self, histories: HistoryReader, replica: Replica, context: Context) -> None:
        self._replica = replica
        self._context = context
        self._read = partial(histories.stored_messages, replica, context)
        self._last_rewrite = partial(replica.store.last_rewrite, context.ordinal)
        self._rewrites = partial(replica.store.rewrites, context.ordinal)

    async def at_version(self, version: int, left_out: Collection[int] | None = None) -> PastWindow:
        """Reconstruct the window as it was when the context had this version number. With
        `left_out`, those messages are missing, and others that have changed appear as they are now.

        Raises:
            VersionConflict: The context has not reached that version.
            VersionGone: That window is not stored. It predates a restore from the archive, is on a
                branch that this fork lacks, or held an earlier revision of a streamed message.
        """
        meta = self._context.meta
        if version > meta.version:
            raise VersionConflict(
                f"The context is at version {meta.version}, not yet at {version}.",
                version=meta.version,
                last_seq=meta.last_seq,
            )
        await self._replica.flusher.stored()
        # Capture the streaming messages now. A save during the read would overwrite the revisions
        # that this version needs.
        context = self._context
        opened = {at.seq: StoredMessage(*context.recent_row(at.seq)) for at in context.meta.opened}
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
        if same_context(self._replica, context) is None:
            raise not_found(context.id)  # It was purged during the read.
        held, later = ([opened.get(row.seq, row) for row in rows] for rows in (held, later))
        if left_out:
            held, later = (
                [omitted(at) if at.seq in left_out else at for at in rows] for rows in (held, later)
            )

        def build() -> PastWindow:
            return past_window(
                version,
                rewrite,
                extents,
                {row.seq: (row.body, info_decoder.decode(row.info)) for row in held},
                ((row.seq, row.body, info_decoder.decode(row.info)) for row in later),
                is_strict=left_out is None,
            )

        # In a thread, because a large window takes up to 0.2 s.
        return await in_thread(build)

    async def at_message(
        self,
        meta: ContextMeta,
        seq: int,
        known: Mapping[int, StoredMessage] | None = None,
        present: Sequence[Extent] = (),
        wanted: Wanted | None = None,
    ) -> WindowAtMessage:
        """Reconstruct the window from the time when `seq` was the chat's last message.

        If that window was not saved, build one from the chat's history. Messages that a user has
        since hidden from the model are left out.

        Args:
            known: Messages that are already in memory, by seq.
            present: The current window's contents, whose summaries may be reused.
            wanted: The settings, such as the token budget, to build the window for.
        """
        if not seq:
            return WindowAtMessage(0, 0, [], ())
        branch, prompt_seq = meta.tree.branch(seq), await self.prompt_seq(seq)
        hidden, visible = meta.hidden(prompt_seq), meta.visible(seq, prompt_seq)
        count_max = wanted.plan.items_max if wanted else Rules().window_items_max
        said = _after_prompt(meta, branch, prompt_seq)
        newest = NewestMessages(self._read, said, seq, visible, count_max)

        # Begin with a saved window, less whatever would reveal a message that is hidden now.
        (base_version, rewrite), passed, changed = await self._base(meta, branch, newest, wanted)
        is_refill = wanted is not None and (wanted.is_change or not _serves(rewrite, wanted))
        is_refill |= bool(passed)
        old = [] if rewrite.last_seq < 0 else self._extents(rewrite)
        extents, lost = without_derived(old, hidden, meta.history.provider_summaries)
        await next_slice()

        # Decide which summaries stay, and which older messages return.
        later = branch.between(max(0, rewrite.head_seq) + 1, seq)
        returning = merged([*rewrite.uncovered, *lost])
        newer = _newer_summaries(present, extents, base_version, branch.shared_seq(meta.branch))
        replacements, tokens = replacements_in(newer, present), meta.config.token_budget
        if wanted is not None and is_refill:
            stays, tokens = await _staying(meta, wanted.plan, newest), wanted.reach_tokens
            replacements = replacements_since(extents, reversed(passed), stays, replacements)
            extents = without_replaced_entries(extents, replacements, meta.window.by_hand)
            if not _serves(rewrite, wanted):  # There is no better window to begin with.
                extents, evicted = _untrimmed(meta, extents, rewrite, stays)
                returning = merged([*returning, *evicted])
        too_old, unnamed = list[Range](), list[Range]()
        if changed or returning:  # These may be any number of messages.
            too_old = merged([(prompt_seq + 1, await newest.start(tokens) - 1)])
            lacking = without(returning, merged([*too_old, *held_ranges(extents)]))
            returning = [each for bounds in lacking for each in visible.between(*bounds)]
            # The earlier records name what the base window has lost, except for its summaries.
            unnamed = [(at.first, at.last) for at in old if type(at) is Summary]
            unnamed += [*rewrite.uncovered, *(later if changed else ())]
            later = without(later, too_old) if changed else later
        replacements = self._valid_replacements(replacements, hidden, prompt_seq)
        summaries = [summary for each in replacements for summary in each.summaries]
        covered = merged(bounds for each in replacements for bounds in each.covered)
        await next_slice()

        # Read those messages, and add them to the saved window.
        revised = [at for at in rewrite.open_seqs if await self._version_of(at) > base_version]
        needed = merged([*held_ranges(extents), *later, *returning, *[(at, at) for at in revised]])
        at_hand = {row.seq: row for row in newest.rows}
        if known and not is_refill:  # The `known` messages do not say with which append they came.
            at_hand.update(known)
        rows = await self._read_missing(needed, at_hand)
        gone = without(needed, visible.ranges)
        changes = _Changes(revised, returning, Branch(gone), summaries, Branch(covered))
        is_cut = bool(changed) and any(visible.between(*each) for each in too_old)
        changed += [each.record.head_seq + 1 for each in passed]
        changed += _changed_seqs(meta, Rewritten(base_version, rewrite), changes)
        if (first := first_change(old, extents)) is not None:
            changed.append(first)
        join = partial(_with_later, extents, later, rows, changes)
        extents = await in_thread_if(len(rows) > MESSAGES_AT_ONCE, join)
        messages = tuple(rows[at] for at in seqs_in(held_ranges(extents)))
        trimmed_for = rewrite.limits if rewrite.is_trimmed else None
        if wanted is not None and (is_cut or not _serves(rewrite, wanted) or rewrite.uncovered):
            trimmed_for = wanted.limits
        changed_seq = min(changed, default=None)
        erased = merged((at, at) for at in erased_seqs(meta.history.erasures))
        left_out = without(too_old, without(too_old, without(merged(unnamed), erased)))
        return WindowAtMessage(
            base_version,
            prompt_seq,
            extents,
            messages,
            rewrite.rewrites,
            changed_seq,
            trimmed_for,
            is_refill,
            tuple(left_out),
            tuple(gone),
            (passed[0].record if passed else rewrite).speakers,
        )

    async def version_at_message(self, seq: int) -> int:
        """Return the version that the context had just before message `seq + 1` was appended. That
        message must exist.

        Used when a chat is copied up to message `seq`.
        """
        if not seq:
            return 0
        await self._store_rewrites()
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
        """Return the seq at which a chat's opening system messages end, or 0 if it has none.

        An edited chat has several branches. This reads the one that ends at seq `head`.
        """
        meta, branch = self._context.meta, self._context.meta.tree.branch(head)
        shared_seq, known_seq = branch.shared_seq(meta.branch), meta.history.prompt_seq
        if shared_seq == head >= known_seq or shared_seq > max(known_seq, GREETED_PROMPT_MAX):
            return known_seq
        # Before that limit, the shared messages may end with a greeting.
        prompt_seq = seq = shared_seq if shared_seq > GREETED_PROMPT_MAX else 0
        while ranges := branch.after(seq, PROMPT_MESSAGES_PER_READ):
            for row in await self._read(ranges):
                info = info_decoder.decode(row.info)
                is_unseen = all(part.is_unseen() for part in info.parts)
                if info.is_prompt or (is_unseen and prompt_seq == seq):
                    prompt_seq = row.seq
                elif row.seq >= GREETED_PROMPT_MAX or not may_precede_prompt(info.role, info.parts):
                    return prompt_seq
                seq = row.seq
        return prompt_seq

    def next_known_version(self, version: int) -> int:
        """Return the first version of the context, from `version` on, for which we can tell what
        the window held.

        Some past windows are unknown in a context that was copied or restored from the archive.
        """
        store, context, found = self._replica.store, self._context, self._last_rewrite(version)
        while found is not None and read_rewrite(found.record).last_seq < 0:
            (found,) = store.rewrites(context.ordinal, found.version + 1, context.meta.version, 1)
            version = found.version
        return version

    def _valid_replacements(
        self, replacements: Sequence[Replacement], hidden: list[Hidden], prompt_seq: int
    ) -> list[Replacement]:
        """Drop the summaries that could reveal a `hidden` message, or that cover a message which
        is just being shown again."""
        shown = Branch(without(spans(self._context.meta.hidden(prompt_seq)), spans(hidden)))
        return [
            each
            for each in replacements
            if not may_reveal(summary := each.summaries[0], hidden)
            and not shown.between(summary.first, summary.last)
        ]

    async def _read_missing(
        self, needed: Sequence[Range], at_hand: dict[int, StoredMessage]
    ) -> dict[int, StoredMessage]:
        """Return the `needed` messages by seq, and read only those that are not `at_hand`."""
        missing = without(needed, merged((at, at) for at in at_hand))
        rows = at_hand | {row.seq: row for row in await self._read(missing)}
        return {at: rows[at] for at in seqs_in(needed)}

    async def _version_of(self, seq: int) -> int:
        (row,) = await self._read([(seq, seq)])
        return info_decoder.decode(row.info).version

    def _extents(self, rewrite: RewriteRecord) -> list[Extent]:
        """Return the full contents of `rewrite`, a snapshot of a past window.

        A summary's text is stored only in the first snapshot that contains it, so missing texts are
        read from earlier snapshots.
        """
        others = [
            read_rewrite(record)
            for at in (0, *needed_versions(rewrite))
            for _, record in self._rewrites(at, at)
        ]
        return whole_extents(rewrite, others)

    async def _base(
        self, meta: ContextMeta, branch: Branch, newest: NewestMessages, wanted: Wanted | None
    ) -> tuple[Rewritten, list[Rewritten], list[int]]:
        """Choose a saved window as the starting point for reconstructing what the model saw earlier
        in a chat.

        `branch` is the conversation up to that point. `wanted` gives the preferred settings, such
        as the token budget.

        Returns:
            - The chosen window.
            - Newer windows that were passed over for having other settings, newest first.
            - The seqs at which a saved window is missing or unusable. The reconstruction
              may be inexact from there on.
        """
        undone = Branch(list(meta.history.hiding.undone if meta.history.hiding else ()))
        passed, skipped = list[Rewritten](), list[int]()
        async for found in self._rewrites_on(meta, branch):
            version, record = found
            # The older snapshots are lost, so the window may differ from its very start.
            if record.last_seq < 0:
                skipped += [] if passed else [0]
                passed = passed or [found]
                break
            # This snapshot lacks messages that were hidden then, but no longer are.
            if version in undone:
                skipped.append(record.head_seq + 1)
                continue
            if wanted is None or wanted.limits.match(record.limits):
                return found, passed, skipped
            if not (record.is_trimmed or passed or wanted.is_change):
                return found, passed, skipped
            passed.append(found)
            if record.why.command == "rebuild":  # It has undone the summaries of all before it.
                break
            if await newest.start(wanted.reach_tokens, record.head_seq) > record.head_seq:
                break
        else:
            passed.append(Rewritten(0, RewriteRecord(0, [])))
        # No record matches the settings. Prefer the newest that has lost nothing, or else take the
        # oldest.
        whole = (at for at, each in enumerate(passed) if not each.record.is_trimmed)
        position = next(whole, len(passed) - 1)
        return passed[position], passed[:position], skipped

    async def _rewrites_on(self, meta: ContextMeta, branch: Branch) -> AsyncIterator[Rewritten]:
        """Yield the saved copies of a chat's past windows, newest first.

        Editing a message creates an alternative version of the chat, called a branch. Only the
        windows of `branch` are yielded.

        A final item with a negative `last_seq` means that older windows were lost in a restore.
        """
        seq = branch.head
        # It stopped being the head when a message followed it, or with a switch.
        newest = max([seq, *meta.tree.children(seq, meta.last_seq)])
        version = meta.version if seq == meta.head_seq else dict(meta.tree.left).get(seq, 0)
        await self._store_rewrites()
        version = max(version, await self._version_of(newest))
        for number in count(1):
            if version < 0 or (found := self._last_rewrite(version)) is None:
                return
            record, version = read_rewrite(found.record), found.version - 1
            if not found.version or not record.head_seq or record.head_seq in branch:
                yield Rewritten(found.version, record)
            if number % REWRITES_PER_SLICE == 0:
                await next_slice()

    async def _store_rewrites(self) -> None:
        """Wait until all of the context's past windows are written to the database, so that they
        can be queried."""
        # Flush only if necessary, because a flush takes longer than the read.
        if any(row[0] == self._context.ordinal for row in self._replica.machine.changes.rewrites):
            await self._replica.flusher.stored()


def _after_prompt(meta: ContextMeta, branch: Branch, prompt_seq: int) -> Branch:
    """Return the messages that follow the system prompt and the last clearing of the chat."""
    cleared_seq = meta.history.hiding.cleared_seq if meta.history.hiding else 0
    return Branch(branch.between(max(prompt_seq, cleared_seq) + 1, branch.head))


def _untrimmed(
    meta: ContextMeta,
    extents: Sequence[Extent],
    base: RewriteRecord,
    stays: Callable[[Summary], bool],
) -> tuple[list[Extent], list[Range]]:
    """Undo the trimming of the saved window `base`, whose contents are `extents`.

    Returns the window with its messages at full length, and the seq ranges that may return to it
    because no remaining summary covers them.
    """
    kept = [_uncut(at) for at in extents if type(at) is not Summary or stays(at)]
    summarized = [(at.first, at.last) for at in kept if type(at) is Summary]
    # A rebuild undoes all that clients had replaced. What they have replaced since comes with its
    # own summary, unless that was written after this fork or on another branch.
    by_hand = () if base.why.command == "rebuild" else meta.window.by_hand
    return kept, without([(1, base.head_seq)], merged([*summarized, *by_hand]))


def _changed_seqs(meta: ContextMeta, base: Rewritten, changes: _Changes) -> list[int]:
    """Return the seqs at which a rebuilt window differs from the saved window `base`. A 0 means
    that it may differ from its very start."""
    ranges = *changes.hidden.ranges, *changes.returning, *changes.covered.ranges
    changed = [first for first, _ in ranges]
    changed += [at + 1 for at in changes.revised if at < base.record.head_seq]
    preamble_version = meta.window.preamble.version
    if (
        meta.sharing.received_seq  # No record has the quotes of other contexts.
        or preamble_version is None
        or base.version < max(preamble_version, meta.history.erased_version)
    ):
        changed.append(0)
    return changed


def _serves(record: RewriteRecord, wanted: Wanted) -> bool:
    """Return whether a snapshot of an earlier window (`record`) can be reused with the `wanted`
    token limits. It cannot if it was shortened to fit different limits."""
    return not record.is_trimmed or wanted.limits.match(record.limits)


def _uncut(extent: Extent) -> Extent:
    """Undo any truncation or pinning of a message in a window. If `extent` is not a modified
    message, it is returned as it is."""
    return Unchanged(extent.seq, extent.seq) if type(extent) is Edited else extent


async def _staying(
    meta: ContextMeta, plan: Plan, newest: NewestMessages
) -> Callable[[Summary], bool]:
    """Return a predicate that says which summaries to keep when a window is rebuilt, for example
    for a larger budget.

    An automatic summary is dropped if the original messages now fit. A summary written by the app
    is always kept.
    """
    start = 0
    if plan.strategy.compactor is not None:
        start = await newest.start(share(plan.budget, plan.trigger_ratio)) + 1
    return lambda it: it.last < start or not without([(it.first, it.last)], meta.window.by_hand)


def _newer_summaries(
    present: Sequence[Extent], earlier: Sequence[Extent], base_version: int, shared_seq: int
) -> list[Summary]:
    """Return the summaries that stay valid when a chat is rewound, for example to edit a question.

    A rewind goes back to a past window. A summary written since then can be reused if it covers
    only messages that remain in the chat.

    Args:
        present: The contents of the current window.
        earlier: The contents of the past window.
        base_version: The version of the past window.
        shared_seq: The last message that remains in the chat.
    """
    own = [each for each in earlier if type(each) is Summary]
    # A summary must be newer than the earlier window, cover only shared messages, and neither
    # repeat nor partly overlap one of that window's own summaries.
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
    """Build an up-to-date window from an earlier snapshot of it.

    Args:
        extents: The snapshot's contents.
        later: The seq ranges of the newer messages to append.
        rows: The old and new messages, by seq.
        changes: What else has changed, such as which messages are now hidden.
    """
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
        items = window.items
        for bounds in returning:
            items = without_entries(items, bounds)
        window.replace_items(with_returned(items, returned))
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
                any(new.first <= item.to_seq and item.seq <= new.last for new in summaries)
                if type(item) is SummaryItem
                else item.seq in covered
            )
        ]
        items = with_returned(items, restore_items(summaries, {}))
    return to_extents(items)
