"""Loads contexts into a shard: the one way in for backups, the archive and forks.

    await loads.load_rows(shard, LoadPart(name, 1, [batch]), Upload(context_id))
    view = await loads.finish_load(context_id, name, 1, completion)

Everything is validated before it is proposed (S1). `contexts.apply.loads` has the rules.
"""

from collections.abc import Callable
from dataclasses import dataclass

from msgspec.structs import replace

from context_node import tokens
from context_node.backup.row_checks import MALFORMED, check_patched, parse_record
from context_node.contexts.api.errors import Stale, Unprocessable, accepted
from context_node.contexts.api.views import ContextView
from context_node.contexts.apply.loads import INTERRUPTED, exists, waiting_load
from context_node.contexts.shard.audit import NO_ACTOR, Actor
from context_node.contexts.shard.commands import FinishLoad, KeyUse, Rules
from context_node.contexts.shard.file_state import Upload
from context_node.contexts.shard.loads import Completion, LoadPart, LoadRows, RowBatch
from context_node.contexts.window.preambles import NO_PREAMBLE, Preamble
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.replication.shards import shard_for
from context_node.service.base.lookups import find_view, stored_replica
from context_node.service.base.preambles import count_policy, count_preamble
from context_node.service.base.routing import On, OperationRouter, write
from context_node.service.transfer.load_checks import LoadChecker


@dataclass(kw_only=True, eq=False)
class Loads:
    """The operations that load rows. They raise `Unprocessable` for invalid rows, `ContextExists`,
    and `Stale` if the load has ended."""

    shards: ShardDirectory
    router: OperationRouter | None
    rules: Rules
    now_ms: Callable[[], int]

    @write(On.SHARD_LEADER)
    async def restore_context(
        self, context_id: str, part: LoadPart, completion: Completion | None, actor: Actor
    ) -> None:
        """Load a part of a context from the archive. With `completion` it is the last part. A
        repeat has no effect."""
        replica = self.shards.replica_for(context_id)
        await replica.read_barrier()
        if completion is not None and (present := replica.context(context_id)) is not None:
            if present.meta.created_at_ms == parse_record(completion.end.record).meta.created_at_ms:
                return
            raise exists(context_id)
        try:
            await self.load_rows(replica.shard, part, Upload(context_id))
            if completion is not None:
                await self.finish_load(context_id, part.name, part.number, completion, actor)
        except Stale as error:
            raise Unprocessable(error.message) from None  # A repeat of this part would not help.

    @write(On.SHARD_LEADER)
    async def load_rows(self, shard: int, part: LoadPart, start: Upload | None) -> None:
        """Store the next part of a load; an earlier one has no effect. `start` is as in
        `LoadRows`."""
        replica = await stored_replica(self.shards, shard)
        if (load := waiting_load(replica.machine, part, start)) is None:
            return
        if load.context_id and any(batch.end for batch in part.batches):
            raise Unprocessable("Only a backup has records among its rows.")
        checker = LoadChecker(replica, self.shards.count, load)
        try:
            part = replace(part, batches=await checker.check(part.batches))
        except Unprocessable:
            if waiting_load(replica.machine, part, start) is not None:
                raise
            return  # an earlier attempt was applied during the check
        await self._count(replica, checker)
        at_ms = max(self.now_ms(), checker.clock_ms)
        accepted(await replica.propose(LoadRows(at_ms, part, start)))

    @write(On.SHARD_LEADER)
    async def finish_load(
        self,
        context_id: str,
        name: str,
        parts: int,
        completion: Completion,
        actor: Actor = NO_ACTOR,
        base_version: int | None = None,
        key: KeyUse | None = None,
    ) -> ContextView:
        """Create the context whose rows are loaded; see `FinishLoad`."""
        replica = await stored_replica(self.shards, shard_for(context_id, self.shards.count))
        if (load := replica.machine.uploads.get(name.encode())) is None:
            raise Stale(INTERRUPTED, retry_after_s=1)
        if completion.end.id != context_id:
            raise Unprocessable("The record is of another context.")
        check_patched(completion.patched)
        checker = LoadChecker(replica, self.shards.count, load)
        try:
            (batch,) = await checker.check([RowBatch(end=completion.end)])
        except Unprocessable:
            if name.encode() in replica.machine.uploads:
                raise
            raise Stale(INTERRUPTED, retry_after_s=1) from None  # its rows went during the check
        await self._count(replica, checker, is_fork=base_version is not None)
        command = FinishLoad(
            context_id=context_id,
            at_ms=max(self.now_ms(), checker.clock_ms),
            rules=self.rules,
            name=name,
            parts=parts,
            completion=replace(completion, end=batch.end),
            base_version=base_version,
            key=key,
            actor=actor,
        )
        accepted(await replica.propose(command))
        return find_view(replica, context_id)

    async def _count(
        self, replica: Replica, checker: LoadChecker, *, is_fork: bool = False
    ) -> None:
        """Raises `Unprocessable` unless the shard can follow the settings of these contexts. The
        policy of a fork exists, but may still be on its way to this shard."""
        for preamble, tokenizer in checker.preambles:
            await check_countable(preamble, tokenizer)
        for ref, tokenizer in {(one.policy.ref, one.tokenizer) for one in checker.configs}:
            await check_countable(NO_PREAMBLE, tokenizer)
            if not is_fork and ref is not None and ref not in replica.machine.policies:
                raise Unprocessable(
                    f"The policy {ref!r} is missing. Create it, and run the command again.",
                    name=ref,
                )
            await count_policy(replica, ref, tokenizer, self.now_ms())


async def check_countable(preamble: Preamble, tokenizer: str) -> None:
    """Raises `Unprocessable` unless this version has the tokenizer and can count the preamble."""
    if tokenizer not in tokens.TOKENIZERS:
        raise Unprocessable(f"This version has no tokenizer {tokenizer!r}.", field="tokenizer")
    try:
        await count_preamble(preamble, tokenizer)
    except MALFORMED as error:
        raise Unprocessable("The restored instructions or tools cannot be read.") from error
