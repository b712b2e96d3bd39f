"""Repeats in a restored cluster what its original has erased since the restore.

The original may serve for days before its copy replaces it. So each shard calls `repeat` when it
first gets an archive, before it copies anything there. The shard records the archive only
afterwards: a new leader starts again, and an owner that reclaims its archive repeats nothing.

The original's destination has its erasures too, and only a command can read that. So the first
backup there, or the first save of erasures, calls `repeat_saved_erasures` before it writes.
"""

from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from context_node.admission.scheduler import take_turn
from context_node.cluster.replication.replica import Replica
from context_node.jobs.backup.erasures import ErasureRecord, KnownErasures
from context_node.service.accounts.sums import AccountSums
from context_node.service.contexts.writes import Writes, purge_all
from context_node.service.history import HistoryReader
from context_node.service.lookups import Tenants, stored_replica
from context_node.service.privacy.copies import Copies
from context_node.service.privacy.memberships import Memberships
from context_node.service.privacy.withholdings import Withholdings
from context_node.service.routing import On, Operations, write
from context_node.service.transfer.lineages import Lineages
from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import ContextNotFound, MessageNotFound
from context_node.state.shard.accounts import QUARTER_MS, Erased
from context_node.state.shard.audit import Actor, AuditEvent, member_hash, subject_hash
from context_node.state.shard.commands import StoredMessage
from context_node.state.shard.context import Context, ContextMeta, read_meta
from context_node.state.shard.member_records import known_users
from context_node.state.window.stored_items import info_decoder

CONTEXTS_PER_CALL: Final = 500
"""How many contexts one call of `repeat_saved_erasures` looks at, so that it ends in time."""

_ACTOR: Final = Actor(cause="restore")


class InheritedArchive(Protocol):
    """The rows of an archive's earlier owners. See `Postgres` for the methods."""

    async def inherited_erasures(self, source_id: str, since_ms: int) -> list[AuditEvent]: ...

    async def read(
        self, context_id: str, incarnation: int, first: int, last: int, *, bytes_max: int
    ) -> list[StoredMessage]: ...


