"""Erases messages from a chat.

An app can mark a message as *derived* from others, such as a fact that it extracted from them.
Derived messages are erased along with their source. `copies.py` follows an erasure into the
owner's forks. Other forks can be listed, so that the client can erase the message there too.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import cast

import msgspec
from msgspec.structs import replace

from context_node.admission.scheduler import gather_all, next_slice
from context_node.cluster.replication.command_needs import AppliedRows
from context_node.cluster.replication.copies import MachineCopy
from context_node.cluster.replication.local_history import ROWS_PER_QUERY
from context_node.cluster.replication.replica import Replica
from context_node.service.lookups import find_context, require_context
from context_node.service.origins import find_copies, find_named, read_if_there
from context_node.service.preparation import tools_in_force
from context_node.service.privacy.graph_versions import find_versions
from context_node.service.routing import On, Operations, read, write
from context_node.service.sources import sources_of
from context_node.service.windows.loader import WindowLoader
from context_node.service.windows.quote_cleanups import Erased, QuoteCleanups
from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import ApiError, ArchiveUnavailable, ContextNotFound, accepted
from context_node.state.api.marks import Marks
from context_node.state.api.results import Rewritten
from context_node.state.api.searches import Source
from context_node.state.apply.checks import check_seq, model_basis
from context_node.state.apply.erasure_scopes import ErasureScope
from context_node.state.apply.erasures import (
    redacted_window,
    returning_ranges,
    uncounted,
)
from context_node.state.apply.titles import may_have_older_title
from context_node.state.shard.audit import NO_ACTOR, Actor
from context_node.state.shard.branches import Branch
from context_node.state.shard.changes import REWRITES_MAX, Changes
from context_node.state.shard.commands import (
    EraseMessage,
    Recount,
    Rules,
    StoredMessage,
)
from context_node.state.shard.context import Context
from context_node.state.shard.derived import is_lost
from context_node.state.shard.erasures import erased_seqs
from context_node.state.shard.shard_state import not_found
from context_node.state.window.stored_items import recent_info
from context_windows.window.items import Item
from context_windows.window.ranges import merged

SOURCES_WAIT_S = 2.0
"""How long an append waits to learn whether the sources of a derived message are erased."""

LONG_VERSIONS = REWRITES_MAX // 2
"""The number of saved past windows at which erasing a message is split into several Raft commands.
The message has to be removed from each of those windows."""


class Erasing(msgspec.Struct, frozen=True, array_like=True):
    """The result of erasing a message.

    `version` is the context's version number afterwards. `derived` lists the seqs of other messages
    that had to be erased with it, such as a search result that repeated its text. `copies` lists
    the other seqs under which the context had the message, or a part of it.
    """

    version: int
    derived: list[int]
    copies: list[int] = []


@dataclass(kw_only=True, eq=False)
class MessageErasures(Operations):
    """The operations that permanently erase individual messages from a chat."""

    quote_cleanups: QuoteCleanups
    loader: WindowLoader
    before_erasure: Callable[[str, Collection[int]], Awaitable[None]]
    """Books a context's running answer, if it is among these messages."""
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Allows one erasure at a time on this node, because each holds a whole window in memory."""

    @write(On.SHARD_LEADER)
    async def erase_message(self, context_id: str, seq: int, actor: Actor = NO_ACTOR) -> Erasing:
        """Permanently erase a message's content, leaving a placeholder in the history. Once this
        returns, no read of this context shows the content. It is removed from the disks and the
        archive soon after.

        If the call fails, retry it to complete the erasure. Raises `ContextNotFound` or
        `MessageNotFound` if there is no such message. If a fork has left the message out, this
        erases the copies that it has.
        """
        replica, context = await find_context(self.shards, context_id)
        if not context.meta.tree.omits(seq):
            check_seq(context.meta, seq)
        histories = self.loader.histories
        versions = await find_versions(histories, replica, context, seq)
        if not (found := await find_copies(histories, replica, context, seq, *versions)):
            check_seq(context.meta, seq)  # The fork has neither the message nor a copy.
        # The message itself comes last, so that a retry still finds the copies that have no record.
        batches = [[each] for each in sorted(found, key=lambda each: each == seq)]
        version, derived = await self._erase_batches(replica, context, batches, actor)
        return Erasing(version, derived, [each for each in found if each != seq])

    @write(On.SHARD_LEADER)
    async def erase_messages(self, context_id: str, seqs: list[int], actor: Actor) -> None:
        """As `erase_message`, for several messages that exist. They share one log entry, so the
        window and its past are rewritten once. Call this from feature level 7 on."""
        replica, context = await find_context(self.shards, context_id)
        if found := await find_copies(self.loader.histories, replica, context, *seqs):
            await self._erase_batches(replica, context, [found], actor)

    async def _erase_batches(
        self, replica: Replica, context: Context, batches: Sequence[list[int]], actor: Actor
    ) -> tuple[int, list[int]]:
        """Return the context's version afterwards, and the derived messages that went too."""
        context_id, incarnation, version = context.id, context.meta.incarnation, 0
        all_seqs = {seq for seqs in batches for seq in seqs}
        await self.before_erasure(context_id, all_seqs)
        async with self.quote_cleanups.awaited(replica, [context_id]), self._turn:
            for seqs in batches:
                attempt = partial(self._erase, replica, context_id, incarnation, seqs, actor)
                erased = await self.write_locks.repeat(context_id, attempt, is_urgent=True)
                version = erased.version
        if derived := await self.erase_derived(context_id, {context_id: all_seqs}, actor):
            version = require_context(replica, context_id).meta.version
        return version, derived

    async def erase_derived(
        self, context_id: str, erased: Erased, actor: Actor = NO_ACTOR
    ) -> list[int]:
        """Erase this context's messages that were derived from erased messages, and return their
        seqs. An example is a fact about a user that was extracted from a chat.

        `erased` lists the erased originals, as `{context id: seqs}`.

        Must run on the shard's leader. Raises `ArchiveUnavailable` if old messages cannot be read.
        """
        found = set[int]()
        # An entry of a profile may be replaced in the meantime, and pass its sources on.
        while lost := [
            seq
            for seq, sources in await self.derived(context_id, 1)
            if seq not in found
            and any(is_lost(at, erased.get(at.context_id, ()), context_id) for at in sources)
        ]:
            for seq in lost:
                found.update([seq, *(await self.erase_message(context_id, seq, actor)).derived])
        return sorted(found)

    async def check_derived(self, context_id: str, first_seq: int) -> list[int]:
        """Erase new messages that were derived from an already erased message. Checks the messages
        from `first_seq` on, and returns the seqs of those that it has erased.

        This closes a race: an app reads a message, the user erases that message, and the app then
        stores a fact extracted from it.
        """
        lost = list[int]()
        # Errors are ignored: while the source's shard is down, nothing can be erased there either.
        with suppress(ApiError, TimeoutError):
            derived = await self.derived(context_id, first_seq)
            named = {at for _, sources in derived for at in sources}
            tenant = self.quote_cleanups.tenants.of
            ids = {at.context_id for at in named if tenant(at.context_id) == tenant(context_id)}
            async with asyncio.timeout(SOURCES_WAIT_S):
                erased = dict(zip(ids, await gather_all(map(self.erased_in, ids)), strict=True))
            for seq, sources in derived:
                if any({0, at.seq} & {*erased.get(at.context_id, ())} for at in sources):
                    await self.erase_message(context_id, seq)
                    lost.append(seq)
        return lost

    @read(On.SHARD_REPLICA)
    async def erased_in(self, context_id: str) -> list[int]:
        """Return the seqs of a context's erased messages, or `[0]` if the whole context is gone."""
        try:
            _, context = await find_context(self.shards, context_id)
        except ContextNotFound:
            return [0]
        return erased_seqs(context.meta.history.erasures)

    @read(On.SHARD_REPLICA)
    async def late_answers(self, context_id: str, seqs: list[int]) -> dict[int, int]:
        """Return those of the messages that the window shows before a question which came first,
        each with the seq of that question."""
        replica, context = await find_context(self.shards, context_id)
        ranges = merged((seq, seq) for seq in seqs)
        rows = await self.loader.histories.stored_messages(replica, context, ranges)
        found = {row.seq: recent_info(row.info).precedes for row in rows}
        return {seq: precedes for seq, precedes in found.items() if precedes}

    @read(On.SHARD_LEADER)
    async def quoting_others(self, context_id: str) -> list[int]:
        """Return the seqs of a context's messages that were derived from those of other chats."""
        await find_context(self.shards, context_id)
        derived = await self.derived(context_id, 1)
        return [seq for seq, named in derived if any(at.context_id != context_id for at in named)]

    async def derived(self, context_id: str, first_seq: int) -> list[tuple[int, set[Source]]]:
        """Find the messages that name other messages as their source, such as a search tool's
        result or a remembered fact.

        Reads their records from `first_seq` on. Each match is returned as `(its seq, its source
        messages)`.
        """
        replica, found = self.shards.replica_for(context_id), list[tuple[int, set[Source]]]()
        while (context := replica.context(context_id)) and (known := context.meta.history.derived):
            ranges = Branch([*known.ranges]).between(first_seq, context.meta.last_seq)
            if not ranges:
                break
            first, last = ranges[0][0], min(ranges[0][1], ranges[0][0] + ROWS_PER_QUERY - 1)
            with suppress(ContextNotFound):
                histories = self.loader.histories
                for row in await histories.stored_messages(replica, context, [(first, last)]):
                    if sources := await sources_of(context, row):
                        found.append((row.seq, sources))
            await next_slice()
            first_seq = last + 1
        return found

    async def erase_restored(
        self, replica: Replica, context_id: str, incarnation: int, seq: int, actor: Actor
    ) -> None:
        """Erase a message again after restoring a backup has brought it back. Does nothing if it is
        already gone.

        `incarnation` tells apart contexts that have had the same id.
        """
        attempt = partial(self._erase, replica, context_id, incarnation, [seq], actor)
        with suppress(ContextNotFound):
            await self.write_locks.repeat(context_id, attempt, is_urgent=True)

    async def _asked_seq(self, replica: Replica, context: Context, seq: int) -> int:
        """Return the first question of the turn that has written a message, or 0 if none has. If
        that is unknown, all earlier passages go."""
        histories = self.loader.histories
        if (message := await read_if_there(histories, replica, context, seq)) is None:
            return 1
        if (name := Marks.of_message(message).turn) is None:
            return 0
        return min(await find_named(histories, replica, context, name), default=1)

    async def _erase(
        self, replica: Replica, context_id: str, incarnation: int, seqs: list[int], actor: Actor
    ) -> Rewritten:
        await replica.flusher.stored()
        context = replica.find(ContextKey(context_id, incarnation))
        if context is None:
            raise not_found(context_id)
        for seq in seqs:
            check_seq(context.meta, seq)
        new_command = partial(EraseMessage, context_id, self.now_ms(), self.rules, incarnation)
        gone = set(erased_seqs(context.meta.history.erasures))
        if not (left := [seq for seq in seqs if seq not in gone]):
            if may_have_older_title(context.meta, seqs[0]):
                command = new_command(seqs[0], actor=actor)
                return cast(Rewritten, accepted(await replica.propose(command)))
            return Rewritten(context.meta.version)
        asked_seqs = dict.fromkeys(left, 0)
        for seq in left if context.meta.had_passages else ():
            asked_seqs[seq] = await self._asked_seq(replica, context, seq)
        (seq, asked_seq), *more = asked_seqs.items()
        command = new_command(seq, actor=actor, asked_seq=asked_seq or None, more=(*more,) or None)
        if first_version := await _erase_past_windows(replica, context, command):
            context = require_context(replica, context_id)
        # The command must be prepared again if more messages move to the archive, because it would
        # lack their copies.
        basis = replace(
            model_basis(context.meta.config), trimmed_seq=context.meta.archive.trimmed_seq
        )
        scope = ErasureScope.of(context, dict.fromkeys(left, 0))
        archived = await self._archived_copies(replica, context, scope)
        recounts = await self._recounts(replica, context, left, archived)
        command = replace(
            command, archived=archived, basis=basis, recounts=recounts, first_version=first_version
        )
        return cast(Rewritten, accepted(await replica.propose(command)))

    async def _archived_copies(
        self, replica: Replica, context: Context, scope: ErasureScope
    ) -> tuple[StoredMessage, ...]:
        """Fetch the messages from the Postgres archive that are needed to repair a window after an
        erasure.

        For example, erasing message 3 also deletes a summary of messages 1 to 5. The other four
        messages then return to the window.
        """
        meta = context.meta
        if not meta.archive.trimmed_seq or (on_branch := scope.on(meta.branch)) is None:
            return ()
        if not (ranges := returning_ranges(context, on_branch)):
            return ()
        found: dict[int, StoredMessage] = {}
        # An archive that is down must not block an erasure.
        with suppress(ArchiveUnavailable):
            for wanted in (meta.visible().between(1, meta.history.prompt_seq), ranges):
                trimmed = Branch(Branch(wanted).between(1, meta.archive.trimmed_seq))
                for row in await self.loader.newest(replica, context, trimmed):
                    found[row.seq] = scope.redacted(row)
        return tuple(found[seq] for seq in sorted(found))

    async def _recounts(
        self, replica: Replica, context: Context, seqs: list[int], archived: Sequence[StoredMessage]
    ) -> tuple[Recount, ...]:
        """Recount the tokens of the messages that come back into the window when `seqs` are erased.

        Erasing a message deletes any summary of it, which brings the other summarized messages
        back. Their token counts are out of date if the chat has since switched models.
        """
        if not context.meta.history.recounted_seq:
            return ()
        find = partial(_uncounted, context.id, seqs, archived, replica.rules_in_force(self.rules))
        sealed = await replica.on_copy(context.id, find)
        tools = tools_in_force(replica, context.meta.config, context.preamble.tools)
        return await self.loader.recounts(context.meta, tools, sealed)


