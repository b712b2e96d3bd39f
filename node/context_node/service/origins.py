"""Finds the copies of a message within its context.

A regeneration copies the messages behind the old answer to its new branch, and an edit the results
that came late. A retry copies the finished tool parts of a broken answer, and a withdrawal the
calls that the model must still know of. Each copy names its origin: see `state/shard/origins.py`.
"""

from contextlib import suppress
from typing import Any

import msgspec

from context_node.cluster.replication.command_needs import id_rows
from context_node.cluster.replication.replica import Replica
from context_node.service.history import HistoryReader
from context_node.service.lookups import seq_named_by
from context_node.service.older_data import messages as older
from context_node.state.api.errors import ArchiveUnavailable
from context_node.state.shard.context import Context, ContextMeta
from context_node.state.shard.origins import COPY, Origins


async def find_copies(
    histories: HistoryReader, replica: Replica, context: Context, *seqs: int
) -> list[int]:
    """Return the seqs of messages, their origins and all their copies, in order. In a fork, some of
    these may be gaps, which are left out. It works without the archive."""
    meta = context.meta
    origins = _origins(meta)
    found, asked = origins.family(seqs), set[int]()
    while _may_have_copies(meta) and (
        unknown := {each for each in found - asked if each <= origins.unrecorded_seq}
    ):
        asked |= unknown
        for each in sorted(unknown):
            found.update(await _guessed(histories, replica, context, each))
        found = origins.family(found)
    return sorted(each for each in found if not meta.tree.omits(each))


async def find_named(
    histories: HistoryReader, replica: Replica, context: Context, name: str
) -> list[int]:
    """The same for the message with this id, of which a fork may have only copies. Returns no seqs
    if there is no such message."""
    meta = context.meta
    row = id_rows(context, [name], replica.store).get(name)
    if 0 < (seq := seq_named_by(name) if row is None else row.seq) <= meta.last_seq:
        return await find_copies(histories, replica, context, seq)
    if not meta.tree.omitted:
        return []
    origins = _origins(meta)
    if origins.unrecorded_seq and (seqs := older.copies_by_id(replica, context, name)):
        return await find_copies(histories, replica, context, seqs[0])
    for copy, origin in origins.copies:
        if meta.tree.omits(origin) and not meta.tree.omits(copy):
            message = await read_if_there(histories, replica, context, copy) or {}
            if message.get("id", "").partition(COPY)[0] == name.partition(COPY)[0]:
                return await find_copies(histories, replica, context, copy)
    return []


async def read_if_there(
    histories: HistoryReader, replica: Replica, context: Context, seq: int
) -> dict[str, Any] | None:
    """Return a decoded message, or None if only the archive has it and cannot be reached."""
    with suppress(ArchiveUnavailable):
        if rows := await histories.read(replica, context, [(seq, seq)], bytes_max=1):
            return dict(msgspec.json.decode(rows[0][1]))
    return None


def _origins(meta: ContextMeta) -> Origins:
    return meta.history.origins or Origins(unrecorded_seq=meta.last_seq)


def _may_have_copies(meta: ContextMeta) -> bool:
    """Whether it has ever had a second branch, or a withdrawn answer."""
    return meta.branch.ranges != [(1, meta.last_seq)] or meta.history.hiding is not None


async def _guessed(
    histories: HistoryReader, replica: Replica, context: Context, seq: int
) -> list[int]:
    """Return the copies that a message has without a record."""
    message = await read_if_there(histories, replica, context, seq) or {}
    copies = older.copies_by_id(replica, context, message.get("id") or f"seq-{seq}")
    if message.get("role") != "assistant":
        return copies
    for variant in context.meta.tree.siblings([seq]).get(seq, ()):
        if variant != seq and (other := await read_if_there(histories, replica, context, variant)):
            later, earlier = (other, message) if variant > seq else (message, other)
            if older.goes_on_from(later, earlier):
                copies.append(variant)
    return copies
