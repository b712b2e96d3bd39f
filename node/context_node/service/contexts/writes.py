"""Handles requests that change a context, such as deleting it or updating its settings. Appends are
handled elsewhere.

Each request is validated before it enters the Raft log, so that bad input cannot crash a shard.
Token counts, hashes and timestamps are computed once, on the leader, so that all replicas store the
same values.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b
from typing import cast

import msgspec
from msgspec.structs import replace

from context_node.admission.scheduler import gather_all, reserve_memory
from context_node.cluster.replication.local_history import patched_rows
from context_node.cluster.replication.replica import Replica
from context_node.service.chosen_branch import find_on_chosen_branch
from context_node.service.contexts.calibration import reported_extra
from context_node.service.contexts.settings import ContextSettings
from context_node.service.history import with_patches
from context_node.service.lookups import (
    describe_context,
    find_context,
    find_seq,
    find_view,
    find_with_memory,
    require_context,
)
from context_node.service.preparation import (
    MessagePreparer,
)
from context_node.service.routing import On, Operations, write
from context_node.service.windows.loader import WindowLoader
from context_node.service.windows.quote_cleanups import QuoteCleanups
from context_node.state.api.errors import (
    ContextNotFound,
    OutcomeUnknown,
    Stale,
    Unprocessable,
    VersionConflict,
    accepted,
)
from context_node.state.api.patched_metadata import merged as merged_metadata
from context_node.state.api.patched_metadata import overlaid
from context_node.state.api.requests import (
    ChooseBranch,
    MessageName,
    PatchMetadata,
    PutContext,
    Usage,
)
from context_node.state.api.results import Rewritten
from context_node.state.api.views import ContextView, StoredContext
from context_node.state.apply.checks import (
    check_active,
    check_seq,
    version_basis,
    window_basis,
)
from context_node.state.apply.pins import check_may_pin
from context_node.state.shard.audit import NO_ACTOR, Actor
from context_node.state.shard.branches import Branch
from context_node.state.shard.commands import (
    KeyUse,
    PatchMessageMetadata,
    PatchMetadataCommand,
    PinMessage,
    Purge,
    ReportUsage,
    SwitchBranch,
    Tombstone,
    key_use,
)
from context_node.state.shard.context import (
    Context,
)
from context_node.state.shard.fork_sources import ForkTask
from context_node.state.shard.hiding import Hiding
from context_node.state.shard.shard_state import not_found
from context_node.state.window.stored_items import recent_info
from context_windows.formats.senders import SENT_BY, sender_of
from context_windows.messages.audience import WITHDRAWN, is_for_model
from context_windows.messages.parts import encode_json
from context_windows.preparation.new_messages import SENT_ROLES
from context_windows.window.extents import held_ranges
from context_windows.window.ranges import merged

GENERATED_ID_BYTES = 30
"""The length of the context ids that the node generates, without their tenant's prefix."""


