"""Erases one message of a context."""

from contextlib import suppress
from typing import cast

from context_node.contexts.api.errors import ArchiveUnavailable, accepted
from context_node.contexts.api.results import Rewritten
from context_node.contexts.apply.checks import check_seq, check_whole
from context_node.contexts.apply.erased_windows import (
    RETURNING_BYTES_MAX,
    ROWS_PER_READ,
    Loss,
    returning_ranges,
)
from context_node.contexts.shard.audit import NO_ACTOR, Actor
from context_node.contexts.shard.commands import EraseMessage, StoredMessage
from context_node.contexts.shard.context import Context
from context_node.contexts.window.items import stored_tokens
from context_node.replication.replica import Replica
from context_node.service.contexts import find_context
from context_node.service.operations import Operations
from context_node.service.routing import On, write


class MessageErasures(Operations):
    """The erasure of single messages."""

    @write(On.SHARD_LEADER)
    async def erase_message(self, context_id: str, seq: int, actor: Actor = NO_ACTOR) -> Rewritten:
        """Make a message a tombstone, in this context and in all that share it. When this returns,
        no read has its text; its bytes leave the files and the archive soon after. A repeat changes
        nothing. Raises `ContextNotFound` and `MessageNotFound`."""
        replica, context = await find_context(self._shards, context_id)
        check_whole(context)
        return await self._erase_message(replica, context, seq, actor)

    async def _erase_restored(
        self, replica: Replica, context_id: str, incarnation: int, seq: int, actor: Actor
    ) -> None:
        """Repeat an erasure for a restore, unless the context or the message is gone."""
        context = replica.context(context_id)
        if context is not None and context.meta.incarnation == incarnation:
            await self._erase_message(replica, context, seq, actor)

    async def _erase_message(
        self, replica: Replica, context: Context, seq: int, actor: Actor
    ) -> Rewritten:
        check_seq(context.meta, seq)
        incarnation = context.meta.incarnation
        archived = await self._archived_copies(replica, context, Loss.of(context, seq))
        command = EraseMessage(
            context.id, self._now_ms(), self._rules, incarnation, seq, archived, actor
        )
        return cast(Rewritten, accepted(await replica.propose(command)))

    async def _archived_copies(
        self, replica: Replica, context: Context, loss: Loss
    ) -> tuple[StoredMessage, ...]:
        """The trimmed messages that may return to the window. An erasure never fails because of the
        archive."""
        meta = context.meta
        if not meta.trimmed_seq or (on_branch := loss.on(meta.branch)) is None:
            return ()
        if not (ranges := returning_ranges(context, on_branch)):
            return ()
        found: dict[int, StoredMessage] = {}
        tokens = size = 0
        with suppress(ArchiveUnavailable):
            for first, last in (*meta.branch.between(1, meta.prompt_seq), *reversed(ranges)):
                for high in range(min(last, meta.trimmed_seq), first - 1, -ROWS_PER_READ):
                    if (
                        tokens > meta.config.token_budget
                        or size > RETURNING_BYTES_MAX
                        or len(found) > self._rules.window_items_max
                    ):
                        break
                    low = max(first, high - ROWS_PER_READ + 1)
                    for row in await self._histories.stored_messages(replica, context, low, high):
                        found[row.seq] = loss.left(row)
                        tokens += stored_tokens(row.info)
                        size += len(row.body)
        return tuple(found[seq] for seq in sorted(found))
