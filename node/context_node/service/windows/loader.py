"""Loads old messages so that they can return to a window, for example after its budget was raised.
They come from memory, the database or the archive, and never include erased content.

Loading can race with other writes. Callers should first get a precondition from `window_basis`,
which makes their own write fail if the window has changed meanwhile.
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
from context_windows.window.extents import Extent, cut_after, held_ranges, restore_items, to_extents
from context_windows.window.items import Item, MessageItem, edited, message_items
from context_windows.window.preambles import Preamble
from context_windows.window.ranges import Range, merged, without
from context_windows.window.returns import CALL_REACH, CALLS_MAX, UNIT_REACH
from context_windows.window.synthetic_items import MarkerItem
from context_windows.window.units import opens_call
from context_windows.window.window import Window

UNIT_SIDE_BYTES_MAX = WINDOW_BYTES_MAX // 4
"""Limits the search for a tool call's result, or a result's call. About this many bytes of history
are read before the message, and as many after it."""


REPLAYED_HERE_MAX = 50
"""A window that is rebuilt from more than this many messages is built in a thread, so as not to
block the event loop."""

Recounter = Callable[[Sequence[Item], str, str, bytes], Awaitable[tuple[Recount, ...]]]
"""A function that recounts the tokens of a window's messages and summaries. Its arguments are those
entries, a tokenizer's name, a model's name, and the tool definitions as JSON."""


class WindowLoader:
    """Loads the stored messages needed to rebuild a chat's window, for example after the user edits
    an earlier question.

    Unless noted otherwise, methods raise `ArchiveUnavailable` if the archive is needed but down,
    and `ContextNotFound` if the context is erased during the read.
    """

    def __init__(self, histories: HistoryReader, recount: Recounter, rules: Rules) -> None:
        self.histories = histories
        self._recount = recount
        self._rules = rules

    async def newest(
        self, replica: Replica, context: Context, branch: Branch
    ) -> list[StoredMessage]:
        """Load enough of a chat's newest messages to fill its window, and return them oldest first.
        Only the seqs in `branch` are considered."""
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
        """Load message `seq` together with its matching tool calls or results, because providers
        reject one without the other.

        If the message has several tool calls, `call_id` can select just one.
        """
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
        """Return `seq`, followed by the seqs of the messages that contain only results of its tool
        calls. When a tool call is hidden from the model, its results must be hidden too."""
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
        """Return the seq of the last message to keep when a chat is rewound to message `seq`.
        Answers to earlier questions are kept, even if they were stored after `seq`.

        For example, messages 1 and 2 are questions, and message 3 answers question 1. Rewinding to
        2 returns 3.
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
        """Search the newest `CALL_REACH` messages for the tool calls in `call_ids`. This is needed
        when a tool's result arrives after its call has left the window.

        Returns one `FoundCall` per id, holding the call's messages. It is empty if the call was not
        found or could not be read from the archive.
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
        """Build the window for continuing a chat from the earlier message `seq`, as when a user
        edits a question.

        It is based on the window at the time of that message, but uses the chat's current model and
        pinned messages. See docs/design/windows.md.
        """
        if seq != context.meta.head_seq:
            await replica.load_window(context.id)
        # Checked again, because the head may have moved during the load.
        if seq == context.meta.head_seq:
            return NewHead(seq)
        if (head := await self._without_end(replica, context, seq)) is not None:
            return head
        return await self.window_at(replica, context, replica.machine.live_meta(context), seq)

    async def _without_end(self, replica: Replica, context: Context, seq: int) -> NewHead | None:
        """Return the current window without its messages after `seq`, if appending those is all
        that has happened to it since. Otherwise None: the earlier window has to be rebuilt."""
        machine, meta, window = replica.machine, context.meta, context.window
        is_settled = not (machine.needs_settings(context) or machine.follows_newer_policy(context))
        if not (is_settled and meta.history.prompt_seq < seq and seq in meta.branch):
            return None
        extents = cut_after([*map(replace, context.window_extents())], seq)
        if extents is None or meta.sharing.received_seq:
            return None
        base_version = window.rewritten_version
        head = NewHead(
            seq,
            extents,
            prompt_seq=meta.history.prompt_seq,
            base_version=base_version,
            rewrites=window.rewrites,
            speakers=window.speakers,
            trimmed_for=meta.window.trimmed_for,
        )
        items = message_items(window.items_from(0))
        changed = merged((item.seq, item.seq) for item in items if item.is_changed())

        read = partial(self.histories.stored_messages, replica, context)
        (following,) = await read(meta.branch.after(seq, 1))
        if recent_info(following.info).first_version <= base_version:
            return None
        return replace(head, messages=tuple(await read(changed)))

    async def window_at(
        self,
        replica: Replica,
        context: Context,
        meta: ContextMeta,
        seq: int,
        changed: Preamble | None = None,
    ) -> NewHead:
        """Build the window that a chat would have if it ended at message `seq`. The chat's current
        window must already be loaded (`Replica.load_window`).

        Args:
            meta: The settings to use, such as the token budget, and the hidden messages.
            changed: The context's new instructions and tools if its settings are changing,
                else None.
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
        extents = await self.counted_extents(meta, tools, extents, rows.values())
        trimmed_for, evicted, skipped = window.trimmed_for, list[Range](), list[Range]()
        if window.is_refill:
            whole = Window(await _items_at(extents, rows), speakers=window.speakers)
            replay = partial(_replayed, whole, rows, plan)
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
            window.speakers,
        )

    async def counted_extents(
        self,
        meta: ContextMeta,
        tools: bytes,
        extents: list[Extent],
        rows: Iterable[StoredMessage],
    ) -> list[Extent]:
        """Return a saved earlier window with its tokens recounted for the context's current model.

        `extents` describes that window as message ranges and summaries. `rows` holds the messages
        themselves.
        """
        if not meta.history.recounted_seq:
            return extents
        items = await _items_at(extents, {row.seq: row for row in rows})
        recount = partial(recounted_items, items, await self.recounts(meta, tools, items))
        return to_extents(await in_thread_if(len(items) > LONG_ITEMS, recount))

    async def recounts(
        self, meta: ContextMeta, tools: bytes, items: Iterable[Item]
    ) -> tuple[Recount, ...]:
        """Recount the tokens of those `items` (messages and summaries) whose counts may be out of
        date because the context has changed models. Returns the new counts."""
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
    """Return the messages that a window holds in full, keyed by seq, to save reading them from
    disk. Only the seqs in `branch` are included."""
    return {
        at: StoredMessage(at, body, encode_info(info))
        for at, (body, info) in whole_messages(items).items()
        if at in branch
    }