@dataclass(kw_only=True, eq=False)
class MissedErasures(Operations):
    """Uses the ordinary operations, so that the copy's own forks and quotes are cleaned too."""

    lineages: Lineages
    account_sums: AccountSums
    histories: HistoryReader
    writes: Writes
    copies: Copies
    memberships: Memberships
    withholdings: Withholdings
    tenants: Tenants

    async def repeat(self, replica: Replica, archive: InheritedArchive) -> None:
        """Repeat the erasures in a shard that this node leads. It is safe to call this again.

        Raises `ApiError`, `StorageError` or `ArchiveError`.
        """
        if not replica.machine.restore.incarnation_base:
            return
        lineage = await self.lineages.known()
        if (restored := lineage.restored) is None:
            return
        events = await archive.inherited_erasures(restored.cluster_id, lineage.missed_since_ms)
        if (known := _to_repeat(events)) is None:
            return
        await self._erase_usage(replica.shard, known)
        async for stored in replica.scan():
            meta = stored.meta if isinstance(stored, Context) else read_meta(stored.record)
            await self._repeat_in(replica, archive, known, stored.id, meta)

    @write(On.SHARD_LEADER)
    async def repeat_saved_erasures(self, shard: int, after: str, events: list[AuditEvent]) -> str:
        """Repeat erasures in some of a shard's contexts, from the id `after` on. Returns the
        `after` of the next call, which is empty at the end. It is safe to repeat."""
        replica = await stored_replica(self.shards, shard)
        replica.machine.check_serves()
        if not replica.machine.restore.incarnation_base or (known := _to_repeat(events)) is None:
            return ""
        if not after:
            await self._erase_usage(shard, known)
        rows = replica.store.list_contexts(after=after, limit=CONTEXTS_PER_CALL)
        for row in rows:
            await take_turn()
            await self._repeat_in(replica, None, known, row.id, read_meta(row.record))
        return rows[-1].id if len(rows) == CONTEXTS_PER_CALL else ""

    async def _erase_usage(self, shard: int, known: KnownErasures) -> None:
        """The records have only hashes, so each name in the shard is tried."""
        due: dict[Erased, None] = {}
        for tenant, user, account in await self.account_sums.shard_payers(shard):
            await take_turn()
            for erased, at_ms in known.usage_erasures(tenant, user or None, account):
                # What this cluster has booked since the erasure must still be billed.
                due[replace(erased, end=at_ms // QUARTER_MS + 1)] = None
        for erased in due:
            await self.account_sums.erase_shard_usage(shard, erased, _ACTOR)

    async def _repeat_in(
        self,
        replica: Replica,
        archive: InheritedArchive | None,
        known: KnownErasures,
        context_id: str,
        meta: ContextMeta,
    ) -> None:
        key = ContextKey(context_id, meta.incarnation)
        records = known.records_of(subject_hash(context_id), meta)
        # A context that was idle in the original has not expired if it is in use here.
        is_used = meta.updated_at_ms >= replica.machine.restore.incarnation_base
        if purges := [at for at in records if not at.seq and not (at.is_expiry and is_used)]:
            return await self._purge(replica, key, all(purge.keeps_forks for purge in purges))
        for record in records:
            if record.seq:
                with suppress(ContextNotFound, MessageNotFound):
                    await self._erase_message(replica, archive, key, record)
        for user in known_users(meta):
            if known.records_of(member_hash(context_id, user), meta) and replica.find(key):
                await self.memberships.erase_restored(replica, context_id, user, _ACTOR)

    async def _purge(self, replica: Replica, key: ContextKey, keeps_forks: bool) -> None:
        context_id, incarnation = key.id, key.incarnation
        await self.writes.before_purge([(context_id, None)])
        prefix = None if keeps_forks else self.tenants.of(context_id)
        purge = self.writes.purge_command(replica, context_id, _ACTOR, incarnation, prefix)
        async with self.writes.cleaning_quotes(context_id):
            await purge_all(replica, [purge])

    async def _erase_message(
        self,
        replica: Replica,
        archive: InheritedArchive | None,
        key: ContextKey,
        record: ErasureRecord,
    ) -> None:
        context_id, seq = key.id, record.seq
        erased = []
        if archive is not None:
            erased = await archive.read(context_id, record.incarnation, seq, seq, bytes_max=1)
        if (context := replica.find(key)) is None:
            return
        # Since the restore, each of the two clusters may have given this seq to its own message.
        for own in await self.histories.stored_messages(replica, context, [(seq, seq)]):
            is_earlier = _written_ms(own) < replica.machine.restore.incarnation_base
            if is_earlier or any(_is_same(own, theirs) for theirs in erased):
                await self.withholdings.withhold_restored(replica, context_id, seq)
                tenant = self.tenants.of(context_id)
                await self.copies.erase(context_id, [seq], tenant, _ACTOR, lambda: None)


def _to_repeat(events: list[AuditEvent]) -> KnownErasures | None:
    # Another restore's repetition has a new date, but this restore may have undone the erasure.
    if not (events := [event for event in events if event.actor.cause != "restore"]):
        return None
    known = KnownErasures()
    known.add("", events)
    return known


class _Body(msgspec.Struct):
    """The fields that a message shares with its tombstone."""

    inserted_at: datetime
    id: str | None = None


_decode = msgspec.json.Decoder(_Body).decode


def _is_same(own: StoredMessage, theirs: StoredMessage) -> bool:
    """Return whether a message that was saved after the restore began is the original's. The
    restore may have read it from the archive, or it was streaming, which renews its time."""
    if _written_ms(own) == _written_ms(theirs):
        return True
    own_id, opened_version = _decode(own.body).id, info_decoder.decode(own.info).opened_version
    has_same_start = opened_version == info_decoder.decode(theirs.info).first_version
    return own_id is not None and own_id == _decode(theirs.body).id and has_same_start


def _written_ms(message: StoredMessage) -> int:
    inserted_at = _decode(message.body).inserted_at
    return info_decoder.decode(message.info).written_at_ms or round(inserted_at.timestamp() * 1000)
