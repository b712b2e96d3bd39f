"""Erases one message of a context, and all copies of it.

Forks have copies of the message, in any shard. Their lineage finds them, and each gets a command of
its own. Their shards hide them before the first of these commands, and finish the erasure if its
caller does not. A fork that is still being copied begins again.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import cast

import msgspec
from msgspec.structs import replace

from context_node.admission.scheduler import gather_all, next_slice
from context_node.contexts.api.errors import (
    ApiError,
    ArchiveUnavailable,
    ContextNotFound,
    Overloaded,
    Unavailable,
    Unprocessable,
    accepted,
)
from context_node.contexts.api.requests import ListContexts
from context_node.contexts.api.results import Rewritten
from context_node.contexts.apply.checks import check_seq, model_basis
from context_node.contexts.apply.erasures import (
    ErasureScope,
    redacted_window,
    returning_ranges,
    uncounted,
)
from context_node.contexts.shard.audit import NO_ACTOR, Actor
from context_node.contexts.shard.branches import Branch, Lineage, ancestor_id, appender_id
from context_node.contexts.shard.changes import REWRITES_MAX, Changes
from context_node.contexts.shard.commands import (
    EraseMessage,
    HideCopies,
    Original,
    Recount,
    StoredMessage,
)
from context_node.contexts.shard.context import Context, ContextMeta
from context_node.contexts.shard.erasures import erased_seqs
from context_node.contexts.shard.file_state import Upload
from context_node.contexts.shard.list_filter import Family, ListFilter, family_of
from context_node.contexts.shard.shard_state import has_copy, not_found
from context_node.contexts.window.items import Item
from context_node.replication.command_needs import AppliedRows
from context_node.replication.copies import MachineCopy
from context_node.replication.replica import Replica
from context_node.replication.shards import shard_for
from context_node.service.files.files import Files
from context_node.service.lookups import find_context, require_context
from context_node.service.positions import find_positions, stored_meta
from context_node.service.preparation import tools_in_force
from context_node.service.routing import On, Operations, read, write
from context_node.service.windows.loader import WindowLoader
from context_node.service.windows.withdrawals import Withdrawals
from context_node.storage.errors import StorageError

FORKS_PER_SLICE = 100
"""Number of forks that are examined before other requests may run."""

ERASURES_AT_ONCE, TOKENS_AT_ONCE = 8, 1_000_000
"""Number of calls that one erasure has under way, unless their windows would have more tokens. Each
leader takes one at a time, and a call must not time out while it waits."""

LONG_VERSIONS = REWRITES_MAX // 2
"""Number of past windows from which their erasure takes commands of its own."""

FINISH_S = 5.0
"""Time after which a shard's leader takes over an erasure that has begun."""


class Holder(msgspec.Struct, frozen=True, array_like=True):
    """A context that has a message."""

    id: str
    incarnation: int
    is_appender: bool
    """Whether the message was appended to it."""
    is_erased: bool
    is_long: bool
    """Whether its erasure may take several commands."""
    tokens: int
    """Of its window, when it was last stored."""


