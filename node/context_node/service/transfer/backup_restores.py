"""Restores a backup into an empty cluster. `contextstore backup restore` reads the backup and sends
each shard its parts.

Everything is validated before it is proposed (S1). Every step may be repeated.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from context_node.contexts.api.backup_parts import BackupPart, ClusterRestore, ShardRestore
from context_node.contexts.api.errors import ApiError, Unavailable, Unprocessable, accepted
from context_node.contexts.apply.backup_restores import (
    check_takes,
    has_same_settings,
    is_next_part,
)
from context_node.contexts.apply.restore_checks import check_policy
from context_node.contexts.shard.audit import Actor
from context_node.contexts.shard.commands import Defaults, PolicyRecord, RestorePolicies
from context_node.contexts.shard.restore_state import BeginRestore, EndRestore, RestoreRows
from context_node.contexts.window.preambles import NO_PREAMBLE
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.replication.shards import SYSTEM_SHARD
from context_node.service.base.preambles import count_policy
from context_node.service.base.purges import purge_all
from context_node.service.base.routing import On, OperationRouter, read, write
from context_node.service.contexts.writes import Writes
from context_node.service.policies import PolicyCopier, check_numbers
from context_node.service.privacy.message_erasures import MessageErasures
from context_node.service.transfer.backup_checks import CheckedPart, PartChecker
from context_node.service.transfer.restores import check_countable

SHARDS_AT_ONCE = 32

Result = TypeVar("Result")


@dataclass(kw_only=True, eq=False)
class BackupRestores:
    """The operations of `/v1/cluster/restore`."""

    erasures: MessageErasures
    writes: Writes
    shards: ShardDirectory
    router: OperationRouter | None
    defaults: Defaults
    now_ms: Callable[[], int]

    async def get_restore(self) -> ClusterRestore:
        """The newest restore of each shard."""
        return ClusterRestore(await self._on_all_shards(self.shard_restore))

    async def begin_restore(self, backup: str, policies: list[PolicyRecord]) -> ClusterRestore:
        """Close all shards to clients and add the backup's policies, or find that this was done.
        Raises `Unprocessable`, with nothing changed, if the cluster has other contexts."""
        for record in policies:
            check_policy(record)
            check_numbers(record.token_budget, None, None, record.tokenizer)
            await check_countable(record.preamble, self.defaults.tokenizer)
        found = await self.get_restore()
        check_takes(found, backup)
        if all(one.backup == backup and not one.is_running for one in found.shards):
            return found
        try:
            await self._on_all_shards(partial(self.close_shard, backup=backup))
        except Unprocessable:
            # A client has created a context since the check above.
            with suppress(ApiError):
                await self._on_all_shards(partial(self.reopen_shard, backup=backup))
            raise
        merged = await self.restore_policies(backup, policies)
        await self._on_all_shards(partial(self.copy_policies, records=merged))
        kept = [
            own.name
            for own, restored in zip(merged, policies, strict=True)
            if not has_same_settings(own, restored)
        ]
        return ClusterRestore((await self.get_restore()).shards, kept)

    @write(On.SHARD_LEADER)
    async def restore_part(self, shard: int, part: BackupPart) -> None:
        """Store the next part; an earlier one has no effect. Raises `Unprocessable` for invalid
        rows, a gap, or a restore that has not begun."""
        replica = await self._stored(shard)
        is_next = partial(_waits_for, replica, part)
        if not is_next():
            return
        if not part.pieces:
            end = EndRestore(self.now_ms(), part.backup, part.number - 1)
            accepted(await replica.propose(end))
            return
        ordinal = replica.machine.next_ordinal
        try:
            checked = await PartChecker(replica, self.shards.count).check(part.pieces)
        except Unprocessable:
            if is_next():
                raise
            return  # an earlier attempt was applied during the check
        await self._count(replica, checked)
        at_ms = max(self.now_ms(), checked.clock_ms)
        rows = RestoreRows(at_ms, part.backup, part.number, ordinal, checked.pieces)
        accepted(await replica.propose(rows))

    @write(On.SHARD_LEADER)
    async def repeat_erasures(
        self, shard: int, backup: str, erasures: list[tuple[str, int]], actor: Actor
    ) -> None:
        """Erase restored data while the shard is still closed to clients: (id, seq) of messages, or
        with seq 0 of contexts. All shards must have their rows. Raises `Unprocessable` if the
        restore has not begun."""
        replica = await self._stored(shard)
        progress = replica.machine.restore
        is_next_part(progress, backup, 0)
        restored = progress.incarnation_base
        purges = [
            self.writes.purge_command(replica, name, actor, restored)
            for name, seq in erasures
            if not seq
        ]
        await purge_all(replica, purges)
        for name, seq in erasures:
            if seq:
                await self.erasures.erase_restored(replica, name, restored, seq, actor)

    @read(On.SHARD_REPLICA)
    async def shard_restore(self, shard: int) -> ShardRestore:
        """The newest restore of one shard."""
        return _describe(await self._stored(shard))

    @write(On.SHARD_LEADER)
    async def close_shard(self, shard: int, backup: str) -> None:
        """Begin the restore of one shard. Raises `Unprocessable` as `begin_restore`."""
        replica = await self._stored(shard)
        check_takes(ClusterRestore([_describe(replica)]), backup)
        if replica.machine.restore.backup != backup:
            begin = BeginRestore(self.now_ms(), backup, replica.machine.next_ordinal)
            accepted(await replica.propose(begin))

    @write(On.SHARD_LEADER)
    async def reopen_shard(self, shard: int, backup: str) -> None:
        """Undo `close_shard`, unless the shard has a part."""
        await self.shards.replica(shard).propose(EndRestore(self.now_ms(), backup, 0, True))

    @write(On.SYSTEM_LEADER)
    async def restore_policies(
        self, backup: str, records: list[PolicyRecord]
    ) -> list[PolicyRecord]:
        """Add the policies of a backup. Returns those that the cluster then has by their names."""
        system = self.shards.replica(SYSTEM_SHARD)
        accepted(await system.propose(RestorePolicies(self.now_ms(), backup, records)))
        policies = system.machine.policies
        if any(record.name not in policies for record in records):
            raise Unprocessable("The restore of this backup began with other policies.")
        return [policies[record.name].record for record in records]

    @write(On.SHARD_LEADER)
    async def copy_policies(self, shard: int, records: list[PolicyRecord]) -> None:
        """Give a shard these policies of the system group, before its contexts refer to them."""
        copier, replica = PolicyCopier(self.shards, self.now_ms), self.shards.replica(shard)
        if not await copier.copy_all(replica, records):
            raise Unavailable("The shard has a new leader; try again shortly.", retry_after_s=1)

    async def _stored(self, shard: int) -> Replica:
        """The replica, with all acknowledged writes in its database."""
        replica = self.shards.replica(shard)
        await replica.read_barrier()
        await replica.stored()
        return replica

    async def _count(self, replica: Replica, checked: CheckedPart) -> None:
        """Raises `Unprocessable` unless the shard can follow the settings of these contexts."""
        for preamble, tokenizer in checked.preambles:
            await check_countable(preamble, tokenizer)
        for ref, tokenizer in {(one.policy.ref, one.tokenizer) for one in checked.configs}:
            await check_countable(NO_PREAMBLE, tokenizer)
            if ref is not None and ref not in replica.machine.policies:
                raise Unprocessable(
                    f"The backup lacks the policy {ref!r}. Create it, and run the command again.",
                    name=ref,
                )
            await count_policy(replica, ref, tokenizer, self.now_ms())

    async def _on_all_shards(self, call: Callable[[int], Awaitable[Result]]) -> list[Result]:
        """The results by shard. Raises the first error after the calls of its round have ended."""
        results: list[Result] = []
        for first in range(0, self.shards.count, SHARDS_AT_ONCE):
            shards = range(first, min(first + SHARDS_AT_ONCE, self.shards.count))
            for result in await asyncio.gather(*map(call, shards), return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result
                results.append(result)
        return results


def _waits_for(replica: Replica, part: BackupPart) -> bool:
    return is_next_part(replica.machine.restore, part.backup, part.number)


def _describe(replica: Replica) -> ShardRestore:
    progress = replica.machine.restore
    has_contexts = bool(replica.store.list_contexts(limit=1))
    return ShardRestore(progress.backup, progress.parts, progress.is_running, has_contexts)
