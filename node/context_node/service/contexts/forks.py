"""Creates forks: contexts that begin with the history of another one.

A fork shares the rows of its source, so both are in the same shard and nothing is copied. The
leader reads the window that the source had at the fork's message, and sends it with the command.
"""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import count

from msgspec.structs import replace

from context_node.contexts.api.errors import Unprocessable, accepted
from context_node.contexts.api.requests import Fork
from context_node.contexts.api.views import ContextView
from context_node.contexts.apply.basis import window_basis
from context_node.contexts.apply.checks import check_whole
from context_node.contexts.shard.commands import ForkContext, KeepMessages, Rules
from context_node.contexts.shard.context import Context
from context_node.contexts.shard.erasures import erased_seqs
from context_node.contexts.shard.idempotency import key_use
from context_node.contexts.shard.shard_state import not_found
from context_node.contexts.window.items import info_decoder
from context_node.messages.parts import encode_json
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.replication.shards import shard_for
from context_node.service.base.history import HistoryReader, has_grown, hot_rows
from context_node.service.base.lookups import find_context, find_view
from context_node.service.base.proposals import Proposer
from context_node.service.base.routing import On, OperationRouter, write
from context_node.service.contexts.writes import derived_id, random_id
from context_node.service.windows.loader import WindowLoader
from context_node.service.windows.past_windows import (
    read_prompt_seq,
    read_version_at_message,
    read_window_at_message,
)

FORKS_IN_A_ROW_MAX = 1_000
"""Maximum number of contexts that a fork shares rows with. Each of them costs a row on disk, and a
search for the id of each new message."""

KEPT_BYTES = 1 << 20
"""Size of messages after which a command that brings them back from the archive ends."""

KEPT_MESSAGES = 200


@dataclass(kw_only=True, eq=False)
class Forks:
    """The operations on forks."""

    shards: ShardDirectory
    router: OperationRouter | None
    histories: HistoryReader
    loader: WindowLoader
    proposer: Proposer
    rules: Rules
    now_ms: Callable[[], int]
    random_bytes: Callable[[int], bytes]

    def new_fork_id(self, source_id: str, request: Fork, owner: str, prefix: str = "") -> str:
        """The id of a new fork, in the shard of its source. Without one in the request it is
        generated after `prefix`, and with an idempotency key derived from `owner` and the key.

        Raises `Unprocessable` for an id in another shard, with one that is possible."""
        shard = shard_for(source_id, self.shards.count)
        if request.id is None:
            if request.key is None:
                now_ms = self.now_ms()
                ids = (random_id(now_ms, self.random_bytes(10)) for _ in count())
            else:
                ids = (derived_id(owner, f"{number} {request.key}") for number in count())
            ids = (prefix + one for one in ids)
            return next(one for one in ids if shard_for(one, self.shards.count) == shard)
        if shard_for(request.id, self.shards.count) == shard:
            return request.id
        endings = (f"{request.id}~{number}" for number in count(1))
        possible = next(one for one in endings if shard_for(one, self.shards.count) == shard)
        raise Unprocessable(
            f"A fork cannot have this id, because it shares the storage of its source. Use"
            f" {possible!r}, or omit the id.",
            field="id",
            possible=possible,
        )

    @write(On.SHARD_LEADER)
    async def fork_context(self, source_id: str, request: Fork, fork_id: str) -> ContextView:
        """Create the context `fork_id` from the messages of another one up to `request.seq`."""
        return await self.proposer.repeat(
            source_id, lambda: self._fork(source_id, request, fork_id)
        )

    async def _fork(self, source_id: str, request: Fork, fork_id: str) -> ContextView:
        replica, source = await find_context(self.shards, source_id)
        check_whole(source)
        meta, basis = source.meta, window_basis(source)
        seq = request.seq
        if seq is None:
            seq = meta.tree.parent(meta.open_seq) if meta.open_seq else meta.head_seq
        await self._keep(replica, source, min(seq, meta.trimmed_seq))
        content = encode_json([source_id, request.seq, request.metadata])
        command = ForkContext(
            fork_id,
            self.now_ms(),
            self.rules,
            source_id,
            meta.incarnation,
            seq,
            None if request.metadata is None else encode_json(request.metadata),
            key=key_use(request.key, content),
            history_bytes=meta.history_bytes,
            basis=basis,
        )
        if seq < meta.last_seq:
            size = await self._bytes_before(replica, source, seq + 1)
            command = replace(command, history_bytes=size)
        command = await with_window(self.loader, replica, source, command)
        _check_depth(source, seq, meta.version if command.version is None else command.version)
        accepted(await replica.propose(command))
        return find_view(replica, fork_id)

    async def _bytes_before(self, replica: Replica, source: Context, seq: int) -> int:
        """The size that the history had before message `seq`."""
        if seq > source.cold_seq:
            rows = list(hot_rows(replica, source, seq, seq))
        else:
            await replica.stored()
            rows = await self.histories.stored_messages(replica, source, seq, seq)
        if not rows:
            raise not_found(source.id)  # it was purged during the read
        return info_decoder.decode(rows[0].info).bytes_before

    async def _keep(self, replica: Replica, source: Context, upto: int) -> None:
        """Bring the messages up to `upto` back from the archive, for good. Forks read them from the
        hot store."""
        while source.meta.kept_seq < upto:
            first = source.meta.kept_seq + 1
            await replica.stored()
            rows = await self.histories.stored_messages(
                replica, source, first, min(upto, first + KEPT_MESSAGES - 1)
            )
            size = position = 0
            while position < len(rows) and size < KEPT_BYTES:
                size += len(rows[position].body)
                position += 1
            if not rows:
                raise not_found(source.id)  # it was purged during the read
            command = KeepMessages(
                source.id,
                self.now_ms(),
                self.rules,
                source.meta.incarnation,
                tuple(rows[:position]),
            )
            accepted(await replica.propose(command))
            present = replica.context(source.id)
            if present is None or present.ordinal != source.ordinal:
                raise not_found(source.id)
            source = present


