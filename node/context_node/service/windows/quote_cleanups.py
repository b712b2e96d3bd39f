"""Removes copies of a deleted or hidden message from the user's other chats.

Recall can copy text from one chat into the window of another, in any shard. So every shard is asked
to remove such copies, with retries until all have done so. Messages that were derived from erased
ones are erased too. See H8 in docs/promises.md for the guarantee.

This is called a *quote cleanup*. To wait for it, wrap the deletion:

    async with quote_cleanups.awaited(replica, [context_id]):
        await replica.propose(purge)

Its stored records and its calls between nodes have "withdraw" in their names, which cannot change.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import islice

from context_node.admission.scheduler import gather_all, next_slice
from context_node.base.timers import coalesced
from context_node.cluster.replication.replica import Replica
from context_node.service.lookups import Tenants, require_context
from context_node.service.positions import find_positions
from context_node.service.routing import On, Operations, write
from context_node.state.api.errors import ApiError, ContextNotFound, OutcomeUnknown, accepted
from context_node.state.api.requests import ListContexts
from context_node.state.shard.commands import (
    BeginWithdrawal,
    EndWithdrawals,
    WithdrawQuotes,
)
from context_node.state.shard.context import Context, read_record
from context_node.state.shard.list_filter import ListFilter
from context_node.state.shard.sharing import RecallScope, Withdrawal
from context_node.state.window.stored_items import shared_blocks
from context_node.storage.errors import StorageError
from context_windows.window.extents import Extent

FINISH_S = 2.0
"""The seconds between attempts to remove a deleted message's text from other chats, where recall
may have copied it. An attempt can fail while a shard is down."""

# These calls do not queue with clients' requests.
SHARDS_AT_ONCE = 2
"""Recall can copy a message into a user's other chats. When the message is erased or hidden, a
background job removes the copies from this many shards at a time. The limit is low to leave
capacity for client requests."""

CLEANUPS_AT_ONCE, CONTEXTS_AT_ONCE = 200, 16

Erased = Mapping[str, Collection[int]]
"""Maps a context id to the seqs of its erased messages. The seq 0 stands for all messages."""

LEFT = (
    "The change was made, but other contexts may quote the old content until all shards are"
    " available. The cluster then removes those quotes. To wait for that, send the request again."
)


@dataclass(kw_only=True, eq=False)
class QuoteCleanups(Operations):
    """The operations that remove quotes of deleted or hidden messages.

    A window can quote messages from the user's other chats. When such a message is deleted or
    hidden, its quotes must go too.
    """

    tenants: Tenants
    erase_derived: Callable[[str, Erased], Awaitable[object]]
    """A callback `(context_id, erased)` that erases one context's copies of text that was erased
    elsewhere. For example, a search tool's result may quote an erased message from another chat."""

    @asynccontextmanager
    async def awaited(self, replica: Replica, context_ids: Collection[str]) -> AsyncIterator[None]:
        """A context manager to wrap around erasing or hiding messages in the chats `context_ids`.

        Recall may have copied those messages into other chats' windows. On exit, this waits until
        the copies are removed, and raises `OutcomeUnknown` if it cannot confirm that.
        """
        try:
            yield
        except ApiError:
            # A retried purge fails with "not found", but must still wait for the first attempt's
            # quotes to go.
            await self._finish_own(replica, context_ids)
            raise
        await self._finish_own(replica, context_ids)

    async def _finish_own(self, replica: Replica, context_ids: Collection[str]) -> None:
        due = replica.machine.quote_cleanups.items()
        try:
            if own := {index: each for index, each in due if each.context_id in context_ids}:
                await self._finish(replica, own, self.shards.count)
        except ApiError as error:
            raise OutcomeUnknown(LEFT, retry_after_s=1) from error

    async def confine(self, replica: Replica, context_id: str) -> Context:
        """Remove any text of other tenants from a context's window, and return the context. Call
        this before showing a window. Raises `ContextNotFound`.

        A window can hold text recalled from the same tenant's other chats. Such a chat may later
        belong to another tenant, because creating an API key with a new id prefix can split a
        tenant in two.
        """
        while (context := require_context(replica, context_id)).meta.sharing.received_in:
            own, quoted = self.tenants.of(context_id), _quoted(context.window_extents())
            if not (foreign := [each for each in quoted if self.tenants.of(each) != own]):
                break
            await self.withdraw_in_context(context_id, foreign)
            await replica.read_barrier()
        return context

    @write(On.SHARD_LEADER)
    async def withdraw_in_context(self, context_id: str, sources: list[str]) -> None:
        """Remove the excerpts of other chats that recall has added to a context's window. Only
        excerpts of the chats with ids in `sources` are removed."""
        await self._clean_up(
            self.shards.replica_for(context_id), context_id, dict.fromkeys(sources, ())
        )

    async def keep_finishing(self) -> None:
        """Periodically retry unfinished cleanups after messages were deleted or hidden, in the
        shards that this node leads. Runs until cancelled.

        Recall may have copied those messages into other chats' windows. The cleanup removes the
        copies.
        """
        while True:
            await asyncio.sleep(coalesced(FINISH_S))
            for replica in [one for one in self.shards.all() if one.machine.quote_cleanups]:
                due = iter(list(replica.machine.quote_cleanups.items()))
                while replica.leads and (some := dict(islice(due, CLEANUPS_AT_ONCE))):
                    with suppress(ApiError, StorageError):  # The next round or leader repeats it.
                        await self._finish(replica, some, SHARDS_AT_ONCE)

    async def _finish(self, replica: Replica, due: dict[int, Withdrawal], at_once: int) -> None:
        turn = asyncio.Semaphore(at_once)

        async def ask(shard: int) -> None:
            async with turn:
                await next_slice()
                await self.withdraw_in_shard(shard, [*due.values()])

        await gather_all(map(ask, range(self.shards.count)))
        with suppress(ApiError):  # A repeat does no harm.
            await replica.propose(EndWithdrawals(self.now_ms(), tuple(due)))

    @write(On.SHARD_LEADER)
    async def withdraw_in_shard(self, shard: int, withdrawals: list[Withdrawal]) -> None:
        """Remove recalled copies of erased or hidden messages from all windows in one shard.

        Recall can copy a message into the windows of the same user's other chats. `withdrawals`
        names the chats in which the originals were erased or hidden.
        """
        replica = self.shards.replica(shard)
        sources: defaultdict[RecallScope, dict[str, list[int]]] = defaultdict(dict)
        for each in withdrawals:
            for scope in each.scopes:
                sources[scope].setdefault(each.context_id, []).extend(each.erased)
        # This comes first, so that a search in progress cannot add a quote after the scan has
        # passed.
        accepted(await replica.propose(BeginWithdrawal(self.now_ms(), tuple(sources))))
        await next_slice()
        for scope, gone in sources.items():
            wanted = ListFilter(ListContexts(scope.tenant, "any", {scope.key: scope.value}, "id"))
            after = None
            while found := await find_positions(replica, wanted, after, CONTEXTS_AT_ONCE):
                await gather_all(self._clean_up(replica, name, gone) for _, name in found)
                after = found[-1]
                await next_slice()

    async def _clean_up(self, replica: Replica, context_id: str, gone: Erased) -> None:
        await next_slice()
        if (context := replica.machine.contexts.get(context_id)) is not None:
            meta, extents = context.meta, context.window_extents()
        elif (row := replica.store.context_by_id(context_id)) is not None:
            meta, extents = (record := read_record(row.record)).meta, record.window.extents
        else:
            return
        if (derived := meta.history.derived) and derived.has_others and any(gone.values()):
            with suppress(ContextNotFound):
                await self.erase_derived(context_id, gone)
        if sources := tuple(sorted(_quoted(extents) & gone.keys())):
            command = WithdrawQuotes(context_id, self.now_ms(), self.rules, sources)
            with suppress(ContextNotFound):
                accepted(await replica.propose(command))


def _quoted(extents: Iterable[Extent]) -> set[str]:
    return {source for block in shared_blocks(extents) for source, _ in block.sources}
