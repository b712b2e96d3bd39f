"""Erases a message in all contexts that share its row, with everything that was made from it.

This is the only command that changes stored rows. So the caller stores all changes before it and
directly after it, and the command reads the database (`StoredRows`). docs/design/erasure.md has the
reasons.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from context_node.contexts.api.results import Appended, CommandResult, Done, Rewritten
from context_node.contexts.apply.archive_marks import bring_back
from context_node.contexts.apply.basis import model_basis
from context_node.contexts.apply.checks import awaits_erasures, check_seq, check_whole
from context_node.contexts.apply.erased_windows import (
    Loss,
    extents_left,
    own_summaries,
    past_records,
    uncounted,
    uncovered,
    window_left,
)
from context_node.contexts.apply.files import drop_files
from context_node.contexts.apply.patched_metadata import clear_row
from context_node.contexts.apply.recounts import by_item, recounted_item, upper_bound
from context_node.contexts.compaction.plan import compact
from context_node.contexts.compaction.run_state import rewritten
from context_node.contexts.shard import previews
from context_node.contexts.shard.changes import rowid
from context_node.contexts.shard.commands import EraseMessage, StoredMessage
from context_node.contexts.shard.context import ACTIVE, TOMBSTONED, Context
from context_node.contexts.shard.erasures import Erasure, all_left, erased_seqs, is_outdated
from context_node.contexts.shard.idempotency import Found
from context_node.contexts.shard.past_windows import encode_rewrite
from context_node.contexts.shard.shard_state import Event, ShardState, compaction_event, not_found
from context_node.contexts.shard.sources import owner_of
from context_node.contexts.shard.stored_rows import StoredRows
from context_node.contexts.window.items import Item
from context_node.contexts.window.ranges import merged


def erase(
    state: ShardState, command: EraseMessage, found: Found
) -> tuple[CommandResult, Event | None]:
    """Apply an erasure. Raises an `ApiError`; the state is then unchanged."""
    context = state.existing(command)
    if context.meta.incarnation != command.incarnation:
        raise not_found(context.id)
    if not awaits_erasures(context.meta):
        check_whole(context)
    check_seq(context.meta, command.seq)
    assert found.rows is not None
    family = _Family(state, command, found.rows)
    events = [family.erase_in(each) for each in found.sharing if not family.is_done(each)]
    result = Rewritten(context.meta.version)
    if not events:
        return result, None
    state.erased_messages += 1
    return result, replace(events[0], others=events[1:])


class _Family:
    """One erasure in the contexts that share the message. Each shared row is written once."""

    def __init__(self, state: ShardState, command: EraseMessage, rows: StoredRows) -> None:
        self._state = state
        self._command = command
        self._rows = rows
        self._messages: set[tuple[int, int]] = set()
        """(ordinal, seq) of the rows that are done."""
        self._rewrites: set[tuple[int, int]] = set()
        """The same by (ordinal, version)."""

    def is_done(self, context: Context) -> bool:
        """Whether the message was erased before. A backup that ran during that time may have the
        record of a fork from after it, and the row of its source from before."""
        seq, meta = self._command.seq, context.meta
        if seq not in erased_seqs(meta.erasures):
            return False
        rows = self._rows.messages(context.ordinal, [(seq, seq)], meta.sources)
        return not is_outdated([StoredMessage(*row) for row in rows], meta.erasures)

    def erase_in(self, context: Context) -> Event:
        """Erase the message in one context."""
        meta, command = context.meta, self._command
        loss = Loss.of(context, command.seq)
        self._note(context, loss)
        self._erase_messages(context, loss)
        drop_files(self._state, context, loss.seq)
        versions = self._erase_past_windows(context, loss)
        patched = self._rows.patched(context.ordinal, loss.seq)
        self._erase_keys(context, loss, versions, was_patched=patched is not None)
        archived = command.archived if context.id == command.context_id else ()
        self._rewrite_window(context, loss, all_left(archived, meta.erasures))
        if patched is not None:
            clear_row(self._state, context, patched)
        self._state.record_erasure(context, command.actor, loss.seq)
        return replace(compaction_event(context), kind="message_erased", first_seq=loss.seq)

    def _note(self, context: Context, loss: Loss) -> None:
        meta = context.meta
        if loss.seq == meta.open_seq:
            meta.open_revision, meta.has_cut_bounds = None, False
        meta.tree = replace(meta.tree, pins=tuple(at for at in meta.tree.pins if at != loss.seq))
        for seq in loss.seqs:
            previews.forget(meta, seq)
        if meta.pending_erasures:
            meta.pending_erasures = tuple(at for at in meta.pending_erasures if at != loss.seq)
            if not meta.pending_erasures:
                meta.status = ACTIVE if meta.tombstoned_at_ms is None else TOMBSTONED
        revision = meta.revision + 1
        # The open message is in no archive yet, and its next form is the client's to choose.
        sealed = [seq for seq in loss.seqs[1:] if seq != meta.open_seq]
        meta.erasures += (
            Erasure(loss.seq, revision),
            *[Erasure(seq, revision, is_whole=False) for seq in sealed],
        )
        meta.provider_summaries = tuple(
            seq for seq in meta.provider_summaries if seq not in loss.seqs
        )

    def _erase_messages(self, context: Context, loss: Loss) -> None:
        meta, changes = context.meta, self._state.changes
        for seq in loss.seqs:
            owner = owner_of(context.ordinal, meta.sources, seq)
            if (owner, seq) in self._messages:
                continue
            self._messages.add((owner, seq))
            if seq == loss.seq:
                changes.erased_messages.append(rowid(owner, seq))
            if seq != meta.open_seq:
                changes.erased_ids.append((owner, seq))
            for row in self._rows.messages(owner, [(seq, seq)]):  # none if it is trimmed
                new = loss.left(StoredMessage(*row))
                changes.messages.append((rowid(owner, seq), new.body, new.info))
        changes.erased_owners.update(source.ordinal for source in meta.sources)

    def _erase_past_windows(self, context: Context, loss: Loss) -> set[int]:
        """Returns the versions of the rewrites that gave an erased summary."""
        meta = context.meta
        versions: set[int] = set()
        for owner, version, head, old in past_records(context, self._rows):
            if (lost := loss.on(meta.tree.branch(head))) is None:
                continue
            versions.update(each.origin[0] for each in own_summaries(old) if lost.is_in(each))
            extents = extents_left(old.extents, lost)
            if extents != old.extents and (owner, version) not in self._rewrites:
                self._rewrites.add((owner, version))
                ranges = merged([*old.uncovered, *uncovered(old.extents, lost)])
                new = replace(old, extents=extents, uncovered=tuple(ranges))
                self._state.changes.rewrites.append((owner, version, encode_rewrite(new)))
        return versions

    def _erase_keys(
        self, context: Context, loss: Loss, versions: set[int], *, was_patched: bool
    ) -> None:
        """Remove the digests of the requests that had some of the erased text."""
        for key, result in self._rows.keys(context.ordinal):
            match result:
                case Appended(first_seq, last_seq):
                    is_erased = any(first_seq <= seq <= last_seq for seq in loss.seqs)
                case Rewritten(version):
                    is_erased = version in versions
                case Done():  # It does not say which message was patched.
                    is_erased = was_patched
                case _:
                    is_erased = False
            if is_erased:
                self._state.changes.erased_keys.append((context.ordinal, key))

    def _rewrite_window(
        self,
        context: Context,
        loss: Loss,
        archived: Sequence[StoredMessage],
    ) -> None:
        """It is a rewrite also if the window stays as it is: that ends what was prepared for the
        window before, such as a summary that is being written."""
        state, meta, window = self._state, context.meta, context.window
        plan = state.plan(context, self._command.rules)
        if (lost := loss.on(meta.branch)) is not None:
            items = window_left(context, lost, plan, self._rows, archived)
            window.replace_items(self._counted(context, items))
            window.is_discount_due = True  # an earlier summary of a provider may count again
        context.recounted = None
        meta.version += 1
        context.mark_rewritten(meta.version, 0, meta.last_seq)
        meta.run = rewritten(meta.run, (0, meta.last_seq))
        outcome = compact(window, plan)
        bring_back(state, context, archived)
        state.note_rewrite(context, outcome, "erasure")
        state.touch(context)

    def _counted(self, context: Context, items: Sequence[Item]) -> list[Item]:
        """The items with counts for the context's model. The leader may have expected other ones.
        They get upper bounds, because busy forks could make an erasure stale for ever."""
        basis, recounts = self._command.recounts.get(context.id, (None, ()))
        known = by_item(recounts if basis == model_basis(context.meta.config) else ())
        new = {
            item: recounted_item(item, known.get((item.kind, item.seq)) or [upper_bound(item)])
            for item in uncounted(context, items)
        }
        return [new.get(item, item) for item in items]