async def with_window(
    loader: WindowLoader, replica: Replica, source: Context, command: ForkContext
) -> ForkContext:
    """The command with the fork's window, unless the source's present one begins with that."""
    meta, seq = source.meta, command.seq
    if seq > meta.last_seq or seq == meta.last_seq == meta.head_seq:
        return command
    version, histories = meta.version, loader.histories
    if seq < meta.last_seq:
        if (unchanged := _unchanged_version(replica, source, seq)) is not None:
            return replace(command, version=unchanged)
        version = await read_version_at_message(histories, replica, source, seq)
    window = await read_window_at_message(histories, replica, source, seq)
    return replace(
        command,
        version=version,
        extents=await loader.counted_extents(source, window.extents, window.messages),
        messages=window.messages,
        prompt_seq=await read_prompt_seq(histories, replica, source, seq),
        base_version=min(version, window.base_version),
    )


def _check_depth(source: Context, seq: int, version: int) -> None:
    earlier = sum(
        each.last_seq < seq or each.last_version < version for each in source.meta.sources
    )
    if earlier >= FORKS_IN_A_ROW_MAX:
        raise Unprocessable(
            f"There are {earlier} forks in a row, each of the one before, which is the maximum."
            " Append the messages to a new context instead.",
            forks_max=FORKS_IN_A_ROW_MAX,
        )


def _unchanged_version(replica: Replica, source: Context, seq: int) -> int | None:
    """The newest version without a message after `seq`, if the window has only grown since. None if
    it was rewritten, or if that is not sure because the next message has grown. Also for a
    tombstone: the markers in its place look like those that came with the next message."""
    if seq <= source.cold_seq or seq not in source.meta.branch:
        return None
    row, after = hot_rows(replica, source, seq, seq + 1)
    if has_grown(after.body) or seq in erased_seqs(source.meta.erasures):
        return None
    version, later = (info_decoder.decode(each.info).version for each in (row, after))
    rewritten = source.window.rewritten_version
    version = max(version - (version == later), rewritten)
    return version if version < later else None