@dataclass(kw_only=True, eq=False)
class MessageErasures(Operations):
    """The erasure of single messages."""

    files: Files
    withdrawals: Withdrawals
    loader: WindowLoader
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    """An erasure holds a whole window in memory, so a node makes one at a time."""

    async def erase_message(
        self,
        context_id: str,
        seq: int,
        actor: Actor = NO_ACTOR,
        on_progress: Callable[[], None] = lambda: None,
    ) -> Rewritten:
        """Make a message a tombstone, in this context and in all forks and sources that have it.
        When this returns, no read has its text; its bytes leave the files and the archive soon
        after. A repeat changes nothing, or completes a call that failed. `on_progress` is called
        in the caller's task whenever more forks have lost the message.

        Raises `ContextNotFound`, `MessageNotFound`, `Unavailable` while any shard is, and
        `Unprocessable` if the message comes from a context outside the prefix of the `actor`."""
        original, own = await self.find_original(context_id, seq)
        if actor.prefix and not own.is_appender:
            _check_prefix(await self._holders(original), actor.prefix, seq)
        left = [own]
        with suppress(Unavailable):  # This context can lose its copy all the same.
            left = await self._unerased(original)
        is_one_command = all(each.id == context_id and not each.is_long for each in left)
        hiding = (
            []
            if is_one_command
            else sorted({shard_for(each.id, self.shards.count) for each in left})
        )
        with suppress(Unavailable):
            await gather_all(self.hide_copies(shard, original, actor) for shard in hiding)
        result = await self.erase_copy(context_id, own.incarnation, seq, actor)
        on_progress()
        # Clients may fork a holder until it is hidden.
        while left := await self._unerased(original):
            await self._erase_all(left, seq, actor, on_progress)
        await gather_all(self.hide_copies(shard, original, None) for shard in hiding)
        return result

    async def keep_finishing(self) -> None:
        """Finish the erasures whose callers have not, in the shards that this node leads. Runs
        until cancelled."""
        seen: list[tuple[int, Original, Actor]] = []
        while True:
            await asyncio.sleep(FINISH_S)
            for shard, original, actor in seen:
                with suppress(ApiError, StorageError):  # The next round or leader repeats it.
                    await self._finish(shard, original, actor)
            led = [one for one in self.shards.all() if one.leads]
            seen = [(one.shard, *each) for one in led for each in one.machine.erasing.items()]

    async def _finish(self, shard: int, original: Original, actor: Actor) -> None:
        if original not in self.shards.replica(shard).machine.erasing:
            return
        # Its own contexts come first, so that they do not stay hidden while another shard is down.
        own = [each for each in await self.find_holders(shard, original) if not each.is_erased]
        await self._erase_all(own, original.seq, actor)
        while left := await self._unerased(original):
            await self._erase_all(left, original.seq, actor)
        await self.hide_copies(shard, original, None)

    async def _erase_all(
        self,
        holders: list[Holder],
        seq: int,
        actor: Actor,
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        async def erase(holder: Holder) -> None:
            with suppress(ContextNotFound):
                await self.erase_copy(holder.id, holder.incarnation, seq, actor)

        is_large = any(each.tokens > TOKENS_AT_ONCE // ERASURES_AT_ONCE for each in holders)
        count = 1 if is_large else ERASURES_AT_ONCE
        for first in range(0, len(holders), count):
            await gather_all(map(erase, holders[first : first + count]))
            on_progress()

    async def _unerased(self, original: Original) -> list[Holder]:
        return [each for each in await self._holders(original) if not each.is_erased]

    @write(On.SHARD_LEADER)
    async def hide_copies(self, shard: int, original: Original, actor: Actor | None) -> None:
        """See `HideCopies`."""
        command = HideCopies(self.now_ms(), original, actor)
        accepted(await self.shards.replica(shard).propose(command))

    @read(On.SHARD_REPLICA)
    async def find_original(self, context_id: str, seq: int) -> tuple[Original, Holder]:
        """Message `seq` of a context. Raises `MessageNotFound`."""
        _, context = await find_context(self.shards, context_id, erases=True)
        meta = context.meta
        check_seq(meta, seq)
        appender = appender_id(context_id, meta.created_at_ms, meta.lineage, seq)
        original = Original(family_of(context_id, meta).root_id, appender, seq)
        return original, _holder(context_id, meta, original)

    async def _holders(self, original: Original) -> list[Holder]:
        """All contexts that have a message."""
        asked = [self.find_holders(shard, original) for shard in range(self.shards.count)]
        return [holder for found in await gather_all(asked) for holder in found]

    @read(On.SHARD_REPLICA)
    async def find_holders(self, shard: int, original: Original) -> list[Holder]:
        """The contexts of one shard that have a message. Cancels the forks that are getting it."""

        def gets_text(fork: Lineage, load: Upload) -> bool:
            return original.seq not in load.erased and _is_copy(fork, original)

        replica = self.shards.replica(shard)
        await self.files.cancel_forks(replica, gets_text)
        replica.machine.check_serves()
        forks = ListFilter(ListContexts(status="any"), Family(original.root_id, None))
        holders = _holders_among(replica, [original.root_id], original)
        after = None
        while found := await find_positions(replica, forks, after, FORKS_PER_SLICE):
            holders += _holders_among(replica, [name for _, name in found], original)
            after = found[-1]
            await next_slice()
        return holders

    @write(On.SHARD_LEADER)
    async def erase_copy(
        self, context_id: str, incarnation: int, seq: int, actor: Actor
    ) -> Rewritten:
        """Erase a message in one context."""
        replica, _ = await find_context(self.shards, context_id, erases=True)
        attempt = partial(self._erase_message, replica, context_id, incarnation, seq, actor)
        async with self.withdrawals.awaited(replica, [context_id]), self._turn:
            return await self.proposer.repeat(context_id, attempt)

    async def erase_restored(
        self, replica: Replica, context_id: str, incarnation: int, seq: int, actor: Actor
    ) -> None:
        """Repeat an erasure for a restore, unless the context or the message is gone."""
        attempt = partial(self._erase_message, replica, context_id, incarnation, seq, actor)
        with suppress(ContextNotFound):
            await self.proposer.repeat(context_id, attempt)

    async def _erase_message(
        self, replica: Replica, context_id: str, incarnation: int, seq: int, actor: Actor
    ) -> Rewritten:
        await replica.stored()
        context = replica.context(context_id)
        if context is None or context.meta.incarnation != incarnation:
            raise not_found(context_id)
        check_seq(context.meta, seq)
        command = EraseMessage(context_id, self.now_ms(), self.rules, incarnation, seq, actor=actor)
        if seq in erased_seqs(context.meta.history.erasures):  # by another caller, or the leader
            return Rewritten(context.meta.version)
        if first_version := await _erase_past_windows(replica, context, command):
            context = require_context(replica, context_id)
        # Messages that are trimmed from now on would not return.
        basis = replace(
            model_basis(context.meta.config), trimmed_seq=context.meta.archive.trimmed_seq
        )
        archived = await self._archived_copies(replica, context, ErasureScope.of(context, seq))
        recounts = await self._recounts(replica, context, seq, archived)
        command = replace(
            command, archived=archived, basis=basis, recounts=recounts, first_version=first_version
        )
        return cast(Rewritten, accepted(await replica.propose(command)))

    async def _archived_copies(
        self, replica: Replica, context: Context, scope: ErasureScope
    ) -> tuple[StoredMessage, ...]:
        """The trimmed messages that may return to the window. An erasure never fails because of the
        archive."""
        meta = context.meta
        if not meta.archive.trimmed_seq or (on_branch := scope.on(meta.branch)) is None:
            return ()
        if not (ranges := returning_ranges(context, on_branch)):
            return ()
        found: dict[int, StoredMessage] = {}
        with suppress(ArchiveUnavailable):
            for wanted in (meta.visible().between(1, meta.history.prompt_seq), ranges):
                trimmed = Branch(Branch(wanted).between(1, meta.archive.trimmed_seq))
                for row in await self.loader.newest(replica, context, trimmed):
                    found[row.seq] = scope.redacted(row)
        return tuple(found[seq] for seq in sorted(found))

    async def _recounts(
        self, replica: Replica, context: Context, seq: int, archived: Sequence[StoredMessage]
    ) -> tuple[Recount, ...]:
        """`EraseMessage.recounts`. The state machine reads most returning messages itself, so the
        leader makes the new window beforehand to count it."""
        if not context.meta.history.recounted_seq:
            return ()
        find = partial(_uncounted, context.id, seq, archived, self.rules.window_items_max)
        sealed = await replica.on_copy(context.id, find)
        with suppress(Overloaded):  # Without the vocabulary, they get upper bounds.
            tools = tools_in_force(replica, context.meta.config, context.preamble.tools)
            return await self.loader.recounts(context.meta, tools, sealed)
        return ()


def _uncounted(
    context_id: str, seq: int, archived: Sequence[StoredMessage], items_max: int, copy: MachineCopy
) -> list[Item]:
    """The items that an erasure would return to the window with the counts of another model."""
    if (context := copy.machine.contexts.get(context_id)) is None:
        raise not_found(context_id)
    if (scope := ErasureScope.of(context, seq).on(context.meta.branch)) is None:
        return []
    plan, rows = copy.machine.live_plan(context, items_max), AppliedRows(copy.store, Changes())
    items = uncounted(context, redacted_window(context, scope, plan, rows, archived))
    # An open message may grow before the command is applied.
    return [item for item in items if not context.meta.open_message(item.seq)]


async def _erase_past_windows(replica: Replica, context: Context, command: EraseMessage) -> int:
    """Erase a message in the past windows of a context that has too many for one command. Returns
    `EraseMessage.first_version`.

    The newest come first, because they name the summaries of earlier ones. Two steps have one
    window in common: the record of a restore has the branch of the next."""
    newest = last = context.meta.version
    while last >= LONG_VERSIONS or last < newest:
        rows = AppliedRows(replica.store, replica.machine.changes).rewrites(
            context.ordinal, 0, last
        )
        if last == newest and len(rows) < LONG_VERSIONS:
            break
        accepted(await replica.propose(replace(command, last_version=last)))
        if len(rows) < REWRITES_MAX:
            return newest
        last = rows[0][0]
    return 0


def _is_copy(fork: Lineage, original: Original) -> bool:
    """Whether a fork has the message from one of its ancestors."""
    seq = original.seq
    return (
        not fork.omits(seq)
        and seq <= fork.seq
        and appender_id("", 0, fork, seq) == original.appender_id
    )


def _holders_among(replica: Replica, ids: list[str], original: Original) -> list[Holder]:
    holders = []
    for context_id in ids:
        context = replica.machine.contexts.get(context_id)
        meta = stored_meta(replica, context_id) if context is None else context.meta
        if meta is not None and has_copy(context_id, meta, original):
            holders.append(_holder(context_id, meta, original))
    return holders


def _holder(context_id: str, meta: ContextMeta, original: Original) -> Holder:
    is_appender = ancestor_id(context_id, meta.created_at_ms) == original.appender_id
    is_erased = original.seq in erased_seqs(meta.history.erasures)
    is_long = meta.version >= LONG_VERSIONS
    return Holder(context_id, meta.incarnation, is_appender, is_erased, is_long, meta.window.tokens)


def _check_prefix(holders: list[Holder], prefix: str, seq: int) -> None:
    """A tenant must not change a template of which it has a fork (S6). Its own messages go from all
    forks, whoever made those."""
    deciding = [each for each in holders if each.is_appender] or holders
    if not all(each.id.startswith(prefix) for each in deciding):
        raise Unprocessable(
            f"Message {seq} comes from a context that this API key cannot use. Erase it with a key"
            " without a prefix, or purge this fork.",
            seq=seq,
        )