@dataclass(kw_only=True, eq=False)
class Writes(Operations):
    """The operations that change a context without appending to it, such as deleting it or pinning
    a message. Failures are raised as `ApiError`. After `OutcomeUnknown`, the write may still take
    effect."""

    quote_cleanups: QuoteCleanups
    loader: WindowLoader
    preparer: MessagePreparer
    settings: ContextSettings
    has_archive: bool
    random_bytes: Callable[[int], bytes]
    stop_turn: Callable[[str], Awaitable[None]]
    """Called with a context's lock, just before that context is deleted."""
    before_purge: Callable[[Sequence[tuple[str, int | None]]], Awaitable[None]]
    """Books the running answers of contexts, which are given with their incarnations."""
    finish_fork_tasks: Callable[[Replica, Callable[[ForkTask], bool]], Awaitable[None]]
    """Carries out those of a shard's tasks for forks that the function accepts."""

    @write(On.SHARD_LEADER)
    async def put_context(self, context_id: str, request: PutContext) -> StoredContext:
        """Create a context or change its configuration. A PUT that changes nothing writes
        nothing. One that restores a context waits until the forks that it had closed are open."""
        replica = self.shards.replica_for(context_id)
        is_created = await self.settings.put(replica, context_id, request)
        await self.finish_fork_tasks(
            replica, lambda task: task.source.id == context_id and not task.closes
        )
        return StoredContext(is_created, find_view(replica, context_id, has_preamble=True))

    @write(On.SHARD_LEADER)
    async def update_context(
        self, context_id: str, request: PutContext, if_revision: int
    ) -> StoredContext:
        """Change the configuration of an active context that has this revision. Raises
        `VersionConflict` if it has another."""
        replica = self.shards.replica_for(context_id)
        await self.settings.put(replica, context_id, request, if_revision)
        return StoredContext(False, find_view(replica, context_id, has_preamble=True))

    def cleaning_quotes(self, context_id: str) -> AbstractAsyncContextManager[None]:
        """Return a context manager for a write that may delete or hide messages.

        Recall may have copied those messages into the windows of the user's other chats. Leaving
        the block waits until the copies are removed.
        """
        return self.quote_cleanups.awaited(self.shards.replica_for(context_id), [context_id])

    def new_id(self, prefix: str, owner: str, key: str | None) -> str:
        """Generate an id for a new context, starting with `prefix`.

        Normally the id consists of the current time and random digits. With an idempotency `key`,
        it is a hash of `key` and `owner` instead, so that a retry gets the same id. `owner`
        identifies the caller.
        """
        if key is None:
            return prefix + random_id(self.now_ms(), self.random_bytes(10))
        return prefix + derived_id(owner, key)

    @write(On.SHARD_LEADER)
    async def patch_metadata(self, context_id: str, request: PatchMetadata) -> ContextView:
        """Apply a JSON merge patch (RFC 7396) to a context's metadata, and return the updated
        context."""
        replica = self.shards.replica_for(context_id)
        patch = encode_json(request.patch)
        command = PatchMetadataCommand(
            context_id, self.now_ms(), self.rules, patch, key_use(request.key, b"patch" + patch)
        )
        async with self.cleaning_quotes(context_id):
            accepted(await replica.propose(command))
        return find_view(replica, context_id)

    @write(On.SHARD_LEADER)
    async def patch_message_metadata(
        self, context_id: str, seq: int, request: PatchMetadata
    ) -> bytes:
        """Merge a patch into a message's metadata (RFC 7396), and return the resulting metadata as
        JSON.

        Raises `MessageNotFound`, `TooLarge` and `ContextTombstoned`. Raises `ArchiveUnavailable` if
        the message is only in the archive and cannot be read.
        """
        replica, context = await find_context(self.shards, context_id)
        check_seq(context.meta, seq)
        rows = await self.loader.histories.read(replica, context, [(seq, seq)], bytes_max=1)
        if not rows:
            raise not_found(context_id)  # it was purged during the read
        appended = msgspec.json.decode(rows[0][1])["metadata"]
        if SENT_BY in request.patch and (user := sender_of({"metadata": appended}).user):
            patched = merged_metadata(appended, request.patch)
            if sender_of({"metadata": patched}).user != user:
                raise Unprocessable(
                    f"{SENT_BY}.user cannot be changed, because an erasure finds a member's"
                    " messages by it.",
                    field="metadata",
                )
        patch = encode_json(request.patch)
        command = PatchMessageMetadata(
            context_id=context_id,
            at_ms=self.now_ms(),
            rules=self.rules,
            incarnation=context.meta.incarnation,
            seq=seq,
            appended=encode_json(appended),
            patch=patch,
            key=key_use(request.key, b"message %d %b" % (seq, patch)),
            is_removal=request.is_removal and self._takes_removals(replica),
        )
        accepted(await replica.propose(command))
        row = patched_rows(replica, context, seq, seq).get(seq)
        return encode_json(appended if row is None else overlaid(appended, row.members))

    @write(On.SHARD_LEADER)
    async def report_usage(self, context_id: str, request: Usage) -> ContextView:
        """Correct the window's token estimate with the count that the provider reported for a model
        call. An implausible count is ignored.

        Returns the context's settings and status.
        """
        replica, context = await find_on_chosen_branch(self, context_id)
        used = request.used_tokens
        if used is None:
            used = describe_context(replica, context).used_tokens
        extra = None if request.is_sum else reported_extra(context, request.input_tokens, used)
        if extra is None:
            return describe_context(replica, context)
        content = encode_json([request.input_tokens, request.used_tokens])
        command = ReportUsage(
            context_id, self.now_ms(), self.rules, extra, key_use(request.key, content)
        )
        accepted(await replica.propose(command))
        return find_view(replica, context_id)

    @write(On.SHARD_LEADER)
    async def delete_context(self, context_id: str) -> None:
        """Soft-delete (tombstone) a context, and leave its forks as they are. Idempotent."""
        await self._delete(context_id, None)

    @write(On.SHARD_LEADER)
    async def delete_and_close(self, context_id: str, prefix: str) -> None:
        """Soft-delete a context, and make its owner's public forks under `prefix` private. Call
        this from feature level 7 on. Idempotent."""
        async with self._closing_forks(context_id):
            await self._delete(context_id, prefix)

    @write(On.SHARD_LEADER)
    async def delete_until_purge(
        self, context_id: str, purge_after_ms: int, prefix: str | None
    ) -> None:
        """Soft-delete a context, and purge it after this time. `prefix` is as in
        `delete_and_close`, or None to leave the forks. Call this from feature level 7 on."""
        async with nullcontext() if prefix is None else self._closing_forks(context_id):
            await self._delete(context_id, prefix, purge_after_ms)

    async def _delete(
        self, context_id: str, closed_prefix: str | None, purge_after_ms: int | None = None
    ) -> None:
        replica = self.shards.replica_for(context_id)
        async with self.cleaning_quotes(context_id), self.write_locks.borrow(context_id):
            await self.stop_turn(context_id)
            command = Tombstone(
                context_id, self.now_ms(), self.rules, closed_prefix, purge_after_ms
            )
            accepted(await replica.propose(command))

    @write(On.SHARD_LEADER)
    async def purge_context(self, context_id: str, actor: Actor = NO_ACTOR) -> None:
        """Erase a context permanently, and leave its forks as they are. Reads no longer find it
        once this returns, and its data is removed from the disks soon after."""
        replica = self.shards.replica_for(context_id)
        await self.before_purge([(context_id, None)])
        async with self.cleaning_quotes(context_id):
            accepted(await replica.propose(self.purge_command(replica, context_id, actor)))

    @write(On.SHARD_LEADER)
    async def purge_and_close(self, context_id: str, actor: Actor, prefix: str) -> None:
        """Purge a context, and make its owner's public forks under `prefix` private. Call this
        from feature level 7 on."""
        replica = self.shards.replica_for(context_id)
        await self.before_purge([(context_id, None)])
        async with self._closing_forks(context_id), self.cleaning_quotes(context_id):
            command = self.purge_command(replica, context_id, actor, closed_prefix=prefix)
            accepted(await replica.propose(command))

    @asynccontextmanager
    async def _closing_forks(self, context_id: str) -> AsyncIterator[None]:
        """Wait for the context's tasks at the end of the block. A repeated purge does not find the
        context, but must wait for the task of its first attempt."""
        replica = self.shards.replica_for(context_id)
        finish = partial(self.finish_fork_tasks, replica, lambda task: task.source.id == context_id)
        try:
            yield
        except ContextNotFound, OutcomeUnknown:
            await finish()
            raise
        await finish()

    def purge_command(
        self,
        replica: Replica,
        context_id: str,
        actor: Actor,
        incarnation: int | None = None,
        closed_prefix: str | None = None,
    ) -> Purge:
        is_archived = self.has_archive or (
            (context := replica.context(context_id)) is not None and context.meta.archive.seq > 0
        )
        command = Purge(context_id, self.now_ms(), self.rules, actor, incarnation)
        return replace(command, is_archived=is_archived, closed_prefix=closed_prefix)

    @write(On.SHARD_LEADER)
    async def pin(self, context_id: str, seq: int, pinned: bool) -> Rewritten:
        """Pin a message so that it stays in the window, or unpin it. Pinning a message that has
        already left the window brings it back, with its matching tool calls and results."""
        return await self.write_locks.repeat(context_id, lambda: self._pin(context_id, seq, pinned))

    async def _pin(self, context_id: str, seq: int, pinned: bool) -> Rewritten:
        replica = self.shards.replica_for(context_id)
        await replica.read_barrier()
        await reserve_memory(require_context(replica, context_id).meta.history.size_bytes)
        context = require_context(replica, context_id)
        check_may_pin(context.meta, seq)
        command = PinMessage(context_id, self.now_ms(), self.rules, seq, pinned)
        if pinned and seq not in Branch(held_ranges(context.window_extents())):
            basis = window_basis(context)
            unit = await self.loader.unit(replica, context, context.meta.visible(), seq)
            command = replace(command, restored=unit, basis=basis)
        return cast(Rewritten, accepted(await replica.propose(command)))

    @write(On.SHARD_LEADER)
    async def switch_branch(self, context_id: str, request: ChooseBranch) -> ContextView:
        """Choose the branch on which a chat continues, for example to go back to an answer from
        before a regeneration.

        Raises `VersionConflict` if the request's `if_version` or `if_seq` precondition fails. May
        also raise `MessageNotFound`, `ContextTombstoned` or `ArchiveUnavailable`.
        """
        return await self.write_locks.repeat(context_id, lambda: self._switch(context_id, request))

    async def _switch(self, context_id: str, request: ChooseBranch) -> ContextView:
        replica, context = await find_with_memory(self.shards, context_id)
        basis, seq = window_basis(context), _chosen_seq(replica, context, request)
        if request.relation == "head":
            seq = await self.loader.with_late_answers(replica, context, seq)
        head = await self.loader.new_head(replica, context, seq)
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

    async def move_window(self, context_id: str, seq: int, if_version: int) -> None:
        """Take the window to the branch that ends with message `seq`, and leave the user's choice
        as it is. This begins, continues or ends a detour.

        Call it inside `WriteLocks.kept`. It is never forwarded, because that lock is this node's.
        Raises `Stale` unless the context stays at `if_version` until the switch.
        """
        replica, context = await find_with_memory(self.shards, context_id)
        if context.meta.version != if_version:
            raise Stale("Another write came before the switch.")
        basis = version_basis(context)
        head = await self.loader.new_head(replica, context, seq)
        command = SwitchBranch(
            context_id, self.now_ms(), self.rules, head, basis=basis, is_detour=True
        )
        accepted(await replica.propose(command))

    async def end_detour(self, context_id: str) -> None:
        """Take the window back to the user's branch, if it is on a detour. Call this inside
        `WriteLocks.kept`."""

        async def attempt() -> None:
            meta = (await find_context(self.shards, context_id))[1].meta
            if meta.is_on_detour:
                await self.move_window(context_id, meta.chosen_seq, meta.version)

        with suppress(ContextNotFound):
            await self.write_locks.repeat(context_id, attempt)

    @write(On.SHARD_LEADER)
    async def hide(self, context_id: str, seq: int, hidden: bool) -> Rewritten:
        """Hide a message from the model, along with the results of its tool calls. With
        `hidden=False`, show them again.

        Raises `Unprocessable` if the context has too many separate ranges of hidden messages
        (`RANGES_MAX`), or if a message to show is withdrawn or not for a model. May also raise
        `MessageNotFound`, `ContextTombstoned` or `ArchiveUnavailable`.
        """

        async def change(replica: Replica, context: Context, old: Hiding) -> Hiding:
            meta = context.meta
            check_seq(meta, seq)
            seqs = await self.loader.with_results(replica, context, seq)
            ranges = merged((at, at) for at in seqs)
            if not hidden:
                (row,) = await self.loader.histories.stored_messages(replica, context, [(seq, seq)])
                if (role := recent_info(row.info).role) not in SENT_ROLES:
                    raise Unprocessable(
                        f"Message {seq} has the role {role!r}, which no model knows, so it stays"
                        " hidden. Append its text with another role instead."
                    )
                ((_, body),) = with_patches(replica, context, [(seq, row.body)])
                metadata = msgspec.json.decode(body)["metadata"]
                if type(metadata.get(WITHDRAWN)) is str:
                    raise Unprocessable(f"Message {seq} was withdrawn, so it stays hidden.")
                if not is_for_model(role, metadata):
                    raise Unprocessable(f"Message {seq} is not for the model, so it stays hidden.")
                return old.with_shown(old.hidden_with(seq, ranges), meta.version + 1)
            if (new := old.with_hidden(ranges, meta.version + 1, meta.last_seq)) != old:
                old.check_room()
            return new

        async with self.cleaning_quotes(context_id):
            return await self.write_locks.repeat(context_id, lambda: self._hide(context_id, change))

    async def hide_all(self, context_id: str, seqs: Collection[int]) -> None:
        """Hide exactly these messages, with one entry, even in a deleted context. Call this on the
        leader."""

        async def change(_: Replica, context: Context, old: Hiding) -> Hiding:
            meta, ranges = context.meta, merged((seq, seq) for seq in seqs)
            if (new := old.with_hidden(ranges, meta.version + 1, meta.last_seq)) != old:
                old.check_room()
            return new

        async with self.cleaning_quotes(context_id):
            attempt = partial(self._hide, context_id, change, is_removal=True)
            await self.write_locks.repeat(context_id, attempt)

    @write(On.SHARD_LEADER)
    async def clear(
        self, context_id: str, through: MessageName | None, key: str | None = None
    ) -> Rewritten:
        """Give the model a fresh start by hiding the chat so far, except for its opening system
        messages.

        `through` is the last message to hide, by default the newest. Call again with `through=0` to
        undo this. Raises the same errors as `hide`.
        """

        async def change(replica: Replica, context: Context, old: Hiding) -> Hiding:
            meta = context.meta
            seq = (
                meta.last_seq if through is None else find_seq(replica, context, through, lowest=0)
            )
            return old.with_cleared(seq, meta.version + 1, meta.last_seq)

        use = key_use(key, encode_json(["clear", through]))
        async with self.cleaning_quotes(context_id):
            attempt = partial(self._hide, context_id, change, use)
            return await self.write_locks.repeat(context_id, attempt)

    async def _hide(
        self,
        context_id: str,
        change: Callable[[Replica, Context, Hiding], Awaitable[Hiding]],
        key: KeyUse | None = None,
        *,
        is_removal: bool = False,
    ) -> Rewritten:
        replica, _ = await find_with_memory(self.shards, context_id)
        await replica.load_window(context_id)
        context = require_context(replica, context_id)
        if not (is_removal := is_removal and self._takes_removals(replica)):
            check_active(context)
        basis, meta = version_basis(context), context.meta.copy()
        old = meta.history.hiding or Hiding()
        meta.history.hiding = new = await change(replica, context, old)
        if new == old:
            return Rewritten(meta.version)
        head = await self.loader.window_at(replica, context, meta, meta.head_seq)
        command = SwitchBranch(
            context_id,
            self.now_ms(),
            self.rules,
            head,
            key=key,
            basis=basis,
            hiding=new,
            is_detour=self.write_locks.is_own_detour(context_id),
        )
        command = replace(command, is_removal=is_removal)
        return cast(Rewritten, accepted(await replica.propose(command)))

    def _takes_removals(self, replica: Replica) -> bool:
        """Whether a deleted context lets a message be taken back. A replica of 0.6 refuses that."""
        return replica.rules_in_force(self.rules).compaction_revision >= 7


