"""Switches the active branch of a context, alone or for an append.

The leader finds the new head, reads the window that the context had there, and brings its pins and
token counts up to date. docs/design/branches.md has the reasons.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from context_node.contexts.api.errors import MessageNotFound, accepted
from context_node.contexts.api.requests import ChooseBranch, MessageName
from context_node.contexts.api.results import CommandResult, ErrorResult
from context_node.contexts.api.views import ContextView
from context_node.contexts.apply.checks import check_seq, check_whole
from context_node.contexts.apply.evicted_units import with_unit
from context_node.contexts.apply.machine import recounted_items
from context_node.contexts.apply.switches import pinned_seqs, whole_messages
from context_node.contexts.shard.commands import NewHead, StoredMessage, SwitchBranch
from context_node.contexts.shard.context import Context
from context_node.contexts.shard.idempotency import key_use
from context_node.contexts.window.extents import restore_items, to_extents
from context_node.contexts.window.items import (
    LIVE,
    MARKER,
    Item,
    edited,
    info_encoder,
    recent_info,
)
from context_node.contexts.window.parts import encode_json
from context_node.replication.command_needs import id_rows
from context_node.replication.replica import Replica
from context_node.service.contexts import find_context, find_view
from context_node.service.cut_counts import count_open_cuts
from context_node.service.history import HistoryReader
from context_node.service.operations import Operations
from context_node.service.routing import On, write
from context_node.service.windows.past_windows import read_prompt_seq, read_window_at_message

SWITCH_TRIES = 8
"""How often the window of a branch is read. A rewrite in between makes it useless."""


class Branches(Operations):
    """The operation that switches the branch."""

    @write(On.SHARD_LEADER)
    async def switch_branch(self, context_id: str, request: ChooseBranch) -> ContextView:
        """Make another branch the active one. Raises `MessageNotFound`, `ContextTombstoned`,
        `VersionConflict` for `if_version` and `if_seq`, and `ArchiveUnavailable`."""
        key = key_use(request.key, encode_json(replace(request, key=None)))
        for _ in range(SWITCH_TRIES):
            replica, context = await find_context(self._shards, context_id)
            check_whole(context)
            head = await self._new_head(replica, context, _chosen_seq(replica, context, request))
            if head.extents is not None:
                preparer = self._parts.preparer
                await count_open_cuts(replica, context_id, preparer, self._now_ms(), self._rules)
            command = SwitchBranch(
                context_id, self._now_ms(), self._rules, head, request.if_version, request.if_seq
            )
            result = await replica.propose(replace(command, key=key))
            if not is_stale(result):
                break
        accepted(result)
        return find_view(replica, context_id)

    async def _new_head(self, replica: Replica, context: Context, seq: int) -> NewHead:
        return await read_new_head(
            self._histories, replica, context, seq, partial(self._recounted, context)
        )

    async def _recounted(self, context: Context, items: Sequence[Item]) -> list[Item]:
        """The items of an earlier window, as the context's present model counts them."""
        config = context.meta.config
        recounts = await self._parts.preparer.recount(
            [item for item in items if item.kind != MARKER],
            config.tokenizer,
            config.model,
            keeps_given=True,
        )
        return recounted_items(items, recounts)


async def read_new_head(
    histories: HistoryReader,
    replica: Replica,
    context: Context,
    seq: int,
    recount: Callable[[Sequence[Item]], Awaitable[list[Item]]],
) -> NewHead:
    """What a command needs to make message `seq` the head. `recount` gives items the counts of the
    context's present model."""
    meta = context.meta
    head = NewHead(seq, meta.incarnation, context.window.rewritten_version)
    if seq == meta.head_seq:
        return head
    branch = meta.tree.branch(seq)
    pins = {*meta.tree.pins, *pinned_seqs(context.window_extents())}
    pins = {each for each in pins if each in branch}
    held = {
        at: StoredMessage(at, body, info_encoder.encode(info))
        for at, (body, info) in whole_messages(context.window.items).items()
        if at in branch
    }
    prompt_seq = await read_prompt_seq(histories, replica, context, seq)
    base_version, extents, found = await read_window_at_message(
        histories, replica, context, seq, held
    )
    rows = {row.seq: row for row in found}
    is_counted = not meta.recounted_version or meta.recounted_version <= base_version
    if pins != pinned_seqs(extents) or not is_counted:
        messages = {at: (row.body, recent_info(row.info)) for at, row in rows.items()}
        items = _with_pins(restore_items(extents, messages), pins)
        for pin in sorted(pins - {item.seq for item in items if item.kind == LIVE}):
            await replica.stored()
            unit = await histories.read_unit(replica, context, branch, pin)
            rows.update((row.seq, replace(row, skipped=())) for row in unit)
            items = with_unit(items, unit, pin) or items
        if not is_counted:
            items = await recount(items)
        extents = to_extents(items)
    return replace(
        head,
        extents=extents,
        messages=_without(rows, held),
        prompt_seq=prompt_seq,
        base_version=base_version,
    )


def find_seq(replica: Replica, context: Context, name: MessageName, *, lowest: int = 1) -> int:
    """The seq of a message of any branch. Raises `MessageNotFound`."""
    if isinstance(name, int):
        check_seq(context.meta, name, lowest)
        return name
    row = id_rows(context, [name], replica.store).get(name)
    if row is None:
        raise MessageNotFound("No message of this context has this id.", id=name)
    return row.seq


def is_stale(result: CommandResult) -> bool:
    """Whether a command was refused only because its `NewHead` is out of date."""
    return type(result) is ErrorResult and "switch" in result.details


def _chosen_seq(replica: Replica, context: Context, request: ChooseBranch) -> int:
    tree = context.meta.tree
    seq = find_seq(replica, context, request.message, lowest=int(request.relation == "before"))
    if request.relation == "before":
        return tree.parent(seq)
    return tree.newest_leaf(seq, context.meta.last_seq) if request.relation == "through" else seq


def _with_pins(items: Sequence[Item], pins: set[int]) -> list[Item]:
    """The items with exactly these messages pinned. A pin belongs to a message, on any branch."""
    return [edited(item, pinned=item.seq in pins) if item.kind == LIVE else item for item in items]


def _without(
    rows: Mapping[int, StoredMessage], held: Mapping[int, StoredMessage]
) -> tuple[StoredMessage, ...]:
    return tuple(row for seq, row in sorted(rows.items()) if seq not in held)
