"""Loads old messages from the history so that they can return to a window, for example after the
budget was raised, a message was pinned, or the user switched branches.

The messages come from memory, the database or the archive, without erased content (H8). Those that
were appended under an earlier model get new token counts (W1).

Loading takes time. So the caller first captures the window's state with `window_basis` and puts
that into its command, which is then rejected if the window was rewritten in the meantime.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise

from msgspec.structs import replace

from context_node.admission.scheduler import in_thread_if, next_slice, reserve_memory
from context_node.cluster.replication.local_history import ROWS_PER_QUERY
from context_node.cluster.replication.replica import Replica
from context_node.service.history import HistoryReader
from context_node.service.preparation import tools_in_force
from context_node.service.windows.past_windows import PastWindows
from context_node.service.windows.refills import Wanted
from context_node.state.api.errors import ArchiveUnavailable, ContextNotFound
from context_node.state.apply.erasures import RETURNING_BYTES_MAX
from context_node.state.apply.pins import find_unit, newest_callers, with_unit
from context_node.state.apply.recounts import recounted_items
from context_node.state.apply.rewrites import restored_item
from context_node.state.apply.switches import pinned_seqs, told_ranges, whole_messages
from context_node.state.shard.branches import Branch, seqs_in
from context_node.state.shard.commands import FoundCall, NewHead, Recount, Rules, StoredMessage
from context_node.state.shard.context import (
    LONG_ITEMS,
    Context,
    ContextMeta,
    calibration,
    messages_budget,
)
from context_node.state.window.fitting import Fitting
from context_node.state.window.limits import limits_of
from context_node.state.window.stored_items import encode_info, recent_info
from context_windows.compaction.explanations import first_change
from context_windows.compaction.plan import WINDOW_BYTES_MAX, Plan
from context_windows.messages.parts import RESULT
from context_windows.window.extents import Extent, held_ranges, restore_items, to_extents
from context_windows.window.items import Item, MessageItem, edited
from context_windows.window.preambles import Preamble
from context_windows.window.ranges import Range, merged, without
from context_windows.window.returns import CALL_REACH, CALLS_MAX, UNIT_REACH
from context_windows.window.synthetic_items import MarkerItem
from context_windows.window.units import opens_call
from context_windows.window.window import Window

UNIT_SIDE_BYTES_MAX = WINDOW_BYTES_MAX // 4
"""How many bytes to search on each side of a message for its matching tool calls and results."""


REPLAYED_HERE_MAX = 50
"""Rebuilding a window replays its messages one by one, compacting as needed. With more messages
than this, the replay runs in a thread instead of on the event loop."""

Recounter = Callable[[Sequence[Item], str, str, bytes], Awaitable[tuple[Recount, ...]]]
"""A function that counts the tokens of window items, given a tokenizer, a model and the tools."""


class WindowLoader:
    """Loads old messages for the windows on one node. Unless noted, methods raise
    `ArchiveUnavailable`, or `ContextNotFound` if the context is purged during the read."""

    def __init__(self, histories: HistoryReader, recount: Recounter, rules: Rules) -> None:
        self.histories = histories
        self._recount = recount
        self._rules = rules

    async def newest(
        self, replica: Replica, context: Context, branch: Branch
    ) -> list[StoredMessage]:
        """Return enough of a branch's newest messages to fill a window, oldest first."""
        messages: list[StoredMessage] = []
        tokens = size = 0
        end = branch.head + 1
        while (
            (ranges := branch.before(end, ROWS_PER_QUERY))
            and tokens <= context.meta.config.token_budget
            and len(messages) < self._rules.window_items_max
            and size < RETURNING_BYTES_MAX
        ):
            rows = await self.histories.stored_messages(replica, context, ranges)
            messages[:0] = rows = await self._counted(replica, context, rows)
            tokens += sum(restored_item(row).tokens for row in rows)
            size += sum(len(row.body) for row in rows)
            end = ranges[0][0]
            await next_slice()
        return messages

    async def unit(
        self, replica: Replica, context: Context, branch: Branch, seq: int, call_id: str = ""
    ) -> tuple[StoredMessage, ...]:
        """Load message `seq` together with its matching tool calls or results on `branch`. They
        enter a window only together, because providers reject one without the other."""
        near = Branch(branch.around(seq, UNIT_REACH))
        around: list[StoredMessage] = []
        for is_before in (True, False):
            size, edge = 0, seq
            while size < UNIT_SIDE_BYTES_MAX and (
                ranges := near.before(edge, ROWS_PER_QUERY)
                if is_before
                else near.after(edge - 1, ROWS_PER_QUERY)
            ):
                rows = await self.histories.stored_messages(replica, context, ranges)
                around = rows + around if is_before else around + rows
                size += sum(len(row.body) for row in rows)
                edge = ranges[0][0] if is_before else ranges[-1][1] + 1
                await next_slice()
        return tuple(await self._counted(replica, context, find_unit(around, seq, call_id)))

    async def with_results(self, replica: Replica, context: Context, seq: int) -> list[int]:
        """Return `seq` and the seqs of the messages that contain only results of its tool calls."""
        meta = context.meta
        (row,) = await self.histories.stored_messages(replica, context, [(seq, seq)])
        if not (ids := {each.call_id for each in recent_info(row.info).parts if opens_call(each)}):
            return [seq]
        head = meta.head_seq if seq in meta.branch else meta.tree.newest_leaf(seq, meta.last_seq)
        unit = await self.unit(replica, context, meta.tree.branch(head), seq)
        return [seq] + [
            row.seq
            for row in unit
            if all(at.kind == RESULT and at.call_id in ids for at in recent_info(row.info).parts)
        ]

    async def with_late_answers(self, replica: Replica, context: Context, seq: int) -> int:
        """Return the seq from which a new branch after message `seq` should really continue.

        A user may send message `seq` while the previous question is still being answered. That
        answer is then stored after `seq`, but belongs before it. In this case the answer's last seq
        is returned, so that the new branch keeps the answer.
        """
        meta, last = context.meta, seq
        while 0 < last < meta.last_seq and meta.tree.parent(last + 1) == last:
            (row,) = await self.histories.stored_messages(replica, context, [(last + 1, last + 1)])
            info = recent_info(row.info)
            is_result = last > seq and any(part.kind == RESULT for part in info.parts)
            if not (0 < info.precedes <= seq or is_result):
                break
            last += 1
        return last

    async def calls(
        self, replica: Replica, context: Context, branch: Branch, call_ids: Sequence[str]
    ) -> tuple[FoundCall, ...]:
        """Load tool calls that have left the window, because their results have now arrived and
        need them.

        Searches the branch's newest `CALL_REACH` messages. Returns one entry for each call id,
        which has no messages if the call was not found or the archive is down.
        """
        await reserve_memory(context.meta.history.size_bytes)
        units: dict[str, tuple[StoredMessage, ...]] = dict.fromkeys(call_ids, ())
        searched = Branch(branch.before(branch.head + 1, CALL_REACH))
        wanted, end = set(call_ids[:CALLS_MAX]), branch.head + 1
        with suppress(ArchiveUnavailable, ContextNotFound):  # The proposal reports a purge.
            while wanted and (ranges := searched.before(end, ROWS_PER_QUERY)):
                rows = await self.histories.stored_messages(replica, context, ranges)
                for call_id, seq in newest_callers(rows, wanted).items():
                    units[call_id] = await self.unit(replica, context, branch, seq, call_id)
                    wanted.remove(call_id)
                end = ranges[0][0]
                await next_slice()
        return tuple(FoundCall(call_id, unit) for call_id, unit in units.items())

    async def new_head(self, replica: Replica, context: Context, seq: int) -> NewHead:
        """Load what a context needs to continue from message `seq`, as when a user edits a message
        or goes back to another branch. That is the window as it was at that message, with today's
        pins and token counts. See docs/design/windows.md."""
        if seq != context.meta.head_seq:
            await replica.load_window(context.id)
        # Checked again, because the head may have moved during the load.
        if seq == context.meta.head_seq:
            return NewHead(seq)
        return await self.window_at(replica, context, replica.machine.live_meta(context), seq)

    async def window_at(
        self,
        replica: Replica,
        context: Context,
        meta: ContextMeta,
        seq: int,
        changed: Preamble | None = None,
    ) -> NewHead:
        """Build the window for a chat that ends at message `seq`, using the settings and the list
        of hidden messages in `meta`. Await `Replica.load_window` first.

        If the settings are being changed, pass the context's new instructions and tools as
        `changed`.
        """
        past, config = PastWindows(self.histories, replica, context), meta.config
        rules = replica.rules_in_force(self._rules)
        plan = replica.machine.build_plan(config, messages_budget(meta), rules)
        limits = limits_of(plan, context.window, config.model, config.tokenizer, calibration(meta))
        present, items = [*map(replace, context.window_extents())], context.window.items_from(0)
        as_stored = partial(_as_stored, items, meta.tree.branch(seq))
        held = await in_thread_if(len(items) > LONG_ITEMS, as_stored)
        wanted = Wanted(plan, limits, is_change=changed is not None)
        window = await past.at_message(meta, seq, held, present, wanted)
        extents, changes = window.extents, [window.changed_seq]
        branch = meta.visible(seq, window.prompt_seq)
        # Pins belong to messages, so the current pins replace those of the earlier window.
        pins = {each for each in (*meta.tree.pins, *pinned_seqs(present)) if each in branch}
        rows = {row.seq: row for row in window.messages}
        if pins != pinned_seqs(extents):
            items = _with_pins(await _items_at(extents, rows), pins)
            for pin in sorted(pins - {item.seq for item in items if type(item) is MessageItem}):
                unit = await self.unit(replica, context, branch, pin)
                rows.update((row.seq, StoredMessage(row.seq, row.body, row.info)) for row in unit)
                items = with_unit(items, unit, pin) or items
            changes.append(first_change(extents, extents := to_extents(items)))
        own = context.preamble if changed is None else changed
        tools = tools_in_force(replica, config, own.tools)
        extents = await self.counted_extents(replica, meta, tools, extents, rows.values())
        trimmed_for, evicted, skipped = window.trimmed_for, list[Range](), list[Range]()
        if window.is_refill:
            replay = partial(_replayed, await _items_at(extents, rows), rows, plan)
            if replayed := await in_thread_if(len(rows) > REPLAYED_HERE_MAX, replay):
                changes.append(first_change(extents, replayed[0]))
                (extents, evicted, skipped), trimmed_for = replayed, limits
        kept = seqs_in(held_ranges(extents))
        return NewHead(
            seq,
            extents,
            tuple(rows[at] for at in kept if at not in held),
            window.prompt_seq,
            window.base_version,
            window.rewrites,
            min([at for at in changes if at is not None], default=None),
            trimmed_for,
            tuple(evicted),
            tuple(skipped),
            window.too_old,
            window.hidden,
        )

    async def counted_extents(
        self,
        replica: Replica,
        meta: ContextMeta,
        tools: bytes,
        extents: list[Extent],
        rows: Iterable[StoredMessage],
    ) -> list[Extent]:
        """Update the token counts in a past window's stored layout (`extents`) for the current
        model. `rows` are the window's messages."""
        if not meta.history.recounted_seq:
            return extents
        items = await _items_at(extents, {row.seq: row for row in rows})
        revision = replica.rules_in_force(self._rules).compaction_revision
        recount = partial(recounted_items, items, await self.recounts(meta, tools, items), revision)
        return to_extents(await in_thread_if(len(items) > LONG_ITEMS, recount))

    async def recounts(
        self, meta: ContextMeta, tools: bytes, items: Iterable[Item]
    ) -> tuple[Recount, ...]:
        """Recount the items whose token counts may come from an earlier model, using the model in
        `meta` and the given tool definitions."""
        old = [
            item
            for item in items
            if type(item) is not MarkerItem
            and (type(item) is not MessageItem or item.seq <= meta.history.recounted_seq)
        ]
        if not meta.history.recounted_seq or not old:
            return ()
        return await self._recount(old, meta.config.tokenizer, meta.config.model, tools)

    async def _counted(
        self, replica: Replica, context: Context, rows: list[StoredMessage]
    ) -> list[StoredMessage]:
        meta = context.meta
        old = [restored_item(row) for row in rows if row.seq <= meta.history.recounted_seq]
        tools = tools_in_force(replica, meta.config, context.preamble.tools)
        recounts = {each.seq: each for each in await self.recounts(meta, tools, old)}
        return [replace(row, recount=recounts.get(row.seq)) for row in rows] if recounts else rows