def _uncounted(
    context_id: str,
    seqs: list[int],
    archived: Sequence[StoredMessage],
    rules: Rules,
    copy: MachineCopy,
) -> list[Item]:
    """Simulate an erasure, and return the messages and summaries that would need new token
    counts. `copy` is a throwaway copy of the shard's state.

    An erasure can bring older messages back into the window. Their counts are stale if the chat has
    switched models since.
    """
    if (context := copy.machine.contexts.get(context_id)) is None:
        raise not_found(context_id)
    if (scope := ErasureScope.of(context, dict.fromkeys(seqs, 0)).on(context.meta.branch)) is None:
        return []
    plan, rows = copy.machine.live_plan(context, rules), AppliedRows(copy.store, Changes())
    items = uncounted(context, redacted_window(context, scope, plan, rows, archived))
    # An open message may grow before the command is applied.
    return [item for item in items if not context.meta.open_message(item.seq)]


async def _erase_past_windows(replica: Replica, context: Context, command: EraseMessage) -> int:
    """Remove an erased message from the snapshots of a context's earlier windows, using one Raft
    command per batch.

    Returns the version number up to which the snapshots were cleaned. If there are only a few, this
    does nothing and returns 0, because applying `command` will clean them.
    """
    # Go from newest to oldest, because windows refer to summaries that are stored with earlier
    # ones.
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
        # Batches overlap by one window, because a restore's record takes its branch from the next
        # record.
        last = rows[0][0]
    return 0
