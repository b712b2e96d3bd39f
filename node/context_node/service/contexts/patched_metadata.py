"""Patches the metadata of messages, and lays the patches over messages that are read."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from context_node import formats
from context_node.contexts.api.errors import accepted
from context_node.contexts.api.patched_metadata import NO_MEMBERS, PatchedRow, overlaid
from context_node.contexts.api.requests import PatchMetadata
from context_node.contexts.apply.checks import check_seq
from context_node.contexts.shard.changes import SEQ_MASK
from context_node.contexts.shard.commands import PatchMessageMetadata, Rules, key_use
from context_node.contexts.shard.context import BodyRow, Context
from context_node.contexts.shard.shard_state import not_found
from context_node.messages.parts import encode_json
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.service.base.history import HistoryReader
from context_node.service.base.lookups import find_context
from context_node.service.base.routing import On, OperationRouter, write


class _Appended(msgspec.Struct):
    metadata: dict[str, Any]


_appended = msgspec.json.Decoder(_Appended).decode


@dataclass(kw_only=True, eq=False)
class MetadataPatches:
    """The operation that patches the metadata of a message."""

    shards: ShardDirectory
    router: OperationRouter | None
    histories: HistoryReader
    rules: Rules
    now_ms: Callable[[], int]

    @write(On.SHARD_LEADER)
    async def patch_message_metadata(
        self, context_id: str, seq: int, request: PatchMetadata
    ) -> bytes:
        """Merge a patch into the metadata of a message (RFC 7396). Returns all of it, as JSON.

        Raises `MessageNotFound`, `TooLarge`, `ContextTombstoned`, and `ArchiveUnavailable` for a
        trimmed message."""
        replica, context = await find_context(self.shards, context_id)
        check_seq(context.meta, seq)
        rows = await self.histories.read(replica, context, seq, seq, bytes_max=1)
        if not rows:
            raise not_found(context_id)  # it was purged during the read
        appended, patch = _appended(rows[0][1]).metadata, encode_json(request.patch)
        command = PatchMessageMetadata(
            context_id,
            self.now_ms(),
            self.rules,
            context.meta.incarnation,
            seq,
            encode_json(appended),
            patch,
            key_use(request.key, b"message %d %b" % (seq, patch)),
        )
        accepted(await replica.propose(command))
        row = patched_rows(replica, context, seq, seq).get(seq)
        return encode_json(appended if row is None else overlaid(appended, row.members))


def patched_rows(
    replica: Replica,
    context: Context,
    first: int = 1,
    last: int = SEQ_MASK,
    after_revision: int = 0,
) -> Mapping[int, PatchedRow]:
    """By seq, the present rows of the messages [first, last] that changed after a revision."""
    stored = replica.store.patched_rows(context.ordinal, first, last, after_revision)
    pending = replica.machine.changes.patched.get(context.ordinal, {})
    return stored | {
        seq: row
        for seq, row in pending.items()
        if first <= seq <= last and row.revision > after_revision
    }


def with_patches(replica: Replica, context: Context, rows: Iterable[BodyRow]) -> Iterable[BodyRow]:
    """Messages of a context, with their present metadata."""
    return _with_patches(replica, context, rows) if context.meta.rows.patched_revision else rows


def _with_patches(replica: Replica, context: Context, rows: Iterable[BodyRow]) -> Iterator[BodyRow]:
    store, pending = replica.store, replica.machine.changes.patched.get(context.ordinal, {})
    for seq, body in rows:
        # One by one: the messages of a branch may be far apart.
        row = pending.get(seq) or store.patched_rows(context.ordinal, seq, seq).get(seq)
        yield seq, body if row is None else patched_body(body, row.members)


def patched_body(body: bytes, members: bytes) -> bytes:
    """The JSON of a stored message, with the members of its `PatchedRow`."""
    if members == NO_MEMBERS:
        return body
    message = msgspec.json.decode(body)
    return encode_json(formats.with_metadata(message, overlaid(message["metadata"], members)))