def _as_stored(items: Iterable[Item], branch: Branch) -> dict[int, StoredMessage]:
    """Return the messages on `branch` whose full text the window's `items` already hold, keyed by
    seq, so that they need not be read from storage."""
    return {
        at: StoredMessage(at, body, encode_info(info))
        for at, (body, info) in whole_messages(items).items()
        if at in branch
    }


async def _items_at(extents: Iterable[Extent], rows: Mapping[int, StoredMessage]) -> list[Item]:
    """Rebuild a window's items from its stored layout (`extents`) and its messages, keyed by
    seq."""

    def restore() -> list[Item]:
        messages = {seq: (row.body, recent_info(row.info)) for seq, row in rows.items()}
        return restore_items(extents, messages)

    return await in_thread_if(len(rows) > LONG_ITEMS, restore)


def _replayed(
    items: list[Item], rows: Mapping[int, StoredMessage], plan: Plan
) -> tuple[list[Extent], list[Range], list[Range]] | None:
    """Simulate appending `items` to an empty window in order, compacting as `plan` requires.
    Returns None if that changes nothing.

    Otherwise returns the resulting window in its stored form, the seq ranges that were removed, and
    those of them that the policy's rules skipped.
    """
    # Messages with the same version were appended as one batch, with no compaction between them.
    versions = [(seq, recent_info(rows[seq].info).first_version) for seq in sorted(rows)]
    batched = {seq for (seq, version), (_, after) in pairwise(versions) if version == after}
    fitting = Fitting(Window(items), plan, batched=batched)
    kept = fitting.window.items
    if kept == items:
        return None
    return to_extents(kept), without(told_ranges(items), told_ranges(kept)), merged(fitting.skipped)


def _with_pins(items: Sequence[Item], pins: set[int]) -> list[Item]:
    """Return the items with exactly the messages in `pins` pinned."""
    return [
        edited(item, pinned=not item.pinned)
        if type(item) is MessageItem and item.pinned != (item.seq in pins)
        else item
        for item in items
    ]