async def _items_at(extents: Iterable[Extent], rows: Mapping[int, StoredMessage]) -> list[Item]:
    """Rebuild a window's messages and summaries from its stored form, `extents`. That form refers
    to messages only by seq, so `rows` must supply their content."""

    def restore() -> list[Item]:
        messages = {seq: (row.body, recent_info(row.info)) for seq, row in rows.items()}
        return restore_items(extents, messages)

    return await in_thread_if(len(rows) > LONG_ITEMS, restore)


def _replayed(
    whole: Window, rows: Mapping[int, StoredMessage], plan: Plan
) -> tuple[list[Extent], list[Range], list[Range]] | None:
    """Fit a rebuilt window (`whole`) to the budget in `plan`, by replaying its messages in order
    and compacting along the way.

    Returns None if nothing changes. Otherwise returns three lists:

    - the window's remaining contents;
    - the seq ranges of all removed messages;
    - the seq ranges of the messages that the policy filtered out.
    """
    # Messages with the same version were appended as one batch, with no compaction between them.
    versions = [(seq, recent_info(rows[seq].info).first_version) for seq in sorted(rows)]
    batched = {seq for (seq, version), (_, after) in pairwise(versions) if version == after}
    whole.retotal()  # The items take the form for its speakers.
    fitting = Fitting(whole, plan, batched=batched)
    items, kept = whole.items, fitting.window.items
    if kept == items:
        return None
    return to_extents(kept), without(told_ranges(items), told_ranges(kept)), merged(fitting.skipped)


def _with_pins(items: Sequence[Item], pins: set[int]) -> list[Item]:
    """Return a copy of a window's contents with only the seqs in `pins` marked as pinned.
    Compaction keeps pinned messages in the window."""
    return [
        edited(item, pinned=not item.pinned)
        if type(item) is MessageItem and item.pinned != (item.seq in pins)
        else item
        for item in items
    ]
