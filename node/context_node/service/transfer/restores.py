"""Restores archived contexts, part by part. `contextstore restore` reads the archive and sends the
parts.

Everything is validated before it is proposed (S1). A part that is already restored writes nothing,
so a restore may be repeated.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

from context_node import tokens
from context_node.contexts.api.errors import Unprocessable, accepted
from context_node.contexts.api.requests import Restore, RestoreEnd
from context_node.contexts.api.results import RestoredUpTo
from context_node.contexts.apply.checks import awaits_erasures
from context_node.contexts.apply.restore_checks import (
    MALFORMED,
    check_messages,
    check_patched,
    parse_preamble,
    parse_record,
)
from context_node.contexts.apply.restores import check_goes_on, is_restored
from context_node.contexts.shard.audit import NO_ACTOR, Actor
from context_node.contexts.shard.commands import RestoreContext, Rules
from context_node.contexts.shard.context import Config
from context_node.contexts.shard.file_state import CHUNK_BYTES, StoreChunk
from context_node.contexts.shard.shard_state import not_found
from context_node.contexts.window.preambles import Preamble
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.service.base.preambles import count_policy, count_preamble
from context_node.service.base.routing import On, OperationRouter, write
from context_node.service.files.files import Files
from context_node.service.privacy.message_erasures import MessageErasures


@dataclass(kw_only=True, eq=False)
class Restores:
    """The restore operation."""

    files: Files
    erasures: MessageErasures
    shards: ShardDirectory
    router: OperationRouter | None
    rules: Rules
    now_ms: Callable[[], int]

    @write(On.SHARD_LEADER)
    async def restore_context(
        self, context_id: str, request: Restore, actor: Actor = NO_ACTOR
    ) -> RestoredUpTo:
        """Append archived messages to a partly restored context; `request.end` completes it with
        its record. Raises `Unprocessable` for damaged data, `VersionConflict` for a gap or if
        another context has the id, and `Unavailable`."""
        if request.chunks:
            commands = [
                StoreChunk(self.now_ms(), request.upload, context_id, *chunk)
                for chunk in request.chunks
            ]
            for one in commands:
                size = min(CHUNK_BYTES, one.size_bytes - one.number * CHUNK_BYTES)
                if one.number < 0 or not 0 < len(one.data) == size:
                    raise Unprocessable("A chunk of a file has the wrong size.")
            await self.files.propose_chunks(context_id, commands, is_paced=False)
            return RestoredUpTo(0, False)
        check_messages(request.first_seq, request.messages)
        config = None if request.end is None else await _checked_config(request.end)
        replica = self.shards.replica_for(context_id)
        await replica.read_barrier()
        context = replica.context(context_id)
        if context is not None and awaits_erasures(context.meta):
            return await self._erase_pending(replica, context_id, actor)
        if context is not None and is_restored(context, request.end):
            return RestoredUpTo(context.meta.last_seq, True)
        check_goes_on(context, request.source, request.first_seq)
        if config is not None:
            await count_policy(replica, config.policy.ref, config.tokenizer, self.now_ms())
        command = RestoreContext(
            context_id,
            self.now_ms(),
            self.rules,
            request.source,
            request.first_seq,
            request.messages,
            request.end,
            request.erasures,
        )
        result = cast(RestoredUpTo, accepted(await replica.propose(command)))
        if request.upload:
            await self.files.end_upload(context_id, request.upload)
        if request.end is not None and not result.is_whole:
            return await self._erase_pending(replica, context_id, actor)
        return result

    async def _erase_pending(self, replica: Replica, context_id: str, actor: Actor) -> RestoredUpTo:
        """Complete a context that only waits for its erasures."""
        if (context := replica.context(context_id)) is None:
            raise not_found(context_id)
        meta = context.meta
        for seq in meta.pending_erasures:
            await self.erasures.erase_restored(replica, context_id, meta.incarnation, seq, actor)
        return RestoredUpTo(meta.last_seq, True)


async def _checked_config(end: RestoreEnd) -> Config:
    """The configuration of an archived context, if this version can follow it."""
    config = parse_record(end.record).meta.config
    check_patched(end.patched)
    await check_countable(parse_preamble(end.preamble), config.tokenizer)
    return config


async def check_countable(preamble: Preamble, tokenizer: str) -> None:
    """Raises `Unprocessable` unless this version has the tokenizer and can count the preamble."""
    if tokenizer not in tokens.TOKENIZERS:
        raise Unprocessable(f"This version has no tokenizer {tokenizer!r}.", field="tokenizer")
    try:
        await count_preamble(preamble, tokenizer)
    except MALFORMED as error:
        raise Unprocessable("The restored instructions or tools cannot be read.") from error
