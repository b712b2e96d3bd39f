"""Switches the active branch of a context, alone or for an append.

The leader finds the new head, reads the window that the context had there, and brings its pins and
token counts up to date. docs/design/branches.md has the reasons.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from context_node.contexts.api.errors import accepted
from context_node.contexts.api.requests import ChooseBranch
from context_node.contexts.api.views import ContextView
from context_node.contexts.apply.checks import window_basis
from context_node.contexts.apply.returning import with_unit
from context_node.contexts.apply.switches import pinned_seqs, whole_messages
from context_node.contexts.shard.commands import (
    NewHead,
    Rules,
    StoredMessage,
    SwitchBranch,
    key_use,
)
from context_node.contexts.shard.context import Context
from context_node.contexts.window.extents import to_extents
from context_node.contexts.window.items import (
    LIVE,
    Item,
    edited,
    info_encoder,
)
from context_node.messages.parts import encode_json
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.service.base.cut_counts import count_open_cuts
from context_node.service.base.lookups import find_context, find_seq, find_view
from context_node.service.base.preparation import MessagePreparer
from context_node.service.base.proposals import Proposer
from context_node.service.base.routing import On, OperationRouter, write
from context_node.service.windows.loader import WindowLoader, items_at
from context_node.service.windows.past_windows import read_prompt_seq, read_window_at_message


@dataclass(kw_only=True, eq=False)
class Branches:
    """The operation that switches the branch."""

    shards: ShardDirectory
    router: OperationRouter | None
    loader: WindowLoader
    proposer: Proposer
    preparer: MessagePreparer
    rules: Rules
    now_ms: Callable[[], int]

    @write(On.SHARD_LEADER)
    async def switch_branch(self, context_id: str, request: ChooseBranch) -> ContextView:
        """Make another branch the active one. Raises `MessageNotFound`, `ContextTombstoned`,
        `VersionConflict` for `if_version` and `if_seq`, and `ArchiveUnavailable`."""
        return await self.proposer.repeat(context_id, lambda: self._switch(context_id, request))

    async def _switch(self, context_id: str, request: ChooseBranch) -> ContextView:
        replica, context = await find_context(self.shards, context_id)
        basis, seq = window_basis(context), _chosen_seq(replica, context, request)
        head = await read_new_head(self.loader, replica, context, seq)
        if head.extents is not None:
            preparer = self.preparer
            await count_open_cuts(replica, context_id, preparer, self.now_ms(), self.rules)
        command = SwitchBranch(
            context_id,
            self.now_ms(),
            self.rules,
            head,
            if_version=request.if_version,
            if_seq=request.if_seq,
            key=key_use(request.key, encode_json(replace(request, key=None))),
            basis=basis,
        )
        accepted(await replica.propose(command))
        return find_view(replica, context_id)


async def read_new_head(
    loader: WindowLoader, replica: Replica, context: Context, seq: int
) -> NewHead:
    """What a command needs to make message `seq` the head."""
    meta, histories = context.meta, loader.histories
    if seq == meta.head_seq:
        return NewHead(seq)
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
    if pins != pinned_seqs(extents):
        items = _with_pins(items_at(extents, rows), pins)
        for pin in sorted(pins - {item.seq for item in items if item.kind == LIVE}):
            await replica.stored()
            unit = await loader.unit(replica, context, branch, pin)
            rows.update((row.seq, StoredMessage(row.seq, row.body, row.info)) for row in unit)
            items = with_unit(items, unit, pin) or items
        extents = to_extents(items)
    extents = await loader.counted_extents(context, extents, rows.values())
    return NewHead(seq, extents, _without(rows, held), prompt_seq, base_version)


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