async def purge_all(replica: Replica, commands: Sequence[Purge]) -> list[str]:
    """Permanently erase several contexts of one shard, and return the ids of those erased.

    A context is skipped if it is already gone or fails its command's precondition. Any other
    `ApiError` is raised after all commands have finished.
    """

    async def purge(command: Purge) -> bool:
        try:
            accepted(await replica.propose(command))
        except ContextNotFound, VersionConflict:
            return False
        return True

    results = await gather_all(map(purge, commands))
    return [one.context_id for one, is_purged in zip(commands, results, strict=True) if is_purged]


def _chosen_seq(replica: Replica, context: Context, request: ChooseBranch) -> int:
    tree = context.meta.tree
    seq = find_seq(replica, context, request.message, lowest=int(request.relation == "before"))
    if request.relation == "before":
        return tree.parent(seq)
    return tree.newest_leaf(seq, context.meta.last_seq) if request.relation == "through" else seq


_ALPHABET = "0123456789abcdefghjkmnpqrstvwxyz"
"""The digits of generated context ids: Crockford's base 32, in lower case. They are in ASCII order,
so ids sort like the numbers that they encode."""


def _base32(number: int, length: int) -> str:
    return "".join(_ALPHABET[number >> 5 * index & 31] for index in reversed(range(length)))


def random_id(now_ms: int, random_bytes: bytes) -> str:
    """Build a context id that sorts by creation time, from a 48-bit timestamp and 80 random
    bits."""
    return f"ctx_{_base32(now_ms, 10)}{_base32(int.from_bytes(random_bytes, 'big'), 16)}"


def derived_id(owner: str, key: str) -> str:
    """Derive a context id from an API key's id and an idempotency key, so that retries get the same
    id."""
    # The length prefix keeps different pairs from producing the same string.
    both = f"{len(owner)}:{owner}{key}".encode()
    return f"ctx_{_base32(int.from_bytes(blake2b(both, digest_size=16).digest(), 'big') >> 3, 25)}k"
